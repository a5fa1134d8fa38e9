#!/bin/sh
. "$(dirname -- "$0")/lib.sh"

title "ten watchers are notified of a configuration change despite a node failure" \
    "Ten programs watch a setting, each through a node of its choice. A node crashes and the setting
    is changed. Every program receives the new value without polling."

up --nodes 5 --partitions 256

run atoll bucket create settings --kind strong --timeout 10s
run atoll put color red --bucket settings -o json
revision=$(field revision)
note "the revision is $revision. A watcher can pass it to --since to wait for a newer value."

say "Start ten watchers."
for number in 1 2 3 4 5 6 7 8 9 10; do
    start "program$number" atoll watch color --bucket settings --since "$revision" --count 1
done

say "Kill a node, which breaks the connections of some watchers."
run atoll testnet kill n2
expect --contains "stored \`color\`"
run atoll put color green --bucket settings
claim "the write succeeds with two of three owners"

for number in 1 2 3 4 5 6 7 8 9 10; do
    expect --contains green
    await "program$number"
done
claim "all ten watchers received the new value"
