#!/bin/sh
. "$(dirname -- "$0")/lib.sh"
require redis-cli "install the package redis-tools (macOS: brew install redis)"

title "three Redis clients increment a counter during a partition, and the sum is exact" \
    "Three clients increment one key, each through a different node, while all nodes are partitioned
    from each other. Last-write-wins would lose two thirds of the increments. Atoll keeps a separate
    total for each node and adds them up. This scenario requires redis-cli."

if is_long; then each=10000 sum=30000; else each=300 sum=900; fi
up --nodes 3 --partitions 256 --allow-faults
run atoll testnet env -o json
address=$(field nodes.n3.address)
gateway=127.0.0.1:$((${address#*:} + 1)) # the port after those of the nodes

say "Create an access token for each client. It selects the client's node and sets R = 1 and W = 1."
run atoll serve token create ann --use 'via n1 r 1 w 1 timeout 10s' -o json
ann=redis://ann:$(field token)@$gateway
run atoll serve token create ben --use 'via n2 r 1 w 1 timeout 10s' -o json
ben=redis://ben:$(field token)@$gateway
run atoll serve token create cem --use 'via n3 r 1 w 1 timeout 10s' -o json
cem=redis://cem:$(field token)@$gateway

say "Start the Redis gateway with a database of CRDTs. The default database is strong and would need
    a majority."
start server atoll serve --redis "$gateway" --databases redis-large
expect --within 30 --equals OK
run redis-cli --no-auth-warning -u "$ann" ATOLL.WITH w all SET visits 0

say "Partition all three nodes from each other."
run atoll testnet fault add partition n1 n2 n3

say "Each client increments the counter $each times."
start ann_counts redis-cli --no-auth-warning -u "$ann" -r "$each" INCR visits
start ben_counts redis-cli --no-auth-warning -u "$ben" -r "$each" INCR visits
start cem_counts redis-cli --no-auth-warning -u "$cem" -r "$each" INCR visits
for client in ann ben cem; do
    expect --contains "$each" --excludes ERR --excludes TRYAGAIN --excludes UNCERTAIN --show '^$'
    await "${client}_counts"
done
claim "every increment succeeded"

expect --equals "$each"
run redis-cli --no-auth-warning -u "$ben" GET visits
claim "each node has only its own increments"

say "SETNX cannot work in this bucket, because each side of the partition would grant the lock."
expect --contains "requires a strong bucket"
run redis-cli --no-auth-warning -u "$ben" SETNX lock ben
claim "commands whose results cannot be merged are rejected"

say "Heal the partition."
run atoll testnet heal
expect --within 60 --equals "$sum"
run redis-cli --no-auth-warning -u "$ann" GET visits
expect --within 60 --equals "$sum"
run redis-cli --no-auth-warning -u "$ben" GET visits
expect --within 60 --equals "$sum"
run redis-cli --no-auth-warning -u "$cem" GET visits
claim "every node has the exact sum: no increment was lost or counted twice"

expect --exit 0 --show '^$'
stop server
