#!/bin/sh
. "$(dirname -- "$0")/lib.sh"

title "a fencing token rejects the write of a paused lock holder" \
    "Two programs use a lock to write a page. The first is paused while it holds the lock, as can
    happen during a VM migration or swapping. Its lease expires and the second program acquires the
    lock. The first then resumes, unaware that it has lost the lock. A lock alone cannot prevent
    this, but a fencing token can: it increases with each holder, and the key rejects older tokens."

up --nodes 5 --partitions 256

run atoll bucket create wiki --kind strong --timeout 10s

say "The first program acquires the lock with a two-second lease. Its command pauses 'atoll lock'
    and its watchdog process, as a frozen machine would, and then waits for a signal before it
    writes."
# The file watchdog.pid lets the cleanup resume and end the watchdog after Ctrl-C.
start first atoll lock page.lock --bucket wiki --ttl 2s -- sh -c '
        set -- $(cat /proc/$PPID/task/$PPID/children 2>/dev/null || pgrep -P $PPID)
        echo $1 > watchdog.pid
        kill -STOP $PPID $1
        atoll put paused yes --bucket wiki > /dev/null
        atoll watch wake-up --bucket wiki --since 0 --count 1 -o plain > awake
        atoll put page "by the first" --bucket wiki --fencing-token $ATOLL_LOCK_TOKEN
        rm watchdog.pid
        kill -CONT $PPID $1'
expect --within 20
run atoll get paused --bucket wiki
note "the first program has a fencing token, but no longer renews its lease."

say "The second program waits for the lease to expire, acquires the lock and writes."
expect --contains "stored \`page\`"
run atoll lock page.lock --bucket wiki --wait -- sh -c \
    'atoll put page "by the second" --bucket wiki --fencing-token $ATOLL_LOCK_TOKEN'
claim "a paused holder does not block the lock indefinitely"

say "The first program resumes and writes with its old token."
run atoll put wake-up now --bucket wiki
expect --exit 0,8,14 --contains "token too old" --contains "nothing was changed"
await first
claim "the key has seen a higher token, so the write of the first program is rejected"

expect --equals "by the second"
run atoll get page --bucket wiki
claim "the second program's value was not overwritten"
