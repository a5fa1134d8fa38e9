"""Checks that nodes with a memory limit stay within it and lose no write.

The phases run in order on one cluster, so that each starts with the caches of the earlier ones.
"""

import base64
import contextlib
import hashlib
import json
import os
import pathlib
import resource
import socket
import subprocess
import time
from http.client import HTTPConnection

import pytest

from commands import atoll, cluster_directory, free_port, until

LIMIT_MIB = int(os.environ.get("LIMIT_MIB", "256"))
ROWS = 400_000
SLOW_CLIENTS = 1000
LARGE_KEYS = 64


def load(written, prefix, count, size):
    """Writes random values, and records the hash of each in `written`."""
    values = {f"{prefix}{n}": base64.b64encode(os.urandom(size * 3 // 4)) for n in range(count)}
    lines = "".join(f"{key}\t{value.decode()}\n" for key, value in values.items())
    atoll("mput - --timeout 30s", input=lines)
    written.update((key, hashlib.sha1(value).digest()) for key, value in values.items())


def bulk_load(written):
    load(written, "small", 200_000, 100)
    load(written, "medium", 20_000, 10_000)
    load(written, "large", LARGE_KEYS, 1_000_000)


def range_delete():
    atoll("bucket create queues --kind register --sorted --timeout 30s")
    for first in range(0, ROWS, 1000):
        rows = "".join(f"put {row:09} job\n" for row in range(first, first + 1000))
        atoll("batch queue - --bucket queues --blind", input=rows)
    deleted = atoll.json("del queue --all --bucket queues")["deleted"]
    assert deleted == ROWS, deleted


def wait_for_gateways():
    """Waits for n1's gateways, which start after the node. Until then, Redis replies LOADING."""
    address = atoll.json("testnet env")["nodes"][0]["address"]

    def is_ready():
        with contextlib.closing(HTTPConnection(address)) as probe:
            probe.request("GET", "/readyz")
            return probe.getresponse().status == 200

    until("the gateways of n1", is_ready)


def slow_clients(written, connections):
    """Clients of n1's gateways request large values and do not read them, or stop mid-request."""
    load(written, "large", LARGE_KEYS, 1_000_000)
    http = free_port()
    redis = free_port()
    with open(cluster_directory() / "n1/node.toml", "a") as settings:
        settings.write(f'http = "127.0.0.1:{http}"\nredis = "127.0.0.1:{redis}"\n')
    atoll("testnet restart n1")
    wait_for_gateways()
    token = atoll("serve token create slow")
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
        client = connections.enter_context(socket.create_connection(("127.0.0.1", port)))
        client.setblocking(False)
        clients.append((client, memoryview(request.encode())))
    deadline = time.monotonic() + 20
    while time.monotonic() < deadline:
        for index, (client, rest) in enumerate(clients):
            # The gateway may have stopped reading, or have closed the connection.
            with contextlib.suppress(OSError):
                clients[index] = (client, rest[client.send(rest[:131072]) :])
        load(written, f"during{len(written)}-", 100, 1000)


def native_clients():
    """Native clients read and write large values faster than the nodes can serve them."""
    atoll("bucket create load --kind register")
    arguments = "--for 10s --concurrency 1000 --connections 200 --value-bytes 500000 --keys 1000"
    atoll(f"bench run --bucket load --no-probes --no-preload --timeout 10s {arguments}")


def check_writes(written, spawn):
    export = spawn("atoll", "export", "--timeout", "30s", stdout=subprocess.PIPE)
    entries = (entry for entry in map(json.loads, export.stdout) if "key" in entry)
    stored = {
        it["key"]: hashlib.sha1(it["register"][0]["value"].encode()).digest() for it in entries
    }
    assert export.wait() == 0
    lost = [key for key, digest in written.items() if stored.get(key) != digest]
    assert not lost, f"{len(lost)} acknowledged writes are lost, among them {lost[0]}"


def peaks_mib():
    """Returns the peak resident size of each node, and resets it."""
    peaks = []
    for pid_file in sorted(cluster_directory().glob("n*/pid")):
        process = pathlib.Path("/proc") / pid_file.read_text().split()[0]
        peaks.append(int((process / "status").read_text().split("VmHWM:")[1].split()[0]) // 1024)
        (process / "clear_refs").write_text("5")
    return peaks


@pytest.fixture
def many_open_files(cleanup):
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    _, hard_limit = limits
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(hard_limit, 8192), hard_limit))
    cleanup.callback(resource.setrlimit, resource.RLIMIT_NOFILE, limits)


@pytest.mark.usefixtures("many_open_files")
def test_nodes_stay_within_the_memory_limit_and_lose_no_write(start_cluster, spawn, monkeypatch):
    monkeypatch.setenv("ATOLL_MEMORY_LIMIT", f"{LIMIT_MIB}MiB")
    start_cluster("--nodes 3 --partitions 64")
    written = {}
    peaks = {}

    bulk_load(written)
    peaks["bulk load"] = peaks_mib()
    range_delete()
    peaks["range delete"] = peaks_mib()
    atoll("testnet add")
    peaks["join"] = peaks_mib()
    with contextlib.ExitStack() as connections:
        slow_clients(written, connections)
    peaks["slow clients"] = peaks_mib()
    native_clients()
    peaks["native clients"] = peaks_mib()
    check_writes(written, spawn)
    peaks["export"] = peaks_mib()

    print(f"the peak of each node in MiB: {peaks}")
    assert max(map(max, peaks.values())) < LIMIT_MIB
