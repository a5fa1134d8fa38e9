#!/bin/sh
. "$(dirname -- "$0")/lib.sh"

title "a node loses its disk and is repaired from the other replicas" \
    "A node that restarts with an empty disk endangers quorums, because it would report existing
    keys as missing. An Atoll node detects the data loss, starts a new incarnation and marks its
    partitions as unverified. It serves requests, but its responses do not count toward a quorum
    until it has synchronized with the other owners."

if is_long; then keys=1000; else keys=200; fi
up --nodes 5 --partitions 64

say "Start the clients. They run throughout the scenario."
start clients atoll bench run --for 10m --no-preload -c 8 --keys "$keys" --history run.jsonl
run atoll ring lookup cart -o json
first=$(field owners.0)
partition=$(field partition)
note "the key is in partition $partition, and its first owner is $first."
expect --within 20
run atoll put cart apples -w all --strict

say "Wipe the disk of $first, an owner of 'cart'."
run atoll testnet fault add wipe "$first"
run atoll testnet restart "$first"
expect --exit 0,5 --field "nodes.$first.status.incarnation" -ge 1
run atoll status -o json
claim "$first has detected the data loss and started a new incarnation"

say "Read 'cart' through the wiped node."
expect --equals apples
run atoll get cart --via "$first"
claim "the other owners supply the value; an empty replica cannot hide it"

say "Anti-entropy restores the node's data. Dump the partition on $first."
expect --within 60 --count "rows.cart.values.*.dot" 1
run atoll debug dump "$partition" --node "$first" -o json
claim "its copy of 'cart' was restored automatically"

say "Stop the clients."
expect --show 'ops/s|reads  |writes  |staleness'
stop clients

if is_long; then
    say "The node counts toward quorums again once it has synchronized with all other owners and at
        least a minute has passed."
    expect --within 150 --field "nodes.$first.status.unverified_partitions" = 0
    run atoll status -o json
    claim "$first has fully recovered"

    expect --equals apples --contains "$first current"
    run atoll get cart -r all

    say "Check the history after the replicas have converged."
    run atoll testnet check run.jsonl
    claim "no write was lost, and $first has all its data again"
fi
