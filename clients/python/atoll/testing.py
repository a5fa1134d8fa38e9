"""A private one-node cluster for the tests of an application."""

import json
import os
import subprocess
from typing import Self

from .blocking import Atoll
from .client import AsyncAtoll
from .errors import ConfigurationError


class Cluster:
    """A cluster in a temporary directory. It is removed by `close`, or when this process ends.

    Attributes:
        url: The URL of its gateway.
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
        assert self._process.stdin is not None and self._process.stdout is not None
        # The cluster ends when its standard input is closed, so no child may keep that open.
        os.register_at_fork(after_in_child=self._process.stdin.close)
        if not (line := self._process.stdout.readline()):
            reason = self._process.communicate()[1].decode(errors="replace")
            raise ConfigurationError(f"the cluster did not start: {reason}")
        started, self._pid = json.loads(line), os.getpid()
        self.url: str = started["http"]
        self.token: str = started["token"]
        self.state_dir: str = started["state_dir"]

    def client(self) -> Atoll:
        return Atoll(self.url, self.token)

    def async_client(self) -> AsyncAtoll:
        return AsyncAtoll(self.url, self.token)

    def close(self) -> None:
        """Stops the cluster and deletes its data. Does nothing in a forked child."""
        if self._pid == os.getpid() and self._process.returncode is None:
            self._process.terminate()
            self._process.communicate()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_exception: object) -> None:
        self.close()
