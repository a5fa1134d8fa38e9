"""Watches and log followers: server-sent events that resume after a disconnection."""

import logging
import math
import time
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, field
from typing import TypeVar

from . import errors
from ._encoding import Document, Duration, integer, optional_integer, seconds
from ._messages import Request, interpret, network_error, parse_json
from ._runtime import HttpResponse, NetworkError, Runtime
from ._transport import Backoff, Transport
from .errors import NOT_APPLIED, AtollError

_Event = TypeVar("_Event")

# The gateway sends a comment every 15 seconds, so a connection that is silent for longer is dead.
_SILENCE_SECONDS_MAX = 20.0

# How often a stream that waits to reconnect checks whether it has been closed.
_CLOSE_POLL_SECONDS = 1.0

_EVENT_STREAM = "text/event-stream"

_logger = logging.getLogger("atoll")


@dataclass
class _Connection:
    runtime: Runtime
    response: HttpResponse
    buffer: bytearray = field(default_factory=bytearray)


class AsyncEventStream(AsyncIterator[_Event]):
    """An endless iterator of events with its own connection, for one consumer at a time.

    If the first connection cannot be established within the client's timeout, the iteration raises
    the error. Afterwards the stream reconnects for as long as the errors are transient. It remains
    usable after any exception.

    Attributes:
        position: The revision or offset of the last event, after which the stream resumes.
    """

    def __init__(
        self,
        transport: Transport,
        path: str,
        position: int | None,
        idle_timeout: Duration | None,
        decode: Callable[[Document], _Event],
        *,
        restarts_if_lost: bool,
    ) -> None:
        self.position = optional_integer(position)
        self._transport, self._path, self._decode = transport, path, decode
        self._timeout = math.inf if idle_timeout is None else seconds(idle_timeout)
        self._restarts_if_lost = restarts_if_lost
        self._connection: _Connection | None = None
        self._gateway = ""
        self._has_connected = self._is_closed = self._is_receiving = False

    async def __aenter__(self) -> AsyncEventStream[_Event]:
        return self

    async def __aexit__(self, *_exception: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Ends the iteration. Another thread or task may call this while the consumer waits."""
        self._is_closed = True
        if not self._is_receiving:
            await self._disconnect()
        elif (connection := self._connection) is not None:
            connection.response.interrupt()

    async def __anext__(self) -> _Event:
        started, backoff = time.monotonic(), Backoff(self._transport, self._timeout)
        self._is_receiving = True
        try:
            while not self._is_closed:
                try:
                    position, document = await self._receive(backoff.deadline)
                    event, self.position = self._decode(document), position
                    return event
                except BaseException as error:
                    await self._disconnect()
                    if not isinstance(error, AtollError):
                        raise
                    if not self._is_closed:
                        await self._recover(error, started, backoff)
        finally:
            self._is_receiving = False
        await self._disconnect()
        raise StopAsyncIteration

    async def _recover(self, error: AtollError, started: float, backoff: Backoff) -> None:
        """Waits before the next connection, or raises an error."""
        error.effect = NOT_APPLIED
        if isinstance(error, errors.PositionLostError) and self._restarts_if_lost:
            self.position = None
        if time.monotonic() < backoff.deadline:
            self._transport.blame(self._gateway, error)
        wait = errors.required_wait(error)
        connect_deadline = started + self._transport.timeout
        is_late = not self._has_connected and time.monotonic() + wait > connect_deadline
        if is_late or not error.transient:
            raise error
        if (delay := backoff.next_delay(wait)) is None:
            if isinstance(error, errors.RateLimitedError):
                raise error
            message = f"no event arrived within {self._timeout} s"
            raise errors.AtollTimeoutError(message, transient=True) from error
        _logger.info("resuming an event stream after: %s", error)
        while delay > 0 and not self._is_closed:
            await self._transport.runtime.sleep(min(delay, _CLOSE_POLL_SECONDS))
            delay -= _CLOSE_POLL_SECONDS

    async def _disconnect(self) -> None:
        connection, self._connection = self._connection, None
        if connection is not None and not connection.runtime.is_abandoned():
            connection.response.finish()

    async def _connect(self, deadline: float) -> _Connection:
        transport, headers = self._transport, {"Accept": _EVENT_STREAM}
        if self.position is not None:
            headers["Last-Event-ID"] = integer(self.position)
        deadline = min(deadline, time.monotonic() + transport.timeout)
        await transport.discover(deadline)
        self._gateway = transport.gateways.current
        request = Request("GET", self._path, None, headers=headers, is_pooled=False)
        timeout = min(deadline - time.monotonic(), transport.timeout / 2)
        runtime = transport.runtime
        response = await transport.open(runtime, self._gateway, request, timeout)
        if response.status != 200 or response.media_type != _EVENT_STREAM:
            body = await transport.read(self._gateway, response, deadline)
            interpret(response, body, "an event stream")  # always raises
        self._has_connected = True
        return _Connection(runtime, response)

    async def _receive(self, deadline: float) -> tuple[int, Document]:
        """Returns the ID and the data of the next complete event."""
        if self._connection is None or self._connection.runtime.is_abandoned():
            self._connection = await self._connect(deadline)
        buffer, response = self._connection.buffer, self._connection.response
        while True:
            while (end := buffer.find(b"\n\n")) >= 0:
                lines = (line.partition(b":") for line in bytes(buffer[:end]).split(b"\n"))
                fields = {name: value.strip() for name, _, value in lines}
                del buffer[: end + 2]
                if b"data" in fields:
                    return _parse_event(fields)
            self._transport.check_size(len(buffer))
            try:
                if time.monotonic() > deadline or self._is_closed:
                    raise NetworkError(TimeoutError("no event has arrived"))
                if not (chunk := await response.receive(min(self._timeout, _SILENCE_SECONDS_MAX))):
                    raise NetworkError(EOFError("the stream has ended"))
            except NetworkError as error:
                raise network_error(self._gateway, error) from error.cause
            buffer += chunk


def _parse_event(fields: dict[bytes, bytes]) -> tuple[int, Document]:
    document = parse_json(fields[b"data"])
    if errors.is_problem(document):
        raise errors.from_problem(document)
    if "schema" not in document or not fields.get(b"id", b"").isdigit():
        raise errors.ProxyError("an event is malformed", transient=True)
    return int(fields[b"id"]), document
