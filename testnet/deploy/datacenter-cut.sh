#!/usr/bin/env bash
# Two datacenters, 60 ms apart, lose their link for five minutes under load. Both keep serving at
# local-quorum, even when a node restarts, and afterwards every replica has every acknowledged write.
. "$(dirname "$0")/datacenter-lib.sh"
CUT_SECONDS=${CUT_SECONDS:-300}

sites 60 eu us
found eu=3,us=3 eu1 eu2 eu3 us1 us2 us3
admin bucket create counters --kind counter >out 2>&1 || fail "bucket create: $(cat out)"
admin put before cut -w each-quorum >out 2>&1 || fail "put: $(cat out)"
start_writers eu local-quorum
start_writers us local-quorum

disconnect us
sleep $((CUT_SECONDS / 3)) # The duration of the cut is the subject of the test.
for name in eu us; do
    on $name atoll put conflict "from $name" >out 2>&1 || fail "a default write in $name: $(cat out)"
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
sleep $((CUT_SECONDS - CUT_SECONDS / 3))

reconnect us
healed=$SECONDS
within 120 on eu atoll get before -r each-quorum --strict || fail "the link did not return"
stop_writers eu
stop_writers us
for name in eu1 eu2 eu3 us1 us2 us3; do
    within 120 has_everything $name || fail "$name lacks acknowledged writes: $(cat out)"
done
converged=$((SECONDS - healed))
[ "$(on us atoll get conflict -r local-one -o json | jq '.siblings | length')" = 2 ] ||
    fail "the concurrent writes are not both kept: $(on us atoll get conflict)"
settles 6
cat writers-*.log
pass "$(($(wc -l <expected) * 3)) requests, none failed; all six replicas were verified" \
    "$converged s after a cut of $CUT_SECONDS s"
