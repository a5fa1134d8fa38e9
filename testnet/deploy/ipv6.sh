#!/bin/bash
# A cluster without IPv4, with a literal address, a name and a wildcard. One node then moves.
. "$(dirname "$0")/address-lib.sh"

for i in 1 2 3 4; do
    host "h$i" "10.0.0.$i"
    ip -n "$P-h$i" -4 addr flush dev eth0
    ip -n "$P-h$i" addr add "fd00::$i/64" dev eth0 nodad || skip "no IPv6 support"
done
CLIENT=h4
echo "fd00::2 atoll-2.test" >hosts
init '[fd00::1]:7400' atoll-2.test:7400 '[fd00::3]:7400'
for i in 1 2; do start "$i" --first-start; done
start 3 --first-start --listen '0.0.0.0:7400,[::]:7400'
expect_cluster first '[fd00::1]:7400' atoll-2.test:7400 '[fd00::3]:7400'

stop 3
ip -n "$P-h3" addr del fd00::3/64 dev eth0
ip -n "$P-h3" addr add fd00::33/64 dev eth0 nodad
start 3 --listen '0.0.0.0:7400,[::]:7400'
expect_cluster moved '[fd00::33]:7400'
pass "the cluster works over IPv6"
