//! The value of one field of a record, and its conversion to a declared type.

use std::borrow::Cow;

use data_encoding::{BASE64, HEXLOWER_PERMISSIVE};
use serde_json::value::RawValue;

use super::{Fields, json::minified};
use crate::time::{self, FixedOffset};

/// The value of a field.
#[derive(Clone)]
pub(crate) enum Cell<'a> {
    Text(Cow<'a, str>),
    /// A valid JSON text.
    Json(Cow<'a, str>),
    Bytes(Vec<u8>),
}

/// The type that the user has declared for a field.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FieldType {
    /// A JSON string.
    Text,
    /// A JSON number with the digits of the field.
    Number,
    /// `true` or `false`.
    Boolean,
    /// Any JSON value.
    Json,
    /// A string with the time in UTC.
    Time,
    /// Bytes, written in base64.
    Base64,
    /// Bytes, written in hexadecimal.
    Hex,
    /// A whole number that is padded with zeros to 20 digits, so that it sorts as text.
    Padded,
}

const NULL: Cell = Cell::Json(Cow::Borrowed("null"));

impl Cell<'_> {
    pub(super) fn is_null(&self) -> bool {
        matches!(self, Cell::Json(json) if json == "null")
    }

    /// Returns the content of a string, or the text of any other JSON value.
    pub(crate) fn to_text(&self) -> Result<Cow<'_, str>, String> {
        match self {
            Cell::Json(json) if json.starts_with('"') => {
                serde_json::from_str(json).map(Cow::Owned).map_err(|error| error.to_string())
            }
            Cell::Text(text) | Cell::Json(text) => Ok(text.as_ref().into()),
            Cell::Bytes(_) => Err("bytes can be only a key or the --value".into()),
        }
    }

    pub(crate) fn to_bytes(&self) -> Result<Vec<u8>, String> {
        match self {
            Cell::Bytes(bytes) => Ok(bytes.clone()),
            other => Ok(other.to_text()?.into_owned().into_bytes()),
        }
    }

    pub(crate) fn to_json(&self) -> Result<Cow<'_, str>, String> {
        match self {
            Cell::Json(json) => Ok(json.as_ref().into()),
            other => Ok(quoted(&other.to_text()?).into()),
        }
    }

    /// Converts the value. An empty one becomes null, unless it is to be text or bytes.
    pub(super) fn convert(
        &self,
        target: FieldType,
        zone: Option<FixedOffset>,
    ) -> Result<Cell<'static>, String> {
        let whole = self.to_text()?;
        let text = whole.trim();
        let invalid = |expected: &str| format!("`{text:.60}` is not {expected}");
        let json = |json: String| Cell::Json(json.into());
        Ok(match target {
            _ if self.is_null() => NULL,
            FieldType::Text => Cell::Text(whole.to_string().into()),
            FieldType::Base64 => {
                Cell::Bytes(BASE64.decode(text.as_bytes()).map_err(|_| invalid("base64"))?)
            }
            FieldType::Hex => {
                let digits = text.trim_prefix("0x").as_bytes();
                Cell::Bytes(HEXLOWER_PERMISSIVE.decode(digits).map_err(|_| invalid("hexadecimal"))?)
            }
            _ if text.is_empty() => NULL,
            FieldType::Number => json(number(text)?),
            FieldType::Boolean => match text.to_ascii_lowercase().as_str() {
                "true" | "t" | "yes" | "y" | "1" => json("true".into()),
                "false" | "f" | "no" | "n" | "0" => json("false".into()),
                _ => return Err(invalid("true or false")),
            },
            FieldType::Json => {
                let valid: &RawValue = serde_json::from_str(text).map_err(|_| invalid("JSON"))?;
                json(minified(valid.get()).into_owned())
            }
            FieldType::Time => Cell::Text(time::format(time::parse(text, zone)?).into()),
            FieldType::Padded => {
                let number: u64 = text.parse().map_err(|_| invalid("a whole number from 0 on"))?;
                Cell::Text(format!("{number:020}").into())
            }
        })
    }
}

/// Returns a decimal number as JSON, without rounding it.
pub(super) fn number(text: &str) -> Result<String, String> {
    let sign = if text.starts_with('-') { "-" } else { "" };
    let digits = text.trim_prefix(['-', '+']);
    let significant = digits.trim_start_matches('0');
    let zero = if significant.starts_with(|it: char| it.is_ascii_digit()) { "" } else { "0" };
    let json = format!("{sign}{zero}{significant}");
    let is_valid = digits.starts_with(|it: char| it.is_ascii_digit() || it == '.')
        && serde_json::from_str::<&RawValue>(&json).is_ok();
    is_valid.then_some(json).ok_or_else(|| {
        format!("`{text:.60}` is not a number; write it with a decimal point and no other marks")
    })
}

/// Returns the JSON object with these fields.
pub(super) fn document(fields: &Fields) -> Result<String, String> {
    let mut document = String::from("{");
    for (position, (name, cell)) in fields.iter().enumerate() {
        let value = cell.to_json().map_err(|cause| format!("`{name}`: {cause}"))?;
        document.extend([if position == 0 { "" } else { "," }, &quoted(name), ":", &value]);
    }
    Ok(document + "}")
}

pub(crate) fn quoted(text: &str) -> String {
    serde_json::to_string(text).expect("a string is serializable")
}
