#!/bin/bash
# Three nodes serve HTTP, Redis and the console themselves, with no further credentials, although
# none can reach its own advertised address. No request fails while each is restarted.
. "$(dirname "$0")/lib.sh"
for i in 1 2 3; do host "h$i" "10.0.0.$i"; done
host app 10.0.0.100
atoll cluster init c --node 10.0.0.1:7400 --node 10.0.0.2:7400 --node 10.0.0.3:7400 \
    --partitions 8 >/dev/null 2>&1 || fail "cluster init"
export ATOLL_CLUSTER=$T/c/users/operator/profile.toml

# refuses TEXT FLAG...: the node exits with 2 and names the problem before it creates its directory.
refuses() {
    on h1 timeout 20 atolld run --config c/n1/node.toml --first-start "${@:2}" 2>out
    [ $? = 2 ] && grep -q -- "$1" out && [ ! -e c/n1/data/store ] || fail "${*:2}: $(cat out)"
}
refuses gateway_plaintext --http 0.0.0.0:7480
refuses gateway_key --http 127.0.0.1:7480 --gateway-certificate a.pem
refuses missing.key --redis 0.0.0.0:6379 --gateway-certificate a.pem --gateway-key missing.key
refuses 127.0.0.1:7480 --http 127.0.0.1:7480 --redis 127.0.0.1:7480

start() {
    node "h$1" "c/n$1" --listen 0.0.0.0:7400 --advertise "10.0.0.$1:7400" --http 0.0.0.0:7480 \
        --redis '[::]:6379' --gateway-plaintext --gateway-hosts "10.0.0.$1" --drain-delay 2s \
        --threads "$1" "${@:2}"
    pid[$1]=$last
}
get() { on app curl -sS --noproxy '*' -m 20 "$@"; }
is_ready() { get -f "http://10.0.0.$1:7400/readyz"; }
# answers CODE NODE PATH [OPTION...]
answers() {
    [ "$(get -o body -w '%{http_code}' -H "Authorization: Bearer $token" \
        "http://10.0.0.$2:7480$3" "${@:4}")" = "$1" ]
}
for i in 1 2 3; do
    on "h$i" nft "add table ip t; add chain ip t o { type filter hook output priority 0; };
        add rule ip t o ip daddr 10.0.0.$i drop"
    start "$i" --first-start
done
for i in 1 2 3; do within 40 is_ready "$i" || fail "n$i is not ready: $(cat out)"; done
within 30 on app atoll status || fail "$(cat out)"
token=$(on app atoll serve token create app) || fail "cannot create a token"
KEY=/v1/buckets/default/keys/a
answers 200 1 "$KEY?via=n1" -X PUT -d b || fail "write through the own node: $(cat body)"
answers 200 1 /metrics && [ "$(grep -c '^atoll_up.* 1$' body)" = 3 ] || fail "a node is unreachable"
get http://10.0.0.1:7400/metrics >body
promtool check metrics <body || fail "promtool rejects the metrics"
grep -qx 'atoll_gateway_http_requests_total{method="PUT",code="200"} 1' body || fail "not counted"

# A read with R = 1 is a direct call of the coordinator.
answers 200 1 "$KEY-all?w=3" -X PUT -d c || fail "write to all owners: $(cat body)"
for i in 1 2 3; do
    within 20 answers 200 "$i" "$KEY-all?r=1" && answers 404 "$i" "$KEY-absent?r=1" ||
        fail "direct read with $i threads: $(cat body)"
done

link=$(on app atoll console --http http://10.0.0.2:7480 --print) || fail "atoll console"
get -fL -c cookies "$link" | grep -qi '<html' || fail "the console is not served"
get -f -b cookies http://10.0.0.2:7480/v1/status >/dev/null || fail "the console login failed"

spawn app load.log python3 "$REPOSITORY/testnet/deploy/balanced_load.py" "$token" \
    10.0.0.1 10.0.0.2 10.0.0.3
load=$last
for i in 1 2 3; do
    : >"progress-$i"
    within 30 test ! -e "progress-$i" || fail "no requests reach n$i"
    kill "${pid[i]}"
    wait "${pid[i]}" || fail "n$i exited with $?"
    start "$i"
    within 40 is_ready "$i" || fail "n$i is not ready again: $(cat out)"
done
kill "$load"
wait "$load" || fail "$(tail -n 3 load.log)"

# The gateways are subject to the grants, and a revoked node's gateway cannot reach other nodes.
on app atoll cluster ungrant embedded-gateway write '*' >/dev/null 2>&1 || fail "ungrant"
within 20 answers 403 1 "$KEY" && grep -q embedded-gateway body || fail "no grant: $(cat body)"
answers 403 1 "$KEY?r=1" || fail "direct read without a grant: $(cat body)"
on app atoll cluster grant embedded-gateway read '*' >/dev/null 2>&1 || fail "grant"
within 20 answers 200 1 "$KEY" || fail "read with a grant: $(cat body)"
answers 403 1 "$KEY" -X PUT -d c || fail "write with a grant to read: $(cat body)"
on app atoll cluster revoke embedded-gateway >/dev/null 2>&1 && fail "the name can be revoked"
on app atoll cluster revoke n3 >out 2>&1 || fail "revoke: $(cat out)"
is_refused() { ! answers 200 3 "$KEY?via=n1&timeout=2s" && grep -q revoked body; }
within 30 is_refused || fail "the gateway of a revoked node still reads: $(cat body)"
answers 200 1 "$KEY" || fail "the other gateways were revoked too: $(cat body)"
pass "$(tail -n 1 load.log)"
