"""A Python client for the HTTP gateway of Atoll. It uses only the standard library.

    from atoll import Atoll

    carts = Atoll.from_environment().bucket("default")   # after: eval "$(atoll testnet env)"
    carts.put("cart", "apples")
    print(carts.get("cart").value)                       # b'apples'

Transient failures are retried until the timeout expires. All attempts of a write carry the same
operation ID or counter sequence number, so a retry is not counted twice. A request that the gateway
finally rejects raises `AtollError`. If the gateway is unreachable, the connection error is raised.
"""

from __future__ import annotations

import base64
import http.client
import json
import os
import random
import re
import threading
import time
import urllib.parse
import uuid
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cached_property
from typing import Any, Union

__all__ = ["Atoll", "AtollError", "Bucket", "GetResult", "SiblingsError"]

StrOrBytes = Union[str, bytes]

_RETRYABLE_STATUSES = (429, 502, 503, 504)


class AtollError(Exception):
    """An error response from the gateway.

    Attributes:
        status: The HTTP status code.
        document: The problem details (RFC 9457).
        effect: The effect of a failed write: `not applied`, `applied on N` or `unknown`.
    """

    def __init__(self, status: int, document: dict[str, Any]) -> None:
        super().__init__(f"{document.get('title')}: {document.get('detail')}")
        self.status, self.document = status, document
        self.effect: str = document.get("effect", "unknown")


class SiblingsError(Exception):
    """A single value was requested, but the key has several concurrently written values."""


@dataclass(frozen=True)
class GetResult:
    """The values of a key. Pass it to `put` or `delete` to replace exactly these values."""

    values: list[bytes]
    context: str | None
    revision: int | None = None  # strong keys only

    @property
    def value(self) -> bytes | None:
        """The only value, or None if there is none. Raises `SiblingsError` if there are several."""
        if len(self.values) > 1:
            raise SiblingsError(
                f"the key has {len(self.values)} siblings; merge `values` and write the result "
                "with `put(key, merged, previous=result)`"
            )
        return self.values[0] if self.values else None


class Atoll:
    """A thread-safe client for one gateway. Connections are reused until `close` is called."""

    def __init__(self, url: str, token: str, timeout: float = 10.0) -> None:
        """Creates a client that retries each request for up to `timeout` seconds."""
        self._url, self._token, self._timeout = urllib.parse.urlsplit(url), token, timeout
        self._idle: list[http.client.HTTPConnection] = []

    @classmethod
    def from_environment(cls, timeout: float = 10.0) -> Atoll:
        """Creates a client from ATOLL_HTTP and ATOLL_CURL, which `atoll testnet env` sets."""
        path = os.environ["ATOLL_CURL"]
        with open(path, encoding="utf-8") as file:
            token = re.search(r"Bearer ([\w-]+)", file.read())
        if token is None:
            raise ValueError(f"no bearer token in {path} (ATOLL_CURL)")
        return cls(os.environ["ATOLL_HTTP"], token[1], timeout)

    def bucket(self, name: str, **options: object) -> Bucket:
        """Returns a bucket whose requests use `options`, e.g. `r=1`, `w="all"`, `strict=True`."""
        return Bucket(self, name, options)

    def request(
        self, method: str, path: str, headers: dict[str, str], body: bytes = b""
    ) -> tuple[http.client.HTTPMessage, bytes]:
        """Sends a request with retries and returns the response headers and body."""
        headers = {"Authorization": f"Bearer {self._token}", **headers}
        deadline, backoff, maybe_applied = time.monotonic() + self._timeout, 0.02, False
        while True:
            failure: Exception
            try:
                response, content = self._send(method, path, headers, body)
                if response.status < 400:
                    return response.headers, content
                failure = rejection = AtollError(response.status, json.loads(content or b"{}"))
                maybe_applied = maybe_applied or rejection.effect != "not applied"
                if method == "GET":  # includes the read that precedes a write
                    rejection.effect = "not applied"
                elif maybe_applied:  # an earlier attempt may have reached more replicas
                    rejection.effect = "unknown"
                if response.status not in _RETRYABLE_STATUSES:
                    raise failure
            except (OSError, http.client.HTTPException) as error:
                failure, maybe_applied = error, True
            if time.monotonic() + backoff > deadline:
                raise failure
            time.sleep(backoff * random.uniform(0.5, 1.0))
            backoff = min(backoff * 2, 1.0)

    def close(self) -> None:
        """Closes all idle connections."""
        while self._idle:
            self._idle.pop().close()

    def _send(
        self, method: str, path: str, headers: dict[str, str], body: bytes
    ) -> tuple[http.client.HTTPResponse, bytes]:
        try:
            connection = self._idle.pop()
        except IndexError:
            is_secure = self._url.scheme == "https"
            connect = http.client.HTTPSConnection if is_secure else http.client.HTTPConnection
            connection = connect(self._url.netloc, timeout=self._timeout)
        try:
            connection.request(method, path, body or None, headers)
            response = connection.getresponse()
            content = response.read()
        except BaseException:
            connection.close()
            self.close()  # the idle connections are probably broken too
            raise
        self._idle.append(connection)
        return response, content


class Bucket:
    """A bucket with a fixed set of request options. Create one with `Atoll.bucket`."""

    def __init__(
        self,
        atoll: Atoll,
        name: str,
        options: dict[str, object],
        session_tokens: dict[str, str] | None = None,
    ) -> None:
        self._atoll, self._name, self._options = atoll, name, options
        self._session_tokens = session_tokens
        self._path = f"/v1/buckets/{urllib.parse.quote(name, safe='')}/keys/"
        self._counter_session, self._lock = uuid.uuid4().hex, threading.Lock()
        self._totals: dict[str, tuple[int, int]] = {}

    def session(self) -> Bucket:
        """Returns the same bucket with session guarantees, for use by one thread at a time.

        Each read reflects the session's earlier reads and writes of that key. The session stores a
        small token for every key that it accesses.
        """
        return Bucket(self._atoll, self._name, self._options, {})

    def get(self, key: StrOrBytes) -> GetResult:
        """Reads all values of a register, an `lww` value or a strong key."""
        document = self._get_json(key)
        entries = document.get("values", [document] if "base64" in document else [])
        values = [base64.b64decode(entry["base64"]) for entry in entries]
        revision = int(document["revision"]) if "revision" in document else None
        return GetResult(values, document.get("context"), revision)

    def put(self, key: StrOrBytes, value: StrOrBytes, previous: GetResult | None = None) -> None:
        """Writes a value that replaces the values in `previous`, or by default the current values.

        For a strong key, `previous` makes the write a compare-and-set, which fails with status 412
        if the key has changed.
        """
        self._write("PUT", key, _to_bytes(value), previous)

    def delete(self, key: StrOrBytes, previous: GetResult | None = None) -> None:
        """Deletes the values in `previous`, or by default the current values."""
        self._write("DELETE", key, b"", previous)

    def count(self, key: StrOrBytes) -> int:
        """Returns the value of a counter, or of a strong key that contains an integer."""
        document = self._get_json(key)
        if "base64" in document:
            return int(base64.b64decode(document["base64"]))
        return int(document.get("value", 0))

    def increment(self, key: StrOrBytes, by: int = 1) -> None:
        """Adds to a counter, or to a strong key that contains an integer.

        Do not repeat an increment whose effect is `unknown`. For a counter, the next increment of
        the key through this object includes it. For a strong key, read the key to find the outcome.
        """
        if self._is_strong:
            self._write("POST", key, json.dumps({"increment": str(by)}).encode(), None)
            return
        # Send this object's running total. The counter keeps the total with the highest sequence
        # number, which makes retries idempotent.
        with self._lock:
            url = self._key_url(key)
            sequence, total = self._totals.get(url, (0, 0))
            self._totals[url] = (sequence + 1, total + by)
            increment = {
                "session": self._counter_session,
                "sequence": sequence + 1,
                "total": str(total + by),
            }
            try:
                self._update(key, {"increment": increment})
            except AtollError as error:
                if error.effect == "not applied":
                    self._totals[url] = (sequence + 1, total)
                raise

    def members(self, key: StrOrBytes) -> set[bytes]:
        """Returns the elements of a set."""
        elements = self._get_json(key).get("elements", [])
        return {base64.b64decode(element["base64"]) for element in elements}

    def add(self, key: StrOrBytes, *elements: StrOrBytes) -> None:
        """Adds elements to a set."""
        self._update(key, {"add": [_to_json(element) for element in elements]})

    def remove(self, key: StrOrBytes, *elements: StrOrBytes) -> None:
        """Removes elements from a set. A concurrent addition of the same element wins."""
        self._update(key, {"remove": [_to_json(element) for element in elements]})

    def keys(self, prefix: StrOrBytes = b"") -> Iterator[bytes]:
        """Yields the keys that start with `prefix`, in unspecified order. This is a full scan."""
        page: str | None = None
        while True:
            query = {**self._options, "prefix": prefix, **({"page": page} if page else {})}
            _, body = self._atoll.request("GET", f"{self._path[:-1]}?{_encode_query(query)}", {})
            document = json.loads(body)
            yield from (base64.b64decode(key["base64"]) for key in document["keys"])
            page = document["next"]
            if page is None:
                return

    @cached_property
    def _is_strong(self) -> bool:
        for bucket in json.loads(self._atoll.request("GET", "/v1/buckets", {})[1])["buckets"]:
            if self._name in (bucket["name"], bucket["qualified_name"]):
                return bool(bucket["kind"] == "strong")
        # The bucket is not listed. Read any key, so that the gateway reports the reason.
        return bool(self._get_json("any")["kind"] == "strong")

    def _get_json(self, key: StrOrBytes) -> dict[str, Any]:
        body = self._request("GET", key, {"Accept": "application/json"})
        document: dict[str, Any] = json.loads(body)
        return document

    def _update(self, key: StrOrBytes, operation: dict[str, object]) -> None:
        self._request("POST", key, {}, json.dumps(operation).encode())

    def _write(self, method: str, key: StrOrBytes, body: bytes, previous: GetResult | None) -> None:
        headers = {"Idempotency-Key": uuid.uuid4().hex}
        if previous is not None and previous.revision is not None:
            headers["If-Match"] = f'"{previous.revision}"'
        if previous is None and self._is_strong:
            # A strong key retains only recent operation IDs. A fresh context proves that this ID
            # is not one of those that it has discarded.
            previous = self.get(key)
        if previous is not None:
            headers["Atoll-Context"] = previous.context or "none"
        self._request(method, key, headers, body)

    def _request(
        self, method: str, key: StrOrBytes, headers: dict[str, str], body: bytes = b""
    ) -> bytes:
        url = self._key_url(key)
        if self._session_tokens is not None:
            headers["Atoll-Session"] = self._session_tokens.get(url, "new")
        response_headers, content = self._atoll.request(method, url, headers, body)
        if self._session_tokens is not None and response_headers["Atoll-Session"]:
            self._session_tokens[url] = response_headers["Atoll-Session"]
        return content

    def _key_url(self, key: StrOrBytes) -> str:
        """Passes the key as base64url, because URL parsers normalize path segments such as `..`."""
        key64 = base64.urlsafe_b64encode(_to_bytes(key)).rstrip(b"=")
        return f"{self._path}?{_encode_query({**self._options, 'key64': key64})}"


def _encode_query(options: dict[str, object]) -> str:
    parameters = {
        name: str(value).lower() if isinstance(value, bool) else value
        for name, value in options.items()
    }
    return urllib.parse.urlencode(parameters)


def _to_bytes(value: StrOrBytes) -> bytes:
    return value.encode() if isinstance(value, str) else value


def _to_json(value: StrOrBytes) -> object:
    return value if isinstance(value, str) else {"base64": base64.b64encode(value).decode()}
