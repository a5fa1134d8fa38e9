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
import threading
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


class Permits:
    """Limits the number of concurrent requests, and admits waiting threads in order of arrival.

    A request holds its own lock, the ticket, in a `with` statement for as long as it waits or runs.
    The interpreter releases that lock whatever interrupts the request, so no permit can leak.
    """

    def __init__(self, size: int) -> None:
        self._size = size
        self._mutex = threading.RLock()  # reentrant, because a signal handler may use the client
        self._admitted: list[threading.Lock] = []
        self._waiting: collections.deque[tuple[threading.Lock, queue.SimpleQueue[None]]]
        self._waiting = collections.deque()

    def wait(self, ticket: threading.Lock, deadline: float) -> bool:
        """Waits until the holder of `ticket` is admitted. Returns false at the deadline."""
        wakeup: queue.SimpleQueue[None] = queue.SimpleQueue()
        self._waiting.append((ticket, wakeup))
        while True:
            # Polling covers a request that was interrupted before it could call `admit`.
            self.admit()
            with contextlib.suppress(queue.Empty):
                wakeup.get(timeout=min(max(deadline - time.monotonic(), 0), 0.25))
                return True
            if time.monotonic() >= deadline:
                return False

    def admit(self) -> None:
        """Passes the permits of released tickets to the longest-waiting threads."""
        with self._mutex:
            self._admitted = [ticket for ticket in self._admitted if ticket.locked()]
            while self._waiting and len(self._admitted) < self._size:
                ticket, wakeup = entry = self._waiting[0]
                if ticket.locked():
                    self._admitted.append(ticket)
                    wakeup.put(None)
                # This comes last, so that an interruption loses no waiter.
                with contextlib.suppress(ValueError):
                    self._waiting.remove(entry)


class Pool:
    """The connections of one process."""

    def __init__(self, size: int) -> None:
        self.pid, self._size = os.getpid(), size
        self._idle: collections.deque[Connection] = collections.deque()
        self.permits = Permits(size)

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
