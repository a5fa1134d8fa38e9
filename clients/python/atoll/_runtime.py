"""The operations that wait, in a blocking and in an asyncio version.

All other code is written once, as coroutines that wait only through a `Runtime`. The coroutines of
the blocking runtime block their thread instead of suspending, so `run` completes them without an
event loop.
"""

import ssl
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterator
from dataclasses import dataclass
from typing import Any, Protocol, TypeVar, cast

_T = TypeVar("_T")

# The gateway and common proxies close a connection that has been idle for about a minute.
IDLE_SECONDS_MAX = 30


def run(awaitable: Awaitable[_T]) -> _T:
    """Completes a coroutine that waits only through the blocking runtime."""
    try:
        next(awaitable.__await__())
    except StopIteration as stop:
        return cast(_T, stop.value)
    raise RuntimeError("a coroutine of the blocking client was suspended")


def iterate(items: AsyncIterator[_T]) -> Iterator[_T]:
    """Iterates over items that wait only through the blocking runtime."""
    while True:
        try:
            item = run(items.__anext__())
        except StopAsyncIteration:
            return
        yield item


@dataclass(slots=True)
class HttpRequest:
    """An HTTP request.

    Attributes:
        gateway: The base URL, which may have a path prefix.
        path: The encoded path and query.
        timeout: The time limit until the headers of the response, in seconds.
        connect_timeout: The part of it in which the connection must be established.
    """

    gateway: str
    method: str
    path: str
    headers: dict[str, str]
    body: bytes
    timeout: float
    connect_timeout: float


class NetworkError(Exception):
    """An exchange has failed with `cause`. If it `is_unsent`, there never was a connection."""

    def __init__(self, cause: BaseException, *, is_unsent: bool = False) -> None:
        super().__init__(cause)
        self.cause, self.is_unsent = cause, is_unsent


class HttpResponse(ABC):
    """A response whose headers have arrived. Their names are in lowercase."""

    def __init__(self, status: int, reason: str, headers: dict[str, str]) -> None:
        self.status, self.reason, self.headers = status, reason, headers

    @property
    def media_type(self) -> str:
        return self.headers.get("content-type", "").partition(";")[0]

    @abstractmethod
    async def receive(self, timeout: float) -> bytes:
        """Returns the next part of the body, which is empty at its end. Raises `NetworkError`."""

    @abstractmethod
    def finish(self) -> None:
        """Keeps the connection for a later request if the whole body was read, or closes it."""

    @abstractmethod
    def interrupt(self) -> None:
        """Ends a `receive` in another thread or task."""


class Waiter(Protocol):
    """Lets one thread or task wait once for another."""

    def wake(self) -> None: ...

    async def wait(self, timeout: float) -> None: ...


class Runtime(ABC):
    """The connections of one client in one process or event loop.

    Streams and locks are not pooled: they skip `admit`, and never queue behind other requests.
    """

    def __init__(self, max_connections: int, tls: ssl.SSLContext) -> None:
        self._scope, self._max_connections, self._tls = self.scope(), max_connections, tls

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
    def should_batch(self) -> bool:
        """Returns true if a call should join a batch instead of being sent by its caller."""

    @abstractmethod
    async def admit(self, timeout: float) -> bool:
        """Waits until fewer than `max_connections` pooled requests are in progress."""

    @abstractmethod
    def leave(self) -> None:
        """Ends what a successful `admit` has begun."""

    @abstractmethod
    async def send(self, request: HttpRequest) -> HttpResponse:
        """Sends a request at most once, and waits for the headers. Raises `NetworkError`."""

    @abstractmethod
    async def close(self) -> None:
        """Closes the idle connections, and the others when their requests end."""

    @abstractmethod
    async def sleep(self, seconds: float) -> None: ...

    @abstractmethod
    def event(self) -> Any:
        """Returns a new event, which has the method `set`."""

    @abstractmethod
    async def wait(self, event: Any, timeout: float | None) -> bool:
        """Returns true as soon as the event is set, or false after the timeout."""

    @abstractmethod
    def waiter(self) -> Waiter:
        """Returns a new waiter, which costs less than an event."""

    @abstractmethod
    def spawn(self, work: Coroutine[Any, Any, None]) -> Callable[[], object]:
        """Runs `work` in the background. The result cancels it, if the runtime can do that."""
