"""Requests and responses, and the errors for responses that are not results."""

import json
import ssl
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from . import errors
from ._encoding import Document
from ._runtime import HttpResponse, NetworkError
from .errors import NOT_APPLIED, UNKNOWN, AtollError

# The statuses with which a proxy rejects a request instead of forwarding it.
_PROXY_REJECTIONS = (401, 403, 404, 405, 407, 411, 413, 414, 429, 431)


@dataclass(slots=True)
class Request:
    """A request, and what the transport must know in order to repeat it.

    Attributes:
        schema: The prefix of the response's `schema`, "" for status 204, or None for any body.
        is_write: Whether the request changes data. By default the method decides.
        is_idempotent: Whether the request may be repeated after it may have been applied.
        wait: The time in seconds for which the gateway may hold the request on purpose.
        is_pooled: False for requests that must not queue behind others.
        batch_path: For a call, the path of its batch. `path` is then relative to the bucket.
        attempt: For a call that is an attempt to write a strong key, the context that precedes it.
        maybe_applied: Whether the request has failed before, and may have been applied.
    """

    method: str
    path: str
    schema: str | None
    body: bytes | Document = b""
    headers: Mapping[str, str] | None = None
    is_write: bool | None = None
    is_idempotent: bool = True
    wait: float = 0
    is_pooled: bool = True
    batch_path: str | None = None
    attempt: str | None = None
    maybe_applied: bool = False

    @property
    def writes(self) -> bool:
        return self.method not in ("GET", "HEAD") if self.is_write is None else self.is_write

    def encoded_body(self) -> bytes:
        return json.dumps(self.body).encode() if isinstance(self.body, dict) else self.body

    def checked_headers(self) -> Mapping[str, str]:
        if self.headers and not all(map(str.isprintable, self.headers.values())):
            raise ValueError("the value of a header must be printable")
        return self.headers or {}


@dataclass(slots=True)
class Response:
    """A successful response. The names of its headers are in lowercase."""

    gateway: str
    headers: dict[str, str]
    body: bytes
    document: Document


class PoolTimeoutError(errors.AtollTimeoutError):
    """The request was not sent, because all connections stayed busy."""


def pool_timeout() -> AtollError:
    return PoolTimeoutError("all connections are busy; raise max_connections", transient=True)


def too_large(limit: int) -> AtollError:
    message = f"the response exceeds max_response_bytes ({limit})"
    return errors.ResponseTooLargeError(message, effect=UNKNOWN)


def network_error(gateway: str, error: NetworkError) -> AtollError:
    """Converts a network error. Only a request that was never sent is known not to be applied."""
    cause = error.cause
    is_interrupted = isinstance(cause, (ssl.SSLEOFError, ssl.SSLZeroReturnError))
    if error.is_unsent and isinstance(cause, ssl.SSLError) and not is_interrupted:
        return errors.TlsError(f"the TLS handshake with {gateway} failed: {cause}")
    is_timeout = isinstance(cause, TimeoutError)
    error_type = errors.AtollTimeoutError if is_timeout else errors.AtollConnectionError
    action = "cannot connect to" if error.is_unsent else "no complete response from"
    effect: errors.Effect = NOT_APPLIED if error.is_unsent else UNKNOWN
    return error_type(f"{action} {gateway}: {cause!r}", effect=effect, transient=True)


def interpret(response: HttpResponse, body: bytes, schema: str | None) -> Document:
    """Returns the document of a successful response, and raises an error for anything else."""
    status = response.status
    is_success = 200 <= status < 300
    document = parse_json(body) if schema or not is_success else {}
    if is_success and schema and str(document.get("schema")).startswith(schema):
        return document
    is_page = response.media_type == "text/html"
    if schema is None and (is_success or status in (300, 304)) and not is_page:
        return {}
    if schema == "" and status == 204:
        return {}
    if errors.is_problem(document):
        raise errors.from_problem(document)
    location = response.headers.get("location")
    content = f"redirect to {location}" if location else repr(body[:200])
    is_damaged = is_success and not document and body[:1] in (b"", b"{")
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
        document: Any = json.loads(text.decode())
    except ValueError, RecursionError:
        return {}
    return document if isinstance(document, dict) else {}
