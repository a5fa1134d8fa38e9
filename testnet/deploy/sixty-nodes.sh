#!/usr/bin/env bash
# A testnet of 60 nodes becomes healthy and serves requests. It needs a release build and 3 GiB of
# memory. NODES sets another size.
. "$(dirname "$0")/lib.sh"

nodes=${NODES:-60}
host h 10.9.0.1
on h atoll testnet up --nodes "$nodes" >up.log 2>&1 || fail "the nodes did not start"
within 60 on h atoll testnet status || fail "the testnet did not become healthy: $(cat out)"
healthy_after=$SECONDS
for key in $(seq 20); do
    on h atoll put "key$key" "value$key" >put.log 2>&1 || fail "a write failed"
    on h atoll get "key$key" 2>get.log | grep -q "value$key" || fail "a read failed"
done
within 30 on h atoll status || fail "the cluster reports a problem: $(cat out)"
pass "$nodes nodes were healthy after $healthy_after s"
