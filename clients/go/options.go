package atoll

import (
	"encoding/base64"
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
type Option struct{ name, value string }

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
func Timeout(limit time.Duration) Option { return Option{"timeout", durationText(limit)} }

// Via sets the coordinator, such as "n3".
func Via(node string) Option { return Option{"via", node} }

// Trace adds the steps on each node to the receipt.
func Trace() Option { return Option{"trace", "true"} }

// Repair sets the mode of read repair: "async", "blocking" or "none".
func Repair(mode string) Option { return Option{"repair", mode} }

// MaxStaleness accepts a result that is at most this much older than that of a strict read.
func MaxStaleness(bound time.Duration) Option { return Option{"max-staleness", durationText(bound)} }

// DowngradeAfter returns the best result so far if a read has not met its level by then. The
// receipt then has the guarantee [Downgraded].
func DowngradeAfter(limit time.Duration) Option {
	return Option{"downgrade-after", durationText(limit)}
}

// TTL sets the time to live of what is written.
func TTL(ttl time.Duration) Option { return Option{"ttl", durationText(ttl)} }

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

// Previous makes a write replace or remove exactly the state that was observed. In a strong bucket
// the write becomes a compare-and-set. Without this option, the cluster reads the state first.
func Previous(version Version) Option {
	switch {
	case version.Strong:
		return IfRevision(version.Revision)
	case version.Context == "":
		return Option{"context", "none"}
	}
	return Option{"context", version.Context}
}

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
func IdempotencyKey(key string) Option { return Option{"idempotency-key", key} }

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
)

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

// applyTo adds the options to the query and the headers of a request.
func (p parameters) applyTo(r request) request {
	var path strings.Builder
	path.WriteString(r.path)
	separator := "?"
	for _, option := range p {
		switch option.name {
		case "context":
			r.headers = append(r.headers, Option{"Atoll-Context", option.value})
		case "idempotency-key":
			r.headers = append(r.headers, Option{"Idempotency-Key", option.value})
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
	return strconv.FormatInt(int64((duration+time.Millisecond-1)/time.Millisecond), 10) + "ms"
}
