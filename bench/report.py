#!/usr/bin/env python3
"""Measures Atoll beside other stores, and rewrites bench/results.md and bench/results.svg.

Each section replaces the text between its markers in results.md, and names the build after the
directory of the executable. All ratios are medians of pairs that were measured in turn. Requires
Linux and the programs of peers.sh; `costs` also requires root and perf. All sections together take
about 40 minutes.

Examples:
  bench/report.py target/pgo/atoll
  bench/report.py target/release/atoll threads gateway --print
"""

import argparse
import contextlib
import json
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from statistics import median

import chart
import counters

HERE = Path(__file__).resolve().parent
BASE_PORT, GATEWAY_PORT, REDIS_PORT = 17501, 17551, 17552


def run(*command, **environment):
    command = [str(word) for word in command]
    done = subprocess.run(command, env=os.environ | environment, capture_output=True, text=True)
    if done.returncode:
        sys.exit(f"error: {' '.join(command[:3])} failed:\n{done.stderr}")
    return done.stdout.strip()


def in_bucket(load):
    """Keeps the keys of a load in `default`, so that later runs need no preload."""
    return load if "--bucket" in load or "--workload" in load else f"{load} --bucket default"


def table(headings, rows):
    line = lambda cells: "| " + " | ".join(cells) + " |"
    return "\n".join([line(headings), "|---" * len(headings) + "|", *map(line, rows)])


def ratio(numerators, denominators):
    ratios = [a / b for a, b in zip(numerators, denominators)]
    return f"{median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})"


def wait_for_port(port):
    for _ in range(600):
        with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", port)):
            return
        time.sleep(0.1)
    sys.exit(f"error: nothing listens on port {port} after 60 s")


class Testnet:
    """A private testnet, which `cleanup` removes."""

    def __init__(self, cleanup, options, nodes, threads=1):
        self.options, self.home = options, cleanup.enter_context(tempfile.TemporaryDirectory())
        self.environment = {"ATOLL_HOME": self.home, "ATOLL_THREADS": str(threads)}
        cleanup.callback(self.atoll, "testnet down --all")
        port = BASE_PORT + 10 * threads
        self.atoll(f"testnet up --nodes {nodes} --replicas {nodes} --base-port {port}")

    def atoll(self, words, *more):
        return run(self.options.atoll, *words.split(), *more, **self.environment)

    def bench(self, words):
        return json.loads(self.atoll(f"bench run -o json --no-probes {in_bucket(words)}"))


def compare(options, **environment):
    """Runs peers.sh and returns its reports in order."""
    environment |= {"FOR": f"{options.seconds}s", "ROUNDS": str(options.rounds)}
    return chart.parse_reports(run(HERE / "peers.sh", options.atoll, "-o", "json", **environment))


def by_name(report):
    return {peer["name"]: peer for peer in report["peers"]}


def peer_cells(peer, latency):
    failed = sum(peer["errors"].values()) + peer["missing"]
    rate = f"{peer['ops_per_s']:,.0f}" + (f" ({failed:,} failed)" if failed else "")
    return [rate, *(f"{peer[latency][quantile]:.1f}" for quantile in ["p50", "p99"])]


def peer_ratio(peers, atoll, other):
    return ratio(*(peers[name]["rounds_ops_per_s"] for name in [atoll, other]))


def stores(options, _):
    reports = compare(options, KEYS="20k")
    if not options.print:
        (HERE / "results.svg").write_text(chart.draw(reports) + "\n")
    puts, gets = by_name(reports[0]), by_name(reports[1])
    labels = {
        "atoll": "Atoll, R = 2, W = 2, both synced",
        "cassandra": f"Cassandra {puts['cassandra']['guarantee']['version']}, `QUORUM`, `batch` sync",
        "atoll, strong": "Atoll, strong bucket",
        "etcd": f"etcd {puts['etcd']['guarantee']['version']}, linearizable reads",
        "atoll dw=1 r=1": "Atoll, R = 1, W = 2, one synced",
        "redis": f"Redis {puts['redis']['guarantee']['version']}, `appendfsync always`, `WAIT 1`",
    }
    rates = [
        [label, *peer_cells(puts[name], "put_ms"), *peer_cells(gets[name], "get_ms")]
        for name, label in labels.items()
    ]
    ratios = [
        [label, peer_ratio(puts, *pair), peer_ratio(gets, *pair)]
        for label, *pair in [
            ("Atoll to Cassandra", "atoll", "cassandra"),
            ("Atoll to etcd", "atoll", "etcd"),
            ("Atoll, strong, to etcd", "atoll, strong", "etcd"),
            ("Atoll, R = 1, to Redis", "atoll dw=1 r=1", "redis"),
        ]
    ]
    headings = ["Configuration", "Puts/s", "p50", "p99", "Gets/s", "p50", "p99"]
    return table(headings, rates) + "\n\n" + table(["Ratio", "Puts", "Gets"], ratios)


def ycsb(options, _):
    workloads, rows = "abcfde", []  # YCSB recommends this order, because D and E insert records
    for workload, report in zip(workloads, compare(options, YCSB=" ".join(workloads), KEYS="50k")):
        peers = by_name(report)
        cells = [cell for peer in peers.values() for cell in peer_cells(peer, "get_ms")]
        rows.append([workload.upper(), *cells, peer_ratio(peers, *peers)])
    headings = ["Workload", "Atoll", "p50", "p99", "Cassandra", "p50", "p99", "Ratio"]
    return table(headings, sorted(rows))


def pages(options, _):
    peers = by_name(compare(options, PAGES="1")[0])
    row = lambda label, name, ratio="": [label, *peer_cells(peers[name], "get_ms"), ratio]
    rows = [
        row("Atoll, R = 2", "atoll", peer_ratio(peers, "atoll", "cassandra")),
        row("Cassandra, `QUORUM`", "cassandra"),
        row("Atoll, strong bucket", "atoll, strong", peer_ratio(peers, "atoll, strong", "etcd")),
        row("etcd, linearizable", "etcd"),
    ]
    return table(["Store", "Pages/s", "p50", "p99", "Ratio to the next row"], rows)


def transactions(options, _):
    peers = by_name(compare(options, TRANSACTIONS="1")[0])
    atoll, etcd = (peer_cells(peer, "put_ms") for peer in peers.values())
    rows = [["Atoll", *atoll, peer_ratio(peers, *peers)], ["etcd", *etcd, ""]]
    return table(["Store", "Transactions/s", "p50", "p99", "Ratio"], rows)


def gateway(options, cleanup):
    net = Testnet(cleanup, options, 3)
    token = net.atoll("serve token create bench --use", "r 1 timeout 10s")
    net.atoll("testnet stop n1")
    node = [Path(options.atoll).with_name("atolld"), "run", "--threads", "1"]
    node += ["--config", f"{net.home}/testnets/dev/n1/node.toml"]
    node += ["--redis", f"127.0.0.1:{GATEWAY_PORT}", "--redis-databases", "redis-large,redis"]
    redis = ["redis-server", "--bind", "127.0.0.1", "--port", str(REDIS_PORT), "--dir", net.home]
    redis += ["--save", "", "--appendonly", "yes", "--appendfsync", "always"]
    for command, port in [(node, GATEWAY_PORT), (redis, REDIS_PORT)]:
        server = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
        cleanup.callback(cleanup.enter_context(server).terminate)
        wait_for_port(port)
    login = ["-p", GATEWAY_PORT, "-a", token]
    deadline = time.monotonic() + 60
    while run("redis-cli", *login, "exists", "key") != "0" and time.monotonic() < deadline:
        time.sleep(0.1)
    targets = [login, [*login, "--dbnum", 1], ["-p", REDIS_PORT]]

    def rate(target, test, depth, count):
        load = f"-t {test} -d 1024 -c 50 -r 5000 -P {depth} -n {count} --csv".split()
        return float(run("redis-benchmark", *target, *load).splitlines()[1].split('"')[3])

    rows = []
    for test, depth, count in [("set", 1, 10_000), ("get", 1, 80_000), ("get", 16, 80_000)]:
        rounds = [[rate(it, test, depth, count) for it in targets] for _ in range(options.rounds)]
        rates = list(zip(*rounds))
        medians = [f"{median(column):,.0f}" for column in rates]
        rows.append([f"`{test.upper()}`", str(depth), *medians, ratio(rates[0], rates[2])])
    return table(["Command", "Pipeline", "`map`", "Strong", "Redis", "`map` to Redis"], rows)


def threads(options, _):
    rows = []
    gets = "--read-ratio 1"
    for name, nodes, work in [("Get", 1, gets), ("Get", 3, gets), ("Put", 1, "--read-ratio 0")]:
        with contextlib.ExitStack() as cleanup:
            nets = [Testnet(cleanup, options, nodes, threads) for threads in [1, 2]]
            load = f"--keys 20k {work} --for {options.seconds}s"
            for net in nets:
                net.bench(load)
            load += " --no-preload" if work == gets else ""
            one, two = zip(*([net.bench(load) for net in nets] for _ in range(options.rounds)))
        row = [name, str(nodes)]
        for read, style in [
            (lambda report: report["ops_per_s"], ",.0f"),
            (lambda report: report["nodes"]["cpu_us_per_op"], ".1f"),
        ]:
            row += [format(median(map(read, one)), style), ratio(map(read, two), map(read, one))]
        rows.append(row)
    headings = ["Request", "Nodes", "Per second", "With two threads", "CPU µs", "With two threads"]
    return table(headings, rows)


def costs(options, cleanup):
    net, columns = Testnet(cleanup, options, 3), []
    pids = run("pgrep", "-d,", "-f", f"atolld.*{net.home}")
    probes = cleanup.enter_context(counters.probes(Path(options.atoll).with_name("atolld")))
    for load in ["--read-ratio 0", *(f"--read-ratio 1 -r {r} --no-preload" for r in [2, 1])]:
        report = net.bench(f"{load} --keys 20k --for {options.seconds}s")
        column = {
            "CPU time of the nodes, µs": report["nodes"]["cpu_us_per_op"],
            "CPU time of the load generator, µs": report["load_generator"]["cpu_us_per_op"],
        }
        # Probes slow the nodes down and thus enlarge the batches, so they have their own run.
        for events, count in [(counters.KERNEL_EVENTS, 30_000), (probes, 10_000)]:
            command = [options.atoll, "bench", "run", "--no-probes", *in_bucket(load).split()]
            command += f"--keys 64 --warmup 0s --timeout 30s --ops {count}".split()
            totals = counters.count(events, pids, command, net.environment)
            count += 0 if "--no-preload" in load else 64
            column |= {name: total / count for name, total in totals.items()}
        columns.append(column)
    rows = [[name, *(f"{round(it[name], 2):.3g}" for it in columns)] for name in columns[0]]
    return table(["Per request", "Put", "Get, R = 2", "Get, R = 1"], rows)


def sync_latencies(directory, is_done):
    """Serves 500 writes per second with a bare `fdatasync`, which all waiting writes share.

    Returns the milliseconds of each call, and of each write from its scheduled time.
    """
    calls, writes, due = [], [], time.monotonic()
    with tempfile.TemporaryFile(dir=directory) as file:
        while not is_done():
            time.sleep(max(0, due - time.monotonic()))
            started = time.monotonic()
            os.pwrite(file.fileno(), bytes(1024), len(calls) % 1024 * 1024)
            os.fdatasync(file.fileno())
            ended = time.monotonic()
            calls.append((ended - started) * 1000)
            while due <= started:
                writes.append((ended - due) * 1000)
                due += 1 / 500
    return calls, writes


def latency(options, cleanup):
    net, rows = Testnet(cleanup, options, 3), []
    net.bench("--keys 10k --for 1s")
    load = f"--keys 10k --rate 1000 --read-ratio 0.5 --for {4 * options.rounds * options.seconds}s"
    running = cleanup.enter_context(ThreadPoolExecutor(1)).submit(net.bench, load)
    calls, writes = sync_latencies(net.home, running.done)
    for name, kind in [("Get, R = 2", "reads"), ("Put", "writes")]:
        measured = running.result()[kind]["latency_ms"]
        rows.append([name, *(f"{measured[it]:.1f}" for it in ["p50", "p99", "p99_9", "max"])])
    for name, times in [("`fdatasync`, per call", calls), ("`fdatasync`, per write", writes)]:
        ranks = [int(quantile * (len(times) - 1)) for quantile in [0.5, 0.99, 0.999, 1]]
        rows.append([name, *(f"{sorted(times)[rank]:.1f}" for rank in ranks)])
    return table(["Operation", "p50", "p99", "p99.9", "Maximum"], rows)


def describe_method(options: argparse.Namespace) -> str:
    """Returns the line below a table, which names the version, build, machine and options."""
    version = run(options.atoll, "--version").split()[1]
    build = Path(options.atoll).parent.name
    machine = f"{os.cpu_count()} cores"
    # Linux reports no model name on some architectures.
    if model := re.search(r"^model name\s*: (.+)", Path("/proc/cpuinfo").read_text(), re.MULTILINE):
        machine += f" ({model[1]})"
    arguments = f"--rounds {options.rounds} --seconds {options.seconds}"
    return f"Atoll {version}, `{build}` build, {machine}, `{arguments}`."


SECTIONS = [stores, ycsb, pages, transactions, gateway, threads, costs, latency]
SECTIONS = {section.__name__: section for section in SECTIONS}
PROGRAMS = {"gateway": ["redis-server", "redis-cli", "redis-benchmark"], "costs": ["perf"]}


def main():
    formatter = argparse.RawTextHelpFormatter
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=formatter)
    parser.add_argument("atoll", type=os.path.realpath, help="path of the atoll executable")
    parser.add_argument("sections", nargs="*", help=f"{', '.join(SECTIONS)} [default: all]")
    parser.add_argument("--rounds", type=int, default=5, help="number of pairs [default: 5]")
    parser.add_argument("--seconds", type=int, default=4, help="time per round [default: 4]")
    parser.add_argument("--print", action="store_true", help="change no file")
    options = parser.parse_args()
    names = options.sections or list(SECTIONS)
    if min(options.rounds, options.seconds) < 1:
        parser.error("--rounds and --seconds must be at least 1")
    for name in names:
        if name not in SECTIONS:
            parser.error(f"unknown section {name}; use {', '.join(SECTIONS)}")
        for program in [options.atoll, *PROGRAMS.get(name, [])]:
            if not shutil.which(program):
                parser.error(f"{program} not found, which the section {name} needs")
    if "costs" in names and not os.access(counters.PROBE_FILE, os.W_OK):
        parser.error(f"costs needs to write {counters.PROBE_FILE}; run as root or name the others")
    for name in ["ATOLL_CLUSTER", "ATOLL_TESTNET"]:
        os.environ.pop(name, None)

    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # runs the cleanup
    for name in names:
        print(f"measuring {name}", file=sys.stderr)
        with contextlib.ExitStack() as cleanup:
            text = SECTIONS[name](options, cleanup)
        text += "\n\n" + describe_method(options)
        print(text, end="\n\n", flush=True)
        if not options.print:
            page, block = HERE / "results.md", rf"(?s)(<!-- {name} -->\n).*?(<!-- end -->)"
            page.write_text(re.sub(block, lambda at: f"{at[1]}{text}\n{at[2]}", page.read_text()))


if __name__ == "__main__":
    main()
