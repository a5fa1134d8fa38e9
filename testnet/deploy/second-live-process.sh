#!/bin/bash
# A copy of a running node is started on another host. It exits, and the original is unaffected,
# even if only the other nodes can reach the original.
. "$(dirname "$0")/address-lib.sh"

# expect_refusal DESCRIPTION ARGUMENT...: runs the copy on its host.
expect_refusal() {
    local description=$1
    shift
    on other timeout 30 atolld run --config copy/node.toml "$@" >out 2>&1
    local status=$?
    [ "$status" = 2 ] && grep -q 'another process is running as n1' out ||
        fail "$description: exit code $status: $(tail -1 out)"
}

host client 10.0.0.100
host other 10.0.0.9
for i in 1 2 3; do host "h$i" "10.0.0.$i"; echo "10.0.0.$i atoll-$i.test"; done >hosts
init atoll-{1,2,3}.test:7400
for i in 1 2 3; do start "$i" --first-start; done
expect_cluster first
cp -a c/n1 copy

expect_refusal "with the same settings"
expect_refusal "at its own address" --advertise 10.0.0.9:7400
ip -n "$P-other" route add blackhole 10.0.0.1/32
expect_refusal "cut off from the original" --advertise 10.0.0.9:7400
grep -q 'n[23] has just reached it' out || fail "no witness is named: $(tail -1 out)"
rm -r copy/data
expect_refusal "with an empty directory" --advertise 10.0.0.9:7400 --first-start

# The copy starts in isolation, and exits when it reaches the others.
for i in 2 3; do ip -n "$P-other" route add blackhole "10.0.0.$i/32"; done
cp -a c/n1/data copy/
node other copy --advertise 10.0.0.9:7400
copy=$last
within 30 grep -q ' ready node=' copy.log || fail "the isolated copy does not start"
grep -q 'unverified_start = wait' copy.log || fail "the isolated copy trusts its disk"
for i in 2 3; do ip -n "$P-other" route del blackhole "10.0.0.$i/32"; done
within 30 eval '! kill -0 "$copy"' || fail "the copy keeps running"
grep -q 'another process is running as n1' copy.log || fail "the copy gives no reason"

expect_cluster after atoll-{1,2,3}.test:7400
stop 1
start 1
expect_cluster restarted
! grep 'data loss\|announced' c/n1.log || fail "the original was disturbed"
pass "every copy was refused"
