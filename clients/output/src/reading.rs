//! The JSON fields that represent a value of each bucket kind.

use std::time::{Duration, UNIX_EPOCH};

use atoll_client::{ReadValue, Sibling};
use bytes::Bytes;
use data_encoding::BASE64;
use serde_json::{Map, Value, json};

use crate::{name::ByteName, object};

/// Returns the JSON fields for a value.
pub fn document(read_value: &ReadValue) -> Map<String, Value> {
    let (name, value) = match read_value {
        ReadValue::Register(siblings) => {
            ("values", siblings.iter().map(|it| json!(sibling(it))).collect())
        }
        ReadValue::Lww(value) => ("values", value.iter().map(|it| json!(sibling(it))).collect()),
        ReadValue::Counter(value) => ("value", number(*value)),
        ReadValue::Set(elements) => ("elements", elements.iter().map(name_document).collect()),
        ReadValue::Flag(on) => ("on", json!(on)),
        ReadValue::Max(value) => ("value", json!(value)),
        ReadValue::Strong { revision, value, expires_ms } => {
            let mut fields = value.as_ref().map_or_default(bytes_fields);
            fields.insert("revision".into(), json!(revision));
            fields.extend(expires_ms.map(|ms| ("expires".into(), json!(format_timestamp(ms)))));
            return fields;
        }
        ReadValue::Map(fields) => ("fields", {
            fields
                .iter()
                .map(|(field, read_value)| {
                    let mut fields = document(read_value);
                    fields.insert("name".into(), name_document(&field.name));
                    fields.insert("kind".into(), field.kind.as_str().into());
                    Value::Object(fields)
                })
                .collect()
        }),
    };
    Map::from_iter([(name.to_owned(), value)])
}

/// Converts a counter value. A JSON value holds at most 64 bits, so larger sums become strings, as
/// they would when printed.
fn number(value: i128) -> Value {
    match i64::try_from(value) {
        Ok(value) => json!(value),
        Err(_) => json!(value.to_string()),
    }
}

pub(crate) fn sibling(sibling: &Sibling) -> impl serde::Serialize {
    object! {
        ?text: str::from_utf8(&sibling.value).ok(),
        base64: BASE64.encode(&sibling.value),
        dot: sibling.dot.to_string(),
        written: format_timestamp(sibling.written_ms),
        ?expires: sibling.expires_ms.map(format_timestamp),
    }
}

/// Returns a `base64` field for the bytes, and a `text` field if they are valid UTF-8.
pub fn bytes_fields(value: &Bytes) -> Map<String, Value> {
    let text = str::from_utf8(value).ok().map(|text| ("text".to_owned(), json!(text)));
    let base64 = ("base64".to_owned(), json!(BASE64.encode(value)));
    text.into_iter().chain([base64]).collect()
}

/// Represents a name as text, as base64 and in the syntax that commands accept.
fn name_document(name: &Bytes) -> Value {
    json!(object! {
        ?text: str::from_utf8(name).ok(),
        base64: BASE64.encode(name),
        name: ByteName::from(name).to_string(),
    })
}

/// Formats a Unix timestamp in milliseconds (from the writer's clock) as RFC 3339. A time after the
/// year 9999 is shown as the end of that year.
pub fn format_timestamp(ms: u64) -> String {
    let at = UNIX_EPOCH + Duration::from_millis(ms.min(FAR_FUTURE_MS));
    humantime::format_rfc3339_millis(at).to_string()
}

/// The end of the year 9999, the last year that RFC 3339 can represent.
const FAR_FUTURE_MS: u64 = 253_402_300_799_000;
