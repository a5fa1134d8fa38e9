#!/usr/bin/env bash
# Compares the latency of local-quorum requests before and after a second datacenter is added, 60 ms
# away. At least 99 % of the reads must stay in the client's site. The latencies are printed.
#
# A real datacenter has its own hardware. Here the remote nodes therefore keep their data in memory,
# and they and the delay line run only when a core is idle.
. "$(dirname "$0")/datacenter-lib.sh"
remote_disks=$(mktemp -d /dev/shm/atoll-deploy.XXXXXX) || skip "the test needs /dev/shm"
chmod 755 "$remote_disks"
temporary+=("$remote_disks")

# p99 NAME: measures five times and prints the median p99 of reads and of writes, in milliseconds.
p99() {
    for run in 1 2 3 4 5; do
        bench eu "$1-$run" --rate 400 --for 8s --warmup 1s --keys 1000 -r local-quorum -w local-quorum
    done
    jq -rs '[map(.reads), map(.writes)] | map(map(.service_ms.p99) | sort[2]) | @tsv' "$1"-?.json
}

sites 60 eu us
delay_line=$last
found 3 eu1 eu2 eu3
read -r single_read single_write < <(p99 single)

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
read -r local_read local_write < <(p99 local)

echo "p99 of local-quorum reads: $local_read ms, single site $single_read ms"
echo "p99 of local-quorum writes: $local_write ms, single site $single_write ms"
for run in 1 2 3 4 5; do require "local-$run" '.datacenters.local_read_share >= 0.99'; done
pass "share of reads coordinated in the client's site: $(jq .datacenters.local_read_share local-1.json)"
