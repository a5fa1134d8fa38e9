"""The change feed of a bucket."""

import logging
from collections.abc import AsyncIterator
from dataclasses import dataclass

from ._encoding import Document, bucket_path, with_query
from ._messages import Request
from ._transport import Transport
from .errors import AtollError, required_wait
from .values import Reading, Receipt, listed_origin, receipt_of

# The time for which a follower's request waits for a change, and its pause after a failure.
_WAIT_SECONDS = 10
_RETRY_SECONDS = 1.0

_logger = logging.getLogger("atoll")


@dataclass(frozen=True)
class Change:
    """The current state of a row. `sort` is None unless the bucket is sorted."""

    key: bytes
    sort: bytes | None
    deleted: bool
    reading: Reading

    @property
    def value(self) -> bytes | None:
        """The value of a register, lww or strong row, or None if the row is deleted."""
        return self.reading.value


@dataclass(frozen=True)
class ChangesPage:
    """One page of a feed. Store `cursor` after applying `changes`, even if there are none.

    If `caught_up` is true, the consumer has every write that a majority of the owners had
    acknowledged before the page was requested.
    """

    changes: list[Change]
    cursor: str
    caught_up: bool
    receipt: Receipt


async def read_pages(
    transport: Transport, bucket: str, query: Document, cursor: str | None, follow: bool
) -> AsyncIterator[ChangesPage]:
    """Yields pages until one has caught up or, with `follow`, indefinitely."""
    path = f"{bucket_path(bucket)}/changes"
    page: ChangesPage | None = None
    while follow or page is None or not page.caught_up:
        wait = _WAIT_SECONDS if page is not None and page.caught_up else 0
        url = with_query(path, {**query, "cursor": cursor, "wait": f"{wait}s"})
        try:
            request = Request("GET", url, "atoll.changes/", wait=wait, is_pooled=not wait)
            document = (await transport.request(request)).document
        except AtollError as error:
            if not (follow and error.transient) or page is None:
                raise
            _logger.info("resuming a change feed after: %s", error)
            await transport.runtime.sleep(required_wait(error) + _RETRY_SECONDS)
            continue
        changes = [_change(bucket, one) for one in document["changes"]]
        page = ChangesPage(changes, document["cursor"], document["caught_up"], receipt_of(document))
        cursor = page.cursor
        yield page


def _change(bucket: str, document: Document) -> Change:
    origin = listed_origin(bucket, document)
    return Change(origin.key, origin.sort, document["deleted"], Reading(document, None, origin))
