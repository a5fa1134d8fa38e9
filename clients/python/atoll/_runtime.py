"""The operations that wait, in a blocking and in an asyncio version.

All other code is written once, as coroutines that wait only through a `Runtime`. The coroutines of
`BlockingRuntime` block their thread instead of suspending, so `run` completes them without an event
loop.
"""

import contextlib
import os
import socket
import ssl
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Awaitable, Coroutine, Iterator
from typing import Any, TypeVar, cast

import httpx

# The blocking client does not need asyncio, which is slow to import.
lazy import asyncio

_T = TypeVar("_T")

# The gateway and common proxies close a connection that has been idle for about a minute.
_ONE_CONNECTION = httpx.Limits(max_connections=1, keepalive_expiry=30)


def run(awaitable: Awaitable[_T]) -> _T:
    """Completes a coroutine that waits only through a `BlockingRuntime`."""
    try:
        next(awaitable.__await__())
    except StopIteration as stop:
        return cast(_T, stop.value)
    raise RuntimeError("a coroutine of the blocking client was suspended")


def iterate(items: AsyncIterator[_T]) -> Iterator[_T]:
    """Iterates over items that wait only through a `BlockingRuntime`."""
    while True:
        try:
            item = run(items.__anext__())
        except StopAsyncIteration:
            return
        yield item


class Runtime(ABC):
    """The connections of one client in one process or event loop.

    Each request has the exclusive use of an httpx transport. A shared transport closes connections
    that another thread has just begun to use, and never closes those of some cancelled tasks.

    Streams and locks are not pooled: they skip `admit`, and never queue behind other requests.
    """

    def __init__(self, max_connections: int, tls: ssl.SSLContext) -> None:
        self._scope, self._max_connections, self._tls = self.scope(), max_connections, tls
        self._idle: list[Any] = []

    @staticmethod
    @abstractmethod
    def scope() -> Any:
        """Identifies the current process or event loop."""

    @abstractmethod
    def is_abandoned(self) -> bool:
        """Returns true in a forked child, or after the event loop has been closed."""

    @abstractmethod
    def caller(self) -> object:
        """Identifies the calling thread or task."""

    @abstractmethod
    async def admit(self, timeout: float) -> bool:
        """Waits until fewer than `max_connections` pooled requests are in progress."""

    @abstractmethod
    def leave(self) -> None:
        """Ends what a successful `admit` has begun."""

    async def send(self, request: httpx.Request) -> httpx.Response:
        """Returns the response as soon as its headers have arrived."""
        try:
            transport = self._idle.pop()
        except IndexError:
            transport = self._create_transport()
        try:
            response = await self._handle(transport, request)
        except BaseException:
            self._discard(transport)
            raise
        response.extensions["transport"] = transport
        return response

    async def finish(self, response: httpx.Response, *, is_complete: bool) -> None:
        """Keeps the connection for a later request if the whole body was read, or closes it."""
        transport, is_kept = response.extensions.pop("transport"), False
        try:
            if is_complete and len(self._idle) < self._max_connections:
                await self._close_response(response)
                self._idle.append(transport)
                is_kept = True
        finally:
            if not is_kept:
                self._discard(transport)

    async def close(self) -> None:
        idle, self._idle = self._idle, []
        for transport in idle:
            self._discard(transport)

    @abstractmethod
    def _create_transport(self) -> Any: ...

    @abstractmethod
    async def _handle(self, transport: Any, request: httpx.Request) -> httpx.Response: ...

    @abstractmethod
    async def _close_response(self, response: httpx.Response) -> None: ...

    @abstractmethod
    def _discard(self, transport: Any) -> None:
        """Closes a transport, even if the caller is being cancelled."""

    @abstractmethod
    def chunks(self, response: httpx.Response) -> AsyncIterator[bytes]: ...

    @abstractmethod
    async def sleep(self, seconds: float) -> None: ...

    @abstractmethod
    def event(self) -> Any:
        """Returns a new event, which has the method `set`."""

    @abstractmethod
    async def wait(self, event: Any, timeout: float | None) -> bool:
        """Returns true as soon as the event is set, or false after the timeout."""

    @abstractmethod
    def spawn(self, work: Coroutine[Any, Any, None]) -> None:
        """Runs `work` in the background."""


def interrupt(response: httpx.Response) -> None:
    """Ends a read of the response's body in another thread or task."""
    with contextlib.suppress(OSError, AttributeError):
        connection = response.extensions["network_stream"].get_extra_info("socket")
        connection.shutdown(socket.SHUT_RDWR)


class BlockingRuntime(Runtime):
    def __init__(self, max_connections: int, tls: ssl.SSLContext) -> None:
        super().__init__(max_connections, tls)
        # The admitted threads, followed by the waiting ones. `threading.Semaphore` is not fair.
        self._queue: list[int] = []
        self._changed = threading.Condition()

    def __del__(self) -> None:
        if not self.is_abandoned():  # At a fork, another thread may have held a lock of httpx.
            run(self.close())

    @staticmethod
    def scope() -> int:
        return os.getpid()

    def is_abandoned(self) -> bool:
        return bool(self._scope != os.getpid())

    def caller(self) -> object:
        return threading.current_thread()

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

    def _create_transport(self) -> httpx.HTTPTransport:
        return httpx.HTTPTransport(verify=self._tls, limits=_ONE_CONNECTION)

    async def _handle(
        self, transport: httpx.HTTPTransport, request: httpx.Request
    ) -> httpx.Response:
        return transport.handle_request(request)

    async def _close_response(self, response: httpx.Response) -> None:
        response.close()

    def _discard(self, transport: httpx.HTTPTransport) -> None:
        transport.close()

    async def chunks(self, response: httpx.Response) -> AsyncIterator[bytes]:
        for chunk in cast(httpx.SyncByteStream, response.stream):
            yield chunk

    async def sleep(self, seconds: float) -> None:
        time.sleep(seconds)

    def event(self) -> threading.Event:
        return threading.Event()

    async def wait(self, event: threading.Event, timeout: float | None) -> bool:
        return event.wait(timeout)

    def spawn(self, work: Coroutine[Any, Any, None]) -> None:
        threading.Thread(target=run, args=(work,), name="atoll", daemon=True).start()


class AsyncioRuntime(Runtime):
    def __init__(self, max_connections: int, tls: ssl.SSLContext) -> None:
        super().__init__(max_connections, tls)
        self._permits = asyncio.Semaphore(max_connections)
        self._tasks: set[asyncio.Task[None]] = set()
        self._closing: set[asyncio.Task[None]] = set()

    @staticmethod
    def scope() -> tuple[int, asyncio.AbstractEventLoop]:
        return os.getpid(), asyncio.get_running_loop()

    def is_abandoned(self) -> bool:
        pid, loop = self._scope
        return bool(pid != os.getpid() or loop.is_closed())

    def caller(self) -> object:
        return asyncio.current_task()

    async def admit(self, timeout: float) -> bool:
        if not self._permits.locked():
            return await self._permits.acquire()
        return await _completes(self._permits.acquire(), timeout)

    def leave(self) -> None:
        self._permits.release()

    def _create_transport(self) -> httpx.AsyncHTTPTransport:
        return httpx.AsyncHTTPTransport(verify=self._tls, limits=_ONE_CONNECTION)

    async def _handle(
        self, transport: httpx.AsyncHTTPTransport, request: httpx.Request
    ) -> httpx.Response:
        return await transport.handle_async_request(request)

    async def _close_response(self, response: httpx.Response) -> None:
        await response.aclose()

    def _discard(self, transport: httpx.AsyncHTTPTransport) -> None:
        if not self.is_abandoned():
            task = self._scope[1].create_task(transport.aclose())
            self._closing.add(task)
            task.add_done_callback(self._closing.discard)

    def chunks(self, response: httpx.Response) -> AsyncIterator[bytes]:
        return cast(httpx.AsyncByteStream, response.stream).__aiter__()

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    def event(self) -> asyncio.Event:
        return asyncio.Event()

    async def wait(self, event: asyncio.Event, timeout: float | None) -> bool:
        return event.is_set() or await _completes(event.wait(), timeout)

    def spawn(self, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.create_task(work)
        self._tasks.add(task)  # The event loop keeps only a weak reference.
        task.add_done_callback(self._tasks.discard)

    async def close(self) -> None:
        await super().close()
        if self._closing:
            await asyncio.wait(self._closing)


async def _completes(awaitable: Awaitable[object], timeout: float | None) -> bool:
    try:
        await asyncio.wait_for(awaitable, timeout)
    except TimeoutError:
        return False
    return True
