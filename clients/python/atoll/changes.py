"""Builders for several changes: map updates, batches and transactions."""

import uuid
from collections.abc import Awaitable, Callable
from typing import Self, TypedDict, Unpack

from ._encoding import Data, Document, Duration, Key, duration_text, integer, key_fields, to_json
from ._runtime import run
from ._transport import Request, Transport
from .errors import WrongKindError
from .values import BucketKey, Previous, WriteResult, context_of, entry_fields, write_result

Writes = list[tuple[Key, Document]]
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
        return self._append(name, "map", {"update": list(update._fields)})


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


class _Batch(_Changes):
    """Independent writes, which are not atomic. Create a batch with `Bucket.batch`.

    A `with` block executes the batch at its end, unless the block raises an exception. Writes to
    the same key are sent in order. In a sorted bucket, a row is named by `(key, sort)`.

    Attributes:
        results: The result of each write, after the batch has been executed.
    """

    def __init__(self, send: Callable[[Writes], Awaitable[list[WriteResult]]]) -> None:
        self._send = send
        self._writes: Writes = []
        self.results: list[WriteResult] = []

    def _append(self, name: Key, kind: str, operation: Document) -> Self:
        self._writes.append((name, {**key_fields(name), **operation}))
        return self

    def put(self, key: Key, value: Data, previous: Previous = None) -> Self:
        return self._append(key, "register", {"put": to_json(value)}).replacing(previous)

    def delete(self, key: Key, previous: Previous = None) -> Self:
        return self._append(key, "register", {"delete": True}).replacing(previous)

    def replacing(self, previous: Previous) -> Self:
        """Makes the preceding write replace or remove only what `previous` has observed."""
        if previous is not None:
            if (context := context_of(previous)) is None:
                self._writes.pop()
                raise WrongKindError("a batch has no compare-and-set; use a transaction")
            self._writes[-1][1]["context"] = context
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


class Condition(TypedDict, total=False):
    """The condition of a strong write. A write can have only one."""

    if_revision: int | None
    if_absent: bool
    if_value: Data | None
    if_at_least: int | None


class _Transaction:
    """Atomic changes to up to 100 strong keys. Create one with `Bucket.transaction`.

    Each key can have one change and one `Condition`. A `with` block commits at its end, unless the
    block raises an exception. In a sorted bucket, a row is named by `(key, sort)`. A key of another
    strong bucket is named by `other.key(key)`.

    Attributes:
        results: The outcome for each key, after the commit.
    """

    def __init__(self, transport: Transport, path: str, idempotency_key: str | None) -> None:
        self._transport, self._path = transport, path
        self._idempotency_key = idempotency_key
        self._entries: list[tuple[Key | BucketKey, Document]] = []
        self._is_sent = False
        self.results: Outcomes = {}

    def put(
        self,
        key: Key | BucketKey,
        value: Data,
        *,
        ttl: Duration | str | None = None,
        **condition: Unpack[Condition],
    ) -> Self:
        return self._append(key, {"put": to_json(value), **_ttl_field(ttl)}, condition)

    def delete(self, key: Key | BucketKey, **condition: Unpack[Condition]) -> Self:
        return self._append(key, {"delete": True}, condition)

    def increment(
        self,
        key: Key | BucketKey,
        by: int = 1,
        *,
        ttl: Duration | str | None = None,
        **condition: Unpack[Condition],
    ) -> Self:
        return self._append(key, {"increment": integer(by), **_ttl_field(ttl)}, condition)

    def check(self, key: Key | BucketKey, **condition: Unpack[Condition]) -> Self:
        """Adds a condition on a key that the transaction does not change."""
        return self._append(key, {}, condition)

    async def _commit(self) -> Outcomes:
        if self._entries and not self.results:
            self._is_sent, self._idempotency_key = True, self._idempotency_key or uuid.uuid4().hex
            body = {"changes": [entry for _, entry in self._entries]}
            headers = {"Idempotency-Key": self._idempotency_key}
            request = Request("POST", self._path, "atoll.tx/", body, headers)
            document = (await self._transport.request(request)).document
            self.results = {
                key: write_result({**outcome, "receipt": document["receipt"]})
                for (key, _), outcome in zip(self._entries, document["keys"])
            }
        return self.results

    def _append(self, key: Key | BucketKey, change: Document, condition: Condition) -> Self:
        if self._is_sent:
            raise RuntimeError("the transaction has already been sent; start a new one")
        for name in condition.keys() - Condition.__annotations__.keys():
            raise TypeError(f"unknown condition `{name}`")
        entry = {**entry_fields(key), **change}
        if condition.get("if_absent"):
            entry["if-absent"] = True
        if (value := condition.get("if_value")) is not None:
            entry["if-value"] = to_json(value)
        if (revision := condition.get("if_revision")) is not None:
            entry["if-revision"] = integer(revision)
        if (minimum := condition.get("if_at_least")) is not None:
            entry["if-at-least"] = integer(minimum)
        self._entries.append((key, entry))
        return self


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


def _ttl_field(ttl: Duration | str | None) -> Document:
    return {} if ttl is None else {"ttl": duration_text(ttl)}


def only_increments(operation: Document) -> Document | None:
    """Returns an operation without its other changes, or None if it has no increment."""
    if "increment" in operation:
        return operation
    fields = [kept for kept in map(only_increments, operation.get("update", [])) if kept]
    return {**operation, "update": fields} if fields else None
