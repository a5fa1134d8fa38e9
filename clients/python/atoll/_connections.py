"""HTTP connections with deadlines, and the pool that a process keeps for one gateway.

A connection returns to the pool only after a response has been read completely. After any
exception, including KeyboardInterrupt, it is closed, so no caller can read another's response.
"""

from __future__ import annotations

import collections
import contextlib
import http.client
import io
import os
import queue
import socket
import ssl
import time
from collections.abc import Mapping
from typing import Any

# Older idle connections are closed, because a firewall may have dropped them without notice.
_IDLE_SECONDS_MAX = 30.0


class _DeadlineReader(io.RawIOBase):
    """A connection's input. The deadline also limits a response that arrives byte by byte."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        return self._connection.timed_socket().recv_into(buffer)


class Connection:
    """A connection to the gateway. All operations raise `socket.timeout` after `deadline`."""

    def __init__(self, host: str, port: int, tls: ssl.SSLContext | None, deadline: float) -> None:
        self.deadline, self.idle_since = deadline, 0.0
        self._socket = socket.create_connection((host, port), self._remaining())
        try:
            self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            if tls is not None:
                self._socket = tls.wrap_socket(self.timed_socket(), server_hostname=host)
        except BaseException:
            self.close()
            raise

    def __del__(self) -> None:
        if hasattr(self, "_socket"):
            self.close()

    def _remaining(self) -> float:
        remaining = self.deadline - time.monotonic()
        if remaining <= 0:
            raise socket.timeout("timed out")
        return remaining

    def timed_socket(self) -> socket.socket:
        self._socket.settimeout(self._remaining())
        return self._socket

    def makefile(self, _mode: str) -> io.BufferedReader:
        """Returns the input stream, as `http.client.HTTPResponse` expects of a socket."""
        return io.BufferedReader(_DeadlineReader(self))

    def exchange(self, method: str, request: bytes) -> http.client.HTTPResponse:
        """Sends a request and reads the head of its response."""
        # A server may reject a large request and close the connection before it has read all of it.
        is_sent = False
        with contextlib.suppress(ConnectionError, ssl.SSLEOFError):
            self.timed_socket().sendall(request)
            is_sent = True
        response = http.client.HTTPResponse(self, method=method)  # type: ignore[arg-type]
        response.begin()
        # After an interim status, the final response is still on its way.
        response.will_close = response.will_close or not is_sent or response.status < 200
        return response

    def is_reusable(self) -> bool:
        """Returns false if the connection is old, or the peer has closed it or sent extra data."""
        if time.monotonic() - self.idle_since > _IDLE_SECONDS_MAX:
            return False
        try:
            self._socket.settimeout(0)
            self._socket.recv(1)
        except OSError as error:
            return isinstance(error, (BlockingIOError, ssl.SSLWantReadError))
        return False

    def interrupt(self) -> None:
        """Makes a read in another thread return."""
        with contextlib.suppress(OSError):
            socket.socket.shutdown(self._socket, socket.SHUT_RDWR)

    def close(self) -> None:
        """Closes the descriptor. It sends nothing, so a forked child can close its own copy."""
        self._socket.close()


class Pool:
    """The connections of one process. It uses no lock that a signal handler could wait for."""

    def __init__(self, size: int) -> None:
        self.pid, self._size = os.getpid(), size
        self._idle: collections.deque[Connection] = collections.deque()
        self.permits: queue.SimpleQueue[None] = queue.SimpleQueue()
        for _ in range(size):
            self.permits.put(None)

    def take(self) -> Connection | None:
        """Returns the most recently used connection that is still usable."""
        while True:
            try:
                connection = self._idle.pop()
            except IndexError:
                return None
            if connection.is_reusable():
                return connection
            connection.close()

    def give_back(self, connection: Connection) -> None:
        if len(self._idle) >= self._size:
            connection.close()
            return
        connection.idle_since = time.monotonic()
        self._idle.append(connection)

    def close(self) -> None:
        """Closes the idle connections."""
        with contextlib.suppress(IndexError):
            while True:
                self._idle.pop().close()


def encode_request(method: str, target: str, headers: Mapping[str, str], body: bytes) -> bytes:
    """Formats an HTTP/1.1 request. Raises ValueError for text that would corrupt the message."""
    lines = [f"{method} {target} HTTP/1.1", *(f"{name}: {text}" for name, text in headers.items())]
    if body or method in ("PUT", "POST"):
        lines.append(f"Content-Length: {len(body)}")
    if lines[0].count(" ") != 2 or not all(line.isascii() and line.isprintable() for line in lines):
        raise ValueError("the path and the headers of a request must be printable ASCII")
    return "\r\n".join([*lines, "", ""]).encode() + body
