#!/usr/bin/env bash
# An idle node of a 30-node cluster sends at most 1.5 times the packets of one in a 10-node cluster.
# Then a node of the large cluster is killed and restarted, and all others must notice both.
. "$(dirname "$0")/lib.sh"

host h 10.9.0.1

# packets: prints the number of UDP packets that the nodes have sent.
packets() { on h nft list counter inet count sent | awk '$1 == "packets" { print $2 }'; }

# measure NODES: starts a testnet and stores its packets per node and 20 s in $rate.
measure() {
    export ATOLL_TESTNET=t$1
    on h atoll testnet up --nodes "$1" >"up-$1.log" 2>&1 || fail "$1 nodes did not start"
    within 120 on h atoll testnet status || fail "$1 nodes did not become healthy: $(cat out)"
    sleep 15 # The nodes exchange their first garbage collection reports.
    local before
    before=$(packets)
    sleep 20
    rate=$((($(packets) - before) / $1))
    echo "$1 nodes: $((rate / 20)) packets per second and node"
}

# reaching COUNT: succeeds if COUNT nodes last logged that n7 is up.
reaching() {
    local log count=0
    for log in $(find "$ATOLL_HOME" -path "*/$ATOLL_TESTNET/n*" -name log); do
        grep 'peer is .*n7\b' "$log" | tail -n 1 | grep -q 'is up' && count=$((count + 1))
    done
    echo "$count nodes reach n7"
    [ "$count" = "$1" ]
}

on h nft -f - <<'RULES' || skip "no nftables counters"
table inet count {
    counter sent {}
    chain output { type filter hook output priority 0; meta l4proto udp counter name sent; }
}
RULES

measure 10
small=$rate
on h atoll testnet down >/dev/null 2>&1
measure 30
[ "$small" -gt 0 ] && [ $((2 * rate)) -le $((3 * small)) ] || fail "idle traffic grows too fast"

on h atoll testnet kill n7 >kill.log 2>&1 || fail "cannot kill n7"
within 60 reaching 0 || fail "after it was killed, $(cat out)"
on h atoll put key value >put.log 2>&1 || fail "a write failed while n7 was down"
on h atoll testnet start n7 >start.log 2>&1 || fail "cannot start n7"
within 60 reaching 29 || fail "after it was restarted, $(cat out)"
pass "idle traffic per node does not grow with the cluster"
