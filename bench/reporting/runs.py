"""Runs `atoll bench run` on several stores in interleaved rounds, and reads its reports."""

import json
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal
from urllib.parse import quote

from .processes import BenchError, Word, run
from .stores import REQUEST_TIMEOUT, Store, with_parameters

type Side = Literal["reads", "writes"]

# The first requests of a load make the JVM compile some code again.
CASSANDRA_WARMUP = "5s"
# An interval whose ends differ by a greater factor says nothing.
INTERVAL_FACTOR_MAX = 100


@dataclass(frozen=True)
class Run:
    """An `atoll.bench/v2` report."""

    report: dict[str, Any]

    @property
    def per_s(self) -> float:
        return float(self.report["ops_per_s"])

    @property
    def failed(self) -> int:
        return int(self.report["reads"]["failed"] + self.report["writes"]["failed"])

    @property
    def is_generator_saturated(self) -> bool:
        return bool(self.report["load_generator"]["saturated"])

    @property
    def stale_share(self) -> float:
        """The share of the workload's reads that missed an acknowledged write."""
        staleness = self.report["staleness"]
        return float(staleness["stale"] / staleness["checked"])

    def latency_ms(self, side: Side, percentile: str) -> float:
        return float(self.report[side]["latency_ms"][percentile])

    def probes(self, delay_ms: int) -> tuple[int, int]:
        """Returns the numbers of stale probes and of all probes at a delay."""
        (found,) = (it for it in self.report["probes"]["after"] if it["t_us"] == delay_ms * 1000)
        return found["reads"] - found["fresh"], found["reads"]

    def describe_rate(self) -> str:
        text = f"{self.per_s:,.0f}"
        if self.is_generator_saturated:
            text += "†"
        if self.failed:
            text += f" ({self.failed:,} failed)"
        return text


type Runs = dict[Store, Run]


@dataclass(frozen=True)
class Generator:
    """The load generator, whose turns last one second."""

    executable: Path
    rounds: int

    def measure(self, stores: Sequence[Store], words: str, *more: Word) -> Runs:
        """Runs the same load on two or more stores."""
        options = ["--rounds", str(self.rounds), "--for", f"{self.rounds}s", *words.split(), *more]
        for store in stores:
            parameters = f"name={quote(store.label)}"
            if store.url.startswith("cql:"):
                parameters += f"&warmup={CASSANDRA_WARMUP}"
            options += ["--target", with_parameters(store.url, parameters)]
        runs = [Run(report) for report in self.report(*options)["runs"]]
        for store, result in zip(stores, runs, strict=True):
            # A store that has lost its keys would seem fast.
            if result.report["reads_missing"] > result.report["reads"]["count"] / 100:
                raise BenchError(f"more than 1% of the reads of {store.label} found no value")
        return dict(zip(stores, runs, strict=True))

    def report(self, *options: Word) -> dict[str, Any]:
        command = ["bench", "run", "-o", "json", "--timeout", REQUEST_TIMEOUT]
        return dict(json.loads(run(self.executable, *command, *options)))

    def ratio(self, result: Run, base: Run) -> str:
        """Formats the ratio of two rates of the same rounds, with its confidence interval."""
        pair = {"schema": "atoll.bench-comparison/v1", "runs": [base.report, result.report]}
        shown = run(self.executable, "bench", "show", "-", "-o", "json", stdin=json.dumps(pair))
        (difference,) = json.loads(shown)["differences"]
        (rate,) = (it for it in difference["metrics"] if it["metric"] == "ops")
        text = f"{result.per_s / base.per_s:.2f}"
        if rate["interval"]:
            low, high = (end / base.per_s for end in rate["interval"])
            if high < INTERVAL_FACTOR_MAX * low:
                return f"{text} ({low:.2f} to {high:.2f})"
        return f"{text} (needs more rounds)"
