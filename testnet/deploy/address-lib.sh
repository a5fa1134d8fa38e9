# Functions shared by the tests of node addresses. The cluster directory is c, and node nI runs on
# host hI.
. "$(dirname "${BASH_SOURCE[0]}")/lib.sh"

declare -A node_pid

# init ADDRESS...: creates the cluster directory.
init() {
    atoll cluster init c --partitions 16 "${@/#/--node=}" >out 2>&1 || fail "init: $(head -1 out)"
}

# start I ARGUMENT...: starts node nI.
start() {
    local i=$1
    shift
    node "h$i" "c/n$i" "$@"
    node_pid[$i]=$last
}

# stop I...: stops nodes and waits until they have exited.
stop() {
    local i
    for i; do kill "${node_pid[$i]}"; done
    for i; do wait "${node_pid[$i]}"; done
}

# renumber HOST ADDRESS: replaces the IP address of a host, and clears the ARP caches.
renumber() {
    local namespace
    ip -n "$P-$1" -4 addr flush dev eth0
    ip -n "$P-$1" addr add "$2/24" dev eth0
    for namespace in $(ip netns list | grep -o "^$P-[a-z0-9]*"); do
        ip -n "$namespace" neigh flush all
    done
}

# ask ARGUMENT...: runs atoll as the operator on the host $CLIENT.
ask() { on "${CLIENT:-client}" atoll "$@" --cluster c/users/operator/profile.toml; }

# is_healthy_at ADDRESS...: succeeds if all nodes are up and the view lists these addresses.
is_healthy_at() {
    local address
    ask status >status 2>&1 || { cat status; return 1; }
    for address; do grep -qF " $address " status || { cat status; return 1; }; done
}

# expect_cluster STEP ADDRESS...: waits for the addresses, and writes to all replicas.
expect_cluster() {
    local step=$1
    shift
    within 40 is_healthy_at "$@" || fail "$step: $(cat out)"
    within 20 ask put "$step" value -w all --strict || fail "$step: $(cat out)"
}
