"""A private cluster for the tests of an application, and the faults that it can have."""

import json
import os
import subprocess
from dataclasses import dataclass
from typing import Self

from ._encoding import Data, Duration, duration_text, to_bytes
from .blocking import Atoll
from .client import AsyncAtoll
from .errors import ConfigurationError


class CommandError(Exception):
    """A command has failed. It is no `AtollError`, which the tested application might catch.

    Attributes:
        exit_code: The exit code of `atoll`.
    """

    def __init__(self, message: str, exit_code: int) -> None:
        super().__init__(message)
        self.exit_code = exit_code


@dataclass(frozen=True)
class Gateway:
    """The name and the URLs of a gateway. `redis` needs the argument `--redis`."""

    name: str
    http: str
    redis: str | None


class Cluster:
    """A cluster in a temporary directory. It is removed by `close`, or when this process ends.

    The methods for faults raise `CommandError` if they fail. A target is a node such as `n2`, a
    gateway such as `g1`, a datacenter, or any other selector of `atoll testnet`. Network faults
    need the argument `--allow-faults`.

    Attributes:
        url: The URL of its first gateway.
        gateways: All gateways.
        token: A token that may also manage buckets.
        state_dir: The value of `ATOLL_HOME` for commands such as `atoll testnet kill`.
    """

    def __init__(self, *arguments: str) -> None:
        """Starts the executable in `ATOLL_BIN`, or else `atoll`.

        Args:
            arguments: Further arguments of `atoll testnet up`, such as `--nodes=3`.

        Raises:
            ConfigurationError: The executable is missing or the cluster did not start.
        """
        program, pipe = os.environ.get("ATOLL_BIN") or "atoll", subprocess.PIPE
        command = [program, "testnet", "up", "--private", "-o", "json", *arguments]
        try:
            # In its own session, the process survives signals to our group and can clean up.
            self._process = subprocess.Popen(
                command, stdin=pipe, stdout=pipe, stderr=pipe, start_new_session=True
            )
        except OSError as error:
            message = f"cannot run {program}; add it to PATH or set ATOLL_BIN: {error}"
            raise ConfigurationError(message) from error
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        # The cluster ends when its standard input is closed, so no child may keep that open.
        os.register_at_fork(after_in_child=self._process.stdin.close)
        if not (line := self._process.stdout.readline()):
            reason = self._process.communicate()[1].decode(errors="replace")
            raise ConfigurationError(f"the cluster did not start: {reason}")
        started, self._pid = json.loads(line), os.getpid()
        self.url: str = started["http"]
        self.token: str = started["token"]
        self.state_dir: str = started["state_dir"]
        # Atoll 0.2.0 has one gateway and does not list it.
        listed = started.get("gateways", [{"gateway": "g1", "http": self.url}])
        self.gateways = [Gateway(it["gateway"], it["http"], it.get("redis")) for it in listed]
        self._program = program

    def client(self) -> Atoll:
        """Returns a client that uses the first gateway, and fails over to the others."""
        return Atoll([gateway.http for gateway in self.gateways], self.token)

    def async_client(self) -> AsyncAtoll:
        """Like `client`, for asyncio."""
        return AsyncAtoll([gateway.http for gateway in self.gateways], self.token)

    def kill(self, *targets: str) -> None:
        """Crashes nodes or gateways with SIGKILL."""
        self.testnet("kill", *targets)

    def start(self, *targets: str) -> None:
        """Starts nodes or gateways with their data, and waits until they are ready."""
        self.testnet("start", *targets)

    def pause(self, *targets: str) -> None:
        """Freezes nodes or gateways. Their connections stay open."""
        self.testnet("pause", *targets)

    def resume(self, *targets: str) -> None:
        """Resumes paused nodes or gateways."""
        self.testnet("resume", *targets)

    def isolate(self, *nodes: str) -> None:
        """Cuts nodes or a datacenter off from all other nodes, in place of any earlier cut."""
        self.testnet("fault", "add", "isolate", ",".join(nodes))

    def slow(self, nodes: str, delay: Duration) -> None:
        """Delays the traffic between these nodes and the others in each direction."""
        self.testnet("fault", "add", "slow", nodes, duration_text(delay))

    def heal(self) -> None:
        """Removes all injected faults. Killed and paused processes remain so."""
        self.testnet("heal", "--all")

    def wait_for_convergence(self) -> None:
        """Waits until all replicas have every earlier write, for up to three minutes."""
        self.testnet("status", "--wait")

    def stale_read(self, bucket: str, key: Data) -> None:
        """Makes reads of the key with R = 1 miss all later writes, until `heal`."""
        self.testnet("fault", "add", f"--bucket={bucket}", "stale-read", _escaped(key))

    def siblings(self, bucket: str, key: Data, *values: Data) -> None:
        """Replaces the value of a register with two or more concurrent values."""
        arguments = map(_escaped, (key, *values))
        self.testnet("fault", "add", f"--bucket={bucket}", "siblings", *arguments)

    def testnet(self, *arguments: str) -> str:
        """Runs any `atoll testnet` command on this cluster, and returns its output."""
        result = subprocess.run(
            [self._program, "testnet", *arguments],
            env=os.environ | {"ATOLL_HOME": self.state_dir, "ATOLL_TESTNET": "dev"},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            errors="replace",
            check=False,
        )
        if result.returncode != 0:
            message = f"`atoll testnet {' '.join(arguments)}` has failed: {result.stderr.strip()}"
            raise CommandError(message, result.returncode)
        return result.stdout

    def close(self) -> None:
        """Stops the cluster and deletes its data. Does nothing in a forked child."""
        if self._pid == os.getpid() and self._process.returncode is None:
            self._process.terminate()
            self._process.communicate()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_exception: object) -> None:
        self.close()


def _escaped(data: Data) -> str:
    """Returns the form in which a command accepts any bytes. A word stays readable."""
    if (raw := to_bytes(data)).isalnum():
        return raw.decode()
    return "%%" + "".join(f"%{byte:02X}" for byte in raw)
