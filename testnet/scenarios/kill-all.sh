#!/bin/sh
. "$(dirname -- "$0")/lib.sh"

title "all nodes crash at once under load, and no acknowledged write is lost" \
    "A write is acknowledged once a majority of its owners has it on stable storage, so it must
    survive the simultaneous crash of all nodes. The clients record every request and response, and
    the history checker then compares the record with the data on the nodes."

if is_long; then clients=32; else clients=8; fi
up --nodes 5 --partitions 256

say "Start the clients and record their history."
start clients atoll bench run --for 10m --no-preload -c "$clients" --keys 200 --timeout 500ms \
    --history run.jsonl
expect --within 30 --field "nodes.*.keys" -ge 50
run atoll testnet status -o json
claim "every node stores some of the keys"

say "Kill every node with SIGKILL while requests are in flight."
run atoll testnet kill --all
expect --exit 4
run atoll get cart
claim "no node is reachable"

say "Restart the nodes from the data on their disks."
run atoll testnet start --all
expect --within 20
run atoll put cart apples
claim "the cluster serves requests again without operator intervention"

if is_long; then
    say "Crash and restart the cluster a second time."
    run atoll testnet kill --all
    run atoll testnet start --all
    expect --within 20 --equals apples
    run atoll get cart
    claim "the write between the two crashes survived"
fi

expect --show 'operations per second'
stop clients

say "Check for lost writes. The checker waits for the replicas to converge, reads all of them and
    compares them with the history."
run atoll testnet check run.jsonl
claim "every acknowledged write survived the crash of all nodes"
note "'not applied', 'unknown' and 'never answered' count requests that were in flight or sent
    during the outage. None of them was acknowledged."

say "This scenario does not test power failures: the writes of a killed process survive in the page
    cache. The simulator (atoll-sim), whose disks lose all unsynced data in a crash, verifies that a
    write is acknowledged only after its fsync."
