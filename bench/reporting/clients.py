"""Compares Atoll's Go and Python libraries with the clients of etcd and Cassandra."""

import re
import statistics
import time
from dataclasses import dataclass
from typing import Literal

from . import chart, programs
from .interfaces import KEYS, Language, build_library_program, random_text
from .markdown import table
from .processes import BenchError, Word, Workspace, finish, run, start, stop
from .stores import Store, Stores

type Operation = Literal["put", "get"]

IN_FLIGHT = 64
OPERATIONS: list[Operation] = ["put", "get"]
LANGUAGES: list[Language] = ["Go", "Python"]


@dataclass(frozen=True)
class Client:
    """A program that follows the protocol of bench/libraries/load.py.

    Attributes:
        prefix: The start of the names of its operations.
    """

    store: Store
    command: list[Word]
    environment: dict[str, str]
    prefix: str = ""

    def rate(self, operation: Operation) -> float:
        """Measures the calls per second for one second."""
        arguments: list[Word] = [self.prefix + operation, IN_FLIGHT, 1]
        process = start(*self.command, *arguments, environment=self.environment)
        assert process.stdin
        assert process.stdout
        try:
            if process.stdout.readline():
                started = time.monotonic()
                print(file=process.stdin, flush=True)
                if calls := process.stdout.readline():
                    return int(calls) / (time.monotonic() - started)
            finish(process)
            raise BenchError(f"the client of {self.store.label} ended without a result")
        finally:
            stop(process)


@dataclass(frozen=True)
class Pair:
    """Atoll and another store with the same guarantee, and their rates in each round."""

    language: Language
    atoll: Client
    peer: Client
    rates: dict[tuple[Store, Operation], list[float]]

    def median(self, client: Client, operation: Operation) -> float:
        return statistics.median(self.rates[client.store, operation])

    def cells(self, operation: Operation) -> list[str]:
        ours, theirs = (self.rates[it.store, operation] for it in [self.atoll, self.peer])
        ratios = [one / other for one, other in zip(ours, theirs, strict=True)]
        ratio = f"{statistics.median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})"
        return [*(f"{self.median(it, operation):,.0f}" for it in [self.atoll, self.peer]), ratio]


def measure(workspace: Workspace, stores: Stores, rounds: int) -> list[Pair]:
    stores.testnet.atoll("bucket create strong --kind strong")
    lines = "".join(f"k{number}\t{random_text()}\n" for number in range(KEYS))
    for bucket in ["default", "strong"]:
        stores.testnet.atoll(f"mput - --blind --bucket {bucket}", stdin=lines)
    go_program = workspace.new_directory("peers") / "load"
    run("go", "build", "-o", go_program, ".", directory=programs.BENCH / "peers/go")
    peer_commands: dict[Language, list[Word]] = {
        "Go": [go_program],
        "Python": [programs.python_with_peer_clients(), programs.BENCH / "peers/load.py"],
    }

    pairs = []
    for peer, name, prefix, label in [
        (stores.cassandra, "Cassandra", "", "Atoll"),
        (stores.etcd, "etcd", "strong-", "Atoll, strong"),
    ]:
        addresses = ",".join(re.findall(r"[\d.]+:\d+", peer.url))
        variables = {"PEER": name.lower(), "PEER_ADDRESSES": addresses}
        run(go_program, "fill", environment=variables)
        for language in LANGUAGES:
            environment = {
                "ATOLL_HTTP": stores.gateway.http_url,
                "ATOLL_TOKEN": stores.gateway.token,
            }
            command = build_library_program(workspace, language, environment)
            ours = Client(Store(f"{label}, {language}", ""), command, environment, prefix)
            theirs = Client(Store(f"{name}, {language}", ""), peer_commands[language], variables)
            pairs.append(Pair(language, ours, theirs, {}))
    for _ in range(rounds):
        for pair in pairs:
            for operation in OPERATIONS:
                for client in [pair.atoll, pair.peer]:
                    rates = pair.rates.setdefault((client.store, operation), [])
                    rates.append(client.rate(operation))
    return pairs


def format_table(pairs: list[Pair]) -> str:
    rows = [
        [pair.atoll.store.label, pair.peer.store.label, *pair.cells("put"), *pair.cells("get")]
        for pair in pairs
    ]
    columns = ["Atoll", "Other store", "Puts/s", "Other", "Ratio", "Gets/s", "Other", "Ratio"]
    return table(columns, rows)


def chart_part(pairs: list[Pair]) -> chart.Part:
    """Returns the rates through the Go clients."""
    shown = [pair for pair in pairs if pair.language == "Go"]
    quorum, linearizable = ([pair.atoll.store, pair.peer.store] for pair in shown)
    groups = [
        chart.Group("Two syncs", "Atoll's Go library and HTTP gateway; the Apache driver", quorum),
        chart.Group("Linearizable", "the same library; etcd's own client", linearizable),
    ]

    def panel(title: str, operation: Operation) -> chart.Panel:
        rates = {
            it.store: pair.median(it, operation) for pair in shown for it in [pair.atoll, pair.peer]
        }
        bars = {store: chart.Bar(rate, f"{rate:,.0f}", "") for store, rate in rates.items()}
        return chart.Panel(f"{title} per second from Go", bars)

    return chart.Part(groups, panel("Puts", "put"), panel("Gets", "get"))
