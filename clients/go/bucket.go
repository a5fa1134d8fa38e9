package atoll

import (
	"cmp"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"
)

const (
	// With elements of the maximum size, a request stays below the 1 MiB that nginx accepts.
	elementsPerRequest = 500
	// releaseAttempts limits the attempts to return a counter session through a load balancer.
	releaseAttempts = 16
	sessionKeysMax  = 10_000
	nothingToDelete = "nothing to delete"
)

// setOptions are the headerOptions of a change of a set.
var setOptions = []string{"previous", "idempotency-key"}

// Bucket is a bucket with default options. It is safe for concurrent use.
//
// A method for another kind of bucket fails with [ErrWrongKind]. In a sorted bucket, the option
// [Sort] names the row of a key.
type Bucket struct {
	client   *Client
	name     string
	defaults parameters
	session  *session
}

type rowName struct {
	key, sort string
	hasSort   bool
}

// sessionState is what a session has observed of one key. After a read, the token is also a context.
type sessionState struct {
	token     string
	isContext bool
}

type session struct {
	mutex sync.Mutex // held during each request
	keys  map[rowName]sessionState
}

// Name returns the name of the bucket.
func (b *Bucket) Name() string { return b.name }

// With returns the same bucket with further defaults, such as [Fence].
func (b *Bucket) With(defaults ...Option) *Bucket {
	return &Bucket{b.client, b.name, b.defaults.with(asDefaults(defaults)...), b.session}
}

// Session returns the same bucket with session guarantees: each read reflects the session's earlier
// reads and writes of that key, and a write replaces what the session has read.
//
// A session sends one request at a time. It can access 10,000 keys, but no batches or ranges.
func (b *Bucket) Session() *Bucket {
	return &Bucket{b.client, b.name, b.defaults, &session{keys: map[rowName]sessionState{}}}
}

// Get reads a key of any kind. It is not an error if the key has no value; see [Value.Exists].
func (b *Bucket) Get(ctx context.Context, key string, options ...Option) (Value, error) {
	all := b.parameters(readOptions, options)
	document, _, err := b.send(ctx, key, all, b.call("GET", "keys/", nil))
	return document.value(document.Receipt, all.origin(b.name, key)), err
}

// Put writes the value of a register, an LWW value or a strong key.
func (b *Bucket) Put(ctx context.Context, key string, value []byte, options ...Option) (Written, error) {
	return b.write(ctx, "PUT", key, value, b.parameters(putOptions, options, headerOptions...))
}

// Delete deletes a key of any kind. It is not an error if the key has no value.
func (b *Bucket) Delete(ctx context.Context, key string, options ...Option) (Written, error) {
	return b.write(ctx, "DELETE", key, nil, b.parameters(deleteOptions, options, headerOptions...))
}

// Modify reads a key, and replaces exactly the values that were read with the result of change.
//
// The function receives no value, one value or all siblings, and returns nil to delete the key. Its
// error ends the call. In a strong bucket it is called again whenever another client has written
// first.
func (b *Bucket) Modify(
	ctx context.Context, key string, change func(values [][]byte) ([]byte, error), options ...Option,
) (Written, error) {
	all := parameters{}.with(options...).only(extend(readOptions, "ttl", "sort"), "to Modify")
	var row []Option
	if sort, ok := all.find("sort"); ok {
		row = append(row, Sort(sort))
	}
	bucket := b.With(all.without("sort")...)
	for delay := (backoff{deadline: b.client.deadline(ctx, 0)}); ; {
		found, err := bucket.Get(ctx, key, row...)
		if err != nil {
			return Written{}, err
		}
		if _, err := found.Bytes(); errors.Is(err, ErrWrongKind) {
			return Written{}, err
		}
		value, err := change(found.Values)
		if err != nil {
			return Written{}, err
		}
		var written Written
		if replacing := extend(row, Previous(found.Version)); value == nil {
			written, err = bucket.Delete(ctx, key, replacing...)
		} else {
			written, err = bucket.Put(ctx, key, value, replacing...)
		}
		if !errors.Is(err, ErrConditionFailed) || !delay.sleep(ctx, asError(err)) {
			return written, err
		}
	}
}

// Increment adds to a counter or a strong integer exactly once. The result has the new Sum.
func (b *Bucket) Increment(ctx context.Context, key string, by int64, options ...Option) (Written, error) {
	return b.Apply(ctx, Increment(key, by), options...)
}

// Add adds elements to a set, not atomically. [TTL] applies to each of these elements.
func (b *Bucket) Add(ctx context.Context, key string, elements []string, options ...Option) (Written, error) {
	all := b.parameters(changeOptions, options, setOptions...)
	return b.changeSet(ctx, key, elements, true, all)
}

// Remove removes elements from a set. A concurrent addition of the same element wins.
//
// [Previous] applies to a single element, and takes the version from [Bucket.Get] with [Sort] or
// from [Bucket.Rows].
func (b *Bucket) Remove(ctx context.Context, key string, elements []string, options ...Option) (Written, error) {
	all := b.parameters(deleteOptions, options, setOptions...)
	return b.changeSet(ctx, key, elements, false, all)
}

// Enable turns a flag on or off. If both happen concurrently, the flag is on.
func (b *Bucket) Enable(ctx context.Context, key string, on bool, options ...Option) (Written, error) {
	return b.Apply(ctx, Enable(key, on), options...)
}

// Raise raises a maximum to at least this number.
func (b *Bucket) Raise(ctx context.Context, key string, number int64, options ...Option) (Written, error) {
	return b.Apply(ctx, Raise(key, number), options...)
}

// Apply applies one change to the key that it names, such as an [Update] of a map. Increments count
// exactly once.
func (b *Bucket) Apply(ctx context.Context, change Change, options ...Option) (Written, error) {
	options = change.options.with(options...)
	if _, ok := change.operation["delete"]; ok {
		return b.Delete(ctx, change.name, options...)
	}
	if value, ok := change.operation["put"].(bytesField); ok {
		return b.Put(ctx, change.name, value.Base64, options...) // Only a PUT reads the key first.
	}
	defaults := changeOptions
	if change.operation.onlyRemoves() {
		defaults = deleteOptions
	}
	all := b.parameters(defaults, options, headerOptions...)
	if _, hasID := all.find("idempotency-key"); hasID || change.operation.onlyIncrements() == nil {
		return b.write(ctx, "POST", change.name, change.operation, all)
	}
	return b.countOnce(ctx, change, all)
}

// changeSet sends the elements in groups. A context or a session applies to single elements.
func (b *Bucket) changeSet(
	ctx context.Context, key string, elements []string, add bool, options parameters,
) (Written, error) {
	if _, hasSort := options.find("sort"); hasSort {
		return Written{}, refused(ErrInvalidRequest, "Sort does not apply to Add and Remove")
	}
	_, hasContext := options.find("previous")
	if hasContext && len(elements) != 1 {
		return Written{}, refused(ErrInvalidRequest, "Previous applies to exactly one element")
	}
	isSingle, size := hasContext || b.session != nil, elementsPerRequest
	if isSingle {
		size = 1
	}
	written, requests := Written{Skipped: true, Receipt: Receipt{Guarantee: Eventual}}, 0
	for group := range slices.Chunk(elements, size) {
		change, all := Remove(key, group...), options
		if id, ok := options.find("idempotency-key"); ok && requests > 0 {
			// With the same ID, the cluster could take this request for a repetition of the first.
			all = all.with(IdempotencyKey(fmt.Sprintf("%x/%d", sha256.Sum256([]byte(id)), requests)))
		}
		if isSingle {
			change, all = Enable(key, add), all.with(Sort(group[0]))
		} else if add {
			change = Add(key, group...)
		}
		var err error
		if written, err = b.write(ctx, "POST", key, change.operation, all); err != nil {
			if requests > 0 {
				asError(err).Effect = Unknown
			}
			return written, err
		}
		requests++
	}
	return written, nil
}

// countOnce applies a change with increments, using sessions that the gateway lends.
func (b *Bucket) countOnce(ctx context.Context, change Change, options parameters) (Written, error) {
	origin := options.origin(b.name, change.name)
	options = options.resolvePrevious(origin)
	if failure := options.check(); failure != nil {
		return Written{}, failure
	}
	row := parameters{keyOption(change.name)}
	if sort, ok := options.find("sort"); ok {
		row = append(row, Sort(sort))
	}
	var prefer []Option
	if change.kind == Counter {
		prefer = []Option{{"Prefer", "return=representation"}}
	}
	if b.client.coalescer.strongContext(b.path("many")) != "" {
		// A strong key counts an operation ID once, and needs no session.
		r := b.call("POST", "keys/", change.operation)
		r.headers = prefer
		document, _, err := b.send(ctx, change.name, options.with(newOperationID()), r)
		return document.written(document.Receipt, origin), err
	}
	for range 2 {
		preparation := b.call("POST", "prepare/", change.operation)
		preparation.isWrite = false
		prepared, lender, err := callWithHeaders[struct {
			Bucket    string
			Kind      Kind
			Operation operation
		}](ctx, b.client, row.applyTo(preparation))
		if err != nil {
			return Written{}, err
		}
		r := b.call("POST", "keys/", prepared.Operation)
		r.batchPath = bucketPath(prepared.Bucket) + "/many"
		if prepared.Kind != Strong {
			r.headers = prefer
		}
		document, result, err := b.send(ctx, change.name, options.with(newOperationID()), r)
		switch {
		case err == nil:
			isLent := prepared.Kind != Strong && result.header.Get("Atoll-Prepared") == ""
			if isLent && result.gateway == lender.gateway {
				r = write("POST", bucketPath(prepared.Bucket)+"/keys/", prepared.Operation.onlyIncrements())
				b.releaseSessions(ctx, options.with(row...).without("context").applyTo(r))
			}
			return document.written(document.Receipt, origin), nil
		case MaybeApplied(err):
			return Written{}, err
		case errors.Is(err, ErrBucketNotFound) || hasTitle(err, "counter session ended"):
			continue // The bucket may have been created again, or the counter deleted.
		case !hasTitle(err, "too many sessions"):
			return Written{}, err
		}
		break
	}
	// A plain increment needs no session, but cannot be repeated after an unknown outcome.
	r := b.call("POST", "keys/", change.operation)
	r.headers, r.isUnrepeatable = prefer, true
	document, _, err := b.send(ctx, change.name, options, r)
	return document.written(document.Receipt, origin), err
}

// releaseSessions repeats acknowledged increments until they reach the gateway that prepared them.
func (b *Bucket) releaseSessions(ctx context.Context, r request) {
	ctx, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()
	for range releaseAttempts {
		_, result, err := callWithHeaders[struct{}](ctx, b.client, r)
		if err != nil || result.header.Get("Atoll-Prepared") != "" {
			return
		}
	}
}

func (b *Bucket) write(ctx context.Context, method, key string, body any, options parameters) (Written, error) {
	origin := options.origin(b.name, key)
	options = parameters{newOperationID()}.with(options...).resolvePrevious(origin)
	document, result, err := b.send(ctx, key, options, b.call(method, "keys/", body))
	return writeOutcome(document, result, err, origin)
}

// writeOutcome converts the result of [callKey].
func writeOutcome(document *writeDocument, result response, err error, origin string) (Written, error) {
	if hasTitle(err, nothingToDelete) {
		return skipped(origin), nil
	}
	written := document.written(document.Receipt, origin)
	written.MayHaveSiblings = err == nil && result.header.Get("Atoll-Warning") != ""
	return written, err
}

// send sends a request for one key, within the session if there is one.
func (b *Bucket) send(
	ctx context.Context, key string, options parameters, r request,
) (*writeDocument, response, error) {
	options = append(slices.Clip(options), keyOption(key))
	if b.session == nil {
		return callKey(ctx, b.client, options.applyTo(r))
	}
	b.session.mutex.Lock()
	defer b.session.mutex.Unlock()
	name := rowName{key: key}
	name.sort, name.hasSort = options.find("sort")
	state, isKnown := b.session.keys[name]
	if !isKnown && len(b.session.keys) >= sessionKeysMax {
		full := refused(ErrInvalidRequest, "a session can access at most %d keys", sessionKeysMax)
		return &writeDocument{}, response{}, full
	}
	if state.isContext && r.isWrite {
		options = parameters{{"context", cmp.Or(state.token, nothingContext)}}.with(options...)
	}
	token := Option{"Atoll-Session", state.token}
	if state.token == "" {
		token.value = "new"
	}
	r.headers = extend(r.headers, token)
	document, result, err := callKey(ctx, b.client, options.applyTo(r))
	if err == nil {
		if next := result.header.Get("Atoll-Session"); next != "" {
			state.token = next
		}
		if !r.isWrite && document.Revision == nil {
			state.isContext = !document.lacksContext()
		}
		b.session.keys[name] = state
	}
	return document, result, err
}

// call returns a request for one key, which joins a batch.
func (b *Bucket) call(method, resource string, body any) request {
	return request{method: method, path: resource, body: body, isWrite: method != "GET", batchPath: b.path("many")}
}

func (b *Bucket) path(resource string) string { return bucketPath(b.name) + "/" + resource }

// parameters returns the accepted defaults and all given options, which the gateway may refuse. Of
// the headerOptions, the request accepts only those in headers.
func (b *Bucket) parameters(accepted []string, given []Option, headers ...string) parameters {
	var selected parameters
	for _, option := range b.defaults {
		if option.name == "invalid" || slices.Contains(accepted, option.name) {
			selected = selected.with(option)
		}
	}
	for _, option := range given {
		if slices.Contains(headerOptions, option.name) && !slices.Contains(headers, option.name) {
			return selected.with(invalid("the option %q does not apply to this call", option.name))
		}
	}
	return selected.with(given...)
}

// refuseSession fails for a session, which accesses only single keys.
func (b *Bucket) refuseSession() error {
	if b.session != nil {
		return refused(ErrInvalidRequest, "a session accesses only single keys; use its bucket")
	}
	return nil
}
