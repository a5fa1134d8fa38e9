//! Turns a record into the entries of a bucket.

use std::borrow::Cow;

use atoll_client::{
    ExportEntry, ExportSibling, ExportValue,
    Kind::{self, Counter, Flag, Lww, Map, Max, Register, Set, Strong},
    bucket::Definition,
    public_kind, row_key,
};
use bytes::Bytes;
use serde_json::value::RawValue;

use super::{Cell, Encoding, FieldType, Fields, cell, json};
use crate::{
    Wanted,
    time::{self, FixedOffset},
};

/// The fields that make up an entry. In JSON, `a.b` also names the field `b` of the object `a`.
#[derive(Clone, Debug, Default)]
pub struct Mapping {
    /// The fields of the key.
    pub key: Vec<String>,
    /// The fields of the sort key.
    pub sort: Vec<String>,
    /// The text between these fields.
    pub separator: String,
    /// The field of the value. Without one, the value is the whole record.
    pub value: Option<String>,
    /// The field of the expiry time.
    pub expires: Option<String>,
    /// The declared types.
    pub types: Vec<(String, FieldType)>,
    /// The zone of the times that name none.
    pub zone: Option<FixedOffset>,
    /// The declared encoding of the files.
    pub encoding: Option<&'static Encoding>,
}

/// Returns the position of the last field with this name, or else with it in another case.
fn position(fields: &Fields, name: &str) -> Option<usize> {
    let exact = fields.iter().rposition(|(it, _)| it == name);
    exact.or_else(|| fields.iter().rposition(|(it, _)| it.eq_ignore_ascii_case(name)))
}

/// Returns the value of a field.
pub(super) fn find<'a>(fields: &'a Fields, name: &str) -> Option<Cow<'a, Cell<'a>>> {
    let named = |name: &str| position(fields, name).map(|index| &fields[index].1);
    named(name).map(Cow::Borrowed).or_else(|| {
        let (outer, inner) = name.split_once('.')?;
        let Cell::Json(object) = named(outer)? else { return None };
        let json = find(&json::members(object).ok()?, inner)?.to_json().ok()?.into_owned();
        Some(Cow::Owned(Cell::Json(json.into())))
    })
}

impl Mapping {
    /// Returns the names of all fields that the mapping uses.
    pub(super) fn names(&self) -> impl Iterator<Item = &str> {
        let named = self.key.iter().chain(&self.sort).chain(&self.value).chain(&self.expires);
        named.chain(self.types.iter().map(|(name, _)| name)).map(String::as_str)
    }

    /// Checks that the mapping has what this kind of bucket needs.
    pub(super) fn check(&self, bucket: &Definition) -> Result<(), String> {
        let name = &bucket.name;
        let kind = public_kind(bucket);
        let problem = match (kind, bucket.layout.sorted && kind != Set) {
            (_, true) if self.sort.is_empty() => "is sorted; name the sort key with --sort",
            (_, false) if !self.sort.is_empty() => "has no sort keys; omit --sort",
            (Counter | Max, _) if self.value.is_none() => {
                "holds numbers; name their field with --value"
            }
            (Set, _) if self.value.is_none() => {
                "holds sets; name the field of the elements with --value"
            }
            _ => return Ok(()),
        };
        Err(format!("the bucket `{name}` {problem}"))
    }

    /// Returns the entries of a record: one, except for the elements of a set.
    pub(super) fn apply(
        &self,
        mut fields: Fields,
        bucket: &Definition,
    ) -> Result<Vec<Wanted>, String> {
        for (name, target) in &self.types {
            if let Some(index) = position(&fields, name) {
                let cell = &mut fields[index].1;
                *cell = cell.convert(*target, self.zone).map_err(|cause| in_field(name, &cause))?;
            } else if find(&fields, name).is_some() {
                return Err(in_field(name, "a nested field cannot have a declared type"));
            }
        }
        let key = self.join(&fields, &self.key)?;
        if key.is_empty() {
            return Err("the key is empty".into());
        }
        let expires_ms = self.expiry(&fields)?;
        let selected = self.value.as_ref().map(|name| required(&fields, name)).transpose()?;
        let entry = |key: Bytes, mut value| match &mut value {
            ExportValue::Register(siblings) => {
                siblings[0].expires_ms = expires_ms;
                ExportEntry { key, value, expires_ms: None }
            }
            _ => ExportEntry { key, value, expires_ms },
        };
        let kind = public_kind(bucket);
        if let (Set, Some(cell)) = (kind, &selected) {
            let row = |element: Vec<u8>| entry(row_key::encode(&key, &element), ExportValue::Flag);
            return Ok(elements(cell)?.into_iter().map(row).map(Wanted::Entry).collect());
        }
        let key = if bucket.layout.sorted {
            row_key::encode(&key, &self.join(&fields, &self.sort)?)
        } else {
            key.into()
        };
        Ok(vec![match value(kind, &fields, selected.as_deref())? {
            Some(value) => Wanted::Entry(entry(key, value)),
            None => Wanted::Absent(key),
        }])
    }

    fn join(&self, fields: &Fields, names: &[String]) -> Result<Vec<u8>, String> {
        let part = |name: &String| match &*required(fields, name)? {
            Cell::Json(json) if json.starts_with(['{', '[']) => {
                Err(in_field(name, "an object or an array cannot be a key"))
            }
            cell => cell.to_bytes(),
        };
        Ok(names.iter().map(part).collect::<Result<Vec<_>, _>>()?.join(self.separator.as_bytes()))
    }

    fn expiry(&self, fields: &Fields) -> Result<Option<u64>, String> {
        let Some(name) = &self.expires else { return Ok(None) };
        let Some(cell) = find(fields, name).filter(|cell| !cell.is_null()) else { return Ok(None) };
        match cell.to_text()?.trim() {
            "" | "0" => Ok(None),
            text => match time::parse(text, self.zone) {
                Ok(ms) => Ok(Some(ms.max(0).unsigned_abs())),
                Err(cause) => Err(in_field(name, &cause)),
            },
        }
    }
}

fn in_field(name: &str, cause: &str) -> String {
    format!("field `{name}`: {cause}")
}

fn required<'a>(fields: &'a Fields, name: &str) -> Result<Cow<'a, Cell<'a>>, String> {
    find(fields, name).filter(|cell| !cell.is_null()).ok_or_else(|| match &fields[..] {
        [(only, _)] if only == "Item" => in_field(name, "missing; is --format dynamodb meant?"),
        _ => in_field(name, "missing or null"),
    })
}

/// Returns the elements of a JSON array, or else the cell itself.
fn elements(cell: &Cell) -> Result<Vec<Vec<u8>>, String> {
    match cell {
        Cell::Json(json) if let Ok(array) = serde_json::from_str::<Vec<&RawValue>>(json) => {
            if array.iter().any(|it| it.get() == "null") {
                return Err("null cannot be an element of a set".into());
            }
            array.iter().map(|it| Cell::Json(it.get().into()).to_bytes()).collect()
        }
        _ => Ok(vec![cell.to_bytes()?]),
    }
}

/// Returns the value of this kind for the selected field, or else for the whole record. A flag that
/// is off has none.
fn value(
    kind: Kind,
    record: &Fields,
    selected: Option<&Cell>,
) -> Result<Option<ExportValue>, String> {
    let bytes = || match selected {
        Some(cell) => cell.to_bytes().map(Bytes::from),
        None => cell::document(record).map(Bytes::from),
    };
    let integer = || {
        let text = String::from_utf8_lossy(&bytes()?).into_owned();
        text.trim().parse::<i64>().map_err(|_| format!("`{text:.60}` is not a 64-bit integer"))
    };
    Ok(Some(match (kind, selected) {
        (Register, _) => {
            ExportValue::Register(vec![ExportSibling { value: bytes()?, expires_ms: None }])
        }
        (Lww, _) => ExportValue::Lww(bytes()?),
        (Strong, _) => ExportValue::Strong(bytes()?),
        (Counter, _) => ExportValue::Counter(integer()?.into()),
        (Max, _) => ExportValue::Max(integer()?),
        (Flag, Some(cell)) if cell.convert(FieldType::Boolean, None)?.to_text()? != "true" => {
            return Ok(None);
        }
        (Flag | Set, _) => ExportValue::Flag,
        (Map, Some(cell)) => map(&json::members(&cell.to_text()?)?)?,
        (Map, None) => map(record)?,
    }))
}

/// Returns a map with an `lww` field for each field that is not null.
fn map(fields: &Fields) -> Result<ExportValue, String> {
    let mut entries = Vec::with_capacity(fields.len());
    for (name, cell) in fields.iter().rev().filter(|(_, cell)| !cell.is_null()) {
        let key = Bytes::copy_from_slice(name.as_bytes());
        let value = cell.to_bytes()?;
        entries.push(ExportEntry { key, value: ExportValue::Lww(value.into()), expires_ms: None });
    }
    entries.sort_by(|a, b| a.key.cmp(&b.key));
    entries.dedup_by(|a, b| a.key == b.key);
    if entries.is_empty() {
        Err("a map needs at least one field".into())
    } else {
        Ok(ExportValue::Map(entries))
    }
}
