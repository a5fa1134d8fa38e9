"""Queries of the secondary indexes of a bucket."""

import base64
import json
from collections.abc import AsyncIterator
from dataclasses import dataclass

from ._encoding import Data, Document, to_bytes, with_query
from ._transport import Request, Transport
from .rows import SCAN_SECONDS, iterate_pages
from .values import Reading, Receipt, receipt_of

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
    """A page of a query. It can be short or empty; the query has ended only if `next` is None."""

    rows: list[FoundRow]
    next: str | None
    receipt: Receipt


class AsyncIndexQuery:
    """A query of a secondary index. Create one with `Bucket.find`.

    Each iteration reads the rows page by page. The result is not a snapshot.
    """

    def __init__(self, transport: Transport, path: str, query: Document, limit: int | None) -> None:
        self._transport, self._path, self._query, self._limit = transport, path, query, limit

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
        rows = [FoundRow(row, receipt) for row in document["rows"]]
        return FoundPage(rows, document["next"], receipt)


def encode_index_value(value: IndexValue) -> bytes:
    """Encodes a number or a boolean as JSON text, and a string as its bytes."""
    return to_bytes(json.dumps(value) if isinstance(value, (int, float)) else value)
