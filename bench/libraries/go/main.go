// Repeats one operation of the Go library. ../load.py describes the protocol.
package main

import (
	"context"
	"math/rand/v2"
	"strconv"

	"atoll"
	. "load/runner"
)

const page = 100

func pageOfKeys(prefix string, first int) []string {
	names := make([]string, page)
	for offset := range names {
		names[offset] = prefix + strconv.Itoa(first+offset)
	}
	return names
}

func operations(ctx context.Context, client *atoll.Client) map[string]Operation {
	value := Value()
	plain := client.Bucket("default")
	strong := client.Bucket("strong")
	feed := client.Bucket("feed")
	counter := client.Bucket("counter")
	rows := client.Bucket("rows")
	documents := client.Bucket("documents")
	orders := client.Bucket("logs").Log("orders")
	puts := func(names ...string) (changes []atoll.Change) {
		for _, name := range names {
			changes = append(changes, atoll.Put(name, value))
		}
		return changes
	}

	return map[string]Operation{
		"get": func(string) { Must(plain.Get(ctx, AnyKey())) },
		"get-many": func(string) {
			Must(plain.GetMany(ctx, atoll.Keys(pageOfKeys("k", rand.IntN(Keys-page))...)))
		},
		"put":         func(string) { Must(plain.Put(ctx, AnyKey(), value)) },
		"put-many":    func(own string) { Must(plain.Batch(ctx, puts(pageOfKeys(own+"-", 0)...))) },
		"feed-put":    func(string) { Must(feed.Put(ctx, AnyKey(), value)) },
		"increment":   func(string) { Must(counter.Increment(ctx, AnyKey(), 1)) },
		"strong-get":  func(string) { Must(strong.Get(ctx, AnyKey())) },
		"strong-put":  func(string) { Must(strong.Put(ctx, AnyKey(), value)) },
		"transaction": func(own string) { Must(strong.Transact(ctx, puts(own+"a", own+"b", own+"c"))) },
		"lock": func(own string) {
			lease := Must(strong.Lock(ctx, own, atoll.LockOptions{}))
			Must(lease, lease.Release(ctx))
		},
		"append": func(string) { Must(orders.Append(ctx, value)) },
		"rows":   func(string) { Must(rows.Page(ctx, "page", atoll.Range{Limit: page})) },
		"changes": func(string) {
			for changes, err := range feed.Changes(ctx, atoll.Feed{Limit: page}) {
				Must(changes, err)
				return
			}
		},
		"keys": func(string) {
			for key, err := range documents.Keys(ctx, "k") {
				Must(key, err)
			}
		},
		"find": func(string) {
			Must(documents.FindPage(ctx, "name", atoll.Query{Eq: []any{AnyKey()}}))
		},
	}
}

func main() { Run(operations(context.Background(), Must(atoll.FromEnvironment()))) }
