#!/usr/bin/env bash
# Runs YCSB's core workloads A to F against the Redis gateway of a private three-node testnet, and
# prints a Markdown table. Fails if an operation fails or a record is incomplete.
#
# Usage: [RECORDS=1000000] [SECONDS_EACH=20] [THREADS=32] bench/ycsb.sh PATH-TO-ATOLL
#
# Needs JDK 25 and Maven 3.10, which downloads YCSB and Jedis.
set -euo pipefail

atoll=$(realpath "${1:?usage: bench/ycsb.sh PATH-TO-ATOLL}")
here=$(cd "$(dirname "$0")" && pwd)
records=${RECORDS:-1000000}
work=$(mktemp -d)
export ATOLL_HOME="$work/home"
unset ATOLL_CLUSTER ATOLL_TESTNET

cleanup() {
    [ -z "${gateway:-}" ] || kill "$gateway" 2>/dev/null || true
    "$atoll" testnet down --all >/dev/null 2>&1 || true
    rm -rf "$work"
}
trap cleanup EXIT
trap 'exit 130' INT TERM

mvn -q -B -f "$here/ycsb/pom.xml" enforcer:enforce dependency:copy-dependencies \
    -DoutputDirectory="$work/lib" >&2
javac --release 25 -cp "$work/lib/*" -d "$work/lib" "$here/ycsb/RedisBinding.java"

"$atoll" testnet up --nodes 3 --base-port "${BASE_PORT:-7691}" >/dev/null
token=$("$atoll" serve token create ycsb --use 'timeout 30s')
exec {addresses}< <(exec "$atoll" serve --redis 127.0.0.1:0 --databases redis-large -o plain)
gateway=$!
read -r -u "$addresses" address

# ycsb NAME PHASE PROPERTY...: runs one phase and prints its row of the table.
ycsb() {
    local name=$1 phase=$2 options=()
    shift 2
    for property in workload=site.ycsb.workloads.CoreWorkload "recordcount=$records" \
        "redis.url=redis://ycsb:$token@127.0.0.1:${address##*:}" readproportion=0 \
        updateproportion=0 "$@"; do
        options+=(-p "$property")
    done
    java -cp "$work/lib:$work/lib/*" site.ycsb.Client "$phase" -s -db RedisBinding \
        -threads "${THREADS:-32}" "${options[@]}" >"$work/report" \
        2> >(grep --line-buffered -vE '^(SLF4J|DBWrapper|Command line|YCSB|$)' |
            stdbuf -oL cut -c1-100 >&2)
    awk -F', ' -v name="$name" '
        $2 ~ /^Throughput/ { rate = $3 }
        $2 == "Return=OK" { succeeded += $3 }
        $2 ~ /^Return=/ && $2 != "Return=OK" { failed += $3 }
        $2 ~ /^99th/ && $1 != "[CLEANUP]" && $3 > p99 { p99 = $3 }
        END {
            printf "| %s | %.0f | %.0f | %d |\n", name, rate, p99 / 1000, failed
            exit failed > 0 || succeeded == 0
        }' "$work/report"
}

# The distribution of workload E spans the records that `operationcount` operations would insert.
run() {
    ycsb "$1" -t requestdistribution=zipfian "operationcount=$records" \
        "maxexecutiontime=${SECONDS_EACH:-20}" "${@:2}"
}

printf '| Workload | Operations/s | p99 of the slowest operation, ms | Failed |\n|---|---|---|---|\n'
ycsb Load -load
# YCSB recommends this order, because D and E insert records.
run A readproportion=0.5 updateproportion=0.5
run B readproportion=0.95 updateproportion=0.05
run C readproportion=1
run F readproportion=0.5 readmodifywriteproportion=0.5
run D readproportion=0.95 insertproportion=0.05 requestdistribution=latest
run E scanproportion=0.95 insertproportion=0.05 maxscanlength=100
