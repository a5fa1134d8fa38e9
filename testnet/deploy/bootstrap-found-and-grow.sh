#!/usr/bin/env bash
# Empty hosts that run the same command found one cluster, and further hosts join it by themselves.
. "$(dirname "$0")/unattended.sh"

# Three hosts are running, but one of them is not listed and a listed one is missing.
start c d a
logs a 'waiting for b.test:7400'
logs d 'waiting for b.test:7400'
kill -TERM "${pid[d]}"
wait "${pid[d]}" || fail "a waiting host exited with $? on SIGTERM"
admin status >out 2>&1 && fail "a cluster exists without b"
grep -q 'not a member of a cluster yet' out || fail "the client does not say why: $(cat out)"

start b
settles 3
grep -q 'data loss' ./*.log && fail "a founder reports data loss"
admin bucket create bank --kind strong >out 2>&1 && admin put --bucket bank k strong >out 2>&1 ||
    fail "strong keys do not work after the founding: $(cat out)"
admin put k kept >out 2>&1 || fail "put"

start d e
settles 5
ids=$(for name in a b c d e; do id_of $name; done | sort | tr -d '\n')
[ "$ids" = n1n2n3n4n5 ] || fail "the IDs are $ids"

removed=$(id_of e)
admin cluster leave "$removed" --yes --wait >out 2>&1 || fail "leave: $(cat out)"
logs e 'was removed from the ring'
wipe e
start e
logs e 'registered as a new member.*node=n6'
settles 5

admin cluster client-cert prod --name ann >out 2>&1 || fail "client-cert: $(cat out)"
admin cluster grant ann read default >out 2>&1 || fail "grant: $(cat out)"
holds kept k --cluster prod/users/ann/profile.toml && holds strong --bucket bank k || fail "data is lost"
pass "three hosts founded a cluster, two joined at once, and a removed host rejoined"
