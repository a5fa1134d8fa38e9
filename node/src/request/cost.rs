//! The cost of a client's request, in units of about one read of a small key.
//!
//! A request costs one unit, one more for each key or row of a batch or a page, and one for each
//! [`UNIT_BYTES`] that it carries or returns. The part that depends on the reply is known only
//! afterwards, so [admission](super::admission) estimates it from earlier replies.

use atoll_wire::{Reply, Request, feed::FeedRow, row_batch, row_key};

/// The bytes that cost one unit.
pub(crate) const UNIT_BYTES: usize = 8 << 10;

/// Returns the part of the cost that the request itself shows.
pub(crate) fn of_request(request: &Request) -> usize {
    let (rows, bytes) = match request {
        Request::Write(write) if row_key::is_batch(&write.key) => {
            (row_batch::decode(&write.operation).map_or(0, |rows| rows.len()), &write.operation)
        }
        Request::Write(write) | Request::Resend(write) | Request::Restore(write) => {
            (0, &write.operation)
        }
        Request::StrongWrite(strong) => (0, &strong.write.operation),
        Request::Many(batch) => (0, &batch.requests),
        Request::Transact(transaction) => (0, &transaction.parts),
        _ => return 1,
    };
    1 + rows + bytes.len() / UNIT_BYTES
}

/// Returns the rest of the cost.
pub(crate) fn of_reply(reply: &Reply) -> usize {
    let (rows, bytes) = match reply {
        Reply::Found(found) => (0, &found.reading),
        Reply::Many(batch) => (batch.variants().len(), &batch.replies),
        Reply::Range(page) => (page.scanned as usize, &page.rows),
        Reply::Listed(page) => (page.scanned as usize, &page.keys),
        Reply::Feed(page) => {
            (FeedRow::decode_all(&page.rows).map_or(0, |rows| rows.len()), &page.rows)
        }
        _ => return 0,
    };
    rows + bytes.len() / UNIT_BYTES
}
