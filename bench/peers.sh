#!/usr/bin/env bash
# Runs the same load against Atoll, Cassandra, etcd and Redis. Starts three local processes of each with
# their data in a temporary directory, and removes everything on exit. See bench/README.md.
#
# Usage: [FOR=10s] [ROUNDS=3] [KEYS=100k] [READS="0 1"] bench/peers.sh PATH-TO-ATOLL [-o json]
#
# With PAGES=1, a read returns a page of 100 rows, and Redis is left out.
# With YCSB="a b c f d e", these workloads run in turn, and only Cassandra is compared.
# With TRANSACTIONS=1, a write is a transaction of three keys, and only etcd is compared.
# With INDEXES=1, KEYS documents are found by a secondary index, and only Cassandra is compared.
#
# Cassandra 5 needs Java 17, which is looked for in JAVA_HOME, PATH and /usr/lib/jvm. Maven 3.10
# downloads Cassandra, unless CASSANDRA_LIB is the directory with its JAR files.
#
# Builds bench/peers first, which requires protoc, unless ATOLL_PEERS is the path of atoll-peers.
set -euo pipefail

atoll=$(realpath "${1:?usage: bench/peers.sh PATH-TO-ATOLL}")
shift
here=$(cd "$(dirname "$0")" && pwd)

# Prints the path of the first `java` of version 17.
find_java_17() {
    local java
    for java in ${JAVA_HOME:+"$JAVA_HOME/bin/java"} java /usr/lib/jvm/*/bin/java; do
        if [[ $("$java" -version 2>&1) = *' version "17'[.\"]* ]]; then
            command -v "$java"
            return
        fi
    done
    echo "Cassandra 5 needs Java 17, which was not found; install it, or set JAVA_HOME" >&2
    return 2
}

if [ -n "${YCSB:-}" ]; then
    programs=(java) config=ycsb.toml
elif [ -n "${PAGES:-}" ]; then
    programs=(java etcd) config=pages.toml KEYS=${KEYS:-500} READS=${READS:-1}
elif [ -n "${INDEXES:-}" ]; then
    programs=(java)
elif [ -n "${TRANSACTIONS:-}" ]; then
    programs=(etcd) config=transactions.toml KEYS=${KEYS:-5k} READS=0
else
    programs=(java redis-server redis-cli etcd) config=peers.toml
fi
for program in "${programs[@]}"; do
    if [ "$program" = java ]; then
        cassandra_java=$(find_java_17)
    elif ! command -v "$program" >/dev/null; then
        echo "$program not found; see bench/README.md" >&2
        exit 2
    fi
done
if [ -z "${ATOLL_PEERS:-}" ]; then
    target=${CARGO_TARGET_DIR:-$here/../target}
    cargo build --release --locked --manifest-path "$here/peers/Cargo.toml" \
        --target-dir "$target" --bins ${INDEXES:+--examples}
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

# wait_for NAME COMMAND...: retries the command until it succeeds, for at most 180 s.
wait_for() {
    local name=$1 deadline=$((SECONDS + 180))
    shift
    until "$@"; do
        [ "$SECONDS" -lt "$deadline" ] || { echo "$name not ready after 180 s" >&2; return 1; }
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

start_redis() {
    for number in 1 2 3; do
        replica_of=()
        [ "$number" = 1 ] || replica_of=(--replicaof 127.0.0.1 17401)
        start "redis$number" redis-server --bind 127.0.0.1 --port "1740$number" --save "" \
            --appendonly yes --appendfsync always --repl-diskless-sync-delay 0 "${replica_of[@]}"
    done
    wait_for "Redis" redis_has_replicas
}

start_cassandra() {
    local cassandra_lib=$work/lib
    if [ -n "${CASSANDRA_LIB:-}" ]; then
        cassandra_lib=$(realpath -e "$CASSANDRA_LIB")
    else
        mvn -q -B -f "$here/cassandra/pom.xml" enforcer:enforce dependency:copy-dependencies \
            -DoutputDirectory="$cassandra_lib" >&2
    fi
    local options=(-Xms2g -Xmx2g -Dcassandra-foreground=yes -Dcassandra.storagedir=.
        "-Dlogback.configurationFile=$work/logback.xml"
        "-javaagent:$(echo "$cassandra_lib"/jamm-*.jar)" -cp "$cassandra_lib/*")
    for package in java.{io,lang,lang.reflect,nio,util,util.concurrent,util.concurrent.atomic} \
        jdk.internal.{misc,ref,reflect} sun.nio.ch; do
        options+=("--add-opens=java.base/$package=ALL-UNNAMED")
    done
    cat >"$work/logback.xml" <<END
<configuration>
  <appender name="out" class="ch.qos.logback.core.ConsoleAppender">
    <encoder><pattern>%level %message%n</pattern></encoder>
  </appender>
  <root level="INFO"><appender-ref ref="out"/></root>
</configuration>
END
    for number in 1 2 3; do
        cat >"$work/cassandra$number.yaml" <<END
listen_address: 127.0.0.$number
rpc_address: 127.0.0.$number
storage_port: 17431
native_transport_port: 17432
num_tokens: 16
auto_bootstrap: false
partitioner: Murmur3Partitioner
endpoint_snitch: SimpleSnitch
commitlog_sync: batch
seed_provider:
  - class_name: org.apache.cassandra.locator.SimpleSeedProvider
    parameters: [{seeds: "127.0.0.1,127.0.0.2,127.0.0.3"}]
END
        start "cassandra$number" "$cassandra_java" "${options[@]}" \
            "-Dcassandra.config=file://$work/cassandra$number.yaml" \
            org.apache.cassandra.service.CassandraDaemon
    done
    for number in 1 2 3; do
        wait_for "Cassandra" grep -q "Startup complete" "$work/cassandra$number.log"
    done
}

start_etcd() {
    local members=e1=http://127.0.0.1:17421,e2=http://127.0.0.1:17422,e3=http://127.0.0.1:17423
    for number in 1 2 3; do
        start "etcd$number" etcd --name "e$number" --data-dir . --quota-backend-bytes 8589934592 \
            --listen-client-urls "http://127.0.0.1:1741$number" \
            --advertise-client-urls "http://127.0.0.1:1741$number" \
            --listen-peer-urls "http://127.0.0.1:1742$number" \
            --initial-advertise-peer-urls "http://127.0.0.1:1742$number" \
            --initial-cluster "$members"
    done
    for number in 1 2 3; do wait_for "etcd" etcd_is_healthy "1741$number"; done
}

# measure LOAD DURATION ROUNDS [OPTION...]: LOAD is a read ratio or a YCSB workload.
measure() {
    local lww=lww
    [ "$1" != e ] || lww=rows
    sed -e "s/^reads = .*/reads = $1/" -e "s/^workload = .*/workload = \"$1\"/" \
        -e "s/^for = .*/for = \"$2\"/" -e "s/^rounds = .*/rounds = $3/" \
        -e "s/^keys = .*/keys = \"${KEYS:-100k}\"/" -e "s/^bucket = \"lww/bucket = \"$lww/" \
        "$here/$config" >"$work/peers.toml"
    "$ATOLL_PEERS" "$work/peers.toml" --profile "$ATOLL_HOME/testnets/peers/profile.toml" "${@:4}"
}

for program in "${programs[@]}"; do
    case $program in
        java) start_cassandra ;;
        redis-server) start_redis ;;
        etcd) start_etcd ;;
    esac
done
"$atoll" testnet up --name peers --nodes 3 >/dev/null 2>"$work/atoll.log"
if [ -n "${INDEXES:-}" ]; then
    "${ATOLL_PEERS%/*}/examples/indexes" "$atoll" "$ATOLL_HOME/testnets/peers/profile.toml" \
        "${KEYS:-1000000}" 127.0.0.1:17432
    exit
fi
for kind in strong lww; do
    "$atoll" bucket create "$kind" --kind "$kind" ${PAGES:+--sorted} >>"$work/atoll.log" 2>&1
done
"$atoll" bucket create rows --kind lww --sorted >>"$work/atoll.log" 2>&1

for load in ${YCSB:-${READS:-0 1}}; do
    echo "load: $load" >&2
    measure "$load" "${FOR:-10s}" "${ROUNDS:-3}" "$@"
done
