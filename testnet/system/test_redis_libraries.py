#!/usr/bin/env python3
"""Runs unmodified Redis libraries on the gateway's default database while nodes are killed.

Each program in clients/gateway/compatibility repeats all its checks concurrently until it is
terminated. It prints `started NAME` for each check, and `passed NAME` or `failed NAME` after each
round. A node is killed during those rounds, and stays down until every check has completed the
interrupted round and one more. This is repeated for each of the three nodes.

The libraries are installed in target/redis-libraries. Requires Python 3.15, Node.js 26 and Go 1.27.

Usage: .ci/redis-libraries PATH-TO-ATOLL [python | javascript | go]...
"""

import collections
import contextlib
import os
import queue
import shutil
import subprocess
import sys
import tempfile
import threading
import time
from pathlib import Path

ATOLL = os.path.realpath(sys.argv[1])
ROOT = Path(__file__).resolve().parent.parent
SOURCES = ROOT / "clients/gateway/compatibility"
WORK = ROOT / "target/redis-libraries"
VENV = WORK / sys.implementation.cache_tag
PROGRAMS = {
    "python": [VENV / "bin/python", SOURCES / "python/checks.py"],
    "javascript": ["node", WORK / "javascript/checks.js"],
    "go": [WORK / "go-checks"],
}
LANGUAGES = sys.argv[2:] or list(PROGRAMS)
TIMEOUT_SECONDS = 300
STARTED = time.monotonic()


def main(cleanup):
    install()
    os.environ["ATOLL_HOME"] = cleanup.enter_context(tempfile.TemporaryDirectory())
    for name in ["ATOLL_CLUSTER", "ATOLL_TESTNET"]:
        os.environ.pop(name, None)
    cleanup.callback(run, ATOLL, "testnet", "down", "--all")
    run(ATOLL, "testnet", "up", "--nodes", "3", "--partitions", "16", "--base-port", "7621")
    token = run(ATOLL, "serve", "token", "create", "ci")
    gateway = start(cleanup, ATOLL, "serve", "--redis", "127.0.0.1:0", "-o", "plain")
    os.environ["REDIS_URL"] = next(gateway).strip().replace("://", f"://:{token}@")

    with contextlib.ExitStack() as programs:
        progress = Progress([start(programs, *PROGRAMS[language]) for language in LANGUAGES])
        progress.wait(rounds=1)
        for node, previous in [("n1", None), ("n2", "n1"), ("n3", "n2")]:
            if previous:
                run(ATOLL, "testnet", "start", previous)
                wait_until_healthy()
                progress.wait(rounds=1)
            log(f"killing {node}")
            run(ATOLL, "testnet", "kill", node)
            progress.wait(rounds=2)
    for name, rounds in progress.rounds.items():
        result = "FAILED after" if name in progress.failed else "passed"
        print(f"{name:28} {result} {rounds} rounds")
    if "python" in LANGUAGES:
        log("checks that clear the database, with n3 down")
        run(*PROGRAMS["python"], "exclusive")
    assert not progress.failed
    log("redis-libraries passed")


def wait_until_healthy():
    """Waits until all nodes are connected. An earlier kill would leave two nodes unavailable."""
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while subprocess.run([ATOLL, "testnet", "status"], capture_output=True).returncode != 0:
        assert time.monotonic() < deadline, "the testnet is still degraded"
        time.sleep(0.2)


def install():
    log("installing")
    if "python" in LANGUAGES:
        if not VENV.exists():
            run(sys.executable, "-m", "venv", VENV)
        run(VENV / "bin/pip", "install", "-qr", SOURCES / "python/requirements.txt")
    if "javascript" in LANGUAGES:
        shutil.copytree(SOURCES / "javascript", WORK / "javascript", dirs_exist_ok=True)
        run("npm", "install", "--no-audit", "--ignore-scripts", "--prefix", WORK / "javascript")
    if "go" in LANGUAGES:
        run("go", "build", "-C", SOURCES / "go", "-buildvcs=false", "-o", WORK / "go-checks")


class Progress:
    """Counts the rounds that the programs report."""

    def __init__(self, outputs):
        self.rounds, self.failed, self.lines = collections.Counter(), set(), queue.Queue()
        self.silent = set(outputs)
        for output in outputs:
            threading.Thread(target=self.read, args=[output], daemon=True).start()

    def read(self, output):
        with contextlib.suppress(ValueError):  # the pipe is closed at the end
            for line in output:
                self.lines.put((output, *line.split()))
        self.lines.put((output, "exited", None))

    def wait(self, rounds):
        """Waits until every check has failed or has passed this many more rounds."""
        while not self.lines.empty():
            self.count(*self.lines.get())
        before, deadline = self.rounds.copy(), time.monotonic() + TIMEOUT_SECONDS
        while behind := self.silent | {
            name
            for name, passed in self.rounds.items()
            if passed < before[name] + rounds and name not in self.failed
        }:
            assert time.monotonic() < deadline, f"no progress: {behind}"
            with contextlib.suppress(queue.Empty):
                self.count(*self.lines.get(timeout=1))

    def count(self, output, event, name):
        assert event != "exited", "a program has exited"
        self.silent.discard(output)
        self.rounds[name] += event == "passed"
        if event == "failed":
            log(f"{name} failed")
            self.failed.add(name)


def log(message):
    print(f"-- {message} (after {time.monotonic() - STARTED:.0f} s)", flush=True)


def run(*command):
    result = subprocess.run(command, capture_output=True, text=True, timeout=900)
    assert result.returncode == 0, f"{command[0]}: {result.stdout}{result.stderr}"
    return result.stdout.strip()


def start(cleanup, *command):
    process = cleanup.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE, text=True))
    cleanup.callback(process.terminate)
    return process.stdout


with contextlib.ExitStack() as stack:
    main(stack)
