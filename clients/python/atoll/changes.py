"""Builders for several changes: map updates, batches and transactions."""

from __future__ import annotations

import uuid
from collections.abc import Callable
from typing import TypeVar

from ._encoding import Data, Document, Duration, Key, duration_text, integer, key_fields, to_json
from ._transport import Transport
from .values import BucketKey, WriteResult, entry_fields, optional_int

_Self = TypeVar("_Self", bound="_Changes")


class _Changes:
    """The operations that apply both to the keys of a batch and to the fields of a map."""

    def _append(self: _Self, name: Key, kind: str, operation: Document) -> _Self:
        raise NotImplementedError

    def increment(self: _Self, name: Key, by: int = 1) -> _Self:
        return self._append(name, "counter", {"increment": integer(by)})

    def add(self: _Self, name: Key, *elements: Data) -> _Self:
        return self._append(name, "set", {"add": [to_json(element) for element in elements]})

    def remove(self: _Self, name: Key, *elements: Data) -> _Self:
        return self._append(name, "set", {"remove": [to_json(element) for element in elements]})

    def enable(self: _Self, name: Key) -> _Self:
        return self._append(name, "flag", {"enable": True})

    def disable(self: _Self, name: Key) -> _Self:
        return self._append(name, "flag", {"enable": False})

    def raise_to(self: _Self, name: Key, number: int) -> _Self:
        return self._append(name, "max", {"raise": integer(number)})

    def update(self: _Self, name: Key, update: MapUpdate) -> _Self:
        return self._append(name, "map", {"update": list(update._fields)})


class MapUpdate(_Changes):
    """Changes to the fields of a map, for `Bucket.update`. Calls can be chained."""

    def __init__(self) -> None:
        self._fields: list[Document] = []

    def _append(self, name: Key, kind: str, operation: Document) -> MapUpdate:
        if isinstance(name, tuple):
            raise TypeError("a map field has no sort key")
        self._fields.append({"field": to_json(name), "kind": kind, **operation})
        return self

    def put(self, name: Data, value: Data, kind: str = "register") -> MapUpdate:
        """Writes a `register` or `lww` field."""
        return self._append(name, kind, {"put": to_json(value)})

    def drop(self, name: Data, kind: str) -> MapUpdate:
        """Removes the field with this name and kind."""
        return self._append(name, kind, {"drop": True})


class Batch(_Changes):
    """Independent writes to any number of keys. Create one with `Bucket.batch`.

    A `with` block executes the batch at its end, unless the block raises an exception. Writes to
    the same key are sent in order. In a sorted bucket, a row is named by `(key, sort)`.
    """

    def __init__(self, execute: Callable[[list[tuple[Key, Document]]], None]) -> None:
        self._execute = execute
        self._writes: list[tuple[Key, Document]] = []

    def _append(self, name: Key, kind: str, operation: Document) -> Batch:
        self._writes.append((name, {**key_fields(name), **operation}))
        return self

    def put(self, key: Key, value: Data) -> Batch:
        return self._append(key, "register", {"put": to_json(value)})

    def delete(self, key: Key) -> Batch:
        return self._append(key, "register", {"delete": True})

    def execute(self) -> None:
        """Sends the writes and empties the batch.

        Raises:
            BatchError: Some writes failed. If none was applied, and all for the same reason, the
                error for that reason is raised instead.
        """
        writes, self._writes = self._writes, []
        self._execute(writes)

    def __enter__(self) -> Batch:
        return self

    def __exit__(self, error_type: object, *_details: object) -> None:
        if error_type is None:
            self.execute()


class Transaction:
    """Atomic changes to up to 100 strong keys. Create one with `Bucket.transaction`.

    Each key can have one change and one condition: `if_revision`, `if_absent`, `if_value` or
    `if_at_least`. A `with` block commits at its end, unless the block raises an exception.

    In a sorted bucket, a row is named by `(key, sort)`. A key of another strong bucket is named by
    `other.key(key)`.

    Attributes:
        results: The outcome for each key, after the commit.
    """

    def __init__(self, transport: Transport, path: str, idempotency_key: str | None) -> None:
        self._transport, self._path = transport, path
        self._idempotency_key = idempotency_key
        self._entries: list[tuple[Key | BucketKey, Document]] = []
        self._is_sent = False
        self.results: dict[Key | BucketKey, WriteResult] = {}

    def put(
        self,
        key: Key | BucketKey,
        value: Data,
        *,
        ttl: Duration | str | None = None,
        **condition: int | Data,
    ) -> Transaction:
        return self._append(key, {"put": to_json(value), **_ttl_field(ttl)}, condition)

    def delete(self, key: Key | BucketKey, **condition: int | Data) -> Transaction:
        return self._append(key, {"delete": True}, condition)

    def increment(
        self,
        key: Key | BucketKey,
        by: int = 1,
        *,
        ttl: Duration | str | None = None,
        **condition: int | Data,
    ) -> Transaction:
        return self._append(key, {"increment": integer(by), **_ttl_field(ttl)}, condition)

    def check(self, key: Key | BucketKey, **condition: int | Data) -> Transaction:
        """Adds a condition on a key that the transaction does not change."""
        return self._append(key, {}, condition)

    def commit(self) -> dict[Key | BucketKey, WriteResult]:
        """Applies all changes or none. After an unknown outcome, it is safe to call this again.

        Raises:
            ConditionFailedError: A condition is not met. Its `entry` identifies the key.
        """
        if self._entries and not self.results:
            self._is_sent, self._idempotency_key = True, self._idempotency_key or uuid.uuid4().hex
            body = {"changes": [entry for _, entry in self._entries]}
            headers = {"Idempotency-Key": self._idempotency_key}
            response = self._transport.request("POST", self._path, "atoll.tx/", body, headers)
            self.results = {
                key: WriteResult(optional_int(outcome, "revision"), optional_int(outcome, "sum"))
                for (key, _), outcome in zip(self._entries, response.document["keys"])
            }
        return self.results

    def __enter__(self) -> Transaction:
        return self

    def __exit__(self, error_type: object, *_details: object) -> None:
        if error_type is None and not self._is_sent:
            self.commit()

    def _append(self, key: Key | BucketKey, change: Document, condition: Document) -> Transaction:
        if self._is_sent:
            raise RuntimeError("the transaction has already been sent; start a new one")
        entry = {**entry_fields(key), **change}
        for name, value in condition.items():
            if name == "if_value":
                entry["if-value"] = to_json(value)
            elif name in ("if_revision", "if_at_least"):
                entry[name.replace("_", "-")] = integer(value)
            elif name != "if_absent":
                raise TypeError(f"unknown condition `{name}`")
            elif value:
                entry["if-absent"] = True
        self._entries.append((key, entry))
        return self


def _ttl_field(ttl: Duration | str | None) -> Document:
    return {} if ttl is None else {"ttl": duration_text(ttl)}


def only_increments(operation: Document) -> Document | None:
    """Returns an operation without its other changes, or None if it has no increment."""
    if "increment" in operation:
        return operation
    fields = [kept for kept in map(only_increments, operation.get("update", [])) if kept]
    return {**operation, "update": fields} if fields else None
