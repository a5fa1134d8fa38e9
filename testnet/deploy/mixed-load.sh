# Load of every kind for the tests of restarts, run on the host `app` against $ATOLL_CLUSTER.
# Source it after lib.sh, then call start_load, and check_load at the end.

# The benchmarks: a name and the arguments of `atoll bench run`.
declare -A benchmarks=(
    [sloppy]="--keys 100 --sloppy"
    [strict]="--keys 100 --strict --bucket registers"
    [strong]="--keys 20 --bucket strong"
    [counter]="--keys 20 --workload counter --bucket hits"
    [set]="--keys 5 --workload set --bucket sets"
    [batch]="--keys 200 --workload mget --bucket batches"
    [transfers]="--keys 20 --workload transfers --bucket bank"
)
declare -A load

# repeat NAME COMMAND...: runs a command until the file `stop` exists, and records its failures.
repeat() {
    local name=$1
    shift
    until [ -e stop ]; do
        on app "$@" >"$name.out" 2>&1 || echo "$name: $(head -c 400 "$name.out")" >>failures
        sleep 0.3
    done &
    load[$name]=$!
    pids+=($!)
}

start_load() {
    local bucket name
    for bucket in registers:register batches:register latest:lww hits:counter sets:set \
        strong:strong bank:strong; do
        within 30 on app atoll bucket create "${bucket%:*}" --kind "${bucket#*:}" --timeout 10s ||
            fail "cannot create a bucket: $(cat out)"
    done
    within 30 on app atoll bucket create logs --kind strong --sorted --timeout 10s ||
        fail "cannot create a bucket: $(cat out)"
    on app atoll serve token create test >token 2>out || fail "no token: $(cat out)"
    spawn app gateway.log atoll serve --http 127.0.0.1:7480 --redis 127.0.0.1:6379 --databases strong
    for name in "${!benchmarks[@]}"; do
        # shellcheck disable=SC2086
        exec_on app atoll bench run ${benchmarks[$name]} --no-probes \
            --for 10m --warmup 0s -c 2 --timeout 10s \
            -o json >"$name.json" 2>"$name.log" &
        load[$name]=$!
        pids+=($!)
    done
    exec_on app atoll watch sequence --bucket strong -o json >watch.json 2>watch.log &
    watcher=$!
    exec_on app atoll log follow events --bucket logs -o json >follow.json 2>follow.log &
    pids+=("$watcher" $!)
    exec_on app python3 "$REPOSITORY/testnet/deploy/gateway_load.py" >gateways.log 2>&1 &
    load[gateways]=$!
    pids+=($!)
    repeat lock atoll lock job --bucket strong --wait -- true
    repeat keys atoll keys --bucket registers --timeout 10s
    within 60 test -e gateways-ready || fail "the gateways do not serve"
    # This benchmark has the most keys, so it is the last to finish its preload.
    within 60 on app atoll get bench:0000000199 --bucket batches || fail "no preload: $(cat out)"
}

# Stops the load, fails the test if any request has failed, and stores a summary in $summary.
check_load() {
    local name
    touch stop
    for name in "${!benchmarks[@]}"; do
        kill -INT "${load[$name]}" || fail "$name: $(cat "$name.log")"
    done
    wait "${load[gateways]}" || fail "$(tail -n 5 gateways.log)"
    for name in "${!load[@]}"; do wait "${load[$name]}" 2>/dev/null; done
    [ ! -e failures ] || fail "$(head -n 5 failures)"
    [ ! -s watch.log ] && [ ! -s follow.log ] || fail "$(cat watch.log follow.log)"
    local count
    count=$(cat rounds)
    within 20 grep -q "round-$count\"" watch.json || fail "the watch has missed the last value"
    within 20 grep -q "round-$count\"" follow.json || fail "the log reader has missed the last entry"
    [ "$(wc -l <follow.json)" = "$count" ] || fail "$(wc -l <follow.json) entries instead of $count"
    summary=$(python3 - "${!benchmarks[@]}" 2>&1 <<'END'
import json, sys
total = 0
for name in sys.argv[1:]:
    report = json.load(open(name + ".json"))
    parts = [report[part] for part in ("reads", "writes") if report.get(part)]
    count = sum(part["count"] for part in parts)
    if count == 0 or any(part["failed"] for part in parts):
        sys.exit(f"{name}: {[(part['count'], part['failed'], part.get('errors')) for part in parts]}")
    total += count
print(total, "requests", end="")
END
    ) || fail "$summary"
    summary+=" and $count rounds through the gateways"
}

# restart NUMBER: stops the node c/nNUMBER, whose process ID is in pid[NUMBER], and starts it again.
restart() {
    kill "${pid[$1]}"
    wait "${pid[$1]}" || fail "n$1 has exited with $?"
    grep -q 'drain timed out' "c/n$1.log" && fail "the drain of n$1 has timed out"
    node "h$1" "c/n$1"
    pid[$1]=$last
}
