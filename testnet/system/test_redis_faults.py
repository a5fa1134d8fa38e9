#!/usr/bin/env python3
"""Tests the default database of two Redis gateways with failing nodes and a wrong clock.

Requires the Debian package libfaketime.

Usage: .ci/redis-faults PATH-TO-ATOLL [counters | clock | expiry]...
"""

import collections
import contextlib
import glob
import os
import socket
import subprocess
import sys
import tempfile
import threading
import time
from pathlib import Path

ATOLL = os.path.realpath(sys.argv[1])
BASE_PORT = os.environ.get("BASE_PORT", "7641")
TIMEOUT_SECONDS = 120

# Each workload increments the keys that start with its name by one.
WORKLOADS = {
    "incr": [["INCR", "incr"]],
    "eval": [["EVAL", "return redis.call('INCR', KEYS[1])", "1", "eval"]],
    "multi": [["MULTI"], ["INCR", "multi"], ["INCR", "multi:second"], ["EXEC"]],
}
FAULTS = [("kill", "start", node) for node in ["n1", "n2", "n3"]] + [("pause", "resume", "n1")]


def main(cleanup):
    os.environ["ATOLL_HOME"] = home = cleanup.enter_context(tempfile.TemporaryDirectory())
    for name in ["ATOLL_CLUSTER", "ATOLL_TESTNET"]:
        os.environ.pop(name, None)
    os.chdir(home)
    cleanup.callback(atoll, "testnet", "down", "--all")
    atoll("testnet", "up", "--nodes", "3", "--partitions", "16", "--base-port", BASE_PORT)
    token = atoll("serve", "token", "create", "ci")
    Path("offset").write_text("+600")
    wrong_clock = {
        "LD_PRELOAD": glob.glob("/usr/lib/*/faketime/libfaketimeMT.so.1")[0],
        "FAKETIME_TIMESTAMP_FILE": f"{home}/offset",
        "FAKETIME_CACHE_DURATION": "1",
        "FAKETIME_DONT_FAKE_MONOTONIC": "1",
    }
    gateways = [start_gateway(cleanup, token, extra) for extra in [{}, wrong_clock]]
    checks = {"counters": check_counters, "clock": check_clock, "expiry": check_expiry}
    for name in sys.argv[2:] or checks:
        checks[name](*gateways)
    print("redis-faults passed")


def check_counters(*gateways):
    """Every client makes progress, no command fails, and every increment counts once."""
    sums, errors, slowest = collections.defaultdict(list), [], [0]
    stop = threading.Event()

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
        until("a healthy cluster", lambda: succeeds("testnet", "status"))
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


def check_clock(connect_right, connect_wrong):
    """A gateway whose clock is ahead or jumps neither expires keys early nor revives them."""
    right, wrong = connect_right(), connect_wrong()
    for offset in ["+600", "+7200", "-600"]:
        Path("offset").write_text(offset)
        for writer, reader in [(right, wrong), (wrong, right)]:
            writer.call("SET", "lock", "ann", "EX", "300")
            writer.call("SET", "brief", "v", "PX", "1500")
            until("expiry", lambda: reader.call("GET", "brief") is None)
            assert writer.pipeline([["PERSIST", "brief"], ["GET", "brief"]]) == [0, None], offset
            assert reader.call("SET", "lock", "ben", "NX") is None, offset
            assert 100 < reader.call("TTL", "lock") <= 300, offset


def check_expiry(connect, _):
    """Expired keys disappear from the bucket although no client reads them."""
    sets = [["SET", f"expiry:{number}", "v", "PX", "1"] for number in range(300)]
    connect().pipeline([*sets, ["SET", "expiry:live", "v", "EX", "9999"]])
    listing = "keys --bucket redis --prefix expiry: -o plain".split()
    until("the expiry", lambda: atoll(*listing) == "expiry:live", interval=1)


class Connection:
    """A RESP2 client that never resends a command."""

    def __init__(self, port, token):
        self.socket = socket.create_connection(("127.0.0.1", port), TIMEOUT_SECONDS)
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


def start_gateway(cleanup, token, environment):
    """Starts a gateway and returns a function that connects to it."""
    command = [ATOLL, "serve", "--redis", "127.0.0.1:0", "-o", "plain"]
    process = subprocess.Popen(command, stdout=subprocess.PIPE, env=os.environ | environment)
    cleanup.enter_context(process)
    cleanup.callback(process.terminate)
    port = int(process.stdout.readline().rsplit(b":", 1)[1])
    return lambda: Connection(port, token)


def until(description, condition, interval=0.05):
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while not condition():
        assert time.monotonic() < deadline, f"timed out waiting for {description}"
        time.sleep(interval)


def succeeds(*arguments):
    return subprocess.run([ATOLL, *arguments], capture_output=True).returncode == 0


def atoll(*arguments):
    result = subprocess.run([ATOLL, *arguments], capture_output=True, text=True, timeout=120)
    assert result.returncode == 0, f"atoll {arguments}: {result.stdout}{result.stderr}"
    return result.stdout.strip()


with contextlib.ExitStack() as stack:
    main(stack)
