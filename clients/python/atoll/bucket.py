"""The keys of a bucket: values of all kinds, batches, transactions, watches, locks and logs."""

from __future__ import annotations

import contextlib
import functools
import uuid
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, TypeVar

from . import _batches, rows
from ._encoding import (
    Data,
    Document,
    Duration,
    Key,
    bucket_path,
    duration_text,
    from_json,
    integer,
    key_url,
    row_key,
    split_key,
    to_bytes,
    to_json,
    with_query,
)
from ._transport import Response, Transport
from .changes import Batch, MapUpdate, Transaction, only_increments
from .errors import UNKNOWN, AtollError, BucketNotFoundError, InvalidRequestError
from .feed import ChangesPage, read_pages
from .locks import Lock
from .logs import Log
from .streams import EventStream
from .values import BucketKey, GetResult, MapValue, Reading, WatchEvent, entry_fields, optional_int

_Key = TypeVar("_Key", bound=Key)
_Entry = TypeVar("_Entry", bound="Key | BucketKey")

_QUORUM = ("n", "r", "w", "pr", "pw", "dw", "strict", "datacenter", "timeout", "via")
_READING = ("repair", "max_staleness", "downgrade_after")
_OPTIONS = (*_QUORUM, *_READING, "trace", "ttl", "keep_ttl", "token")
_DURATIONS = ("timeout", "ttl", "max_staleness", "downgrade_after")
_OPTIONS_BY_METHOD = {
    "GET": (*_QUORUM, "token", "trace", *_READING),
    "PUT": (*_QUORUM, "token", "trace", "ttl"),
    "POST": (*_QUORUM, "token", "trace", "ttl", "keep_ttl"),
    "DELETE": (*_QUORUM, "token", "trace"),
}

# With elements of the maximum size, a request stays below the 1 MiB that nginx accepts by default.
_ELEMENTS_PER_REQUEST = 500

_TOO_MANY_SESSIONS = 20
_SESSION_ENDED = 22

# The number of attempts to return a counter session to its gateway through a load balancer.
_RELEASE_ATTEMPTS = 16


class Bucket:
    """A bucket with a fixed set of request options. Create one with `Atoll.bucket`.

    A method for another kind of bucket raises `WrongKindError`.

    In a sorted bucket, `sort` names the row of a key. Methods for several keys take `(key, sort)`.

    The `ttl` of a write to a counter, flag, maximum or map applies to the key or row and counts
    from that write. With `keep_ttl`, a key that already has an expiry time keeps it.
    """

    def __init__(
        self,
        transport: Transport,
        name: str,
        options: Mapping[str, Any],
        session_tokens: dict[tuple[bytes, bytes | None], str] | None = None,
    ) -> None:
        for option in options.keys() - _OPTIONS:
            raise TypeError(f"unknown option `{option}`; expected one of {', '.join(_OPTIONS)}")
        self._transport, self.name, self._path = transport, name, bucket_path(name)
        self._options = {
            option: duration_text(value) if option in _DURATIONS else value
            for option, value in options.items()
            if value is not None
        }
        self._session_tokens = session_tokens

    def __repr__(self) -> str:
        return f"<Bucket {self.name!r} at {self._transport.url}>"

    def with_options(self, **options: object) -> Bucket:
        """Returns the same bucket with further options, e.g. `token=lease.token` for fencing."""
        merged = {**self._options, **options}
        return Bucket(self._transport, self.name, merged, self._session_tokens)

    def session(self) -> Bucket:
        """Returns the same bucket with session guarantees, for use by one thread at a time.

        Each read reflects the session's earlier reads and writes of that key. The session stores a
        small token for every key that it accesses, and does not support batches or ranges.
        """
        return Bucket(self._transport, self.name, self._options, {})

    def read(self, key: Data, *, sort: Data | None = None) -> Reading:
        """Reads a key of any kind."""
        return Reading(self._request("GET", row_key(key, sort)).document)

    def get(self, key: Data, *, sort: Data | None = None) -> GetResult:
        """Reads all values of a register, an `lww` value or a strong key."""
        return self.read(key, sort=sort).get()

    def put(
        self,
        key: Data,
        value: Data,
        previous: GetResult | None = None,
        *,
        sort: Data | None = None,
        ttl: Duration | str | None = None,
        if_absent: bool = False,
        if_revision: int | None = None,
        if_value: Data | None = None,
    ) -> int | None:
        """Writes a value that replaces the values in `previous`, or by default the current values.

        For a strong key, returns the new revision. There, `previous` and the conditions make the
        write a compare-and-set, which can raise `ConditionFailedError`.
        """
        headers = _write_headers(previous, if_revision)
        if if_absent:
            headers["If-None-Match"] = "*"
        query = _value_condition(if_value)
        if ttl is not None:
            query["ttl"] = duration_text(ttl)
        response = self._request("PUT", row_key(key, sort), to_bytes(value), headers, query)
        return optional_int(response.document, "revision")

    def delete(
        self,
        key: Data,
        previous: GetResult | None = None,
        *,
        sort: Data | None = None,
        if_revision: int | None = None,
        if_value: Data | None = None,
    ) -> None:
        """Deletes the values in `previous`, or by default the current value, if there is any."""
        headers, query = _write_headers(previous, if_revision), _value_condition(if_value)
        if headers.get("Atoll-Context") == "none" and if_revision is None and not query:
            return  # the read observed nothing, but the gateway would delete the current values
        try:
            self._request("DELETE", row_key(key, sort), b"", headers, query)
        except AtollError as error:
            if error.code != _batches.NOTHING_TO_DELETE:
                raise

    def count(self, key: Data, *, sort: Data | None = None) -> int:
        """Returns the value of a counter or of a strong integer, which is 0 if there is none."""
        return self.read(key, sort=sort).count()

    def increment(
        self,
        key: Data,
        by: int = 1,
        *,
        sort: Data | None = None,
        if_at_least: int | None = None,
        ttl: Duration | str | None = None,
        keep_ttl: bool = False,
    ) -> int:
        """Adds to a counter or a strong integer exactly once, and returns the new value.

        For a counter, that value is one replica's and may lack concurrent increments.
        """
        query = _expiry(ttl, keep_ttl)
        if if_at_least is not None:
            query["if-at-least"] = integer(if_at_least)
        document = self._count_once(row_key(key, sort), {"increment": integer(by)}, query)
        if "sum" in document or "after" in document:
            return int(document["sum"] if "sum" in document else document["after"]["value"])
        try:  # a gateway that is short of memory omits the new value
            return self.count(key, sort=sort)
        except AtollError as error:
            error.effect = UNKNOWN
            raise

    def members(self, key: Data) -> set[bytes]:
        """Returns all elements of a set. Use `range` to page through them or to count them."""
        if self._session_tokens is not None and self._options.get("downgrade_after"):
            raise InvalidRequestError("a read in a session cannot be downgraded")
        outside_session = Bucket(self._transport, self.name, self._options)
        elements = {row.sort for row in outside_session.range(key) if row.is_enabled()}
        tracked = list(self._session_tokens or ())
        own = {sort for name, sort in tracked if name == to_bytes(key) and sort is not None}
        return (elements - own) | {element for element in own if self.contains(key, element)}

    def contains(self, key: Data, element: Data) -> bool:
        """Returns true if a set contains an element, at a cost that is independent of its size."""
        return self.is_enabled(key, sort=element)

    def add(
        self, key: Data, *elements: Data, ttl: Duration | str | None = None, keep_ttl: bool = False
    ) -> None:
        """Adds elements to a set, not atomically. `ttl` applies to each of these elements."""
        self._change_set(key, "add", elements, _expiry(ttl, keep_ttl))

    def remove(self, key: Data, *elements: Data) -> None:
        """Removes elements from a set. A concurrent addition of the same element wins."""
        self._change_set(key, "remove", elements, {})

    def is_enabled(self, key: Data, *, sort: Data | None = None) -> bool:
        """Returns the state of a flag."""
        return self.read(key, sort=sort).is_enabled()

    def enable(
        self,
        key: Data,
        *,
        sort: Data | None = None,
        ttl: Duration | str | None = None,
        keep_ttl: bool = False,
    ) -> None:
        """Turns a flag on."""
        self._request("POST", row_key(key, sort), {"enable": True}, query=_expiry(ttl, keep_ttl))

    def disable(self, key: Data, *, sort: Data | None = None) -> None:
        """Turns a flag off. A concurrent `enable` wins."""
        self._request("POST", row_key(key, sort), {"enable": False})

    def maximum(self, key: Data, *, sort: Data | None = None) -> int | None:
        """Returns the value of a maximum, or None if there is none."""
        return self.read(key, sort=sort).maximum()

    def raise_to(
        self,
        key: Data,
        number: int,
        *,
        sort: Data | None = None,
        ttl: Duration | str | None = None,
        keep_ttl: bool = False,
    ) -> None:
        """Raises a maximum to at least `number`."""
        operation = {"raise": integer(number)}
        self._request("POST", row_key(key, sort), operation, query=_expiry(ttl, keep_ttl))

    def get_map(self, key: Data, *, sort: Data | None = None) -> MapValue:
        """Returns the fields of a map."""
        return self.read(key, sort=sort).get_map()

    def update(
        self,
        key: Data,
        update: MapUpdate,
        *,
        sort: Data | None = None,
        ttl: Duration | str | None = None,
        keep_ttl: bool = False,
    ) -> None:
        """Applies changes to the fields of a map. Increments count exactly once."""
        operation, query = {"update": list(update._fields)}, _expiry(ttl, keep_ttl)
        if only_increments(operation):
            self._count_once(row_key(key, sort), operation, query)
        else:
            self._request("POST", row_key(key, sort), operation, _write_headers(None, None), query)

    def keys(self, prefix: Data = b"") -> Iterator[bytes]:
        """Yields the keys that start with `prefix`, in unspecified order. This is a full scan."""
        query = {**self._select((*_QUORUM, "max_staleness")), "prefix": to_bytes(prefix)}
        while True:
            path = with_query(f"{self._path}/keys", query)
            document = self._transport.request("GET", path, "atoll.keys/").document
            yield from map(from_json, document["keys"])
            query["page"] = document["next"]
            if query["page"] is None:
                return

    def range(
        self,
        key: Data,
        *,
        start: Data | None = None,
        stop: Data | None = None,
        prefix: Data | None = None,
        reverse: bool = False,
        limit: int | None = None,
        keys_only: bool = False,
        by_value: bool = False,
        snapshot: bool = False,
    ) -> rows.RowRange:
        """Selects rows of a key in a sorted bucket, to iterate over, page through or count.

        Args:
            start: The lower bound, inclusive, in both directions.
            stop: The upper bound, exclusive.
            prefix: A prefix of the sort keys, instead of bounds.
            limit: The maximum number of rows, at least 1. Default: all.
            by_value: Apply the bounds and the order to the bucket's indexed value.
            snapshot: Read at most one page of a strong bucket, as it was at one instant.
        """
        query = {
            **self._select(_READING),
            **rows.bounds(start, stop, prefix),
            "reverse": reverse,
            "keys-only": keys_only,
            "by": "value" if by_value else None,
            "snapshot": snapshot,
        }
        return rows.RowRange(self._transport, self._rows_url(key, query), limit)

    def delete_range(
        self,
        key: Data,
        *,
        start: Data | None = None,
        stop: Data | None = None,
        prefix: Data | None = None,
        all: bool = False,
    ) -> int:
        """Deletes the rows within the bounds, or `all` rows of the key. This is not atomic.

        Returns the number of deleted rows, which is too low if a response was lost.
        """
        query = {**self._select(("token",)), **rows.bounds(start, stop, prefix), "all": all}
        return rows.delete(self._transport, self._rows_url(key, query))

    def read_many(self, keys: Iterable[_Key]) -> dict[_Key, Reading]:
        """Reads any number of keys of any kind. The result is not a snapshot."""
        unique = list(dict.fromkeys(_collection(keys)))
        documents = _batches.read(self._transport, self._batch_path(), list(unique))
        return dict(zip(unique, map(Reading, documents)))

    def get_many(self, keys: Iterable[_Key]) -> dict[_Key, GetResult]:
        """Reads any number of registers, `lww` values or strong keys."""
        return {key: reading.get() for key, reading in self.read_many(keys).items()}

    def put_many(self, values: Mapping[_Key, Data]) -> None:
        """Writes any number of values as a `Batch`."""
        with self.batch() as batch:
            for key, value in values.items():
                batch.put(key, value)

    def delete_many(self, keys: Iterable[Key]) -> None:
        """Deletes any number of keys as a `Batch`."""
        with self.batch() as batch:
            for key in _collection(keys):
                batch.delete(key)

    def batch(self, key: Data | None = None) -> Batch:
        """Starts a batch of independent writes.

        With `key`, the names in the batch are the sort keys of up to 1,000 distinct rows of that
        key, which are written with one request. A batch that fails can remain partly applied.
        """
        if key is not None:
            # The gateway rejects a fencing token here. Omitting it would bypass the fence.
            url = self._rows_url(key, self._select(("ttl", "keep_ttl", "token")))
            return Batch(functools.partial(rows.write, self._transport, url({})))
        path = self._batch_path()
        return Batch(functools.partial(_batches.write, self._transport, path, self._is_strong))

    def transaction(self, *, idempotency_key: str | None = None) -> Transaction:
        """Starts a transaction in a strong bucket.

        Args:
            idempotency_key: An ID that also deduplicates across processes. Default: a new UUID.
        """
        path = with_query(f"{self._path}/tx", self._select(("timeout", "token", "ttl")))
        return Transaction(self._transport, path, idempotency_key)

    def key(self, key: Data, *, sort: Data | None = None) -> BucketKey:
        """Names a key or row of this bucket in a transaction or snapshot of any strong bucket."""
        return BucketKey(self.name, row_key(key, sort))

    def snapshot(self, keys: Iterable[_Entry]) -> dict[_Entry, GetResult]:
        """Reads up to 100 strong keys as they were at one instant.

        A key of another bucket is named by `other.key(key)`.

        Raises:
            ConflictError: The keys changed during every attempt.
        """
        unique = list(dict.fromkeys(_collection(keys)))
        if not unique:
            return {}
        path = with_query(f"{self._path}/snapshot", self._select(("timeout",)))
        body = {"keys": [entry_fields(key) for key in unique]}
        response = self._transport.request("POST", path, "atoll.snapshot/", body, is_write=False)
        return {key: Reading(found).get() for key, found in zip(unique, response.document["keys"])}

    def watch(
        self,
        key: Data,
        since: int | None = None,
        *,
        sort: Data | None = None,
        timeout: Duration | None = None,
    ) -> EventStream[WatchEvent]:
        """Yields the current state of a strong key and then its changes.

        The latest state is always delivered, but intermediate states may be skipped. After
        `PositionLostError`, the next event is the current state.

        Args:
            since: Yield only states after this revision.
            timeout: The longest wait for an event, after which `AtollTimeoutError` is raised.
        """
        path = key_url(self.name, "watch", row_key(key, sort), {})
        return EventStream(self._transport, path, since, timeout, _event, restarts_if_lost=True)

    def changes(
        self,
        cursor: str | None = None,
        *,
        key: Data | None = None,
        prefix: Data = b"",
        part: tuple[int, int] | None = None,
        from_now: bool = False,
        follow: bool = False,
        limit: int = 1000,
    ) -> Iterator[ChangesPage]:
        """Yields the pages of the bucket's change feed until one has caught up.

        The current state of each changed row is delivered at least once. `PositionLostError` means
        that the cursor may have missed a delete: discard the copy and start without a cursor.

        Args:
            cursor: The cursor of an earlier page. Default: all existing rows come first.
            key: Select one key, with all its rows in a sorted bucket.
            prefix: Select the keys with this prefix or, with `key`, the sort keys.
            part: Select one of several disjoint parts of the keys, e.g. `(2, 8)`.
            from_now: Skip the existing rows if there is no cursor.
            follow: Wait for further changes, and retry transient errors after the first page.
            limit: The maximum number of changes per page.
        """
        query = {
            **self._select(("timeout",)),
            "key": None if key is None else to_bytes(key),
            "prefix": to_bytes(prefix),
            "part": None if part is None else "/".join(map(integer, part)),
            "from-now": from_now,
            "limit": integer(limit),
        }
        return read_pages(self._transport, f"{self._path}/changes", query, cursor, follow)

    def lock(
        self,
        name: Data,
        *,
        ttl: Duration = 15,
        wait: Duration | None = None,
        holder: str | None = None,
        on_lost: Callable[[], object] | None = None,
    ) -> Lock:
        """Returns a lock in a strong bucket, without acquiring it.

        Args:
            ttl: The time after which the lock of a dead holder expires, from 1 second to 1 day.
            wait: The longest wait for a held lock. 0 fails at once, and None waits indefinitely.
            holder: The name that other clients see. Default: the host name and process ID.
            on_lost: Called in the renewal thread if the lease is lost.
        """
        return Lock(self._transport, self.name, name, ttl, wait, holder, on_lost)

    def log(self, name: Data) -> Log:
        """Returns a log in a strong bucket."""
        return Log(self._transport, self.name, name, self._options.get("timeout"))

    def _change_set(self, key: Data, verb: str, elements: Iterable[Data], query: Document) -> None:
        """Sends the elements in groups. A session tracks each element, so it sends them singly."""
        names = [to_bytes(element) for element in elements]
        size = _ELEMENTS_PER_REQUEST if self._session_tokens is None else 1
        for start in range(0, len(names), size):
            try:
                if self._session_tokens is None:
                    operation = {verb: [to_json(name) for name in names[start : start + size]]}
                    self._request("POST", key, operation, query=query)
                else:
                    row = key, names[start]
                    self._request("POST", row, {"enable": verb == "add"}, query=query)
            except AtollError as error:
                if start:
                    error.effect = UNKNOWN
                raise

    def _count_once(self, key: Key, operation: Document, query: Document) -> Document:
        """Applies an operation with increments, using sessions that the gateway lends."""
        prefer = {"Prefer": "return=representation"} if "increment" in operation else {}
        path = key_url(self.name, "prepare", key, {})
        for _ in range(2):
            prepared = self._transport.request(
                "POST", path, "atoll.prepared/", operation, is_write=False
            ).document
            bucket, counted = prepared["bucket"], prepared["operation"]
            is_strong = prepared["kind"] == "strong"
            headers = {**_write_headers(None, None), **({} if is_strong else prefer)}
            try:
                response = self._request("POST", key, counted, headers, query, bucket)
            except BucketNotFoundError as error:  # the bucket may have been created again
                if error.maybe_applied:
                    raise
                continue
            except AtollError as error:
                if error.code == _SESSION_ENDED and not error.maybe_applied:
                    continue
                if error.code != _TOO_MANY_SESSIONS or error.maybe_applied:
                    raise
                break
            if not is_strong and not response.headers["Atoll-Prepared"]:
                self._release_sessions(key, bucket, counted, query)
            return response.document
        # A plain increment needs no session, but cannot be repeated after an unknown outcome.
        return self._request("POST", key, operation, prefer, query, is_idempotent=False).document

    def _release_sessions(self, key: Key, bucket: str, operation: Document, query: Document) -> None:
        """Repeats acknowledged increments until they reach the gateway that prepared them."""
        query = {**self._select((*_QUORUM, "ttl", "keep_ttl")), **query}
        path = key_url(bucket, "keys", key, query)
        body, timeout = only_increments(operation) or {}, min(self._transport.timeout, 1.0)
        with contextlib.suppress(AtollError):
            for _ in range(_RELEASE_ATTEMPTS):
                response = self._transport.request("POST", path, "atoll.", body, timeout=timeout)
                if response.headers["Atoll-Prepared"]:
                    return

    def _is_strong(self) -> bool:
        document = self._transport.request("GET", self._path, "atoll.bucket/").document
        return bool(document["kind"] == "strong")

    def _select(self, names: Iterable[str]) -> Document:
        selected = (name for name in names if name in self._options)
        return {name.replace("_", "-"): self._options[name] for name in selected}

    def _rows_url(self, key: Data, query: Document) -> Callable[[Document], str]:
        if self._session_tokens is not None:
            raise InvalidRequestError("a session accesses one row at a time; use the bucket itself")
        query = {**self._select(_QUORUM), **query}
        return lambda more: key_url(self.name, "rows", key, {**query, **more})

    def _batch_path(self) -> str:
        if self._session_tokens is not None:
            raise InvalidRequestError("a session does not support batches; use the bucket itself")
        # The gateway rejects a fencing token here. Omitting it would bypass the fence.
        names = (*_QUORUM, "ttl", "keep_ttl", *_READING, "token")
        return with_query(f"{self._path}/many", self._select(names))

    def _request(
        self,
        method: str,
        key: Key,
        body: bytes | Document = b"",
        headers: dict[str, str] | None = None,
        query: Document | None = None,
        bucket: str | None = None,
        is_idempotent: bool = True,
    ) -> Response:
        query = {**self._select(_OPTIONS_BY_METHOD[method]), **(query or {})}
        path, headers = key_url(bucket or self.name, "keys", key, query), dict(headers or {})
        if self._session_tokens is not None:
            headers["Atoll-Session"] = self._session_tokens.get(split_key(key), "new")
        schema = {"GET": "get", "PUT": "put", "POST": "change", "DELETE": "del"}[method]
        response = self._transport.request(
            method, path, f"atoll.{schema}/", body, headers, is_idempotent=is_idempotent
        )
        if self._session_tokens is not None and response.headers["Atoll-Session"]:
            self._session_tokens[split_key(key)] = response.headers["Atoll-Session"]
        return response


def _write_headers(previous: GetResult | None, if_revision: int | None) -> dict[str, str]:
    headers = {"Idempotency-Key": uuid.uuid4().hex}
    if previous is not None and previous.revision is None:
        headers["Atoll-Context"] = previous.context or "none"
    elif previous is not None and if_revision is None:
        if_revision = previous.revision
    if if_revision is not None:
        headers["If-Match"] = f'"{integer(if_revision)}"'
    return headers


def _expiry(ttl: Duration | str | None, keep_ttl: bool) -> Document:
    query: Document = {} if ttl is None else {"ttl": duration_text(ttl)}
    return {**query, "keep-ttl": True} if keep_ttl else query


def _value_condition(if_value: Data | None) -> Document:
    return {} if if_value is None else {"if-value": to_bytes(if_value)}


def _collection(keys: Iterable[_Entry]) -> Iterable[_Entry]:
    if isinstance(keys, (str, bytes)):
        raise TypeError("expected a collection of keys, not a single key")
    return keys


def _event(document: Document) -> WatchEvent:
    value = None if document["deleted"] else from_json(document)
    return WatchEvent(int(document["revision"]), int(document["after"]), value)
