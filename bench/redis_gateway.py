#!/usr/bin/env python3
"""Compares the Redis gateway with a Redis server that has one replica, using redis-benchmark.

Usage: bench/redis_gateway.py GATEWAY-URL REDIS-PORT ROUNDS GATEWAY-PID NODE-PID...

Prints Markdown table rows with these columns, as medians over the rounds: command, keys, pipeline
depth, gateway ops/s, gateway and node CPU microseconds per operation, Redis ops/s, and Redis ops/s
with WAIT 1.
"""

import os
import random
import selectors
import socket
import statistics
import subprocess
import sys
import time

GATEWAY_URL, PORT, ROUNDS, *PIDS = sys.argv[1:]
CLIENTS = 50
WRITES = {
    "set": "SET key:{:012} " + "x" * 1024,
    "incr": "INCR counter:{:012}",
    "sadd": "SADD myset element:{:012}",
}


def cpu_seconds():
    """Returns the CPU time of the gateway and the total CPU time of the nodes."""
    ticks = [sum(map(int, open(f"/proc/{pid}/stat").read().split()[13:15])) for pid in PIDS]
    return [part / os.sysconf("SC_CLK_TCK") for part in (ticks[0], sum(ticks[1:]))]


def benchmark(url, test, keys, depth, count):
    options = f"-t {test} -d 1024 -c {CLIENTS} -P {depth} -n {count} -r {keys} --csv".split()
    output = subprocess.check_output(["redis-benchmark", "-u", url, *options], text=True)
    return float(output.splitlines()[1].split('"')[3])


def with_wait(test, keys, depth, count):
    """Measures Redis with a WAIT 1 after each pipeline, which redis-benchmark cannot send."""

    def pipeline():
        commands = [WRITES[test].format(random.randrange(keys)) for _ in range(depth)]
        return "\r\n".join([*commands, "WAIT 1 0", ""]).encode()

    pipelines = [pipeline() for _ in range(count // depth)]
    clients = [socket.create_connection(("127.0.0.1", PORT)) for _ in range(CLIENTS)]
    selector = selectors.DefaultSelector()
    pending = dict.fromkeys(clients, depth + 1)
    started = time.monotonic()
    for client in clients:
        selector.register(client, selectors.EVENT_READ)
        client.sendall(pipelines.pop())
    while any(pending.values()):
        for (client, *_), _ in selector.select():
            pending[client] -= client.recv(4096).count(b"\n")
            if not pending[client] and pipelines:
                pending[client] = depth + 1
                client.sendall(pipelines.pop())
    return count / (time.monotonic() - started)


def run_round(test, keys, depth):
    count = 48_000 if test == "get" else 8_000
    before = cpu_seconds()
    rate = benchmark(GATEWAY_URL, test, keys, depth, count)
    costs_us = [(after - before) / count * 1e6 for before, after in zip(before, cpu_seconds())]
    wait_rate = [with_wait(test, keys, depth, count)] if test in WRITES else []
    redis_rate = benchmark(f"redis://127.0.0.1:{PORT}", test, keys, depth, count)
    return [rate, *costs_us, redis_rate, *wait_rate]


for keys, tests in [(1, "set get incr sadd"), (5000, "set get incr")]:
    for test in tests.split():
        for depth in (1, 16):
            rounds = [run_round(test, keys, depth) for _ in range(int(ROUNDS))]
            medians = [float(f"{statistics.median(column):.3g}") for column in zip(*rounds)]
            row = [test.upper(), f"{keys:,}", str(depth), *(f"{value:,.0f}" for value in medians)]
            print("|", " | ".join(row), "|", flush=True)
