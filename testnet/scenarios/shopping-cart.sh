#!/bin/sh
. "$(dirname -- "$0")/lib.sh"

title "a cart is updated on both sides of a partition, and no item is lost" \
    "This is the classic Dynamo example. During a network partition, both sides accept writes. After
    it heals, the cart has two concurrent versions, called siblings. Atoll keeps both and lets the
    application merge them."

up --nodes 5 --partitions 256 --allow-faults

say "Look up the owners of 'cart'."
run atoll ring lookup cart -o json
first=$(field owners.0)
second=$(field owners.1)
third=$(field owners.2)
left=$(field fallbacks.0)
right=$(field fallbacks.1)
note "the owners are $first, $second and $third; the fallbacks are $left and $right."
expect --within 20
run atoll put cart bread -w all --strict
run atoll bucket create carts --kind set

say "Partition the network: $first and $left on one side, $second, $third and $right on the other.
    Clients can reach both sides."
run atoll testnet fault add partition "$first,$left" "$second,$third,$right"

say "Ann's phone writes to one side, and her laptop to the other."
expect --within 20
run atoll put cart 'bread, milk' --via "$first"
claim "the first side accepts the write, with a fallback in place of an unreachable owner"

expect --within 20
run atoll put cart 'bread, cheese' --via "$second"
claim "the second side accepts the write, because it has two owners"

expect --equals "bread, milk"
run atoll get cart -r 1 --via "$first"
expect --equals "bread, cheese"
run atoll get cart -r 1 --via "$second"
claim "each side returns its own version"

say "Ann also keeps a list in a bucket of sets."
expect --within 20
run atoll set add list milk --bucket carts --via "$first"
expect --within 20
run atoll set add list cheese --bucket carts --via "$second"

say "Heal the partition."
run atoll testnet heal
expect --within 60 --contains "bread, milk" --contains "bread, cheese" --contains "2 siblings"
run atoll get cart -r all
claim "both writes are kept as siblings; no timestamp chose between them"

say "A put replaces the versions that its client has read, here both siblings."
expect --within 20
run atoll put cart 'bread, milk, cheese' -w all --strict
expect --equals "bread, milk, cheese"
run atoll get cart -r all
claim "the cart has one version that contains all items"

say "Read the list. Sets merge automatically."
expect --within 60 --contains milk --contains cheese
run atoll set members list --bucket carts -r all -o plain
claim "CRDT values need no merge logic in the application"
