"""Starts three local processes each of Atoll, Cassandra, etcd and Redis."""

import json
import urllib.request
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from . import programs
from .processes import Server, Word, Workspace, announce, free_ports, run

PROCESSES = 3
REQUEST_TIMEOUT = "20s"
TESTNET_BASE_PORT = 17501
ETCD_QUOTA_BYTES = 8 << 30


def fetch(url: str, headers: Mapping[str, str] | None = None) -> str:
    """Returns a page of a local server, whatever proxy the user has configured."""
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener.open(urllib.request.Request(url, headers=dict(headers or {})), timeout=20) as page:
        return str(page.read().decode())


@dataclass(frozen=True)
class Node:
    pid: int
    address: str


class Testnet:
    """Atoll's nodes, with a state directory of their own."""

    def __init__(
        self,
        workspace: Workspace,
        atoll: Path,
        threads: int = 1,
        layout: str = f"--nodes {PROCESSES}",
    ) -> None:
        self.executable = atoll
        home = workspace.new_directory("atoll")
        self.environment = {"ATOLL_HOME": str(home), "ATOLL_THREADS": str(threads)}
        workspace.callback(self.atoll, "testnet down --all")
        options = f"{layout} --base-port {TESTNET_BASE_PORT} -o json"
        started = json.loads(self.atoll(f"testnet up {options}"))
        self.directory = Path(started["directory"])
        self.nodes = [Node(node["pid"], node["address"]) for node in started["nodes"]]
        self.url = f"atoll?cluster={started['profile']}"

    def atoll(self, words: str, *more: Word, stdin: str = "") -> str:
        return run(
            self.executable, *words.split(), *more, stdin=stdin, environment=self.environment
        )


class GatewayServer:
    """An HTTP and a Redis gateway of a testnet, whose databases are strong and `map`."""

    def __init__(
        self, workspace: Workspace, testnet: Testnet, *, is_embedded: bool = False
    ) -> None:
        self.token = testnet.atoll(
            "serve token create bench --allow manage --use", f"timeout {REQUEST_TIMEOUT}"
        )
        http_port, self.redis_port = free_ports(2)
        self.http_url = f"http://127.0.0.1:{http_port}"
        variables = testnet.environment | {
            "ATOLL_HTTP": f"127.0.0.1:{http_port}",
            "ATOLL_REDIS": f"127.0.0.1:{self.redis_port}",
            "ATOLL_REDIS_DATABASES": "redis,redis-large",
            "ATOLL_GATEWAY_ADVERTISE": "off",
        }
        command: list[Word] = [testnet.executable, "serve"]
        if is_embedded:
            testnet.atoll("testnet stop n1")
            config = testnet.directory / "n1/node.toml"
            command = [testnet.executable.with_name("atolld"), "run", "--config", config]
        server = workspace.serve("gateway", *command, environment=variables)
        self.pid = server.process.pid
        login = {"Authorization": f"Bearer {self.token}"}
        server.wait_until(lambda: fetch(f"{self.http_url}/v1/buckets/redis-large", login))


class Redis:
    """A primary that syncs every write, and its replicas."""

    def __init__(self, workspace: Workspace, replica_fsync: Literal["always", "everysec"]) -> None:
        self.port, *replica_ports = free_ports(PROCESSES)
        self.url = f"redis://127.0.0.1:{self.port}"
        self.replica = f"127.0.0.1:{replica_ports[0]}"

        def serve(port: int, options: str) -> Server:
            options += f" --bind 127.0.0.1 --port {port} --appendonly yes"
            options += " --repl-diskless-sync-delay 0"
            program = programs.redis("redis-server")
            return workspace.serve("redis", program, "--save", "", *options.split())

        self.servers = [serve(self.port, "--appendfsync always")]
        for port in replica_ports:
            options = f"--appendfsync {replica_fsync} --replicaof 127.0.0.1 {self.port}"
            self.servers.append(serve(port, options))
        self.servers[0].wait_until(self.has_replicas)

    def has_replicas(self) -> bool:
        status = run(programs.redis("redis-cli"), "-p", self.port, "info", "replication")
        return status.count("state=online") == PROCESSES - 1


def start_etcd(workspace: Workspace) -> str:
    """Returns the URL of a new etcd cluster, whose clients use all members."""
    addresses = [f"127.0.0.1:{port}" for port in free_ports(2 * PROCESSES)]
    clients = addresses[:PROCESSES]
    peers = addresses[PROCESSES:]
    members = ",".join(f"e{number}=http://{peer}" for number, peer in enumerate(peers))

    def serve(number: int) -> Server:
        return workspace.serve(
            "etcd",
            programs.etcd(),
            f"--name=e{number}",
            "--data-dir=data",
            f"--quota-backend-bytes={ETCD_QUOTA_BYTES}",
            f"--listen-client-urls=http://{clients[number]}",
            f"--advertise-client-urls=http://{clients[number]}",
            f"--listen-peer-urls=http://{peers[number]}",
            f"--initial-advertise-peer-urls=http://{peers[number]}",
            f"--initial-cluster={members}",
        )

    servers = [serve(number) for number in range(PROCESSES)]
    servers[0].wait_until(lambda: all(fetch(f"http://{client}/readyz") for client in clients))
    return f"etcd://{clients[0]}?members={','.join(clients[1:])}"


def start_cassandra(workspace: Workspace) -> str:
    """Returns the URL of a new Cassandra cluster. Its nodes differ in their loopback addresses."""
    files = programs.BENCH / "cassandra"
    jars = programs.cassandra_jars()
    jemalloc = programs.jemalloc()
    hosts = [f"127.0.0.{number + 1}" for number in range(PROCESSES)]
    storage_port, client_port = free_ports(2)
    seeds = {
        "class_name": "org.apache.cassandra.locator.SimpleSeedProvider",
        "parameters": [{"seeds": ",".join(hosts)}],
    }

    def serve(host: str) -> Server:
        addresses = {
            "listen_address": host,
            "rpc_address": host,
            "storage_port": storage_port,
            "native_transport_port": client_port,
            "seed_provider": [seeds],
        }
        lines = [f"{name}: {json.dumps(value)}\n" for name, value in addresses.items()]
        settings = workspace.new_directory("settings") / "cassandra.yaml"
        settings.write_text((files / "cassandra.yaml").read_text() + "".join(lines))
        return workspace.serve(
            "cassandra",
            programs.java_17(),
            f"@{files / 'jvm.options'}",
            f"-javaagent:{next(jars.glob('jamm-*.jar'))}",
            f"-Dcassandra.config={settings.as_uri()}",
            f"-Dlogback.configurationFile={files / 'logback.xml'}",
            f"-Dcassandra.libjemalloc={jemalloc}",
            "-Dcassandra.storagedir=.",
            "-Dcassandra-foreground=yes",
            f"--class-path={jars}/*",
            "org.apache.cassandra.service.CassandraDaemon",
            environment={"LD_PRELOAD": str(jemalloc)},
        )

    def await_start(server: Server) -> None:
        server.wait_until(lambda: "Startup complete" in server.output())

    for server in [serve(host) for host in hosts]:
        await_start(server)
    return f"cql://{hosts[0]}:{client_port}"


def with_parameters(url: str, parameters: str) -> str:
    return f"{url}{'&' if '?' in url else '?'}{parameters}"


@dataclass(frozen=True)
class Store:
    """A configuration of a store, and its target for `atoll-peers bench run`."""

    label: str
    url: str

    def is_atoll(self) -> bool:
        return self.label.startswith("Atoll")


class Stores:
    """All stores, in the configurations that are compared."""

    def __init__(self, workspace: Workspace, atoll: Path) -> None:
        announce("starting Cassandra, etcd, Redis and Atoll")
        cassandra = start_cassandra(workspace)
        etcd = start_etcd(workspace)
        # A replica with `always` syncs before it acknowledges. WAITAOF needs that to be fast, but
        # WAIT would then wait for a second sync.
        synced = Redis(workspace, replica_fsync="always")
        redis = Redis(workspace, replica_fsync="everysec")
        self.testnet = Testnet(workspace, atoll)
        self.gateway = GatewayServer(workspace, self.testnet)
        native = self.testnet.url
        redis_protocol = f"redis://:{self.gateway.token}@127.0.0.1:{self.gateway.redis_port}"

        self.atoll = Store("Atoll, default", native)
        self.atoll_lww = Store("Atoll, lww bucket", f"{native}&kind=lww")
        self.atoll_strong = Store("Atoll, strong bucket", f"{native}&kind=strong")
        self.atoll_one_sync = Store("Atoll, R=1 DW=1", f"{native}&r=1&w=2&dw=1")
        self.atoll_one = Store("Atoll, R=1 W=1", f"{native}&r=1&w=1&dw=1")
        self.atoll_redis = Store("Atoll, Redis protocol", redis_protocol)
        self.cassandra = Store("Cassandra, QUORUM", cassandra)
        self.cassandra_one = Store("Cassandra, ONE", f"{cassandra}?r=1&w=1")
        self.etcd = Store("etcd", etcd)
        self.redis_waitaof = Store("Redis, WAITAOF 1 1", f"{synced.url}?waitaof=1")
        self.redis_wait = Store("Redis, WAIT 1", f"{redis.url}?wait=1")
        self.redis_replica = Store("Redis, replica reads", f"{redis.url}?reads={redis.replica}")

    def all(self) -> list[Store]:
        return [store for store in vars(self).values() if isinstance(store, Store)]
