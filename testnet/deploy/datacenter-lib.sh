# Functions for the tests with several datacenters. Each datacenter is one network namespace, and
# delay_line.py connects them. Nodes run as an unprivileged user and embed the HTTP gateway.
. "$(dirname "${BASH_SOURCE[0]}")/lib.sh"

declare -A site pid

# sites RTT_MS NAME...: creates the sites. Site i has the addresses 10.i.0.1 to 10.i.0.4.
sites() {
    local rtt=$1 name number=0 host
    shift
    [ -c /dev/net/tun ] || skip "the test needs /dev/net/tun"
    spawn sw delay-line.log python3 "$REPOSITORY/testnet/deploy/delay_line.py" $# "$rtt"
    within 20 ip -n "$P-sw" link show "wan$#" || skip "no delay line"
    for name; do
        site[$name]=$((++number))
        ip netns add "$P-$name"
        ip -n "$P-sw" link set "wan$number" netns "$P-$name"
        ip -n "$P-$name" link set lo up
        ip -n "$P-$name" link set "wan$number" txqueuelen 10000 up
        for host in 100 1 2 3 4; do
            ip -n "$P-$name" addr add "10.$number.0.$host/8" dev "wan$number"
        done
    done
}

disconnect() { touch "cut-${site[$1]}"; }
reconnect() { rm "cut-${site[$1]}"; }

# wan_bytes SITE: prints the number of bytes that a site has sent to the others.
wan_bytes() { on "$1" cat "/sys/class/net/wan${site[$1]}/statistics/tx_bytes"; }

# address NODE: prints the address of a node. A node is named after its site and number, as in eu1.
address() { echo "10.${site[${1%?}]}.0.${1: -1}:7400"; }

# found REPLICAS NODE...: founds a cluster of these nodes.
found() {
    REPLICAS=$1
    shift
    FOUNDERS=$#
    JOIN=$(for name; do address "$name"; done | paste -sd,)
    atoll cluster init prod --join "$JOIN" >init.log 2>&1 || fail "cluster init"
    cp -r prod/node credentials
    chown -R 65534 credentials
    export ATOLL_CLUSTER=$T/prod/users/operator/profile.toml
    HOME_SITE=${1%?}
    start "$@"
    settles $#
    admin serve token create load >token 2>out || fail "token create"
}

# start NODE...: starts nodes. The datacenter is the node's site, unless $DATACENTER is set.
start() {
    local name
    for name; do
        install -d -o 65534 "$name.data"
        spawn "${name%?}" "$name.log" "${UNPRIVILEGED[@]}" atolld run --credentials credentials \
            --data "$name.data" --listen "$(address "$name")" --join "$JOIN" \
            --bootstrap-expect "$FOUNDERS" --datacenter "${DATACENTER:-${name%?}}" \
            --zone "$name" --replicas "$REPLICAS" --http "127.0.0.1:748${name: -1}"
        pid[$name]=$last
    done
}

# crash NODE...: kills nodes.
crash() {
    local name
    for name; do
        kill -KILL "${pid[$name]}"
        wait "${pid[$name]}"
    done 2>/dev/null
}

id_of() { sed -n 's/^node = /n/p' "$1.data/identity"; }
admin() { on "$HOME_SITE" timeout 200 atoll "$@"; }

# status_is FILTER: succeeds if the jq filter is true for the cluster's status.
status_is() { [ "$(admin status -o json | jq "$1")" = true ]; }

# settles NODES: waits until that many nodes are healthy and no partition moves.
settles() {
    within 120 status_is ".healthy and .moving + .waiting == 0 and has(\"leader\")
        and [.nodes[].membership] == [range($1) | \"active\"]" ||
        fail "$1 nodes did not settle: $(admin status)"
}

# bench SITE NAME ARGUMENT...: runs a benchmark and stores its report in NAME.json.
bench() {
    on "$1" atoll bench run -o json --no-probes "${@:3}" >"$2.json" 2>"$2.err" ||
        fail "$2: $(cat "$2.err")"
}

# require NAME FILTER: fails unless the jq filter is true for a report.
require() {
    jq -e "$2" "$1.json" >/dev/null || fail "$1: $2 is false:" \
        "$(jq -c '.reads.errors, .writes.errors, .datacenters, .bounded' "$1.json")"
}

# start_writers SITE [LEVEL]: starts the clients of datacenter_load.py in a site.
start_writers() {
    spawn "$1" "writers-$1.log" python3 "$REPOSITORY/testnet/deploy/datacenter_load.py" "$@"
    pid[writers-$1]=$last
    within 30 test -s "acknowledged-$1" || fail "the clients in $1 did not start"
}

# stop_writers SITE: stops the clients, and fails if any of their requests has failed.
stop_writers() {
    touch "stop-$1"
    wait "${pid[writers-$1]}" || fail "requests failed in $1: $(tail -n 5 "writers-$1.log")"
}

# has_everything NODE: succeeds if the node's own copy has every acknowledged key and increment.
has_everything() {
    local own=(--via "$(id_of "$1")" -r 1 --strict --timeout 10s)
    cat acknowledged-* | sort >expected
    on "${1%?}" atoll mget - "${own[@]}" -o plain <expected | cut -f 1,2 | sort >found
    paste expected expected | diff - found | head -n 5 | grep . && return 1
    local counted
    counted=$(on "${1%?}" atoll get visits --bucket counters "${own[@]}" -o json | jq -r .value)
    [ "$counted" = "$(wc -l <expected)" ] || { echo "the counter is $counted"; return 1; }
}
