//! The rows of a Redis key in a bucket created with `--kind map --sorted --index z`.
//!
//! ```text
//!  row                sort key               fields
//!  head               empty                  s, n: a string; d (lww): a deadline
//!  trim point         atoll/generation       g (max): the generation; d, t (lww): its deadline
//!  hash field         G | h | hash | name    s, n: the value
//!  set member         G | s | hash | name    e (flag)
//!  sorted set member  G | z | hash | name    z (lww): G, the score in 8 sortable bytes, the name
//! ```
//!
//! [`layout`] describes `s` and `n`. The hash consists of the first 8 bytes of the name's BLAKE3
//! hash, and provides numeric scan cursors and random positions.
//!
//! `G` is the letter `e` and the four bytes of a [`Generation`]. The functions of this module take
//! and return sort keys and intervals without it, except for those that decode a row.
//!
//! Neither the type nor the size is stored. A key exists if its head has a string or its generation
//! has an element. After concurrent writes of different types, the first in this order is visible.

use std::ops::Bound;

use atoll_client::{
    ContextToken, FieldChange, Interval, Kind, MapField, Operation, ReadValue, RowChange, RowValue,
};
use atoll_wire::{limits::REDIS_ROW_NAME_BYTES_MAX, row_key::COLLECTION_TRIM_POINT, to_postcard};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::redis::{
    arguments::{float, format_double, integer},
    keys::CollectionType::{self, Hash, Set, SortedSet},
    store::layout::{self, lww},
};

/// The name of the indexed field.
pub(crate) const INDEX: &str = "z";

/// The sort key of the head.
pub(crate) const HEAD: &[u8] = b"";

/// The sort key of the trim point.
pub(super) const TRIM_POINT: &[u8] = COLLECTION_TRIM_POINT.as_bytes();

/// The start of the sort keys of all elements, which follow the head and the trim point.
pub(super) const ELEMENTS: &[u8] = b"e";

/// The types in the order of their sort keys.
pub(super) const TYPES: [CollectionType; 3] = [Hash, Set, SortedSet];

/// The bound of all cursors. A cursor is the start of a hash, short enough to be exact as a double.
pub(super) const CURSOR_END: u64 = 1 << (u64::BITS - CURSOR_SHIFT);
const CURSOR_SHIFT: u32 = 12;

const PREFIX_BYTES: usize = ELEMENTS.len() + size_of::<Generation>();
const NAME_OFFSET: usize = PREFIX_BYTES + 1 + size_of::<u64>();
const SIGN_BIT: u64 = 1 << 63;

static MEMBER: MapField = layout::field("e", Kind::Flag);
static SCORE: MapField = layout::field(INDEX, Kind::Lww);
static DEADLINE: MapField = layout::field("d", Kind::Lww);
static COPIED_DEADLINE: MapField = layout::field("t", Kind::Lww);
static GENERATION: MapField = layout::field("g", Kind::Max);

/// The number of large collections that have expired or been deleted in a key. Only the elements
/// of the current generation are visible.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Generation(u32);

/// The contents of the head and the trim point of a key.
#[derive(Clone, Default)]
pub(crate) struct Head {
    pub(super) string: Option<Bytes>,
    /// The expiry time of a small collection.
    pub(super) small_deadline_ms: Option<i64>,
    /// The time at which the nodes delete the head.
    pub(super) expires_ms: Option<u64>,
    context: Option<ContextToken>,
    pub(super) generation: Generation,
    /// The deadline of the current generation.
    pub(super) large_deadline: Option<LargeDeadline>,
    /// True if the previous generation has expired and the current one has not been stored yet.
    pub(super) has_expired: bool,
    /// The time at which the nodes delete the trim point, so that the generation returns to 0.
    pub(super) reset_ms: Option<u64>,
    trim_point_context: Option<ContextToken>,
}

/// The time at which a generation ends. It is stored with postcard.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) struct LargeDeadline {
    generation: Generation,
    unix_ms: i64,
    /// True if rows may still have a time to live.
    pub(super) rows_expire: bool,
}

impl Generation {
    pub(super) const FIRST: Generation = Generation(0);

    pub(super) fn next(self) -> Generation {
        Generation(self.0.saturating_add(1))
    }

    /// Returns the stored form of a sort key or an indexed value.
    pub(super) fn prefix(self, position: &[u8]) -> Bytes {
        [ELEMENTS, &self.0.to_be_bytes(), position].concat().into()
    }

    /// Returns the stored form of an interval of sort keys or indexed values.
    pub(super) fn scope(self, Interval { from, to }: &Interval) -> Interval {
        let to = to.as_ref().map_or_else(|| self.next().prefix(b""), |to| self.prefix(to));
        Interval { from: self.prefix(from), to: Some(to) }
    }

    /// Returns the change that makes this the current generation, unless a later one is.
    pub(super) fn raise(self) -> RowChange {
        RowChange::new(TRIM_POINT, Operation::Update(vec![self.raise_field()]))
    }

    fn raise_field(self) -> (MapField, FieldChange) {
        (GENERATION.clone(), FieldChange::Change(Operation::Raise(self.0.into())))
    }
}

impl Head {
    /// Removes the rows that are not elements from the start of `rows`, and decodes them.
    pub(super) fn take_from(rows: &mut Vec<RowValue>, now_ms: i64) -> Head {
        let mut head = Head::default();
        let count = rows.partition_point(|row| row.sort_key < ELEMENTS);
        for RowValue { sort_key, value, context, expires_ms } in rows.drain(..count) {
            let Some(value) = value else { continue };
            if sort_key == HEAD {
                head.string = layout::string_in_map(&value);
                head.small_deadline_ms = deadline(&value);
                head.expires_ms = expires_ms;
                head.context = context;
            } else if sort_key == TRIM_POINT
                && expires_ms.is_none_or(|end| now_ms.unsigned_abs() < end)
            {
                head.decode_trim_point(&value, now_ms);
                head.reset_ms = expires_ms;
                head.trim_point_context = context;
            }
        }
        head
    }

    fn decode_trim_point(&mut self, value: &ReadValue, now_ms: i64) {
        if let Some(ReadValue::Max(Some(number))) = layout::find(value, &GENERATION) {
            self.generation = Generation(u32::try_from(*number).unwrap_or(0));
        }
        let decode = |field| postcard::from_bytes::<LargeDeadline>(lww(value, field)?).ok();
        let mut deadlines = [&DEADLINE, &COPIED_DEADLINE].into_iter().filter_map(decode);
        match deadlines.find(|stored| stored.generation == self.generation) {
            Some(stored) if stored.unix_ms <= now_ms => {
                self.generation = self.generation.next();
                self.has_expired = true;
            }
            stored => self.large_deadline = stored,
        }
    }

    pub(super) fn deadline_ms(&self) -> Option<i64> {
        self.large_deadline.map(|deadline| deadline.unix_ms).or(self.small_deadline_ms)
    }

    /// Like [`Generation::raise`], with the context that was read. The nodes can then tell that the
    /// change keeps the expiry time of the trim point's other fields.
    pub(super) fn raise(&self, generation: Generation) -> RowChange {
        RowChange { context: self.trim_point_context.clone(), ..generation.raise() }
    }

    /// Returns the change that sets the deadline in the head, or removes the one that was read.
    pub(super) fn change_small_deadline(&self, unix_ms: Option<i64>) -> RowChange {
        let put = |unix_ms: i64| FieldChange::Change(Operation::put(unix_ms.to_string()));
        let change = unix_ms.map_or(FieldChange::Remove, put);
        let operation = Operation::Update(vec![(DEADLINE.clone(), change)]);
        RowChange { sort_key: HEAD.into(), operation, context: self.context.clone() }
    }

    /// Like [`Head::change_small_deadline`], for the trim point.
    pub(super) fn change_large_deadline(
        &self,
        unix_ms: Option<i64>,
        rows_expire: bool,
    ) -> RowChange {
        self.change_trim_point(&[&DEADLINE, &COPIED_DEADLINE], unix_ms, rows_expire)
    }

    /// Returns the change that sets or removes the copy of the head's deadline in the trim point.
    pub(super) fn change_copied_deadline(&self, unix_ms: Option<i64>) -> RowChange {
        self.change_trim_point(&[&COPIED_DEADLINE], unix_ms, true)
    }

    /// Stores a deadline in the first of the fields, or removes all of them.
    fn change_trim_point(
        &self,
        fields: &[&MapField],
        unix_ms: Option<i64>,
        rows_expire: bool,
    ) -> RowChange {
        let generation = self.generation;
        let changes = if let Some(unix_ms) = unix_ms {
            let deadline = LargeDeadline { generation, unix_ms, rows_expire };
            let put =
                (fields[0].clone(), FieldChange::Change(Operation::put(to_postcard(&deadline))));
            let raise = (generation > Generation::FIRST).then(|| generation.raise_field());
            [put].into_iter().chain(raise).collect()
        } else {
            fields.iter().map(|field| ((*field).clone(), FieldChange::Remove)).collect()
        };
        let context = self.trim_point_context.clone();
        RowChange { sort_key: TRIM_POINT.into(), operation: Operation::Update(changes), context }
    }

    /// Returns the changes that remove the deadlines that were read.
    pub(super) fn remove_deadlines(&self) -> Vec<RowChange> {
        let small = self.small_deadline_ms.map(|_| self.change_small_deadline(None));
        let large = self.large_deadline.map(|_| self.change_large_deadline(None, false));
        small.into_iter().chain(large).collect()
    }
}

/// Returns the deadline in the value of a head.
pub(crate) fn deadline(head: &ReadValue) -> Option<i64> {
    integer(lww(head, &DEADLINE)?).ok()
}

fn tag(collection_type: CollectionType) -> u8 {
    match collection_type {
        Hash => b'h',
        Set => b's',
        SortedSet => b'z',
    }
}

pub(super) fn sort_key(collection_type: CollectionType, name: &[u8]) -> Bytes {
    let hash = blake3::hash(name);
    [&[tag(collection_type)], &hash.as_bytes()[..size_of::<u64>()], name].concat().into()
}

/// Returns the type of an element's row, or `None` for any other row.
pub(super) fn type_of(row: &RowValue) -> Option<CollectionType> {
    let first = row.sort_key.get(..NAME_OFFSET)?[PREFIX_BYTES];
    TYPES.into_iter().find(|collection_type| tag(*collection_type) == first)
}

/// Returns the sort keys of all elements of a type.
pub(super) fn all_of(collection_type: CollectionType) -> Interval {
    Interval::prefix(&[tag(collection_type)])
}

/// Returns the sort keys before a cursor and those from it on. The cursor is below [`CURSOR_END`].
pub(super) fn split_at(collection_type: CollectionType, cursor: u64) -> [Interval; 2] {
    let at: Bytes =
        [&[tag(collection_type)][..], &(cursor << CURSOR_SHIFT).to_be_bytes()].concat().into();
    let Interval { from, to } = all_of(collection_type);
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
        Hash => layout::string_in_map(row.value.as_ref()?)?,
        Set => Bytes::new(),
        SortedSet => format_double(score(row)?).into(),
    };
    Some((Bytes::copy_from_slice(&row.sort_key[NAME_OFFSET..]), value))
}

/// Returns the operation that stores an element. `has_counter` is true for a hash field that has
/// been incremented.
pub(super) fn insertion(
    generation: Generation,
    collection_type: CollectionType,
    name: &[u8],
    value: &Bytes,
    has_counter: bool,
) -> Operation {
    let (field, operation) = match collection_type {
        Hash => return layout::set_in_map(value.clone(), has_counter),
        Set => (&MEMBER, Operation::Enable),
        SortedSet => {
            let indexed = indexed_value(float(value).unwrap_or(0.0), name);
            (&SCORE, Operation::put(generation.prefix(&indexed)))
        }
    };
    Operation::Update(vec![(field.clone(), FieldChange::Change(operation))])
}

pub(super) fn score(row: &RowValue) -> Option<f64> {
    let stored = lww(row.value.as_ref()?, &SCORE)?.get(PREFIX_BYTES..)?;
    let bits = u64::from_be_bytes(*stored.first_chunk()?);
    Some(f64::from_bits(if bits & SIGN_BIT == 0 { !bits } else { bits ^ SIGN_BIT }))
}

/// Maps scores to integers of the same order.
fn sortable(score: f64) -> u64 {
    if score.is_sign_negative() { !score.to_bits() } else { score.to_bits() | SIGN_BIT }
}

fn indexed_value(score: f64, name: &[u8]) -> Bytes {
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
        let name = &name[..name.len().min(REDIS_ROW_NAME_BYTES_MAX + 1)];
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
    let from = convert(&bounds[0], false).unwrap_or_default();
    let to = convert(&bounds[1], true);
    to.as_ref().is_none_or(|to| from < *to).then_some(Interval { from, to })
}

#[cfg(test)]
mod tests;
