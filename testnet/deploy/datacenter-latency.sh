#!/usr/bin/env bash
# Compares the latency of local-quorum requests in two datacenters, 60 ms apart, with that of a
# single site. At least 99 % of the reads must stay in the client's site. The latencies are printed.
#
# A real datacenter has its own hardware. Here the remote nodes therefore keep their data in memory,
# and they and the delay line run only when a core is idle. The runs against the two clusters
# alternate, because the speed of a virtual machine drifts.
. "$(dirname "$0")/datacenter-lib.sh"
remote_disks=$(mktemp -d /dev/shm/atoll-deploy.XXXXXX) || skip "the test needs /dev/shm"
chmod 755 "$remote_disks"
temporary+=("$remote_disks")

sites 60 eu us
delay_line=$last
found 3 eu1 eu2 eu3
for name in us1 us2 us3; do
    install -d -o 65534 "$remote_disks/$name"
    ln -s "$remote_disks/$name" "$name.data"
done
start us1 us2 us3
settles 6
admin cluster replicas us=3 --yes --wait >out 2>&1 || fail "adding us: $(cat out)"
settles 6
for process in "${pid[us1]}" "${pid[us2]}" "${pid[us3]}" "$delay_line"; do
    chrt --all-tasks --idle --pid 0 "$process"
done
on eu atoll testnet up --name single --nodes 3 >out 2>&1 || fail "testnet up: $(cat out)"

load=(--rate 400 --for 5s --warmup 1s --keys 1000 -r local-quorum -w local-quorum)
for run in $(seq 9); do
    bench eu "single-$run" --cluster single "${load[@]}"
    bench eu "local-$run" "${load[@]}"
    require "local-$run" '.datacenters.local_read_share >= 0.99'
done
# p99 NAME OPERATIONS: prints the median of the runs' p99, in milliseconds.
p99() { jq -s "map(.$2.service_ms.p99) | sort[4]" "$1"-?.json; }
for operations in reads writes; do
    echo "p99 of $operations: $(p99 local $operations) ms, single site $(p99 single $operations) ms"
done
pass "share of reads coordinated in the client's site: $(jq .datacenters.local_read_share local-1.json)"
