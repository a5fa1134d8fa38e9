#!/usr/bin/env bash
# Runs a short, varied workload on a private testnet, as the training run of bench/pgo.sh.
# The compiler optimizes code that does not run here for size, so each common request belongs here.
#
# Usage: bench/train.sh PATH-TO-ATOLL
set -euo pipefail

atoll=$(realpath "${1:?usage: bench/train.sh PATH-TO-ATOLL}")
work=$(mktemp -d)
export ATOLL_HOME=$work ATOLL_THREADS=1
unset ATOLL_CLUSTER ATOLL_TESTNET
base_port=17701 redis_port=17751 gateway=

# A process writes its profile when it exits.
cleanup() {
    trap '' INT TERM
    [ -z "$gateway" ] || { kill "$gateway" && wait "$gateway"; } || true
    "$atoll" testnet down --all >/dev/null 2>&1 || true
    rm -rf "$work"
}
trap cleanup EXIT
trap 'exit 130' INT TERM

# quietly COMMAND...: shows the output of a command only if it fails.
quietly() {
    "$@" >"$work/output" 2>&1 || { cat "$work/output" >&2; return 1; }
}

# load TIME OPTION...
load() {
    echo "training: bench run --for $*" >&2
    quietly "$atoll" bench run --no-probes --warmup 0s --timeout 10s --for "$@"
}

redis() {
    echo "training: redis-benchmark $*" >&2
    quietly redis-benchmark -p "$redis_port" -a "$token" -d 1024 -r 2000 "$@"
}

quietly "$atoll" testnet up --nodes 3 --base-port "$base_port"
quietly "$atoll" bucket create strong --kind strong
load 8s --keys 10k --read-ratio 0 --bucket default
load 2s --keys 10k --read-ratio 1 --no-preload
load 2s --keys 10k --read-ratio 1 --no-preload -r 1
load 2s --keys 10k --read-ratio 0.5 --value-bytes 100 -w 2 --dw 1 --through any
load 4s --keys 2k --read-ratio 0.5 --bucket strong
load 4s --keys 2k --workload transfers
for workload in counter set mget e; do load 1s --keys 1k --workload "$workload"; done
seq -f "imported:%.0f	a small value" 100000 | quietly "$atoll" mput - --blind --timeout 30s

token=$("$atoll" serve token create train --use "r 1 timeout 10s" 2>/dev/null)
quietly "$atoll" testnet stop n1
"$(dirname "$atoll")/atolld" run --threads 2 --config "$work/testnets/dev/n1/node.toml" \
    --redis "127.0.0.1:$redis_port" --redis-databases redis-large,redis >"$work/gateway" 2>&1 &
gateway=$!
until [ "$(redis-cli -p "$redis_port" -a "$token" exists key 2>/dev/null)" = 0 ]; do
    kill -0 "$gateway" && [ "$SECONDS" -lt 900 ] || { cat "$work/gateway" >&2; exit 1; }
    sleep 0.1
done
for database in 0 1; do
    redis --dbnum "$database" -t set -n 6000
    redis --dbnum "$database" -t get -n 30000
    redis --dbnum "$database" -t get -n 20000 -P 16
done
redis -n 4000 sadd members __rand_int__
redis -n 10000 sismember members __rand_int__
