"""The runtime of the asyncio client: tasks, and the connections of `aiohttp`."""

import contextlib
import functools
import os
import ssl
import weakref
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any

# The blocking client needs none of these, and they are slow to import.
lazy import asyncio

lazy import aiohttp
lazy import yarl

from ._runtime import IDLE_SECONDS_MAX, HttpRequest, HttpResponse, NetworkError, Runtime


class _Waiter:
    __slots__ = ("_future",)

    def __init__(self, future: asyncio.Future[None]) -> None:
        self._future = future

    def wake(self) -> None:
        if not self._future.done():
            self._future.set_result(None)

    async def wait(self, timeout: float) -> None:
        timer = self._future.get_loop().call_later(timeout, self.wake)
        try:
            await self._future
        finally:
            timer.cancel()


class _Response(HttpResponse):
    def __init__(self, runtime: AsyncioRuntime, response: aiohttp.ClientResponse) -> None:
        headers = {name.lower(): value for name, value in response.headers.items()}
        super().__init__(response.status, response.reason or "", headers)
        self._runtime, self._response = runtime, response

    async def receive(self, timeout: float) -> bytes:
        content = self._response.content
        try:
            if (part := content.read_nowait()) or content.at_eof():
                return part
            async with asyncio.timeout(timeout):
                return await content.readany()
        except (OSError, aiohttp.ClientError) as error:
            raise NetworkError(error) from error

    def finish(self) -> None:
        self._response.release()  # This closes the connection if the body has not arrived.
        self._runtime.end_request()

    def interrupt(self) -> None:
        self._response.close()


async def _send_once(
    request: aiohttp.ClientRequest, handler: aiohttp.ClientHandlerType
) -> aiohttp.ClientResponse:
    """Converts errors before aiohttp sees them, because it would repeat a PUT or a DELETE."""
    try:
        return await handler(request)
    except aiohttp.ClientConnectorCertificateError as error:
        raise NetworkError(error.certificate_error, is_unsent=True) from error
    except aiohttp.ClientConnectorError as error:
        raise NetworkError(error.os_error, is_unsent=True) from error
    except aiohttp.ConnectionTimeoutError as error:
        raise NetworkError(error, is_unsent=True) from error
    except (OSError, aiohttp.ClientError) as error:
        raise NetworkError(error) from error


def _close_now(session: aiohttp.ClientSession) -> None:
    """Runs the first step of `close`, which closes the connections. The others only wait."""
    closing = session.close()
    with contextlib.closing(closing), contextlib.suppress(StopIteration, RuntimeError):
        closing.send(None)


def _abandon(session: aiohttp.ClientSession, pid: int, loop: asyncio.AbstractEventLoop) -> None:
    """Disposes of the session of a client that its owner has not closed."""
    if pid == os.getpid() and loop.is_running():
        loop.call_soon_threadsafe(_close_now, session)
    else:
        session.detach()  # The garbage collector closes the sockets.


@functools.cache
def _connector_type() -> type[aiohttp.TCPConnector]:
    class QuietConnector(aiohttp.TCPConnector):
        def __del__(self, _warnings: Any = None) -> None:
            """Neither logs nor, in a forked child, unregisters the sockets of the parent."""

    return QuietConnector


class AsyncioRuntime(Runtime):
    """All requests share one session, which exists from the first of them."""

    def __init__(self, max_connections: int, tls: ssl.SSLContext) -> None:
        super().__init__(max_connections, tls)
        self._loop = asyncio.get_running_loop()
        self._permits = asyncio.Semaphore(max_connections)
        self._tasks: set[asyncio.Task[None]] = set()
        self._session: aiohttp.ClientSession | None = None
        self._requests, self._is_closed = 0, False

    @staticmethod
    def scope() -> tuple[int, asyncio.AbstractEventLoop]:
        return os.getpid(), asyncio.get_running_loop()

    def is_abandoned(self) -> bool:
        pid, loop = self._scope
        return bool(pid != os.getpid() or loop.is_closed())

    def caller(self) -> object:
        return asyncio.current_task()

    def should_batch(self) -> bool:
        return True  # The batch is sent in the next iteration of the event loop.

    async def admit(self, timeout: float) -> bool:
        if not self._permits.locked():
            return await self._permits.acquire()
        return await _completes(self._permits.acquire(), timeout)

    def leave(self) -> None:
        self._permits.release()

    async def send(self, request: HttpRequest) -> HttpResponse:
        session = self._session = self._session or self._create_session()
        self._requests += 1
        try:
            # aiohttp's own limit on the connection must expire first, since it proves more.
            async with asyncio.timeout(request.timeout + 0.001):
                response = await session.request(
                    request.method,
                    yarl.URL(request.gateway + request.path, encoded=True),
                    headers=request.headers,
                    # aiohttp warns about a large `bytes` object, but not about a view of it.
                    data=memoryview(request.body) if request.body else None,
                    allow_redirects=False,
                    timeout=aiohttp.ClientTimeout(
                        connect=request.connect_timeout, ceil_threshold=float("inf")
                    ),
                )
        except BaseException as error:
            self.end_request()
            if isinstance(error, TimeoutError):
                raise NetworkError(error) from error
            raise
        return _Response(self, response)

    def _create_session(self) -> aiohttp.ClientSession:
        connector = _connector_type()(limit=0, keepalive_timeout=IDLE_SECONDS_MAX, ssl=self._tls)
        session = aiohttp.ClientSession(
            connector=connector,
            cookie_jar=aiohttp.DummyCookieJar(),
            skip_auto_headers=("Accept", "Accept-Encoding", "Content-Type", "User-Agent"),
            auto_decompress=False,
            middlewares=(_send_once,),
            read_bufsize=1 << 20,
        )
        self._finalizer = weakref.finalize(self, _abandon, session, *self._scope)
        return session

    def end_request(self) -> None:
        """Records that a request no longer needs its connection."""
        self._requests -= 1
        if self._is_closed and not self.is_abandoned() and (session := self._take_unused()):
            _close_now(session)

    async def close(self) -> None:
        self._is_closed = True
        if session := self._take_unused():
            await session.close()

    def _take_unused(self) -> aiohttp.ClientSession | None:
        if self._session is None or self._requests:
            return None
        self._finalizer.detach()
        session, self._session = self._session, None
        return session

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    def event(self) -> asyncio.Event:
        return asyncio.Event()

    async def wait(self, event: asyncio.Event, timeout: float | None) -> bool:
        return event.is_set() or await _completes(event.wait(), timeout)

    def waiter(self) -> _Waiter:
        return _Waiter(self._loop.create_future())

    def spawn(self, work: Coroutine[Any, Any, None]) -> Callable[[], object]:
        task = self._loop.create_task(work)
        self._tasks.add(task)  # The event loop keeps only a weak reference.
        task.add_done_callback(self._tasks.discard)
        return task.cancel


async def _completes(awaitable: Awaitable[object], timeout: float | None) -> bool:
    try:
        await asyncio.wait_for(awaitable, timeout)
    except TimeoutError:
        return False
    return True
