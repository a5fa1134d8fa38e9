#!/bin/bash
# A client reaches the nodes only through a mapped port, and then only through a load balancer
# without health checks. Data and operator commands work, no request fails in a rolling restart, the
# client continues after a crash, and the profile keeps its seeds.
. "$(dirname "$0")/lib.sh"
. "$REPOSITORY/testnet/deploy/mixed-load.sh"

for i in 1 2 3; do host "h$i" "10.0.0.$i"; done
host lb 10.0.0.4
host app 10.0.0.100
atoll cluster init c --node 10.0.0.1:7400 --node 10.0.0.2:7400 --node 10.0.0.3:7400 \
    --partitions 16 >out 2>&1 || fail "$(cat out)"
export ATOLL_CLUSTER=$T/c/users/operator/profile.toml
for i in 1 2 3; do node "h$i" "c/n$i" --first-start; pid[i]=$last; done
within 60 on lb atoll status || fail "$(cat out)"
on lb sysctl -qw net.ipv4.ip_forward=1
on lb nft -f - <<'END' || skip "no NAT"
table ip balancer {
    chain incoming {
        type nat hook prerouting priority -100
        udp dport 7400 dnat to numgen inc mod 3 map { 0 : 10.0.0.1, 1 : 10.0.0.2, 2 : 10.0.0.3 }
        udp dport 7402 dnat to 10.0.0.2:7400
    }
    chain outgoing {
        type nat hook postrouting priority 100
        masquerade
    }
}
END

# use SEED BLOCKED: gives the profile one seed, and blocks a range of addresses for the client.
use() {
    seeds="seeds = [\"$1\"]"
    sed -i "s/^seeds.*/$seeds/" "$ATOLL_CLUSTER"
    on app nft "flush ruleset; add table ip f; add chain ip f o { type filter hook output priority 0; }
        add rule ip f o ip daddr $2 drop"
}
check() { on app atoll "$@" >out 2>&1 || fail "with $seeds, atoll $*: $(cat out)"; }
check_commands() {
    check put a b --timeout 10s
    check get a --via n3 --timeout 10s
    within 20 on app atoll status || fail "with $seeds: $(cat out)"
    check export -
    grep -qxF "$seeds" "$ATOLL_CLUSTER" || fail "$(grep ^seeds "$ATOLL_CLUSTER") instead of $seeds"
}

use 10.0.0.1:7400 10.0.0.2-10.0.0.3
check_commands
use 10.0.0.4:7402 10.0.0.1-10.0.0.3
check_commands
check cluster backup backup
check cluster credentials c --add 10.0.0.5:7400

use 10.0.0.4:7400 10.0.0.1-10.0.0.3
start_load
for i in 1 2 3; do
    check cluster ok-to-stop "n$i" --wait --timeout 60s
    restart "$i"
done
check_load
check_commands

# The gateway keeps serving whichever node it is connected to.
read_key() {
    on app curl -fsS -H "Authorization: Bearer $(cat token)" 127.0.0.1:7480/v1/buckets/default/keys/a
}
kill -KILL "${pid[1]}"
for _ in 1 2 3; do check get a --timeout 10s; done
within 20 read_key || fail "the gateway does not recover: $(cat out)"
on app atoll cluster ok-to-stop n2 >out
[ $? = 17 ] && grep -q 'n1 does not count' out || fail "n2 may stop while n1 is down: $(cat out)"
pass "$summary"
