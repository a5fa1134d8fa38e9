#!/usr/bin/env bash
# Atoll, etcd and Redis under the same load: three processes of each on 127.0.0.1, their data in a temporary directory, all of
# it gone in the end. bench/peers.md says what it needs and how to read what it prints.
#
# Usage: bench/peers.sh PATH-TO-ATOLL [-o json]
#        Builds bench/peers first, which needs protoc, unless ATOLL_PEERS is the path of atoll-peers.
#        FOR=10s ROUNDS=3 KEYS=100k READS="0 1" are the defaults of what is read from the environment
set -euo pipefail

atoll=$(realpath "${1:?usage: bench/peers.sh PATH-TO-ATOLL}")
shift
here=$(cd "$(dirname "$0")" && pwd)
for program in redis-server redis-cli etcd; do
    command -v "$program" >/dev/null || { echo "no $program: apt-get install redis-server etcd-server" >&2; exit 2; }
done
if [ -z "${ATOLL_PEERS:-}" ]; then
    target=${CARGO_TARGET_DIR:-$here/../target}
    cargo build --release --locked --manifest-path "$here/peers/Cargo.toml" --target-dir "$target"
    ATOLL_PEERS=$target/release/atoll-peers
fi

work=$(mktemp -d)
export ATOLL_HOME="$work/home"
unset ATOLL_CLUSTER
started=()

finish() {
    status=$?
    trap - EXIT
    trap '' INT TERM # whoever asks twice shall not leave anything behind
    "$atoll" testnet down peers >/dev/null 2>&1 || true
    for pid in "${started[@]}"; do kill "$pid" 2>/dev/null || true; done
    for pid in "${started[@]}"; do wait "$pid" 2>/dev/null || true; done
    if [ "$status" -ne 0 ]; then tail -n 5 "$work"/*.log >&2 || true; fi
    rm -rf "$work"
    exit "$status"
}
trap finish EXIT
trap 'exit 130' INT TERM

# starts a server with its data in a folder of its own: start NAME PROGRAM ARGUMENTS...
start() {
    local name=$1
    shift
    mkdir "$work/$name"
    (cd "$work/$name" && exec "$@") >"$work/$name.log" 2>&1 &
    started+=("$!")
}

# repeats a question until the answer is yes, for at most 30 s
until_true() {
    local what=$1 end=$((SECONDS + 30))
    shift
    until "$@"; do
        [ "$SECONDS" -lt "$end" ] || { echo "$what did not rise within 30 s" >&2; return 1; }
        sleep 0.1
    done
}

redis_has_replicas() { [ "$(redis-cli -p 17401 info replication 2>/dev/null | grep -c '^slave.*state=online')" = 2 ]; }
etcd_is_healthy() {
    { exec 3<>"/dev/tcp/127.0.0.1/$1" && printf 'GET /health HTTP/1.0\r\n\r\n' >&3 && grep -q '"health":"true"' <&3; } 2>/dev/null
}

for number in 1 2 3; do
    follows=()
    [ "$number" = 1 ] || follows=(--replicaof 127.0.0.1 17401)
    start "redis$number" redis-server --bind 127.0.0.1 --port "1740$number" --save "" \
        --appendonly yes --appendfsync always --repl-diskless-sync-delay 0 "${follows[@]}"
    start "etcd$number" etcd --name "e$number" --data-dir . --quota-backend-bytes 8589934592 \
        --listen-client-urls "http://127.0.0.1:1741$number" --advertise-client-urls "http://127.0.0.1:1741$number" \
        --listen-peer-urls "http://127.0.0.1:1742$number" --initial-advertise-peer-urls "http://127.0.0.1:1742$number" \
        --initial-cluster "e1=http://127.0.0.1:17421,e2=http://127.0.0.1:17422,e3=http://127.0.0.1:17423"
done
"$atoll" testnet up --name peers --nodes 3 >/dev/null 2>"$work/atoll.log"
"$atoll" bucket create strong --kind strong >/dev/null 2>>"$work/atoll.log"
until_true "Redis" redis_has_replicas
for number in 1 2 3; do until_true "etcd" etcd_is_healthy "1741$number"; done

for reads in ${READS:-0 1}; do
    sed -e "s/^reads = .*/reads = $reads/" -e "s/^for = .*/for = \"${FOR:-10s}\"/" \
        -e "s/^rounds = .*/rounds = ${ROUNDS:-3}/" -e "s/^keys = .*/keys = \"${KEYS:-100k}\"/" \
        "$here/peers.toml" >"$work/peers.toml"
    echo "share of gets: $reads" >&2
    "$ATOLL_PEERS" "$work/peers.toml" --profile "$ATOLL_HOME/testnets/peers/profile.toml" "$@"
done
