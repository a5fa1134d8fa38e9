#!/bin/bash
# The CA is replaced while a client and a gateway are under load, and no request fails. n1 and n2
# have their own certificates, and n3 uses the node issuer. A step is refused while a node or a
# client lacks the previous one. Afterwards, the old CA is refused and a revocation still holds.
. "$(dirname "$0")/lib.sh"
for i in 1 2 3; do host "h$i" "10.0.0.$i"; done
host app 10.0.0.100
atoll cluster init c --node 10.0.0.1:7400 --node 10.0.0.2:7400 --node 10.0.0.3:7400 \
    --partitions 16 >init.log 2>&1 || fail "cannot create the cluster"
export ATOLL_CLUSTER=$T/c/users/operator/profile.toml
mkdir c/node
cp c/ca.pem c/node/
cp c/ca.pem c/node/issuer.pem # A placeholder, which the next command replaces.
atoll cluster renew c node >init.log 2>&1 || fail "cannot create a node issuer"
cp -r c/n1 c/n2 c/n3 c/users/client .

# distribute TARGET...: copies the current files to hosts, one file after the other and in place.
distribute() {
    for target; do
        case $target in
        client) cp c/users/client/{ca.pem,user.pem} client ;;
        n3) cp c/node/ca.pem n3 && cp c/node/issuer.pem n3/node.pem &&
            cp c/node/issuer.key n3/node.key ;;
        *) cp "c/$target"/{ca.pem,node.pem} "$target" ;;
        esac
    done
}
rotate() { on app atoll cluster renew c --rotate-ca "$1" >rotate.log 2>&1; }
can_write() { on app atoll put a b --cluster "$T/$1/profile.toml" >>put.log 2>&1; }

distribute n3
for i in 1 2 3; do node "h$i" "n$i" --first-start; done
within 30 on app atoll status || fail "the cluster does not start: $(cat out)"
on app atoll cluster client-cert c --name ann >>init.log 2>&1 &&
    on app atoll cluster revoke ann >>init.log 2>&1 || fail "cannot revoke a user"
cp -r client old-client
token=$(on app atoll serve token create app --cluster client/profile.toml) || fail "no token"
spawn app gateway.log atoll serve --cluster client/profile.toml
request() {
    on app curl -fsS --noproxy '*' -m 20 -H "Authorization: Bearer $token" -X PUT -d value \
        -o /dev/null "http://127.0.0.1:7480/v1/buckets/default/keys/$RANDOM"
}
within 30 request || fail "the gateway does not start: $(cat out)"
while [ ! -e done ]; do request 2>>failed-requests.log; sleep 0.1; done &
requests=$!
exec_on app atoll bench run --bucket default --no-probes \
    --for 5m --warmup 0s --keys 300 --value-bytes 100 --timeout 20s \
    --cluster client/profile.toml -o json >run.json 2>bench.log &
load=$!
pids+=("$load" "$requests")

rotate add && rotate add || fail "cannot add a CA"
distribute n1 n3
! rotate switch && grep -q "n2 does not trust" rotate.log && grep -q ": .*client" rotate.log ||
    fail "the switch does not wait for n2 and the client"
distribute n2 client
within 30 rotate switch && rotate switch || fail "cannot switch"
distribute n1 n2 n3 client
within 30 rotate finish && rotate finish || fail "cannot finish"
distribute n1 n2 n3 client
trusts_one_ca() {
    on app atoll status -o json | python3 -c '
import json, sys
trust = [node["status"]["trust"] for node in json.load(sys.stdin)["nodes"]]
sys.exit(any(len(peer["trusted"]) > 1 for node in trust for peer in [node, *node["connections"]]))'
}
within 30 trusts_one_ca || fail "the old CA is still trusted"
sleep 6 # Connections that still depended on the old CA would be closed after five seconds.

touch done
kill -INT "$load"
wait "$load" "$requests"
result=$(python3 -c '
import json, sys
report = json.load(open("run.json"))
failed, count = (report["reads"][key] + report["writes"][key] for key in ("failed", "count"))
print(failed, "requests failed and", count, "succeeded")
sys.exit(failed > 0 or count == 0)') || fail "$result"
[ ! -s failed-requests.log ] || fail "requests to the gateway failed"
cp c/ca.pem old-client/
! can_write old-client || fail "a certificate of the old CA is still accepted"
! can_write c/users/ann || fail "the rotation has ended a revocation"
can_write client || fail "the new certificate is refused"
pass "$result"
