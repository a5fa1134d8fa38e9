package atoll

import (
	"encoding/base64"
	"fmt"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"time"
)

// Level is a consistency level: one of the constants, or [Replicas].
type Level string

// The named consistency levels.
const (
	One         Level = "one"
	Two         Level = "two"
	Three       Level = "three"
	Quorum      Level = "quorum"
	All         Level = "all"
	LocalOne    Level = "local-one"
	LocalQuorum Level = "local-quorum"
	EachQuorum  Level = "each-quorum"
)

// Replicas returns the level that requires this number of replicas.
func Replicas(count int) Level { return Level(strconv.Itoa(count)) }

// Option is an option of a request. A later option overrides an earlier one of the same kind.
//
// A default of a bucket is used only by the requests to which it applies. A request fails with
// [ErrInvalidRequest] if it is given an option that does not apply.
//
// An option that belongs to one call, such as [Sort], [Previous], a condition or [IdempotencyKey],
// cannot be a default. A duration must be at least one millisecond.
type Option struct{ name, value string }

// invalid returns an option that makes its request fail before it is sent.
func invalid(format string, arguments ...any) Option {
	return Option{"invalid", fmt.Sprintf(format, arguments...)}
}

// durationOption refuses less than a millisecond, which is usually a number without its unit.
func durationOption(name string, duration time.Duration) Option {
	if duration < time.Millisecond {
		return invalid("%s must be at least 1 ms, not %v", name, duration)
	}
	return Option{name, durationText(duration)}
}

// N sets the number of owners to use.
func N(owners int) Option { return Option{"n", strconv.Itoa(owners)} }

// R sets the level of a read.
func R(level Level) Option { return Option{"r", string(level)} }

// W sets the level of a write.
func W(level Level) Option { return Option{"w", string(level)} }

// PR sets how many responses to a read must come from owners rather than fallbacks.
func PR(level Level) Option { return Option{"pr", string(level)} }

// PW sets how many acknowledgements of a write must come from owners rather than fallbacks.
func PW(level Level) Option { return Option{"pw", string(level)} }

// DW sets how many acknowledgements of a write must be fsynced.
func DW(level Level) Option { return Option{"dw", string(level)} }

// Strict selects a strict quorum, in which only owners count, or a sloppy one.
func Strict(strict bool) Option { return Option{"strict", strconv.FormatBool(strict)} }

// Datacenter sets the datacenter that coordinates the request, and to which local levels refer.
func Datacenter(name string) Option { return Option{"datacenter", name} }

// Timeout limits one attempt in the cluster.
func Timeout(limit time.Duration) Option { return durationOption("timeout", limit) }

// Via sets the coordinator, such as "n3".
func Via(node string) Option { return Option{"via", node} }

// Trace adds the steps on each node to the receipt.
func Trace() Option { return Option{"trace", "true"} }

// Repair sets the mode of read repair: "async", "blocking" or "none".
func Repair(mode string) Option { return Option{"repair", mode} }

// MaxStaleness accepts a result that is at most this much older than that of a strict read.
func MaxStaleness(bound time.Duration) Option { return durationOption("max-staleness", bound) }

// DowngradeAfter returns the best result so far if a read has not met its level by then. The
// receipt then has the guarantee [Downgraded].
func DowngradeAfter(limit time.Duration) Option {
	return durationOption("downgrade-after", limit)
}

// TTL sets the time to live of what is written.
func TTL(ttl time.Duration) Option { return durationOption("ttl", ttl) }

// Forever disables the bucket's time to live.
func Forever() Option { return Option{"ttl", "forever"} }

// KeepTTL lets a counter, set, flag, maximum or map keep an expiry time that it already has.
func KeepTTL() Option { return Option{"keep-ttl", "true"} }

// Fence makes a strong key refuse the request if it has seen a later [Lease.Token].
func Fence(token uint64) Option { return Option{"token", strconv.FormatUint(token, 10)} }

// Sort names the row of a key in a sorted bucket, or an element of a set.
func Sort(sortKey string) Option { return Option{"sort", sortKey} }

// InBucket names the bucket of an entry of a transaction.
func InBucket(name string) Option { return Option{"bucket", name} }

// IfAbsent writes a strong key only if it has no value.
func IfAbsent() Option { return Option{"if-absent", ""} }

// IfRevision writes a strong key only if it is at this revision.
func IfRevision(revision uint64) Option {
	return Option{"if-revision", strconv.FormatUint(revision, 10)}
}

// IfValue writes a strong key only if it has this value.
func IfValue(value []byte) Option { return Option{"if-value", string(value)} }

// IfAtLeast writes a strong key only if its value is at least this number.
func IfAtLeast(minimum int64) Option { return Option{"if-at-least", strconv.FormatInt(minimum, 10)} }

// IdempotencyKey sets the operation ID of a write, so that separate calls are applied only once.
// The retries within a call do not need it.
func IdempotencyKey(key string) Option {
	isUnprintable := func(r rune) bool { return r < ' ' || r > '~' }
	// HTTP removes the spaces around the value of a header.
	isTrimmed := key == strings.TrimSpace(key)
	if key == "" || len(key) > 255 || !isTrimmed || strings.ContainsFunc(key, isUnprintable) {
		return invalid("an idempotency key must have 1 to 255 printable ASCII characters, and " +
			"must not start or end with a space")
	}
	return Option{"idempotency-key", key}
}

// The defaults that apply to each kind of request. Every write carries the fencing token; if the
// resource has no fence, the gateway refuses it.
var (
	generalOptions = []string{"datacenter", "timeout", "via"}
	quorumOptions  = extend(generalOptions, "n", "r", "w", "pr", "pw", "dw", "strict")
	rangeOptions   = extend(quorumOptions, "trace", "repair", "max-staleness", "downgrade-after")
	readOptions    = extend(rangeOptions, "token")
	findOptions    = extend(generalOptions, "n", "r", "pr", "strict", "repair")
	deleteOptions  = extend(quorumOptions, "trace", "token")
	putOptions     = extend(deleteOptions, "ttl")
	changeOptions  = extend(putOptions, "keep-ttl")
	defaultOptions = extend(readOptions, "ttl", "keep-ttl")
)

// headerOptions are sent as headers. The gateway refuses a parameter that does not apply to a
// request, but ignores such a header, so the client refuses it.
var headerOptions = []string{"previous", "if-absent", "if-revision", "idempotency-key"}

// asDefaults replaces the options that belong to one call with invalid ones.
func asDefaults(options []Option) parameters {
	return parameters(options).only(defaultOptions, "as a default")
}

func extend[T any](items []T, more ...T) []T { return slices.Concat(items, more) }

// parameters are the options of one request, without duplicates.
type parameters []Option

func (p parameters) with(options ...Option) parameters {
	merged := append(make(parameters, 0, len(p)+len(options)), p...)
	for _, option := range options {
		merged = append(merged.without(option.name), option)
	}
	return merged
}

// without removes an option in place.
func (p parameters) without(name string) parameters {
	return slices.DeleteFunc(p, func(option Option) bool { return option.name == name })
}

func (p parameters) find(name string) (string, bool) {
	for _, option := range p {
		if option.name == name {
			return option.value, true
		}
	}
	return "", false
}

// only returns a copy in which each option that is not accepted is replaced with an invalid one.
func (p parameters) only(accepted []string, place string) parameters {
	checked := slices.Clone(p)
	for i, option := range checked {
		if option.name != "invalid" && !slices.Contains(accepted, option.name) {
			checked[i] = invalid("the option %q does not apply %s", option.name, place)
		}
	}
	return checked
}

// check returns the error of an invalid option, if there is one.
func (p parameters) check() *Error {
	if reason, ok := p.find("invalid"); ok {
		return refused(ErrInvalidRequest, "%s", reason)
	}
	return nil
}

// applyTo adds the options to the query and the headers of a request.
func (p parameters) applyTo(r request) request {
	var path strings.Builder
	path.WriteString(r.path)
	separator := "?"
	for _, option := range p {
		switch option.name {
		case "invalid":
			r.invalid = option.value
		case "context":
			r.headers = append(r.headers, Option{"Atoll-Context", option.value})
		case "idempotency-key":
			r.headers, r.hasCallersID = append(r.headers, Option{"Idempotency-Key", option.value}), true
		case "operation-id":
			if _, isOverridden := p.find("idempotency-key"); !isOverridden {
				r.headers = append(r.headers, Option{"Idempotency-Key", option.value})
			}
		case "if-revision":
			r.headers = append(r.headers, Option{"If-Match", `"` + option.value + `"`})
		case "if-absent":
			r.headers = append(r.headers, Option{"If-None-Match", "*"})
		default:
			path.WriteString(separator + option.name + "=" + url.QueryEscape(option.value))
			separator = "&"
		}
	}
	r.path = path.String()
	return r
}

// entry returns the JSON object of one key of a batch or a transaction.
func (p parameters) entry(nameField, name string, change operation) operation {
	entry := operation{nameField: jsonBytes(name)}
	for field, value := range change {
		entry[field] = value
	}
	for _, option := range p {
		switch option.name {
		case "sort", "if-value":
			entry[option.name] = jsonBytes(option.value)
		case "if-absent":
			entry[option.name] = true
		default:
			entry[option.name] = option.value
		}
	}
	return entry
}

// keyOption passes a key as base64url, because proxies normalize or reject many paths.
func keyOption(key string) Option {
	return Option{"key64", base64.RawURLEncoding.EncodeToString([]byte(key))}
}

func durationText(duration time.Duration) string {
	milliseconds := duration.Milliseconds()
	if duration%time.Millisecond > 0 {
		milliseconds++
	}
	return strconv.FormatInt(milliseconds, 10) + "ms"
}
