"""The fixtures that all system tests share."""

import contextlib
import os
import shlex
import shutil
import subprocess
import sys
from collections.abc import Callable, Generator, Iterator
from pathlib import Path
from typing import Any

import pytest

import tools
from atoll.testing import Cluster
from commands import Argument, atoll

LOG_LINES_SHOWN = 20

type Spawn = Callable[..., subprocess.Popen[str]]


@pytest.fixture(scope="session")
def executable(pytestconfig: pytest.Config) -> Path:
    path: Path = pytestconfig.getoption("atoll")
    if not path.is_file():
        pytest.fail(f"{path} does not exist; build it, or pass --atoll PATH", pytrace=False)
    return path


@pytest.fixture(autouse=True)
def cleanup(
    request: pytest.FixtureRequest,
    executable: Path,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> Iterator[contextlib.ExitStack]:
    """Gives the test an empty working directory, its own ATOLL_HOME, and its tools in PATH.

    The result is a stack of actions that run when the test ends.
    """
    directories = [executable.parent, Path(sys.executable).parent]
    for marker in request.node.iter_markers("tools"):
        for name in marker.args:
            directories += tools.provide(name)
    monkeypatch.setenv("PATH", os.pathsep.join(map(str, directories)), prepend=os.pathsep)
    for name in list(os.environ):
        if name.startswith(("ATOLL_", "AWS_")):
            monkeypatch.delenv(name)
    home = tmp_path / "home"
    monkeypatch.setenv("ATOLL_HOME", str(home))
    monkeypatch.setenv("ATOLL_BIN", str(executable))
    monkeypatch.setenv("NO_COLOR", "1")
    monkeypatch.setenv("PYTHONDONTWRITEBYTECODE", "1")
    monkeypatch.chdir(tmp_path)
    with contextlib.ExitStack() as stack:
        stack.callback(atoll.attempt, "testnet down --all", env={"ATOLL_HOME": home})
        yield stack


@pytest.fixture
def start_cluster(
    cleanup: contextlib.ExitStack, monkeypatch: pytest.MonkeyPatch
) -> Callable[[str], Cluster]:
    """A function that starts a cluster with the given options of `atoll testnet up --private`.

    The cluster has free ports, and by default one node and 16 partitions. Every later command of
    the test refers to it. It is removed when the test ends, even if pytest is killed.
    """

    def start(options: str = "") -> Cluster:
        cluster = cleanup.enter_context(Cluster(*shlex.split(options)))
        monkeypatch.setenv("ATOLL_HOME", cluster.state_dir)
        return cluster

    return start


@pytest.fixture
def spawn(cleanup: contextlib.ExitStack) -> Spawn:
    """A function that starts a process, which is killed when the test ends.

    `log` names a file for both of its outputs. The other options are those of `subprocess.Popen`.
    """

    def start(*command: Argument, log: str | None = None, **options: Any) -> subprocess.Popen[str]:
        if log:
            with Path(log).open("a") as file:
                return start(*command, stdout=file, stderr=file, **options)
        arguments = [str(argument) for argument in command]
        process = subprocess.Popen(arguments, stdin=subprocess.DEVNULL, text=True, **options)
        cleanup.enter_context(process)
        cleanup.callback(process.kill)
        return process

    return start


@pytest.fixture
def start_gateway(spawn: Spawn) -> Callable[..., str]:
    """A function that runs `atoll serve` for a protocol on a free port, and returns its URL."""

    def start(protocol: str, options: str = "", env: dict[str, str] | None = None) -> str:
        command = atoll.command(f"serve --{protocol} 127.0.0.1:0 -o plain {options}")
        process = spawn(*command, stdout=subprocess.PIPE, env=os.environ | (env or {}))
        assert process.stdout is not None
        url = process.stdout.readline().strip()
        assert url, "the gateway did not start"
        return url

    return start


@pytest.fixture
def seed(pytestconfig: pytest.Config) -> int:
    number: int = pytestconfig.getoption("seed")
    print(f"to repeat the random choices, pass --seed {number}")
    return number


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Function,
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """After a failure, copies the nodes' logs to the test's directory and shows every log."""
    report = yield
    if report.failed and report.when != "teardown" and "cleanup" in item.funcargs:
        directory = Path.cwd()
        for log in Path(os.environ["ATOLL_HOME"]).glob("testnets/*/n*/log"):
            shutil.copy(log, directory / f"{log.parent.name}.log")
        for log in sorted(directory.glob("*.log")):
            lines = log.read_text(errors="replace").splitlines()[-LOG_LINES_SHOWN:]
            report.sections.append((str(log), "\n".join(lines)))
    return report
