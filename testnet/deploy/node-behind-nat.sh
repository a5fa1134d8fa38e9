#!/bin/bash
# n3 is in a private network. Its router forwards another port to it, and gives its outbound
# connections random ports.
. "$(dirname "$0")/address-lib.sh"

host client 10.0.0.100
for i in 1 2; do host "h$i" "10.0.0.$i"; done
host router 10.0.0.3
ip netns add "$P-h3"
ip -n "$P-router" link add inside type veth peer name eth0 netns "$P-h3"
ip -n "$P-router" addr add 192.168.1.1/24 dev inside
ip -n "$P-router" link set inside up
ip -n "$P-h3" addr add 192.168.1.2/24 dev eth0
ip -n "$P-h3" link set eth0 up
ip -n "$P-h3" link set lo up
ip -n "$P-h3" route add default via 192.168.1.1
on router sh -c 'echo 1 >/proc/sys/net/ipv4/ip_forward'
on router nft 'add table ip nat;
    add chain ip nat pre { type nat hook prerouting priority -100; };
    add chain ip nat post { type nat hook postrouting priority 100; };
    add rule ip nat pre iifname eth0 udp dport 17400 dnat to 192.168.1.2:7400;
    add rule ip nat post oifname eth0 masquerade random' || skip "no NAT support"

init 10.0.0.1:7400 10.0.0.2:7400 10.0.0.3:17400
for i in 1 2; do start "$i" --first-start; done
start 3 --first-start --listen 0.0.0.0:7400 --advertise 10.0.0.3:17400
expect_cluster first 10.0.0.3:17400
ask get first -r all --via n3 >out 2>&1 || fail "n3 as the coordinator: $(cat out)"
stop 3
start 3 --listen 0.0.0.0:7400 --advertise 10.0.0.3:17400
expect_cluster restarted 10.0.0.3:17400
pass "a node works behind a NAT"
