#!/bin/sh
. "$(dirname -- "$0")/lib.sh"

title "a 2/3 network partition under load heals without losing writes" \
    "During a partition all nodes are running, but each side considers the other down. With strict
    quorums, a key is available on the side that has two of its three owners. On the other side
    requests fail, and each error states whether the write was applied."

if is_long; then clients=32; else clients=8; fi
up --nodes 5 --partitions 256 --allow-faults

say "Start the clients with strict quorums, R = 2 and W = 2."
start clients atoll bench run --for 10m --no-preload -c "$clients" --keys 200 -r 2 -w 2 --strict \
    --timeout 500ms --through any --history run.jsonl
expect --within 30 --field "nodes.*.keys" -ge 50
run atoll testnet status -o json

say "Partition the network. Only traffic between nodes is cut; clients can reach both sides."
run atoll testnet fault add partition n1,n2 n3,n4,n5
expect --within 20 --exit 5 --contains "cannot reach n3, n4, n5"
run atoll status
claim "each side considers the other down"
note "see the NOTES column."

say "Heal the partition."
run atoll testnet heal
expect --within 60 --show 'up'
run atoll status
claim "all nodes can reach each other"

say "Stop the clients."
expect --contains "staleness: 0 of" --show 'ops/s|reads  |writes  |staleness'
stop clients
claim "no read missed an acknowledged write on either side"
note "'failed' counts requests on the side that had too few owners of the key."

say "Check the history after the replicas have converged."
run atoll testnet check run.jsonl
claim "no violations: acknowledged writes are present, writes reported as 'not applied' are absent,
    and the replicas agree"
