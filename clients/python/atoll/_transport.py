"""Requests to the gateways: failover, retries, and the effect of failed writes."""

import contextlib
import copy
import math
import random
import re
import ssl
import time
import urllib.parse
import warnings
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from . import errors
from ._blocking_runtime import BlockingRuntime
from ._calls import MEDIA_TYPE, Outcome, OutcomeReader, damaged, encode_call
from ._coalescer import Coalescer, Deliver, Destination
from ._encoding import Document
from ._gateways import REFRESH_SECONDS, Gateways
from ._messages import (
    PoolTimeoutError,
    Request,
    Response,
    interpret,
    network_error,
    pool_timeout,
    too_large,
)
from ._runtime import HttpRequest, HttpResponse, NetworkError, Runtime
from .errors import NOT_APPLIED, UNKNOWN, AtollError

# The outcomes that a strong write with an operation ID repeats for every attempt.
_FINAL_OUTCOMES = (errors.ConditionFailedError, errors.NotANumberError, errors.StaleTokenError)

# The transient errors that another gateway would not avoid.
_NOT_CAUSED_BY_GATEWAY = (errors.ConflictError, errors.RateLimitedError, PoolTimeoutError)


@dataclass(frozen=True)
class Settings:
    """The arguments of `AsyncAtoll`, with durations in seconds."""

    urls: tuple[str, ...]
    token: str
    timeout: float
    attempt_timeout: float
    max_connections: int
    max_response_bytes: int
    tls: ssl.SSLContext | str | None
    datacenter: str | None
    remote_failover: bool
    discover: bool

    def check(self) -> ssl.SSLContext:
        """Returns the TLS settings. Raises `ValueError` or `OSError` if an argument is invalid."""
        urls = [urllib.parse.urlsplit(url) for url in self.urls]
        schemes = {url.scheme for url in urls}
        if schemes not in ({"http"}, {"https"}) or not all(url.hostname for url in urls):
            raise ValueError("all URLs must start with http://HOST, or all with https://HOST")
        if any("@" in url.netloc or url.query or url.fragment or url.port == 0 for url in urls):
            raise ValueError("a URL must not contain a user, a query, a fragment or port 0")
        if not all(re.fullmatch(r"[!-~]+", url) for url in self.urls):
            raise ValueError("a URL must be printable ASCII without spaces")
        if not re.fullmatch(r"[!-~]+", self.token):
            raise ValueError("the token must be printable ASCII without spaces")
        limits = self.timeout, self.attempt_timeout, self.max_connections, self.max_response_bytes
        if not all(0 < limit < math.inf for limit in limits):
            raise ValueError("timeouts and limits must be positive and finite")
        if schemes == {"http"}:
            if self.tls is not None:
                raise ValueError("`tls` requires an https URL")
            return ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)  # Loading certificates is slow.
        if isinstance(self.tls, ssl.SSLContext):
            return self.tls
        return ssl.create_default_context(cafile=self.tls)


class Backoff:
    """Exponentially growing delays with jitter, which end at a deadline."""

    def __init__(self, transport: Transport, timeout: float) -> None:
        self._transport, self.deadline, self._seconds = transport, time.monotonic() + timeout, 0.01

    def has_time_for(self, required_wait: float) -> bool:
        """Returns true if an attempt fits after this wait and the longest possible next delay."""
        return time.monotonic() + required_wait + 2 * self._seconds <= self.deadline

    def next_delay(self, required_wait: float) -> float | None:
        """Returns the time until the next attempt, or None if too little time is left for one.

        The delay is added to `required_wait`, so that rate-limited calls do not return together.
        """
        # The global generator belongs to the application, which may have seeded it.
        delay = self._seconds * random.SystemRandom().uniform(0.5, 1.0)
        self._seconds = min(self._seconds * 2, 1.0)
        if time.monotonic() + required_wait + 2 * delay > self.deadline:
            return None
        return required_wait + delay

    async def sleep(self, required_wait: float = 0.0) -> bool:
        """Waits before the next attempt. Returns false if too little time is left for one."""
        if (delay := self.next_delay(required_wait)) is None:
            return False
        await self._transport.runtime.sleep(delay)
        return True


# The time for which a strong context is used. A key may have forgotten an older one.
_CONTEXT_SECONDS = 1.0


class _StrongContext(NamedTuple):
    text: str
    received: float


class Transport:
    """The gateways, credentials and connections of a client. A copy has its own connections."""

    def __init__(self, settings: Settings, runtime_type: type[Runtime]) -> None:
        try:
            self._tls = settings.check()
        except (ValueError, OSError) as error:
            raise errors.ConfigurationError(f"cannot create the client: {error}") from error
        self.settings, self.timeout, self._runtime_type = settings, settings.timeout, runtime_type
        self.gateways = Gateways(settings.urls, settings.datacenter, settings.remote_failover)
        self._coalescers: dict[object, Coalescer] = {}
        # The latest context from each strong bucket, by the path of its batches.
        self._strong_contexts: dict[str, _StrongContext] = {}

    def __reduce__(self) -> tuple[Any, ...]:
        return Transport, (self.settings, self._runtime_type)

    def __deepcopy__(self, _memo: object) -> Transport:
        return Transport(self.settings, self._runtime_type)

    def detached(self) -> Transport:
        """Returns a blocking transport to the same gateways, which outlives any event loop."""
        other = object.__new__(Transport)
        vars(other).update(vars(self), _runtime_type=BlockingRuntime, _coalescers={})
        return other

    @property
    def runtime(self) -> Runtime:
        """The connections of the current process or event loop."""
        return self._coalescer().runtime

    def _coalescer(self) -> Coalescer:
        scope = self._runtime_type.scope()
        if coalescer := self._coalescers.get(scope):
            return coalescer
        for other_scope, other in self._coalescers.copy().items():
            if other.runtime.is_abandoned():
                self._coalescers.pop(other_scope, None)
        # `setdefault` is atomic, so threads that arrive together share one runtime.
        runtime = self._runtime_type(self.settings.max_connections, self._tls)
        return self._coalescers.setdefault(scope, Coalescer(runtime))

    async def close(self) -> None:
        if coalescer := self._coalescers.pop(self._runtime_type.scope(), None):
            await coalescer.runtime.close()

    def strong_context(self, batch_path: str) -> str | None:
        """Returns the context for an attempt, if the bucket has recently responded as strong."""
        context = self._strong_contexts.get(batch_path.partition("?")[0])
        if context is None or time.monotonic() - context.received >= _CONTEXT_SECONDS:
            return None
        return context.text

    async def request(self, request: Request, timeout: float | None = None) -> Response:
        """Sends a request, and repeats it after transient errors for as long as that is safe."""
        timeout = timeout or self.timeout
        backoff = Backoff(self, timeout + request.wait)
        patience, earlier = min(self.settings.attempt_timeout, timeout / 3), ""
        while True:
            try:
                return await self.attempt(request, backoff.deadline, patience)
            except AtollError as error:
                if isinstance(error, errors.UnavailableError):
                    earlier = f"; an earlier attempt failed with: {error.args[0]}"
                elif isinstance(error, errors.AtollTimeoutError):
                    error.args = (error.args[0] + earlier,)
                    patience *= 2
                wait = errors.required_wait(error)
                if not (record_failure(request, error) and await backoff.sleep(wait)):
                    raise

    async def attempt(self, request: Request, deadline: float, patience: float) -> Response:
        """Sends a request once. If it can be repeated elsewhere, it gets `patience` seconds."""
        if self._is_discovery_due():
            await self.discover(deadline)
        coalescer = self._coalescer()
        if request.batch_path is None:
            outcome = await self._attempt_plain(coalescer.runtime, request, deadline, patience)
        elif coalescer.runtime.should_batch():
            to = Destination(self.gateways.current, request.batch_path)
            deadline = self._limit(request, deadline, patience)
            outcome = await coalescer.call(self._exchange_calls, to, encode_call(request), deadline)
            self._review(to.gateway, request, outcome)
        else:
            [outcome] = await self.attempt_calls([request], deadline, patience)
        if isinstance(outcome, AtollError):
            raise outcome
        return outcome

    async def attempt_calls(
        self, requests: Sequence[Request], deadline: float, patience: float
    ) -> list[Outcome]:
        """Sends calls with the same `batch_path` once, as one batch."""
        await self.discover(deadline)
        runtime, calls = self.runtime, [encode_call(request) for request in requests]
        if not await runtime.admit(deadline - time.monotonic()):
            return [pool_timeout() for _ in requests]
        to = Destination(self.gateways.current, requests[0].batch_path or "")
        strictest = min(requests, key=lambda request: request.is_idempotent)
        arrived: dict[int, Outcome] = {}
        try:
            deadline = self._limit(strictest, deadline, patience)
            await self._exchange_calls(runtime, to, calls, deadline, arrived.__setitem__)
        except AtollError as error:
            for index in range(len(calls)):
                arrived.setdefault(index, copy.copy(error) if index else error)
        finally:
            runtime.leave()
        outcomes = [arrived[index] for index in range(len(calls))]
        for request, outcome in zip(requests, outcomes):
            self._review(to.gateway, request, outcome)
        return outcomes

    async def _attempt_plain(
        self, runtime: Runtime, request: Request, deadline: float, patience: float
    ) -> Outcome:
        if request.is_pooled and not await runtime.admit(deadline - time.monotonic()):
            return pool_timeout()
        gateway = self.gateways.current
        outcome: Outcome
        try:
            deadline = self._limit(request, deadline, patience)
            outcome = await self._exchange(gateway, request, deadline)
        except AtollError as error:
            outcome = error
        finally:
            if request.is_pooled:
                runtime.leave()
        self._review(gateway, request, outcome)
        return outcome

    def _limit(self, request: Request, deadline: float, patience: float) -> float:
        """Returns the deadline of one attempt."""
        if len(self.gateways.datacenters) > 1 and request.is_idempotent:
            return min(deadline, time.monotonic() + patience + request.wait)
        return deadline

    def _review(self, gateway: str, request: Request, outcome: Outcome) -> None:
        if isinstance(outcome, AtollError):
            self.blame(gateway, outcome)
            if not request.writes:
                outcome.effect = NOT_APPLIED
        elif _is_downgraded(outcome.document):
            message = "a read was downgraded; its result may lack acknowledged writes"
            warnings.warn(message, errors.DowngradedWarning, stacklevel=3)

    def blame(self, gateway: str, error: AtollError) -> None:
        """Moves on to another gateway if this one may have caused the error."""
        is_misconfigured = isinstance(error, (errors.TlsError, errors.ProxyError))
        if gateway not in self.gateways.seeds and (
            is_misconfigured or error.title == "foreign host"
        ):
            error.transient = True
        if error.transient and not isinstance(error, _NOT_CAUSED_BY_GATEWAY):
            self.gateways.fail(gateway)

    def _is_discovery_due(self) -> bool:
        return self.settings.discover and time.monotonic() >= self.gateways.refresh_at

    async def discover(self, deadline: float) -> None:
        """Refreshes the list of gateways if that is due. Other requests do not wait for it."""
        gateways = self.gateways
        if not self._is_discovery_due():
            return
        for _ in range(1 if gateways.has_discovered else len(gateways.seeds)):
            now, source = time.monotonic(), gateways.best(gateways.current)
            gateways.refresh_at = now + REFRESH_SECONDS
            limit = now + min(self.settings.attempt_timeout, (deadline - now) / 3)
            request = Request("GET", "/v1/gateways", "atoll.gateways/", is_pooled=False)
            try:
                response = await self._exchange(source, request, limit)
            except errors.RateLimitedError:
                return
            except AtollError as error:
                self.blame(source, error)
            else:
                return gateways.learn(source, response.document)

    async def open(
        self, runtime: Runtime, gateway: str, request: Request, timeout: float
    ) -> HttpResponse:
        """Sends a request and waits for the headers."""
        headers = {"Authorization": f"Bearer {self.settings.token}"}
        if request.schema is not None:
            headers["Accept"] = "application/json"
        if isinstance(request.body, dict):
            headers["Content-Type"] = "application/json"
        headers.update(request.checked_headers())
        path, datacenter = request.path, self.gateways.pinned_datacenter(gateway)
        if datacenter and path.startswith("/v1/") and not re.search("[?&]datacenter=", path):
            path += f"{'&' if '?' in path else '?'}datacenter={datacenter}"
        timeout = max(timeout, 0.001)
        prepared = HttpRequest(
            gateway=gateway,
            method=request.method,
            path=path,
            headers=headers,
            body=request.encoded_body(),
            timeout=timeout,
            connect_timeout=min(timeout, self.timeout / 2),
        )
        try:
            return await runtime.send(prepared)
        except NetworkError as error:
            raise network_error(gateway, error) from error.cause

    async def read(self, gateway: str, response: HttpResponse, deadline: float) -> bytes:
        """Returns the whole body, and ends the response."""
        parts, size = [], 0
        try:
            while part := await response.receive(max(deadline - time.monotonic(), 0.001)):
                parts.append(part)
                self.check_size(size := size + len(part))
                if time.monotonic() > deadline:
                    raise NetworkError(TimeoutError("the response is incomplete"))
        except NetworkError as error:
            raise network_error(gateway, error) from error.cause
        finally:
            response.finish()
        return b"".join(parts)

    def check_size(self, size: int) -> None:
        if size > self.settings.max_response_bytes:
            raise too_large(self.settings.max_response_bytes)

    async def _exchange(self, gateway: str, request: Request, deadline: float) -> Response:
        response = await self.open(self.runtime, gateway, request, deadline - time.monotonic())
        body = await self.read(gateway, response, deadline)
        return Response(gateway, response.headers, body, interpret(response, body, request.schema))

    async def _exchange_calls(
        self,
        runtime: Runtime,
        to: Destination,
        calls: list[bytes],
        deadline: float,
        deliver: Deliver,
    ) -> None:
        """Sends a batch. Raises the error of the calls whose outcomes it cannot deliver."""
        request = Request("POST", to.path, None, b"".join(calls), {"Content-Type": MEDIA_TYPE})
        response = await self.open(runtime, to.gateway, request, deadline - time.monotonic())
        if response.status != 200 or response.media_type != MEDIA_TYPE:
            body = await self.read(to.gateway, response, deadline)
            if response.status == 400 and b"invalid batch" in body:  # it expects JSON
                raise errors.UpgradeRequiredError(
                    f"{to.gateway} runs Atoll 0.2 or earlier; upgrade the gateways first"
                )
            interpret(response, body, "a batch of calls")  # always raises
        bucket = to.path.partition("?")[0]
        if context := response.headers.get("atoll-strong-context"):
            self._strong_contexts[bucket] = _StrongContext(context, time.monotonic())
        else:
            self._strong_contexts.pop(bucket, None)
        reader = OutcomeReader(to.gateway, response, deadline, self.settings.max_response_bytes)
        missing = set(range(len(calls)))
        try:
            while missing:
                index, outcome = await reader.next()
                if index not in missing:
                    raise damaged()
                missing.remove(index)
                deliver(index, outcome)
            with contextlib.suppress(NetworkError):
                await reader.end()
        except NetworkError as error:
            raise network_error(to.gateway, error) from error.cause
        finally:
            response.finish()


def record_failure(request: Request, error: AtollError) -> bool:
    """Gives an error the effect of all attempts. Returns true if another one is safe and useful."""
    if request.maybe_applied and not isinstance(error, _FINAL_OUTCOMES):
        error.effect = UNKNOWN
    request.maybe_applied = error.maybe_applied
    title = error.title or ""
    if request.attempt is not None and not error.maybe_applied:
        if title == "outcome forgotten" or title.startswith("context"):
            request.attempt = None  # The context is too old, and the idempotency key needs none.
            return True
    return error.transient and (request.is_idempotent or not error.maybe_applied)


def _is_downgraded(document: Document) -> bool:
    return "receipt" in document and document["receipt"].get("guarantee") == "downgraded"
