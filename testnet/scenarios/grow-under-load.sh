#!/bin/sh
. "$(dirname -- "$0")/lib.sh"

title "a fourth node joins while clients read and write" \
    "A new node takes over its share of the ring one partition at a time. It copies each partition
    from an owner before it serves it; until then, the existing owners handle the requests. Clients
    are not interrupted or reconfigured."

if is_long; then keys=500 clients=32; else keys=150 clients=8; fi
up --nodes 3 --partitions 64

say "The cluster has three nodes and three replicas, so each node stores every key. Start the
    clients."
start clients atoll bench run --for 10m --no-preload -c "$clients" --keys "$keys" -r 2 -w 2 \
    --strict --history run.jsonl
expect --within 30 --field "nodes.*.keys" -ge 100
run atoll testnet status -o json

say "Add a fourth node. The command first prints the rebalancing plan."
expect --contains "n4 joined"
run atoll testnet add
claim "n4 owns its share of the ring"

run atoll ring show
note "the SHARE column shows a quarter for each node."

say "Stop the clients and check their results."
expect --contains "staleness: 0 of" --show 'ops/s|reads  |writes  |staleness'
stop clients
claim "no read missed an acknowledged write during rebalancing"

run atoll testnet check run.jsonl
claim "the history check found no violations"
