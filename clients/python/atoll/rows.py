"""The rows of one key in a sorted bucket: range reads, range deletes and batches."""

from __future__ import annotations

import base64
from collections.abc import Callable, Iterator
from dataclasses import dataclass

from ._encoding import Data, Document, Key, to_bytes
from ._transport import Transport
from .changes import only_increments
from .errors import UNKNOWN, AtollError, InvalidRequestError
from .values import Reading

_ROWS_MAX = 1000


@dataclass(frozen=True)
class Row(Reading):
    """A row of a range. It has the methods of a `Reading`, unless it was read with `keys_only`."""

    @property
    def sort(self) -> bytes:
        return base64.b64decode(self._document["sort_base64"])

    @property
    def kind(self) -> str:
        if "kind" not in self._document:
            raise InvalidRequestError("the row has no value, because it was read with `keys_only`")
        return super().kind

    @property
    def value(self) -> bytes | None:
        """The only value of a `register`, `lww` or strong row; see `GetResult.value`."""
        return self.get().value


@dataclass(frozen=True)
class RowPage:
    """A page of a range. It can be short or empty; the range has ended only if `next` is None."""

    rows: list[Row]
    next: str | None


class RowRange:
    """A selection of the rows of one key. Create one with `Bucket.range`.

    Each iteration reads the rows page by page. The result is not a snapshot.
    """

    def __init__(
        self, transport: Transport, url: Callable[[Document], str], limit: int | None
    ) -> None:
        self._transport, self._url, self._limit = transport, url, limit

    def __iter__(self) -> Iterator[Row]:
        token, remaining = None, self._limit
        while True:
            page = self._page(token, _ROWS_MAX if remaining is None else min(remaining, _ROWS_MAX))
            yield from page.rows
            token, remaining = page.next, None if remaining is None else remaining - len(page.rows)
            if token is None or remaining == 0:
                return

    def page(self, token: str | None = None) -> RowPage:
        """Reads one page of at most `limit` rows, from 1 to 1,000 (default: 100).

        Args:
            token: The `next` of the previous page of the same range.
        """
        return self._page(token, self._limit)

    def count(self) -> int:
        """Counts the rows, regardless of `limit`. This scans the whole range."""
        token, total = None, 0
        while True:
            path = self._url({"count": True, "page": token})
            document = self._transport.request("GET", path, "atoll.count/").document
            token, total = document["next"], total + int(document["count"])
            if token is None:
                return total

    def _page(self, token: str | None, limit: int | None) -> RowPage:
        path = self._url({"page": token, "limit": limit})
        document = self._transport.request("GET", path, "atoll.range/").document
        return RowPage(list(map(Row, document["rows"])), document["next"])


def bounds(start: Data | None, stop: Data | None, prefix: Data | None) -> Document:
    """Returns the query parameters that select a range."""
    given = {"from": start, "to": stop, "prefix": prefix}
    return {name: to_bytes(bound) for name, bound in given.items() if bound is not None}


def delete(transport: Transport, url: Callable[[Document], str]) -> int:
    """Deletes a range, and returns the number of rows in the responses."""
    token, total = None, 0
    while True:
        try:
            response = transport.request("DELETE", url({"page": token}), "atoll.range-delete/")
        except AtollError as error:
            if total:
                error.effect = UNKNOWN
            raise
        token, total = response.document["next"], total + int(response.document["deleted"])
        if token is None:
            return total


def write(transport: Transport, path: str, writes: list[tuple[Key, Document]]) -> None:
    """Sends the writes of a `Batch` whose names are sort keys, as one request."""
    if any(isinstance(name, tuple) for name, _ in writes):
        raise TypeError("in the batch of one key, a row is named by its sort key alone")
    changes = [
        {"sort" if field == "key" else field: value for field, value in change.items()}
        for _, change in writes
    ]
    if changes:
        body, is_idempotent = {"change": changes}, not any(map(only_increments, changes))
        transport.request("POST", path, "atoll.batch/", body, is_idempotent=is_idempotent)
