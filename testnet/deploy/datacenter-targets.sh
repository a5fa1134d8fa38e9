#!/usr/bin/env bash
# Measures WAN traffic, transfer rates and bounded reads with 60 ms between two datacenters.
# Shares and counts must meet their targets. Rates depend on the machine and are printed.
. "$(dirname "$0")/datacenter-lib.sh"
SMALL_KEYS=100000 LARGE_KEYS=20000

keys_of() {
    { on us atoll status -o json || true; } | jq ".nodes[] | select(.node == \"$(id_of "$1")\") | .status.keys // 0"
}
has_keys() { [ "$(keys_of "$1")" -ge "$2" ]; }
# rate NODE FROM TO: prints the rate at which a node's key count grows from FROM to TO.
rate() {
    within 60 has_keys "$1" $(($2 + 1)) || fail "$1 receives no keys"
    local started=$EPOCHREALTIME first
    first=$(keys_of "$1")
    within 120 has_keys "$1" "$3" || fail "$1 has $(keys_of "$1") of $3 keys"
    jq -n "($3 - $first) / ($EPOCHREALTIME - $started) | floor"
}

sites 60 eu us
found 3 eu1 eu2 eu3
for bucket in hot large; do admin bucket create $bucket --kind register >out 2>&1 || fail "$(cat out)"; done
bench eu hot --bucket hot --keys 1000 --for 100ms --warmup 0s --read-ratio 1

# One node in us receives everything over the WAN: by a join, by hints and after losing its disk.
bench eu preload --bucket large --keys $LARGE_KEYS --value-bytes 10000 --for 100ms --warmup 0s \
    --read-ratio 1 --timeout 10s
start us1
settles 4
spawn eu light.log atoll bench run --bucket hot --rate 50 --read-ratio 1 --keys 1000 --for 10m
light=$last
admin cluster replicas us=1 --yes >out 2>&1 || fail "adding us: $(cat out)"
started=$EPOCHREALTIME
admin ring moves --watch >out 2>&1 || fail "the moves: $(cat out)"
echo "join beside 50 reads/s: $(jq -n "$LARGE_KEYS / 100 / ($EPOCHREALTIME - $started) | floor") MB/s"
kill -INT $light
admin bucket drop large --yes >out 2>&1 || fail "$(cat out)"
within 60 eval '[ "$(keys_of us1)" = 1000 ]' || fail "the dropped bucket is not purged"

disconnect us
within 20 status_is '.healthy | not' || fail "the cut is not detected"
bench eu missed --keys $SMALL_KEYS --value-bytes 200 --for 100ms --warmup 0s \
    --bucket default --read-ratio 1 --timeout 10s
reconnect us
echo "hint delivery: $(rate us1 1000 $((SMALL_KEYS + 1000))) keys/s"
settles 4
crash us1
find us1.data -mindepth 1 -delete
start us1
within 60 test -s us1.data/identity || fail "us1 does not rejoin"
echo "rebuild of an empty disk: $(rate us1 0 $((SMALL_KEYS + 1000))) keys/s"

start us2 us3
settles 6
admin cluster replicas us=3 --yes --wait >out 2>&1 || fail "raising us: $(cat out)"
settles 6

# The delay line counts the bytes, so this does not rely on the nodes' own counters.
admin bucket create copies --kind register >out 2>&1 || fail "$(cat out)"
sent=$(wan_bytes eu)
bench eu copies --bucket copies --no-preload --rate 100 --for 10s --warmup 0s --read-ratio 0 \
    --keys 100000 --value-bytes 50000
echo "WAN bytes per value byte: $(jq "($(wan_bytes eu) - $sent) / .writes.count / 50000" copies.json)," \
    "copies per write: $(jq .datacenters.wan.copies_per_write copies.json)"
require copies '.datacenters.wan.copies_per_write <= 1.1'

spawn us remote-writes.log atoll bench run --bucket hot --rate 200 --read-ratio 0 --keys 1000 --for 10m
for state in healthy "one owner down"; do
    bench eu bounded --bucket hot --rate 500 --for 15s --warmup 5s --keys 1000 --read-ratio 0.8 \
        --max-staleness 200ms
    echo "200 ms bound, $state: $(jq -c '.bounded | {one_replica_share, too_stale}' bounded.json)"
    require bounded '.bounded.one_replica_share >= 0.95 and .bounded.too_stale == 0'
    [ "$state" != healthy ] || crash eu3
done
pass "all shares and counts meet their targets"
