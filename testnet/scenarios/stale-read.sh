#!/bin/sh
. "$(dirname -- "$0")/lib.sh"

title "a read misses an acknowledged write, and a larger R prevents it" \
    "N is the number of owners of a key (here 3), R the number of responses that a read waits for,
    and W the number of acknowledgements that a write waits for. If R + W > N, the two quorums
    overlap and the read sees the write. Otherwise the read may be stale. This scenario uses W = 2."

up --nodes 5 --partitions 256 --allow-faults

say "Look up the owners of 'cart'."
run atoll ring lookup cart -o json
first=$(field owners.0)
second=$(field owners.1)
third=$(field owners.2)
note "the owners are $first, $second and $third."

say "Write the first value to all three owners."
expect --within 20
run atoll put cart apples -w all --strict

say "Isolate $third from the other nodes. It is still running and reachable by clients."
run atoll testnet fault add isolate "$third"
run atoll put cart 'two apples' -w 2 --strict --via "$first" --timeout 10s
claim "the write is acknowledged, because two of three owners have stored it"

say "Read with R = 1. Since 1 + 2 is not greater than 3, $third can respond on its own."
expect --equals apples
run atoll get cart -r 1 --via "$third"
claim "the read is stale: it misses the acknowledged write and reports no error"

say "Read with R = 2. Since 2 + 2 is greater than 3, any two owners include one that has the write."
expect --exit 6,7 --excludes "two apples"
run atoll get cart -r 2 --strict --via "$third"
claim "$third cannot reach a second owner, so the read fails instead of returning stale data"

expect --equals "two apples"
run atoll get cart -r 2 --strict --via "$first"
claim "a read that reaches two owners returns the write"

say "Heal the network and repeat the read through the same node."
run atoll testnet heal
expect --within 20 --equals "two apples"
run atoll get cart -r 2 --strict --via "$third"
claim "with R + W > N, a read returns every acknowledged write or fails"

say "Read from $third alone again."
expect --within 30 --equals "two apples"
run atoll get cart -r 1 --via "$third"
claim "the stale replica has been repaired"
