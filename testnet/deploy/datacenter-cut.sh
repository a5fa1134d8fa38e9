#!/usr/bin/env bash
# Two datacenters, 60 ms apart, lose their link for five minutes under load. Both keep serving at
# local-quorum, even when a node restarts and while the backlog is transferred, and afterwards every
# replica has every acknowledged write.
. "$(dirname "$0")/datacenter-lib.sh"
CUT_SECONDS=${CUT_SECONDS:-300} BACKLOG_KEYS=50000

sites 60 eu us
found eu=3,us=3 eu1 eu2 eu3 us1 us2 us3
admin bucket create counters --kind counter >out 2>&1 || fail "bucket create: $(cat out)"
for bucket in hot backlog-eu backlog-us; do
    admin bucket create $bucket --kind register >out 2>&1 || fail "bucket create: $(cat out)"
done
admin put before cut -w each-quorum >out 2>&1 || fail "put: $(cat out)"
start_writers eu local-quorum
start_writers us local-quorum

disconnect us
cut_at=$SECONDS
sleep $((CUT_SECONDS / 3)) # The duration of the cut is the subject of the test.
for name in eu us; do
    on $name atoll put conflict "from $name" >out 2>&1 || fail "a default write in $name: $(cat out)"
    bench $name backlog --bucket backlog-$name --keys $BACKLOG_KEYS --value-bytes 200 \
        --for 100ms --warmup 0s --read-ratio 1 --timeout 10s -c 16
    for refused in "put k v -w each-quorum" "get before -r quorum --strict" \
        "get before --max-staleness 200ms"; do
        on $name atoll $refused >out 2>&1 && fail "$refused succeeded in $name during the cut"
    done
done
kill -TERM "${pid[eu3]}" "${pid[us3]}" # A crash would fail the requests that they coordinate.
wait "${pid[eu3]}" "${pid[us3]}"
start eu3 us3
for name in eu3 us3; do
    within 60 on "${name%?}" atoll get before -r local-one --via "$(id_of $name)" ||
        fail "$name does not serve after a restart during the cut: $(cat out)"
done
until [ $((SECONDS - cut_at)) -ge "$CUT_SECONDS" ]; do sleep 1; done

for name in eu us; do
    bench $name "heal-$name" --bucket hot --keys 1000 --no-preload --rate 200 --for 30s --warmup 0s \
        -r local-quorum -w local-quorum &
    pid[bench-$name]=$!
done
reconnect us
healed=$SECONDS
within 120 on eu atoll get before -r each-quorum --strict || fail "the link did not return"
for name in eu us; do
    wait "${pid[bench-$name]}" || exit 1
    require "heal-$name" '.reads.failed + .writes.failed == 0'
    echo "p99 in $name while the link returns: $(jq .writes.latency_ms.p99 "heal-$name.json") ms"
done
stop_writers eu
stop_writers us
within 120 status_is '[.nodes[].status | [.keys, .hints]] | unique | length == 1 and .[0][1] == 0' ||
    fail "the replicas differ: $(admin status)"
for name in eu1 eu2 eu3 us1 us2 us3; do
    within 10 has_everything $name || fail "$name lacks acknowledged writes: $(cat out)"
done
for name in eu us; do
    [ "$(admin keys --bucket backlog-$name --all -r all -o plain | wc -l)" = $BACKLOG_KEYS ] ||
        fail "keys that were written in $name during the cut are lost"
done
converged=$((SECONDS - healed))
[ "$(on us atoll get conflict -r local-one -o json | jq '.values | length')" = 2 ] ||
    fail "the concurrent writes are not both kept: $(on us atoll get conflict)"
settles 6
cat writers-*.log
pass "$(($(wc -l <expected) * 3)) requests, none failed; all six replicas were verified" \
    "$converged s after a cut of $CUT_SECONDS s"
