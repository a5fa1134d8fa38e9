#!/bin/bash
# Each node is restarted as soon as `ok-to-stop` allows it, under load of every kind. No request
# fails. A backup continues after the restart of a node, and a frozen client does not block a stop.
. "$(dirname "$0")/lib.sh"
. "$REPOSITORY/testnet/deploy/mixed-load.sh"

for i in 1 2 3; do host "h$i" "10.0.0.$i"; done
host app 10.0.0.100
atoll cluster init c --node 10.0.0.1:7400 --node 10.0.0.2:7400 --node 10.0.0.3:7400 \
    --partitions 16 >out 2>&1 || fail "$(cat out)"
export ATOLL_CLUSTER=$T/c/users/operator/profile.toml
for i in 1 2 3; do node "h$i" "c/n$i" --first-start; pid[i]=$last; done
within 60 on app atoll status || fail "$(cat out)"

on app atoll cluster ok-to-stop n1 n2 -o json >out
[ $? = 17 ] && grep -q '"ok": false' out || fail "two of three nodes may stop: $(cat out)"
on app atoll cluster ok-to-stop n9 >out 2>&1
[ $? = 2 ] || fail "an unknown node may stop: $(cat out)"

start_load
spawn app frozen.log atoll watch frozen --bucket strong
frozen=$last
within 30 test -s frozen.log || fail "the watch does not start"
kill -STOP "$frozen"
for i in 1 2 3; do
    on app atoll cluster ok-to-stop "n$i" --wait --timeout 60s >out 2>&1 || fail "$(cat out)"
    restart "$i"
done
check_load
grep -q 'handed over the leadership' c/n?.log || fail "no leader has handed over"

within 60 on app atoll status || fail "$(cat out)"
head -c 1000000 /dev/urandom >large
for key in a b c; do on app atoll put "$key" - --timeout 10s <large >out 2>&1 || fail "$(cat out)"; done
spawn app backup.log atoll cluster backup backup --rate 1
backup=$last
has_piece() { [ -n "$(find "$1" -path '*n2*' -type f 2>/dev/null)" ]; }
within 30 has_piece backup || fail "the backup does not start"
restart 2
wait "$backup" || fail "the backup has failed: $(cat backup.log)"

# A snapshot can also vanish without a visible drain, e.g. if a restart falls between two requests.
# A second backup succeeds only after the nodes have discarded the snapshots of the frozen one.
spawn app frozen-backup.log atoll cluster backup frozen-backup --rate 1
backup=$last
within 30 has_piece frozen-backup || fail "the backup does not start"
kill -STOP "$backup"
within 60 on app atoll cluster backup other-backup || fail "$(cat out)"
kill -CONT "$backup"
wait "$backup" || fail "the frozen backup has failed: $(cat frozen-backup.log)"

kill "${pid[@]}"
for i in 1 2 3; do wait "${pid[i]}" || fail "n$i has exited with $?"; done
grep -q 'drain timed out' c/n?.log && fail "a drain has timed out"
pass "$summary"
