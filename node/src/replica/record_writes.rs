//! The single write path of records, which keeps every index consistent with them.
//!
//! Each function updates the in-memory indexes immediately and returns the rows that must change.
//! The caller must queue these rows in one batch, in the same step.

use atoll_antientropy::{CrdtState, Digest, Kind};
use atoll_wire::{AckLevel, bucket::Compression};
use bytes::Bytes;

use super::{LocalReplica, change_log};
use crate::{
    catalog::bucket_of_row,
    index::{feed, value_index},
    mutation::{self, Mutation, assert_invariant},
    storage::{
        Keyspace, RowWrite, StoreError,
        commit::begin_changes,
        record::{EncodedRecord, LocalNote, StoredRecord},
        rows,
        summary::RecordSummary,
    },
};

/// The number of counter entries above which a record is not compressed. It then consists mostly of
/// random IDs, and compression would take half of the time of each increment.
const COMPRESSED_ENTRIES_MAX: usize = 1000;

/// The rows of a new record and its index entries.
pub(crate) struct RecordWrites {
    pub(crate) writes: Vec<RowWrite>,
    pub(crate) summary: RecordSummary,
    /// The encoded size of the state.
    pub(crate) bytes: usize,
}

/// Returns the writes that store a state in place of the record summarized by `before`, and logs
/// the change. `delta` is the digest of a state whose join with that record gives `state`, if
/// known.
pub(crate) fn record_writes(
    replica: &LocalReplica,
    row: &Bytes,
    note: Option<&LocalNote>,
    before: Option<RecordSummary>,
    state: &CrdtState,
    delta: Option<Digest>,
) -> RecordWrites {
    assert_invariant!(
        replica.buckets.kind_of(bucket_of_row(row)).is_none_or(|kind| kind == state.kind()),
        "a record has the kind of its bucket"
    );
    assert_invariant!(
        note.is_none_or(|note| matches!(note, LocalNote::Dot(_)) != (state.kind() == Kind::Strong)),
        "strong records have promises, and all others have dot notes"
    );
    let may_compress = || {
        let entry = replica.buckets.entry(bucket_of_row(row));
        let compression = entry.and_then(|entry| entry.definition.properties.compression);
        compression != Some(Compression::None) && state.counter_entries() <= COMPRESSED_ENTRIES_MAX
    };
    let EncodedRecord { value, summary, bytes } =
        StoredRecord::build(row, note, state, may_compress);
    let mut writes = index_writes(replica, row, before, Some(summary));
    value_index::update(&replica.indexes, row, before, Some(state), &mut writes);
    writes.push(RowWrite { space: Keyspace::Data, row: row.clone(), value: Some(value) });
    let is_omitted = mutation::is_on(Mutation::LogOwnWritesOnly) && note.is_none();
    // The record of a strong key may hold a value that is never chosen.
    if state.kind() != Kind::Strong && !is_omitted {
        change_log::append(replica, row, summary.digest, delta);
    }
    #[cfg(feature = "mutations")]
    if feed::mutations::hides(&replica.indexes, row, note.is_some(), state) {
        writes.retain(|write| write.space != Keyspace::Feed);
    }
    RecordWrites { writes, summary, bytes }
}

/// Returns the writes that remove the record summarized by `before`.
pub(crate) fn removal_writes(
    replica: &LocalReplica,
    row: &Bytes,
    before: Option<RecordSummary>,
) -> Vec<RowWrite> {
    let mut writes = index_writes(replica, row, before, None);
    value_index::update(&replica.indexes, row, before, None, &mut writes);
    writes.push(RowWrite { space: Keyspace::Data, row: row.clone(), value: None });
    writes
}

/// Rewrites the stored digest of a record unless it is `correct`, and returns true if it did.
/// Digest rows have no checksum of their own, and a wrong one makes anti-entropy report false
/// differences or miss real ones. Unlike the other functions, this one queues its writes.
pub(crate) fn correct_digest(
    replica: &LocalReplica,
    row: &Bytes,
    correct: RecordSummary,
    ack: AckLevel,
) -> Result<bool, StoreError> {
    let stored = replica.trees.summary(row)?;
    if stored != Some(correct) {
        tracing::warn!(row = %row.escape_ascii(), "the stored digest of a record was wrong; rewriting it");
        // The tree may hold either the old or the new digest.
        rows::partition_of_data(row).inspect(|partition| replica.trees.discard(*partition));
        drop(replica.disk.write(index_writes(replica, row, stored, Some(correct)), ack));
    }
    Ok(stored != Some(correct))
}

/// Updates the Merkle tree and returns the index rows for a record whose summary changes. `None`
/// means that there is no record.
pub(crate) fn index_writes(
    replica: &LocalReplica,
    row: &Bytes,
    before: Option<RecordSummary>,
    after: Option<RecordSummary>,
) -> Vec<RowWrite> {
    begin_changes();
    let digest_row = rows::digest(row);
    let mut writes = Vec::with_capacity(3); // The caller usually adds the record.
    if let Some(token) = rows::token_of_digest(&digest_row) {
        writes.extend(replica.trees.update(row, token, before, after));
    }
    let value = after.map(|summary| summary.encode());
    writes.push(RowWrite { space: Keyspace::Digests, row: digest_row, value });
    let lifetime = |summary: Option<RecordSummary>| summary.map(|summary| summary.lifetime);
    replica.indexes.lifetimes.update(row, lifetime(before), lifetime(after), &mut writes);
    feed::entries::update(&replica.indexes, row, before, after, &mut writes);
    writes
}
