"""Repeats one operation of the Python library, for bench/costs.py.

Usage: load.py OPERATION IN-FLIGHT SECONDS

The program warms up, prints a line and waits for one. It then runs the load, prints the number of
calls, and ends with its standard input. The programs for Go and TypeScript do the same.
"""

import asyncio
import os
import random
import sys
import time
from collections.abc import Awaitable, Callable

from atoll import AsyncAtoll

KEYS = 1000
PAGE = 100
WARMUP_S = 0.3

# The argument is a name that no other call in flight has.
type Operation = Callable[[str], Awaitable[object]]


def any_key() -> str:
    return f"k{random.randrange(KEYS)}"


def consecutive_keys() -> list[str]:
    first = random.randrange(KEYS - PAGE)
    return [f"k{number}" for number in range(first, first + PAGE)]


def operations(client: AsyncAtoll) -> dict[str, Operation]:
    value = os.urandom(1024)
    default = client.bucket("default")
    strong = client.bucket("strong")
    feed = client.bucket("feed")
    counter = client.bucket("counter")
    rows = client.bucket("rows")
    documents = client.bucket("documents")
    log = client.bucket("logs").log("orders")

    async def transact(own: str) -> None:
        async with strong.transaction() as transaction:
            for part in "abc":
                transaction.put(own + part, value)

    async def lock(own: str) -> None:
        async with strong.lock(own):
            pass

    async def list_keys(_: str) -> list[bytes]:
        return [key async for key in documents.keys(prefix="k")]

    return {
        "get": lambda _: default.get(any_key()),
        "get-many": lambda _: default.get_many(consecutive_keys()),
        "put": lambda _: default.put(any_key(), value),
        "put-many": lambda own: default.put_many({f"{own}-{it}": value for it in range(PAGE)}),
        "feed-put": lambda _: feed.put(any_key(), value),
        "increment": lambda _: counter.increment(any_key()),
        "strong-get": lambda _: strong.get(any_key()),
        "strong-put": lambda _: strong.put(any_key(), value),
        "transaction": transact,
        "lock": lock,
        "append": lambda _: log.append(value),
        "rows": lambda _: rows.range("page", limit=PAGE).page(),
        "changes": lambda _: anext(feed.changes(limit=PAGE)),
        "keys": list_keys,
        "find": lambda _: documents.find("name", any_key()).page(),
    }


async def repeat(operation: Operation, in_flight: int, seconds: float) -> int:
    end = time.monotonic() + seconds

    async def work(own: str) -> int:
        calls = 0
        while time.monotonic() < end:
            await operation(own)
            calls += 1
        return calls

    return sum(await asyncio.gather(*(work(f"w{number}") for number in range(in_flight))))


async def main(name: str, in_flight: str, seconds: str) -> None:
    async with AsyncAtoll.from_environment() as client:
        operation = operations(client)[name]
        await repeat(operation, int(in_flight), WARMUP_S)
        print("ready", flush=True)
        sys.stdin.readline()
        print(await repeat(operation, int(in_flight), int(seconds)), flush=True)
        sys.stdin.read()


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
