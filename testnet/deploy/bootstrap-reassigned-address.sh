#!/bin/bash
# One name stands for all hosts. Two nodes stop, one is wiped, and they swap IP addresses. The empty
# host must not take the ID of the node that still has its data. A new host then keeps its ID across a
# crash, and a backup is restored on a host that finds its ID from its address.
. "$(dirname "$0")/address-lib.sh"

host client 10.0.0.100
for i in 1 2 3; do
    host "h$i" "10.0.0.$i"
    echo "10.0.0.$i db" >>hosts
done
atoll cluster init c --join db:7400 --partitions 16 >out 2>&1 || fail "$(cat out)"
run() {
    spawn "h$1" "h$1.log" atolld run --credentials c/node --data "data$1" --bootstrap-expect 3
    node_pid[$1]=$last
}
for i in 1 2 3; do run "$i"; done
expect_cluster first 10.0.0.{1,2,3}:7400
ask cluster backup backup >out 2>&1 || fail "$(cat out)"

stop 1 2
rm -r data1 h1.log h2.log
renumber h1 10.0.0.2
renumber h2 10.0.0.1
run 1
within 30 grep -E 'could be either node|directory was lost' h1.log || fail "h1 has not decided"
grep -q 'could be either node' h1.log || fail "the empty host took the ID of n2"
stop 1
run 2
within 30 grep -q ' ready node=n2' h2.log || fail "the intact replica does not start"
ATOLL_NODE=n1 run 1
within 60 grep -q ' ready node=n1' h1.log || fail "the empty host does not replace n1"
within 30 ask get first -r 2 --strict || fail "$(cat out)"

# A new host crashes as soon as it has registered, and returns at another address.
host h4 10.0.0.4
run 4
timeout 60 grep -qm 1 'INFO registered' < <(tail -F -s 0.01 -n +1 --pid "$last" h4.log) ||
    fail "h4 has not registered"
kill -KILL "$last"
wait "$last" 2>/dev/null
renumber h4 10.0.0.14
run 4
within 60 grep ' ready node=' h4.log || fail "h4 does not start"
grep -q 'node=n4' out || fail "h4 has registered twice"

stop 3
rm -r data3
ATOLL_DATA=data3 on h3 atoll cluster restore backup --config c/node/node.toml >out 2>&1 ||
    fail "restore: $(cat out)"
grep -qx 'node = 3' data3/identity || fail "another node was restored"
pass "the intact replica kept its ID"
