//! Writes the entries of a bucket as CSV or plain JSON Lines, for other programs.
//!
//! Each sibling has its own record, with the fields `key`, `sort`, `value` and `expires`. A map is
//! a JSON object, and an element of a set is the value of a record.

use std::{borrow::Cow, collections::BTreeMap};

use atoll_client::{ExportEntry, ExportValue, Kind, bucket::Definition, public_kind, row_key};
use chrono::Month;
use data_encoding::BASE64;
use serde_json::value::RawValue;

use crate::{
    files::{Cell, Fields, minified, quoted},
    time,
};

/// The prefix of a cell that holds bytes in base64.
const BINARY: &str = "base64:";

/// The format of an export for other programs.
#[derive(Clone, Debug)]
pub enum PlainFormat {
    /// A table with a header.
    Table {
        /// The byte between two cells.
        delimiter: u8,
        /// The fields of JSON values that become columns before `value`.
        fields: Vec<String>,
        /// If true, there is no byte order mark, and no apostrophe protects a cell.
        is_verbatim: bool,
    },
    /// One JSON object per line.
    JsonLines,
}

/// Encodes the records of one bucket.
pub struct PlainWriter {
    format: PlainFormat,
    is_set: bool,
    is_sorted: bool,
}

impl PlainWriter {
    /// Creates a writer for the entries of this bucket.
    pub fn new(format: PlainFormat, bucket: &Definition) -> PlainWriter {
        let is_set = public_kind(bucket) == Kind::Set;
        PlainWriter { format, is_set, is_sorted: bucket.layout.sorted && !is_set }
    }

    /// Returns the text that precedes the records.
    pub fn header(&self) -> Vec<u8> {
        let PlainFormat::Table { fields, is_verbatim, .. } = &self.format else {
            return Vec::new();
        };
        // Without the mark, a spreadsheet assumes the encoding of its locale.
        let mut out = Vec::from(if *is_verbatim { "" } else { "\u{feff}" });
        let mut names = vec!["key"];
        names.extend(self.is_sorted.then_some("sort"));
        names.extend(fields.iter().map(String::as_str).chain(["value", "expires"]));
        self.row(names.iter().map(|name| Cell::Text((*name).into())), &mut out);
        out
    }

    /// Appends the records of an entry whose key is a record key.
    pub fn entry(&self, entry: &ExportEntry, out: &mut Vec<u8>) {
        let row = row_key::decode(&entry.key).filter(|_| self.is_set || self.is_sorted);
        let (key, sort) = row.unwrap_or_else(|| (entry.key.clone(), Default::default()));
        let records = match &entry.value {
            _ if self.is_set => vec![(of_bytes(&sort), entry.expires_ms)],
            ExportValue::Register(siblings) => {
                siblings.iter().map(|it| (of_bytes(&it.value), it.expires_ms)).collect()
            }
            value => vec![(of_value(value), entry.expires_ms)],
        };
        for (value, expires_ms) in records {
            let expires = expires_ms.map(|ms| Cell::Text(time::format(ms.cast_signed()).into()));
            let mut cells = vec![("key", of_bytes(&key))];
            cells.extend(self.is_sorted.then(|| ("sort", of_bytes(&sort))));
            match &self.format {
                PlainFormat::JsonLines => {
                    cells.push(("value", embedded(value)));
                    cells.extend(expires.map(|time| ("expires", time)));
                    out.extend(object(cells).bytes().chain(*b"\n"));
                }
                PlainFormat::Table { fields, .. } => {
                    let cells =
                        cells.into_iter().map(|(_, cell)| cell).chain(columns(value, fields));
                    self.row(cells.chain([expires.unwrap_or(Cell::Text("".into()))]), out);
                }
            }
        }
    }

    fn row<'a>(&self, cells: impl Iterator<Item = Cell<'a>>, out: &mut Vec<u8>) {
        let PlainFormat::Table { delimiter, is_verbatim, .. } = self.format else { return };
        for cell in cells {
            let text: Cow<str> = match cell {
                Cell::Bytes(bytes) => format!("{BINARY}{}", BASE64.encode(&bytes)).into(),
                Cell::Text(text) if !is_verbatim && needs_apostrophe(&text) => {
                    format!("'{text}").into()
                }
                Cell::Json(json) if !is_verbatim && is_rounded(&json) => format!("'{json}").into(),
                Cell::Text(text) | Cell::Json(text) => text,
            };
            // A spreadsheet may split at any of these, whatever the delimiter is.
            if text.contains(['"', ',', ';', '\t', '\r', '\n']) {
                out.extend(format!("\"{}\"", text.replace('"', "\"\"")).bytes())
            } else {
                out.extend(text.bytes())
            }
            out.push(delimiter);
        }
        out.pop();
        out.extend(b"\r\n");
    }
}

/// Returns true if a spreadsheet would run or change the text, or if it looks like an escape. Any
/// text that begins with a digit might be taken for a date or a number.
fn needs_apostrophe(text: &str) -> bool {
    let is_short_integer = text.parse::<u32>().is_ok_and(|number| number.to_string() == text);
    let is_time = text.ends_with('Z') && time::parse(text, None).is_ok();
    let is_special = |first: char| {
        "=+-@＝＋－＠.($€£".contains(first)
            || (first.is_ascii_digit() && !is_short_integer && !is_time)
    };
    text.starts_with(['\t', '\r', '\n', '\''])
        || text.starts_with(BINARY)
        || ["true", "false"].iter().any(|word| text.eq_ignore_ascii_case(word))
        || text.split_once([' ', '-']).is_some_and(|(month, _)| month.parse::<Month>().is_ok())
        || text.trim_start().starts_with(is_special)
}

/// Returns true if a JSON value is a number with more than the 15 digits of a spreadsheet.
fn is_rounded(json: &str) -> bool {
    json.parse::<f64>().is_ok() && json.bytes().filter(u8::is_ascii_digit).count() > 15
}

/// Reads a cell that [`PlainWriter`] has written.
pub(crate) fn decode_cell(cell: &str) -> Result<Cell<'_>, String> {
    match cell.strip_prefix(BINARY) {
        Some(text) => BASE64.decode(text.as_bytes()).map(Cell::Bytes).map_err(|it| it.to_string()),
        None => {
            let text = cell.strip_prefix('\'').filter(|text| needs_apostrophe(text));
            Ok(Cell::Text(text.unwrap_or(cell).into()))
        }
    }
}

/// Refuses a record in which a column that shows a field of the value has been edited.
pub(crate) fn check_columns(record: &Fields) -> Result<(), String> {
    let Some((_, value)) = record.iter().find(|(name, _)| name == "value") else { return Ok(()) };
    for (name, cell) in record {
        if !["key", "sort", "value", "expires"].contains(&&**name)
            && columns(value.clone(), &[name.to_string()])[0].to_bytes()? != cell.to_bytes()?
        {
            return Err(format!("`{name}` differs from `value`, which is the column to edit"));
        }
    }
    Ok(())
}

fn of_bytes(bytes: &[u8]) -> Cell<'_> {
    let text = str::from_utf8(bytes).ok().filter(|text| !text.contains('\0'));
    text.map_or_else(|| Cell::Bytes(bytes.into()), |text| Cell::Text(text.into()))
}

fn of_value(value: &ExportValue) -> Cell<'_> {
    let array =
        |cells: Vec<Cell>| format!("[{}]", Vec::from_iter(cells.iter().map(json)).join(","));
    let text = match value {
        ExportValue::Lww(bytes) | ExportValue::Strong(bytes) => return of_bytes(bytes),
        ExportValue::Register(all) if let [only] = &all[..] => return of_bytes(&only.value),
        ExportValue::Register(all) => array(all.iter().map(|it| of_bytes(&it.value)).collect()),
        ExportValue::Set(elements) => array(elements.iter().map(|it| of_bytes(it)).collect()),
        ExportValue::Counter(sum) => sum.to_string(),
        ExportValue::Max(greatest) => greatest.to_string(),
        ExportValue::Flag => "true".into(),
        ExportValue::Map(fields) => {
            // Fields of different kinds can have the same name.
            let groups = fields.chunk_by(|a, b| a.key == b.key);
            object(groups.flat_map(|group| {
                group.iter().map(|field| {
                    let kind = (group.len() > 1).then(|| format!(":{}", field.value.kind()));
                    let name = String::from_utf8_lossy(&field.key).into_owned();
                    (name + &kind.unwrap_or_default(), of_value(&field.value))
                })
            }))
        }
    };
    Cell::Json(text.into())
}

/// Returns a text that is a JSON object or array as that value.
fn embedded(cell: Cell<'_>) -> Cell<'_> {
    match &cell {
        Cell::Text(text)
            if text.trim_start().starts_with(['{', '['])
                && let Ok(valid) = serde_json::from_str::<&RawValue>(text) =>
        {
            Cell::Json(minified(valid.get()).into_owned().into())
        }
        _ => cell,
    }
}

/// Returns the selected fields of a JSON object, followed by the value itself.
fn columns<'a>(value: Cell<'a>, names: &[String]) -> Vec<Cell<'a>> {
    let document = value.to_text().ok().filter(|_| !names.is_empty()).unwrap_or_default();
    let members: BTreeMap<String, &RawValue> = serde_json::from_str(&document).unwrap_or_default();
    let cell = |name| match members.get(name).map(|value| value.get()) {
        None | Some("null") => Cell::Text("".into()),
        Some(json) => match serde_json::from_str::<String>(json) {
            Ok(text) => Cell::Text(text.into()),
            Err(_) => Cell::Json(json.to_owned().into()),
        },
    };
    let mut cells = Vec::from_iter(names.iter().map(cell));
    drop(document);
    cells.push(value);
    cells
}

fn json(cell: &Cell) -> String {
    match cell {
        Cell::Bytes(bytes) => format!(r#"{{"base64":"{}"}}"#, BASE64.encode(bytes)),
        other => other.to_json().expect("text has a JSON form").into_owned(),
    }
}

fn object<'a, Name: AsRef<str>>(members: impl IntoIterator<Item = (Name, Cell<'a>)>) -> String {
    let member = |(name, cell): (Name, Cell)| format!("{}:{}", quoted(name.as_ref()), json(&cell));
    format!("{{{}}}", Vec::from_iter(members.into_iter().map(member)).join(","))
}
