#!/bin/sh
. "$(dirname -- "$0")/lib.sh"

title "transactions preserve the total balance through a crash, a partition and a disk loss" \
    "A thousand accounts hold 100 crowns each. Clients transfer money between them in transactions
    and periodically check the total in a snapshot. Meanwhile a node is killed, the network is
    partitioned and a disk is wiped. A transfer may fail, but must never be partially applied."

if is_long; then time=40s; else time=25s; fi
up --nodes 5 --partitions 256 --allow-faults

run atoll bucket create bank --kind strong

say "Start eight clients. Transfers stay within groups of ten accounts, so each group must always
    hold 1000 crowns."
start clients atoll bench run --workload transfers --bucket bank --for "$time" -c 8
expect --within 30
run atoll get account/0000999 --bucket bank

say "Kill a node and restart it."
run atoll testnet kill n2
run atoll testnet start n2

say "Partition the network into two and three nodes for five seconds."
run atoll testnet fault add partition n1,n2 n3,n4,n5 for 5s
expect --within 30 --exit 5
run atoll testnet status -o json
claim "the partition has been detected"

expect --within 60
run atoll testnet status -o json

say "Wipe the disk of a node."
run atoll testnet fault add wipe n3
run atoll testnet start n3
expect --contains "snapshots with a wrong total: 0 of" \
    --contains "final total: 100000, expected 100000"
await clients
claim "every snapshot and the final state had the correct total"

say "Now try a manual transfer of 30 crowns that requires a sufficient balance. First set up two
    accounts."
run atoll tx --bucket bank -e 'put ann 20' -e 'put ben 0'
expect --exit 8 --contains "condition not met" --contains "nothing was changed"
run atoll tx --bucket bank -e 'incr ben 30' -e 'incr ann -30 --if-at-least 30'
claim "Ann has only 20 crowns, so neither account is changed"
