"""Runs programs and waits for conditions.

Programs inherit the environment and the working directory, which conftest.py makes private to
each test.
"""

import contextlib
import json
import os
import random
import re
import shlex
import socket
import subprocess
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[2]
TARGET = ROOT / "target"
TIMEOUT_S = 120

type Argument = str | int | Path


def attempt(
    *command: Argument, env: Mapping[str, Argument] | None = None, **options: Any
) -> subprocess.CompletedProcess[str]:
    """Runs a program and captures its output, whatever its exit code is.

    `env` is added to the environment. The other options are those of `subprocess.run`.
    """
    environment = os.environ | {name: str(value) for name, value in (env or {}).items()}
    if "input" not in options:
        options["stdin"] = subprocess.DEVNULL
    return subprocess.run(
        [str(argument) for argument in command],
        env=environment,
        capture_output=True,
        text=True,
        errors="replace",
        **options,
    )


def describe(result: subprocess.CompletedProcess[str]) -> str:
    command = shlex.join(result.args)[:500]
    output = result.stdout[-20_000:] + result.stderr[-20_000:]
    return f"`{command}` exited with {result.returncode}:\n{output}"


def run(*command: Argument, exit_code: int = 0, **options: Any) -> str:
    """Runs a program, checks its exit code, and returns its output without the final newline."""
    result = attempt(*command, **options)
    assert result.returncode == exit_code, f"expected exit code {exit_code}, but {describe(result)}"
    return result.stdout.rstrip("\n")


def until[T](
    description: str,
    condition: Callable[[], T | None],
    timeout_s: float = TIMEOUT_S,
    interval_s: float = 0.05,
) -> T:
    """Polls `condition` until it returns a true value, and returns that value."""
    deadline = time.monotonic() + timeout_s
    while not (result := condition()):
        assert time.monotonic() < deadline, f"timed out waiting for {description}"
        time.sleep(interval_s)
    return result


@dataclass(frozen=True)
class Executable:
    """A build of `atoll`. Its methods split `line` as a shell would, and append `arguments`."""

    path: str | Path

    def command(self, line: str, *arguments: Argument) -> list[Argument]:
        return [self.path, *shlex.split(line), *arguments]

    def __call__(self, line: str, *arguments: Argument, **options: Any) -> str:
        return run(*self.command(line, *arguments), **options)

    def attempt(
        self, line: str, *arguments: Argument, **options: Any
    ) -> subprocess.CompletedProcess[str]:
        return attempt(*self.command(line, *arguments), **options)

    def json(self, line: str, *arguments: Argument, **options: Any) -> Any:
        return json.loads(self(line, *arguments, "-o", "json", **options))

    def fails(self, line: str, pattern: str, exit_code: int | None = None, **options: Any) -> None:
        """Checks that a command fails and prints a match for `pattern`.

        The pattern is required because an unknown option or subcommand also exits with 2.
        """
        result = self.attempt(line, **options)
        assert result.returncode != 0, describe(result)
        assert exit_code in (None, result.returncode), f"expected {exit_code}: {describe(result)}"
        is_match = re.search(pattern, result.stdout + result.stderr, re.MULTILINE)
        assert is_match, f"no match for {pattern!r}: {describe(result)}"

    def eventually(self, line: str, timeout_s: float = TIMEOUT_S) -> str:
        """Repeats a command until it succeeds, and returns its output."""
        results = []

        def succeeds() -> bool:
            results.append(self.attempt(line))
            return results[-1].returncode == 0

        try:
            until(f"`atoll {line}` to succeed", succeeds, timeout_s, interval_s=0.1)
        except AssertionError as error:
            error.add_note(describe(results[-1]))
            raise
        return results[-1].stdout.rstrip("\n")


# The executable under test, whose directory is the first in PATH.
atoll = Executable("atoll")


# These ports lie between those of ordinary and of private testnets, and below the ephemeral ports.
_unused_ports = list(range(20_000, 22_000))
random.shuffle(_unused_ports)


def free_port() -> int:
    """Returns a free TCP port, for a server that cannot choose one itself."""
    while True:
        port = _unused_ports.pop()
        with contextlib.suppress(OSError), socket.create_server(("127.0.0.1", port)):
            return port


def cluster_directory() -> Path:
    """Returns the directory of the current test's cluster."""
    return Path(os.environ["ATOLL_HOME"], "testnets/dev")
