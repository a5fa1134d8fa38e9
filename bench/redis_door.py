#!/usr/bin/env python3
"""redis-benchmark on the Redis door and on a Redis with one replica, in turns. Prints the medians as rows for figures.md.

Usage: bench/redis_door.py DOOR-URL REDIS-PORT ROUNDS DOOR-PID NODE-PID...
"""

import os
import random
import selectors
import socket
import statistics
import subprocess
import sys
import time

DOOR, PORT, ROUNDS, *PIDS = sys.argv[1:]
CLIENTS = 50
WRITES = {"set": "SET key:{:012} " + "x" * 1024, "incr": "INCR counter:{:012}", "sadd": "SADD myset element:{:012}"}


def cpu_seconds():
    """Of the door, and of all nodes."""
    ticks = [sum(map(int, open(f"/proc/{pid}/stat").read().split()[13:15])) for pid in PIDS]
    return [part / os.sysconf("SC_CLK_TCK") for part in (ticks[0], sum(ticks[1:]))]


def benchmark(url, test, keys, depth, count):
    command = f"redis-benchmark -u {url} -t {test} -d 1024 -c {CLIENTS} -P {depth} -n {count} -r {keys} --csv"
    return float(subprocess.check_output(command.split(), text=True).splitlines()[1].split('"')[3])


def with_wait(test, keys, depth, count):
    """redis-benchmark cannot send WAIT, so this sends its commands with one WAIT 1 behind each pipeline."""
    lines = lambda: [WRITES[test].format(random.randrange(keys)) for _ in range(depth)] + ["WAIT 1 0", ""]
    pipelines = ["\r\n".join(lines()).encode() for _ in range(count // depth)]
    clients = [socket.create_connection(("127.0.0.1", PORT)) for _ in range(CLIENTS)]
    selector, missing, began = selectors.DefaultSelector(), dict.fromkeys(clients, depth + 1), time.monotonic()
    for client in clients:
        selector.register(client, selectors.EVENT_READ)
        client.sendall(pipelines.pop())
    while any(missing.values()):
        for (client, *_), _ in selector.select():
            missing[client] -= client.recv(4096).count(b"\n")
            if not missing[client] and pipelines:
                missing[client] = depth + 1
                client.sendall(pipelines.pop())
    return count / (time.monotonic() - began)


def one_round(test, keys, depth):
    count = 48_000 if test == "get" else 8_000
    before = cpu_seconds()
    rate = benchmark(DOOR, test, keys, depth, count)
    costs_us = [(after - before) / count * 1e6 for before, after in zip(before, cpu_seconds())]
    waited = [with_wait(test, keys, depth, count)] if test in WRITES else []
    return [rate, *costs_us, benchmark(f"redis://127.0.0.1:{PORT}", test, keys, depth, count), *waited]


for keys, tests in [(1, "set get incr sadd"), (5000, "set get incr")]:
    for test in tests.split():
        for depth in (1, 16):
            rounds = [one_round(test, keys, depth) for _ in range(int(ROUNDS))]
            medians = [f"{float(f'{statistics.median(column):.3g}'):,.0f}" for column in zip(*rounds)]
            print("|", " | ".join([test.upper(), f"{keys:,}", str(depth), *medians]), "|", flush=True)
