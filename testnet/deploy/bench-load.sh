# A continuous load for tests in which no request may fail. Source it after lib.sh.

# start_load HOST [PREFIX...]: starts 64 concurrent readers and writers with $ATOLL_CLUSTER.
start_load() {
    local host=$1
    shift
    exec_on "$host" "$@" atoll bench run --for 10m --warmup 0s --keys 300 --value-bytes 100 \
        --bucket default --no-probes --timeout 10s -o json >"$T/load.json" 2>"$T/load.log" &
    load=$!
    pids+=("$load")
    within 60 on "$host" atoll get bench:0000000299 || fail "the load did not start: $(cat "$T/out")"
}

# finish_load: stops the load and fails if any request has failed. Sets $served.
finish_load() {
    kill -INT "$load" || fail "the load ended early"
    wait "$load"
    local failed
    failed=$(jq '.reads.failed + .writes.failed' "$T/load.json")
    served=$(jq '.reads.count + .writes.count' "$T/load.json")
    [ "$failed" = 0 ] && [ "$served" -gt 0 ] || fail "$failed requests failed and $served succeeded"
}
