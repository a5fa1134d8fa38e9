"""Distributed locks with leases, background renewal and fencing tokens."""

import contextlib
import functools
import logging
import os
import socket
import threading
import time
import uuid
import weakref
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any

from ._encoding import Data, Document, Duration, key_url, milliseconds_text, seconds
from ._messages import Request
from ._runtime import run
from ._transport import Backoff, Transport
from .errors import AtollError, LockHeldError, LockLostError, required_wait
from .values import receipt_of

# The longest wait of one request, in seconds. A gateway that hangs is noticed only after it.
_POLL_SECONDS = 10.0

# The time for which an interrupted call waits for the release of its lock, and how often it looks.
_CLEANUP_WAIT_SECONDS = 0.5
_CLEANUP_POLL_SECONDS = 0.002

_logger = logging.getLogger("atoll")


def _now() -> float:
    """Returns a monotonic time that, where possible, also advances while the host is suspended."""
    clock = getattr(time, "CLOCK_BOOTTIME", None)
    return time.monotonic() if clock is None else time.clock_gettime(clock)


@dataclass(frozen=True)
class LockSettings:
    """The arguments of `Bucket.lock`. `ttl` is formatted for the gateway, and `wait` in seconds."""

    bucket: str
    name: Data
    query: Document
    ttl: str
    wait: float
    holder: str | None
    on_lost: Callable[[], object] | None


@dataclass
class _Acquisition:
    """One call of `acquire`.

    Attributes:
        headers: The operation ID, which identifies this waiter in all its requests.
        is_pending: Whether the cluster may list this waiter as the holder or in the queue.
    """

    holder: str
    headers: dict[str, str]
    is_pending: bool = False


class AsyncLock:
    """A lock in a strong bucket, the same as that of `atoll lock`. Create one with `Bucket.lock`.

    Threads or tasks can share this object, and they exclude each other. The lock is not reentrant.
    """

    def __init__(self, transport: Transport, settings: LockSettings) -> None:
        self._transport, self._settings, self.name = transport, settings, settings.name
        self._leases: dict[object, AsyncLease] = {}
        self._callers: weakref.WeakSet[Any] = weakref.WeakSet()

    def __reduce__(self) -> tuple[Any, ...]:
        """Makes copies that do not hold the lock."""
        return AsyncLock, (self._transport, self._settings)

    async def __aenter__(self) -> AsyncLease:
        return await self.acquire()

    async def __aexit__(self, error_type: object, *_details: object) -> None:
        try:
            await self.release()
        except AtollError as error:
            if error_type is None:
                raise
            _logger.warning("cannot release the lock %r: %s", self.name, error)

    async def acquire(self) -> AsyncLease:
        """Waits for the lock, and renews it in the background until it is released.

        A call that fails or is cancelled releases the lock if it may have been granted.

        Raises:
            LockHeldError: The lock did not become free within `wait`.
            AtollError: The cluster was still unavailable at the end of `wait`.
        """
        caller = self._transport.runtime.caller()
        if caller in self._leases and self._leases[caller].is_held:
            raise RuntimeError(f"the caller already holds the lock {self.name!r}")
        self._callers.add(caller)
        for owner, earlier in list(self._leases.items()):
            if earlier._is_released:
                self._leases.pop(owner, None)
        holder = self._settings.holder or f"{socket.gethostname()[:100]}:{os.getpid()}"
        acquisition = _Acquisition(holder, {"Idempotency-Key": uuid.uuid4().hex})
        lease = None
        try:
            granted, sent = await self._wait_for_grant(acquisition)
            if _now() > sent + int(granted["ttl_ms"]) / 3000:
                sent = _now()  # The lease began at an unknown time during the wait.
                await self._transport.request(self._request("PUT", {"token": granted["token"]}))
            lease = self._leases[caller] = AsyncLease(self, granted, sent)
            lease._runtime.spawn(lease._keep_alive())
            return lease
        except BaseException as error:
            if lease is not None:
                lease._end()
            if acquisition.is_pending:
                await self._clean_up(functools.partial(self._withdraw, acquisition), error)
            raise

    async def release(self) -> None:
        """Releases the lease that this thread or task acquired. See `Lease.release`.

        Raises:
            RuntimeError: The lease belongs to another thread or task; use `Lease.release`.
        """
        caller = self._transport.runtime.caller()
        if (lease := self._leases.pop(caller, None)) is not None:
            await lease.release()
        elif caller not in self._callers and any(it.is_held for it in list(self._leases.values())):
            raise RuntimeError(
                f"another thread or task has acquired the lock {self.name!r}; call `release` on "
                "its lease"
            )

    async def holder(self) -> str | None:
        """Returns the name of the current holder, or None if the lock is free."""
        response = await self._transport.request(self._request("GET", {}))
        holder: str | None = response.document["holder"]
        return holder

    async def _wait_for_grant(self, acquisition: _Acquisition) -> tuple[Document, float]:
        """Returns the granted lock, and the time at which its first unanswered request was sent."""
        transport, settings = self._transport, self._settings
        sent, backoff = _now(), Backoff(transport, max(settings.wait, transport.timeout))
        deadline = sent + settings.wait
        while True:
            wait = min(max(deadline - _now(), 0), _POLL_SECONDS)
            request = self._acquisition_request(acquisition, settings.ttl, wait)
            was_pending, acquisition.is_pending = acquisition.is_pending, True
            try:
                limit = time.monotonic() + wait + transport.timeout
                response = await transport.attempt(request, limit, transport.timeout / 3)
                return response.document, sent
            except LockHeldError:
                if wait < _POLL_SECONDS:
                    acquisition.is_pending = False
                    raise
            except AtollError as error:
                acquisition.is_pending = was_pending or error.maybe_applied
                if not (error.transient and await backoff.sleep(required_wait(error))):
                    raise
                _logger.info("cannot acquire the lock %r yet: %s", self.name, error)

    async def _withdraw(self, acquisition: _Acquisition, transport: Transport) -> None:
        """Repeats an acquisition without waiting, which returns its token or leaves the queue."""
        with contextlib.suppress(LockHeldError):
            granted = await transport.request(self._acquisition_request(acquisition, "1s", 0))
            await self._give_up(int(granted.document["token"]), transport)

    async def _give_up(self, token: int, transport: Transport) -> None:
        with contextlib.suppress(LockLostError):
            await transport.request(self._request("DELETE", {"token": token}))

    async def _clean_up(
        self, work: Callable[[Transport], Awaitable[None]], cause: BaseException
    ) -> None:
        """Runs `work` in a thread, and waits briefly for it.

        Neither another cancellation nor the end of the event loop or the program stops the thread.
        """

        def complete() -> None:
            transport = self._transport.detached()
            try:
                run(work(transport))
            except AtollError as error:
                _logger.warning("cannot release the lock %r, which expires: %s", self.name, error)
            finally:
                run(transport.close())

        thread = threading.Thread(target=complete, name="atoll", daemon=False)
        try:
            thread.start()
        except RuntimeError:  # The interpreter is shutting down, or has no thread to spare.
            return
        deadline = time.monotonic() + _CLEANUP_WAIT_SECONDS
        may_wait = not isinstance(cause, GeneratorExit)
        while may_wait and thread.is_alive() and time.monotonic() < deadline:
            await self._transport.runtime.sleep(_CLEANUP_POLL_SECONDS)

    def _acquisition_request(self, acquisition: _Acquisition, ttl: str, wait: float) -> Request:
        query = {
            "ttl": ttl,
            "wait": milliseconds_text(wait),
            "holder": acquisition.holder,
            "keep-place": wait == _POLL_SECONDS,
        }
        return self._request("POST", query, acquisition.headers, wait)

    def _request(
        self, method: str, query: Document, headers: dict[str, str] | None = None, wait: float = 0
    ) -> Request:
        path = key_url(self._settings.bucket, "locks", self.name, {**self._settings.query, **query})
        schema = "" if method == "DELETE" else "atoll.lock/"
        return Request(method, path, schema, headers=headers, wait=wait, is_pooled=False)


class AsyncLease:
    """One acquisition of a lock. It belongs to the process that acquired it.

    The lease is renewed after each third of its TTL. It counts as lost once no renewal has
    succeeded for two thirds, which leaves the last third to stop the work.

    Attributes:
        token: The fencing token. Every later holder receives a greater one.
    """

    def __init__(self, lock: AsyncLock, granted: Document, sent: float) -> None:
        self.token, self.receipt = int(granted["token"]), receipt_of(granted)
        self._lock, self._pid, self._runtime = lock, os.getpid(), lock._transport.runtime
        self._interval = int(granted["ttl_ms"]) / 3000
        self._renewed = sent  # when the last successful request was sent
        self._loss: str | None = None
        self._is_released, self._ended = False, self._runtime.event()

    @property
    def is_held(self) -> bool:
        """False once the lease is lost or released, and in a forked child."""
        if self._loss is None and not self._is_released and self._remaining() <= 0:
            self._loss = "it could not be renewed in time"
        return self._loss is None and not self._is_released and self._pid == os.getpid()

    def check(self) -> None:
        """Raises `LockLostError` unless the lease is held."""
        if not self.is_held:
            is_inherited = self._pid != os.getpid()
            reason = "it belongs to the parent process" if is_inherited else self._loss
            name = self._lock.name
            raise LockLostError(f"the lock {name!r} is not held: {reason or 'it was released'}")

    async def wait_lost(self, timeout: Duration | None = None) -> bool:
        """Waits until the lease is lost or released. Returns false if the timeout expires first."""
        if self.is_held:
            await self._runtime.wait(self._ended, None if timeout is None else seconds(timeout))
        return not self.is_held

    async def release(self) -> None:
        """Releases the lock. Does nothing if called again or in a forked child.

        The release is completed even if the call is cancelled.

        Raises:
            LockLostError: The lease had been lost, so another holder may have run concurrently.
        """
        if self._pid != os.getpid() or self._is_released:
            return
        was_held = self.is_held
        self._end()
        if not was_held:
            with contextlib.suppress(AtollError):
                await self._send("DELETE", min(self._interval, 1.0))
            self.check()
        try:
            await self._send("DELETE", None)
        except LockLostError as error:
            if not error.maybe_applied:  # otherwise an earlier attempt has released the lock
                raise
        except AtollError:
            raise
        except BaseException as error:
            await self._lock._clean_up(functools.partial(self._lock._give_up, self.token), error)
            raise

    def _end(self) -> None:
        self._is_released = True
        self._ended.set()

    async def _send(self, method: str, timeout: float | None) -> None:
        request = self._lock._request(method, {"token": self.token})
        await self._lock._transport.request(request, timeout)

    def _remaining(self) -> float:
        return self._renewed + 2 * self._interval - _now()

    async def _keep_alive(self) -> None:
        delay = self._remaining() - self._interval
        while not await self._runtime.wait(self._ended, max(delay, 0)) and self.is_held:
            sent = _now()
            try:
                timeout = min(self._remaining(), self._lock._transport.timeout)
                await self._send("PUT", max(timeout, 0.001))
                self._renewed = sent
                delay = self._remaining() - self._interval
            except LockLostError as error:
                if not self._is_released:
                    self._loss = str(error.document.get("detail"))
                break
            except AtollError as error:
                _logger.info("cannot renew the lock %r: %s", self._lock.name, error)
                delay = min(self._remaining(), required_wait(error) + self._interval / 10)
        self._ended.set()
        if self._loss is not None:
            _logger.warning("lost the lock %r: %s", self._lock.name, self._loss)
            if self._lock._settings.on_lost is not None:
                self._lock._settings.on_lost()
