#!/bin/sh
. "$(dirname -- "$0")/lib.sh"

title "two of three owners crash, and writes still succeed" \
    "Each key has three owners, and a write waits for two acknowledgements. By default the quorum is
    sloppy: if an owner is down, another node, a fallback, accepts the write in its place. The
    fallback stores it as a hint and delivers it when the owner returns (hinted handoff)."

up --nodes 5 --partitions 256

say "Look up the owners and fallbacks of 'cart'."
run atoll ring lookup cart -o json
partition=$(field partition)
first=$(field owners.0)
second=$(field owners.1)
third=$(field owners.2)
fallback=$(field fallbacks.0)
note "the owners are $first, $second and $third; the first fallback is $fallback."
expect --within 20
run atoll put cart apples -w all --strict

say "Kill two of the three owners."
run atoll testnet kill "$first" "$second"
expect --within 20 --exit 5 --field "nodes.$third.status.peers.$first.up" = false \
    --field "nodes.$third.status.peers.$second.up" = false
run atoll status -o json
claim "$third, the remaining owner, has detected both failures"

expect --exit 6 --contains "$first down" --contains "$second down"
run atoll put cart pears --strict --via "$third"
claim "with --strict only owners count, so the put fails and lists the nodes that are down"

say "Send the same write without --strict."
expect --contains "$fallback for $first" --contains "hints stored for"
run atoll put cart pears --via "$third" --timeout 10s
claim "the write succeeds, with fallbacks in place of the dead owners"
note "'$fallback for $first' identifies a fallback, and 'durable' means fsynced."

say "A hint is a write that is stored for delivery to its owner. Dump the hints on $fallback."
expect --within 20 --field rows.cart.hint_for = "$first"
run atoll debug dump "$partition" --node "$fallback" --hints -o json
claim "$fallback stores the write for $first"

expect --exit 5
run atoll testnet status
note "see the HINTS column. The exit code is 5 (degraded) because two nodes are dead."

say "Kill $third as well, so that no owner of 'cart' is running. Then start $first, which missed the
    last write."
run atoll testnet kill "$third"
run atoll testnet start "$first"
expect --within 30 --equals pears
run atoll get cart -r 1 --via "$first"
claim "the hint was delivered: $first has the write, which only a fallback can have sent"

say "Start the other owners."
run atoll testnet start "$second" "$third"
expect --within 60 --field "nodes.*.hints" = 0
run atoll testnet status -o json
claim "all hints have been delivered"

expect --within 20 --equals pears --contains "$first current" --contains "$second current" \
    --contains "$third current"
run atoll get cart -r all
claim "all three owners agree, without manual repair"
