"""Ordered logs in strong buckets."""

from __future__ import annotations

import uuid
from collections.abc import Iterator
from dataclasses import dataclass

from ._encoding import Data, Document, Duration, from_json, integer, key_url, to_bytes
from ._transport import Transport
from .streams import EventStream


@dataclass(frozen=True)
class LogEntry:
    """An entry of a log. Offsets increase, but can have gaps."""

    offset: int
    value: bytes


class Log:
    """A log, the same as that of `atoll log`. Create one with `Bucket.log`.

    Reading raises `PositionTrimmedError` if entries after the offset have been trimmed, and
    `PositionLostError` if the offset is not in the log's history.
    """

    def __init__(self, transport: Transport, bucket: str, name: Data, timeout: object) -> None:
        self._transport, self._bucket, self.name, self._timeout = transport, bucket, name, timeout

    def append(self, value: Data, *, idempotency_key: str | None = None) -> int:
        """Appends an entry exactly once and returns its offset.

        Args:
            idempotency_key: A UUID that also deduplicates separate calls. Default: a new one.
        """
        headers = {"Idempotency-Key": idempotency_key or uuid.uuid4().hex}
        path, body = self._url(timeout=self._timeout), to_bytes(value)
        response = self._transport.request("POST", path, "atoll.log-append/", body, headers)
        return int(response.document["number"])

    def read(self, after: int | None = None) -> Iterator[LogEntry]:
        """Yields the entries after an offset, or from the oldest one, up to the current end."""
        last = None
        while True:
            path = self._url(after=after, timeout=self._timeout)
            page = self._transport.request("GET", path, "atoll.log-page/").document
            yield from map(_entry, page["entries"])
            after, last = int(page["after"]), int(page["last"]) if last is None else last
            if after >= last:
                return

    def follow(
        self, after: int | None = None, *, timeout: Duration | None = None
    ) -> EventStream[LogEntry]:
        """Yields the entries after an offset, or from the oldest one, and waits for new entries.

        Args:
            timeout: The longest wait for an entry, after which `AtollTimeoutError` is raised.
        """
        path = self._url()
        return EventStream(self._transport, path, after, timeout, _entry, restarts_if_lost=False)

    def trim(self, before: int) -> int:
        """Deletes the entries before an offset and returns their number.

        An offset that is more than one beyond the last entry is refused.
        """
        url = self._url(before=integer(before))
        return int(self._transport.request("DELETE", url, "atoll.log-trim/").document["deleted"])

    def _url(self, **query: object) -> str:
        return key_url(self._bucket, "logs", self.name, query)


def _entry(document: Document) -> LogEntry:
    return LogEntry(int(document["number"]), from_json(document))
