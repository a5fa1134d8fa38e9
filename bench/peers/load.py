"""Repeats a put or a get with a Python client of etcd or Cassandra, like ../libraries/load.py.

Usage: load.py put|get IN-FLIGHT SECONDS

PEER is `etcd` or `cassandra`, and PEER_ADDRESSES lists its servers. The Go program writes the keys
first. etcd has no official Python client, and aetcd uses its gRPC interface with asyncio.
"""

import asyncio
import importlib
import itertools
import os
import random
import sys
import time
from collections.abc import Awaitable, Callable
from concurrent.futures import Future
from typing import Any

KEYS = 1000
WARMUP_S = 0.3
TIMEOUT_S = 20
VALUE = os.urandom(1024)

# Keeps one call in flight until a monotonic time, and returns the number of calls.
type Worker = Callable[[float], Awaitable[int]]


def any_key() -> str:
    return f"k{random.randrange(KEYS)}"


async def connect_etcd(addresses: list[list[str]], operation: str) -> Worker:
    aetcd = importlib.import_module("aetcd")
    clients = [aetcd.Client(host, int(port), timeout=TIMEOUT_S) for host, port in addresses]
    members = itertools.cycle(clients)

    async def work(end: float) -> int:
        client, calls = next(members), 0
        while time.monotonic() < end:
            key = any_key().encode()
            if await (client.put(key, VALUE) if operation == "put" else client.get(key)) is None:
                raise LookupError("a key has no value")
            calls += 1
        return calls

    return work


async def connect_cassandra(addresses: list[list[str]], operation: str) -> Worker:
    driver = importlib.import_module("cassandra.cluster")
    profile = driver.ExecutionProfile(
        consistency_level=driver.ConsistencyLevel.QUORUM,
        request_timeout=TIMEOUT_S,
        row_factory=driver.tuple_factory,
    )
    [(host, port), *_] = addresses
    profiles = {driver.EXEC_PROFILE_DEFAULT: profile}
    session = driver.Cluster([host], int(port), execution_profiles=profiles).connect("clients")
    is_put = operation == "put"
    statement = session.prepare(
        "INSERT INTO pairs (k, v) VALUES (?, ?)" if is_put else "SELECT v FROM pairs WHERE k = ?"
    )

    # The driver is fastest if its own thread starts each call from the callback of the last one.
    async def work(end: float) -> int:
        result, calls = Future[int](), itertools.count()

        def proceed(rows: Any) -> None:
            completed = next(calls)
            if rows == []:
                result.set_exception(LookupError("a key has no value"))
            elif time.monotonic() < end:
                values = (any_key(), VALUE) if is_put else (any_key(),)
                sent = session.execute_async(statement, values)
                sent.add_callbacks(proceed, result.set_exception)
            else:
                result.set_result(completed)

        proceed(None)
        return await asyncio.wrap_future(result)

    return work


async def main(operation: str, in_flight: str, seconds: str) -> None:
    connect = connect_cassandra if os.environ["PEER"] == "cassandra" else connect_etcd
    addresses = [address.split(":") for address in os.environ["PEER_ADDRESSES"].split(",")]
    work = await connect(addresses, operation)

    async def repeat(duration_s: float) -> int:
        end = time.monotonic() + duration_s
        return sum(await asyncio.gather(*(work(end) for _ in range(int(in_flight)))))

    await repeat(WARMUP_S)
    print("ready", flush=True)
    sys.stdin.readline()
    print(await repeat(int(seconds)), flush=True)
    sys.stdin.read()


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
