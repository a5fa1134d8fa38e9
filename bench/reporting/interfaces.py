"""Measures the cost of one feature through one interface.

Each interface has servers of its own, so that it is not charged for the leftovers of another.
"""

import json
import os
import random
import shutil
import string
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from threading import Event
from typing import Literal

from . import programs
from .meter import Meter, Usage
from .processes import BenchError, Word, Workspace, finish, run, start, stop
from .runs import Run
from .stores import REQUEST_TIMEOUT, GatewayServer, Redis, Testnet
from .workloads import Workload

type Language = Literal["Python", "Go", "TypeScript"]

VALUE_BYTES = 1024
KEYS = 1000
WARMUP_S = 0.3
# The time for the preload is estimated, and is doubled after each attempt that it was too short.
PRELOAD_KEYS_PER_S = 3000
PRELOAD_KEYS_PER_S_AND_WORKER = 300
CONNECT_S = 0.5
ATTEMPTS = 4
# The window of the meter ends this much before the load, whose cleanup it must not include.
END_MARGIN_S = 0.05


@dataclass(frozen=True)
class Settings:
    atoll: Path
    seconds: int
    is_gateway_embedded: bool = False


@dataclass(frozen=True)
class Cost:
    """The usage per operation, and the number of operations from which it was computed."""

    usage: Usage
    operations: float
    failed: int = 0

    def per_key(self, keys: int) -> Cost:
        return Cost(self.usage / keys, self.operations * keys, self.failed)


def random_text(length: int = VALUE_BYTES) -> str:
    """Returns text that LZ4 cannot shorten."""
    return "".join(random.choices(string.ascii_letters + string.digits, k=length))


class Servers:
    """The servers of an interface. A subclass starts them."""

    meter: Meter
    environment: dict[str, str]
    """The variables with which a client finds them."""

    def __init__(self, workspace: Workspace, settings: Settings) -> None:
        self.workspace = workspace
        self.settings = settings

    def bench(self, target: str, load: Workload | str, in_flight: int) -> Cost:
        """Measures `atoll bench run` with a workload file, or with options for the workload."""
        if isinstance(load, str):
            options: list[Word] = [*load.split(), "--keys", KEYS]
        else:
            options = ["--workload", load.write(self.workspace)]
        options += ["--target", target, "--concurrency", in_flight]
        keys = KEYS if isinstance(load, str) else load.keys
        keys_per_s = min(PRELOAD_KEYS_PER_S, PRELOAD_KEYS_PER_S_AND_WORKER * in_flight)
        preparation_s = CONNECT_S + keys / keys_per_s
        for _ in range(ATTEMPTS - 1):
            with suppress(BenchError):
                return self.bench_after(preparation_s, options)
            preparation_s *= 2
        return self.bench_after(preparation_s, options)

    def bench_after(self, preparation_s: float, options: list[Word]) -> Cost:
        """Fixes the start of the measurement, so that the meter can exclude the preload."""
        seconds = self.settings.seconds
        begin = time.time() + preparation_s + WARMUP_S
        process = start(
            *[self.settings.atoll, "bench", "run", "-o", "json", "--no-probes", *options],
            *["--timeout", REQUEST_TIMEOUT, "--warmup", f"{WARMUP_S * 1000:.0f}ms"],
            *["--start-at", f"{datetime.fromtimestamp(begin, UTC):%Y-%m-%dT%H:%M:%S.%fZ}"],
            *["--for", f"{seconds}s"],
            environment=self.environment,
        )

        def read_at(instant: float) -> tuple[float, Usage]:
            time.sleep(max(0, instant - time.time()))
            return time.monotonic(), self.meter.read(process.pid)

        self.workspace.callback(stop, process)
        first_at, first = read_at(begin)
        last_at, last = read_at(begin + seconds - END_MARGIN_S)
        result = Run(json.loads(finish(process)))
        operations = result.per_s * (last_at - first_at)
        return Cost((last - first) / operations, round(operations), result.failed)

    def command(self, operations: int, action: Callable[[], object]) -> Cost:
        """Measures commands from their start to their end."""
        before = self.meter.read_when_idle()
        action()
        return Cost((self.meter.read_when_idle() - before) / operations, operations)


class Cluster(Servers):
    """Three nodes of one thread each."""

    def __init__(self, workspace: Workspace, settings: Settings) -> None:
        super().__init__(workspace, settings)
        self.testnet = Testnet(workspace, settings.atoll)
        self.environment = dict(self.testnet.environment)
        nodes = self.testnet.nodes
        self.meter = Meter([node.pid for node in nodes], None, [node.address for node in nodes])

    def create_bucket(self, name: str, kind: str) -> None:
        self.testnet.atoll(f"bucket create {name} --timeout {REQUEST_TIMEOUT} --kind {kind}")

    def fill(self, bucket: str, keys: list[str], value: Callable[[str], str]) -> None:
        lines = "".join(f"{key}\t{value(key)}\n" for key in keys)
        self.testnet.atoll(f"mput - --blind --bucket {bucket}", stdin=lines)

    @contextmanager
    def evicting(self) -> Iterator[None]:
        """Keeps the files of these nodes out of the page cache."""
        is_done = Event()

        def evict() -> None:
            while not is_done.wait(0.1):
                for path in self.testnet.directory.glob("n*/data/store/*"):
                    with suppress(FileNotFoundError, IsADirectoryError), path.open("rb") as file:
                        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)

        with ThreadPoolExecutor(1) as background:
            evicted = background.submit(evict)
            try:
                yield
            finally:
                is_done.set()
        evicted.result()

    def native(self, load: Workload | str, in_flight: int, is_cached: bool) -> Cost:
        with nullcontext() if is_cached else self.evicting():
            return self.bench("atoll", load, in_flight)


class Gateway(Cluster):
    """A cluster with an HTTP and a Redis gateway, whose databases are strong and `map`."""

    def __init__(self, workspace: Workspace, settings: Settings) -> None:
        super().__init__(workspace, settings)
        is_embedded = settings.is_gateway_embedded
        gateway = GatewayServer(workspace, self.testnet, is_embedded=is_embedded)
        self.http_url, self.redis_port = gateway.http_url, gateway.redis_port
        nodes = list(self.meter.nodes)
        if is_embedded:
            nodes[0] = gateway.pid
        self.meter = Meter(nodes, gateway.pid, self.meter.metrics_addresses)
        self.environment |= {
            "ATOLL_HTTP": self.http_url,
            "ATOLL_TOKEN": gateway.token,
            "REDISCLI_AUTH": gateway.token,
        }


class RedisDatabase:
    """A database of Atoll's Redis gateway, or of a real Redis."""

    def __init__(self, servers: Servers, port: int, number: int) -> None:
        self.servers = servers
        self.port = port
        self.number = number

    def bench(self, load: Workload | str, in_flight: int) -> Cost:
        target = f"redis://127.0.0.1:{self.port}/{self.number}?connections=1"
        return self.servers.bench(target, load, in_flight)

    def command(self, words: str, count: int) -> Cost:
        """Measures `redis-benchmark` with 64 connections. `#` is a random number."""
        count *= self.servers.settings.seconds
        options: list[Word] = ["-h", "127.0.0.1", "-p", self.port, "--dbnum", self.number]
        if token := self.servers.environment.get("REDISCLI_AUTH"):
            options += ["-a", token]
        options += ["-q", "-c", 64, "-r", KEYS, "-n", count]
        options += words.replace("#", "__rand_int__").replace("VALUE", random_text()).split()
        benchmark = programs.redis("redis-benchmark")
        return self.servers.command(count, lambda: run(benchmark, *options))


class RealRedis(Servers):
    """A primary that syncs every write and waits for neither of its two replicas."""

    def __init__(self, workspace: Workspace, settings: Settings) -> None:
        super().__init__(workspace, settings)
        redis = Redis(workspace, replica_fsync="everysec")
        self.port = redis.port
        self.meter = Meter([server.process.pid for server in redis.servers])
        self.environment = {}


def build_library_program(
    workspace: Workspace, language: Language, environment: dict[str, str]
) -> list[Word]:
    """Returns the command that runs the program of a language, and adds its variables."""
    sources = programs.BENCH / "libraries"
    directory = workspace.new_directory(language)
    match language:
        case "Python":
            environment["PYTHONPATH"] = str(programs.CLIENTS / "python")
            return [programs.python_with_client_dependencies(), sources / "load.py"]
        case "Go":
            run("go", "build", "-o", directory / "load", ".", directory=sources / "go")
            return [directory / "load"]
        case "TypeScript":
            library = programs.CLIENTS / "typescript"
            run("npm", "run", "prepare", directory=library)
            (directory / "node_modules").mkdir()
            (directory / "node_modules/atoll").symlink_to(library)
            return ["node", shutil.copy(sources / "load.mts", directory)]


class Library(Gateway):
    """A gateway with the buckets that the programs in bench/libraries expect."""

    def __init__(self, workspace: Workspace, settings: Settings, language: Language) -> None:
        super().__init__(workspace, settings)
        self.program = build_library_program(workspace, language, self.environment)
        for name, kind in {
            "counter": "counter",
            "strong": "strong",
            "rows": "lww --sorted",
            "logs": "strong --sorted",
            "feed": "register --feed",
            "documents": "lww --add-index name=/name",
        }.items():
            self.create_bucket(name, kind)
        keys = [f"k{number}" for number in range(KEYS)]
        value = random_text()
        for bucket in ["default", "strong", "feed"]:
            self.fill(bucket, keys, lambda _: value)
        self.fill("documents", keys, lambda key: json.dumps({"name": key, "text": value}))
        self.fill("rows", [f"page\t{row:03}" for row in range(100)], lambda _: value[:100])

    def call(self, operation: str, in_flight: int) -> Cost:
        """Measures an operation of the program, whose protocol load.py describes."""
        arguments: list[Word] = [operation, in_flight, self.settings.seconds]
        process = start(*self.program, *arguments, environment=self.environment)
        self.workspace.callback(stop, process)
        assert process.stdin
        assert process.stdout
        if process.stdout.readline():
            before = self.meter.read_when_idle(process.pid)
            print(file=process.stdin, flush=True)
            if count := process.stdout.readline():
                used = self.meter.read_when_idle(process.pid) - before
                finish(process)
                return Cost(used / int(count), int(count))
        finish(process)
        raise BenchError(f"{self.program[-1]} ended without a result")
