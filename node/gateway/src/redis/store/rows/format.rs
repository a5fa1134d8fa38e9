//! The rows of a Redis key in a bucket created with `--kind map --sorted --index z`.
//!
//! ```text
//!  row                sort key           fields
//!  head               empty              s, n: a string; d (lww): the deadline of a collection
//!  hash field         h | hash | name    s, n: the value
//!  set member         s | hash | name    e (flag)
//!  sorted set member  z | hash | name    z (lww): the score in 8 sortable bytes, then the name
//! ```
//!
//! [`layout`] describes `s` and `n`. The hash consists of the first 8 bytes of the name's BLAKE3
//! hash, and provides numeric scan cursors and random positions.
//!
//! Neither the type nor the size is stored. A key exists if its head has a string or another row
//! has a value. After concurrent writes of different types, the first in this order is visible.

use std::ops::Bound;

use atoll_client::{
    ContextToken, Dot, FieldChange, Interval, Kind, MapField, Operation, ReadValue, RowChange,
    RowValue,
};
use bytes::Bytes;

use crate::redis::{
    arguments::{float, format_double, integer},
    keys::{CollectionType, ROW_NAME_BYTES_MAX},
    store::layout,
};

/// The name of the indexed field.
pub(crate) const INDEX: &str = "z";

/// The sort key of the head.
pub(crate) const HEAD: &[u8] = b"";

/// The types in the order of their sort keys.
pub(super) const TYPES: [CollectionType; 3] =
    [CollectionType::Hash, CollectionType::Set, CollectionType::SortedSet];

/// The bound of all cursors. A cursor is the start of a hash, short enough to be exact as a double.
pub(super) const CURSOR_END: u64 = 1 << (u64::BITS - CURSOR_SHIFT);
const CURSOR_SHIFT: u32 = 12;

const NAME_OFFSET: usize = 1 + size_of::<u64>();
const SIGN_BIT: u64 = 1 << 63;

/// The suffix of a stored deadline that sets [`Deadline::is_converting`].
const CONVERTING: &str = " converting";

static MEMBER: MapField = layout::field("e", Kind::Flag);
static SCORE: MapField = layout::field(INDEX, Kind::Lww);
static DEADLINE: MapField = layout::field("d", Kind::Lww);

/// The part of a head row that concerns collections.
#[derive(Clone, Default)]
pub(crate) struct Head {
    pub(super) string: Option<Bytes>,
    pub(super) deadline: Option<Deadline>,
    /// The time at which the nodes delete the head.
    pub(super) expires_ms: Option<u64>,
    pub(super) context: Option<ContextToken>,
}

/// The expiry time of a collection; see [`super::expiry`].
#[derive(Clone, PartialEq)]
pub(crate) struct Deadline {
    pub(super) unix_ms: i64,
    /// True while the time to live is being removed from the rows.
    pub(super) is_converting: bool,
    /// The write that set the deadline.
    dot: Dot,
}

impl From<RowValue> for Head {
    fn from(RowValue { value, context, expires_ms, .. }: RowValue) -> Head {
        let string = value.as_ref().and_then(layout::string_in_map);
        Head { string, deadline: value.as_ref().and_then(deadline), expires_ms, context }
    }
}

impl Head {
    /// Removes the head from the start of the rows. Returns an empty head if there is none.
    pub(super) fn take_from(rows: &mut Vec<RowValue>) -> Head {
        let has_head = rows.first().is_some_and(|row| row.sort_key == HEAD);
        if has_head { rows.remove(0).into() } else { Head::default() }
    }

    /// Returns true if the deadline has passed and the rows are left for a gateway to delete.
    pub(super) fn needs_purge(&self, now_ms: i64) -> bool {
        self.expires_ms.is_none() && self.deadline_ms().is_some_and(|end| end <= now_ms)
    }

    pub(super) fn deadline_ms(&self) -> Option<i64> {
        self.deadline.as_ref().map(|deadline| deadline.unix_ms)
    }

    /// Returns the change that sets the deadline, or removes the one that was read.
    pub(super) fn change_deadline(&self, unix_ms: Option<i64>, is_converting: bool) -> RowChange {
        let suffix = if is_converting { CONVERTING } else { "" };
        let put = |unix_ms| FieldChange::Change(layout::put(format!("{unix_ms}{suffix}").into()));
        let change = unix_ms.map_or(FieldChange::Remove, put);
        let operation = Operation::Update(vec![(DEADLINE.clone(), change)]);
        RowChange { sort_key: HEAD.into(), operation, context: self.context.clone() }
    }
}

/// Returns the deadline in the value of a head.
pub(crate) fn deadline(head: &ReadValue) -> Option<Deadline> {
    let ReadValue::Lww(Some(stored)) = layout::find(head, &DEADLINE)? else { return None };
    let stripped = stored.value.strip_suffix(CONVERTING.as_bytes());
    let unix_ms = integer(stripped.unwrap_or(&stored.value)).ok()?;
    Some(Deadline { unix_ms, is_converting: stripped.is_some(), dot: stored.dot.clone() })
}

fn tag(collection_type: CollectionType) -> u8 {
    match collection_type {
        CollectionType::Hash => b'h',
        CollectionType::Set => b's',
        CollectionType::SortedSet => b'z',
    }
}

pub(super) fn sort_key(collection_type: CollectionType, name: &[u8]) -> Bytes {
    let hash = blake3::hash(name);
    [&[tag(collection_type)], &hash.as_bytes()[..size_of::<u64>()], name].concat().into()
}

/// Returns the type of an element's row, or `None` for any other row.
pub(super) fn type_of(row: &RowValue) -> Option<CollectionType> {
    let first = row.sort_key.get(..NAME_OFFSET)?[0];
    TYPES.into_iter().find(|collection_type| tag(*collection_type) == first)
}

/// Returns the sort keys of all elements of a type.
pub(super) fn all_of(collection_type: CollectionType) -> Interval {
    Interval::prefix(&[tag(collection_type)])
}

/// Returns the sort keys before a cursor and those from it on. The cursor is below [`CURSOR_END`].
pub(super) fn split_at(collection_type: CollectionType, cursor: u64) -> [Interval; 2] {
    let at = [&[tag(collection_type)][..], &(cursor << CURSOR_SHIFT).to_be_bytes()].concat();
    let (at, Interval { from, to }) = (Bytes::from(at), all_of(collection_type));
    [Interval { from, to: Some(at.clone()) }, Interval { from: at, to }]
}

/// Returns the cursor of a scan that continues with this name.
pub(super) fn cursor_of(name: &[u8]) -> u64 {
    let hash = *blake3::hash(name).as_bytes().first_chunk().expect("a hash has 32 bytes");
    u64::from_be_bytes(hash) >> CURSOR_SHIFT
}

/// Returns the name and the value of an element, as in [`Elements`](crate::redis::keys::Elements).
pub(super) fn element(row: &RowValue) -> Option<(Bytes, Bytes)> {
    let value = match type_of(row)? {
        CollectionType::Hash => layout::string_in_map(row.value.as_ref()?)?,
        CollectionType::Set => Bytes::new(),
        CollectionType::SortedSet => format_double(score(row)?).into(),
    };
    Some((Bytes::copy_from_slice(&row.sort_key[NAME_OFFSET..]), value))
}

/// Returns the operation that stores an element. `has_counter` is true for a hash field that has
/// been incremented.
pub(super) fn insertion(
    collection_type: CollectionType,
    name: &[u8],
    value: &Bytes,
    has_counter: bool,
) -> Operation {
    let (field, operation) = match collection_type {
        CollectionType::Hash => return layout::set_in_map(value.clone(), has_counter),
        CollectionType::Set => (&MEMBER, Operation::Enable),
        CollectionType::SortedSet => {
            (&SCORE, layout::put(indexed_value(float(value).unwrap_or(0.0), name)))
        }
    };
    Operation::Update(vec![(field.clone(), FieldChange::Change(operation))])
}

pub(super) fn score(row: &RowValue) -> Option<f64> {
    let ReadValue::Lww(Some(stored)) = layout::find(row.value.as_ref()?, &SCORE)? else {
        return None;
    };
    let bits = u64::from_be_bytes(*stored.value.first_chunk()?);
    Some(f64::from_bits(if bits & SIGN_BIT == 0 { !bits } else { bits ^ SIGN_BIT }))
}

/// Maps scores to integers of the same order.
fn sortable(score: f64) -> u64 {
    if score.is_sign_negative() { !score.to_bits() } else { score.to_bits() | SIGN_BIT }
}

pub(super) fn indexed_value(score: f64, name: &[u8]) -> Bytes {
    [&sortable(score).to_be_bytes(), name].concat().into()
}

/// Returns the indexed values with a score within the bounds, or `None` if there can be none.
pub(super) fn scores_within(bounds: &[Bound<f64>; 2]) -> Option<Interval> {
    within(bounds, |score, is_after| {
        Bytes::copy_from_slice(&(sortable(*score) + u64::from(is_after)).to_be_bytes())
    })
}

/// Like [`scores_within`], for the names in a sorted set whose members all have this score.
pub(super) fn names_within(score: f64, bounds: &[Bound<Bytes>; 2]) -> Option<Interval> {
    within(bounds, |name, is_after| {
        // The rest of a longer bound cannot affect a comparison with a stored name.
        let name = &name[..name.len().min(ROW_NAME_BYTES_MAX + 1)];
        indexed_value(score, &[name, &[0][..usize::from(is_after)]].concat())
    })
}

/// Converts bounds to an interval. `position` returns the position before or after a bound.
fn within<T>(bounds: &[Bound<T>; 2], position: impl Fn(&T, bool) -> Bytes) -> Option<Interval> {
    let convert = |bound: &Bound<T>, is_upper: bool| match bound {
        Bound::Included(bound) => Some(position(bound, is_upper)),
        Bound::Excluded(bound) => Some(position(bound, !is_upper)),
        Bound::Unbounded => None,
    };
    let (from, to) = (convert(&bounds[0], false).unwrap_or_default(), convert(&bounds[1], true));
    to.as_ref().is_none_or(|to| from < *to).then_some(Interval { from, to })
}

#[cfg(test)]
mod tests;
