"""Distributed locks with leases, background renewal and fencing tokens."""

from __future__ import annotations

import contextlib
import logging
import math
import os
import socket
import threading
import time
import uuid
from collections.abc import Callable
from typing import Any

from ._encoding import Data, Document, Duration, duration_text, key_url, seconds
from ._transport import Transport
from .errors import AtollError, LockHeldError, LockLostError

# The longest wait of one request, in seconds. Proxies end silent requests after about a minute.
_POLL_SECONDS = 25.0

# The time beyond its wait that a request may take, in seconds.
_OVERRUN_SECONDS = 2.0

_logger = logging.getLogger("atoll")


def _now() -> float:
    """Returns a monotonic time that, where possible, also advances while the host is suspended."""
    clock = getattr(time, "CLOCK_BOOTTIME", None)
    return time.monotonic() if clock is None else time.clock_gettime(clock)


class Lock:
    """A lock in a strong bucket, the same as that of `atoll lock`. Create one with `Bucket.lock`.

    Threads can share this object, and they exclude each other. The lock is not reentrant.
    """

    def __init__(
        self,
        transport: Transport,
        bucket: str,
        name: Data,
        ttl: Duration,
        wait: Duration | None,
        holder: str | None,
        on_lost: Callable[[], object] | None,
    ) -> None:
        self._transport, self._bucket, self.name = transport, bucket, name
        self._ttl, self._wait, self._holder, self._on_lost = ttl, wait, holder, on_lost
        self._local = threading.local()

    def __reduce__(self) -> tuple[Any, ...]:
        """Makes copies that do not hold the lock."""
        options = (self._ttl, self._wait, self._holder, self._on_lost)
        return Lock, (self._transport, self._bucket, self.name, *options)

    def __enter__(self) -> Lease:
        return self.acquire()

    def __exit__(self, error_type: object, *_details: object) -> None:
        try:
            self.release()
        except AtollError as error:
            if error_type is None:
                raise
            _logger.warning("cannot release the lock %r: %s", self.name, error)

    def acquire(self) -> Lease:
        """Waits for the lock, and renews it in a background thread until it is released.

        Raises:
            LockHeldError: The lock did not become free within `wait`.
            AtollError: The cluster was still unavailable at the end of `wait`.
        """
        earlier: Lease | None = getattr(self._local, "lease", None)
        if earlier is not None and earlier.is_held:
            raise RuntimeError(f"this thread already holds the lock {self.name!r}")
        deadline = _now() + (math.inf if self._wait is None else seconds(self._wait))
        has_wait = self._wait is None or seconds(self._wait) > 0
        holder = self._holder or f"{socket.gethostname()[:100]}:{os.getpid()}"
        headers = {"Idempotency-Key": uuid.uuid4().hex}  # identifies this waiter in all requests
        while True:
            sent = _now()
            is_last = deadline - sent <= _POLL_SECONDS
            wait = max(deadline - sent, 0) if is_last else _POLL_SECONDS
            query = {
                "ttl": duration_text(self._ttl),
                "wait": duration_text(wait),
                "holder": holder,
                "keep-place": None if is_last else True,
            }
            timeout = wait + _OVERRUN_SECONDS if has_wait else None
            try:
                granted = self._request("POST", query, timeout, headers)
                break
            except LockHeldError:
                if is_last:
                    raise
            except AtollError as error:
                if is_last or not error.transient:
                    raise
                _logger.info("cannot acquire the lock %r yet: %s", self.name, error)
        lease = self._local.lease = Lease(self, granted, sent)
        return lease

    def release(self) -> None:
        """Releases the lease that this thread acquired. See `Lease.release`."""
        lease: Lease | None = getattr(self._local, "lease", None)
        if lease is None:
            raise RuntimeError(f"this thread has not acquired the lock {self.name!r}")
        self._local.lease = None
        lease.release()

    def holder(self) -> str | None:
        """Returns the name of the current holder, or None if the lock is free."""
        holder: str | None = self._request("GET", {}, None)["holder"]
        return holder

    def _request(
        self,
        method: str,
        query: Document,
        timeout: float | None,
        headers: dict[str, str] | None = None,
    ) -> Document:
        path = key_url(self._bucket, "locks", self.name, query)
        schema = "" if method == "DELETE" else "atoll.lock/"
        return self._transport.request(
            method, path, schema, headers=headers, timeout=timeout, is_pooled=False
        ).document


class Lease:
    """One acquisition of a lock. It belongs to the process that acquired it.

    The lease is renewed after each third of its TTL. It counts as lost once no renewal has
    succeeded for two thirds, which leaves the last third to stop the work.

    Attributes:
        token: The fencing token. Every later holder receives a greater one.
    """

    def __init__(self, lock: Lock, granted: Document, sent: float) -> None:
        self.token = int(granted["token"])
        self._lock, self._pid = lock, os.getpid()
        self._interval = int(granted["ttl_ms"]) / 3000
        self._renewed = sent  # when the last successful request was sent
        self._loss: str | None = None
        self._is_released, self._ended = False, threading.Event()
        if _now() > sent + self._interval:  # the lease began at an unknown time during the wait
            sent = _now()
            lock._request("PUT", {"token": self.token}, None)
            self._renewed = sent
        threading.Thread(target=self._keep_alive, name="atoll-lease", daemon=True).start()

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

    def wait_lost(self, timeout: Duration | None = None) -> bool:
        """Waits until the lease is lost or released. Returns false if the timeout expires first."""
        if self.is_held:
            self._ended.wait(None if timeout is None else seconds(timeout))
        return not self.is_held

    def release(self) -> None:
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
                self._lock._request("DELETE", {"token": self.token}, min(self._interval, 1.0))
            self.check()
        try:
            self._lock._request("DELETE", {"token": self.token}, None)
        except LockLostError as error:
            if not error.maybe_applied:  # otherwise an earlier attempt has released the lock
                raise

    def _remaining(self) -> float:
        return self._renewed + 2 * self._interval - _now()

    def _keep_alive(self) -> None:
        delay = self._remaining() - self._interval
        while not self._ended.wait(max(delay, 0)) and self.is_held:
            sent = _now()
            try:
                timeout = max(min(self._remaining(), self._lock._transport.timeout), 0.001)
                self._lock._request("PUT", {"token": self.token}, timeout)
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
            if self._lock._on_lost is not None:
                self._lock._on_lost()
