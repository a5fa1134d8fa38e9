#!/bin/bash
# Nodes with literal IP addresses move without an operator: one node, then two that swap addresses.
. "$(dirname "$0")/address-lib.sh"

host client 10.0.0.100
for i in 1 2 3; do host "h$i" "10.0.0.$i"; done
init 10.0.0.{1,2,3}:7400
for i in 1 2 3; do start "$i" --first-start; done
expect_cluster first 10.0.0.{1,2,3}:7400

# The node is killed, and its new address is assigned only after it has started.
kill -KILL "${node_pid[1]}"
wait "${node_pid[1]}" 2>/dev/null
start 1 --listen 10.0.0.11:7400
within 30 grep -q 'cannot listen yet' c/n1.log || fail "the bind is not retried"
renumber h1 10.0.0.11
expect_cluster moved 10.0.0.{11,2,3}:7400

# n3 finds its new address by itself.
stop 2 3
renumber h2 10.0.0.3
renumber h3 10.0.0.2
start 2 --listen 10.0.0.3:7400
start 3 --listen 0.0.0.0:7400
has_swapped() {
    is_healthy_at && grep 'n2 .* 10.0.0.3:7400' status && grep 'n3 .* 10.0.0.2:7400' status
}
within 40 has_swapped || fail "after the swap: $(cat status)"
expect_cluster swapped
ask get first -r all >out 2>&1 || fail "the data is gone: $(cat out)"
pass "the nodes announced their addresses"
