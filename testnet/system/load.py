"""A load that runs in the background and records its history."""

import json
import signal
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Any

from commands import Executable, until

INTERRUPTED = 130


class Load:
    """A process of `atoll bench run` or `atoll testnet torture`. Its files are named after it."""

    def __init__(
        self, spawn: Callable[..., subprocess.Popen[str]], name: str, atoll: Executable, line: str
    ) -> None:
        self.name = name
        self.atoll = atoll
        self.history = Path(f"{name}.jsonl")
        command = atoll.command(f"{line} --for 24h --history {self.history} -o json")
        with Path(f"{name}.json").open("w") as report, Path(f"{name}.log").open("w") as log:
            self.process = spawn(*command, stdout=report, stderr=log)

    def count_events(self) -> int:
        return self.history.read_bytes().count(b"\n") if self.history.exists() else 0

    def wait_for_events(self, count: int) -> None:
        def is_reached() -> bool:
            assert self.process.poll() is None, f"the load {self.name} has ended"
            return self.count_events() >= count

        until(f"{count} events of the load {self.name}", is_reached, timeout_s=600, interval_s=0.2)

    def stop(self) -> None:
        self.process.send_signal(signal.SIGINT)
        assert self.process.wait() in (0, INTERRUPTED), f"the load {self.name} has failed"

    def report(self) -> Any:
        return json.loads(Path(f"{self.name}.json").read_text())

    def check_history(self) -> None:
        # The format of a history is not stable, so the version that recorded it checks it.
        print(self.atoll("testnet check", self.history))
