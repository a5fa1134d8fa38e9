#!/usr/bin/env bash
# A second datacenter is added to a cluster under load, and then the first one is removed. No request
# fails, and the new datacenter ends up with every acknowledged write and strong key.
. "$(dirname "$0")/datacenter-lib.sh"

sites 60 eu us
found 3 eu1 eu2 eu3
admin bucket create counters --kind counter >out 2>&1 && admin bucket create bank --kind strong >out 2>&1 &&
    admin put balance 1 --bucket bank >out 2>&1 || fail "bucket create: $(cat out)"
admin bench run --bucket default --no-probes --keys 20000 --value-bytes 1000 --for 100ms \
    --warmup 0s >out 2>&1 || fail "preload"
start_writers eu

start us1 us2 us3
settles 6
on us atoll get balance -r local-quorum --datacenter us >out 2>&1 && fail "us serves without replicas"
grep -q 'eu' out || fail "the refusal does not name the valid datacenter: $(cat out)"
sent=$(wan_bytes eu)
started=$SECONDS
admin cluster replicas eu=3 us=3 --yes --wait >out 2>&1 || fail "adding us: $(cat out)"
added="added in $((SECONDS - started)) s with $((($(wan_bytes eu) - sent) / 1000000)) MB for 20 MB of data"
settles 6
start_writers us
admin put balance 2 --bucket bank >out 2>&1 || fail "a strong write: $(cat out)"

# The clients in eu go on until the moment of the removal, so that their last writes are local.
stop_writers eu
HOME_SITE=us
admin cluster replicas eu=0 --yes --wait >out 2>&1 || fail "removing eu: $(cat out)"
for name in eu1 eu2 eu3; do
    admin cluster leave "$(id_of $name)" --yes --wait >out 2>&1 || fail "$name: $(cat out)"
done
disconnect eu
settles 3
stop_writers us
for name in us1 us2 us3; do
    within 60 has_everything $name || fail "$name lacks acknowledged writes: $(cat out)"
done
[ "$(admin get balance --bucket bank --raw)" = 2 ] || fail "the strong key is lost"
[ "$(admin keys --prefix bench: --all -o plain | wc -l)" = 20000 ] || fail "preloaded keys are lost"
cat writers-*.log
pass "$(($(wc -l <expected) * 3)) requests, none failed; us was $added"
