#!/bin/sh
. "$(dirname -- "$0")/lib.sh"

title "buckets change their N and their datacenters while clients read and write" \
    "An alteration copies one partition at a time. While a partition is copied, a request needs its
    quorum among both the old and the new owners, so every guarantee holds throughout."

if is_long; then rate=300; else rate=60; fi
up --datacenters eu=5,us=3 --replicas 1 --partitions 16

# Alters both buckets, and waits until the former owners have deleted their rows.
alter() {
    expect --contains "done at epoch" --show 'partitions move,|done at'
    run atoll bucket alter default torture-strong "$@" --yes --wait
}

say "The cluster has one replica in each datacenter. Create a strong bucket, and add replicas."
run atoll bucket create torture-strong --kind strong
expect --contains "atoll bucket alter default torture-strong --n 5" --show 'N = |--n 5|done at'
run atoll cluster replicas eu=5 us=3 --keep-n --yes --wait
claim "the plan warns that the buckets keep N = 1, and prints the command that changes it"

say "Start the torture workload, which uses both buckets and records every request."
start torture atoll testnet torture --name dev --allow-alter --faults none --for 30m \
    --rate "$rate" --history run.jsonl
expect --within 60
run test -s run.jsonl

say "Take N from 1 to 3, to 5 and back to 3."
for n in 3 5 3; do
    alter --n "$n"
    expect --field n = "$n"
    run atoll bucket list default -o json
done

say "Pin the buckets to eu. They cannot move to us in one step, which would both add and remove
    owners."
alter --datacenters eu
expect --exit 2 --contains "--datacenters eu,us --wait"
run atoll bucket alter default --datacenters us --yes

say "Store them everywhere, and then only in us."
alter --datacenters all
alter --datacenters us
expect --count "datacenters.*" 1 --field "datacenters.*" = us
run atoll bucket list torture-strong -o json
claim "the buckets are stored only in us, and eu has deleted their rows"

say "Stop the workload. It reads the final state of all nodes and checks the history."
expect --contains "no violations" --show '^(errors|lost|history|end|verdict) '
stop torture
claim "no acknowledged write was lost, and the strong keys are linearizable"
