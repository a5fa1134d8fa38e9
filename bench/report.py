#!/usr/bin/env python3
"""Measures every table of bench/results.md and its chart, and rewrites both files.

Requires Linux, 16 GiB of memory, micromamba, Go, Maven and Node.js. The first run installs Redis,
etcd, Cassandra and Java 17 in target/peers, and builds atoll-peers unless it is beside atoll.
After that, all sections take about 35 minutes. Run nothing else on the machine meanwhile.

Examples:
  bench/report.py target/release/atoll
  bench/report.py target/pgo/atoll stores ycsb --rounds 20 --print
"""

import argparse
import os
import re
import sys
from collections.abc import Callable
from pathlib import Path

from reporting import alone, features, programs
from reporting.comparisons import Comparisons
from reporting.interfaces import Settings
from reporting.processes import BenchError, Workspace, announce, run, script
from reporting.runs import Generator
from reporting.stores import Stores

PAGE = programs.BENCH / "results.md"
CHART = programs.BENCH / "results.svg"
SECTIONS = ["stores", "ycsb", "pages", "latency", "threads", "costs"]

# Tables by the names of their markers in the page.
type Tables = dict[str, str]


def parse_options() -> argparse.Namespace:
    formatter = argparse.RawDescriptionHelpFormatter
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=formatter)
    parser.add_argument("atoll", type=programs.executable, help="path of the atoll executable")
    parser.add_argument("sections", nargs="*", choices=SECTIONS, help="[default: all]")
    parser.add_argument("--build", help="name of the build [default: the directory of atoll]")
    for name, default, meaning in [
        ("--rounds", 8, "turns of one second for each store"),
        ("--seconds", 1, "duration of each load of `costs`"),
        ("--warmup", 8, "minutes of load on Cassandra before the first section"),
    ]:
        parser.add_argument(name, type=int, default=default, help=f"{meaning} [default: {default}]")
    parser.add_argument("--print", action="store_true", help="change no file")
    options = parser.parse_args()
    if min(options.rounds, options.seconds, options.warmup) < 1:
        parser.error("--rounds, --seconds and --warmup must be at least 1")
    options.sections = options.sections or SECTIONS
    options.build = options.build or options.atoll.parent.name
    return options


def describe_machine() -> str:
    cores = f"{os.process_cpu_count()} cores"
    # Linux reports no model name on some architectures.
    model = re.search(r"(?m)^model name\s*: (.+)", Path("/proc/cpuinfo").read_text())
    return f"{cores} ({model[1]})" if model else cores


class Report:
    """Measures sections, and saves each at once, so that a failure loses only its own section."""

    def __init__(self, options: argparse.Namespace) -> None:
        self.options = options
        self.failed: list[str] = []
        version = run(options.atoll, "--version").split()[1]
        self.conditions = f"Atoll {version}, `{options.build}` build, {describe_machine()}"

    def section(self, name: str, method: str, measure: Callable[[], Tables]) -> None:
        if name not in self.options.sections:
            return
        announce(f"measuring {name}")
        try:
            tables = measure()
        except BenchError as error:
            announce(f"{name} failed: {error}")
            self.failed.append(name)
            return
        last = list(tables)[-1]
        tables[last] += f"\n\n{self.conditions}, {method}."
        for marker, text in tables.items():
            print(text, end="\n\n", flush=True)
            if not self.options.print:
                replace_table(marker, text)

    def compare_stores(self, method: str) -> None:
        options = self.options
        generator = Generator(programs.atoll_peers(options.atoll), options.rounds)

        def overview() -> Tables:
            measured = comparisons.overview(options.build)
            if not options.print:
                CHART.write_text(measured.chart)
            return {
                "throughput": measured.throughput,
                "clients": measured.clients,
                "freshness": measured.freshness,
            }

        with Workspace() as workspace:
            comparisons = Comparisons(workspace, Stores(workspace, options.atoll), generator)
            comparisons.warm_up_cassandra(options.warmup)
            self.section("stores", method, overview)
            self.section("ycsb", method, lambda: {"ycsb": comparisons.ycsb()})
            self.section("pages", method, lambda: {"pages": comparisons.pages_and_transactions()})

    def measure_costs(self) -> Tables:
        rows = list(features.measure(Settings(self.options.atoll, self.options.seconds)))
        if any(isinstance(row.result, BenchError) for row in rows):
            self.failed.append("costs")
        return features.tables(rows)


def replace_table(marker: str, text: str) -> None:
    before, opening, rest = PAGE.read_text().partition(f"<!-- {marker} -->\n")
    _, closing, after = rest.partition("<!-- end -->")
    if not closing:
        raise BenchError(f"{PAGE} lacks the markers `<!-- {marker} -->` and `<!-- end -->`")
    PAGE.write_text(f"{before}{opening}{text}\n{closing}{after}")


def main() -> None:
    options = parse_options()
    report = Report(options)
    atoll = options.atoll
    rounds = options.rounds
    method = f"`--rounds {rounds}`"
    if {"stores", "ycsb", "pages"} & set(options.sections):
        report.compare_stores(f"`--rounds {rounds} --warmup {options.warmup}`")
    report.section("latency", method, lambda: {"latency": alone.latency(atoll, rounds)})
    report.section("threads", method, lambda: {"threads": alone.threads(atoll, rounds)})
    report.section("costs", f"`--seconds {options.seconds}`", report.measure_costs)
    if report.failed:
        sys.exit(f"error: these sections failed: {', '.join(report.failed)}")


if __name__ == "__main__":
    with script():
        main()
