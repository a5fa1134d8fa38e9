#!/usr/bin/env bash
# Hosts with wiped volumes become their former nodes again, and never found another cluster.
. "$(dirname "$0")/unattended.sh"

start a b c
settles 3
before=$(belongs a; belongs b; belongs c)
admin bucket create bank --kind strong >out 2>&1 && admin put --bucket bank k strong >out 2>&1 &&
    admin put k kept -w 3 >out 2>&1 || fail "put"

wipe b
start b
logs b 'data directory was lost'
settles 3

crash c
wipe a b
start a b
logs a 'waiting for c.test:7400'
logs b 'waiting for c.test:7400'
start c
logs a 'data directory was lost'
logs b 'data directory was lost'
within 90 holds kept k -r 3 --strict || fail "the value was not recovered: $(cat out)"
[ "$(belongs a; belongs b; belongs c)" = "$before" ] || fail "an identity has changed"
within 60 admin cluster alter n1 --zone other --yes || fail "the ring is frozen: $(cat out)"

# The two lost disks were a majority and may have held a later strong write.
holds strong --bucket bank k 2>out && fail "a strong key was served after the loss of a majority"
admin repair run --accept-loss >out 2>&1 || fail "accept-loss: $(cat out)"
within 90 holds strong --bucket bank k || fail "the strong value was lost: $(cat out)"
settles 3
pass "one and then two of three wiped hosts recovered"
