package atoll

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
)

// The options of a change in a batch and in a transaction.
var (
	batchEntryOptions       = []string{"sort", "previous", "idempotency-key"}
	transactionEntryOptions = []string{
		"sort", "bucket", "ttl", "previous", "if-absent", "if-revision", "if-value", "if-at-least",
	}
)

// Key names a key in a request for several of them.
type Key struct {
	Key string
	// Sort names the row in a sorted bucket.
	Sort *string
	// Bucket names another strong bucket in a snapshot.
	Bucket string
}

// Keys names keys of an unsorted bucket.
func Keys(keys ...string) []Key {
	named := make([]Key, len(keys))
	for i, key := range keys {
		named[i].Key = key
	}
	return named
}

// RowKey names a row of a sorted bucket.
func RowKey(key, sort string) Key { return Key{Key: key, Sort: &sort} }

func (k Key) entry() operation {
	entry := operation{"key": jsonBytes(k.Key)}
	if k.Sort != nil {
		entry["sort"] = jsonBytes(*k.Sort)
	}
	if k.Bucket != "" {
		entry["bucket"] = k.Bucket
	}
	return entry
}

func (k Key) origin(bucket string) string {
	return originOf(cmp.Or(k.Bucket, bucket), k.Key, k.Sort)
}

// GetMany reads any number of keys, and returns their values in the same order. The result is not a
// snapshot.
func (b *Bucket) GetMany(ctx context.Context, keys []Key, options ...Option) ([]Value, error) {
	if err := b.refuseSession(); err != nil {
		return nil, err
	}
	batch := b.parameters(readOptions, options).applyTo(get(b.path("many")))
	if slices.ContainsFunc(keys, func(key Key) bool { return key.Bucket != "" }) {
		batch.invalid = "only a snapshot can read the keys of another bucket"
	}
	values, errs := make([]Value, len(keys)), make([]error, len(keys))
	for start := 0; start < len(keys); start += batchCallsMax {
		end := min(start+batchCallsMax, len(keys))
		concurrently(start, end, func(i int) {
			name := parameters{keyOption(keys[i].Key)}
			if keys[i].Sort != nil {
				name = append(name, Sort(*keys[i].Sort))
			}
			r := name.applyTo(get("keys/"))
			r.batchPath, r.invalid = batch.path, batch.invalid
			document, _, err := callKey(ctx, b.client, r)
			values[i], errs[i] = document.value(document.Receipt, keys[i].origin(b.name)), err
		})
		if err := cmp.Or(errs[start:end]...); err != nil {
			return nil, err
		}
	}
	return values, nil
}

// concurrently runs work for each index of a range, so that its calls share batches.
func concurrently(start, end int, work func(int)) {
	var group sync.WaitGroup
	for i := start; i < end; i++ {
		group.Go(func() { work(i) })
	}
	group.Wait()
}

// Batch applies any number of independent changes, not atomically, and returns their results in the
// same order. Changes of the same key are sent in order.
//
// If some fail, the error has the class [ErrBatch] and lists them in Failures; the other results
// are valid. If none was applied, and all for the same reason, the error has that class instead.
// An increment is not repeated after an unknown outcome, unless it has an [IdempotencyKey].
func (b *Bucket) Batch(ctx context.Context, changes []Change, options ...Option) ([]Written, error) {
	if err := b.refuseSession(); err != nil {
		return nil, err
	}
	batch := b.parameters(changeOptions, options).applyTo(get(b.path("many")))
	writes := make([]batchWrite, len(changes))
	for i, change := range changes {
		var failure *Error
		if writes[i], failure = b.batchWrite(change); failure != nil {
			return nil, failure
		}
		writes[i].call.batchPath, writes[i].call.invalid = batch.path, batch.invalid
	}
	results, errs := make([]Written, len(changes)), make([]error, len(changes))
	for start := 0; start < len(writes); {
		end := chunkEnd(writes, start)
		concurrently(start, end, func(i int) {
			document, result, err := callKey(ctx, b.client, writes[i].call)
			results[i], errs[i] = writeOutcome(document, result, err, writes[i].origin)
		})
		if unsent := reasonToStop(errs[start:end]); unsent != nil {
			for ; end < len(writes); end++ {
				errs[end] = new(*unsent)
			}
		}
		start = end
	}
	failures := map[int]*Error{}
	for i, err := range errs {
		if err != nil {
			results[i], failures[i] = Written{}, asError(err).within(ctx)
		}
	}
	return results, batchError(failures, len(changes))
}

// reasonToStop returns the error of the remaining writes, if they must not be sent after these.
func reasonToStop(errs []error) *Error {
	unsent := refused(ErrUnavailable, "not sent after earlier failures")
	areAllTransient := true
	for _, err := range errs {
		failure := asError(err)
		areAllTransient = areAllTransient && failure != nil && failure.Transient
		if failure != nil && failure.Class == ErrRateLimited {
			unsent.Class, unsent.Transient = ErrRateLimited, true
			unsent.RetryAfter = max(unsent.RetryAfter, failure.RetryAfter)
		}
	}
	if areAllTransient || unsent.Class == ErrRateLimited {
		return unsent
	}
	return nil
}

// batchWrite is the call for a change of a batch, and the key that it changes.
type batchWrite struct {
	call   request
	origin string
	bytes  int
}

func (b *Bucket) batchWrite(change Change) (batchWrite, *Error) {
	origin := change.options.origin(b.name, change.name)
	options, failure := change.checkedOptions(origin, batchEntryOptions)
	if failure != nil {
		return batchWrite{}, failure
	}
	r := write("POST", "keys/", change.operation)
	if value, ok := change.operation["put"].(bytesField); ok {
		r.method, r.body = "PUT", value.Base64
	} else if _, ok := change.operation["delete"]; ok {
		r.method, r.body = "DELETE", nil
	}
	body, failure := r.encodedBody()
	r.body = body
	// A counter would store the ID of each increment, which limits the rate of a busy one.
	if change.operation.onlyIncrements() == nil {
		options = options.with(newOperationID())
	} else if _, hasID := options.find("idempotency-key"); !hasID {
		r.isUnrepeatable = true
	}
	return batchWrite{options.with(keyOption(change.name)).applyTo(r), origin, len(body)}, failure
}

// chunkEnd splits at the limits of a request, and before a repeated key.
func chunkEnd(writes []batchWrite, start int) int {
	seen, size := map[string]bool{}, 0
	for end := start; end < len(writes); end++ {
		name := writes[end].origin
		size += writes[end].bytes
		if end > start && (seen[name] || len(seen) == batchCallsMax || size > batchBytesMax) {
			return end
		}
		seen[name] = true
	}
	return len(writes)
}

func batchError(failures map[int]*Error, writes int) error {
	var first *Error
	isPartial, isUniform := len(failures) < writes, true
	for i := range writes {
		if failure := failures[i]; failure != nil {
			if first == nil {
				first = failure
			}
			isPartial = isPartial || failure.Effect != NotApplied
			isUniform = isUniform && failure.Class == first.Class
		}
	}
	switch {
	case first == nil:
		return nil
	case !isPartial && isUniform:
		return first
	}
	detail := fmt.Sprintf("%d of %d, the first with: %v", len(failures), writes, first)
	failure := &Error{Class: ErrBatch, Effect: NotApplied, Detail: detail, Failures: failures}
	failure.cause, failure.ended = first.cause, first.ended
	if isPartial {
		failure.Effect = Unknown
	}
	return failure
}

// Transact applies changes to up to 100 strong keys atomically, and returns their results in the
// same order. Each change is a [Put], [Delete], [Increment] or [Check], and can have [Sort],
// [InBucket], [TTL] and one condition. The Entry of an error identifies the change that has failed.
//
// The option [TTL] applies to all writes, but the bucket's default only to those in this bucket.
// To repeat the call safely after an unknown outcome, give it an [IdempotencyKey].
func (b *Bucket) Transact(ctx context.Context, changes []Change, options ...Option) ([]Written, error) {
	all := b.parameters(extend(generalOptions, "token"), options, "idempotency-key")
	all = parameters{newOperationID()}.with(all...)
	defaultTTL, usesDefaultTTL := b.defaults.find("ttl")
	if _, hasTTL := all.find("ttl"); hasTTL {
		usesDefaultTTL = false
	}
	entries, origins := make([]operation, len(changes)), make([]string, len(changes))
	for i, change := range changes {
		origins[i] = change.options.origin(b.name, change.name)
		writesValue := change.operation["put"] != nil || change.operation["increment"] != nil
		if usesDefaultTTL && writesValue && b.contains(origins[i]) {
			change.options = parameters{{"ttl", defaultTTL}}.with(change.options...)
		}
		encoded, failure := change.encode("key", origins[i], transactionEntryOptions)
		if failure != nil {
			return nil, failure
		}
		entries[i] = encoded.fields
	}
	document, err := call[struct {
		Keys    []writeDocument
		Receipt Receipt
	}](ctx, b.client, all.applyTo(write("POST", b.path("tx"), operation{"changes": entries})))
	var results []Written
	for i, key := range document.Keys[:min(len(document.Keys), len(origins))] {
		results = append(results, key.written(document.Receipt, origins[i]))
	}
	return results, err
}

// contains reports whether an origin is in this bucket.
func (b *Bucket) contains(origin string) bool {
	return strings.HasPrefix(origin, originOf(b.name, "", nil))
}

// Snapshot reads up to 100 strong keys as they were at one instant, and returns their values in the
// same order.
func (b *Bucket) Snapshot(ctx context.Context, keys []Key, options ...Option) ([]Value, error) {
	entries := make([]operation, len(keys))
	for i, key := range keys {
		entries[i] = key.entry()
	}
	r := request{method: "POST", path: b.path("snapshot"), body: operation{"keys": entries}}
	document, err := call[struct {
		Keys    []valueDocument
		Receipt Receipt
	}](ctx, b.client, b.parameters(generalOptions, options).applyTo(r))
	var values []Value
	for i, key := range document.Keys[:min(len(document.Keys), len(keys))] {
		values = append(values, key.value(document.Receipt, keys[i].origin(b.name)))
	}
	return values, err
}
