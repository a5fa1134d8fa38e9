#!/bin/sh
. "$(dirname -- "$0")/lib.sh"

title "two clerks pay out the same money, and a strong bucket rejects one of them" \
    "Ann has 100 crowns in her account. During a network partition, two clerks on different sides
    pay her 80 and 70 crowns, and each writes the new balance. The scenario runs twice: in the
    default bucket, which is eventually consistent and accepts writes on both sides, and in a strong
    bucket, where a majority of a key's owners must agree on each change."

up --nodes 5 --partitions 256 --allow-faults

run atoll bucket create bank --kind strong

say "Look up the owners of 'ann' in the strong bucket."
run atoll ring lookup ann --bucket bank -o json
first=$(field owners.0)
second=$(field owners.1)
third=$(field owners.2)
left=$(field fallbacks.0)
right=$(field fallbacks.1)
note "the owners are $first, $second and $third; the fallbacks are $left and $right."

say "Write her balance to both buckets."
expect --within 20
run atoll put ann '100 crowns' -w all --strict
expect --within 20
run atoll put ann '100 crowns' --bucket bank -o json
revision=$(field revision)
note "the revision is $revision. It changes with each write, and a write can be conditional on it."

say "Partition the network: $first and $left on one side, $second, $third and $right on the other.
    Clients can reach both sides."
run atoll testnet fault add partition "$first,$left" "$second,$third,$right"
set --
for near in "$first" "$left"; do
    for far in "$second" "$third" "$right"; do
        set -- "$@" --field "nodes.$near.status.peers.$far.up" = false \
            --field "nodes.$far.status.peers.$near.up" = false
    done
done
expect --within 30 --exit 5 "$@"
run atoll status -o json
claim "each side considers the other down"

say "In the default bucket, Ben pays out 80 on the side of $first, and Carl pays out 70 on the other
    side."
expect --contains stored
run atoll put ann '20 crowns' --via "$first" --timeout 10s
expect --contains stored
run atoll put ann '30 crowns' --via "$second" --timeout 10s
claim "both writes succeeded, so 150 crowns were paid from a balance of 100"

say "In the strong bucket, each clerk writes only if the revision is still the one that he read."
expect --exit 6 --contains "quorum not met" --contains "the write was not applied"
run atoll put ann '20 crowns' --bucket bank --if-revision "$revision" --via "$first"
claim "Ben reaches only one of three owners, so his write is rejected and he does not pay"

expect --contains stored
run atoll put ann '30 crowns' --bucket bank --if-revision "$revision" --via "$second" \
    --timeout 10s
claim "Carl reaches two of three owners, so his write succeeds and he pays"

say "Heal the partition."
run atoll testnet heal
expect --within 60 --contains "20 crowns" --contains "30 crowns" --contains "2 siblings"
run atoll get ann -r all
claim "the default bucket has two siblings, and neither shows the overdraft of 50 crowns"

say "Ben retries in the strong bucket with the revision that he read earlier."
expect --within 30 --exit 8 --contains "condition not met"
run atoll put ann '20 crowns' --bucket bank --if-revision "$revision" --via "$first"
claim "the balance has changed, so the condition fails"

expect --equals "30 crowns"
run atoll get ann --bucket bank --via "$first"
claim "exactly one payment was recorded, and each clerk knows whether it was his"
