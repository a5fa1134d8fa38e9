#!/usr/bin/env bash
# Runs the same load against Atoll, etcd and Redis. Starts three processes of each on 127.0.0.1 with
# their data in a temporary directory, and removes everything on exit. See bench/README.md.
#
# Usage: [FOR=10s] [ROUNDS=3] [KEYS=100k] [READS="0 1"] bench/peers.sh PATH-TO-ATOLL [-o json]
#
# Builds bench/peers first, which requires protoc, unless ATOLL_PEERS is the path of atoll-peers.
set -euo pipefail

atoll=$(realpath "${1:?usage: bench/peers.sh PATH-TO-ATOLL}")
shift
here=$(cd "$(dirname "$0")" && pwd)
for program in redis-server redis-cli etcd; do
    command -v "$program" >/dev/null ||
        { echo "$program not found; run apt-get install redis-server etcd-server" >&2; exit 2; }
done
if [ -z "${ATOLL_PEERS:-}" ]; then
    target=${CARGO_TARGET_DIR:-$here/../target}
    cargo build --release --locked --manifest-path "$here/peers/Cargo.toml" \
        --target-dir "$target"
    ATOLL_PEERS=$target/release/atoll-peers
fi

work=$(mktemp -d)
export ATOLL_HOME="$work/home"
unset ATOLL_CLUSTER
pids=()

cleanup() {
    status=$?
    trap - EXIT
    trap '' INT TERM # a second signal must not interrupt the cleanup
    "$atoll" testnet down peers >/dev/null 2>&1 || true
    for pid in "${pids[@]}"; do kill "$pid" 2>/dev/null || true; done
    for pid in "${pids[@]}"; do wait "$pid" 2>/dev/null || true; done
    if [ "$status" -ne 0 ]; then tail -n 5 "$work"/*.log >&2 || true; fi
    rm -rf "$work"
    exit "$status"
}
trap cleanup EXIT
trap 'exit 130' INT TERM

# start NAME COMMAND...: starts a server in its own data directory.
start() {
    local name=$1
    shift
    mkdir "$work/$name"
    (cd "$work/$name" && exec "$@") >"$work/$name.log" 2>&1 &
    pids+=("$!")
}

# wait_for NAME COMMAND...: retries the command until it succeeds, for at most 30 s.
wait_for() {
    local name=$1 deadline=$((SECONDS + 30))
    shift
    until "$@"; do
        [ "$SECONDS" -lt "$deadline" ] || { echo "$name not ready after 30 s" >&2; return 1; }
        sleep 0.1
    done
}

redis_has_replicas() {
    [ "$(redis-cli -p 17401 info replication 2>/dev/null | grep -c '^slave.*state=online')" = 2 ]
}

etcd_is_healthy() {
    {
        exec 3<>"/dev/tcp/127.0.0.1/$1" &&
            printf 'GET /health HTTP/1.0\r\n\r\n' >&3 &&
            grep -q '"health":"true"' <&3
    } 2>/dev/null
}

etcd_members=e1=http://127.0.0.1:17421,e2=http://127.0.0.1:17422,e3=http://127.0.0.1:17423
for number in 1 2 3; do
    replica_of=()
    [ "$number" = 1 ] || replica_of=(--replicaof 127.0.0.1 17401)
    start "redis$number" redis-server --bind 127.0.0.1 --port "1740$number" --save "" \
        --appendonly yes --appendfsync always --repl-diskless-sync-delay 0 "${replica_of[@]}"
    start "etcd$number" etcd --name "e$number" --data-dir . --quota-backend-bytes 8589934592 \
        --listen-client-urls "http://127.0.0.1:1741$number" \
        --advertise-client-urls "http://127.0.0.1:1741$number" \
        --listen-peer-urls "http://127.0.0.1:1742$number" \
        --initial-advertise-peer-urls "http://127.0.0.1:1742$number" \
        --initial-cluster "$etcd_members"
done
"$atoll" testnet up --name peers --nodes 3 >/dev/null 2>"$work/atoll.log"
"$atoll" bucket create strong --kind strong >/dev/null 2>>"$work/atoll.log"
wait_for "Redis" redis_has_replicas
for number in 1 2 3; do wait_for "etcd" etcd_is_healthy "1741$number"; done

for reads in ${READS:-0 1}; do
    sed -e "s/^reads = .*/reads = $reads/" -e "s/^for = .*/for = \"${FOR:-10s}\"/" \
        -e "s/^rounds = .*/rounds = ${ROUNDS:-3}/" -e "s/^keys = .*/keys = \"${KEYS:-100k}\"/" \
        "$here/peers.toml" >"$work/peers.toml"
    echo "read ratio: $reads" >&2
    "$ATOLL_PEERS" "$work/peers.toml" --profile "$ATOLL_HOME/testnets/peers/profile.toml" "$@"
done
