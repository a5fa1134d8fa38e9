//! The stored form of a strong key.

use atoll_antientropy::{CrdtState, Lifetime, PaxosRecord};
use atoll_paxos::{RecordHeader, RegisterRecord, Stamp, Stamped};
use atoll_wire::{ErrorCode, Failure};

/// A Paxos record in the form in which owners store and exchange it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StrongState(pub CrdtState);

impl Stamped for StrongState {
    fn stamp(&self) -> Stamp {
        self.0.paxos_record().map_or_else(Stamp::default, |record| Stamp::from_bytes(&record.stamp))
    }

    fn is_collectable(&self) -> bool {
        self.0.lifetime() == Lifetime::Tombstone
    }
}

impl StrongState {
    /// Returns the state of an owner that has accepted nothing.
    pub(crate) fn empty() -> StrongState {
        StrongState::from_record(&RegisterRecord::default())
    }

    /// Encodes a record for storage.
    pub fn from_record(record: &RegisterRecord) -> StrongState {
        StrongState(CrdtState::from_paxos_record(PaxosRecord {
            stamp: record.stamp.to_bytes(),
            revision: record.revision,
            value: record.value.clone(),
            expires_ms: record.expires_ms,
            is_pinned: record.value.is_none() && !record.is_collectable(),
            operations: record.encode_history().into(),
        }))
    }

    /// Decodes the full record, including its operation history.
    pub fn record(&self) -> Result<RegisterRecord, Failure> {
        let Some(PaxosRecord { stamp, revision, value, expires_ms, operations, .. }) =
            self.0.paxos_record()
        else {
            return Ok(RegisterRecord::default());
        };
        let stamp = Stamp::from_bytes(stamp);
        let record = RegisterRecord::from_parts(stamp, *revision, value.clone(), operations);
        let mut record = record.ok_or_else(|| {
            Failure::refused(
                ErrorCode::Internal,
                "the stored operation history of the strong key is malformed",
            )
        })?;
        record.expires_ms = *expires_ms;
        Ok(record)
    }

    pub(crate) fn revision(&self) -> u64 {
        self.0.paxos_record().map_or(0, |record| record.revision)
    }

    /// Returns the time at which the value expires, in milliseconds since the Unix epoch.
    pub(crate) fn expires_ms(&self) -> Option<u64> {
        self.0.paxos_record()?.expires_ms
    }

    /// Returns the record's header, which a reader needs in addition to the value.
    pub(crate) fn header(&self) -> RecordHeader {
        self.0
            .paxos_record()
            .map_or_else(RecordHeader::default, |record| RegisterRecord::header(&record.operations))
    }
}
