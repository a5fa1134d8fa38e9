#!/bin/bash
# All nodes with literal IP addresses move at once, including one that joined later. They find each
# other through one `join` address, and then through one node that is not a voter and stays.
. "$(dirname "$0")/address-lib.sh"

host client 10.0.0.100
for i in 1 2 3 4; do host "h$i" "10.0.0.$i"; done
init 10.0.0.{1,2,3}:7400
for i in 1 2 3; do start "$i" --first-start; done
expect_cluster first
within 20 on client atoll cluster credentials c --add 10.0.0.4:7400 || fail "add: $(cat out)"
start 4 --join-ring false
within 40 ask cluster join n4 --yes --wait || fail "join: $(cat out)"

stop 1 2 3 4
for i in 1 2 3 4; do renumber "h$i" "10.0.0.2$i"; done
for i in 1 2 3 4; do start "$i" --listen '[::]:7400' --join 10.0.0.24:7400; done
ATOLL_SEEDS=10.0.0.21:7400 expect_cluster joined 10.0.0.2{1,2,3,4}:7400

stop 1 2 3
for i in 1 2 3; do renumber "h$i" "10.0.0.3$i"; done
for i in 1 2 3; do start "$i" --listen "10.0.0.3$i:7400"; done
expect_cluster stayed 10.0.0.{31,32,33,24}:7400
ask get first -r all >out 2>&1 || fail "the data is gone: $(cat out)"
pass "the cluster formed again at new addresses"
