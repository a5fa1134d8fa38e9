"""The client, and bucket management."""

import dataclasses
import os
import re
import ssl
import string
import urllib.parse
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Literal, Self, TypedDict, Unpack

lazy import multidict

from ._asyncio_runtime import AsyncioRuntime
from ._encoding import Document, Duration, bucket_path, duration_text, flag, seconds, text
from ._messages import Request
from ._runtime import Runtime
from ._transport import Settings, Transport
from .bucket import AsyncBucket
from .errors import BucketNotFoundError, ConfigurationError, InvalidRequestError
from .options import Options

Kind = Literal["register", "lww", "counter", "set", "flag", "max", "map", "strong"]


class ClientOptions(TypedDict, total=False):
    """The optional settings of a client."""

    datacenter: str | None
    """The client's datacenter. Default: that of the first gateway that responds."""
    remote_failover: bool
    """Whether local levels may refer to another datacenter if no local gateway works."""
    discover: bool
    """Whether to fail over to the other gateways of the cluster. Default: true."""
    attempt_timeout: Duration
    """The time after which a request is first repeated on another gateway. Default: 2 s."""
    max_connections: int
    """The limit on concurrent requests. Streams and locks do not count. Default: 16."""
    max_response_bytes: int
    """The limit on a response or an event. Default: 64 MiB."""
    tls: ssl.SSLContext | str | os.PathLike[str] | None
    """A file of CA certificates, or an `SSLContext`. Default: the system's certificates."""


@dataclass(frozen=True)
class IndexBuild:
    """An unfinished build or removal of an index or a change feed on one node.

    Attributes:
        index: `secondary`, `feed`, or `index` for the value index of a sorted bucket.
        name: The name of a secondary index. It is None while a dropped index is being removed.
        state: `building`, `removing`, `disk-full`, `pending` or `unreachable`.
        rows: The number of records that the node has indexed so far.
    """

    node: str
    index: str
    name: str | None
    state: str
    percent: int
    rows: int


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
    indexes: dict[str, str] = dataclasses.field(default_factory=dict)
    """The definitions of the secondary indexes, by name."""
    builds: tuple[IndexBuild, ...] = ()
    """The unfinished builds. Only `bucket_info` reports them."""


@dataclass(frozen=True)
class BucketChange:
    """The result of a bucket change. The nodes in `missing` receive it when they reconnect."""

    id: str
    changed: bool
    missing: list[str]


class AsyncAtoll:
    """An asyncio client. Its tasks share its connections."""

    _runtime_type: type[Runtime] = AsyncioRuntime

    def __init__(
        self,
        url: str | Iterable[str],
        token: str,
        timeout: Duration = 10.0,
        **options: Unpack[ClientOptions],
    ) -> None:
        """Creates a client without connecting.

        Args:
            url: The base URL of a gateway, or several of them, which may be separated by commas.
            token: An API token.
            timeout: The time limit of a request, including its retries.

        Raises:
            ConfigurationError: An argument is invalid.
        """
        for name in options.keys() - ClientOptions.__annotations__.keys():
            raise TypeError(f"unknown argument `{name}`")
        urls, tls = url.split(",") if isinstance(url, str) else url, options.get("tls")
        settings = Settings(
            urls=tuple(url.strip().rstrip("/") for url in urls),
            token=token.strip(),
            timeout=seconds(timeout),
            attempt_timeout=seconds(options.get("attempt_timeout", 2.0)),
            max_connections=options.get("max_connections", 16),
            max_response_bytes=options.get("max_response_bytes", 64 << 20),
            tls=tls if tls is None or isinstance(tls, ssl.SSLContext) else os.fspath(tls),
            datacenter=options.get("datacenter"),
            remote_failover=flag(options.get("remote_failover", False)),
            discover=flag(options.get("discover", True)),
        )
        self._transport = Transport(settings, self._runtime_type)

    @classmethod
    def from_environment(cls, timeout: Duration = 10.0, **options: Unpack[ClientOptions]) -> Self:
        """Creates a client for `ATOLL_HTTP` and `ATOLL_DATACENTER`.

        The token is `ATOLL_TOKEN`, or else the one in the testnet's file `ATOLL_CURL`.
        """
        url, token, options = from_environment(options)
        return cls(url, token, timeout, **options)

    def __repr__(self) -> str:
        return f"<Atoll at {self.gateway}>"

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_exception: object) -> None:
        await self.close()

    @property
    def gateway(self) -> str:
        """The URL of the gateway that receives the next request."""
        return self._transport.gateways.current

    async def close(self) -> None:
        """Closes the connections. A later request opens a new one."""
        await self._transport.close()

    def bucket(self, name: str, **options: Unpack[Options]) -> AsyncBucket:
        """Returns a bucket whose requests use `options`, e.g. `r=1`, `w="all"`, `strict=True`."""
        return AsyncBucket(self._transport, name, options)

    async def buckets(self) -> list[BucketInfo]:
        """Lists the buckets that the token may read."""
        document = (
            await self._transport.request(Request("GET", "/v1/buckets", "atoll.buckets/"))
        ).document
        return [_bucket_info(bucket) for bucket in document["buckets"]]

    async def bucket_info(self, name: str) -> BucketInfo:
        """Returns the definition of the bucket `NAME` or `NAME@ID`."""
        response = await self._transport.request(Request("GET", bucket_path(name), "atoll.bucket/"))
        return _bucket_info(response.document)

    async def create_bucket(
        self,
        /,
        name: str,
        kind: Kind,
        *,
        sorted: bool = False,
        index: str | None = None,
        indexes: Mapping[str, str] | None = None,
        n: int | None = None,
        datacenters: str | Iterable[str] | None = None,
        feed: bool = False,
        **properties: object,
    ) -> AsyncBucket:
        """Creates a bucket, unless an identical one exists, and returns it.

        `n` is the number of replicas per datacenter. `datacenters`, e.g. `["eu"]`, pins the bucket
        to those datacenters; by default it is stored in all of them. `feed` enables `changes`.

        With `sorted`, a key holds rows that are ordered by a sort key. `index`, which is `"value"`
        or the name of a map field, also orders them by value.

        `indexes` defines secondary indexes for `find`, e.g. `{"total": "/total:number"}`.

        The properties are those of `atoll bucket create`, e.g. `w="all"`, `strict=True`, `ttl=3600`
        or `value_bytes_max=1024`. Raises `BucketExistsError` if a different bucket has the name.
        If an operator has altered the bucket, omitted settings are not compared.
        """
        if isinstance(datacenters, str):
            datacenters = datacenters.split(",")
        pinned = None if datacenters is None else list(datacenters)
        body = {"kind": kind, "n": n, "datacenters": pinned, "properties": _properties(properties)}
        defined = _indexes({label: text(parts) for label, parts in (indexes or {}).items()})
        layout = {"sorted": flag(sorted), "index": index, "indexes": defined, "feed": flag(feed)}
        await self._change("PUT", name, {**body, **layout})
        return self.bucket(name)

    async def alter_bucket(
        self, /, name: str, *, indexes: Mapping[str, str | None] | None = None, **properties: object
    ) -> BucketChange:
        """Changes the properties of a bucket. None resets a property to its default.

        `feed=True` adds a change feed, and `index` adds or replaces the value index; None removes
        them. `indexes` adds or replaces secondary indexes by name, and drops those that are None.
        The nodes build all of these in the background, and reads that need them fail until then.
        """
        # The gateway explains that these are not properties.
        fixed = ("kind", "n", "datacenters", "sorted")
        body = {field: properties.pop(field, None) for field in fixed}
        for field, removed in (("feed", False), ("index", "")):
            if field in properties:
                value = properties.pop(field)
                body[field] = removed if value is None else value
        body["indexes"] = _indexes(indexes)
        return await self._change("POST", name, {**body, "properties": _properties(properties)})

    async def drop_bucket(self, name: str) -> BucketChange:
        """Permanently deletes a bucket and all its data."""
        bucket = await self.bucket_info(name)
        try:
            return await self._change("DELETE", f"{bucket.name}@{bucket.id}", b"")
        except BucketNotFoundError:  # dropped by an earlier attempt or by another client
            return BucketChange(bucket.id, False, [])

    async def request(
        self, method: str, path: str, headers: Mapping[str, str] | None = None, body: bytes = b""
    ) -> tuple[Mapping[str, str], bytes]:
        """Sends any request of the HTTP API, and returns the response's headers and body.

        A write that may have been applied is retried only if it has an `Idempotency-Key`.
        """
        segments = path.partition("?")[0].split("/")
        if segments[0] or "#" in path or "." in segments or ".." in segments:
            raise InvalidRequestError(
                f"the path {path!r} must start with `/`, and must not contain `#` or the segments "
                "`.` and `..`; percent-encode names, or pass a key as `key64`"
            )
        has_id = any(name.lower() == "idempotency-key" for name in headers or {})
        is_idempotent = has_id or method in ("GET", "HEAD")
        if not all(re.fullmatch(r"[\w-]+", name, re.ASCII) for name in (method, *(headers or {}))):
            raise ValueError("the method and the names of headers must be words")
        path = urllib.parse.quote(path, safe=string.punctuation)
        request = Request(method, path, None, body, headers, is_idempotent=is_idempotent)
        response = await self._transport.request(request)
        return multidict.CIMultiDict(response.headers), response.body

    async def _change(self, method: str, name: str, body: bytes | Document) -> BucketChange:
        if isinstance(body, dict):
            body = {field: value for field, value in body.items() if value is not None}
        request = Request(method, bucket_path(name), "atoll.bucket-change/", body)
        document = (await self._transport.request(request)).document
        return BucketChange(document["id"], document["changed"], document["missing"])


def from_environment(options: ClientOptions) -> tuple[str, str, ClientOptions]:
    """Returns the URL, the token, and the options with the datacenter as a default."""
    try:
        url, token = os.environ["ATOLL_HTTP"], os.environ.get("ATOLL_TOKEN")
        if not token:
            with open(os.environ["ATOLL_CURL"], encoding="utf-8") as file:
                token = re.findall(r"Bearer ([\w-]+)", file.read())[0]
    except (LookupError, OSError, ValueError) as error:
        raise ConfigurationError(
            'set ATOLL_HTTP and ATOLL_TOKEN, or run `eval "$(atoll testnet env)"` to set '
            f"ATOLL_HTTP and ATOLL_CURL ({error!r})"
        ) from error
    return url, token, {"datacenter": os.environ.get("ATOLL_DATACENTER") or None, **options}


def _properties(properties: Document) -> Document:
    converted = {}
    for name, value in properties.items():
        if name == "strict":
            name, value = "sloppy", None if value is None else not flag(value)
        elif name in ("timeout", "ttl", "feed_retention", "max_staleness") and value is not None:
            value = duration_text(value)
        converted[name.replace("_", "-")] = value
    return converted


def _indexes(indexes: Mapping[str, str | None] | None) -> Document | None:
    return dict(indexes) if indexes else None


def _index_build(document: Document) -> IndexBuild:
    progress = document["state"], document["percent"], int(document["rows"])
    return IndexBuild(document["node"], document["index"], document.get("name"), *progress)


def _bucket_info(document: Document) -> BucketInfo:
    properties = {name.replace("-", "_"): text for name, text in document["properties"].items()}
    return BucketInfo(
        name=document["name"],
        id=document["id"],
        kind=document["kind"],
        n=document["n"],
        properties=properties,
        datacenters=tuple(document.get("datacenters", ())),
        sorted=document["sorted"],
        index=document.get("index"),
        feed=document["feed"],
        indexes=document.get("indexes", {}),
        builds=tuple(map(_index_build, document.get("builds", ()))),
    )
