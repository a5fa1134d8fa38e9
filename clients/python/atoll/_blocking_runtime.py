"""The runtime of the blocking client: threads, and the connections of `http.client`."""

import contextlib
import http.client
import os
import select
import socket
import ssl
import threading
import time
import urllib.parse
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from typing import Any

from ._runtime import IDLE_SECONDS_MAX, HttpRequest, HttpResponse, NetworkError, Runtime, run

# A batch costs a thread, so this many callers send their own requests.
_DIRECT_REQUESTS_MAX = 4

_RECEIVE_BYTES_MAX = 256 << 10


@dataclass(slots=True)
class _Connection:
    gateway: str
    prefix: str
    http: http.client.HTTPConnection
    # `http` forgets its socket as soon as a response announces that it is the last.
    sock: socket.socket
    idle_since: float = 0

    def is_usable(self) -> bool:
        """Returns false if the peer has closed the idle connection, or may be about to."""
        poll = select.poll()
        poll.register(self.sock, select.POLLIN)
        return time.monotonic() < self.idle_since + IDLE_SECONDS_MAX and not poll.poll(0)


class _Waiter:
    __slots__ = ("_lock",)

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._lock.acquire()

    def wake(self) -> None:
        self._lock.release()

    async def wait(self, timeout: float) -> None:
        self._lock.acquire(timeout=max(timeout, 0))


class _Response(HttpResponse):
    def __init__(
        self, runtime: BlockingRuntime, connection: _Connection, response: http.client.HTTPResponse
    ) -> None:
        headers = {name.lower(): value for name, value in response.getheaders()}
        super().__init__(response.status, response.reason, headers)
        self._runtime, self._connection, self._response = runtime, connection, response
        self._is_complete = False

    async def receive(self, timeout: float) -> bytes:
        response, started, part = self._response, time.monotonic(), b""
        try:
            if not response.isclosed():
                self._connection.sock.settimeout(timeout)
                part = response.read1(_RECEIVE_BYTES_MAX)
            if not part and response.length:
                raise http.client.IncompleteRead(b"", response.length)
        except (OSError, http.client.HTTPException) as error:
            raise _failure(error, started + timeout / 2) from error
        self._is_complete = not part
        return part

    def finish(self) -> None:
        self._response.close()
        if self._is_complete and not self._response.will_close:
            self._runtime.keep(self._connection)
        else:
            self._connection.http.close()

    def interrupt(self) -> None:
        with contextlib.suppress(OSError):
            socket.socket.shutdown(self._connection.sock, socket.SHUT_RDWR)


def _failure(error: Exception, expected_at: float, *, is_unsent: bool = False) -> NetworkError:
    """Raises a `TimeoutError` that precedes `expected_at`, which a signal handler has raised."""
    if type(error) is TimeoutError and error.errno is None and time.monotonic() < expected_at:
        raise error
    return NetworkError(error, is_unsent=is_unsent)


class BlockingRuntime(Runtime):
    """Each request has the exclusive use of a connection."""

    def __init__(self, max_connections: int, tls: ssl.SSLContext) -> None:
        super().__init__(max_connections, tls)
        self._idle: list[_Connection] = []
        # The admitted threads, followed by the waiting ones. `threading.Semaphore` is not fair.
        self._queue: list[int] = []
        self._changed = threading.Condition()

    def __del__(self) -> None:
        run(self.close())  # In a forked child, this closes only its copies of the descriptors.

    @staticmethod
    def scope() -> int:
        return os.getpid()

    def is_abandoned(self) -> bool:
        return bool(self._scope != os.getpid())

    def caller(self) -> object:
        return threading.current_thread()

    def should_batch(self) -> bool:
        return len(self._queue) >= min(_DIRECT_REQUESTS_MAX, self._max_connections)

    async def admit(self, timeout: float) -> bool:
        thread, is_admitted = threading.get_ident(), False
        with self._changed:
            self._queue.append(thread)
            try:
                is_admitted = self._changed.wait_for(
                    lambda: thread in self._queue[: self._max_connections], timeout
                )
            finally:
                if not is_admitted:
                    self.leave()
        return is_admitted

    def leave(self) -> None:
        with self._changed:
            self._queue.remove(threading.get_ident())
            self._changed.notify_all()

    async def send(self, request: HttpRequest) -> HttpResponse:
        started = time.monotonic()
        connection = self._take_idle(request.gateway) or self._connect(request)
        try:
            connection.sock.settimeout(request.timeout)
            # A server that refuses a request may respond without reading all of it.
            with contextlib.suppress(BrokenPipeError, ConnectionResetError):
                path = connection.prefix + request.path
                connection.http.request(request.method, path, request.body, request.headers)
            return _Response(self, connection, connection.http.getresponse())
        except BaseException as error:
            connection.http.close()
            if isinstance(error, (OSError, http.client.HTTPException)):
                raise _failure(error, started + request.timeout / 2) from error
            raise

    def _take_idle(self, gateway: str) -> _Connection | None:
        while True:
            try:
                connection = self._idle.pop()
            except IndexError:
                return None
            if connection.gateway == gateway and connection.is_usable():
                return connection
            connection.http.close()

    def _connect(self, request: HttpRequest) -> _Connection:
        url, timeout = urllib.parse.urlsplit(request.gateway), request.connect_timeout
        started = time.monotonic()
        connection = (
            http.client.HTTPSConnection(url.netloc, timeout=timeout, context=self._tls)
            if url.scheme == "https"
            else http.client.HTTPConnection(url.netloc, timeout=timeout)
        )
        try:
            connection.connect()
        except OSError as error:
            connection.close()
            raise _failure(error, started + timeout / 2, is_unsent=True) from error
        return _Connection(request.gateway, url.path, connection, connection.sock)

    def keep(self, connection: _Connection) -> None:
        """Makes a connection available to later requests."""
        if len(self._idle) < self._max_connections:
            connection.idle_since = time.monotonic()
            self._idle.append(connection)
        else:
            connection.http.close()

    async def close(self) -> None:
        idle, self._idle = self._idle, []
        for connection in idle:
            connection.http.close()

    async def sleep(self, seconds: float) -> None:
        time.sleep(seconds)

    def event(self) -> threading.Event:
        return threading.Event()

    async def wait(self, event: threading.Event, timeout: float | None) -> bool:
        return event.wait(timeout)

    def waiter(self) -> _Waiter:
        return _Waiter()

    def spawn(self, work: Coroutine[Any, Any, None]) -> Callable[[], object]:
        threading.Thread(target=run, args=(work,), name="atoll", daemon=True).start()
        return lambda: None
