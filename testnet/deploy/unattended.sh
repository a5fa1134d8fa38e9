# Functions for the tests in which every host runs the same command as an unprivileged user.
# The hosts a to e have the names a.test to e.test, and the first three are listed in --join.
. "$(dirname "${BASH_SOURCE[0]}")/lib.sh"

JOIN=a.test:7400,b.test:7400,c.test:7400
declare -A pid
number=0
for name in a b c d e; do
    host $name "10.0.0.$((++number))"
    echo "10.0.0.$number $name.test" >>hosts
    install -d -o 65534 "$name.data"
done
host admin 10.0.0.100
atoll cluster init prod --join $JOIN >init.log 2>&1 || fail "cluster init"
cp -r prod/node credentials
chown -R 65534 credentials
chmod -R a-w credentials
export ATOLL_CLUSTER=$T/prod/users/operator/profile.toml

# start HOST...: starts nodes. The short recovery delay is the only difference from production.
start() {
    local name
    for name; do
        spawn "$name" "$name.log" "${UNPRIVILEGED[@]}" atolld run --credentials credentials \
            --data "$name.data" --advertise "$name.test:7400" --join $JOIN --bootstrap-expect 3 \
            --partitions 16 --allow-faults --recovery-delay 1s
        pid[$name]=$last
    done
}

# crash HOST...: kills nodes.
crash() {
    local name
    for name; do
        kill -KILL "${pid[$name]}"
        wait "${pid[$name]}"
    done 2>/dev/null
}

# wipe HOST...: kills nodes and deletes their data and logs.
wipe() {
    local name
    crash "$@"
    for name; do
        find "$name.data" -mindepth 1 -delete
        : >"$name.log"
    done
}

admin() { on admin timeout 60 atoll "$@"; }

# logs HOST PATTERN: waits until a node has logged the pattern.
logs() { within 90 grep -q "$2" "$1.log" || fail "$1 did not log: $2"; }

# belongs HOST: prints the cluster and the node that a data directory belongs to.
belongs() { grep -E '^(cluster|node) ' "$1.data/identity" | tr '\n' ' '; }
id_of() { sed -n 's/^node = /n/p' "$1.data/identity"; }

# is_settled NODES: succeeds if that many nodes are healthy and own partitions, and nothing moves.
is_settled() {
    admin status -o json | python3 -c '
import json, sys
status = json.load(sys.stdin)
print(status)
assert status["healthy"] and status["moving"] + status["waiting"] == 0 and "leader" in status
assert [node["membership"] for node in status["nodes"]] == ["active"] * int(sys.argv[1])' "$1"
}
settles() { within 120 is_settled "$1" || fail "$1 nodes did not settle: $(head -c 1500 out)"; }

# holds VALUE ARGUMENT...: succeeds if `atoll get` returns the value.
holds() { [ "$(admin get --raw "${@:2}")" = "$1" ]; }
