"""Tests the default database of two Redis gateways with failing nodes and a wrong clock."""

import collections
import functools
import socket
import threading
import time
import urllib.parse
from pathlib import Path

import pytest
import redis

from commands import TIMEOUT_S, atoll, until

pytestmark = pytest.mark.tools("libfaketime")

# Each workload increments the keys that start with its name by one.
WORKLOADS = {
    "incr": [["INCR", "incr"]],
    "eval": [["EVAL", "return redis.call('INCR', KEYS[1])", "1", "eval"]],
    "multi": [["MULTI"], ["INCR", "multi"], ["INCR", "multi:second"], ["EXEC"]],
}
FAULTS = [("kill", "start", node) for node in ["n1", "n2", "n3"]] + [("pause", "resume", "n1")]


@pytest.fixture
def gateways(start_cluster, start_gateway):
    """Two functions that connect to a gateway. The file `offset` shifts the second one's clock."""
    start_cluster("--nodes 3")
    token = atoll("serve token create ci")
    Path("offset").write_text("+600")
    wrong_clock = {
        "LD_PRELOAD": str(next(Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1"))),
        "FAKETIME_TIMESTAMP_FILE": str(Path("offset").absolute()),
        "FAKETIME_CACHE_DURATION": "1",
        "FAKETIME_DONT_FAKE_MONOTONIC": "1",
    }
    urls = [start_gateway("redis"), start_gateway("redis", env=wrong_clock)]
    return [functools.partial(Connection, urllib.parse.urlparse(url).port, token) for url in urls]


def test_no_command_fails_and_each_increment_counts_once_while_nodes_fail(gateways, cleanup):
    sums, errors, slowest = collections.defaultdict(list), [], [0]
    stop = threading.Event()
    cleanup.callback(stop.set)

    def count(name, client, own_sums):
        while not stop.is_set():
            started = time.monotonic()
            try:
                reply = client.pipeline(WORKLOADS[name])[-1]
                own_sums.append(reply[0] if name == "multi" else reply)
            except Exception as error:
                errors.append(f"{name}: {error}")
            slowest.append(max(slowest[-1], time.monotonic() - started))

    def wait_for_progress(event):
        goals = [(own, len(own) + 20) for own in sums.values()]
        until(f"progress {event}", lambda: errors or all(len(s) >= n for s, n in goals))
        assert not errors, f"{event}: {errors[:10]}"
        print(f"{event}: the slowest command took {max(slowest):.2f} s", flush=True)
        slowest[:] = [0]

    threads = [
        threading.Thread(target=count, args=(name, connect(), sums[name, index]), daemon=True)
        for name in WORKLOADS
        for index, connect in enumerate(gateways * 2)
    ]
    for thread in threads:
        thread.start()
    wait_for_progress("without faults")
    for fault, repair, node in FAULTS:
        for action in [fault, repair]:
            atoll("testnet", action, node)
            wait_for_progress(f"after {action} {node}")
        atoll.eventually("testnet status")
    stop.set()
    for thread in threads:
        thread.join()
    assert not errors, errors[:10]
    client = gateways[0]()
    for name in WORKLOADS:
        own_sums = [own for (workload, _), own in sums.items() if workload == name]
        acknowledged = sorted(number for own in own_sums for number in own)
        print(f"{name}: {[len(own) for own in own_sums]} increments per client")
        assert acknowledged == list(range(1, int(client.call("GET", name)) + 1)), name
    assert client.call("GET", "multi") == client.call("GET", "multi:second")


def test_wrong_or_jumping_clock_neither_expires_keys_early_nor_revives_them(gateways):
    connect_right, connect_wrong = gateways
    right, wrong = connect_right(), connect_wrong()
    for offset in ["+600", "+7200", "-600"]:
        Path("offset").write_text(offset)
        for writer, reader in [(right, wrong), (wrong, right)]:
            writer.call("SET", "lock", "ann", "EX", "300")
            writer.call("SET", "brief", "v", "PX", "1500")
            until("expiry", lambda reader=reader: reader.call("GET", "brief") is None)
            assert writer.pipeline([["PERSIST", "brief"], ["GET", "brief"]]) == [0, None], offset
            assert reader.call("SET", "lock", "ben", "NX") is None, offset
            assert 100 < reader.call("TTL", "lock") <= 300, offset


def test_expired_keys_disappear_although_no_client_reads_them(gateways):
    connect, _ = gateways
    sets = [["SET", f"expiry:{number}", "v", "PX", "1"] for number in range(300)]
    connect().pipeline([*sets, ["SET", "expiry:live", "v", "EX", "9999"]])
    listing = "keys --bucket redis --prefix expiry: -o plain"
    until("the expiry", lambda: atoll(listing) == "expiry:live", interval_s=1)


class Connection:
    """A RESP2 client that never resends a command."""

    def __init__(self, port, token):
        self.socket = socket.create_connection(("127.0.0.1", port), TIMEOUT_S)
        self.input = self.socket.makefile("rb")
        self.call("AUTH", token)

    def call(self, *command):
        return self.pipeline([command])[0]

    def pipeline(self, commands):
        lines = []
        for command in commands:
            lines += [f"*{len(command)}", *(f"${len(word)}\r\n{word}" for word in command)]
        self.socket.sendall("\r\n".join([*lines, ""]).encode())
        replies = [self.reply() for _ in commands]
        for reply in replies:
            if isinstance(reply, Exception):
                raise reply
        return replies

    def reply(self):
        line = self.input.readline().decode().strip()
        kind, text = line[0], line[1:]
        if kind == "$":
            return None if text == "-1" else self.input.readline().decode().strip()
        if kind == "*":
            return [self.reply() for _ in range(int(text))]
        return {"+": str, ":": int, "-": RuntimeError}[kind](text)


def test_connection_reads_its_collections_while_n_changes(start_cluster, start_gateway):
    start_cluster("--nodes 7 --replicas 5")
    atoll("bucket create large --kind map --sorted --index z --n 3 --timeout 20s")
    token = atoll("serve token create ci")
    url = start_gateway("redis", "--databases large").replace("://", f"://:{token}@")
    keys = [f"set{number}" for number in range(60)]
    atoll("testnet kill n7")  # The partitions that it would own keep their N.
    with redis.Redis.from_url(url, single_connection_client=True, socket_timeout=None) as client:
        for key in keys:
            client.sadd(key, "before")
        atoll.eventually("bucket alter large --n 5 --yes")
        until(
            "a finished partition", lambda: atoll.json("bucket list large")["altering"]["finished"]
        )
        for key in keys:
            client.sadd(key, "during")
            assert client.smembers(key) == {b"before", b"during"}
