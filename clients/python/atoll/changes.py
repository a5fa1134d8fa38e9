"""Builders for several changes: map updates, batches and transactions."""

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple, Self, Unpack

from ._encoding import Data, Document, Duration, Key, integer, key_fields, to_json
from ._messages import Request
from ._runtime import run
from ._transport import Transport
from ._versions import REVISION_PREFIX, Origin
from .errors import InvalidRequestError, WrongKindError
from .options import Condition, encode, take_condition
from .values import (
    BucketKey,
    Previous,
    WriteResult,
    context_of,
    entry_fields,
    entry_origin,
    write_result,
)


class Write(NamedTuple):
    """One write of a batch. `name` is its key as the caller gave it."""

    name: Key
    origin: Origin
    change: Document


Writes = list[Write]
Outcomes = dict[Key | BucketKey, WriteResult]


class _Changes:
    """The operations that apply both to the keys of a batch and to the fields of a map."""

    def _append(self, name: Key, kind: str, operation: Document) -> Self:
        raise NotImplementedError

    def increment(self, name: Key, by: int = 1) -> Self:
        return self._append(name, "counter", {"increment": integer(by)})

    def add(self, name: Key, *elements: Data) -> Self:
        return self._append(name, "set", {"add": [to_json(element) for element in elements]})

    def remove(self, name: Key, *elements: Data) -> Self:
        return self._append(name, "set", {"remove": [to_json(element) for element in elements]})

    def enable(self, name: Key) -> Self:
        return self._append(name, "flag", {"enable": True})

    def disable(self, name: Key) -> Self:
        return self._append(name, "flag", {"enable": False})

    def raise_to(self, name: Key, number: int) -> Self:
        return self._append(name, "max", {"raise": integer(number)})

    def update(self, name: Key, update: MapUpdate) -> Self:
        return self._append(name, "map", update_operation(update))


class MapUpdate(_Changes):
    """Changes to the fields of a map, for `Bucket.update`. Calls can be chained."""

    def __init__(self) -> None:
        self._fields: list[Document] = []

    def _append(self, name: Key, kind: str, operation: Document) -> Self:
        if isinstance(name, tuple):
            raise TypeError("a map field has no sort key")
        self._fields.append({"field": to_json(name), "kind": kind, **operation})
        return self

    def put(self, name: Data, value: Data, kind: str = "register") -> Self:
        """Writes a `register` or `lww` field."""
        return self._append(name, kind, {"put": to_json(value)})

    def drop(self, name: Data, kind: str) -> Self:
        """Removes the field with this name and kind."""
        return self._append(name, kind, {"drop": True})


def update_operation(update: MapUpdate) -> Document:
    """Returns the operation of an update, which later changes of `update` do not affect."""
    if not isinstance(update, MapUpdate):
        raise TypeError(f"expected a MapUpdate, not {type(update).__name__}")
    return {"update": list(update._fields)}


class _Batch(_Changes):
    """Independent writes, which are not atomic. Create a batch with `Bucket.batch`.

    A `with` block executes the batch at its end, unless the block raises an exception. Writes to
    the same key are sent in order. In a sorted bucket, a row is named by `(key, sort)`.

    Attributes:
        results: The result of each write, after the batch has been executed.
    """

    def __init__(
        self,
        send: Callable[[Writes], Awaitable[list[WriteResult]]],
        locate: Callable[[Key], Origin],
    ) -> None:
        self._send, self._locate = send, locate
        self._writes: Writes = []
        self.results: list[WriteResult] = []

    def _append(self, name: Key, kind: str, operation: Document) -> Self:
        self._writes.append(Write(name, self._locate(name), {**key_fields(name), **operation}))
        return self

    def put(self, key: Key, value: Data, previous: Previous = None) -> Self:
        return self._append(key, "register", {"put": to_json(value)}).replacing(previous)

    def delete(self, key: Key, previous: Previous = None) -> Self:
        return self._append(key, "register", {"delete": True}).replacing(previous)

    def replacing(self, previous: Previous) -> Self:
        """Makes the preceding write replace or remove only what `previous` has observed."""
        if previous is not None:
            write = self._writes.pop()  # If `previous` is refused, the write must not be sent.
            context = context_of(previous, write.origin)
            if context.startswith(REVISION_PREFIX):
                raise WrongKindError("a batch has no compare-and-set; use a transaction")
            self._writes.append(write._replace(change={**write.change, "context": context}))
        return self

    async def _execute(self) -> list[WriteResult]:
        writes, self._writes = self._writes, []
        self.results = await self._send(writes) if writes else self.results
        return self.results


class AsyncBatch(_Batch):
    __doc__ = _Batch.__doc__

    async def execute(self) -> list[WriteResult]:
        """Sends the writes and empties the batch.

        Raises:
            BatchError: Some writes failed. If none was applied, and all for the same reason, the
                error for that reason is raised instead.
        """
        return await self._execute()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, error_type: object, *_details: object) -> None:
        if error_type is None:
            await self._execute()


class Batch(_Batch):
    __doc__ = _Batch.__doc__

    def execute(self) -> list[WriteResult]:
        """Sends the writes and empties the batch; see `AsyncBatch.execute`."""
        return run(self._execute())

    def __enter__(self) -> Self:
        return self

    def __exit__(self, error_type: object, *_details: object) -> None:
        if error_type is None:
            self.execute()


class EntryOptions(Condition, total=False):
    """The options of a put or an increment in a transaction."""

    ttl: Duration | str | None
    """The time to live of this key. None means that of its bucket."""


@dataclass(frozen=True)
class TransactionSettings:
    """The arguments of `Bucket.transaction`.

    Attributes:
        defaults: The encoded options of the bucket object.
        options: The encoded options of the call.
    """

    bucket: str
    path: str
    defaults: Document
    options: Document
    operation_id: str


class _Transaction:
    """Atomic changes to up to 100 strong keys. Create one with `Bucket.transaction`.

    Each key can have one change and one `Condition`. A `with` block commits at its end, unless the
    block raises an exception. In a sorted bucket, a row is named by `(key, sort)`. A key of another
    strong bucket is named by `other.key(key)`, and has the default TTL of `other`.

    Attributes:
        results: The outcome for each key, after the commit.
    """

    def __init__(self, transport: Transport, settings: TransactionSettings) -> None:
        self._transport, self._settings = transport, settings
        self._entries: dict[Key | BucketKey, Document] = {}
        self._is_sent = False
        self.results: Outcomes = {}

    def put(self, key: Key | BucketKey, value: Data, **options: Unpack[EntryOptions]) -> Self:
        return self._append_expiring(key, {"put": to_json(value)}, dict(options))

    def delete(self, key: Key | BucketKey, **condition: Unpack[Condition]) -> Self:
        return self._append(key, {"delete": True}, condition)

    def increment(self, key: Key | BucketKey, by: int = 1, **options: Unpack[EntryOptions]) -> Self:
        return self._append_expiring(key, {"increment": integer(by)}, dict(options))

    def check(self, key: Key | BucketKey, **condition: Unpack[Condition]) -> Self:
        """Adds a condition on a key that the transaction does not change."""
        return self._append(key, {}, condition)

    async def _commit(self) -> Outcomes:
        if self._entries and not self.results:
            self._is_sent, settings = True, self._settings
            body = {"changes": list(self._entries.values())}
            headers = {"Idempotency-Key": settings.operation_id}
            request = Request("POST", settings.path, "atoll.tx/", body, headers)
            document = (await self._transport.request(request)).document
            self.results = {
                key: write_result(
                    {**outcome, "receipt": document["receipt"]}, entry_origin(settings.bucket, key)
                )
                for key, outcome in zip(self._entries, document["keys"])
            }
        return self.results

    def _append_expiring(self, key: Key | BucketKey, change: Document, options: Document) -> Self:
        """Adds a write with its own TTL, that of the call, or the default for its bucket."""
        own = encode({"ttl": options.pop("ttl")}) if "ttl" in options else {}
        ttl = {**self._defaults_for(key), **self._settings.options, **own}.get("ttl")
        return self._append(key, change if ttl is None else {**change, "ttl": ttl}, options)

    def _defaults_for(self, key: Key | BucketKey) -> Document:
        settings = self._settings
        if not isinstance(key, BucketKey):
            return settings.defaults
        is_own = entry_origin(settings.bucket, key) == entry_origin(settings.bucket, key.key)
        return {**settings.defaults, **key.defaults} if is_own else key.defaults

    def _append(self, key: Key | BucketKey, change: Document, options: Mapping[str, Any]) -> Self:
        if self._is_sent:
            raise RuntimeError("the transaction has already been sent; start a new one")
        others = dict(options)
        condition = take_condition(others)
        for name in others:
            raise TypeError(f"unknown condition `{name}`")
        if "if-value" in condition:
            condition["if-value"] = to_json(condition["if-value"])
        if key in self._entries:
            raise InvalidRequestError(
                f"{key!r} appears twice in the transaction; give one entry a change and a condition"
            )
        self._check_fence(key)
        self._entries[key] = {**entry_fields(key), **change, **condition}
        return self

    def _check_fence(self, key: Key | BucketKey) -> None:
        """Refuses a key whose fencing token the transaction would not send."""
        token = self._defaults_for(key).get("token")
        settings = self._settings
        if "token" not in settings.options and token not in (None, settings.defaults.get("token")):
            raise InvalidRequestError(
                f"the bucket object of {key!r} has a fencing token, but a transaction has one "
                "token for all keys; pass it to `transaction`"
            )


class AsyncTransaction(_Transaction):
    __doc__ = _Transaction.__doc__

    async def commit(self) -> Outcomes:
        """Applies all changes or none. After an unknown outcome, it is safe to call this again.

        Raises:
            ConditionFailedError: A condition is not met. Its `entry` identifies the key.
        """
        return await self._commit()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, error_type: object, *_details: object) -> None:
        if error_type is None and not self._is_sent:
            await self._commit()


class Transaction(_Transaction):
    __doc__ = _Transaction.__doc__

    def commit(self) -> Outcomes:
        """Applies all changes or none; see `AsyncTransaction.commit`."""
        return run(self._commit())

    def __enter__(self) -> Self:
        return self

    def __exit__(self, error_type: object, *_details: object) -> None:
        if error_type is None and not self._is_sent:
            self.commit()


def only_increments(operation: Document) -> Document | None:
    """Returns an operation without its other changes, or None if it has no increment."""
    if "increment" in operation:
        return operation
    fields = [kept for kept in map(only_increments, operation.get("update", [])) if kept]
    return {**operation, "update": fields} if fields else None
