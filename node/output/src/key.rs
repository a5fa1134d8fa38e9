//! What was read, stored or listed: a document for each request about keys.

use atoll_client::{Agreement, KeysPage, ReadReply, Reading, WriteReply};
use bytes::Bytes;
use data_encoding::{BASE64, BASE64URL_NOPAD};
use serde::Serialize;
use serde_json::{Map, Value};

use crate::{choices::context_text, name::Name, object, reading, receipt};

/// What a read has found: `atoll.get/v1`, and those of commands for one kind.
pub fn read(schema: &'static str, key: &Name, read: &ReadReply) -> impl Serialize {
    read_with(schema, key, read, reading::document(&read.reading))
}

/// The same with these fields for the value.
pub fn read_with(
    schema: &'static str,
    key: &Name,
    read: &ReadReply,
    found: Map<String, Value>,
) -> impl Serialize {
    object! {
        schema,
        key,
        kind: read.reading.kind().word(),
        ..found,
        context: read.context.as_ref().map(context_text),
        receipt: receipt::of_read(&read.receipt),
    }
}

/// What a change has done: `atoll.put/v1`, `atoll.del/v1` and so on. Of a strong key its new revision, and the sum.
pub fn written(schema: &'static str, key: &Name, written: &WriteReply) -> impl Serialize + use<> {
    let agreed = written.receipt.agreed.as_ref();
    let is_merged = agreed.is_none();
    let after = written.after.as_ref().map(|after| {
        let found = reading::document(&after.reading);
        object! { kind: after.reading.kind().word(), ..found, added: after.added, removed: after.removed }
    });
    object! {
        schema,
        key: key.clone(),
        ?revision: agreed.map(|agreed| agreed.revision),
        ?before: agreed.and_then(|agreed| agreed.before),
        ?sum: agreed.and_then(|agreed| agreed.sum),
        ?dot: is_merged.then(|| written.dot.to_string()),
        ?context: is_merged.then(|| context_text(&written.context)),
        ?after: after,
        receipt: receipt::of_write(&written.receipt),
    }
}

/// A state of a strong key that is followed: `atoll.watch/v1`.
pub fn watched(key: &Name, read: &ReadReply) -> impl Serialize {
    let fields = reading::document(&read.reading);
    let before = read.receipt.agreed.as_ref().and_then(|agreed| agreed.before);
    object! {
        schema: "atoll.watch/v1",
        key,
        ..fields,
        after: before.unwrap_or(0),
        deleted: matches!(read.reading, Reading::Strong { value: None, .. }),
    }
}

/// What became of the keys of a transaction: `atoll.tx/v1`.
pub fn transacted<'a>(
    keys: impl Iterator<Item = (&'a Name, &'a Option<Agreement>)>,
) -> impl Serialize {
    let documents = keys.map(|(key, agreed)| {
        let agreed = agreed.as_ref();
        object! {
            key,
            ?revision: agreed.map(|agreed| agreed.revision),
            ?sum: agreed.and_then(|agreed| agreed.sum),
        }
    });
    object! { schema: "atoll.tx/v1", keys: documents.collect::<Vec<_>>() }
}

/// A key in a listing.
pub fn listed(key: &Bytes) -> impl Serialize + use<> {
    object! {
        // as every command takes it
        name: Name::from(key),
        ?text: std::str::from_utf8(key).ok().map(str::to_owned),
        base64: BASE64.encode(key),
    }
}

/// Keys of a bucket, of one page or several: `atoll.keys/v1`. The last page says how far the listing is.
pub fn list(
    bucket: &str,
    prefix: &Name,
    keys: &[Bytes],
    scanned: u64,
    last: &KeysPage,
) -> impl Serialize {
    object! {
        schema: "atoll.keys/v1",
        bucket,
        prefix,
        keys: keys.iter().map(listed).collect::<Vec<_>>(),
        // where the next page begins; null = this was the last
        next: last.next.as_ref().map(page_text),
        scanned,
        partitions_done: last.partitions_done,
        partitions: last.partitions,
    }
}

/// Where a listing goes on, as text.
pub fn page_text(page: &Bytes) -> String {
    BASE64URL_NOPAD.encode(page)
}

/// The page that such a text stands for.
///
/// # Errors
/// It is none.
pub fn parse_page(text: &str) -> Result<Bytes, String> {
    let bytes = BASE64URL_NOPAD.decode(text.as_bytes());
    bytes.map(Bytes::from).map_err(|_| "this is no page; leave it out to begin anew".into())
}
