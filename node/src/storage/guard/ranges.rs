//! Row ranges, and the record of which ranges of the data are corrupt.

use atoll_ring::Partition;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// Sorts after every row key.
const END: &[u8] = &[0xff; 34];

/// The rows of a keyspace whose keys are greater than `after` and not greater than `last`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RowRange {
    /// The exclusive lower bound.
    pub after: Bytes,
    /// The inclusive upper bound.
    pub last: Bytes,
}

impl RowRange {
    /// Every row.
    pub const ALL: RowRange = RowRange { after: Bytes::new(), last: Bytes::from_static(END) };

    /// Returns a range that contains `first` to `last` inclusive (`None` is unbounded). It may
    /// begin slightly before `first`, because most keys have no immediate predecessor.
    pub fn spanning(first: &[u8], last: Option<Bytes>) -> RowRange {
        let after = match first.split_last() {
            None => Vec::new(),
            Some((0, rest)) => rest.to_vec(),
            Some((byte, rest)) => [rest, &[byte - 1], &END[..8]].concat(),
        };
        RowRange { after: after.into(), last: last.unwrap_or(RowRange::ALL.last) }
    }

    /// Returns the range of the rows whose keys begin with `prefix` and are longer than it.
    pub fn for_prefix(prefix: &[u8]) -> RowRange {
        RowRange { after: Bytes::copy_from_slice(prefix), last: [prefix, END].concat().into() }
    }

    /// Returns the range of the data rows of a partition.
    pub fn for_partition(partition: Partition) -> RowRange {
        RowRange::for_prefix(&partition.0.to_be_bytes())
    }

    /// Extends a range of data or digest rows to the boundaries of its partitions.
    pub fn whole_partitions(&self) -> RowRange {
        let partition = |row: &Bytes| row.slice(..row.len().min(size_of::<u16>()));
        let last = RowRange::for_prefix(&partition(&self.last)).last;
        RowRange { after: partition(&self.after), last: last.min(RowRange::ALL.last) }
    }

    /// Returns true if the range contains the row.
    pub fn contains(&self, row: &[u8]) -> bool {
        *self.after < *row && *row <= *self.last
    }

    /// Returns the intersection of two ranges, or `None` if they are disjoint.
    pub fn intersection(&self, other: &RowRange) -> Option<RowRange> {
        let (after, last) = ((&self.after).max(&other.after), (&self.last).min(&other.last));
        (after < last).then(|| RowRange { after: after.clone(), last: last.clone() })
    }
}

/// The data that may be missing or stale in a corrupt range.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum RangeLoss {
    /// Records. Their digests identify the affected keys.
    Records,
    /// Digests. They can be recomputed from the records.
    Digests,
    /// Both, so only other replicas can identify the affected keys. Applies to the buckets with at
    /// most `copies` replicas; the others have been repaired.
    Keys {
        /// The highest replication factor that is still affected.
        copies: u8,
    },
}

impl RangeLoss {
    /// Unknown keys of all buckets.
    pub const ALL_KEYS: RangeLoss = RangeLoss::Keys { copies: u8::MAX };

    /// Returns the highest replication factor whose records cannot be trusted; `None` if all can.
    pub fn copies(self) -> Option<u8> {
        match self {
            RangeLoss::Records => Some(u8::MAX),
            RangeLoss::Digests => None,
            RangeLoss::Keys { copies } => Some(copies),
        }
    }

    /// Returns true if the node can deal with the loss without other replicas.
    pub fn is_local(self) -> bool {
        matches!(self, RangeLoss::Records | RangeLoss::Digests)
    }
}

/// A quarantined range of data rows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DamagedRange {
    /// Identifies the range until it is replaced.
    pub id: u64,
    /// The ID of the range that this one was split from, or its own ID. Later corruption has a
    /// higher origin.
    pub origin: u64,
    /// The rows.
    pub rows: RowRange,
    /// The data that may be missing.
    pub loss: RangeLoss,
}
