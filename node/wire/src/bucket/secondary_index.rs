//! The definitions of secondary indexes, and the values under which they list a record.
//!
//! ```text
//! definition   part [, part [, part]]               /status,/total:number
//! part         [map field] [JSON pointer] [:type]   address/city
//! ```
//!
//! An *index value* is the concatenation of its parts, each encoded like the key of a
//! [row](crate::row_key), so that byte order is the order of the tuples.

use std::collections::BTreeMap;

use atoll_antientropy::{Kind, ReadValue};
use bytes::Bytes;
use serde_json::{from_slice, value::RawValue};

use super::{DefinitionError, Layout, layout::values_in};
use crate::{
    limits::{INDEX_DEFINITION_BYTES_MAX, INDEX_NAME_BYTES_MAX, INDEX_PARTS_MAX},
    row_key,
};

/// A named index across all keys of a bucket. See [`Layout::indexes`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SecondaryIndex<'a> {
    /// The name.
    pub name: &'a str,
    /// The definition, such as `/status,/total:number`. An empty one indexes the whole value.
    pub definition: &'a str,
}

/// One part of a definition.
#[derive(Clone, Copy)]
pub(crate) struct Part<'a> {
    /// The field of a map, or an empty string.
    field: &'a str,
    /// A JSON pointer (RFC 6901), or an empty string for the whole value.
    pointer: &'a str,
    /// `string`, `number` or `boolean`.
    pub(crate) type_name: &'a str,
}

impl Layout {
    /// Returns the secondary indexes, ordered by name.
    pub fn secondary_indexes(&self) -> impl Iterator<Item = SecondaryIndex<'_>> {
        self.indexes.iter().map(|(name, definition)| SecondaryIndex { name, definition })
    }
}

impl<'a> SecondaryIndex<'a> {
    /// Returns the hash of the name and the definition, under which a node stores the entries.
    pub fn hash(self) -> u64 {
        let mut hasher = blake3::Hasher::new();
        hasher.update(self.name.as_bytes()).update(b"=").update(self.definition.as_bytes());
        u64::from_le_bytes(*hasher.finalize().as_bytes().first_chunk().expect("32 bytes"))
    }

    pub(crate) fn parts(self) -> impl Iterator<Item = Part<'a>> {
        self.definition.split(',').map(|text| {
            let (path, type_name) = text.rsplit_once(':').unwrap_or((text, "string"));
            let (field, pointer) = path.split_at(path.find('/').unwrap_or(path.len()));
            Part { field, pointer, type_name }
        })
    }

    /// Returns the index values of a record, in ascending order: one for each distinct sibling that
    /// has all parts with the right types.
    pub fn values(self, record: &ReadValue) -> Vec<Bytes> {
        let parts = Vec::from_iter(self.parts());
        let mut values = match record {
            ReadValue::Map(fields) => {
                let named = fields.iter().filter(|(it, _)| it.name == parts[0].field.as_bytes());
                named.flat_map(|(_, value)| values_below(&parts, value)).collect()
            }
            value => values_below(&parts, value),
        };
        values.sort_unstable();
        values.dedup();
        values
    }

    /// Returns the index value of one document, or `None` if it is not indexed.
    pub fn value_of(self, document: &[u8]) -> Option<Bytes> {
        value_of(self.parts(), document)
    }

    /// Checks that the name and the definition are valid in a bucket of this kind.
    pub(super) fn check(self, kind: Kind) -> Result<(), DefinitionError> {
        let parts = Vec::from_iter(self.parts());
        let field = parts[0].field;
        let is_name_byte = |byte: u8| byte.is_ascii_alphanumeric() || b"_-".contains(&byte);
        let has_valid_escapes =
            |it: &Part| it.pointer.split('~').skip(1).all(|rest| rest.starts_with(['0', '1']));
        let has_valid_type = |it: &Part| matches!(it.type_name, "string" | "number" | "boolean");
        let reason = if !matches!(kind, Kind::Register | Kind::Lww | Kind::Strong | Kind::Map) {
            "only register, lww, strong and map buckets can have secondary indexes".into()
        } else if !(1..=INDEX_NAME_BYTES_MAX).contains(&self.name.len())
            || !self.name.bytes().all(is_name_byte)
        {
            format!("a name has 1 to {INDEX_NAME_BYTES_MAX} ASCII letters, digits, `_` and `-`")
        } else if parts.len() > INDEX_PARTS_MAX
            || self.definition.len() > INDEX_DEFINITION_BYTES_MAX
        {
            format!("the limits are {INDEX_PARTS_MAX} parts and {INDEX_DEFINITION_BYTES_MAX} bytes")
        } else if kind != Kind::Map && parts.iter().any(|it| !it.field.is_empty()) {
            "each part must be a JSON pointer, which begins with `/`, as in `/status`".into()
        } else if kind == Kind::Map && field.is_empty() {
            "in a map, the name of a field comes first, as in `city` or `address/city`".into()
        } else if parts.iter().any(|it| !it.field.is_empty() && it.field != field) {
            "two fields of a map cannot be combined, because they are merged independently; store \
             both in one field as JSON"
                .into()
        } else if parts.len() > 1 && parts.iter().any(|it| it.pointer.is_empty()) {
            "in an index with several parts, each needs a JSON pointer".into()
        } else if !parts.iter().all(has_valid_escapes) {
            "in a JSON pointer, `~` is written as `~0`, and `/` within a name as `~1`".into()
        } else if !parts.iter().all(has_valid_type) {
            "the type after the last `:` of a part must be string, number or boolean".into()
        } else {
            return Ok(());
        };
        let index = format!("{}={}", self.name, self.definition).escape_debug().to_string();
        Err(DefinitionError::SecondaryIndex { index, reason })
    }
}

/// Returns the index values of a register. In a nested map, the pointers lead to that register.
fn values_below(parts: &[Part], value: &ReadValue) -> Vec<Bytes> {
    let ReadValue::Map(fields) = value else {
        let siblings = values_in(value, "");
        return siblings.iter().filter_map(|it| value_of(parts.iter().copied(), it)).collect();
    };
    let below = fields.iter().filter_map(|(field, value)| {
        let rest = parts.iter().map(|part| {
            part.step().and_then(|(name, rest)| (field.name == name.as_bytes()).then_some(rest))
        });
        Some(values_below(&rest.collect::<Option<Vec<_>>>()?, value))
    });
    below.flatten().collect()
}

fn value_of<'a>(parts: impl Iterator<Item = Part<'a>>, document: &[u8]) -> Option<Bytes> {
    let mut value = Vec::new();
    for part in parts {
        let encoded = match part.pointer {
            "" => part.encode_text(document)?,
            _ => part.encode(document)?,
        };
        value.extend(row_key::encode(&encoded, b""));
    }
    Some(value.into())
}

impl Part<'_> {
    /// Returns the first name in the pointer, and the part with the rest of the pointer.
    fn step(self) -> Option<(String, Self)> {
        let path = self.pointer.strip_prefix('/')?;
        let (name, pointer) = path.split_at(path.find('/').unwrap_or(path.len()));
        Some((name.replace("~1", "/").replace("~0", "~"), Part { pointer, ..self }))
    }

    /// Returns the ordered encoding of the JSON value at the pointer, or `None` if there is none of
    /// the right type. Other values are only checked for their syntax, so that their depth, the
    /// size of their numbers and unpaired surrogates do not matter.
    fn encode(self, json: &[u8]) -> Option<Vec<u8>> {
        if let Some((name, rest)) = self.step() {
            let child: &RawValue = match name.parse::<usize>() {
                Ok(index) if json.trim_ascii_start().starts_with(b"[") => {
                    from_slice::<Vec<_>>(json).ok()?.into_iter().nth(index)?
                }
                _ => from_slice::<BTreeMap<Bytes, _>>(json).ok()?.remove(name.as_bytes())?,
            };
            return rest.encode(child.get().as_bytes());
        }
        match self.type_name {
            "string" if json.starts_with(b"\"") => from_slice::<Bytes>(json).ok().map(Vec::from),
            "boolean" => Some(vec![1 + u8::from(from_slice::<bool>(json).ok()?)]),
            "number" => {
                // Adding zero turns -0 into 0. The bits of a negative number are in reverse order.
                let bits = (from_slice::<f64>(json).ok()? + 0.0).to_bits();
                Some((if bits >> 63 == 1 { !bits } else { bits | 1 << 63 }).to_be_bytes().into())
            }
            _ => None,
        }
    }

    /// Like [`Part::encode`], for a bound or a whole value, in which a string has no quotes.
    pub(crate) fn encode_text(self, text: &[u8]) -> Option<Vec<u8>> {
        match self.type_name {
            "string" => Some(text.to_vec()),
            _ => Part { pointer: "", ..self }.encode(text),
        }
    }
}
