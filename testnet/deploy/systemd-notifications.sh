#!/bin/bash
# A node and a gateway report their state to a service manager, on a socket with a path or an
# abstract name. Both run as process 1 of a PID namespace, as in a container.
. "$(dirname "$0")/lib.sh"
host h 10.0.0.1
atoll cluster init c --node 10.0.0.1:7400 --replicas 1 --partitions 8 >/dev/null 2>&1 ||
    fail "cluster init"
export ATOLL_CLUSTER=$T/c/users/operator/profile.toml

# manager SOCKET LOG: appends each assignment that arrives on the socket to the log.
manager() {
    spawn h "$2" python3 -uc '
import socket, sys
manager = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
manager.bind(sys.argv[1].replace("@", "\0"))
print("bound")
while True:
    print(manager.recv(4096).decode())' "$1"
    within 20 grep -q bound "$2" || skip "python3 cannot bind $1"
}
# service SOCKET LOG COMMAND...: starts a command as process 1.
service() {
    spawn h "$2" env NOTIFY_SOCKET="$1" WATCHDOG_USEC=600000 unshare --pid --fork "${@:3}"
}
# stop PID LOG: sends SIGTERM to the child of unshare, and checks the order of the notifications.
stop() {
    kill "$(pgrep -P "$1")"
    wait "$1" || fail "$2: the exit code after SIGTERM is $?"
    within 20 grep -qx STOPPING=1 "$2" || fail "$2: no STOPPING=1"
    [ "$(grep -xE '(READY|STOPPING)=1' "$2" | xargs)" = "READY=1 STOPPING=1" ] || fail "$2: order"
}
has_repeated() { [ "$(grep -cx "$1" "$2")" -ge 3 ]; }

manager @atoll-test gateway-manager.log
service @atoll-test gateway.log atoll serve
gateway=$last
within 20 grep -q '^STATUS=starting: waiting for the cluster' gateway-manager.log || fail "no STATUS"
within 20 has_repeated WATCHDOG=1 gateway-manager.log || fail "no WATCHDOG=1 during the start"
! grep -q READY gateway-manager.log || fail "the gateway is ready without a cluster"

manager "$T/notify" node-manager.log
service "$T/notify" node.log atolld run --config c/n1/node.toml --first-start --http 127.0.0.1:8080
server=$last
within 30 grep -qx READY=1 node-manager.log || fail "no READY=1 from the node"
on h atoll put a b >/dev/null 2>&1 || fail "the node does not serve after READY=1"
on h curl -fsS --noproxy '*' http://127.0.0.1:8080/openapi.json >/dev/null ||
    fail "the embedded gateway does not serve after READY=1"
within 20 has_repeated WATCHDOG=1 node-manager.log || fail "no WATCHDOG=1 from the node"
within 30 grep -qx READY=1 gateway-manager.log || fail "no READY=1 from the gateway"

stop "$gateway" gateway-manager.log
stop "$server" node-manager.log
pass "READY=1, STATUS, WATCHDOG=1 and STOPPING=1 from a node and a gateway"
