//! The definitions of secondary indexes.
//!
//! ```text
//! definition   part [, part [, part]]               /status,/total:number
//! part         [map field] [JSON pointer] [:type]   address/city
//! ```
//!
//! An index lists a record under *index values*, which are tuples of its parts. [`extraction`]
//! finds them in a record, and [`encoding`] turns them into ordered bytes.

use std::borrow::Cow;

use atoll_antientropy::{Kind, ReadValue};
use bytes::Bytes;

use super::{DefinitionError, Layout};
use crate::limits::{INDEX_DEFINITION_BYTES_MAX, INDEX_NAME_BYTES_MAX, INDEX_PARTS_MAX};

mod encoding;
mod extraction;
mod format;
mod json;
mod left_out;

pub use extraction::{Extractor, Listing};
pub use format::IndexFormat;
pub use left_out::{LeftOut, Omission};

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
    /// The declared type. Without one, a pointer selects every scalar, and a whole value is bytes.
    declared: Option<PartType>,
}

/// The type of an indexed value.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum PartType {
    String,
    Number,
    Boolean,
}

impl PartType {
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            PartType::String => "string",
            PartType::Number => "number",
            PartType::Boolean => "boolean",
        }
    }

    fn parse(name: &str) -> Option<PartType> {
        let all = [PartType::String, PartType::Number, PartType::Boolean];
        all.into_iter().find(|kind| kind.as_str() == name)
    }
}

impl Layout {
    /// Returns the secondary indexes, ordered by name.
    pub fn secondary_indexes(&self) -> impl Iterator<Item = SecondaryIndex<'_>> {
        self.indexes.iter().map(|(name, definition)| SecondaryIndex { name, definition })
    }
}

impl<'a> SecondaryIndex<'a> {
    pub(crate) fn parts(self) -> impl Iterator<Item = Part<'a>> {
        self.definition.split(',').map(|text| {
            let (path, type_name) = text.rsplit_once(':').unwrap_or((text, ""));
            let (field, pointer) = path.split_at(path.find('/').unwrap_or(path.len()));
            Part { field, pointer, declared: PartType::parse(type_name) }
        })
    }

    /// Returns the values under which the index lists a record. For several indexes, use one
    /// [`Extractor`].
    pub fn list(self, record: &ReadValue) -> Listing {
        Extractor::default().list(self, record)
    }

    /// Like [`SecondaryIndex::list`], for a record that consists of one document.
    pub fn list_document(self, document: Bytes) -> Listing {
        self.list(&ReadValue::Strong { value: Some(document), revision: 0, expires_ms: None })
    }

    /// Checks that the name and the definition are valid in a bucket of this kind.
    pub(super) fn check(self, kind: Kind) -> Result<(), DefinitionError> {
        let parts = Vec::from_iter(self.parts());
        let field = parts[0].field;
        let is_name_byte = |byte: u8| byte.is_ascii_alphanumeric() || b"_-".contains(&byte);
        let has_valid_escapes =
            |it: &Part| it.pointer.split('~').skip(1).all(|rest| rest.starts_with(['0', '1']));
        let has_valid_type = |text: &str| {
            text.rsplit_once(':').is_none_or(|(_, name)| PartType::parse(name).is_some())
        };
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
        } else if !self.definition.split(',').all(has_valid_type) {
            "the type after the last `:` of a part must be string, number or boolean".into()
        } else {
            return Ok(());
        };
        let index = format!("{}={}", self.name, self.definition).escape_debug().to_string();
        Err(DefinitionError::SecondaryIndex { index, reason })
    }
}

impl<'a> Part<'a> {
    /// Returns the first name in the pointer, and the part with the rest of the pointer.
    fn step(self) -> Option<(Cow<'a, str>, Self)> {
        let path = self.pointer.strip_prefix('/')?;
        let (name, pointer) = path.split_at(path.find('/').unwrap_or(path.len()));
        let name = if name.contains('~') {
            name.replace("~1", "/").replace("~0", "~").into()
        } else {
            name.into()
        };
        Some((name, Part { pointer, ..self }))
    }
}
