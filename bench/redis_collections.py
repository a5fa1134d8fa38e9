#!/usr/bin/env python3
"""Measures the CPU time of Redis commands on small and large collections in a `map` database.

Starts a private three-node testnet and a gateway, and prints Markdown tables of the CPU
microseconds per command, as medians of alternating rounds. Requires Linux and redis-benchmark.

Example: bench/redis_collections.py target/release/atoll
"""

import argparse
import contextlib
import os
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

sys.path.append(str(Path(__file__).parent / "../clients/gateway/compatibility"))
from validation import Connection

SMALL = 100
KEYS = 1000
# `#` is a random number below the size of the collection, so that writes keep the size constant.
SIZED_COMMANDS = [
    "SADD set:{} #", "SISMEMBER set:{} #", "SSCAN set:{} 0", "HSET hash:{} # v", "HGET hash:{} #",
    "ZRANGE zset:{} 0 9", "ZRANGEBYSCORE zset:{} 50 +inf LIMIT 0 10", "ZADD zset:{} # #",
]
SMALL_COMMANDS = [
    "SET string:# value", "GET string:#", "SADD tags:# member", "SISMEMBER tags:# member",
    "HGETALL record:#",
]


def main(cleanup):
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("atoll", help="path of the atoll executable")
    for name, default, meaning in [
        ("--elements", 1_000_000, "size of the large collections; 0 measures only small keys"),
        ("--commands", 10_000, "commands per round"),
        ("--rounds", 3, "rounds per measurement"),
        ("--base-port", 7681, "first port of the testnet"),
    ]:
        parser.add_argument(name, type=int, default=default, help=f"{meaning} [default: {default}]")
    parser.add_argument(
        "--bucket",
        metavar="OPTIONS",
        help="options of `atoll bucket create`, e.g. '--kind strong' [default: a map database]",
    )
    options = parser.parse_args()
    cluster = Cluster(cleanup, options)

    fields = [word for field in range(10) for word in (f"field{field}", "value")]
    for key in range(KEYS):
        cluster.call("HSET", f"record:{key:012}", *fields)
    print("| Command | Nodes | Gateway |\n|---|---|---|")
    for command in SMALL_COMMANDS:
        [(nodes, gateway)] = cluster.medians([(command, KEYS)])
        print(f"| `{command}` | {nodes:.0f} | {gateway:.0f} |", flush=True)
    if not options.elements:
        return

    sizes = [SMALL, options.elements]
    for size in sizes:
        cluster.fill(size)
    print(f"\n| Command | Nodes, {SMALL} | Nodes, {options.elements:,} | Ratio | Gateway |")
    print("|---|---|---|---|---|")
    for command in SIZED_COMMANDS:
        cases = [(command.format(size), size) for size in sizes]
        (small, _), (large, gateway) = cluster.medians(cases)
        costs = f"{small:.0f} | {large:.0f} | {large / small:.2f} | {gateway:.0f}"
        print(f"| `{command.replace(':{}', '')}` | {costs} |", flush=True)


class Cluster:
    def __init__(self, cleanup, options):
        self.options, atoll = options, options.atoll
        os.environ["ATOLL_HOME"] = home = cleanup.enter_context(tempfile.TemporaryDirectory())
        for name in ["ATOLL_CLUSTER", "ATOLL_TESTNET"]:
            os.environ.pop(name, None)
        cleanup.callback(run, atoll, "testnet", "down", "--all")
        run(atoll, "testnet", "up", "--nodes", "3", "--base-port", str(options.base_port))
        self.nodes = run("pgrep", "-f", f"atolld.*{home}").split()
        if options.bucket:
            run(atoll, "bucket", "create", "redis-large", *options.bucket.split())
        token = run(atoll, "serve", "token", "create", "bench", "--use", "timeout 30s")
        serve = [atoll, *"serve --redis 127.0.0.1:0 --databases redis-large -o plain".split()]
        self.gateway = cleanup.enter_context(subprocess.Popen(serve, stdout=subprocess.PIPE))
        cleanup.callback(self.gateway.terminate)
        port = int(self.gateway.stdout.readline().rsplit(b":", 1)[1])
        self.url = f"redis://bench:{token}@127.0.0.1:{port}"
        self.connection = Connection(("127.0.0.1", port), token)

    def call(self, *command):
        tag, reply = self.connection.call(*command)
        assert tag != "-", f"{command[0]}: {reply}"

    def fill(self, size):
        started = time.monotonic()
        for start in range(0, size, 1000):
            names = [f"{number:012}" for number in range(start, min(size, start + 1000))]
            self.call("SADD", f"set:{size}", *names)
            self.call("HSET", f"hash:{size}", *(word for name in names for word in (name, "v")))
            self.call("ZADD", f"zset:{size}", *(word for name in names for word in (name, name)))
            if (done := start + len(names)) % 50_000 == 0 or done == size:
                seconds = time.monotonic() - started
                print(f"loaded {done:,} of {size:,} elements in {seconds:.0f} s", file=sys.stderr)

    def medians(self, cases):
        """Returns the cost in the nodes and in the gateway for each command and range of `#`."""
        rounds = [[self.measure(*case) for case in cases] for _ in range(self.options.rounds)]
        return [[statistics.median(costs) for costs in zip(*case)] for case in zip(*rounds)]

    def measure(self, command, numbers):
        groups, count = [self.nodes, [self.gateway.pid]], self.options.commands
        before = [cpu_seconds(pids) for pids in groups]
        arguments = f"-q -c 16 -n {count} -r {numbers} {command}".replace("#", "__rand_int__")
        run("redis-benchmark", "-u", self.url, *arguments.split())
        return [(cpu_seconds(pids) - start) / count * 1e6 for pids, start in zip(groups, before)]


def cpu_seconds(pids):
    times = [Path(f"/proc/{pid}/stat").read_text().split()[13:15] for pid in pids]
    return sum(int(user) + int(system) for user, system in times) / os.sysconf("SC_CLK_TCK")


def run(*command):
    result = subprocess.run(command, capture_output=True, text=True)
    assert result.returncode == 0, f"{command[0]}: {result.stdout}{result.stderr}"
    return result.stdout.strip()


with contextlib.ExitStack() as stack:
    main(stack)
