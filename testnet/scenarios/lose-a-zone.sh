#!/bin/sh
. "$(dirname -- "$0")/lib.sh"

title "a zone fails, and strict quorums remain available" \
    "The cluster has six nodes in three zones. A zone is a failure domain, such as a rack or a data
    center. The three replicas of each key are placed in different zones."

if is_long; then clients=32; else clients=8; fi
up --nodes 6 --zones 3 --partitions 256

say "Show the placement of the nodes."
run atoll ring show
note "the ZONE column shows that n1 and n4 are in z1."

run atoll explain cart --strict -o json
set -- $(field 'replicas.*.zone')
note "the three owners of 'cart' are in $1, $2 and $3."

say "Start the clients with strict quorums, R = 2 and W = 2."
start clients atoll bench run --for 10m --no-preload -c "$clients" --keys 200 -r 2 -w 2 --strict \
    --timeout 500ms --history run.jsonl
expect --within 30 --field "nodes.*.keys" -ge 50
run atoll testnet status -o json

say "Kill all nodes in zone z1."
run atoll testnet kill zone:z1
expect --within 20
run atoll put cart apples --strict
claim "writes succeed, because every key still has two owners in the other zones"

expect --equals apples
run atoll get cart --strict
claim "reads succeed and return every acknowledged write"

expect --exit 6,7
run atoll get cart -r all --strict
claim "only requests that need all three replicas fail"

say "Restart the zone."
run atoll testnet start zone:z1
expect --within 30 --equals apples
run atoll get cart -r all --strict
claim "the restarted zone has received the writes that it missed"

say "Stop the clients."
expect --contains "staleness: 0 of" --show 'ops/s|reads  |writes  |staleness'
stop clients
claim "no read missed an acknowledged write"
note "'failed' counts requests that were sent to dead nodes in the roughly two seconds before the
    failure was detected."

run atoll testnet check run.jsonl
claim "the history check found no violations"
