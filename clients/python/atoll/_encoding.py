"""Conversions between Python values and the gateway's URLs and JSON documents.

Each kind of argument has one encoder, which refuses a value that it could only guess at.
"""

import base64
import math
import numbers
import operator
import os
import re
import urllib.parse
from collections.abc import Mapping
from datetime import timedelta
from typing import Any

from .errors import InvalidRequestError

Data = str | bytes
"""A key, value or name. Text is stored as UTF-8."""

Key = Data | tuple[Data, Data]
"""A key, or the key and the sort key of a row in a sorted bucket."""

Duration = float | timedelta
"""A number of seconds or a `timedelta`."""

Document = dict[str, Any]

# HTTP removes the spaces around the value of a header.
_IDEMPOTENCY_KEY = re.compile(r"[!-~]([ -~]{0,253}[!-~])?")


def to_bytes(data: Data) -> bytes:
    if isinstance(data, str):
        return data.encode()
    if isinstance(data, (bytes, bytearray, memoryview)):
        return bytes(data)
    raise TypeError(f"expected str or bytes, not {type(data).__name__}")


def to_json(data: Data) -> Document:
    return {"base64": base64.b64encode(to_bytes(data)).decode()}


def row_key(key: Data, sort: Data | None) -> Key:
    """Names a key or a row with bytes that the caller cannot change during a request."""
    name, row = split_key(key if sort is None else (key, sort))
    return name if row is None else (name, row)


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
    if "bytes" in document:  # a value of a call
        value: bytes = document["bytes"]
        return value
    if "base64" in document:
        return base64.b64decode(document["base64"])
    return to_bytes(document["text"])


def integer(number: int) -> str:
    """Formats an integer. Raises TypeError for a float instead of rounding it, and for a bool."""
    if isinstance(number, bool):
        raise TypeError("expected an integer, not bool")
    return str(int(operator.index(number)))


def optional_integer(number: int | None) -> int | None:
    return None if number is None else int(integer(number))


def flag(value: bool) -> bool:
    """Refuses other types, because text such as `"false"` is true."""
    if not isinstance(value, bool):
        raise TypeError(f"expected True or False, not {type(value).__name__}")
    return value


def text(value: str) -> str:
    if not isinstance(value, str):
        raise TypeError(f"expected str, not {type(value).__name__}")
    return value


def level(value: int | str) -> str:
    """Formats a number of replicas or nodes, or its name."""
    return value if isinstance(value, str) else integer(value)


def seconds(duration: Duration) -> float:
    if isinstance(duration, timedelta):
        return duration.total_seconds()
    if isinstance(duration, bool) or not isinstance(duration, numbers.Real):
        raise TypeError(f"expected seconds or a timedelta, not {type(duration).__name__}")
    if math.isnan(duration):
        raise ValueError("a duration must not be NaN")
    return float(duration)


def milliseconds_text(duration: float) -> str:
    """Formats a number of seconds for the gateway."""
    return f"{math.ceil(duration * 1000)}ms"


def duration_text(duration: Duration | str) -> str:
    """Formats the duration of an option. Text such as `1h` or `forever` is passed unchanged."""
    if isinstance(duration, str):
        return duration
    if not 0.001 <= (length := seconds(duration)) < math.inf:
        raise InvalidRequestError(f"a duration must be finite and at least 1 ms, not {length} s")
    return milliseconds_text(length)


def operation_id(idempotency_key: str | None) -> str:
    """Returns the caller's idempotency key, or else a new one."""
    if idempotency_key is None:
        return os.urandom(16).hex()
    if not _IDEMPOTENCY_KEY.fullmatch(text(idempotency_key)):
        raise InvalidRequestError(
            "an idempotency key must have 1 to 255 printable ASCII characters, and must not start "
            "or end with a space"
        )
    return idempotency_key


def path_segment(name: str) -> str:
    """Encodes the name of a bucket or an index. A proxy would remove the segments `.` and `..`."""
    if not text(name):
        raise ValueError("the name of a bucket or an index must not be empty")
    if name in (".", ".."):
        return "%2E" * len(name)
    return urllib.parse.quote(name, safe="")


def bucket_path(bucket: str) -> str:
    return f"/v1/buckets/{path_segment(bucket)}"


def with_query(path: str, parameters: Mapping[str, object]) -> str:
    """Appends the parameters that are not None. A list repeats its parameter."""
    query = {
        name: str(value).lower() if isinstance(value, bool) else value
        for name, value in parameters.items()
        if value is not None
    }
    return f"{path}?{urllib.parse.urlencode(query, doseq=True)}" if query else path


def key_path(resource: str, key: Key, parameters: Mapping[str, object]) -> str:
    """Returns a path that is relative to the bucket.

    The key is passed as base64url, because proxies normalize or reject many paths.
    """
    name, sort = split_key(key)
    key64 = base64.urlsafe_b64encode(name, padded=False).decode()
    if sort is None and not parameters:
        return f"{resource}/?key64={key64}"
    return with_query(f"{resource}/", {**parameters, "sort": sort, "key64": key64})


def key_url(bucket: str, resource: str, key: Key, parameters: Mapping[str, object]) -> str:
    return f"{bucket_path(bucket)}/{key_path(resource, key, parameters)}"
