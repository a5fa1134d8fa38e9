//! Documents for requests on several rows of one key.

use atoll_client::{BatchReply, Kind, RangePage, RowValue};
use bytes::Bytes;
use data_encoding::BASE64;
use serde::Serialize;

use crate::{key::page_text, name::ByteName, object, options::context_text, reading, receipt};

/// Builds the `atoll.range/v1` document for one page. `kind` is the kind of the bucket.
pub fn page(key: &ByteName, kind: Kind, page: &RangePage) -> impl Serialize {
    object! {
        schema: "atoll.range/v1",
        key,
        kind: kind.as_str(),
        rows: page.rows.iter().map(row).collect::<Vec<_>>(),
        // null on the last page
        next: page.next.as_ref().map(page_text),
        scanned: page.scanned,
        receipt: receipt::for_read(&page.receipt),
    }
}

fn row(row: &RowValue) -> impl Serialize + use<> {
    let found = row.value.as_ref().map(reading::document).unwrap_or_default();
    object! {
        sort: ByteName::from(&row.sort_key),
        sort_base64: BASE64.encode(&row.sort_key),
        ?kind: row.value.as_ref().map(|value| value.kind().as_str()),
        ..found,
        ?expires: row.expires_ms.map(reading::format_timestamp),
        ?context: row.context.as_ref().map(context_text),
    }
}

/// Builds the `atoll.count/v1` document. The rows from `next` on have not been counted.
pub fn counted(
    key: &ByteName,
    count: u64,
    next: Option<&Bytes>,
    is_downgraded: bool,
) -> impl Serialize {
    let downgraded = is_downgraded.then_some(true);
    object! { schema: "atoll.count/v1", key, count, next: next.map(page_text), ?downgraded: downgraded }
}

/// Builds the `atoll.range-delete/v1` document. The rows from `next` on have not been deleted.
pub fn deleted(key: &ByteName, deleted: u64, next: Option<&Bytes>) -> impl Serialize {
    object! { schema: "atoll.range-delete/v1", key, deleted, next: next.map(page_text) }
}

/// Builds the `atoll.batch/v1` document for a batch with this number of rows.
pub fn batch(key: &ByteName, rows: usize, reply: &BatchReply) -> impl Serialize {
    object! {
        schema: "atoll.batch/v1",
        key,
        rows,
        added: reply.added,
        removed: reply.removed,
        receipt: receipt::for_write(&reply.receipt),
    }
}
