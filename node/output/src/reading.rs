//! What a read has found: the fields of a document, one way for each kind of value.

use std::time::{Duration, UNIX_EPOCH};

use atoll_client::{Reading, Sibling};
use bytes::Bytes;
use data_encoding::BASE64;
use serde_json::{Map, Value, json};

use crate::{name::Name, object};

/// The fields of a document that a kind has.
pub fn document(reading: &Reading) -> Map<String, Value> {
    let (name, value) = match reading {
        Reading::Register(siblings) => ("values", siblings.iter().map(sibling).collect()),
        Reading::Lww(value) => ("values", value.iter().map(sibling).collect()),
        Reading::Counter(value) => ("value", number(*value)),
        Reading::Set(elements) => ("elements", elements.iter().map(named).collect()),
        Reading::Flag(on) => ("on", json!(on)),
        Reading::Max(value) => ("value", json!(value)),
        Reading::Strong { revision, value } => {
            let mut fields = value.as_ref().map(in_json).unwrap_or_default();
            fields.insert("revision".into(), json!(revision));
            return fields;
        }
        Reading::Map(fields) => ("fields", {
            fields
                .iter()
                .map(|(field, reading)| {
                    let mut fields = document(reading);
                    fields.insert("name".into(), named(&field.name));
                    fields.insert("kind".into(), field.kind.word().into());
                    Value::Object(fields)
                })
                .collect()
        }),
    };
    Map::from_iter([(name.to_owned(), value)])
}

/// A JSON value has at most 64 bits; a sum that is longer becomes what it would be when printed.
fn number(value: i128) -> Value {
    match i64::try_from(value) {
        Ok(value) => json!(value),
        Err(_) => json!(value.to_string()),
    }
}

fn sibling(sibling: &Sibling) -> Value {
    json!(object! {
        ?text: std::str::from_utf8(&sibling.value).ok(),
        base64: BASE64.encode(&sibling.value),
        dot: sibling.dot.to_string(),
        written: moment(sibling.written_ms),
        ?expires: sibling.expires_ms.map(moment),
    })
}

/// Bytes, and the same as text if they are.
pub fn in_json(value: &Bytes) -> Map<String, Value> {
    let text = std::str::from_utf8(value).ok().map(|text| ("text".to_owned(), json!(text)));
    let base64 = ("base64".to_owned(), json!(BASE64.encode(value)));
    text.into_iter().chain([base64]).collect()
}

/// A name of any bytes, and as every command takes it.
fn named(name: &Bytes) -> Value {
    json!(object! {
        ?text: std::str::from_utf8(name).ok(),
        base64: BASE64.encode(name),
        name: Name::from(name).to_string(),
    })
}

/// A moment by the wall clock of whoever wrote, as RFC 3339 has it.
pub fn moment(ms: u64) -> String {
    match UNIX_EPOCH.checked_add(Duration::from_millis(ms)) {
        Some(at) if ms < FAR_FUTURE_MS => humantime::format_rfc3339_millis(at).to_string(),
        _ => "far away".into(),
    }
}

/// The year 9999, the last that RFC 3339 has.
const FAR_FUTURE_MS: u64 = 253_402_300_799_000;
