//! Extracts from a record the values under which an index lists it.
//!
//! Parts that lead through the same array take their values from the same element. Parts in
//! different arrays form every combination.

use std::{array, collections::BTreeMap, ptr, slice};

use atoll_antientropy::ReadValue;
use bytes::Bytes;
use serde_json::from_slice;

use super::{
    Omission, Part, PartType, SecondaryIndex,
    encoding::NULL,
    json::{Json, JsonString, Shape},
};
use crate::{
    bucket::layout::siblings,
    limits::{INDEX_PARTS_MAX, INDEX_VALUES_BYTES_MAX, INDEX_VALUES_MAX},
    row_key,
};

/// The values under which an index lists a record.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Listing {
    /// The distinct values of each sibling, in ascending order.
    pub siblings: Vec<Vec<Bytes>>,
    /// The reason why the index lacks the record, or some of its values.
    pub omission: Option<Omission>,
}

impl Listing {
    /// Returns the distinct values of all siblings, in ascending order.
    pub fn values(self) -> Vec<Bytes> {
        let mut values = Vec::from_iter(self.siblings.into_iter().flatten());
        values.sort();
        values.dedup();
        values
    }

    /// Keeps the first reason in the order of [`Omission`].
    fn omit(&mut self, reason: Omission) {
        self.omission = Some(self.omission.map_or(reason, |earlier| earlier.min(reason)));
    }
}

/// Applies any number of indexes to some records, and parses each of their documents once.
#[derive(Default)]
pub struct Extractor<'a> {
    /// The documents, by the location of their text.
    documents: BTreeMap<*const [u8], Json<'a>>,
}

impl<'a> Extractor<'a> {
    /// Returns the values of a record in an index.
    pub fn list(&mut self, index: SecondaryIndex<'_>, record: &'a ReadValue) -> Listing {
        let parts = Vec::from_iter(index.parts());
        let mut listing = Listing::default();
        let exists = match record {
            ReadValue::Map(fields) => {
                let named = fields.iter().filter(|(it, _)| it.name == parts[0].field.as_bytes());
                named.for_each(|(_, value)| self.add_field(&parts, value, &mut listing));
                !fields.is_empty()
            }
            value => {
                self.add_field(&parts, value, &mut listing);
                false
            }
        };
        if exists && listing == Listing::default() {
            listing.omit(Omission::Missing);
        }
        listing
    }

    /// Adds the values of a register. In a nested map, the pointers lead to that register.
    fn add_field(&mut self, parts: &[Part], value: &'a ReadValue, listing: &mut Listing) {
        match value {
            ReadValue::Map(fields) if !parts[0].pointer.is_empty() => {
                for (field, value) in fields {
                    let below = parts.iter().map(|part| {
                        let (name, rest) = part.step()?;
                        (field.name == name.as_bytes()).then_some(rest)
                    });
                    if let Some(below) = below.collect::<Option<Vec<_>>>() {
                        self.add_field(&below, value, listing);
                    }
                }
            }
            ReadValue::Register(_) | ReadValue::Lww(_) | ReadValue::Strong { .. } => {
                for text in siblings(value) {
                    match self.values_of(parts, text, listing) {
                        Ok(values) => listing.siblings.push(values),
                        Err(reason) => listing.omit(reason),
                    }
                }
            }
            _ => listing.omit(Omission::WrongType),
        }
    }

    /// Returns the values of one document.
    fn values_of(
        &mut self,
        parts: &[Part],
        text: &'a [u8],
        listing: &mut Listing,
    ) -> Result<Vec<Bytes>, Omission> {
        if parts.iter().all(|part| part.types() == [PartType::String] && part.pointer.is_empty()) {
            return Ok(vec![row_key::encode(text, b"").repeat(parts.len()).into()]);
        }
        let document = self.documents.entry(ptr::from_ref(text)).or_insert_with(|| Json::new(text));
        let start = |(column, &part)| Cursor { column, part, is_element: false };
        let cursors = Vec::from_iter(parts.iter().enumerate().map(start));
        let mut tuples = tuples(document, &cursors, listing)?;
        tuples.retain(|tuple| tuple[0].is_some());
        if tuples.is_empty() {
            return Err(Omission::Missing);
        }
        let bytes: usize = tuples.iter().flatten().flatten().map(Bytes::len).sum();
        if tuples.len() > 1 && bytes > INDEX_VALUES_BYTES_MAX {
            return Err(Omission::TooManyValues);
        }
        let concatenate = |tuple: &Tuple| {
            let encoded: [_; INDEX_PARTS_MAX] =
                array::from_fn(|column| tuple[column].as_deref().unwrap_or(NULL));
            Bytes::from(encoded[..parts.len()].concat())
        };
        let mut values = Vec::from_iter(tuples.iter().map(concatenate));
        values.sort_unstable();
        values.dedup();
        Ok(values)
    }
}

/// The encoded parts of an index value, as far as they have been found.
type Tuple = [Option<Bytes>; INDEX_PARTS_MAX];

/// A part on its way through a document.
#[derive(Clone, Copy)]
struct Cursor<'p> {
    /// The position of the part in the definition.
    column: usize,
    /// The part, with the rest of its pointer.
    part: Part<'p>,
    /// True if the cursor has entered an array that its pointer does not mention. It does so only
    /// once in a row, which bounds the depth.
    is_element: bool,
}

/// Returns the combinations of the values that the cursors reach from `json`. None is empty.
fn tuples(json: &Json, cursors: &[Cursor], listing: &mut Listing) -> Result<Vec<Tuple>, Omission> {
    let mut own = Tuple::default();
    let mut groups = Vec::<(&[Json], Vec<Cursor>)>::new();
    for &cursor in cursors {
        let step = cursor.part.step();
        let advanced = |part| Cursor { part, is_element: false, ..cursor };
        let (values, next) = match (json.shape(), step) {
            (Shape::Invalid, _) => return Err(Omission::NotJson),
            (Shape::Scalar(b"null"), _) | (Shape::Scalar(_), Some(_)) => continue,
            (Shape::Scalar(text), None) if let Some(encoded) = encode(cursor.part, text) => {
                own[cursor.column] = Some(encoded);
                continue;
            }
            (Shape::Object(members), Some((name, rest))) => {
                let Some(child) = members.get(&name) else { continue };
                (slice::from_ref(child), advanced(rest))
            }
            (Shape::Array(elements), Some((name, rest))) if name == "*" => {
                (&elements[..], advanced(rest))
            }
            (Shape::Array(elements), Some((name, rest))) if let Ok(at) = name.parse::<usize>() => {
                let Some(child) = elements.get(at) else { continue };
                (slice::from_ref(child), advanced(rest))
            }
            (Shape::Array(elements), _) if !cursor.is_element => {
                (&elements[..], Cursor { is_element: true, ..cursor })
            }
            _ => {
                listing.omit(Omission::WrongType);
                continue;
            }
        };
        match groups.iter_mut().find(|(other, _)| ptr::eq(*other, values)) {
            Some((_, group)) => group.push(next),
            None => groups.push((values, vec![next])),
        }
    }
    let mut product = Vec::from_iter(own.iter().any(Option::is_some).then_some(own));
    for (values, group) in groups {
        let mut found = Vec::new();
        for value in values {
            found.extend(tuples(value, &group, listing)?);
            if found.len() * product.len().max(1) > INDEX_VALUES_MAX {
                return Err(Omission::TooManyValues);
            }
        }
        product = combine(product, found);
    }
    Ok(product)
}

/// Returns every combination of two lists whose tuples have different parts.
fn combine(left: Vec<Tuple>, right: Vec<Tuple>) -> Vec<Tuple> {
    if left.is_empty() || right.is_empty() {
        return if left.is_empty() { right } else { left };
    }
    let merge = |a: &Tuple, b: &Tuple| array::from_fn(|at| a[at].clone().or_else(|| b[at].clone()));
    left.iter().flat_map(|a| right.iter().map(move |b| merge(a, b))).collect()
}

/// Encodes a JSON scalar, unless the part has another type.
fn encode(part: Part, json: &[u8]) -> Option<Bytes> {
    let (kind, text) = match json.first()? {
        b'"' => (PartType::String, from_slice::<JsonString>(json).ok()?.0),
        b't' | b'f' => (PartType::Boolean, json.into()),
        _ => (PartType::Number, json.into()),
    };
    let mut encoded =
        part.encode(kind, &text).filter(|_| part.declared.is_none_or(|it| it == kind))?;
    encoded.extend(row_key::ROW);
    Some(encoded.into())
}
