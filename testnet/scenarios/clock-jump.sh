#!/bin/sh
. "$(dirname -- "$0")/lib.sh"

title "a node's clock jumps by an hour without affecting data" \
    "Most of Atoll does not use wall clocks: siblings, counters and sets are ordered by causal
    context. Only two features depend on them: 'lww' (last-write-wins) buckets, and values with a
    TTL. Both use the cluster time, which is the median of all clocks."

up --nodes 3 --partitions 256 --allow-faults

say "The cluster has three nodes and three replicas, so each node stores every key. Create a
    last-write-wins bucket and write some data."
run atoll bucket create latest --kind lww
expect --within 20
run atoll put color blue --bucket latest -w all --strict
expect --within 20
run atoll put ticket 4711 --ttl 10m -w all --strict

say "Set the clock of n1 one hour ahead."
run atoll testnet fault add clock-ahead n1 1h
expect --within 20 --exit 5 --contains "ms ahead of"
run atoll status
claim "n1 has compared its clock with those of its peers and detected that its own is wrong"

say "Write to the lww bucket through n1. A timestamp from its clock would win against all other
    writes for an hour."
expect --contains "n1 coordinated"
run atoll put color green --bucket latest --via n1 --timeout 10s
claim "n1 keeps serving, and takes the timestamp from the cluster time"

say "Write again through n2, without reading first."
run atoll put color red --bucket latest --blind --via n2 --timeout 10s
expect --equals red
run atoll get color --bucket latest -r all
claim "the later write wins, although the earlier one was sent to the node with the fast clock"

say "The ticket has a TTL of ten minutes. According to the clock of n1, it has expired."
expect --equals 4711
run atoll get ticket -r 1 --via n1
claim "n1 returns the ticket, because it has not expired in cluster time"

say "Now set the clock of n1 one hour back, and write a value with a TTL through n1."
run atoll testnet fault add clock-behind n1 1h
run atoll put session ann --ttl 10m -w all --strict --via n1 --timeout 10s
expect --equals ann
run atoll get session -r all --via n2
claim "the TTL counts from the cluster time, so the value has not expired on the other nodes"

say "Correct the clock."
run atoll testnet heal --all
expect --equals 4711
run atoll get ticket -r 1 --via n1
expect --within 20
run atoll put color white --bucket latest --via n1
expect --equals white
run atoll get color --bucket latest -r all
claim "the clock jump had no lasting effect"
