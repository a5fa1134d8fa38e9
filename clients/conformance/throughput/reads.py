"""Prints the reads per second of the key "k" in 16 tasks. The argument `bare` selects httpx."""

import asyncio
import os
import sys

import httpx
from atoll import AsyncAtoll


async def main():
    headers = {"Authorization": f"Bearer {os.environ['ATOLL_TOKEN']}", "Accept": "application/json"}
    bare, reads = httpx.AsyncClient(base_url=os.environ["ATOLL_HTTP"], headers=headers), 0
    bucket = AsyncAtoll.from_environment().bucket("default")

    async def repeat():
        nonlocal reads
        while True:
            if sys.argv[1:] == ["bare"]:
                (await bare.get("/v1/buckets/default/keys/k")).raise_for_status().json()
            else:
                await bucket.get("k")
            reads += 1

    tasks = [asyncio.create_task(repeat()) for _ in range(16)]
    await asyncio.sleep(1)
    reads = 0
    await asyncio.sleep(3)
    print(reads // 3, flush=True)
    os._exit(any(task.done() for task in tasks))


asyncio.run(main())
