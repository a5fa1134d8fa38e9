"""Ordered logs in sorted strong buckets."""

from collections.abc import AsyncIterator
from dataclasses import dataclass, field

from ._encoding import (
    Data,
    Document,
    Duration,
    from_json,
    integer,
    key_url,
    operation_id,
    optional_integer,
    to_bytes,
)
from ._messages import Request
from ._transport import Transport
from .streams import AsyncEventStream
from .values import Count, Receipt, receipt_of


@dataclass(frozen=True)
class LogEntry:
    """An entry of a log. Offsets increase, but can have gaps."""

    offset: int
    value: bytes
    receipt: Receipt = field(compare=False, repr=False)


class AsyncLog:
    """A log, the same as that of `atoll log`. Create one with `Bucket.log`.

    Reading raises `PositionTrimmedError` if entries after the offset have been trimmed, and
    `PositionLostError` if the offset is not in the log's history.
    """

    def __init__(self, transport: Transport, bucket: str, name: Data, query: Document) -> None:
        self._transport, self._bucket, self.name, self._query = transport, bucket, name, query
        self._key = to_bytes(name)

    async def append(self, value: Data, *, idempotency_key: str | None = None) -> LogEntry:
        """Appends an entry exactly once.

        Args:
            idempotency_key: A string that also deduplicates separate calls. Default: a new UUID.
        """
        headers, body = {"Idempotency-Key": operation_id(idempotency_key)}, to_bytes(value)
        request = Request("POST", self._url(), "atoll.log-append/", body, headers)
        document = (await self._transport.request(request)).document
        return LogEntry(int(document["number"]), body, receipt_of(document))

    async def read(self, after: int | None = None) -> AsyncIterator[LogEntry]:
        """Yields the entries after an offset, or from the oldest one, up to the current end."""
        after = optional_integer(after)
        last = None
        while True:
            request = Request("GET", self._url(after=after, token=None), "atoll.log-page/")
            page = (await self._transport.request(request)).document
            for entry in page["entries"]:
                yield _entry({**entry, "receipt": page["receipt"]})
            after, last = int(page["after"]), int(page["last"]) if last is None else last
            if after >= last:
                return

    def follow(
        self, after: int | None = None, *, idle_timeout: Duration | None = None
    ) -> AsyncEventStream[LogEntry]:
        """Yields the entries after an offset, or from the oldest one, and waits for new entries.

        Args:
            idle_timeout: The longest wait for an entry, after which `AtollTimeoutError` is raised.
        """
        return AsyncEventStream(
            self._transport,
            self._url(token=None),
            after,
            idle_timeout,
            _entry,
            restarts_if_lost=False,
        )

    async def trim(self, before: int) -> Count:
        """Deletes the entries before an offset, which may be at most one beyond the last entry."""
        request = Request("DELETE", self._url(before=integer(before)), "atoll.log-trim/")
        document = (await self._transport.request(request)).document
        return Count(int(document["deleted"]), receipt_of(document))

    def _url(self, **query: object) -> str:
        return key_url(self._bucket, "logs", self._key, {**self._query, **query})


def _entry(document: Document) -> LogEntry:
    return LogEntry(int(document["number"]), from_json(document), receipt_of(document))
