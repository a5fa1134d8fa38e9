#!/bin/sh
. "$(dirname -- "$0")/lib.sh"

title "the link between two datacenters is cut, and both keep serving" \
    "Each datacenter has three replicas of every key. By default a request waits for a majority in
    the client's own datacenter ('local-quorum'), so it does not depend on the WAN. Levels that need
    the other datacenter fail during a cut, and so do reads with a staleness bound."

up --datacenters eu=3,us=3 --rtt 60ms --partitions 64

say "Write from eu, and wait for a majority in each datacenter."
expect --within 20
run atoll put greeting hello -w each-quorum --strict --datacenter eu
expect --within 20 --contains hello
run atoll get greeting --datacenter us
claim "a local read in us returns the value"

say "Cut the WAN. The clients in each datacenter lose the other one too."
run atoll testnet fault add isolate eu
expect --within 20
run atoll put paris open --strict --datacenter eu
claim "eu accepts writes"

expect --within 20
run atoll put boston open --strict --datacenter us
claim "us accepts writes too"

expect --exit 3
run atoll get paris --datacenter us
claim "us does not have the write from eu yet"

expect --exit 6,7
run atoll get paris --max-staleness 200ms --datacenter us
claim "a read with a staleness bound fails instead of returning older data"

say "Restore the link. Its delay of 60 ms remains."
run atoll testnet heal
expect --within 60 --contains open
run atoll get paris --repair none --datacenter us
expect --within 60 --contains open
run atoll get boston --repair none --datacenter eu
claim "each datacenter has received the write that it missed"
