"""The results of reads and writes."""

from __future__ import annotations

import re
from dataclasses import dataclass, field

from ._encoding import Data, Document, Key, from_json, key_fields, to_bytes
from .errors import NotANumberError, SiblingsError, WrongKindError


@dataclass(frozen=True)
class GetResult:
    """The values of a key. Pass it to `put` or `delete` to replace exactly these values."""

    values: list[bytes]
    context: str | None
    revision: int | None = None  # strong keys only
    expires: str | None = None  # strong keys only; an RFC 3339 time
    staleness: float | None = field(default=None, compare=False)  # see `Reading.staleness`
    downgraded: bool = field(default=False, compare=False)  # see `Reading.downgraded`

    @property
    def value(self) -> bytes | None:
        """The only value, or None if there is none. Raises `SiblingsError` if values differ."""
        if len(set(self.values)) > 1:
            raise SiblingsError(
                f"the key has {len(self.values)} siblings; merge `values` and write the result "
                "with `put(key, merged, previous=result)`"
            )
        return self.values[0] if self.values else None


@dataclass(frozen=True)
class BucketKey:
    """A key of any bucket in a transaction or a snapshot. Create one with `Bucket.key`."""

    bucket: str
    key: Key


def entry_fields(key: Key | BucketKey) -> Document:
    """Returns the JSON fields that name a key of a transaction or a snapshot."""
    if isinstance(key, BucketKey):
        return {"bucket": key.bucket, **key_fields(key.key)}
    return key_fields(key)


@dataclass(frozen=True)
class WriteResult:
    """The outcome for one key of a transaction. `sum` is the result of an increment."""

    revision: int | None
    sum: int | None


@dataclass(frozen=True)
class WatchEvent:
    """A state of a strong key. `value` is None if the key has no value.

    States were skipped if `previous_revision` is not the revision of the preceding event.
    """

    revision: int
    previous_revision: int
    value: bytes | None


@dataclass(frozen=True)
class Reading:
    """The value of a key or map field of any kind. Other kinds' methods raise `WrongKindError`."""

    _document: Document

    @property
    def kind(self) -> str:
        return str(self._document["kind"])

    @property
    def expires(self) -> str | None:
        """The RFC 3339 expiry time of a counter, set, flag, maximum, map or strong key."""
        return self._document.get("expires")

    @property
    def staleness(self) -> float | None:
        """The proven age in seconds of a read with `max_staleness`, and otherwise None."""
        proof = self._document.get("receipt", {}).get("staleness")
        return None if proof is None else float(proof["age_ms"]) / 1000

    @property
    def downgraded(self) -> bool:
        """True if a read with `downgrade_after` has returned without meeting its level."""
        return bool(self._document.get("receipt", {}).get("guarantee") == "downgraded")

    def get(self) -> GetResult:
        document = self._expect("get", "register", "lww", "strong")
        entries = document.get("values", [document] if "base64" in document else [])
        values = [from_json(entry) for entry in entries]
        context, revision = document.get("context"), optional_int(document, "revision")
        return GetResult(values, context, revision, self.expires, self.staleness, self.downgraded)

    def count(self) -> int:
        if self._expect("count", "counter", "strong")["kind"] == "counter":
            return int(self._document.get("value", 0))
        value = self.get().value
        if value is not None and not re.fullmatch(rb"\s*[+-]?[0-9]{1,40}\s*", value):
            raise NotANumberError(f"the value {value[:50]!r} is not an integer")
        return int(value or 0)

    def members(self) -> set[bytes]:
        return {from_json(entry) for entry in self._expect("members", "set").get("elements", [])}

    def is_enabled(self) -> bool:
        return bool(self._expect("is_enabled", "flag").get("on"))

    def maximum(self) -> int | None:
        return optional_int(self._expect("maximum", "max"), "value")

    def get_map(self) -> MapValue:
        fields = self._expect("get_map", "map").get("fields", [])
        return MapValue({(from_json(one["name"]), one["kind"]): Reading(one) for one in fields})

    def _expect(self, method: str, *kinds: str) -> Document:
        if self.kind not in kinds:
            raise WrongKindError(
                f"`{method}` requires a bucket of kind {' or '.join(kinds)}, but this bucket has "
                f"the kind {self.kind}"
            )
        return self._document


@dataclass(frozen=True)
class MapValue:
    """The fields of a map, by name and kind. A missing field reads like a key without a value."""

    fields: dict[tuple[bytes, str], Reading] = field(default_factory=dict)

    def get(self, name: Data, kind: str = "register") -> GetResult:
        """Returns the values of a `register` or `lww` field."""
        return self._field(name, kind).get()

    def count(self, name: Data) -> int:
        return self._field(name, "counter").count()

    def members(self, name: Data) -> set[bytes]:
        return self._field(name, "set").members()

    def is_enabled(self, name: Data) -> bool:
        return self._field(name, "flag").is_enabled()

    def maximum(self, name: Data) -> int | None:
        return self._field(name, "max").maximum()

    def get_map(self, name: Data) -> MapValue:
        return self._field(name, "map").get_map()

    def _field(self, name: Data, kind: str) -> Reading:
        return self.fields.get((to_bytes(name), kind), Reading({"kind": kind}))


def optional_int(document: Document, name: str) -> int | None:
    """Returns an integer field. The gateway quotes integers that exceed 53 bits."""
    return None if document.get(name) is None else int(document[name])
