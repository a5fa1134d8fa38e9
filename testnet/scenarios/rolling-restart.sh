#!/bin/sh
. "$(dirname -- "$0")/lib.sh"

title "all nodes are restarted one at a time while clients continue to work" \
    "This is the procedure for an upgrade. A node that is stopped notifies its peers and exits.
    While it is down, two of the three owners of each key remain, which is enough for a strict
    quorum of two."

if is_long; then clients=32; else clients=8; fi
up --nodes 3 --partitions 256

say "Start the clients with strict quorums, R = 2 and W = 2."
start clients atoll bench run --for 10m --no-preload -c "$clients" --keys 200 -r 2 -w 2 --strict \
    --history run.jsonl
expect --within 30 --field "nodes.*.keys" -ge 100
run atoll testnet status -o json
claim "all three nodes store data"

say "Restart n1. Before restarting the next node, wait until 'atoll status' exits with 0."
run atoll testnet restart n1
expect --within 60 --show 'up'
run atoll status
run atoll testnet restart n2
expect --within 60 --show 'up'
run atoll status
run atoll testnet restart n3
expect --within 60 --show 'up'
run atoll status
claim "all three nodes are healthy again"

say "Stop the clients."
expect --contains "staleness: 0 of" --show 'ops/s|reads  |writes  |staleness'
stop clients
claim "no read missed an acknowledged write"
note "'failed' counts the requests that were in flight on a node when it stopped."

run atoll testnet check run.jsonl
claim "the history check found no violations"
