"""The keys of a bucket: values of all kinds, batches, transactions, watches, locks and logs."""

import contextlib
import functools
import math
from collections.abc import AsyncIterator, Callable, Iterable, Mapping
from dataclasses import dataclass
from types import EllipsisType
from typing import Any, TypeVar, Unpack

from . import _batches, rows
from ._encoding import (
    Data,
    Document,
    Duration,
    Key,
    bucket_path,
    duration_text,
    flag,
    from_json,
    integer,
    key_path,
    key_url,
    operation_id,
    row_key,
    seconds,
    split_key,
    text,
    to_bytes,
    to_json,
    with_query,
)
from ._messages import Request, Response
from ._transport import Backoff, Transport
from ._versions import REVISION_PREFIX, Origin, context_in, lacks_context, origin_of
from .changes import (
    AsyncBatch,
    AsyncTransaction,
    MapUpdate,
    TransactionSettings,
    only_increments,
    update_operation,
)
from .errors import (
    UNKNOWN,
    AtollError,
    BucketNotFoundError,
    ConditionFailedError,
    InvalidRequestError,
)
from .feed import ChangesPage, read_pages
from .indexes import AsyncIndexQuery, IndexValue, encode_index_value
from .locks import AsyncLock, LockSettings
from .logs import AsyncLog
from .options import (
    CHANGE,
    DELETE,
    FIND,
    GENERAL,
    PUT,
    QUORUM,
    READ,
    ConditionalOptions,
    Options,
    encode,
    take_condition,
    to_query,
)
from .streams import AsyncEventStream
from .values import (
    BucketKey,
    Count,
    GetResult,
    KeyPage,
    MapValue,
    Previous,
    Reading,
    Receipt,
    WatchEvent,
    WriteResult,
    context_of,
    entry_fields,
    entry_origin,
    receipt_of,
    skipped_result,
    write_result,
)

_Key = TypeVar("_Key", bound=Key)
_Entry = TypeVar("_Entry", bound="Key | BucketKey")

# With elements of the maximum size, a request stays below the 1 MiB that nginx accepts by default.
_ELEMENTS_PER_REQUEST = 500

# The number of attempts to return a counter session to its gateway through a load balancer.
_RELEASE_ATTEMPTS = 16

_SESSION_KEYS_MAX = 10_000

_FENCED_READ = (*READ, "token")

# The time for which the gateway may scan for a page of keys.
_SCAN_SECONDS = 5


@dataclass
class _SessionState:
    """What a session has observed of one key. After a read, the token is also a context."""

    token: str = "new"
    is_context: bool = False


@dataclass(slots=True)
class _Write:
    """The checked arguments of a write to one key or row."""

    key: Key
    origin: Origin
    query: Document
    headers: dict[str, str]
    previous: Previous


class AsyncBucket:
    """A bucket with default request options. Create one with `Atoll.bucket`.

    Every request also takes `Options` as keyword arguments, e.g. `get("a", r=1)`. A method for
    another kind of bucket raises `WrongKindError`.

    A write with `previous` replaces or removes exactly the state that was observed. In a strong
    bucket it is a compare-and-set. Without `previous`, the cluster reads the current state first.

    In a sorted bucket, `sort` names the row of a key. Methods for several keys take `(key, sort)`.
    """

    def __init__(
        self,
        transport: Transport,
        name: str,
        options: Mapping[str, Any],
        session: dict[tuple[bytes, bytes | None], _SessionState] | None = None,
    ) -> None:
        self._transport, self.name, self._path = transport, name, bucket_path(name)
        self._calls_path = _calls_path(name)
        self._options, self._session = encode(options), session

    def __repr__(self) -> str:
        return f"<Bucket {self.name!r} at {self._transport.gateways.current}>"

    def with_options(self, **options: Unpack[Options]) -> AsyncBucket:
        """Returns the same bucket with further defaults, e.g. `token=lease.token` for fencing."""
        return AsyncBucket(self._transport, self.name, {**self._options, **options}, self._session)

    def session(self) -> AsyncBucket:
        """Returns the same bucket with session guarantees, for one request at a time.

        Each read reflects the session's earlier reads and writes of that key, and a write replaces
        what the session has read. A session can access 10,000 keys, but no batches or ranges.
        """
        return AsyncBucket(self._transport, self.name, self._options, {})

    async def read(
        self, key: Data, *, sort: Data | None = None, **options: Unpack[Options]
    ) -> Reading:
        """Reads a key of any kind. In a set, `sort` selects one element."""
        row = row_key(key, sort)
        response = await self._request("GET", row, self._query(_FENCED_READ, options))
        return Reading(response.document, None, origin_of(self.name, row))

    async def get(
        self, key: Data, *, sort: Data | None = None, **options: Unpack[Options]
    ) -> GetResult:
        """Reads all values of a register, an `lww` value or a strong key."""
        return (await self.read(key, sort=sort, **options)).get()

    async def get_map(
        self, key: Data, *, sort: Data | None = None, **options: Unpack[Options]
    ) -> MapValue:
        """Reads the fields of a map."""
        return (await self.read(key, sort=sort, **options)).get_map()

    async def count(
        self, key: Data, *, sort: Data | None = None, **options: Unpack[Options]
    ) -> int:
        """Is short for `read(key).count()`: the value of a counter or a strong integer, or 0."""
        return (await self.read(key, sort=sort, **options)).count()

    async def is_enabled(
        self, key: Data, *, sort: Data | None = None, **options: Unpack[Options]
    ) -> bool:
        """Is short for `read(key).is_enabled()`: the state of a flag."""
        return (await self.read(key, sort=sort, **options)).is_enabled()

    async def maximum(
        self, key: Data, *, sort: Data | None = None, **options: Unpack[Options]
    ) -> int | None:
        """Is short for `read(key).maximum()`: the value of a maximum, if there is one."""
        return (await self.read(key, sort=sort, **options)).maximum()

    async def contains(self, key: Data, element: Data, **options: Unpack[Options]) -> bool:
        """Is short for `read(key, sort=element).is_enabled()`: whether a set has an element."""
        return await self.is_enabled(key, sort=to_bytes(element), **options)

    async def members(self, key: Data, **options: Unpack[Options]) -> set[bytes]:
        """Returns all elements of a set. `range` also has their contexts and receipts."""
        if self._session is not None and self._query(READ, options).get("downgrade-after"):
            raise InvalidRequestError("a read in a session cannot be downgraded")
        selection = AsyncBucket(self._transport, self.name, self._options).range(key, **options)
        elements = {row.sort async for row in selection if row.is_enabled()}
        for name, sort in list(self._session or ()):
            if name == to_bytes(key) and sort is not None:
                elements.discard(sort)
                elements.update([sort] if await self.contains(key, sort, **options) else [])
        return elements

    async def put(
        self,
        key: Data,
        value: Data,
        previous: Previous = None,
        *,
        sort: Data | None = None,
        **options: Unpack[ConditionalOptions],
    ) -> WriteResult:
        """Writes a value. In a strong bucket, a `Condition` can raise `ConditionFailedError`."""
        write = self._prepare(row_key(key, sort), PUT, options, previous)
        return await self._write("PUT", write, to_bytes(value))

    async def delete(
        self,
        key: Data,
        previous: Previous = None,
        *,
        sort: Data | EllipsisType = ...,
        **options: Unpack[ConditionalOptions],
    ) -> WriteResult:
        """Deletes a key of any kind. It is not an error if the key has no value."""
        if sort is None:
            raise TypeError("`sort` is None, so the whole key would be deleted; omit it instead")
        target = row_key(key, None if sort is ... else sort)
        write = self._prepare(target, DELETE, options, previous)
        return await self._write("DELETE", write, b"")

    async def modify(
        self,
        key: Data,
        change: Callable[[list[bytes]], Data | None],
        *,
        sort: Data | None = None,
        **options: Unpack[Options],
    ) -> WriteResult:
        """Reads a key, and replaces exactly the values that were read with the result of `change`.

        `change` receives no value, one value or all siblings, and returns None to delete the key.
        In a strong bucket it is called again whenever another client has written first.
        """
        if options.get("keep_ttl"):
            raise InvalidRequestError("`modify` replaces the value and its TTL; omit `keep_ttl`")
        bucket = self.with_options(**options)
        backoff = Backoff(self._transport, self._transport.timeout)
        while True:
            found = await bucket.get(key, sort=sort)
            value = change(found.values)
            try:
                if value is None:
                    return await bucket.delete(key, found, sort=... if sort is None else sort)
                return await bucket.put(key, value, found, sort=sort)
            except ConditionFailedError:
                if not await backoff.sleep():
                    raise

    async def increment(
        self,
        key: Data,
        by: int = 1,
        *,
        sort: Data | None = None,
        **options: Unpack[ConditionalOptions],
    ) -> WriteResult:
        """Adds to a counter or a strong integer exactly once. The result has the new `sum`."""
        write = self._prepare(row_key(key, sort), CHANGE, options)
        return await self._count_once(write, {"increment": integer(by)})

    async def add(self, key: Data, *elements: Data, **options: Unpack[Options]) -> WriteResult:
        """Adds elements to a set, not atomically. `ttl` applies to each of these elements."""
        return await self._change_set(key, "add", elements, None, options)

    async def remove(
        self, key: Data, *elements: Data, previous: Previous = None, **options: Unpack[Options]
    ) -> WriteResult:
        """Removes elements from a set. A concurrent addition of the same element wins.

        Args:
            previous: For a single element, `read(key, sort=element)` or its row of a `range`.
        """
        if previous is not None and len(elements) != 1:
            raise TypeError("`previous` applies to exactly one element")
        return await self._change_set(key, "remove", elements, previous, options)

    async def enable(
        self, key: Data, *, sort: Data | None = None, **options: Unpack[Options]
    ) -> WriteResult:
        """Turns a flag on."""
        write = self._prepare(row_key(key, sort), CHANGE, options)
        return await self._write("POST", write, {"enable": True})

    async def disable(
        self,
        key: Data,
        previous: Previous = None,
        *,
        sort: Data | None = None,
        **options: Unpack[Options],
    ) -> WriteResult:
        """Turns a flag off. A concurrent `enable` wins."""
        write = self._prepare(row_key(key, sort), DELETE, options, previous)
        return await self._write("POST", write, {"enable": False})

    async def raise_to(
        self, key: Data, number: int, *, sort: Data | None = None, **options: Unpack[Options]
    ) -> WriteResult:
        """Raises a maximum to at least `number`."""
        write = self._prepare(row_key(key, sort), CHANGE, options)
        return await self._write("POST", write, {"raise": integer(number)})

    async def update(
        self,
        key: Data,
        update: MapUpdate,
        previous: Previous = None,
        *,
        sort: Data | None = None,
        **options: Unpack[Options],
    ) -> WriteResult:
        """Applies changes to the fields of a map. Increments count exactly once."""
        write = self._prepare(row_key(key, sort), CHANGE, options, previous)
        operation = update_operation(update)
        if only_increments(operation):
            return await self._count_once(write, operation)
        return await self._write("POST", write, operation)

    async def keys(self, prefix: Data = b"", **options: Unpack[Options]) -> AsyncIterator[bytes]:
        """Yields the keys that start with `prefix`, in unspecified order. This is a full scan."""
        token = None
        while True:
            page = await self.key_page(prefix, page=token, **options)
            for key in page.keys:
                yield key
            if (token := page.next) is None:
                return

    async def key_page(
        self, prefix: Data = b"", *, page: str | None = None, **options: Unpack[Options]
    ) -> KeyPage:
        """Reads up to 1,000 keys that start with `prefix`. `page` is the previous page's `next`."""
        query = self._query((*QUORUM, "max_staleness"), options)
        path = with_query(f"{self._path}/keys", {**query, "prefix": to_bytes(prefix), "page": page})
        request = Request("GET", path, "atoll.keys/", wait=_SCAN_SECONDS)
        document = (await self._transport.request(request)).document
        keys = [from_json(key) for key in document["keys"]]
        return KeyPage(keys, document["next"], receipt_of(document))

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
        **options: Unpack[Options],
    ) -> rows.AsyncRowRange:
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
            **self._query(READ, options),
            **rows.bounds(start, stop, prefix),
            "reverse": flag(reverse),
            "keys-only": flag(keys_only),
            "by": "value" if flag(by_value) else None,
            "snapshot": flag(snapshot),
        }
        url = self._rows_url(key, query)
        return rows.AsyncRowRange(self._transport, url, origin_of(self.name, key), limit)

    def find(
        self,
        index: str,
        *eq: IndexValue,
        start: IndexValue | None = None,
        stop: IndexValue | None = None,
        prefix: Data | None = None,
        reverse: bool = False,
        limit: int | None = None,
        keys_only: bool = False,
        **options: Unpack[Options],
    ) -> AsyncIndexQuery:
        """Selects rows by a secondary index, to iterate over or page through.

        Each page visits every node.

        Args:
            eq: The exact values of the leading parts of the index, in order.
            start: The lower bound of the next part, inclusive, in both directions.
            stop: The upper bound of the next part, exclusive.
            prefix: A prefix of the next part, instead of bounds.
            limit: The maximum number of rows, at least 1. Default: all.
        """
        if self._session is not None:
            raise InvalidRequestError("a session cannot query an index; use the bucket itself")
        bounds = {"from": start, "to": stop, "prefix": prefix}
        query = {
            **self._query(FIND, options),
            "eq": [encode_index_value(value) for value in eq],
            **{name: encode_index_value(it) for name, it in bounds.items() if it is not None},
            "reverse": flag(reverse),
            "keys-only": flag(keys_only),
        }
        return AsyncIndexQuery(self._transport, self.name, index, query, limit)

    async def delete_range(
        self, key: Data, *, all: bool = False, **options: Unpack[rows.DeleteRangeOptions]
    ) -> Count:
        """Deletes the rows from `start` to `stop`, those with a `prefix`, or `all` rows of the key.

        This is not atomic. The number of deleted rows is too low if a response was lost.
        """
        others = dict(options)
        bounds = rows.take_delete_bounds(others)
        url = self._rows_url(key, {**self._query(DELETE, others), **bounds, "all": flag(all)})
        return await rows.add_pages(self._transport, "DELETE", url, "deleted")

    async def read_many(
        self, keys: Iterable[_Key], **options: Unpack[Options]
    ) -> dict[_Key, Reading]:
        """Reads any number of keys of any kind. The result is not a snapshot."""
        unique, path = _distinct(keys), self._batch_path(_FENCED_READ, options)
        documents = await _batches.read(self._transport, path, list(unique))
        return {
            key: Reading(document, None, origin_of(self.name, key))
            for key, document in zip(unique, documents)
        }

    async def get_many(
        self, keys: Iterable[_Key], **options: Unpack[Options]
    ) -> dict[_Key, GetResult]:
        """Reads any number of registers, `lww` values or strong keys."""
        return {key: found.get() for key, found in (await self.read_many(keys, **options)).items()}

    async def put_many(
        self, values: Mapping[_Key, Data], **options: Unpack[Options]
    ) -> list[WriteResult]:
        """Writes any number of values as a batch."""
        batch = self.batch(**options)
        for key, value in values.items():
            batch.put(key, value)
        return await batch.execute()

    async def delete_many(
        self, keys: Iterable[Key], **options: Unpack[Options]
    ) -> list[WriteResult]:
        """Deletes any number of keys as a batch."""
        batch = self.batch(**options)
        for key in _distinct(keys):
            batch.delete(key)
        return await batch.execute()

    def batch(self, key: Data | None = None, **options: Unpack[Options]) -> AsyncBatch:
        """Starts a batch of independent writes.

        With `key`, the names in the batch are the sort keys of up to 1,000 distinct rows of that
        key, which are written with one request. A batch that fails can remain partly applied.
        """
        if key is not None:
            path = self._rows_url(key, self._query(CHANGE, options))({})
            locate = functools.partial(_row_origin, self.name, to_bytes(key))
            return AsyncBatch(functools.partial(rows.write, self._transport, path), locate)
        path = self._batch_path(CHANGE, options)
        locate = functools.partial(origin_of, self.name)
        return AsyncBatch(functools.partial(_batches.write, self._transport, path), locate)

    def transaction(
        self, *, idempotency_key: str | None = None, **options: Unpack[Options]
    ) -> AsyncTransaction:
        """Starts a transaction in a strong bucket.

        The option `ttl` applies to all its writes, but the default TTL of this object only to those
        in this bucket.

        Args:
            idempotency_key: An ID that also deduplicates across processes. Default: a new UUID.
        """
        query = self._query((*GENERAL, "token"), {**options, "ttl": None})  # Entries have the TTL.
        settings = TransactionSettings(
            bucket=self.name,
            path=with_query(f"{self._path}/tx", query),
            defaults=self._options,
            options=encode(options),
            operation_id=operation_id(idempotency_key),
        )
        return AsyncTransaction(self._transport, settings)

    def key(self, key: Data, *, sort: Data | None = None) -> BucketKey:
        """Names a key or row of this bucket in a transaction or snapshot of any strong bucket."""
        return BucketKey(self.name, key if sort is None else (key, sort), self._options)

    async def snapshot(
        self, keys: Iterable[_Entry], **options: Unpack[Options]
    ) -> dict[_Entry, GetResult]:
        """Reads up to 100 strong keys as they were at one instant.

        A key of another bucket is named by `other.key(key)`.

        Raises:
            ConflictError: Several of the keys kept changing until the timeout.
        """
        if not (unique := _distinct(keys)):
            return {}
        path = with_query(f"{self._path}/snapshot", self._query(GENERAL, options))
        body = {"keys": [entry_fields(key) for key in unique]}
        request = Request("POST", path, "atoll.snapshot/", body, is_write=False)
        document = (await self._transport.request(request)).document
        receipt = receipt_of(document)
        return {
            key: Reading(one, receipt, entry_origin(self.name, key)).get()
            for key, one in zip(unique, document["keys"])
        }

    def watch(
        self,
        key: Data,
        since: int | None = None,
        *,
        sort: Data | None = None,
        idle_timeout: Duration | None = None,
        **options: Unpack[Options],
    ) -> AsyncEventStream[WatchEvent]:
        """Yields the current state of a strong key and then its changes.

        The latest state is always delivered, but intermediate states may be skipped. After
        `PositionLostError`, the next event is the current state.

        Args:
            since: Yield only states after this revision.
            idle_timeout: The longest wait for an event, after which `AtollTimeoutError` is raised.
        """
        row = row_key(key, sort)
        path = key_url(self.name, "watch", row, self._query(GENERAL, options))
        decode = functools.partial(_event, origin_of(self.name, row))
        return AsyncEventStream(
            self._transport, path, since, idle_timeout, decode, restarts_if_lost=True
        )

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
        **options: Unpack[Options],
    ) -> AsyncIterator[ChangesPage]:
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
            **self._query(GENERAL, options),
            "key": None if key is None else to_bytes(key),
            "prefix": to_bytes(prefix),
            "part": None if part is None else "/".join(map(integer, part)),
            "from-now": flag(from_now),
            "limit": integer(limit),
        }
        return read_pages(self._transport, self.name, query, cursor, flag(follow))

    def lock(
        self,
        name: Data,
        *,
        ttl: Duration = 15,
        wait: Duration | None = None,
        holder: str | None = None,
        on_lost: Callable[[], object] | None = None,
    ) -> AsyncLock:
        """Returns a lock in a strong bucket, without acquiring it.

        Args:
            ttl: The time after which the lock of a dead holder expires, from 1 second to 1 day.
            wait: The longest wait for a held lock. 0 fails at once, and None waits indefinitely.
            holder: The name that other clients see. Default: the host name and process ID.
            on_lost: Called in the renewing thread or task if the lease is lost.
        """
        if on_lost is not None and not callable(on_lost):
            raise TypeError(f"`on_lost` must be a function, not {type(on_lost).__name__}")
        settings = LockSettings(
            bucket=self.name,
            name=name if isinstance(name, str) else to_bytes(name),
            query=self._query(GENERAL, {}),
            ttl=duration_text(ttl),
            wait=math.inf if wait is None else seconds(wait),
            holder=None if holder is None else text(holder),
            on_lost=on_lost,
        )
        return AsyncLock(self._transport, settings)

    def log(self, name: Data, **options: Unpack[Options]) -> AsyncLog:
        """Returns a log in a sorted strong bucket."""
        return AsyncLog(self._transport, self.name, name, self._query((*GENERAL, "token"), options))

    async def _change_set(
        self, key: Data, verb: str, elements: Iterable[Data], previous: Previous, options: Options
    ) -> WriteResult:
        """Sends the elements in groups. A context or a session applies to single elements."""
        key = to_bytes(key)
        names = [to_bytes(element) for element in elements]
        accepted = CHANGE if verb == "add" else DELETE
        is_single = self._session is not None or previous is not None
        size = 1 if is_single else _ELEMENTS_PER_REQUEST
        result = WriteResult(receipt=Receipt({}), skipped=True)
        for start in range(0, len(names), size):
            target: Key = (key, names[start]) if is_single else key
            write = self._prepare(target, accepted, options, previous)
            group = [to_json(name) for name in names[start : start + size]]
            operation: Document = {"enable": verb == "add"} if is_single else {verb: group}
            try:
                result = await self._write("POST", write, operation)
            except AtollError as error:
                if start:
                    error.effect = UNKNOWN
                raise
        return result

    async def _count_once(self, write: _Write, operation: Document) -> WriteResult:
        """Applies an operation with increments, using sessions that the gateway lends."""
        key, query = write.key, write.query
        prefer = {"Prefer": "return=representation"} if "increment" in operation else {}
        if self._transport.strong_context(self._calls_path) is not None:
            # A strong key counts an operation ID once, and needs no session.
            headers = {**write.headers, **_new_operation_id(), **prefer}
            response = await self._request("POST", key, query, operation, headers)
            return write_result(response.document, write.origin)
        path = key_path("prepare", key, {})
        for _ in range(2):
            request = Request("POST", path, None, operation, is_write=False)
            request.batch_path = self._calls_path
            prepared = await self._transport.request(request)
            bucket, counted = prepared.document["bucket"], prepared.document["operation"]
            is_strong = prepared.document["kind"] == "strong"
            headers = {**write.headers, **_new_operation_id(), **({} if is_strong else prefer)}
            try:
                response = await self._request("POST", key, query, counted, headers, bucket)
            except AtollError as error:
                # The bucket may have been created again, or the counter deleted.
                is_outdated = isinstance(error, BucketNotFoundError)
                is_outdated = is_outdated or error.title == "counter session ended"
                if error.maybe_applied or not (is_outdated or error.title == "too many sessions"):
                    raise
                if is_outdated:
                    continue
                break
            is_lent = not is_strong and "atoll-prepared" not in response.headers
            if is_lent and response.gateway == prepared.gateway:
                await self._release_sessions(key_url(bucket, "keys", key, query), counted)
            return write_result(response.document, write.origin)
        # A plain increment needs no session, but cannot be repeated after an unknown outcome.
        response = await self._request("POST", key, query, operation, {**write.headers, **prefer})
        return write_result(response.document, write.origin)

    async def _release_sessions(self, path: str, operation: Document) -> None:
        """Repeats acknowledged increments until they reach the gateway that prepared them."""
        request = Request("POST", path, "atoll.", only_increments(operation) or {})
        with contextlib.suppress(AtollError):
            for _ in range(_RELEASE_ATTEMPTS):
                if "atoll-prepared" in (await self._transport.request(request, 1.0)).headers:
                    return

    def _query(self, accepted: Iterable[str], options: Mapping[str, Any]) -> Document:
        return to_query(self._options, accepted, options)

    def _rows_url(self, key: Data, query: Document) -> rows.Url:
        if self._session is not None:
            raise InvalidRequestError("a session accesses one row at a time; use the bucket itself")
        name = to_bytes(key)
        return lambda more: key_url(self.name, "rows", name, {**query, **more})

    def _batch_path(self, accepted: Iterable[str], options: Options) -> str:
        if self._session is not None:
            raise InvalidRequestError("a session does not support batches; use the bucket itself")
        return with_query(self._calls_path, self._query(accepted, options))

    def _prepare(
        self,
        key: Key,
        accepted: Iterable[str],
        options: Mapping[str, Any],
        previous: Previous = None,
    ) -> _Write:
        """Checks the arguments of a write, and turns its condition into parameters and headers."""
        origin = origin_of(self.name, key)
        others = dict(options)
        condition = take_condition(others, has_previous=previous is not None)
        headers = {}
        context = None if previous is None else context_of(previous, origin)
        if context is not None and context.startswith(REVISION_PREFIX):
            if condition:
                raise InvalidRequestError("a write cannot have both `previous` and a condition")
            condition = {"if-revision": context.removeprefix(REVISION_PREFIX)}
        elif context is not None:
            headers["Atoll-Context"] = context
        if "if-revision" in condition:
            headers["If-Match"] = f'"{condition.pop("if-revision")}"'
        if condition.pop("if-absent", False):
            headers["If-None-Match"] = "*"
        query = {**self._query(accepted, others), **condition}
        return _Write(key, origin, query, headers, previous)

    async def _write(self, method: str, write: _Write, body: bytes | Document) -> WriteResult:
        headers = {**write.headers, **_new_operation_id()}
        try:
            response = await self._request(method, write.key, write.query, body, headers)
        except AtollError as error:
            if error.title != _batches.NOTHING_TO_DELETE:
                raise
            return skipped_result(write.origin, write.previous)
        return write_result(response.document, write.origin, "atoll-warning" in response.headers)

    async def _request(
        self,
        method: str,
        key: Key,
        query: Document,
        body: bytes | Document = b"",
        headers: Mapping[str, str] | None = None,
        bucket: str | None = None,
    ) -> Response:
        headers, state = dict(headers or {}), None
        if self._session is not None:
            if len(self._session) >= _SESSION_KEYS_MAX and split_key(key) not in self._session:
                raise InvalidRequestError(f"a session can access at most {_SESSION_KEYS_MAX} keys")
            state = self._session.setdefault(split_key(key), _SessionState())
            headers["Atoll-Session"] = state.token
            if state.is_context and method != "GET":
                headers.setdefault("Atoll-Context", "none" if state.token == "new" else state.token)
        request = Request(method, key_path("keys", key, query), None, body, headers)
        request.batch_path = self._calls_path if bucket is None else _calls_path(bucket)
        if "Idempotency-Key" in headers:
            request.attempt = self._transport.strong_context(request.batch_path)
        else:
            request.is_idempotent = method == "GET"
        response = await self._transport.request(request)
        if state is not None:
            state.token = response.headers.get("atoll-session") or state.token
            if method == "GET" and "revision" not in response.document:
                state.is_context = not lacks_context(response.document)
        return response


def _new_operation_id() -> dict[str, str]:
    return {"Idempotency-Key": operation_id(None)}


@functools.lru_cache(maxsize=1024)
def _calls_path(bucket: str) -> str:
    return f"{bucket_path(bucket)}/many"


def _row_origin(bucket: str, key: bytes, sort: Key) -> Origin:
    if isinstance(sort, tuple):
        raise TypeError("in the batch of one key, a row is named by its sort key alone")
    return origin_of(bucket, (key, sort))


def _distinct(keys: Iterable[_Entry]) -> list[_Entry]:
    if isinstance(keys, (str, bytes)):
        raise TypeError("expected a collection of keys, not a single key")
    return list(dict.fromkeys(keys))


def _event(origin: Origin, document: Document) -> WatchEvent:
    return WatchEvent(
        context=context_in(document),
        revision=int(document["revision"]),
        origin=origin,
        previous_revision=int(document["after"]),
        value=None if document["deleted"] else from_json(document),
        receipt=receipt_of(document),
    )
