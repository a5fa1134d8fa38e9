//! Documents for key requests: reads, writes, watches, transactions and listings.

use atoll_client::{ConsensusResult, KeysPage, ReadReply, ReadValue, RequestError, WriteReply};
use bytes::Bytes;
use data_encoding::{BASE64, BASE64URL_NOPAD};
use itertools::Itertools;
use serde::Serialize;
use serde_json::{Map, Value};

use crate::{
    name::{ByteName, RowName},
    object,
    options::context_text,
    reading, receipt,
};

/// Builds the document for a read: `atoll.get/v1`, or the schema of a type-specific command.
pub fn read(schema: &'static str, key: &RowName, read: &ReadReply) -> impl Serialize {
    read_with(schema, key, read, reading::document(&read.value))
}

/// Serializes one entry of `atoll.mget/v1`. It is not generic, so that the escaping of the values
/// is compiled in this crate.
pub fn read_outcome_json(key: &RowName, outcome: &Result<ReadReply, RequestError>) -> String {
    let read = outcome.as_ref().ok();
    let fields = read.map_or_default(|read| reading::document(&read.value));
    crate::pretty(&object! {
        ..key,
        ..fields,
        ?context: read.and_then(|read| read.context.as_ref()).map(context_text),
        ?receipt: read.map(|read| receipt::for_read(&read.receipt)),
        ?error: outcome.as_ref().err().map(ToString::to_string),
    })
}

/// Builds the document for a read, using the given fields for the value.
pub fn read_with(
    schema: &'static str,
    key: &RowName,
    read: &ReadReply,
    found: Map<String, Value>,
) -> impl Serialize {
    object! {
        schema,
        ..key,
        kind: read.value.kind().as_str(),
        ..found,
        ?expires: read.expires_ms.map(reading::format_timestamp),
        context: read.context.as_ref().map(context_text),
        ?vector_clock: crate::vector_clock::document(read),
        receipt: receipt::for_read(&read.receipt),
    }
}

/// Builds the document for a write (`atoll.put/v1`, `atoll.del/v1` and others). For a strong key it
/// includes the new revision and the sum.
pub fn written(
    schema: &'static str,
    key: &RowName,
    written: &WriteReply,
) -> impl Serialize + use<> {
    let consensus = written.receipt.consensus.as_ref();
    let key = key.clone();
    let is_merged = consensus.is_none();
    let has_context = is_merged && !written.context.as_bytes().is_empty();
    let after = written.after.as_ref().map(|after| {
        let found = reading::document(&after.value);
        object! {
            kind: after.value.kind().as_str(),
            ..found,
            ?expires: after.expires_ms.map(reading::format_timestamp),
            added: after.added,
            removed: after.removed,
        }
    });
    object! {
        schema,
        ..key,
        ?revision: consensus.map(|consensus| consensus.revision),
        ?before: consensus.and_then(|consensus| consensus.previous_revision),
        ?sum: consensus.and_then(|consensus| consensus.sum),
        ?dot: is_merged.then(|| written.dot.to_string()),
        ?context: has_context.then(|| context_text(&written.context)),
        ?after: after,
        receipt: receipt::for_write(&written.receipt),
    }
}

/// Builds the `atoll.watch/v1` document for one revision of a watched strong key.
pub fn watch_event(key: &RowName, read: &ReadReply) -> impl Serialize {
    let fields = reading::document(&read.value);
    let before = read.receipt.consensus.as_ref().and_then(|consensus| consensus.previous_revision);
    object! {
        schema: "atoll.watch/v1",
        ..key,
        ..fields,
        after: before.unwrap_or(0),
        deleted: matches!(read.value, ReadValue::Strong { value: None, .. }),
    }
}

/// A key of a transaction or a snapshot, with its bucket.
#[derive(Clone, Debug, Serialize)]
pub struct EntryName {
    /// The name of the bucket, as the request gave it.
    pub bucket: String,
    /// The key and, in a sorted bucket, the sort key.
    #[serde(flatten)]
    pub name: RowName,
}

impl EntryName {
    /// Returns the pair that [`atoll_client::Client::snapshot_across`] takes.
    pub fn address(&self) -> (&str, Bytes) {
        (&self.bucket, self.name.row().into())
    }
}

/// Builds the `atoll.tx/v1` document with the outcome for each key of a transaction.
pub fn transaction_result(
    keys: &[EntryName],
    results: &[Option<ConsensusResult>],
) -> impl Serialize {
    let documents = keys.iter().zip(results).map(|(key, consensus)| {
        let consensus = consensus.as_ref();
        object! {
            ..key,
            ?revision: consensus.map(|consensus| consensus.revision),
            ?sum: consensus.and_then(|consensus| consensus.sum),
        }
    });
    object! { schema: "atoll.tx/v1", keys: documents.collect_vec() }
}

/// Builds the `entry` of an error: the entry of a transaction or a snapshot that has failed, its
/// index from 0 and, if its condition is not met, the key's current revision.
pub fn failed_entry(
    keys: &[EntryName],
    index: Option<usize>,
    revision: Option<u64>,
) -> Option<Value> {
    let key = keys.get(index?)?;
    serde_json::to_value(object! { ?index: index, ..key, ?revision: revision }).ok()
}

/// Builds the `atoll.snapshot/v1` document with the value of each key.
pub fn snapshot(keys: &[EntryName], reads: &[ReadReply]) -> impl Serialize {
    let documents = keys.iter().zip(reads).map(|(key, read)| {
        let fields = reading::document(&read.value);
        object! {
            ..key,
            kind: read.value.kind().as_str(),
            ..fields,
            ?expires: read.expires_ms.map(reading::format_timestamp),
        }
    });
    object! { schema: "atoll.snapshot/v1", keys: documents.collect_vec() }
}

/// Builds the entry for one key in a listing.
pub fn list_entry(key: &Bytes) -> impl Serialize + use<> {
    object! {
        // in the syntax that commands accept
        name: ByteName::from(key),
        ?text: str::from_utf8(key).ok().map(str::to_owned),
        base64: BASE64.encode(key),
    }
}

/// Builds the `atoll.keys/v1` document.
pub fn list(bucket: &str, prefix: &ByteName, page: &KeysPage) -> impl Serialize {
    object! {
        schema: "atoll.keys/v1",
        bucket,
        prefix,
        keys: page.keys.iter().map(list_entry).collect_vec(),
        // token of the next page; null on the last page
        next: page.next.as_ref().map(page_text),
        scanned: page.scanned,
        partitions_done: page.partitions_done,
        partitions: page.partitions,
        receipt: receipt::for_listing(&page.receipt),
    }
}

/// Encodes a page token as base64url.
pub fn page_text(page: &Bytes) -> String {
    BASE64URL_NOPAD.encode(page)
}

/// Decodes a page token.
///
/// # Errors
/// Fails if the text is not valid base64url.
pub fn parse_page(text: &str) -> Result<Bytes, String> {
    let bytes = BASE64URL_NOPAD.decode(text.as_bytes());
    bytes
        .map(Bytes::from)
        .map_err(|_| "invalid page token; omit it to list from the beginning".into())
}
