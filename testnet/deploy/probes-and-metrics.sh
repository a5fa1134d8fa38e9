#!/bin/bash
# Every node answers probes and scrapes by IP address, without a token and without any other
# process. A gateway does the same, also if it serves only Redis.
. "$(dirname "$0")/lib.sh"
command -v curl >/dev/null && command -v promtool >/dev/null || skip "needs curl and promtool"
for i in 1 2 3; do host "h$i" "10.0.0.$i"; done
host monitor 10.0.0.100
atoll cluster init c --node 10.0.0.1:7400 --node 10.0.0.2:7400 --node 10.0.0.3:7400 \
    --partitions 8 >/dev/null 2>&1 || fail "cluster init"
export ATOLL_CLUSTER=$T/c/users/operator/profile.toml

get() { on monitor curl -gsS --noproxy '*' -m 10 "$@"; }
# answers CODE URL [OPTION...]: the body is left in $T/body.
answers() { [ "$(get -o "$T/body" -w '%{http_code}' "${@:2}")" = "$1" ]; }
# exports ADDRESS PATTERN...: a scrape has a line that matches each pattern.
exports() {
    answers 200 "http://$1/metrics" || return 1
    for pattern in "${@:2}"; do
        grep -qxE "$pattern" "$T/body" || { echo "no $pattern"; return 1; }
    done
}
well_formed() { promtool check metrics <"$T/body" || fail "promtool rejects the metrics"; }

# This node waits for an address that its host lacks. Its default port is taken at first.
spawn h1 squatter.log python3 -m http.server --bind 10.0.0.1 7400
squatter=$last
within 20 answers 404 http://10.0.0.1:7400/livez || skip "python3 does not serve"
on h1 atolld run --config c/n1/node.toml --monitoring-listen 10.0.0.1:7400 2>explicit.log
[ $? = 2 ] && grep -q 10.0.0.1:7400 explicit.log || fail "an explicit port in use must be an error"
node h1 c/n1 --first-start --listen 10.0.0.1:7400,10.0.0.9:7400
pid[1]=$last
within 20 grep -q "cannot open the monitoring port" c/n1.log || fail "no warning about the port"
kill "$squatter"
within 20 answers 200 http://10.0.0.1:7400/livez || fail "a waiting node is not live"
answers 503 http://10.0.0.1:7400/readyz && grep -q '^starting: .' body ||
    fail "a waiting node is ready, or gives no reason: $(cat body)"
exports 10.0.0.1:7400 'atoll_ready 0' || fail "a waiting node cannot be scraped"
well_formed
on h1 atolld probe --config c/n1/node.toml >/dev/null || fail "atolld probe fails on a live node"
on h1 atolld probe --config c/n1/node.toml --ready 2>probe.log
[ $? = 1 ] && grep -q starting probe.log || fail "atolld probe --ready succeeds on a waiting node"
kill "${pid[1]}"
wait "${pid[1]}" || fail "a waiting node does not stop cleanly"

node h1 c/n1 --first-start --drain-delay 1h
pid[1]=$last
node h2 c/n2 --first-start --monitoring-listen '[::]:9000'
pid[2]=$last
node h3 c/n3 --first-start --monitoring-listen off
pid[3]=$last
for address in 10.0.0.1:7400 10.0.0.2:9000; do
    within 30 answers 200 "http://$address/readyz" -H 'Host: any.example' || fail "$(cat body)"
done
on h2 curl -gfsS --noproxy '*' -m 10 'http://[::1]:9000/livez' >/dev/null || fail "no IPv6 probe"
answers 200 http://10.0.0.1:7400/readyz --head || fail "HEAD"
answers 405 http://10.0.0.1:7400/metrics -X POST || fail "POST"
within 30 on monitor atoll status || fail "$(cat out)"
answers 000 http://10.0.0.3:7400/livez 2>/dev/null || fail "the port is open although it is off"
on monitor atoll put secret-key secret-value --via n1 >/dev/null 2>&1 || fail "put"
exports 10.0.0.1:7400 'atoll_requests_total.op="write",outcome="ok". 1' \
    'atoll_request_duration_seconds_bucket.op="write",le="\+Inf". 1' ||
    fail "the write is not counted once: $(grep 'requests_total.* [1-9]' body)"

token=$(on monitor atoll serve token create me)
spawn h2 redis.log env ATOLL_REDIS=127.0.0.1:6379 atoll serve --monitoring-listen 10.0.0.2:9001
within 30 answers 200 http://10.0.0.2:9001/readyz || fail "the Redis gateway is not ready"
on h2 bash -c 'exec 3<>/dev/tcp/127.0.0.1/6379; printf "AUTH $0\r\nSET a b\r\nQUIT\r\n" >&3
    cat <&3' "$token" >/dev/null
exports 10.0.0.2:9001 'atoll_gateway_redis_commands_total.kind="write",outcome="ok". 1' \
    'atoll_gateway_redis_command_duration_seconds_count.kind="write". 1' \
    'atoll_gateway_certificate_expiry_timestamp_seconds.certificate="client". [0-9]{10}' \
    'atoll_gateway_cluster_reachable 1' || fail "metrics of the Redis gateway"
well_formed

# The last node is ready without a quorum, and idle connections do not keep a scrape out.
kill -KILL "${pid[2]}" "${pid[3]}"
spawn monitor idle.log python3 -c '
import socket, time
held = [socket.create_connection(("10.0.0.1", 7400)) for _ in range(200)]
print("connected", flush=True)
time.sleep(600)'
within 20 grep -q connected idle.log || fail "the idle connections were not accepted"
within 30 exports 10.0.0.1:7400 'atoll_peers.state="down". 2' 'atoll_ready 1' \
    'atoll_partitions_without_majority 8' 'atoll_raft_has_leader 0' \
    'atoll_request_duration_seconds_sum.op="write". [0-9.]*[1-9][0-9]*' \
    'atoll_request_duration_seconds_count.op="list". 0' \
    'atoll_fsync_duration_seconds_count [1-9][0-9]*' \
    'atoll_certificate_expiry_timestamp_seconds.certificate="ca". [0-9]{10}' ||
    fail "metrics of a lone node: $(cat out)"
well_formed
! grep -q secret- body || fail "the metrics reveal data"
on monitor atoll put a b --via n1 --timeout 1s >/dev/null 2>&1 && fail "a lone node has a quorum"
exports 10.0.0.1:7400 'atoll_requests_total.op="(read|write)",outcome="unavailable". [1-9]' ||
    fail "the failed request is not counted"
within 30 exports 10.0.0.2:9001 'atoll_ready 1' || fail "the gateway is not ready"

kill "${pid[1]}"
within 20 answers 503 http://10.0.0.1:7400/readyz || fail "a draining node is ready"
answers 200 http://10.0.0.1:7400/livez || fail "a draining node is not live"
exports 10.0.0.1:7400 'atoll_draining 1' 'atoll_serving 1' || fail "metrics of a draining node"
kill "${pid[1]}"
wait "${pid[1]}" || fail "the second signal does not stop the node cleanly"
within 30 exports 10.0.0.2:9001 'atoll_gateway_cluster_reachable 0' || fail "$(cat out)"
pass "probes and metrics of a starting, a lone and a draining node, and of a Redis gateway"
