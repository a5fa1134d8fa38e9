#!/bin/bash
# Follows the deployment guide as an unprivileged user. Three empty hosts run the same command and
# form a cluster. All return with new addresses behind the same names. The CA is then rotated and
# each node is restarted under load, during which no request may fail.
. "$(dirname "$0")/lib.sh"
. "$REPOSITORY/testnet/deploy/bench-load.sh"

for i in 1 2 3; do
    host "h$i" "10.0.0.$i"
    echo "10.0.0.$i db$i" >>hosts
done
host admin 10.0.0.100
install -d -o 65534 work work/h{1,2,3}
cd work || exit 2
export ATOLL_HOME=$T/work/home
admin() { on admin "${UNPRIVILEGED[@]}" "$@"; }

# The command is taken from the guide, so the two cannot diverge.
command=$(sed -n '/^atolld run --credentials/,/[^\\]$/p' "$REPOSITORY/docs/operate/deploy.md")
[ -n "$command" ] || fail "the guide has no command that starts a node"
start() {
    spawn "h$1" "$T/h$1.log" "${UNPRIVILEGED[@]}" sh -c "cd h$1 && exec $command"
    node_pids[$1]=$last
}
stop() {
    kill "${node_pids[$1]}"
    wait "${node_pids[$1]}" || fail "db$1 exited with code $?"
}
wait_until_ready() {
    within 90 admin curl -sS --fail-with-body --noproxy '*' "http://db$1:7400/readyz" ||
        fail "db$1 is not ready: $(cat "$T/out")"
}
distribute() {
    for i in 1 2 3; do admin cp -rpT prod/node "h$i/atoll-node"; done
}

admin atoll cluster init prod --join db1:7400,db2:7400,db3:7400 >"$T/out" 2>&1 ||
    fail "$(cat "$T/out")"
distribute
export ATOLL_CLUSTER=$T/work/prod/users/operator/profile.toml
for i in 3 1 2; do start "$i"; done
for i in 1 2 3; do wait_until_ready "$i"; done
admin atoll put greeting hello -w all --strict >"$T/out" 2>&1 || fail "$(cat "$T/out")"

for i in 1 2 3; do stop "$i"; done
for i in 1 2 3; do
    ip -n "$P-h$i" addr flush dev eth0
    ip -n "$P-h$i" addr add "10.0.0.2$i/24" dev eth0
    echo "10.0.0.2$i db$i"
done >"$T/hosts"
for i in 1 2 3; do start "$i"; done
for i in 1 2 3; do wait_until_ready "$i"; done
within 30 admin atoll get greeting -r all --strict || fail "after the move: $(cat "$T/out")"

start_load admin "${UNPRIVILEGED[@]}"
admin cp -rp prod/users/client old-client
for step in add switch finish; do
    # A step is refused until all nodes and clients have loaded the previous one.
    within 90 admin atoll cluster renew prod --rotate-ca "$step" || fail "$(cat "$T/out")"
    distribute
done
admin cp prod/ca.pem old-client/
refuses_old_certificate() {
    ! admin atoll get greeting --cluster old-client/profile.toml && admin atoll get greeting
}
within 30 refuses_old_certificate || fail "a certificate of the old CA is still accepted"

for i in 1 2 3; do
    id=$(admin curl -sS --noproxy '*' "http://db$i:7400/metrics" |
        sed -n 's/^atoll_node_info.*node="\([^"]*\)".*/\1/p')
    admin timeout 90 atoll cluster ok-to-stop "$id" --wait >"$T/out" 2>&1 || fail "$(cat "$T/out")"
    stop "$i"
    start "$i"
    wait_until_ready "$i"
done
finish_load
pass "$served requests during a CA rotation and a rolling restart, none failed"
