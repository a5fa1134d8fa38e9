package atoll

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"time"
)

const (
	batchKeysMax = 256
	// nginx accepts request bodies of up to 1 MiB by default.
	batchBytesMax = 900_000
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

type batchDocument struct{ Changed, Found []json.RawMessage }

// GetMany reads any number of keys, and returns their values in the same order. The result is not a
// snapshot.
func (b *Bucket) GetMany(ctx context.Context, keys []Key, options ...Option) ([]Value, error) {
	if err := b.refuseSession(); err != nil {
		return nil, err
	}
	r := b.parameters(readOptions, options).applyTo(request{method: "POST", path: b.path("many")})
	values := make([]Value, 0, len(keys))
	for size := batchKeysMax; len(values) < len(keys); {
		chunk := keys[len(values):min(len(values)+size, len(keys))]
		found, err := b.readChunk(ctx, r, chunk)
		if errors.Is(err, ErrResponseTooLarge) && len(chunk) > 1 {
			size = max(len(chunk)/4, 1)
		} else if err != nil {
			return nil, err
		}
		values = append(values, found...)
	}
	return values, nil
}

func (b *Bucket) readChunk(ctx context.Context, r request, keys []Key) ([]Value, error) {
	values, pending := make([]Value, len(keys)), indexes(len(keys))
	for delay := (backoff{deadline: b.client.deadline(ctx, 0)}); ; {
		names := make([]any, len(pending))
		for i, index := range pending {
			if names[i] = keys[index].entry(); keys[index].Sort == nil && keys[index].Bucket == "" {
				names[i] = jsonBytes(keys[index].Key)
			}
		}
		r.body = operation{"get": names}
		document, result, err := callWithHeaders[batchDocument](ctx, b.client, r)
		if err != nil {
			return nil, err
		}
		var failed []int
		var failure *Error
		for i, index := range pending {
			if found, problem := outcome(document.Found, i, false); problem == nil {
				values[index] = found.value(found.Receipt)
			} else if failed = append(failed, index); failure == nil || failure.Transient {
				failure = problem
			}
		}
		if pending = failed; failure == nil {
			return values, nil
		}
		if b.client.blame(ctx, result.gateway, failure); !failure.Transient || !delay.sleep(ctx, failure) {
			return nil, failure
		}
	}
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
	r := b.parameters(changeOptions, options).applyTo(write("POST", b.path("many"), nil))
	entries := make([]operation, len(changes))
	for i, change := range changes {
		// A counter would store the ID of each increment, which limits the rate of a busy one.
		if change.operation.onlyIncrements() == nil {
			change.options = parameters{newOperationID()}.with(change.options...)
		}
		entries[i] = change.options.entry("key", change.name, change.operation)
	}
	results, failures := make([]Written, len(changes)), map[int]*Error{}
	all := indexes(len(entries))
	for start := 0; start < len(entries); {
		chunk := all[start:chunkEnd(changes, entries, start)]
		b.writeChunk(ctx, r, entries, chunk, results, failures)
		start += len(chunk)
		if !slices.ContainsFunc(chunk, func(i int) bool { return failures[i] == nil || !failures[i].Transient }) {
			for ; start < len(entries); start++ {
				failures[start] = refused(ErrUnavailable, "not sent after earlier failures")
			}
		}
	}
	return results, batchError(failures, len(changes))
}

// chunkEnd splits at the limits of a request, and before a repeated key.
func chunkEnd(changes []Change, entries []operation, start int) int {
	seen, size := map[rowName]bool{}, 0
	for end := start; end < len(entries); end++ {
		name := rowName{key: changes[end].name}
		name.sort, name.hasSort = changes[end].options.find("sort")
		encoded, _ := json.Marshal(entries[end])
		size += len(encoded)
		if end > start && (seen[name] || len(seen) == batchKeysMax || size > batchBytesMax) {
			return end
		}
		seen[name] = true
	}
	return len(entries)
}

// writeChunk stores the outcome of each pending entry in results or failures.
func (b *Bucket) writeChunk(
	ctx context.Context, r request, entries []operation, pending []int,
	results []Written, failures map[int]*Error,
) {
	deadline := b.client.deadline(ctx, 0)
	for delay := (backoff{deadline: deadline}); ; {
		sent := make([]operation, len(pending))
		for i, index := range pending {
			sent[i] = entries[index]
		}
		hasNoID := func(entry operation) bool { return entry["idempotency-key"] == nil }
		r.body, r.isUnrepeatable = operation{"change": sent}, slices.ContainsFunc(sent, hasNoID)
		result, whole := b.client.attempt(ctx, r, deadline, time.Until(deadline)/3)
		var document batchDocument
		if whole == nil {
			whole = asError(decode(result.body, &document, true))
		}
		var retries []int
		for i, index := range pending {
			written, failure := outcome(document.Changed, i, true)
			if whole != nil {
				own := *whole
				failure = &own
			} else if failure != nil {
				b.client.blame(ctx, result.gateway, failure)
			}
			if earlier := failures[index]; failure != nil && earlier != nil && earlier.Effect != NotApplied {
				failure.Effect = Unknown
			}
			delete(failures, index)
			switch {
			case failure == nil:
				results[index] = written.written(written.Receipt)
			case failure.Title == nothingToDelete:
				results[index] = skipped
			default:
				failures[index] = failure
				if failure.Transient && (failure.Effect == NotApplied || !hasNoID(entries[index])) {
					retries = append(retries, index)
				}
			}
		}
		if pending = retries; len(pending) == 0 || !delay.sleep(ctx, failures[pending[0]]) {
			return
		}
	}
}

// outcome decodes the result or the problem of one key.
func outcome(outcomes []json.RawMessage, i int, isWrite bool) (document writeDocument, _ *Error) {
	text := json.RawMessage("missing")
	if i < len(outcomes) {
		text = outcomes[i]
	}
	if !hasSchema(text) {
		if failure := parseProblem(text); failure != nil {
			return document, failure
		}
	}
	failure := asError(decode(text, &document, isWrite))
	return document, failure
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
	failure := &Error{Class: ErrBatch, Effect: NotApplied, Detail: detail, Failures: failures, cause: first.cause}
	if isPartial {
		failure.Effect = Unknown
	}
	return failure
}

func indexes(count int) []int {
	all := make([]int, count)
	for i := range all {
		all[i] = i
	}
	return all
}

// Transact applies changes to up to 100 strong keys atomically, and returns their results in the
// same order. Each change is a [Put], [Delete], [Increment] or [Check], and can have [Sort],
// [InBucket], [TTL] and one condition. The Entry of an error identifies the change that has failed.
//
// To repeat the call safely after an unknown outcome, give it an [IdempotencyKey].
func (b *Bucket) Transact(ctx context.Context, changes []Change, options ...Option) ([]Written, error) {
	entries := make([]operation, len(changes))
	for i, change := range changes {
		entries[i] = change.options.entry("key", change.name, change.operation)
	}
	all := parameters{newOperationID()}.with(b.parameters(extend(generalOptions, "token", "ttl"), options)...)
	document, err := call[struct {
		Keys    []writeDocument
		Receipt Receipt
	}](ctx, b.client, all.applyTo(write("POST", b.path("tx"), operation{"changes": entries})))
	var results []Written
	for _, key := range document.Keys {
		results = append(results, key.written(document.Receipt))
	}
	return results, err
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
	for _, key := range document.Keys {
		values = append(values, key.value(document.Receipt))
	}
	return values, err
}
