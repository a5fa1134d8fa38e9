//! The part of a collection that a command needs. A database of [rows](super::store::rows) loads
//! only that part; other databases load whole values.

use std::ops::Bound;

use bytes::Bytes;

use crate::redis::keys::CollectionType;

/// The data to load for each key, in addition to its type, its expiry and its string.
#[derive(Clone, PartialEq)]
pub(crate) enum Selection {
    NoElements,
    /// The elements with these names. If there are none, the key may appear to be missing.
    Named(CollectionType, Vec<Bytes>),
    /// All elements, if the key has one of these types.
    All(&'static [CollectionType]),
    /// The number of elements.
    Count(CollectionType),
    /// About `count` elements from a scan cursor on.
    Page {
        collection_type: CollectionType,
        cursor: u64,
        count: usize,
    },
    /// At least this many elements from a random position on, or all if there are fewer.
    Sample(CollectionType, usize),
    /// The members of a sorted set between two inclusive ranks. Negative ranks count from the end.
    Ranks {
        first: i64,
        last: i64,
        reverse: bool,
    },
    /// Some of the members of a sorted set within the bounds.
    Window(MemberBounds, Window),
    /// The number of members of a sorted set within the bounds.
    CountWithin(MemberBounds),
    /// One member of a sorted set and the number of members before it.
    Rank {
        member: Bytes,
        reverse: bool,
    },
}

/// The lower and the upper bound of a range of a sorted set.
#[derive(Clone, PartialEq)]
pub(crate) enum MemberBounds {
    Scores([Bound<f64>; 2]),
    Names([Bound<Bytes>; 2]),
}

/// A run of consecutive members.
#[derive(Clone, Copy, PartialEq)]
pub(crate) struct Window {
    pub(crate) reverse: bool,
    pub(crate) skip: usize,
    pub(crate) take: usize,
}

/// The results of a [`Selection`] that a command cannot derive from the loaded elements.
#[derive(Clone, Copy, Default)]
pub(crate) struct SelectionResult {
    /// The requested count or rank.
    pub(crate) count: Option<usize>,
    /// The cursor of the next page, or 0 at the end.
    pub(crate) cursor: u64,
    /// True if the loaded members are exactly the requested range.
    pub(crate) is_range: bool,
}
