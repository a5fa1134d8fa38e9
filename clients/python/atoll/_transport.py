"""Requests to one gateway: retries, the effect of failed writes, and checks of the responses."""

from __future__ import annotations

import http.client
import json
import math
import os
import random
import re
import socket
import ssl
import threading
import time
import urllib.parse
import warnings
import weakref
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from . import errors
from ._connections import Connection, Pool, encode_request
from ._encoding import Document
from .errors import NOT_APPLIED, UNKNOWN, AtollError

# The statuses with which a proxy rejects a request instead of forwarding it.
_PROXY_REJECTIONS = (401, 403, 404, 405, 407, 411, 413, 414, 429, 431)

# The outcomes that a strong write with an operation ID repeats for every attempt.
_FINAL_OUTCOMES = (errors.ConditionFailedError, errors.NotANumberError, errors.StaleTokenError)

NETWORK_ERRORS = (OSError, http.client.HTTPException)

_transports: weakref.WeakSet[Transport] = weakref.WeakSet()


@dataclass(frozen=True)
class Response:
    headers: http.client.HTTPMessage
    body: bytes
    document: Document


def _is_downgraded(response: Response) -> bool:
    """Returns true if the read, or any read of a batch, has not met its level."""
    is_batch = response.document.get("schema") == "atoll.many/v1"
    reads = response.document.get("found", []) if is_batch else []
    receipts = [read.get("receipt") or {} for read in reads]
    guarantees = [receipt.get("guarantee") for receipt in receipts]
    return "downgraded" in (response.headers.get("Atoll-Guarantee"), *guarantees)


class Backoff:
    """Exponentially growing delays with jitter, which end at a deadline."""

    def __init__(self, deadline: float) -> None:
        self.deadline, self._seconds = deadline, 0.02

    def next_delay(self) -> float:
        # The global generator belongs to the application, which may have seeded it.
        delay = self._seconds * random.SystemRandom().uniform(0.5, 1.0)
        self._seconds = min(self._seconds * 2, 1.0)
        return delay

    def sleep(self) -> bool:
        """Waits before the next attempt. Returns false if too little time is left for one."""
        delay = self.next_delay()
        if time.monotonic() + 2 * delay > self.deadline:
            return False
        time.sleep(delay)
        return True


class Transport:
    """The address, credentials and connections of a client. A copy has its own connections."""

    def __init__(
        self,
        url: str,
        token: str,
        timeout: float,
        max_connections: int,
        tls: ssl.SSLContext | str | None,
    ) -> None:
        self._arguments = (url, token, timeout, max_connections, tls)
        self.url, self.timeout, self._size = url, timeout, max_connections
        try:
            parts = urllib.parse.urlsplit(url)
            if parts.scheme not in ("http", "https") or not parts.hostname:
                raise ValueError("the URL must start with http://HOST or https://HOST")
            if parts.username is not None or parts.query or parts.fragment:
                raise ValueError("the URL must not contain a user, a query or a fragment")
            if not re.fullmatch(r"[!-~]+", token.strip()):
                raise ValueError("the token must be printable ASCII without spaces")
            if not 0 < timeout < math.inf or max_connections < 1:
                raise ValueError("timeout and max_connections must be positive and finite")
            is_secure = parts.scheme == "https"
            if tls is not None and not is_secure:
                raise ValueError("`tls` requires an https URL")
            if is_secure and not isinstance(tls, ssl.SSLContext):
                tls = ssl.create_default_context(cafile=tls)
            self._tls = tls if isinstance(tls, ssl.SSLContext) else None
            self._address = (parts.hostname, parts.port or (443 if is_secure else 80))
            host = parts.netloc.encode("idna").decode()
        except (ValueError, OSError) as error:
            raise errors.ConfigurationError(f"cannot create the client: {error}") from error
        self._prefix = urllib.parse.quote(parts.path.rstrip("/"), safe="/%")
        self._headers = {"Host": host, "Authorization": f"Bearer {token.strip()}"}
        self._pool = Pool(max_connections)
        _transports.add(self)

    def __reduce__(self) -> tuple[Any, ...]:
        return Transport, self._arguments

    def __deepcopy__(self, _memo: object) -> Transport:
        return Transport(*self._arguments)

    def reset_after_fork(self) -> None:
        inherited, self._pool = self._pool, Pool(self._size)
        inherited.close()

    def close(self) -> None:
        self._pool.close()

    def request(
        self,
        method: str,
        path: str,
        schema: str | None,
        body: bytes | Document = b"",
        headers: Mapping[str, str] | None = None,
        *,
        is_write: bool | None = None,
        is_idempotent: bool = True,
        timeout: float | None = None,
        is_pooled: bool = True,
    ) -> Response:
        """Sends a request, and repeats it after transient errors for as long as that is safe.

        Args:
            schema: The prefix of the response's `schema`, "" for status 204, or None for any body.
            is_write: Whether the request changes data. By default the method decides.
            is_idempotent: Whether the request may be repeated after it may have been applied.
            is_pooled: False for lock requests, which must not queue with other requests.
        """
        headers = dict(headers or {})
        if schema is not None:
            headers["Accept"] = "application/json"
        if isinstance(body, dict):
            body, headers["Content-Type"] = json.dumps(body).encode(), "application/json"
        request = self.encode(method, path, headers, body)
        is_write = method not in ("GET", "HEAD") if is_write is None else is_write
        backoff = Backoff(time.monotonic() + (timeout or self.timeout))
        maybe_applied = False
        while True:
            try:
                response, content = self._attempt(method, request, backoff.deadline, is_pooled)
                result = interpret(response, content, schema)
                if _is_downgraded(result):
                    message = "a read was downgraded; its result may lack acknowledged writes"
                    warnings.warn(message, errors.DowngradedWarning, stacklevel=2)
                return result
            except AtollError as error:
                if not is_write:
                    error.effect = NOT_APPLIED
                elif maybe_applied and not isinstance(error, _FINAL_OUTCOMES):
                    error.effect = UNKNOWN
                maybe_applied = error.maybe_applied
                if not (error.transient and (is_idempotent or not maybe_applied)):
                    raise
                if not backoff.sleep():
                    raise

    def encode(self, method: str, path: str, headers: Mapping[str, str], body: bytes) -> bytes:
        overridden = {name.lower() for name in headers}
        own = {name: text for name, text in self._headers.items() if name.lower() not in overridden}
        return encode_request(method, self._prefix + path, {**own, **headers}, body)

    def connect(self, deadline: float) -> Connection:
        try:
            return Connection(*self._address, self._tls, deadline)
        except OSError as error:
            is_interrupted = isinstance(error, (ssl.SSLEOFError, ssl.SSLZeroReturnError))
            if isinstance(error, ssl.SSLError) and not is_interrupted:
                raise errors.TlsError(f"TLS handshake with {self.url} failed: {error}") from error
            raise self.network_error("cannot connect to", error, NOT_APPLIED) from error

    def network_error(self, action: str, cause: Exception, effect: str) -> AtollError:
        is_timeout = isinstance(cause, socket.timeout)
        error_type = errors.AtollTimeoutError if is_timeout else errors.AtollConnectionError
        return error_type(f"{action} {self.url}: {cause!r}", effect=effect, transient=True)

    def _attempt(
        self, method: str, request: bytes, deadline: float, is_pooled: bool
    ) -> tuple[http.client.HTTPResponse, bytes]:
        if self._pool.pid != os.getpid():  # servers written in C may fork without Python's hooks
            self.reset_after_fork()
        pool = self._pool
        if not is_pooled:
            return self._exchange(pool, method, request, deadline)
        ticket = threading.Lock()
        try:
            with ticket:
                if pool.permits.wait(ticket, deadline):
                    return self._exchange(pool, method, request, deadline)
        finally:
            pool.permits.admit()
        message = f"all {self._size} connections to {self.url} are busy; raise max_connections"
        raise errors.AtollTimeoutError(message, transient=True)

    def _exchange(
        self, pool: Pool, method: str, request: bytes, deadline: float
    ) -> tuple[http.client.HTTPResponse, bytes]:
        connection = pool.take() or self.connect(deadline)
        connection.deadline = deadline
        try:
            response = connection.exchange(method, request)
            content = response.read()
        except BaseException as error:
            connection.close()
            # An application's signal handler may raise the built-in TimeoutError, without an errno.
            is_foreign = type(error) is TimeoutError and not error.errno
            if isinstance(error, (*NETWORK_ERRORS, ValueError)) and not (
                is_foreign and time.monotonic() < deadline
            ):
                pool.close()  # the idle connections are probably broken too
                raise self.network_error("no complete response from", error, UNKNOWN) from error
            raise
        if response.will_close:
            connection.close()
        else:
            pool.give_back(connection)
        return response, content


def interpret(response: http.client.HTTPResponse, body: bytes, schema: str | None) -> Response:
    """Returns a successful response of the gateway, and raises an error for anything else."""
    status, media_type = response.status, response.headers.get_content_type()
    is_success = 200 <= status < 300
    if schema is None and (is_success or status in (300, 304)) and media_type != "text/html":
        return Response(response.headers, body, {})
    if schema == "" and status == 204:
        return Response(response.headers, body, {})
    document = parse_json(body)
    if is_success and schema and str(document.get("schema")).startswith(schema):
        return Response(response.headers, body, document)
    if errors.is_problem(document):
        raise errors.from_problem(document)
    location = response.headers["Location"]
    content = f"redirect to {location}" if location else repr(body[:200])
    is_damaged = is_success and not document and (not body or media_type == "application/json")
    raise errors.ProxyError(
        f"the response is not from an Atoll gateway; check the URL and any proxy: "
        f"{status} {response.reason}, {content}",
        effect=NOT_APPLIED if status in _PROXY_REJECTIONS else UNKNOWN,
        status=status,
        transient=is_damaged or status in (408, 429) or status >= 502,
    )


def parse_json(text: bytes) -> Document:
    """Returns the JSON object in `text`, or an empty one if there is none."""
    try:
        document = json.loads(text)
    except (ValueError, RecursionError):
        return {}
    return document if isinstance(document, dict) else {}


def _reset_after_fork() -> None:
    for transport in list(_transports):
        transport.reset_after_fork()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_reset_after_fork)
