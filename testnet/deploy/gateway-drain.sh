#!/bin/bash
# A stopping gateway tells its HTTP clients to leave, finishes their requests, and answers every
# Redis command that it has run. A client that never finishes cannot prevent the stop.
. "$(dirname "$0")/lib.sh"
host h 10.0.0.1
atoll cluster init c --node 10.0.0.1:7400 --replicas 1 --partitions 8 >/dev/null 2>&1 ||
    fail "cluster init"
export ATOLL_CLUSTER=$T/c/users/operator/profile.toml
node h c/n1 --first-start
within 30 on h atoll status || fail "$(cat out)"
token=$(on h atoll serve token create me) || fail "cannot create a token"

on h python3 - "$token" >client.log 2>&1 <<'PYTHON' || fail "$(tail -n 1 client.log)"
import http.client, os, socket, subprocess, sys, threading, time

token = sys.argv[1]
PUT = f"PUT /v1/buckets/default/keys/a HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer {token}"

def until(condition):
    deadline = time.monotonic() + 30
    while not condition():
        assert time.monotonic() < deadline, "timed out"
        time.sleep(0.05)

def get(path):
    connection = http.client.HTTPConnection("127.0.0.1", 7480, timeout=30)
    try:
        connection.request("GET", path, headers={"Host": "10.9.9.9"})
        return connection.getresponse()
    except OSError:
        return None

def status(path):
    return getattr(get(path), "status", None)

def start(**variables):
    command = ["atoll", "serve", "--http", "127.0.0.1:7480", "--redis", "127.0.0.1:6379"]
    gateway = subprocess.Popen(command, env=os.environ | variables, stdout=subprocess.PIPE)
    gateway.stdout.readline()
    return gateway

def connect(port, text):
    connection = socket.create_connection(("127.0.0.1", port), timeout=60)
    connection.sendall(text.encode())
    return connection, connection.makefile("rb")

def start_upload():
    connection, reader = connect(7480, f"{PUT}\r\nContent-Length: 2\r\nExpect: 100-continue\r\n\r\n")
    assert b" 100 " in reader.readline() and reader.readline()
    return connection, reader

gateway = start(ATOLL_DRAIN_DELAY="1h")
assert status("/readyz") == 200
gateway.terminate()
until(lambda: status("/readyz") == 503)
live = get("/livez")
assert live.status == 200 and live.headers["Connection"] == "close", "no Connection: close"
gateway.terminate()
assert gateway.wait(30) == 0

# PING separates the increments, so that they run one by one and are pending at the signal.
gateway = start(ATOLL_DRAIN_TIMEOUT="50s")
upload, response = start_upload()
COUNT = 200
pipeline, replies = connect(6379, f"AUTH {token}\r\n" + "INCR a\r\nPING\r\n" * COUNT)
endless, endless_replies = connect(6379, f"AUTH {token}\r\n")
def flood():
    try:
        while True:
            endless.sendall(b"INCR b\r\n" * 3)
            time.sleep(0.02)
    except OSError:
        pass
threading.Thread(target=flood, daemon=True).start()
assert replies.readline() == endless_replies.readline() == b"+OK\r\n"
gateway.terminate()
until(lambda: status("/livez") is None)
upload.sendall(b"ok")
head = response.read().decode().lower()
assert head.startswith("http/1.1 200") and "connection: close" in head, head
answered = sum(line.startswith(b":") for line in endless_replies)
assert sum(line.startswith(b":") for line in replies) == COUNT, "the pipeline was cut off"
assert gateway.wait(60) == 0

gateway = start(ATOLL_DRAIN_TIMEOUT="100ms")
_, replies = connect(6379, f"AUTH {token}\r\nINCRBY b 0\r\n")
assert replies.readline() and (count := int(replies.readline()[1:])) == answered, (count, answered)
stalled = start_upload()
gateway.terminate()
assert gateway.wait(30) == 0
PYTHON
grep -q "the drain timeout has passed" client.log || fail "the drain timeout was not applied"
pass "the gateway drains"
