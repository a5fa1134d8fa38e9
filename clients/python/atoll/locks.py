"""Distributed locks with leases, background renewal and fencing tokens."""

import contextlib
import logging
import math
import os
import socket
import time
import uuid
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from ._encoding import Data, Document, Duration, duration_text, key_url, seconds
from ._transport import Backoff, Request, Transport
from .errors import AtollError, LockHeldError, LockLostError
from .values import receipt_of

# The longest wait of one request, in seconds. A gateway that hangs is noticed only after it.
_POLL_SECONDS = 10.0

_logger = logging.getLogger("atoll")


def _now() -> float:
    """Returns a monotonic time that, where possible, also advances while the host is suspended."""
    clock = getattr(time, "CLOCK_BOOTTIME", None)
    return time.monotonic() if clock is None else time.clock_gettime(clock)


@dataclass(frozen=True)
class LockSettings:
    """The arguments of `Bucket.lock`."""

    bucket: str
    name: Data
    query: Document
    ttl: Duration
    wait: Duration | None
    holder: str | None
    on_lost: Callable[[], object] | None


class AsyncLock:
    """A lock in a strong bucket, the same as that of `atoll lock`. Create one with `Bucket.lock`.

    Threads or tasks can share this object, and they exclude each other. The lock is not reentrant.
    """

    def __init__(self, transport: Transport, settings: LockSettings) -> None:
        self._transport, self._settings, self.name = transport, settings, settings.name
        self._leases: dict[object, AsyncLease] = {}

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

        Raises:
            LockHeldError: The lock did not become free within `wait`.
            AtollError: The cluster was still unavailable at the end of `wait`.
        """
        caller = self._transport.runtime.caller()
        if caller in self._leases and self._leases[caller].is_held:
            raise RuntimeError(f"the caller already holds the lock {self.name!r}")
        granted, sent = await self._wait_for_grant()
        if _now() > sent + int(granted["ttl_ms"]) / 3000:
            sent = _now()  # The lease began at an unknown time during the wait.
            await self._transport.request(self._request("PUT", {"token": granted["token"]}))
        for owner, earlier in list(self._leases.items()):
            if earlier._is_released:
                self._leases.pop(owner, None)
        lease = self._leases[caller] = AsyncLease(self, granted, sent)
        return lease

    async def release(self) -> None:
        """Releases the lease that this thread or task acquired. See `Lease.release`."""
        lease = self._leases.pop(self._transport.runtime.caller(), None)
        if lease is not None:
            await lease.release()

    async def holder(self) -> str | None:
        """Returns the name of the current holder, or None if the lock is free."""
        response = await self._transport.request(self._request("GET", {}))
        holder: str | None = response.document["holder"]
        return holder

    async def _wait_for_grant(self) -> tuple[Document, float]:
        """Returns the granted lock, and the time at which its first unanswered request was sent."""
        transport, settings = self._transport, self._settings
        patience = math.inf if settings.wait is None else seconds(settings.wait)
        sent, backoff = _now(), Backoff(transport, max(patience, transport.timeout))
        deadline = sent + patience
        holder = settings.holder or f"{socket.gethostname()[:100]}:{os.getpid()}"
        headers = {"Idempotency-Key": uuid.uuid4().hex}  # identifies this waiter in all requests
        while True:
            wait = min(max(deadline - _now(), 0), _POLL_SECONDS)
            query = {"ttl": duration_text(settings.ttl), "wait": duration_text(wait)}
            more = {"holder": holder, "keep-place": wait == _POLL_SECONDS}
            request = self._request("POST", {**query, **more}, headers, wait)
            try:
                limit = time.monotonic() + wait + transport.timeout
                response = await transport.attempt(request, limit, transport.timeout / 3)
                return response.document, sent
            except LockHeldError:
                if wait < _POLL_SECONDS:
                    raise
            except AtollError as error:
                if not (error.transient and await backoff.sleep()):
                    raise
                _logger.info("cannot acquire the lock %r yet: %s", self.name, error)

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
        self._runtime.spawn(self._keep_alive())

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

        Raises:
            LockLostError: The lease had been lost, so another holder may have run concurrently.
        """
        if self._pid != os.getpid() or self._is_released:
            return
        was_held, self._is_released = self.is_held, True
        self._ended.set()
        if not was_held:
            with contextlib.suppress(AtollError):
                await self._send("DELETE", min(self._interval, 1.0))
            self.check()
        try:
            await self._send("DELETE", None)
        except LockLostError as error:
            if not error.maybe_applied:  # otherwise an earlier attempt has released the lock
                raise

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
                delay = min(self._remaining(), self._interval / 10)
        self._ended.set()
        if self._loss is not None:
            _logger.warning("lost the lock %r: %s", self._lock.name, self._loss)
            if self._lock._settings.on_lost is not None:
                self._lock._settings.on_lost()
