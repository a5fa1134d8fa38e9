"""The sections of results.md that compare Atoll with other stores."""

from dataclasses import dataclass

from . import chart, clients
from .markdown import percent, table
from .processes import Workspace, announce
from .runs import Generator, Run, Runs, Side
from .stores import Stores
from .workloads import Workload

KEYS = 10_000
# With few keys, a read often follows a write of its key closely.
FRESHNESS_KEYS = 1000
PROBE_DELAYS_MS = [0, 10]
YCSB_WORKLOADS = "abcdef"


def cells(result: Run, side: Side) -> list[str]:
    """Returns the rate, the median latency and the p99."""
    latencies = [f"{result.latency_ms(side, percentile):.1f}" for percentile in ["p50", "p99"]]
    return [result.describe_rate(), *latencies]


def quorums(result: Run) -> str:
    """Returns the replicas of a read, of a write and of its sync, as the store reports them."""
    return ", ".join(str(result.report["configuration"][name]) for name in ["r", "w", "dw"])


@dataclass(frozen=True)
class Overview:
    """The tables of throughput, of the clients and of freshness, and their chart."""

    throughput: str
    clients: str
    freshness: str
    chart: str


@dataclass(frozen=True)
class Comparisons:
    workspace: Workspace
    stores: Stores
    generator: Generator

    def warm_up_cassandra(self, minutes: int) -> None:
        """Lets the JVMs compile the code of gets and puts. The rates show when they have."""
        options = f"--target {self.stores.cassandra.url} --keys {KEYS} --for 1m"
        for minute in range(1, minutes + 1):
            rate = Run(self.generator.report(*options.split())).describe_rate()
            announce(f"warming Cassandra up, minute {minute} of {minutes}: {rate} per second")

    def overview(self, build: str) -> Overview:
        stores = self.stores
        groups = [
            chart.Group(
                "Two syncs",
                "2 of 3 replicas fsync a put; a get reads 2, or the primary of Redis",
                [stores.atoll, stores.cassandra, stores.redis_waitaof],
            ),
            chart.Group(
                "Linearizable",
                "2 of 3 replicas fsync a put, and 2 take part in a get",
                [stores.atoll_strong, stores.etcd],
            ),
            chart.Group(
                "One sync",
                "2 of 3 replicas acknowledge a put, 1 fsyncs it, and 1 serves a get",
                [stores.atoll_one_sync, stores.redis_wait],
            ),
            chart.Group(
                "Redis protocol",
                "2 of 3 replicas fsync a put; only Atoll's gateway is linearizable",
                [stores.atoll_redis, stores.redis_waitaof],
            ),
        ]
        compared = list(dict.fromkeys(store for group in groups for store in group.stores))
        puts = self.generator.measure(compared, f"--keys {KEYS} --read-ratio 0")
        gets = self.generator.measure(compared, f"--keys {KEYS} --read-ratio 1")

        one_replica = chart.Group(
            "One replica",
            "1 of 3 replicas fsyncs and acknowledges a put, and 1 serves a get",
            [stores.atoll_one, stores.cassandra_one, stores.redis_replica],
        )
        mixed_groups = [groups[0], one_replica]
        delays = ",".join(f"{delay}ms" for delay in PROBE_DELAYS_MS)
        mixed = self.generator.measure(
            [store for group in mixed_groups for store in group.stores],
            f"--keys {FRESHNESS_KEYS} --read-ratio 0.5 --probe-at {delays}",
        )

        pairs = clients.measure(self.workspace, stores, self.generator.rounds)

        parts = [
            chart.Part(groups, chart.rates("Puts", puts, "writes"), chart.rates("Gets", gets)),
            clients.chart_part(pairs),
            chart.Part(mixed_groups, chart.rates("Mixed puts and gets", mixed), chart.stale(mixed)),
        ]
        cores = puts[stores.atoll].report["machine"]["cores"]
        caption = [
            f"3 processes per store and the load generator share {cores} cores. 64 clients, "
            f"1 KiB values, {self.generator.rounds} interleaved rounds, {build} build of Atoll.",
            f"{KEYS:,} keys in the first part, and {FRESHNESS_KEYS:,} in the others. "
            "† The load generator was the limit.",
        ]
        return Overview(
            self.throughput_table(groups, puts, gets),
            clients.format_table(pairs),
            freshness_table(mixed),
            chart.draw(parts, caption),
        )

    def throughput_table(self, groups: list[chart.Group], puts: Runs, gets: Runs) -> str:
        used = {store: quorums(put) for store, put in puts.items()}
        # The Redis protocol does not report the quorums of the strong bucket behind it.
        used[self.stores.atoll_redis] = used[self.stores.atoll_strong]
        rates = [
            [store.label, used[store], *cells(put, "writes"), *cells(gets[store], "reads")]
            for store, put in puts.items()
        ]
        ratios = []
        for group in groups:
            atoll, *peers = group.stores
            for peer in peers:
                pairs = [self.generator.ratio(runs[atoll], runs[peer]) for runs in [puts, gets]]
                ratios.append([atoll.label, peer.label, *pairs])
        servers = {(run.report.get("server") or "").split(",")[0] for run in puts.values()}
        return "\n\n".join(
            [
                table(["Store", "R, W, DW", "Puts/s", "p50", "p99", "Gets/s", "p50", "p99"], rates),
                table(["Ratio of", "To", "Puts", "Gets"], ratios),
                f"The servers are {', '.join(sorted(filter(None, servers), key=str.lower))}.",
            ]
        )

    def ycsb(self) -> str:
        rows = []
        for name in YCSB_WORKLOADS:
            stores = [self.stores.atoll_lww, self.stores.cassandra]
            load = f"--workload {name} --keys {KEYS} --no-probes"
            atoll, cassandra = self.generator.measure(stores, load).values()
            ratio = self.generator.ratio(atoll, cassandra)
            rows.append([name.upper(), *cells(atoll, "reads"), *cells(cassandra, "reads"), ratio])
        return table(["Workload", "Atoll", "p50", "p99", "Cassandra", "p50", "p99", "Ratio"], rows)

    def pages_and_transactions(self) -> str:
        def pages(kind: str) -> Workload:
            return Workload("range", kind, {"count": 100}, {"sorted": True}, keys=KEYS)

        transactions = Workload("transaction", "strong", {"count": 3}, keys=5000)
        rows = []
        for name, workload, in_flight, peer in [
            ("Page, `lww` bucket", pages("lww"), 16, self.stores.cassandra),
            ("Page, strong bucket", pages("strong"), 16, self.stores.etcd),
            ("Transaction", transactions, 64, self.stores.etcd),
        ]:
            file = workload.write(self.workspace)
            stores = [self.stores.atoll, peer]
            atoll, other = self.generator.measure(
                stores, f"-c {in_flight} --workload", file
            ).values()
            side: Side = "writes" if workload is transactions else "reads"
            ratio = self.generator.ratio(atoll, other)
            rows.append([name, *cells(atoll, side), peer.label, *cells(other, side), ratio])
        headings = ["Request", "Atoll", "p50", "p99", "Store", "Per second", "p50", "p99", "Ratio"]
        return table(headings, rows)


def freshness_table(runs: Runs) -> str:
    rows = []
    for store, result in runs.items():
        row = [store.label, quorums(result), *cells(result, "reads"), percent(result.stale_share)]
        row += ["{:,} of {:,}".format(*result.probes(delay)) for delay in PROBE_DELAYS_MS]
        rows.append(row)
    headings = ["Store", "R, W, DW", "Operations/s", "Get p50", "Get p99", "Stale gets"]
    return table([*headings, *(f"Stale probes at {delay} ms" for delay in PROBE_DELAYS_MS)], rows)
