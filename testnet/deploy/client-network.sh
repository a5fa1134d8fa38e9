#!/bin/bash
# Clients are in a second network and cannot reach the addresses that the nodes use. Each node
# listens in another way. The client's firewall drops replies from an unexpected source address.
. "$(dirname "$0")/address-lib.sh"

host client 172.16.0.100
for i in 1 2 3; do
    host "h$i" "10.0.0.$i"
    # The kernel would prefer the first address as the source of replies.
    ip -n "$P-h$i" addr add "172.16.0.5$i/24" dev eth0
    ip -n "$P-h$i" addr add "172.16.0.$i/24" dev eth0
done
on client nft 'add table ip t; add chain ip t in { type filter hook input priority 0; };
    add rule ip t in ip saddr 172.16.0.51-172.16.0.53 drop'
init 10.0.0.{1,2,3}:7400
start 1 --first-start --listen 172.16.0.1:7500,10.0.0.1:7400 --advertise 10.0.0.1:7400 \
    --advertise-clients 172.16.0.1:7500
start 2 --first-start --listen 0.0.0.0:7400 --advertise-clients 172.16.0.2:7400
start 3 --first-start --listen '[::]:7400' --advertise-clients 172.16.0.3:7400
ATOLL_SEEDS=172.16.0.1:7500 expect_cluster first 10.0.0.{1,2,3}:7400
# The profile is updated once the nodes have announced their addresses for clients.
has_seed() { ask get first && grep -F "$1" c/users/operator/profile.toml; }
for seed in 172.16.0.1:7500 172.16.0.{2,3}:7400; do
    ATOLL_SEEDS=172.16.0.1:7500 within 20 has_seed "$seed" || fail "the profile lacks $seed"
done
for i in 1 2 3; do
    within 20 ask get first -r all --via "n$i" || fail "n$i as the coordinator: $(cat out)"
done
pass "clients use their own network"
