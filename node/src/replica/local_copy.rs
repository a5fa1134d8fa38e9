//! Reads the local copy of a key, and quarantines it if it is corrupt.

use atoll_antientropy::{CausalPart, CrdtState, Digest};
use atoll_wire::{BucketId, RecoveryStatus};
use bytes::Bytes;

use super::{
    LocalReplica,
    record_writes::{index_writes, removal_writes},
    strong::owner,
};
use crate::{
    catalog::{self, placement::row_of},
    index::{feed, value_index},
    mutation::{self, Mutation},
    storage::{
        Keyspace, StoreError,
        causal_summary::CausalSummary,
        guard::RangeLoss,
        record::{LocalNote, StoredRecord},
        rows,
        summary::RecordSummary,
    },
    trust::{Purpose, Rows, affects},
};

/// The local copy of a key.
#[expect(
    clippy::large_enum_variant,
    reason = "short-lived value; boxing would add an allocation to every read"
)]
pub(crate) enum LocalCopy {
    /// The key has no record.
    Missing,
    /// A valid record, which may be a tombstone.
    Present(StoredRecord),
    /// A record exists but is corrupt.
    Corrupt,
}

/// Reads the local record of a key. A corrupt record is quarantined and from then on reads as
/// missing; [`super::trust::Trust::is_quarantined`] reports that data may have been lost.
pub(crate) fn read(
    replica: &LocalReplica,
    row: &Bytes,
) -> Result<Option<StoredRecord>, StoreError> {
    let value = replica.disk.get(Keyspace::Data, row)?;
    let has_digest = value.is_none() && replica.trees.summary(row)?.is_some();
    if verify_digest(replica, row)? {
        return read(replica, row); // The record and its digest now agree.
    }
    match LocalCopy::decode(row, value.clone()) {
        LocalCopy::Missing if !has_digest => Ok(None),
        LocalCopy::Present(record) => Ok(Some(record)),
        // A digest without a record means that the record was lost, which also counts as
        // corruption.
        LocalCopy::Missing | LocalCopy::Corrupt => {
            quarantine_record(replica, row, value.unwrap_or_default())?;
            Ok(None)
        }
    }
}

/// Makes a record and its digest agree if either is in a range that has not been verified yet, and
/// quarantines the key if the digest shows that the record is stale. Returns true if it may have
/// changed the rows.
///
/// This must happen before the record is overwritten, which would destroy the evidence.
fn verify_digest(replica: &LocalReplica, row: &Bytes) -> Result<bool, StoreError> {
    let partition = rows::partition_of_data(row);
    let covering = || replica.disk.guard().ranges_in(partition, |range| range.rows.contains(row));
    if !covering().iter().any(|range| range.loss.is_local()) {
        return Ok(false);
    }
    let local = LocalCopy::decode(row, replica.disk.get(Keyspace::Data, row)?);
    let digest = replica.trees.summary(row)?;
    let ranges = covering();
    let copies = replica.trust.copies(Rows::Key(row));
    let trusts_record = !ranges.iter().any(|range| affects(range, copies));
    let trusts_digest = !ranges.iter().any(|range| match range.loss {
        RangeLoss::Records => false,
        RangeLoss::Digests => true,
        RangeLoss::Keys { .. } => affects(range, copies),
    });
    match (local, digest) {
        (LocalCopy::Present(record), _) if Some(record.summary()) == digest => return Ok(false),
        // The row was deleted, and the deletion of the record was lost.
        (LocalCopy::Present(_), None) if trusts_digest && !trusts_record => {
            super::remove(replica, row)?
        }
        (LocalCopy::Missing, Some(_)) if trusts_record => super::remove(replica, row)?,
        (LocalCopy::Present(record), _) => {
            let writes = || {
                let mut writes = index_writes(replica, row, digest, Some(record.summary()));
                writes.extend(value_index::insertions(
                    &replica.indexes,
                    row,
                    &record.state,
                    |_| true,
                ));
                writes
            };
            if trusts_digest && !trusts_record {
                replica.trust.count_corrupt();
                replica.trust.quarantine_key(row, Bytes::new(), writes)?;
            } else {
                replica.disk.write_behind(writes());
            }
        }
        // The caller quarantines it.
        (LocalCopy::Missing | LocalCopy::Corrupt, _) => return Ok(false),
    }
    Ok(true)
}

/// Quarantines a corrupt record: keeps its bytes for inspection, marks the key as unverified and
/// removes it from the Merkle tree.
fn quarantine_record(
    replica: &LocalReplica,
    row: &Bytes,
    corrupt_bytes: Bytes,
) -> Result<(), StoreError> {
    let before = replica.trees.summary(row)?;
    replica.trust.count_corrupt();
    tracing::warn!(row = %row.escape_ascii(), "corrupt record quarantined; refetching it from the other owners");
    replica.trust.quarantine_key(row, corrupt_bytes, || {
        replica.watermarks.record_corruption();
        removal_writes(replica, row, before)
    })?;
    if replica.buckets.is_strong(catalog::bucket_of_row(row)) {
        owner::reset_lost_promise(replica, row);
    }
    Ok(())
}

/// The local copy of a key before a change.
pub(crate) struct PriorCopy {
    pub(crate) note: Option<LocalNote>,
    /// The state. Payloads are omitted if the change replaces all of them.
    pub(crate) state: CrdtState,
    pub(crate) summary: RecordSummary,
    /// The encoded size of the state, including payloads.
    pub(crate) bytes: usize,
}

impl From<StoredRecord> for PriorCopy {
    fn from(record: StoredRecord) -> PriorCopy {
        let (summary, bytes) = (record.summary(), record.bytes.len());
        PriorCopy { note: record.note, state: record.state, summary, bytes }
    }
}

/// Returns the local copy before a change. Reads the record only if `from_causal_part` cannot build
/// a state from the cached causal part.
pub(crate) fn read_prior(
    replica: &LocalReplica,
    row: &Bytes,
    from_causal_part: impl FnOnce(CausalPart) -> Option<CrdtState>,
) -> Result<Option<PriorCopy>, StoreError> {
    feed::entries::preload(&replica.indexes, row)?;
    // An index by value needs the previous value, which must be loaded before the first change.
    if !replica.buckets.is_indexed(catalog::bucket_of_row(row))
        && let Some(CausalSummary { note, part, summary, bytes }) = replica.disk.causal_summary(row)
        && let Some(state) = from_causal_part(part)
    {
        return Ok(Some(PriorCopy { note, state, summary, bytes }));
    }
    Ok(read(replica, row)?.map(PriorCopy::from))
}

/// Returns the local state of a key and its recovery status.
pub(crate) fn key_state(
    replica: &LocalReplica,
    row: &Bytes,
) -> Result<(KeyState, RecoveryStatus), StoreError> {
    let state = match read(replica, row)? {
        Some(record) => KeyState::State(record),
        None if replica.trust.is_quarantined(row) => KeyState::Corrupt,
        None if mutation::is_on(Mutation::TrustEmptyReplica) => {
            return Ok((KeyState::Nothing, RecoveryStatus::Verified));
        }
        None => KeyState::Nothing,
    };
    Ok((state, replica.trust.status(Rows::Key(row), Purpose::Read)))
}

/// Like `key_state`, but returns `Same` if the local state has the given digest. Only a caller that
/// relies on this copy, and therefore needs it to be durable, makes the replica read its value.
pub(super) fn key_state_if_different(
    replica: &LocalReplica,
    row: &Bytes,
    remote_digest: Digest,
    is_durable: bool,
) -> Result<(KeyState, RecoveryStatus), StoreError> {
    let status = replica.trust.status(Rows::Key(row), Purpose::Read);
    let may_use_head = !is_durable && status == RecoveryStatus::Verified;
    let head = || may_use_head.then(|| replica.disk.digest_in_head(row))?;
    if replica.disk.digest(row).or_else(head) == Some(remote_digest) {
        return Ok((KeyState::Same, status));
    }
    let (state, recovery_status) = key_state(replica, row)?;
    let KeyState::State(record) = &state else { return Ok((state, recovery_status)) };
    let (summary, note) = (record.summary(), record.note.as_ref());
    let causal_summary = CausalSummary::new(note, &record.state, summary, record.bytes.len());
    // Later comparisons of this key can then skip the read.
    replica.disk.cache_causal_summary(row, causal_summary);
    Ok((if summary.digest == remote_digest { KeyState::Same } else { state }, recovery_status))
}

impl LocalCopy {
    /// Returns the record if it is present and intact.
    pub(crate) fn record(self) -> Option<StoredRecord> {
        match self {
            LocalCopy::Present(record) => Some(record),
            LocalCopy::Missing | LocalCopy::Corrupt => None,
        }
    }

    /// Decodes a stored row. Bytes that are not a valid state count as corrupt even if their
    /// checksum matches.
    pub(crate) fn decode(row: &[u8], value: Option<Bytes>) -> LocalCopy {
        match value.map(|value| StoredRecord::decode(row, &value)) {
            None => LocalCopy::Missing,
            Some(Ok(record)) => LocalCopy::Present(record),
            Some(Err(_)) => LocalCopy::Corrupt,
        }
    }
}

/// A replica's response for one key.
#[expect(clippy::large_enum_variant, reason = "short-lived value, like `LocalCopy`")]
pub(crate) enum KeyState {
    Nothing,
    State(StoredRecord),
    /// The state equals the one that the requester has.
    Same,
    /// The record was corrupt and has not been replaced, or the hint is corrupt.
    Corrupt,
}

/// Returns this node's state of a key as a fallback: the join of its hints for all owners.
pub(crate) fn joined_hints(
    replica: &LocalReplica,
    bucket: BucketId,
    key: &[u8],
) -> Result<KeyState, StoreError> {
    let (partition, row) = row_of(&replica.cluster, bucket, key);
    let mut joined: Option<CrdtState> = None;
    for owner in replica.buckets.owners_of(partition, bucket).all() {
        match replica.hints.read(owner, &row)? {
            LocalCopy::Missing => {}
            LocalCopy::Present(StoredRecord { state: hint, .. }) => match &mut joined {
                Some(joined) => joined.join(hint),
                None => joined = Some(hint),
            },
            LocalCopy::Corrupt => return Ok(KeyState::Corrupt),
        }
    }
    Ok(match joined {
        Some(joined) if !joined.is_unknown() => {
            let bytes = joined.encode().into();
            KeyState::State(StoredRecord { note: None, state: joined, bytes })
        }
        Some(_) | None => KeyState::Nothing,
    })
}
