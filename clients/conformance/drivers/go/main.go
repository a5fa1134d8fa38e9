// The driver of the Go client.
package main

import (
	"bufio"
	"bytes"
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"iter"
	"maps"
	"os"
	"slices"
	"strconv"
	"sync"
	"time"

	"atoll"
)

type object = map[string]any

// raw is a string whose characters each stand for one byte.
type raw string

func (r raw) bytes() string {
	var data []byte
	for _, character := range r {
		data = append(data, byte(character))
	}
	return string(data)
}

func shown[T string | []byte](data T) string {
	var characters []rune
	for _, value := range []byte(data) {
		characters = append(characters, rune(value))
	}
	return string(characters)
}

type change struct {
	Key              raw
	Sort, Put        *raw
	Bucket, Drop     string
	Delete           bool
	Increment, Raise json.Number
	Add, Remove      []raw
	Enable           *bool
	Update           []change
	Options          object
}

type request struct {
	ID                                     int
	Op, As, Client, Session, Stream, Lease string
	Bucket, Token, Cursor, Index           string
	Eq                                     []any
	URLs                                   []string
	Key                                    raw
	Value                                  *raw
	Number                                 json.Number
	Elements                               []raw
	Changes, Keys                          []change
	Spec                                   atoll.BucketSpec
	Options, Defaults, Properties, Indexes object
}

var saved sync.Map

func load[T any](name string) T {
	value, _ := saved.Load(name)
	typed, _ := value.(T)
	return typed
}

func each[T, U any](items []T, convert func(T) U) []U {
	converted := []U{}
	for _, item := range items {
		converted = append(converted, convert(item))
	}
	return converted
}

func integer(value any) int64 {
	number, _ := strconv.ParseInt(fmt.Sprint(value), 10, 64)
	return number
}

func duration(value any) time.Duration {
	milliseconds, _ := strconv.ParseFloat(fmt.Sprint(value), 64)
	return time.Duration(milliseconds * float64(time.Millisecond))
}

func text(value any) string {
	given, _ := value.(string)
	return raw(given).bytes()
}

func indexValue(value any) any {
	switch it := value.(type) {
	case string:
		return text(it)
	case json.Number:
		if signed, err := it.Int64(); err == nil {
			return signed
		}
		if unsigned, err := strconv.ParseUint(it.String(), 10, 64); err == nil {
			return unsigned
		}
		number, _ := it.Float64()
		return number
	}
	return value
}

func optionsOf(fields object) (options []atoll.Option) {
	for name, value := range fields {
		level, as := atoll.Level(fmt.Sprint(value)), text(value)
		version := cmp.Or(load[atoll.Written](as).Version, load[atoll.Value](as).Version,
			load[atoll.FoundRow](as).Version, load[atoll.Row](as).Version)
		if option, ok := map[string]atoll.Option{
			"r": atoll.R(level), "w": atoll.W(level), "strict": atoll.Strict(value == true),
			"datacenter": atoll.Datacenter(text(value)), "via": atoll.Via(text(value)),
			"timeout": atoll.Timeout(duration(value)), "trace": atoll.Trace(),
			"max_staleness": atoll.MaxStaleness(duration(value)), "ttl": atoll.TTL(duration(value)),
			"downgrade_after": atoll.DowngradeAfter(duration(value)), "keep_ttl": atoll.KeepTTL(),
			"token": atoll.Fence(uint64(integer(value))), "sort": atoll.Sort(text(value)),
			"previous": atoll.Previous(version), "if_absent": atoll.IfAbsent(),
			"if_revision": atoll.IfRevision(uint64(integer(value))), "since": atoll.Since(uint64(integer(value))),
			"if_value": atoll.IfValue([]byte(text(value))), "if_at_least": atoll.IfAtLeast(integer(value)),
			"idempotency_key": atoll.IdempotencyKey(text(value)),
			"context":         atoll.Previous(atoll.Version{Context: version.Context}),
		}[name]; ok {
			options = append(options, option)
		}
	}
	return options
}

func (c change) convert() atoll.Change {
	name, options := c.Key.bytes(), optionsOf(c.Options)
	if c.Sort != nil {
		options = append(options, atoll.Sort(c.Sort.bytes()))
	}
	if c.Bucket != "" {
		options = append(options, atoll.InBucket(c.Bucket))
	}
	var converted atoll.Change
	switch {
	case c.Put != nil:
		converted = atoll.Put(name, []byte(c.Put.bytes()))
	case c.Delete:
		converted = atoll.Delete(name)
	case c.Drop != "":
		converted = atoll.Drop(name, atoll.Kind(c.Drop))
	case c.Increment != "":
		converted = atoll.Increment(name, integer(c.Increment))
	case c.Raise != "":
		converted = atoll.Raise(name, integer(c.Raise))
	case c.Add != nil:
		converted = atoll.Add(name, each(c.Add, raw.bytes)...)
	case c.Remove != nil:
		converted = atoll.Remove(name, each(c.Remove, raw.bytes)...)
	case c.Enable != nil:
		converted = atoll.Enable(name, *c.Enable)
	case c.Update != nil:
		converted = atoll.Update(name, each(c.Update, change.convert)...)
	default:
		converted = atoll.Check(name, options[0])
	}
	return converted.With(options...)
}

func (c change) key() atoll.Key {
	key := atoll.Key{Key: c.Key.bytes()}
	if c.Sort != nil {
		key = atoll.RowKey(key.Key, c.Sort.bytes())
	}
	key.Bucket = c.Bucket
	return key
}

func withReceipt(receipt atoll.Receipt, fields object) object {
	fields["guarantee"], fields["coordinator"] = receipt.Guarantee, receipt.Coordinator
	fields["datacenter"], fields["replicas"] = receipt.Datacenter, len(receipt.Replicas)
	fields["bounded"], fields["traced"] = receipt.Staleness != nil, receipt.Trace != nil
	return fields
}

func describeValue(value atoll.Value, fields object) object {
	fields["values"] = slices.Sorted(slices.Values(each(value.Values, shown[[]byte])))
	fields["elements"] = slices.Sorted(slices.Values(each(value.Elements, shown[string])))
	fields["number"], fields["enabled"], fields["expires"] = value.Number, value.On, !value.Expires.IsZero()
	slices.SortFunc(value.Fields, func(a, b atoll.Field) int { return cmp.Compare(a.Name, b.Name) })
	fields["fields"] = each(value.Fields, func(it atoll.Field) object { return describeValue(it.Value, object{"name": shown(it.Name)}) })
	fields["revision"] = value.Version.Revision
	return withReceipt(value.Receipt, fields)
}

// describe returns the fields of any result that a case can expect.
func describe(result any) any {
	switch it := result.(type) {
	case []any:
		return each(it, describe)
	case atoll.Value:
		return describeValue(it, object{})
	case atoll.WatchEvent:
		return describeValue(it.Value, object{})
	case atoll.Row:
		return describeValue(it.Value, object{"sort": shown(it.Sort)})
	case atoll.FoundRow:
		return describeValue(it.Value, object{"key": shown(it.Key), "sort": shown(it.Sort)})
	case atoll.FoundPage:
		rows := each(it.Rows, func(row atoll.FoundRow) any { return describe(row) })
		return withReceipt(it.Receipt, object{"rows": rows, "next": it.Next, "left_out": it.LeftOut})
	case atoll.Written:
		return withReceipt(it.Receipt, object{"revision": it.Version.Revision, "sum": it.Sum, "skipped": it.Skipped})
	case atoll.Count:
		return withReceipt(it.Receipt, object{"count": it.Count})
	case atoll.LogEntry:
		return withReceipt(it.Receipt, object{"offset": it.Offset, "values": []string{shown(it.Value)}})
	case *atoll.Lease:
		return withReceipt(it.Receipt, object{"token": it.Token})
	case atoll.ChangesPage:
		changes := each(it.Changes, func(it atoll.RowChange) object {
			return describeValue(it.Value, object{"key": shown(it.Key), "deleted": it.Deleted})
		})
		return withReceipt(it.Receipt, object{"cursor": it.Cursor, "changes": changes})
	case string, bool, object, []string:
		return it
	}
	return nil
}

func many[T any](items []T, err error) (any, error) {
	return each(items, func(item T) any { return item }), err
}

func listed[T any](items iter.Seq2[T, error]) (all []T, _ error) {
	for item, err := range items {
		if err != nil {
			return nil, err
		}
		all = append(all, item)
	}
	return all, nil
}

func stream[T any](items iter.Seq2[T, error]) (any, error) {
	next, _ := iter.Pull2(items)
	return func() (any, error) {
		item, err, _ := next()
		return item, err
	}, nil
}

func connect(r request) (any, error) {
	config := atoll.Config{
		URLs: r.URLs, Token: r.Token, Datacenter: text(r.Options["datacenter"]),
		Timeout: duration(r.Options["timeout"]), MaxResponseBytes: int(integer(r.Options["max_response_bytes"])),
		RemoteFailover: r.Options["remote_failover"] == true, DisableDiscovery: r.Options["discover"] == false,
		MaxConnections: int(integer(r.Options["max_connections"])),
	}
	if certificate, err := os.ReadFile(text(r.Options["ca"])); err == nil {
		config.TLS = &tls.Config{RootCAs: x509.NewCertPool()}
		config.TLS.RootCAs.AppendCertsFromPEM(certificate)
	}
	return atoll.New(config)
}

func lockOptions(given object) atoll.LockOptions {
	settings := atoll.LockOptions{TTL: duration(given["ttl"]), Holder: text(given["holder"])}
	if wait, ok := given["wait"]; ok {
		settings.Wait = cmp.Or(duration(wait), atoll.NoWait)
	}
	return settings
}

func execute(ctx context.Context, r request) (any, error) {
	if r.Op == "connect" {
		return connect(r)
	}
	client, name := load[*atoll.Client](r.Client), cmp.Or(r.Bucket, "default")
	bucket := cmp.Or(load[*atoll.Bucket](r.Session), client.Bucket(name, optionsOf(r.Defaults)...))
	key, value := r.Key.bytes(), []byte(cmp.Or(r.Value, new(raw)).bytes())
	options, changes, given := optionsOf(r.Options), each(r.Changes, change.convert), r.Options
	selection := atoll.Range{
		From: text(given["start"]), To: text(given["stop"]), Prefix: text(given["prefix"]), Limit: int(integer(given["limit"])),
		Reverse: given["reverse"] == true, ByValue: given["by_value"] == true, All: given["all"] == true,
		KeysOnly: given["keys_only"] == true,
	}
	query := atoll.Query{
		Eq: each(r.Eq, indexValue), From: indexValue(given["start"]), To: indexValue(given["stop"]),
		Prefix: selection.Prefix, Reverse: selection.Reverse, Limit: selection.Limit,
		KeysOnly: given["keys_only"] == true, Page: r.Cursor,
	}
	feed := atoll.Feed{Cursor: r.Cursor, Prefix: selection.Prefix, Limit: selection.Limit, Follow: r.Op == "follow_changes"}
	switch log, after := bucket.Log(key), uint64(integer(given["after"])); r.Op {
	case "gateway":
		return client.Gateway(), nil
	case "create_bucket":
		return client.CreateBucket(ctx, name, r.Spec)
	case "alter_bucket":
		alteration := atoll.Alteration{Properties: r.Properties, Indexes: r.Indexes}
		result, err := client.AlterBucket(ctx, name, alteration)
		return result.Changed, err
	case "drop_bucket":
		return client.DropBucket(ctx, name)
	case "bucket_info":
		info, err := client.BucketInfo(ctx, name)
		all, listErr := client.Buckets(ctx)
		isListed := slices.ContainsFunc(all, func(it atoll.BucketInfo) bool { return it.Name == name })
		return object{
			"kind": info.Kind, "n": info.N, "properties": info.Properties, "listed": isListed,
			"indexes": info.Indexes, "builds": info.Builds,
		}, cmp.Or(err, listErr)
	case "session":
		return bucket.Session(), nil
	case "get":
		return bucket.Get(ctx, key, options...)
	case "get_one":
		found, err := bucket.Get(ctx, key, options...)
		only, onlyErr := found.Bytes()
		return shown(only), cmp.Or(err, onlyErr)
	case "put":
		return bucket.Put(ctx, key, value, options...)
	case "delete":
		return bucket.Delete(ctx, key, options...)
	case "enable", "disable":
		return bucket.Enable(ctx, key, r.Op == "enable", options...)
	case "modify":
		return bucket.Modify(ctx, key, func(values [][]byte) ([]byte, error) {
			if r.Value == nil {
				return nil, nil
			}
			slices.SortFunc(values, bytes.Compare)
			return append(bytes.Join(values, nil), value...), nil
		}, options...)
	case "increment":
		return bucket.Increment(ctx, key, integer(r.Number), options...)
	case "raise":
		return bucket.Raise(ctx, key, integer(r.Number), options...)
	case "add":
		return bucket.Add(ctx, key, each(r.Elements, raw.bytes), options...)
	case "remove":
		return bucket.Remove(ctx, key, each(r.Elements, raw.bytes), options...)
	case "update":
		return bucket.Apply(ctx, atoll.Update(key, changes...), options...)
	case "keys":
		keys, err := listed(bucket.Keys(ctx, selection.Prefix, options...))
		return slices.Sorted(slices.Values(each(keys, shown[string]))), err
	case "key_page":
		page, err := bucket.KeyPage(ctx, selection.Prefix, "", options...)
		return withReceipt(page.Receipt, object{}), err
	case "range":
		return many(listed(bucket.Rows(ctx, key, selection, options...)))
	case "range_first":
		rows, err := listed(bucket.Rows(ctx, key, selection, options...))
		return append(rows, atoll.Row{})[0], err
	case "field":
		found, err := bucket.Get(ctx, key)
		return found.Field(string(value), atoll.Register), err
	case "count_rows":
		return bucket.CountRows(ctx, key, selection, options...)
	case "delete_range":
		return bucket.DeleteRange(ctx, key, selection, options...)
	case "find":
		return many(listed(bucket.Find(ctx, r.Index, query, options...)))
	case "find_first":
		rows, err := listed(bucket.Find(ctx, r.Index, query, options...))
		return append(rows, atoll.FoundRow{})[0], err
	case "find_page":
		return bucket.FindPage(ctx, r.Index, query, options...)
	case "get_many":
		return many(bucket.GetMany(ctx, each(r.Keys, change.key), options...))
	case "snapshot":
		return many(bucket.Snapshot(ctx, each(r.Keys, change.key), options...))
	case "batch":
		return many(bucket.Batch(ctx, changes, options...))
	case "batch_rows":
		return bucket.BatchRows(ctx, key, changes, options...)
	case "transact":
		return many(bucket.Transact(ctx, changes, options...))
	case "watch":
		return stream(bucket.Watch(ctx, key, options...))
	case "follow_log":
		return stream(log.Follow(ctx, after))
	case "follow_changes":
		return stream(bucket.Changes(ctx, feed, options...))
	case "changes":
		pages, err := listed(bucket.Changes(ctx, feed, options...))
		var all atoll.ChangesPage
		for _, page := range pages {
			all.Changes, all.Cursor, all.Receipt = append(all.Changes, page.Changes...), page.Cursor, page.Receipt
		}
		return all, err
	case "next":
		return load[func() (any, error)](r.Stream)()
	case "lock":
		return bucket.Lock(ctx, key, lockOptions(given))
	case "begin_lock", "begin_put":
		ctx, cancel := context.WithCancel(ctx)
		outcome := make(chan error)
		go func() {
			var err error
			if r.Op == "begin_put" {
				_, err = bucket.Put(ctx, key, value, options...)
			} else {
				_, err = bucket.Lock(ctx, key, lockOptions(given))
			}
			outcome <- err
		}()
		return func() bool {
			cancel()
			return errors.Is(<-outcome, context.Canceled)
		}, nil
	case "cancel":
		return load[func() bool](r.Lease)(), nil
	case "holder":
		return bucket.LockHolder(ctx, key)
	case "release":
		return nil, load[*atoll.Lease](r.Lease).Release(ctx)
	case "wait_lost":
		select {
		case <-load[*atoll.Lease](r.Lease).Context().Done():
			return true, nil
		case <-time.After(duration(r.Number)):
			return false, nil
		}
	case "append":
		return log.Append(ctx, value, options...)
	case "read_log":
		return many(listed(log.Read(ctx, after)))
	case "trim":
		return log.Trim(ctx, uint64(integer(r.Number)))
	}
	return nil, fmt.Errorf("unknown operation %s", r.Op)
}

var classes = map[error]string{
	atoll.ErrConnection: "Connection", atoll.ErrTimeout: "Timeout", atoll.ErrTLS: "Tls",
	atoll.ErrProxy: "Proxy", atoll.ErrResponseTooLarge: "ResponseTooLarge",
	atoll.ErrUnavailable: "Unavailable", atoll.ErrAuthentication: "Authentication",
	atoll.ErrPermissionDenied: "PermissionDenied", atoll.ErrInvalidRequest: "InvalidRequest",
	atoll.ErrTooLarge: "TooLarge", atoll.ErrWrongKind: "WrongKind", atoll.ErrConflict: "Conflict",
	atoll.ErrBucketNotFound: "BucketNotFound", atoll.ErrBucketExists: "BucketExists",
	atoll.ErrConditionFailed: "ConditionFailed", atoll.ErrNotANumber: "NotANumber",
	atoll.ErrStaleToken: "StaleToken", atoll.ErrSiblings: "Siblings", atoll.ErrBatch: "Batch",
	atoll.ErrLockHeld: "LockHeld", atoll.ErrLockLost: "LockLost",
	atoll.ErrPositionLost: "PositionLost", atoll.ErrPositionTrimmed: "PositionTrimmed",
	atoll.ErrIndexNotFound: "IndexNotFound", atoll.ErrUpgradeRequired: "UpgradeRequired",
	atoll.ErrRateLimited: "RateLimited", atoll.ErrQuotaExceeded: "QuotaExceeded",
}

func describeError(err error) object {
	var failure *atoll.Error
	if !errors.As(err, &failure) {
		return object{"class": "Driver", "message": err.Error()}
	}
	failures := []object{}
	for _, index := range slices.Sorted(maps.Keys(failure.Failures)) {
		failures = append(failures, describeError(failure.Failures[index]))
	}
	fields := object{
		"class": classes[failure.Class], "effect": failure.Effect, "title": failure.Title,
		"message": err.Error(), "holder": failure.Holder, "failures": failures,
	}
	if entry := failure.Entry; entry != nil {
		fields["entry"] = object{"index": entry.Index, "bucket": entry.Bucket, "key": entry.Key, "revision": entry.Revision}
	}
	return fields
}

func main() {
	var output sync.Mutex
	input := json.NewDecoder(bufio.NewReader(os.Stdin))
	input.UseNumber()
	for {
		var r request
		if err := input.Decode(&r); errors.Is(err, io.EOF) {
			return
		} else if err != nil {
			panic(err)
		}
		go func() {
			response := object{"id": r.ID}
			if result, err := execute(context.Background(), r); err != nil {
				response["error"] = describeError(err)
			} else if response["result"] = describe(result); r.As != "" {
				saved.Store(r.As, result)
			}
			output.Lock()
			defer output.Unlock()
			if err := json.NewEncoder(os.Stdout).Encode(response); err != nil {
				panic(err)
			}
		}()
	}
}
