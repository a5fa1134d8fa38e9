//! The second copy of a node's metadata.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::RowRange;
use crate::{
    mutation::{self, Mutation},
    storage::{Keyspace, RowWrite, meta},
};

/// Returns the copies of the metadata writes in a batch.
pub(super) fn copies_of(writes: &[RowWrite]) -> Vec<RowWrite> {
    let metadata = writes.iter().filter(|write| write.space == Keyspace::Meta);
    metadata.map(|write| RowWrite { space: Keyspace::Mirror, ..write.clone() }).collect()
}

/// One copy of the metadata as it was read.
pub(super) struct MetadataCopy {
    pub(super) rows: BTreeMap<Bytes, Bytes>,
    /// Ranges in which rows may be missing or stale.
    pub(super) damaged: Vec<RowRange>,
}

impl MetadataCopy {
    /// Returns the row if it exists and its checksum is valid.
    pub(super) fn valid(&self, row: &Bytes) -> Option<&Bytes> {
        self.rows.get(row).filter(|value| meta::open(row, value).is_ok())
    }

    /// Returns true if the row's value, or its absence, can be trusted.
    fn is_intact(&self, row: &Bytes) -> bool {
        !self.damaged.iter().any(|range| range.contains(row))
            && (!self.rows.contains_key(row) || self.valid(row).is_some())
    }
}

/// The result of comparing the two copies.
#[derive(Default)]
pub(super) struct Reconciled {
    /// The best known value of every row.
    pub(super) rows: BTreeMap<Bytes, Bytes>,
    /// The writes that make both copies equal to `rows`.
    pub(super) writes: Vec<RowWrite>,
    /// Ranges in which neither copy can be trusted.
    pub(super) lost: Vec<RowRange>,
}

/// Repairs each copy from the other. The primary copy wins where both are intact.
pub(super) fn reconcile(primary: &MetadataCopy, mirror: &MetadataCopy) -> Reconciled {
    let mut result = Reconciled::default();
    for range in &primary.damaged {
        result.lost.extend(mirror.damaged.iter().filter_map(|other| range.intersection(other)));
    }
    let row_keys: BTreeSet<&Bytes> = primary.rows.keys().chain(mirror.rows.keys()).collect();
    for row in row_keys {
        let (first, second) = (primary.valid(row), mirror.valid(row));
        let value = if primary.is_intact(row) || mutation::is_on(Mutation::DamagedMetadataIsAbsent)
        {
            first
        } else if mirror.is_intact(row) {
            second
        } else {
            result.lost.push(RowRange::spanning(row, Some(row.clone())));
            first.or(second)
        };
        for (space, copy) in [(Keyspace::Meta, primary), (Keyspace::Mirror, mirror)] {
            if copy.rows.get(row) != value {
                result.writes.push(RowWrite { space, row: row.clone(), value: value.cloned() });
            }
        }
        result.rows.extend(value.map(|value| (row.clone(), value.clone())));
    }
    if mutation::is_on(Mutation::DamagedMetadataIsAbsent) {
        result.lost.clear();
    }
    result
}
