"""The client for one gateway, and bucket management."""

from __future__ import annotations

import os
import re
import ssl
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from http.client import HTTPMessage
from typing import Any

from ._encoding import Document, Duration, bucket_path, duration_text, seconds
from ._transport import Transport
from .bucket import Bucket
from .errors import BucketNotFoundError, ConfigurationError


@dataclass(frozen=True)
class BucketInfo:
    """The definition of a bucket. `properties` has the settings that differ from the defaults."""

    name: str
    id: str
    kind: str
    n: int
    properties: dict[str, str]
    datacenters: tuple[str, ...] = ()
    """The datacenters to which the bucket is pinned; empty if it is stored in all of them."""
    sorted: bool = False
    index: str | None = None
    feed: bool = False


@dataclass(frozen=True)
class BucketChange:
    """The result of a bucket change. The nodes in `missing` receive it when they reconnect."""

    id: str
    changed: bool
    missing: list[str]


class Atoll:
    """A client for one gateway. It can be shared by threads, inherited by `fork` and pickled."""

    def __init__(
        self,
        url: str,
        token: str,
        timeout: Duration = 10.0,
        *,
        max_connections: int = 16,
        tls: ssl.SSLContext | str | os.PathLike[str] | None = None,
    ) -> None:
        """Creates a client without connecting.

        Args:
            url: The gateway's base URL, which may have a path prefix.
            token: An API token.
            timeout: The time limit of a request, including its retries.
            max_connections: The limit on concurrent requests. Streams and locks do not count.
            tls: A file of CA certificates, or an `SSLContext`, which cannot be pickled. Default:
                the system's certificates.
        """
        trust = tls if tls is None or isinstance(tls, ssl.SSLContext) else os.fspath(tls)
        self._transport = Transport(url, token, seconds(timeout), max_connections, trust)

    @classmethod
    def from_environment(cls, timeout: Duration = 10.0, **options: Any) -> Atoll:
        """Creates a client for ATOLL_HTTP, with ATOLL_TOKEN or the token in the file ATOLL_CURL."""
        try:
            url, token = os.environ["ATOLL_HTTP"], os.environ.get("ATOLL_TOKEN")
            if not token:
                with open(os.environ["ATOLL_CURL"], encoding="utf-8") as file:
                    token = re.findall(r"Bearer ([\w-]+)", file.read())[0]
        except (LookupError, OSError, ValueError) as error:
            raise ConfigurationError(
                "set ATOLL_HTTP and ATOLL_TOKEN, or run `eval \"$(atoll testnet env)\"` to set "
                f"ATOLL_HTTP and ATOLL_CURL ({error!r})"
            ) from error
        return cls(url, token, timeout, **options)

    def __repr__(self) -> str:
        return f"<Atoll at {self._transport.url}>"

    def __enter__(self) -> Atoll:
        return self

    def __exit__(self, *_exception: object) -> None:
        self.close()

    def close(self) -> None:
        """Closes the idle connections. A later request opens a new one."""
        self._transport.close()

    def bucket(self, name: str, **options: object) -> Bucket:
        """Returns a bucket whose requests use `options`, e.g. `r=1`, `w="all"`, `strict=True`."""
        return Bucket(self._transport, name, options)

    def buckets(self) -> list[BucketInfo]:
        """Lists the buckets that the token may read."""
        document = self._transport.request("GET", "/v1/buckets", "atoll.buckets/").document
        return [_bucket_info(bucket) for bucket in document["buckets"]]

    def bucket_info(self, name: str) -> BucketInfo:
        """Returns the definition of the bucket `NAME` or `NAME@ID`."""
        response = self._transport.request("GET", bucket_path(name), "atoll.bucket/")
        return _bucket_info(response.document)

    def create_bucket(
        self,
        name: str,
        kind: str,
        *,
        sorted: bool = False,
        index: str | None = None,
        n: int | None = None,
        datacenters: str | Iterable[str] | None = None,
        feed: bool = False,
        **properties: object,
    ) -> Bucket:
        """Creates a bucket, unless an identical one exists, and returns it.

        `n` is the number of replicas per datacenter. `datacenters`, e.g. `["eu"]`, pins the bucket
        to those datacenters; by default it is stored in all of them. `feed` enables `changes`.

        With `sorted`, a key holds rows that are ordered by a sort key. `index`, which is `"value"`
        or the name of a map field, also orders them by value.

        The properties are those of `atoll bucket create`, e.g. `w="all"`, `strict=True`, `ttl=3600`
        or `value_bytes_max=1024`. Raises `BucketExistsError` if a different bucket has the name.
        If an operator has altered the bucket, omitted settings are not compared.
        """
        if isinstance(datacenters, str):
            datacenters = datacenters.split(",")
        pinned = None if datacenters is None else list(datacenters)
        body = {"kind": kind, "n": n, "datacenters": pinned, "sorted": sorted, "index": index}
        self._change("PUT", name, {**body, "feed": feed, "properties": _properties(properties)})
        return self.bucket(name)

    def alter_bucket(self, name: str, **properties: object) -> BucketChange:
        """Changes the properties of a bucket. None resets a property to its default.

        `feed=True` adds a change feed, and `index` adds or replaces the value index; None removes
        them. The nodes build them in the background, and reads that need them fail until then.
        """
        # The gateway explains that these are not properties.
        fixed = ("kind", "n", "datacenters", "sorted")
        body = {field: properties.pop(field, None) for field in fixed}
        for field, removed in (("feed", False), ("index", "")):
            if field in properties:
                body[field] = properties.pop(field) or removed
        return self._change("POST", name, {**body, "properties": _properties(properties)})

    def drop_bucket(self, name: str) -> BucketChange:
        """Permanently deletes a bucket and all its data."""
        bucket = self.bucket_info(name)
        try:
            return self._change("DELETE", f"{bucket.name}@{bucket.id}", b"")
        except BucketNotFoundError:  # dropped by an earlier attempt or by another client
            return BucketChange(bucket.id, False, [])

    def request(
        self, method: str, path: str, headers: Mapping[str, str] | None = None, body: bytes = b""
    ) -> tuple[HTTPMessage, bytes]:
        """Sends any request of the HTTP API, and returns the response's headers and body.

        A write that may have been applied is retried only if it has an `Idempotency-Key`.
        """
        has_id = any(name.lower() == "idempotency-key" for name in headers or {})
        response = self._transport.request(method, path, None, body, headers, is_idempotent=has_id)
        return response.headers, response.body

    def _change(self, method: str, name: str, body: bytes | Document) -> BucketChange:
        response = self._transport.request(method, bucket_path(name), "atoll.bucket-change/", body)
        document = response.document
        return BucketChange(document["id"], document["changed"], document["missing"])


def _properties(properties: Document) -> Document:
    converted = {}
    for name, value in properties.items():
        if name == "strict":
            name, value = "sloppy", None if value is None else not value
        elif name in ("timeout", "ttl", "feed_retention", "max_staleness") and value is not None:
            value = duration_text(value)
        converted[name.replace("_", "-")] = value
    return converted


def _bucket_info(document: Document) -> BucketInfo:
    properties = {name.replace("-", "_"): text for name, text in document["properties"].items()}
    name, kind, pinned = document["name"], document["kind"], document.get("datacenters", ())
    layout = document["sorted"], document.get("index"), document["feed"]
    return BucketInfo(name, document["id"], kind, document["n"], properties, tuple(pinned), *layout)
