#!/usr/bin/env bash
# All listed hosts are wiped while an unlisted member, d, holds the data. They must not found a
# cluster while d runs. If they do so while it is down, because their credentials are new and
# read-only, clients must refuse the second cluster, and the return of d must end it.
. "$(dirname "$0")/unattended.sh"

start a b c d
settles 4
first=$(belongs a)
# Each key is on d with a probability of 3/4.
for key in k{1..12}; do admin put "$key" kept -w 3 >out 2>&1 || fail "put"; done

is_first() { [ "$(belongs a)" = "$first" ] && [ -e b.data/identity ] && [ -e c.data/identity ]; }
wipe a b c
start a b c
within 90 is_first || fail "a did not rejoin while d was running"
grep -q 'founded the cluster' a.log b.log c.log && fail "a cluster was founded while d was running"

found_second() {
    crash d
    wipe a b c
    start a b c
    for name in a b c; do logs $name ' ready '; done
    is_first && fail "the second cluster has the ID of the first"
}

found_second
start d
for name in a b c; do logs $name 'data directory was lost'; done
within 30 is_first || fail "the empty cluster did not rejoin the older one"
# A listing fails, because the partitions that d does not own are lost.
has_survived() { for key in k{1..12}; do admin get "$key"; done | grep -q kept; }
within 90 has_survived || fail "the data of d was lost: $(cat out)"

found_second
admin get k1 >out 2>&1
grep -q 'belongs to cluster' out || fail "a profile accepts the second cluster: $(cat out)"
within 30 admin put other new -w 3 --cluster prod/users/client/profile.toml || fail "put"
start d
for name in a b c; do
    logs $name 'Both clusters hold data'
    wait "${pid[$name]}"
    [ $? = 2 ] && [ -d "$name.data/store" ] || fail "$name did not stop with its data"
done
start a
wait "${pid[a]}"
[ $? = 2 ] || fail "a served again after a restart"
wipe a b c
start a b c
within 90 has_survived || fail "the data of d was lost: $(cat out)"
[ "$(admin get other 2>/dev/null)" = new ] && fail "data of the second cluster was merged"
pass "the older cluster prevailed and its data was neither replaced nor merged"
