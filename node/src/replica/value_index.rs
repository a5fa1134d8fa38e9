//! The value index, which orders the rows of each key of an indexed bucket by their values.
//!
//! ```text
//! partition u16 | bucket 16 bytes | escaped key | 00 01 | escaped value | 00 01 | sort key
//! ```
//!
//! The entries are in [`Keyspace::ValueIndex`], have empty values and are never replicated. They
//! are written in the commit of their record. Corruption can leave a stale entry, which the first
//! scan that meets it deletes, or lose entries, which [`super::index_builder`] then restores.

use atoll_antientropy::{CrdtState, Lifetime};
use atoll_ring::Partition;
use atoll_wire::{AckLevel, row_key};
use bytes::Bytes;

use super::{LocalCopy, LocalReplica, buckets::bucket_of_row};
use crate::storage::{Keyspace, RowWrite, StoreError, rows, summary::RecordSummary};

/// Returns the index entries of a record. Expired values keep theirs until they are deleted.
pub(super) fn entries(replica: &LocalReplica, row: &Bytes, state: &CrdtState) -> Vec<Bytes> {
    let build = || {
        let (bucket, key) = rows::bucket_and_key(row)?;
        let (_, sort_key) = row_key::decode(&key)?;
        let prefix = &row[..row.len() - sort_key.len()];
        let values =
            replica.buckets.entry(bucket)?.definition.layout.indexed_values(&state.read(0));
        let entry = |value: &Bytes| [prefix, &row_key::encode(value, &sort_key)].concat().into();
        Some(values.iter().map(entry).collect())
    };
    build().unwrap_or_default()
}

/// Appends the index writes for a record that is about to be replaced by `after` or removed.
pub(super) fn update(
    replica: &LocalReplica,
    row: &Bytes,
    before: Option<RecordSummary>,
    after: Option<&CrdtState>,
    writes: &mut Vec<RowWrite>,
) {
    // The purge of a removed index deletes its entries without reading the records.
    if !replica.buckets.is_indexed(bucket_of_row(row)) {
        return;
    }
    let current = after.map(|state| entries(replica, row, state)).unwrap_or_default();
    // A read error stops the node before it commits anything.
    if before.is_some_and(|before| before.lifetime != Lifetime::Tombstone)
        && let Ok(value) = replica.disk.get(Keyspace::Data, row)
        && let Some(record) = LocalCopy::decode(row, value).record()
    {
        let previous = entries(replica, row, &record.state).into_iter();
        writes.extend(previous.filter(|entry| !current.contains(entry)).map(removal));
    }
    writes.extend(current.into_iter().map(insertion));
}

/// Writes the entries of a record again, which is cheaper than checking for them.
pub(crate) fn rewrite_entries(replica: &LocalReplica, row: &Bytes, state: &CrdtState) {
    let mut writes = Vec::new();
    update(replica, row, None, Some(state), &mut writes);
    if !writes.is_empty() {
        drop(replica.disk.write(writes, AckLevel::Written));
    }
}

/// Writes the entries of the record in a data row, if there is one.
pub(super) fn repair(replica: &LocalReplica, row: &Bytes) -> Result<(), StoreError> {
    super::read(replica, row)?.inspect(|record| rewrite_entries(replica, row, &record.state));
    Ok(())
}

/// Returns true if entries of this partition may be missing because of corruption.
pub(super) fn is_being_rebuilt(
    replica: &LocalReplica,
    partition: Partition,
) -> Result<bool, StoreError> {
    let requests = replica.disk.scan(Keyspace::Meta, rows::REINDEX, None, usize::MAX)?;
    let mut ranges = requests.iter().filter_map(|(row, _)| rows::partitions_of_reindex(row));
    Ok(ranges.any(|range| range.contains(&partition.0)))
}

fn insertion(row: Bytes) -> RowWrite {
    RowWrite { space: Keyspace::ValueIndex, row, value: Some(Bytes::new()) }
}

pub(super) fn removal(row: Bytes) -> RowWrite {
    RowWrite { space: Keyspace::ValueIndex, row, value: None }
}
