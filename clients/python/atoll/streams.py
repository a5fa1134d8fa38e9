"""Watches and log followers: server-sent events that resume after a disconnection."""

from __future__ import annotations

import http.client
import logging
import math
import os
import time
from collections.abc import Callable, Iterator
from typing import TypeVar

from . import errors
from ._connections import Connection
from ._encoding import Document, Duration, integer, seconds
from ._transport import NETWORK_ERRORS, Backoff, Transport, interpret, parse_json
from .errors import NOT_APPLIED, AtollError

_Event = TypeVar("_Event")

# The gateway sends a comment every 15 seconds, so a connection that is silent for longer is dead.
_SILENCE_SECONDS_MAX = 40.0

_logger = logging.getLogger("atoll")


class EventStream(Iterator[_Event]):
    """An endless iterator of events with its own connection, for one consumer at a time.

    If the first connection cannot be established within the client's timeout, `next` raises the
    error. Afterwards the stream reconnects for as long as the errors are transient. It remains
    usable after any exception.

    Attributes:
        position: The revision or offset of the last event, after which the stream resumes.
    """

    def __init__(
        self,
        transport: Transport,
        path: str,
        position: int | None,
        timeout: Duration | None,
        decode: Callable[[Document], _Event],
        *,
        restarts_if_lost: bool,
    ) -> None:
        self.position = position
        self._transport, self._path, self._decode = transport, path, decode
        self._timeout = math.inf if timeout is None else seconds(timeout)
        self._restarts_if_lost = restarts_if_lost
        self._open: tuple[Connection, http.client.HTTPResponse] | None = None
        self._pid, self._has_connected, self._is_closed = os.getpid(), False, False

    def __enter__(self) -> EventStream[_Event]:
        return self

    def __exit__(self, *_exception: object) -> None:
        self.close()

    def close(self) -> None:
        """Ends the iteration. Another thread may call this while the consumer waits."""
        self._is_closed = True
        opened, self._open = self._open, None
        if opened is not None and self._pid == os.getpid():
            opened[0].interrupt()  # the descriptor is closed when the consumer has let go of it

    def __next__(self) -> _Event:
        started = time.monotonic()
        backoff = Backoff(started + self._timeout)
        while not self._is_closed:
            try:
                position, document = self._receive(backoff.deadline)
                event = self._decode(document)
                self.position = position
                return event
            except BaseException as error:
                self._disconnect()
                if not isinstance(error, AtollError):
                    raise
                if self._is_closed:
                    break
                error.effect = NOT_APPLIED
                if isinstance(error, errors.PositionLostError) and self._restarts_if_lost:
                    self.position = None
                now = time.monotonic()
                is_late = not self._has_connected and now > started + self._transport.timeout
                if is_late or not error.transient:
                    raise
                if now >= backoff.deadline:
                    message = f"no event arrived within {self._timeout} s"
                    raise errors.AtollTimeoutError(message, transient=True) from error
                _logger.info("resuming an event stream after: %s", error)
                time.sleep(min(backoff.next_delay(), backoff.deadline - now))
        self._disconnect()
        raise StopIteration

    def _disconnect(self) -> None:
        opened, self._open = self._open, None
        if opened is not None:
            opened[0].close()

    def _connect(self, deadline: float) -> tuple[Connection, http.client.HTTPResponse]:
        headers = {"Accept": "text/event-stream"}
        if self.position is not None:
            headers["Last-Event-ID"] = integer(self.position)
        request = self._transport.encode("GET", self._path, headers, b"")
        deadline = min(deadline, time.monotonic() + self._transport.timeout)
        connection = self._transport.connect(deadline)
        try:
            response = connection.exchange("GET", request)
            if response.status != 200 or response.headers.get_content_type() != headers["Accept"]:
                interpret(response, response.read(), "an event stream")  # always raises
        except BaseException:
            connection.close()
            raise
        self._has_connected = True
        return connection, response

    def _receive(self, deadline: float) -> tuple[int, Document]:
        """Returns the ID and the data of the next complete event."""
        if self._pid != os.getpid():
            self._disconnect()
            self._pid = os.getpid()
        fields: dict[bytes, bytes] = {}
        try:
            connection, response = self._open = self._open or self._connect(deadline)
            while not self._is_closed:
                connection.deadline = min(deadline, time.monotonic() + _SILENCE_SECONDS_MAX)
                line = response.readline()
                if not line.endswith(b"\n"):
                    break
                if line.strip():
                    name, _, value = line.partition(b":")
                    fields[name] = value.strip()
                elif b"data" in fields:
                    document = parse_json(fields[b"data"])
                    if errors.is_problem(document):
                        raise errors.from_problem(document)
                    if "schema" not in document or not fields.get(b"id", b"").isdigit():
                        raise errors.ProxyError("an event is malformed", transient=True)
                    return int(fields[b"id"]), document
            raise ConnectionResetError("the stream has ended")
        except AtollError:
            raise
        except NETWORK_ERRORS as error:
            raise self._transport.network_error("no event from", error, NOT_APPLIED) from error
