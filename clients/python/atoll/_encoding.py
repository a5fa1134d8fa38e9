"""Conversions between Python values and the gateway's URLs and JSON documents."""

import base64
import math
import operator
import urllib.parse
from collections.abc import Mapping
from datetime import timedelta
from typing import Any

Data = str | bytes
"""A key, value or name. Text is stored as UTF-8."""

Key = Data | tuple[Data, Data]
"""A key, or the key and the sort key of a row in a sorted bucket."""

Duration = float | timedelta
"""A number of seconds or a `timedelta`."""

Document = dict[str, Any]


def to_bytes(data: Data) -> bytes:
    if isinstance(data, str):
        return data.encode()
    if isinstance(data, (bytes, bytearray, memoryview)):
        return bytes(data)
    raise TypeError(f"expected str or bytes, not {type(data).__name__}")


def to_json(data: Data) -> Document:
    return {"base64": base64.b64encode(to_bytes(data)).decode()}


def row_key(key: Data, sort: Data | None) -> Key:
    return key if sort is None else (key, sort)


def split_key(key: Key) -> tuple[bytes, bytes | None]:
    if isinstance(key, tuple):
        name, sort = key
        return to_bytes(name), to_bytes(sort)
    return to_bytes(key), None


def key_fields(key: Key) -> Document:
    """Returns the JSON fields that name a key or a row."""
    name, sort = split_key(key)
    return {"key": to_json(name), **({} if sort is None else {"sort": to_json(sort)})}


def from_json(document: Document) -> bytes:
    if "base64" in document:
        return base64.b64decode(document["base64"])
    return to_bytes(document["text"])


def integer(number: int) -> str:
    """Formats an integer. Raises TypeError for a float instead of rounding it."""
    return str(int(operator.index(number)))


def seconds(duration: Duration) -> float:
    return duration.total_seconds() if isinstance(duration, timedelta) else duration


def duration_text(duration: Duration | str) -> str:
    """Formats a duration for the gateway. Text such as `1h` or `forever` is passed unchanged."""
    return duration if isinstance(duration, str) else f"{math.ceil(seconds(duration) * 1000)}ms"


def bucket_path(bucket: str) -> str:
    if not bucket:
        raise ValueError("the bucket name must not be empty")
    return f"/v1/buckets/{urllib.parse.quote(bucket, safe='')}"


def with_query(path: str, parameters: Mapping[str, object]) -> str:
    """Appends the parameters that are not None. A list repeats its parameter."""
    query = {
        name: str(value).lower() if isinstance(value, bool) else value
        for name, value in parameters.items()
        if value is not None
    }
    return f"{path}?{urllib.parse.urlencode(query, doseq=True)}" if query else path


def key_url(bucket: str, resource: str, key: Key, parameters: Mapping[str, object]) -> str:
    """Passes the key as base64url, because proxies normalize or reject many paths."""
    name, sort = split_key(key)
    key64 = base64.urlsafe_b64encode(name, padded=False)
    query = {**parameters, "sort": sort, "key64": key64}
    return with_query(f"{bucket_path(bucket)}/{resource}/", query)
