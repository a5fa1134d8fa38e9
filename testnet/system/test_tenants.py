"""Runs a light tenant beside heavy ones on real processes, and lets thousands of clients connect.

With `-s`, the tests print the latencies, the times and the memory that they have measured.
"""

import asyncio
import base64
import contextlib
import itertools
import json
import os
import pathlib
import resource
import socket
import time
from http.client import HTTPConnection
from urllib.parse import urlsplit

import pytest

from commands import atoll, cluster_directory

SECONDS = 6
SCRIPT = "for i = 1, 50 do redis.call('GET', KEYS[1]) end"


@pytest.fixture(autouse=True)
def many_open_files(cleanup):
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(limits[1], 16384), limits[1]))
    cleanup.callback(resource.setrlimit, resource.RLIMIT_NOFILE, limits)


def load(bucket, count, size, prefix="k"):
    def line(number):
        padding = base64.b64encode(os.urandom(size * 3 // 4)).decode()
        return f"{prefix}{number}\t{json.dumps({'v': 'x', 'padding': padding})}\n"

    atoll(f"mput - --bucket {bucket} --timeout 30s", input="".join(map(line, range(count))))


def wrk(url, token, connections, *options):
    header = f"Authorization: Bearer {token}"
    return ["wrk", "-t1", f"-c{connections}", "-d1h", "-H", header, *options, url]


class LightTenant:
    """Writes and reads one key at a time, about 100 times per second."""

    def __init__(self, url):
        self.address = urlsplit(url).netloc
        self.headers = {"Authorization": f"Bearer {atoll('serve token create light')}"}
        self.numbers = itertools.count()
        self.acknowledged = []
        self.failures = []

    def run(self, neighbor):
        """Records the failures beside a neighbor, and prints the latency."""
        failures, latencies = [], []
        deadline = time.monotonic() + SECONDS
        with contextlib.closing(HTTPConnection(self.address)) as connection:
            while time.monotonic() < deadline:
                key = f"light{next(self.numbers)}"
                for method, body in ("PUT", key), ("GET", None):
                    started = time.monotonic()
                    path = f"/v1/buckets/default/keys/{key}"
                    connection.request(method, path, body, self.headers)
                    response = connection.getresponse()
                    content = response.read().decode()
                    latencies.append(time.monotonic() - started)
                    if response.status != 200 or (method == "GET" and content != key):
                        failures.append(f"{method}: {content}")
                    elif method == "PUT":
                        self.acknowledged.append(key)
                time.sleep(0.01)
        self.failures += [f"{neighbor}: {failure}" for failure in failures]
        p50, p99 = (1000 * sorted(latencies)[len(latencies) * share // 100] for share in (50, 99))
        print(f"{neighbor:20} p50 {p50:5.1f} ms, p99 {p99:5.1f} ms, {len(failures)} failures")


def create_data():
    atoll("bucket create docs --kind lww --add-index v=/v --feed")
    load("docs", 5000, 100)
    atoll("bucket create large --kind register")
    load("large", 4, 1_000_000)
    atoll("bucket create rows --kind lww --sorted")
    atoll("batch k - --bucket rows", input="".join(f"put {row:04} v\n" for row in range(1000)))
    atoll("bucket create watched --kind strong")
    pathlib.Path("put.lua").write_text('wrk.method = "PUT"\nwrk.body = string.rep("v", 1000000)\n')


def neighbors(http, redis, token):
    """Returns the command of each kind of heavy tenant."""
    url = f"{http}/v1/buckets"
    port = urlsplit(redis).port
    redis_benchmark = ["redis-benchmark", "-p", port, "-a", token, "-l", "-q", "-r", 10_000]

    def native(options):
        return atoll.command(f"bench run --for 1h --no-probes {options}")

    return {
        "HTTP gets": wrk(f"{url}/docs/keys/k1", token, 1000),
        "HTTP queries": wrk(f"{url}/docs/indexes/v?limit=1000&keys-only", token, 256),
        "HTTP listings": wrk(f"{url}/docs/keys?limit=1000", token, 256),
        "HTTP ranges": wrk(f"{url}/rows/rows/k?limit=1000", token, 256),
        "HTTP feed pages": wrk(f"{url}/docs/changes?limit=1000", token, 256),
        "HTTP large gets": wrk(f"{url}/large/keys/k1", token, 256),
        "HTTP large puts": wrk(f"{url}/large/keys/k2", token, 64, "-s", "put.lua"),
        "HTTP watches": wrk(f"{url}/watched/watch/k", token, 2000),
        "Redis pipelines": [*redis_benchmark, "-c", 50, "-P", 1000, "-t", "set"],
        "Redis scripts": [*redis_benchmark, "-c", 200, "EVAL", SCRIPT, 1, "k__rand_int__"],
        "native puts": native("-c 2000 --read-ratio 0 --no-preload"),
        "native large values": native("-c 200 --value-bytes 500000 --keys 200 --no-preload"),
        "native transactions": native("-c 500 --workload transfers --keys 100"),
    }


@contextlib.contextmanager
def slow_readers(url, token):
    """Requests large values on many connections, and reads none of them."""
    address = urlsplit(url)
    request = (
        "GET /v1/buckets/large/keys/k1 HTTP/1.1\r\nHost: localhost\r\n"
        f"Authorization: Bearer {token}\r\n\r\n"
    )
    with contextlib.ExitStack() as connections:
        for _ in range(500):
            client = socket.create_connection((address.hostname, address.port))
            connections.enter_context(client).sendall(20 * request.encode())
        yield


def count_down_messages():
    logs = [atoll(f"testnet logs n{number}") for number in (1, 2, 3)]
    assert all("peer is up" in log for log in logs)
    return sum(log.count("peer is down") for log in logs)


@pytest.mark.tools("wrk", "redis-cli")
def test_light_tenant_is_served_beside_every_neighbor(start_cluster, start_gateway, spawn):
    cluster = start_cluster("--nodes 3")
    create_data()
    light = LightTenant(cluster.url)
    token = atoll("serve token create heavy")
    down_at_start = count_down_messages()
    light.run("no neighbor")
    for name, command in neighbors(cluster.url, start_gateway("redis"), token).items():
        neighbor = spawn(*command, log="neighbors.log")
        time.sleep(2)
        light.run(name)
        assert neighbor.poll() is None, f"{name} has ended; see neighbors.log"
        neighbor.kill()
        time.sleep(2)
    with slow_readers(cluster.url, token):
        light.run("HTTP slow readers")

    assert light.failures == []
    assert count_down_messages() == down_at_start
    assert set(atoll("keys --all --prefix light").split()) >= set(light.acknowledged)
    tenants = {row["tenant"] for row in atoll.json("top")["tenants"]}
    assert {"token:light", "token:heavy"} <= tenants


@pytest.mark.tools("wrk")
@pytest.mark.parametrize("kind", ["lww", "strong"])
def test_reads_of_mixed_sizes_stay_within_the_memory_limit(kind, start_cluster, spawn, monkeypatch):
    monkeypatch.setenv("ATOLL_MEMORY_LIMIT", "192MiB")
    cluster = start_cluster("--nodes 4")
    atoll(f"bucket create files --kind {kind} --add-index v=/v --feed")
    load("files", 300, 100, prefix="a")
    load("files", 150, 900_000)
    atoll("testnet restart --all")
    atoll.eventually("status")
    token = atoll("serve token create reader")
    url = f"{cluster.url}/v1/buckets/files"
    keys = "".join(f"a{n} k{n} " for n in range(150))
    pathlib.Path("get.lua").write_text(
        "request = function()\n"
        '  local key = (math.random() < 0.9 and "/a" or "/k") .. math.random(0, 149)\n'
        "  return wrk.format(nil, wrk.path .. key)\n"
        "end\n"
    )
    spawn(*wrk(f"{url}/keys", token, 256, "-s", "get.lua"), log="wrk.log")
    spawn(*wrk(f"{url}/changes", token, 16), log="wrk.log")
    lines = ["find v --eq x --all --keys-only", "find v --eq x --all", "mget " + 3 * keys]
    options = "--bucket files --via n1 --timeout 60s"
    readers = [spawn(*atoll.command(f"{line} {options}"), log=os.devnull) for line in 3 * lines]
    assert [reader.wait() for reader in readers] == [0] * len(readers)

    peaks = []
    for pid_file in sorted(cluster_directory().glob("n*/pid")):
        status = pathlib.Path("/proc", pid_file.read_text().split()[0], "status").read_text()
        peaks.append(int(status.split("VmHWM:")[1].split()[0]) // 1024)
    print(f"the peak of each node in MiB: {peaks}")
    assert max(peaks) <= 192


def test_all_clients_of_a_storm_are_served_on_their_first_connection(start_cluster):
    cluster = start_cluster("--nodes 3")
    atoll("put a 1")
    address, clients = urlsplit(cluster.url), 8000
    request = (
        "GET /v1/buckets/default/keys/a HTTP/1.1\r\nHost: localhost\r\n"
        f"Authorization: Bearer {cluster.token}\r\n\r\n"
    )

    async def storm():
        connect = (asyncio.open_connection(address.hostname, address.port) for _ in range(clients))
        connections = await asyncio.gather(*connect)
        for _, writer in connections:
            writer.write(request.encode())
        statuses = [await reader.readline() for reader, _ in connections]
        for _, writer in connections:
            writer.close()
        return statuses

    started = time.monotonic()
    statuses = asyncio.run(storm())
    print(f"{clients} clients were served in {time.monotonic() - started:.1f} s")
    assert statuses.count(b"HTTP/1.1 200 OK\r\n") == clients
