#!/bin/bash
# Nodes are known by names, as in a StatefulSet. The names appear late, have a dead IPv6 address,
# and later lead to other IP addresses. Clients use one name for all nodes.
. "$(dirname "$0")/address-lib.sh"

# publish OFFSET I...: rewrites the hosts file.
publish() {
    local offset=$1 i
    shift
    for i; do
        echo "fd00::dead:$i atoll-$i.test"
        echo "10.0.0.$((offset + i)) atoll-$i.test"
        echo "10.0.0.$((offset + i)) atoll.test"
    done >hosts
}
reports_name() { ask status 2>&1 | grep "cannot resolve atoll-3.test"; }

host client 10.0.0.100
for i in 1 2 3; do
    host "h$i" "10.0.0.$i"
    ip -n "$P-h$i" addr add "fd00::$i/64" dev eth0 nodad
done
init atoll-{1,2,3}.test:7400
publish 0 1 2
for i in 1 2; do start "$i" --first-start; done
within 30 reports_name || fail "status does not report the unresolvable name"
start 3 --first-start # Its own name does not resolve either.
within 30 grep -q ' ready node=' c/n3.log || fail "n3 does not start without its name"
publish 0 1 2 3
expect_cluster first atoll-{1,2,3}.test:7400
warnings=$(grep -c 'cannot resolve a name' c/n1.log)
[ "$warnings" -ge 1 ] && [ "$warnings" -le 2 ] || fail "$warnings warnings about one name"

stop 1 2 3
for i in 1 2 3; do renumber "h$i" "10.0.0.2$i"; done
publish 20 1 2 3
for i in 1 2 3; do start "$i"; done
expect_cluster moved atoll-{1,2,3}.test:7400
ask get first -r all >out 2>&1 || fail "the data is gone: $(cat out)"

stop 1
sed -i 's/^seeds = .*/seeds = ["atoll.test:7400"]/' c/users/operator/profile.toml
within 20 ask get first || fail "a seed with several addresses: $(cat out)"
grep -q '"atoll.test:7400"' c/users/operator/profile.toml || fail "the seed name was dropped"
! grep '^seeds.*10\.0\.0' c/users/operator/profile.toml || fail "a name became an IP address"
pass "the nodes and the client follow the names"
