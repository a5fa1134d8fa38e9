#!/usr/bin/env python3
"""Checks that nodes with a memory limit of 256 MiB stay within it and lose no write.

Usage: .ci/memory PATH-TO-ATOLL [PHASE...]
"""

import base64
import hashlib
import json
import os
import pathlib
import resource
import shutil
import socket
import subprocess
import sys
import tempfile
import time
from http.client import HTTPConnection

ATOLL = os.path.realpath(sys.argv[1])
LIMIT_MIB = int(os.environ.get("LIMIT_MIB", "256"))
BASE_PORT = int(os.environ.get("BASE_PORT", "7830"))
HOME = pathlib.Path(tempfile.mkdtemp())
os.environ.update(ATOLL_HOME=str(HOME), ATOLL_MEMORY_LIMIT=f"{LIMIT_MIB}MiB")
os.environ.update(ATOLL_CLUSTER="memory", ATOLL_TESTNET="memory")
NODES = HOME / "testnets/memory"

ROWS = 400_000
SLOW_CLIENTS = 1000
LARGE_KEYS = 64

# The hash of each acknowledged value in the default bucket.
written: dict[str, bytes] = {}


def atoll(line: str, stdin: str = "") -> str:
    done = subprocess.run([ATOLL, *line.split()], input=stdin, capture_output=True, text=True)
    assert done.returncode == 0, f"atoll {line}: {done.stderr[-2000:]}"
    return done.stdout


def load(prefix: str, count: int, size: int) -> None:
    values = {f"{prefix}{n}": base64.b64encode(os.urandom(size * 3 // 4)) for n in range(count)}
    lines = "".join(f"{key}\t{value.decode()}\n" for key, value in values.items())
    atoll("mput - --timeout 30s", lines)
    written.update((key, hashlib.sha1(value).digest()) for key, value in values.items())


def bulk_load() -> None:
    load("small", 200_000, 100)
    load("medium", 20_000, 10_000)
    load("large", LARGE_KEYS, 1_000_000)


def range_delete() -> None:
    atoll("bucket create queues --kind register --sorted --timeout 30s")
    for first in range(0, ROWS, 1000):
        rows = "".join(f"put {row:09} job\n" for row in range(first, first + 1000))
        atoll("batch queue - --bucket queues --blind", rows)
    deleted = json.loads(atoll("del queue --all --bucket queues -o json"))["deleted"]
    assert deleted == ROWS, deleted


def join() -> None:
    atoll("testnet add")


def wait_for_gateways() -> None:
    """Waits for n1's gateways, which start after the node. Until then, Redis replies LOADING."""
    for _ in range(600):
        probe = HTTPConnection("127.0.0.1", BASE_PORT)
        probe.request("GET", "/readyz")
        if probe.getresponse().status == 200:
            return
        time.sleep(0.1)
    raise TimeoutError("the gateways of n1 are not ready")


def slow_clients() -> None:
    """Clients of n1's gateways request large values and do not read them, or stop mid-request."""
    load("large", LARGE_KEYS, 1_000_000)
    http, redis = BASE_PORT + 30, BASE_PORT + 31
    with open(NODES / "n1/node.toml", "a") as settings:
        settings.write(f'http = "127.0.0.1:{http}"\nredis = "127.0.0.1:{redis}"\n')
    atoll("testnet restart n1")
    wait_for_gateways()
    token = atoll("serve token create slow").strip()
    head = f"HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer {token}\r\n"
    value = "x" * 1_000_000
    login, store = f"AUTH {token}\r\n", f"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n${len(value)}\r\n{value}"
    with socket.create_connection(("127.0.0.1", redis)) as first:
        first.sendall(f"{login}{store}\r\n".encode())
        replies = first.makefile("rb")
        for command in ("AUTH", "SET"):
            reply = replies.readline()
            assert reply == b"+OK\r\n", f"{command}: {reply}"
    clients = []
    for number in range(SLOW_CLIENTS):
        path = f"/v1/buckets/default/keys/large{number % LARGE_KEYS}"
        port, request = [
            (http, f"GET {path} {head}\r\n" * 20),
            (http, f"PUT {path} {head}Content-Length: {len(value) + 1}\r\n\r\n{value}"),
            (redis, login + "GET k\r\n" * 20),
            (redis, login + store),
        ][number % 4]
        client = socket.create_connection(("127.0.0.1", port))
        client.setblocking(False)
        clients.append((client, memoryview(request.encode())))
    deadline = time.monotonic() + 20
    while time.monotonic() < deadline:
        for index, (client, rest) in enumerate(clients):
            try:
                clients[index] = (client, rest[client.send(rest[:131072]) :])
            except OSError:
                pass  # The gateway has stopped reading, or has closed the connection.
        load(f"during{len(written)}-", 100, 1000)


def native_clients() -> None:
    """Native clients read and write large values faster than the nodes can serve them."""
    atoll("bucket create load --kind register")
    arguments = "--for 10s --concurrency 1000 --connections 200 --value-bytes 500000 --keys 1000"
    atoll(f"bench run --bucket load --no-probes --no-preload --timeout 10s {arguments}")


def check_writes() -> None:
    command = [ATOLL, "export", "--timeout", "30s"]
    export = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL)
    entries = (entry for entry in map(json.loads, export.stdout) if "key" in entry)
    stored = {it["key"]: hashlib.sha1(it["register"][0]["value"].encode()).digest() for it in entries}
    assert export.wait() == 0
    lost = [key for key, digest in written.items() if stored.get(key) != digest]
    assert not lost, f"{len(lost)} acknowledged writes are lost, among them {lost[0]}"


def peaks_mib() -> list[int]:
    """Returns the peak resident size of each node, and resets it."""
    peaks = []
    for pid_file in sorted(NODES.glob("n*/pid")):
        process = pathlib.Path("/proc") / pid_file.read_text().split()[0]
        peaks.append(int((process / "status").read_text().split("VmHWM:")[1].split()[0]) // 1024)
        (process / "clear_refs").write_text("5")
    return peaks


def main() -> None:
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(files_max, 8192), files_max))
    phases = [bulk_load, range_delete, join, slow_clients, native_clients, check_writes]
    highest = 0
    try:
        atoll(f"testnet up --name memory --nodes 3 --partitions 64 --base-port {BASE_PORT}")
        for phase in phases:
            if phase.__name__ in sys.argv[2:] or not sys.argv[2:]:
                started = time.monotonic()
                phase()
                peaks = peaks_mib()
                print(f"{phase.__name__}: {time.monotonic() - started:.0f} s, {peaks} MiB", flush=True)
                highest = max(highest, *peaks)
    finally:
        subprocess.run([ATOLL, "testnet", "down"], capture_output=True)
        shutil.rmtree(HOME)
    assert highest < LIMIT_MIB, f"a node has used {highest} MiB"


main()
