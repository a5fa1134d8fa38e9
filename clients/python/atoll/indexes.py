"""Queries of the secondary indexes of a bucket."""

import base64
import math
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from decimal import Decimal
from typing import SupportsIndex

from ._encoding import (
    Data,
    Document,
    bucket_path,
    integer,
    optional_integer,
    path_segment,
    to_bytes,
    with_query,
)
from ._messages import Request
from ._transport import Transport
from .errors import InvalidRequestError
from .rows import SCAN_SECONDS, iterate_pages
from .values import Reading, Receipt, listed_origin, receipt_of

IndexValue = Data | float | bool
"""The value of one part of an index: a string, a number or a boolean."""


class FoundRow(Reading):
    """A key or row that matches a query. With `keys_only`, it has only its key and sort key."""

    @property
    def key(self) -> bytes:
        return base64.b64decode(self._document["key_base64"])

    @property
    def sort(self) -> bytes | None:
        """The sort key, or None unless the bucket is sorted."""
        encoded = self._document.get("sort_base64")
        return None if encoded is None else base64.b64decode(encoded)


@dataclass(frozen=True)
class FoundPage:
    """A page of a query. It can be short or empty; the query has ended only if `next` is None.

    Attributes:
        left_out: The number of records that the index does not cover, by reason. It is reported
            only if the query ends without any rows.
    """

    rows: list[FoundRow]
    next: str | None
    receipt: Receipt
    left_out: dict[str, int] = field(default_factory=dict)


class AsyncIndexQuery:
    """A query of a secondary index. Create one with `Bucket.find`.

    Each iteration reads the rows page by page. The result is not a snapshot.
    """

    def __init__(
        self, transport: Transport, bucket: str, index: str, query: Document, limit: int | None
    ) -> None:
        self._transport, self._bucket, self._query = transport, bucket, query
        self._path = f"{bucket_path(bucket)}/indexes/{path_segment(index)}"
        self._limit = optional_integer(limit)

    def __aiter__(self) -> AsyncIterator[FoundRow]:
        return iterate_pages(self._page, self._limit)

    async def page(self, token: str | None = None) -> FoundPage:
        """Reads one page of at most `limit` rows, from 1 to 1,000 (default: 100).

        Args:
            token: The `next` of the previous page of the same query.
        """
        return await self._page(token, self._limit)

    async def _page(self, token: str | None, limit: int | None) -> FoundPage:
        path = with_query(self._path, {**self._query, "page": token, "limit": limit})
        request = Request("GET", path, "atoll.find/", wait=SCAN_SECONDS)
        document = (await self._transport.request(request)).document
        receipt = receipt_of(document)
        rows = [
            FoundRow(row, receipt, listed_origin(self._bucket, row)) for row in document["rows"]
        ]
        left_out = {reason: int(count) for reason, count in document.get("left_out", {}).items()}
        return FoundPage(rows, document["next"], receipt, left_out)


def encode_index_value(value: IndexValue) -> bytes:
    """Encodes a number as decimal text, a boolean as `true` or `false`, and a string as is."""
    if isinstance(value, bool):
        return b"true" if value else b"false"
    if isinstance(value, float):
        return _decimal_text(float(value)).encode()
    if isinstance(value, SupportsIndex):
        return integer(value.__index__()).encode()
    return to_bytes(value)


def _decimal_text(number: float) -> str:
    if not math.isfinite(number):
        raise InvalidRequestError(f"a query cannot contain {number}; omit a bound that is open")
    if 2**53 <= abs(number) <= 2**64:
        raise InvalidRequestError(f"the float {number} may be a rounded integer; pass an int")
    digits = Decimal(repr(number or 0.0))  # Zero has no sign.
    return format(digits, "f").removesuffix(".0")
