"""The rows of one key in a sorted bucket: range reads, range deletes and batches."""

import uuid
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Protocol, TypeVar

from ._encoding import Data, Document, optional_integer, to_bytes
from ._messages import Request
from ._transport import Transport
from ._versions import Origin
from .changes import Writes, only_increments
from .errors import UNKNOWN, AtollError, InvalidRequestError
from .options import Options
from .values import Count, Receipt, Row, WriteResult, listed_origin, receipt_of

_ROWS_MAX = 1000

# The time for which the gateway may scan before it responds.
SCAN_SECONDS = 2

Url = Callable[[Document], str]

_Row = TypeVar("_Row", covariant=True)


class _Page(Protocol[_Row]):
    @property
    def rows(self) -> Sequence[_Row]: ...

    @property
    def next(self) -> str | None: ...


class DeleteRangeOptions(Options, total=False):
    """The bounds of a range delete. None is refused, because it would delete more rows."""

    start: Data
    """The lower bound, inclusive."""
    stop: Data
    """The upper bound, exclusive."""
    prefix: Data
    """A prefix of the sort keys, instead of bounds."""


@dataclass(frozen=True)
class RowPage:
    """A page of a range. It can be short or empty; the range has ended only if `next` is None."""

    rows: list[Row]
    next: str | None
    receipt: Receipt


class AsyncRowRange:
    """A selection of the rows of one key. Create one with `Bucket.range`.

    Each iteration reads the rows page by page. The result is not a snapshot.
    """

    def __init__(self, transport: Transport, url: Url, key: Origin, limit: int | None) -> None:
        self._transport, self._url, self._key = transport, url, key
        self._limit = optional_integer(limit)

    def __aiter__(self) -> AsyncIterator[Row]:
        return iterate_pages(self._page, self._limit)

    async def page(self, token: str | None = None) -> RowPage:
        """Reads one page of at most `limit` rows, from 1 to 1,000 (default: 100).

        Args:
            token: The `next` of the previous page of the same range.
        """
        return await self._page(token, self._limit)

    async def count(self) -> Count:
        """Counts the rows, regardless of `limit`. This scans the whole range."""
        return await add_pages(self._transport, "GET", self._url, "count")

    async def _page(self, token: str | None, limit: int | None) -> RowPage:
        path = self._url({"page": token, "limit": limit})
        request = Request("GET", path, "atoll.range/", wait=SCAN_SECONDS)
        document = (await self._transport.request(request)).document
        receipt = receipt_of(document)
        rows = [
            Row(row, receipt, listed_origin(self._key.bucket, row, self._key.key))
            for row in document["rows"]
        ]
        return RowPage(rows, document["next"], receipt)


async def iterate_pages(
    read: Callable[[str | None, int], Awaitable[_Page[_Row]]], limit: int | None
) -> AsyncIterator[_Row]:
    """Yields up to `limit` rows. `read` receives the token and the size of each page."""
    token, remaining = None, limit
    while True:
        page = await read(token, _ROWS_MAX if remaining is None else min(remaining, _ROWS_MAX))
        for row in page.rows:
            yield row
        token, remaining = page.next, None if remaining is None else remaining - len(page.rows)
        if token is None or remaining == 0:
            return


def bounds(start: Data | None, stop: Data | None, prefix: Data | None) -> Document:
    """Returns the query parameters that select a range."""
    given = {"from": start, "to": stop, "prefix": prefix}
    return {name: to_bytes(bound) for name, bound in given.items() if bound is not None}


def take_delete_bounds(options: Document) -> Document:
    """Removes the bounds of a range delete from the options, and returns their parameters."""
    given = {name: options.pop(name) for name in ("start", "stop", "prefix") if name in options}
    for name, bound in given.items():
        if bound is None:
            raise TypeError(f"`{name}` is None; omit it to delete rows without this bound")
    if "prefix" in given and len(given) > 1:
        raise InvalidRequestError("`prefix` cannot be combined with `start` or `stop`")
    return bounds(given.get("start"), given.get("stop"), given.get("prefix"))


async def add_pages(transport: Transport, method: str, url: Url, field: str) -> Count:
    """Counts or deletes a range, and adds up `field` of the responses."""
    query: Document = {"count": True} if method == "GET" else {}
    total, receipt = 0, None
    while True:
        try:
            request = Request(method, url(query), "atoll.", wait=SCAN_SECONDS)
            document = (await transport.request(request)).document
        except AtollError as error:
            if total and method != "GET":
                error.effect = UNKNOWN
            raise
        if receipt is None or receipt.guarantee not in ("eventual", "downgraded"):
            receipt = receipt_of(document)
        query["page"], total = document["next"], total + int(document[field])
        if query["page"] is None:
            return Count(total, receipt)


async def write(transport: Transport, path: str, writes: Writes) -> list[WriteResult]:
    """Sends the writes of a `Batch` whose names are sort keys, as one request."""
    changes = [
        {"sort" if field == "key" else field: value for field, value in write.change.items()}
        for write in writes
    ]
    is_idempotent = not any(map(only_increments, changes))
    headers = {"Idempotency-Key": uuid.uuid4().hex} if is_idempotent else {}
    body = {"change": changes}
    request = Request("POST", path, "atoll.batch/", body, headers, is_idempotent=is_idempotent)
    receipt = receipt_of((await transport.request(request)).document)
    return [WriteResult(receipt=receipt, origin=write.origin) for write in writes]
