"""Sends the calls that are ready together as one batch.

A batch stays open until its sender runs and has a connection; no timer delays it. Each caller then
waits for its own outcome until its own deadline, and can leave without affecting the others.
"""

import contextlib
import copy
import threading
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field

from ._calls import BATCH_BYTES_MAX, CALLS_MAX, Outcome
from ._messages import network_error, pool_timeout
from ._runtime import NetworkError, Runtime, Waiter
from .errors import AtollError


@dataclass(frozen=True, slots=True)
class Destination:
    """What the calls of a batch have in common."""

    gateway: str
    path: str


Deliver = Callable[[int, Outcome], object]
Exchange = Callable[[Runtime, Destination, list[bytes], float, Deliver], Awaitable[None]]
"""Sends encoded calls, and delivers each outcome that arrives before the deadline."""


@dataclass(slots=True)
class _Call:
    encoded: bytes
    deadline: float
    waiter: Waiter
    outcome: Outcome | None = None
    has_left: bool = False


@dataclass(slots=True)
class _Batch:
    calls: list[_Call] = field(default_factory=list)
    size: int = 0
    # The number of calls that have neither an outcome nor left.
    waiting: int = 0
    is_sent: bool = False
    cancel: Callable[[], object] = lambda: None


class Coalescer:
    """The open batches of one runtime."""

    def __init__(self, runtime: Runtime) -> None:
        self.runtime = runtime
        self._lock = threading.Lock()
        self._open: dict[Destination, _Batch] = {}

    async def call(
        self, exchange: Exchange, to: Destination, encoded: bytes, deadline: float
    ) -> Outcome:
        """Sends a call in the next batch, and returns its outcome."""
        call = _Call(encoded, deadline, self.runtime.waiter())
        with self._lock:
            batch = self._open.get(to)
            size = len(encoded)
            if not batch or len(batch.calls) == CALLS_MAX or batch.size + size > BATCH_BYTES_MAX:
                batch = self._open[to] = _Batch()
            batch.calls.append(call)
            batch.size += size
            batch.waiting += 1
            is_first = len(batch.calls) == 1
        try:
            if is_first:
                batch.cancel = self.runtime.spawn(self._send(exchange, to, batch))
            await call.waiter.wait(deadline - time.monotonic())
        finally:
            is_unsent = call.outcome is None and self._leave(to, batch, call)
        if call.outcome is not None:
            return call.outcome
        if is_unsent:
            return pool_timeout()
        return network_error(to.gateway, NetworkError(TimeoutError("the call has no outcome")))

    def _leave(self, to: Destination, batch: _Batch, call: _Call) -> bool:
        """Stops waiting for an outcome. Returns true if the call will never be sent."""
        with self._lock:
            if call.outcome is None:
                call.has_left = True
                batch.waiting -= 1
                if not batch.waiting:
                    self._close(to, batch)
                    batch.cancel()
            return not batch.is_sent

    def _close(self, to: Destination, batch: _Batch) -> None:
        if self._open.get(to) is batch:
            del self._open[to]

    def _deliver(self, batch: _Batch, call: _Call, outcome: Outcome) -> None:
        with self._lock:
            if call.outcome is None and not call.has_left:
                call.outcome = outcome
                batch.waiting -= 1
                call.waiter.wake()

    async def _send(self, exchange: Exchange, to: Destination, batch: _Batch) -> None:
        failure = pool_timeout()
        try:
            with contextlib.ExitStack() as admission:
                try:
                    if not await self.runtime.admit(batch.calls[0].deadline - time.monotonic()):
                        return
                    admission.callback(self.runtime.leave)
                finally:
                    with self._lock:
                        self._close(to, batch)
                with self._lock:
                    batch.is_sent = True
                    calls = [call for call in batch.calls if not call.has_left]
                failure = network_error(to.gateway, NetworkError(EOFError("the batch has ended")))
                if calls:
                    await exchange(
                        self.runtime,
                        to,
                        [call.encoded for call in calls],
                        max(call.deadline for call in calls),
                        lambda index, outcome: self._deliver(batch, calls[index], outcome),
                    )
        except AtollError as error:
            failure = error
        finally:
            for call in batch.calls if batch.waiting else ():
                self._deliver(batch, call, copy.copy(failure))
