// Repeats one operation of the official Go client of etcd or Cassandra, like ../../libraries/go.
// PEER is "etcd" or "cassandra", and PEER_ADDRESSES lists its servers.
package main

import (
	"context"
	"log"
	"os"
	"strconv"
	"strings"
	"time"

	gocql "github.com/apache/cassandra-gocql-driver/v2"
	etcd "go.etcd.io/etcd/client/v3"
	. "load/runner"
)

const timeout = 20 * time.Second

// store writes a key, and reports whether a key has a value.
type store struct {
	put func(key string)
	get func(key string) bool
}

func connectEtcd(addresses []string) store {
	ctx, value := context.Background(), string(Value())
	client := Must(etcd.New(etcd.Config{Endpoints: addresses, DialTimeout: timeout}))
	return store{
		put: func(key string) { Must(client.Put(ctx, key, value)) },
		get: func(key string) bool { return Must(client.Get(ctx, key)).Count > 0 },
	}
}

func connectCassandra(addresses []string) store {
	cluster, value := gocql.NewCluster(addresses...), Value()
	cluster.Consistency, cluster.Timeout = gocql.Quorum, timeout
	cluster.PoolConfig.HostSelectionPolicy = gocql.TokenAwareHostPolicy(gocql.RoundRobinHostPolicy())
	session := Must(cluster.CreateSession())
	execute := func(statement string, values ...any) { Must(0, session.Query(statement, values...).Exec()) }
	execute("CREATE KEYSPACE IF NOT EXISTS clients " +
		"WITH replication = {'class': 'SimpleStrategy', 'replication_factor': 3}")
	execute("CREATE TABLE IF NOT EXISTS clients.pairs (k text PRIMARY KEY, v blob)")
	return store{
		put: func(key string) { execute("INSERT INTO clients.pairs (k, v) VALUES (?, ?)", key, value) },
		get: func(key string) bool {
			var found []byte
			Must(0, session.Query("SELECT v FROM clients.pairs WHERE k = ?", key).Scan(&found))
			return len(found) > 0
		},
	}
}

func main() {
	connect := connectEtcd
	if os.Getenv("PEER") == "cassandra" {
		connect = connectCassandra
	}
	peer := connect(strings.Split(os.Getenv("PEER_ADDRESSES"), ","))
	if len(os.Args) == 2 && os.Args[1] == "fill" {
		for number := range Keys {
			peer.put("k" + strconv.Itoa(number))
		}
		return
	}
	Run(map[string]Operation{
		"put": func(string) { peer.put(AnyKey()) },
		"get": func(string) {
			if !peer.get(AnyKey()) {
				log.Fatal("a key has no value; run the operation `fill` first")
			}
		},
	})
}
