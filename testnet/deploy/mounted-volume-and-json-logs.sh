#!/usr/bin/env bash
# A node runs as Kubernetes runs it: on a volume that it does not own, with read-only credentials,
# settings from the environment and no HOME. Every line that it or a gateway logs is JSON.
. "$(dirname "$0")/lib.sh"

host h 10.0.0.1
atoll cluster init prod --join 10.0.0.1:7400 >/dev/null || fail "cluster init"
export ATOLL_CLUSTER=$T/prod/users/operator/profile.toml
install -d -g 65534 -m 750 secret
install -g 65534 -m 440 prod/node/{ca.pem,cluster.secret,issuer.pem,issuer.key} secret
install -d -g 65534 -m 2775 volume
install -d -m 700 volume/lost+found
server=("${UNPRIVILEGED[@]}" env -i PATH="$PATH" ATOLL_LOG_FORMAT=json ATOLL_LOG=debug
    ATOLL_THREADS=1 ATOLL_DATA=volume ATOLL_BOOTSTRAP_EXPECT=1 ATOLL_PARTITIONS=8
    ATOLL_LISTEN=10.0.0.1:7400 ATOLL_CA=secret/ca.pem ATOLL_SECRET_FILE=secret/cluster.secret
    ATOLL_CERTIFICATE=secret/issuer.pem ATOLL_KEY_FILE=secret/issuer.key
    ATOLL_SERVICE_HOST=10.96.0.7 ATOLL_PORT=udp://10.96.0.7:7400)

# refuses TEXT COMMAND...: the command must exit with 2 and log the text.
refuses() {
    on h timeout 60 "${@:2}" 2>out
    [ $? = 2 ] && grep -qF -- "$1" out || fail "expected an error about $1: $(cat out)"
    cat out >>errors.log
}
refuses ATOLL_LISTEN "${server[@]}" ATOLL_LSITEN=x atolld run
refuses verbose "${server[@]}" ATOLL_LOG=verbose atolld run
refuses --jion "${server[@]}" atolld run --jion x
refuses --jion "${server[@]}" atoll node run --jion x
refuses verbose env ATOLL_LOG_FORMAT=json ATOLL_LOG=verbose atoll serve

# The gateway starts first, so that it reports that it waits.
ATOLL_LOG_FORMAT=json exec_on h atoll serve >/dev/null 2>gateway.log &
gateway=$!
spawn h node.log "${server[@]}" atoll node run
within 60 grep -q 'looking for a cluster' node.log || fail "the node did not start"
kill -HUP "$last"
within 60 on h atoll put k kept || fail "the node does not serve: $(cat out)"
kill -HUP "$last" "$gateway"
on h atoll cluster backup "$T/backup" >out 2>&1 || fail "backup: $(cat out)"
kill -TERM "$last" "$gateway"
wait "$last" && wait "$gateway" || fail "a process exited with $?"

# The same command serves a backup that is restored to a new volume.
rm -r volume
install -d -m 777 volume
install -d -m 700 volume/lost+found
ATOLL_DATA=volume ATOLL_LISTEN=10.0.0.1:7400 on h atoll cluster restore backup --whole-cluster \
    --config prod/node/node.toml >out 2>&1 || fail "restore: $(cat out)"
find volume -not -name lost+found -exec chown 65534 {} +
spawn h node.log "${server[@]}" atolld run
within 60 on h atoll cluster grants --confirm && within 60 on h atoll get k ||
    fail "the restored node does not serve: $(cat out)"
kill -TERM "$last"
wait "$last"

python3 - errors.log gateway.log node.log <<'END' || fail "a line is not a JSON log record"
import json, sys
for name in sys.argv[1:]:
    records = [json.loads(line) for line in open(name)]
    assert records and all({"timestamp", "level", "message"} <= set(r) for r in records), name
END
pass "the node ran on a mounted volume, and $(cat ./*.log | wc -l) log lines are JSON"
