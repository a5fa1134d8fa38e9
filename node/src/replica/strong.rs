//! The replica's side of strong keys: the Paxos acceptor and its stored state. The proposer is in
//! [`crate::strong`].
//!
//! ```text
//!   owner.rs     what an owner accepts, promises and reports
//!   moves.rs     which owner copies from which while a partition moves
//!   revision_floor.rs  when revisions skip ahead, so that none is reused after data loss
//!   steps.rs     the highest step and round that this node has seen
//!   watches.rs   the keys on which clients wait for a change
//! ```

use atoll_antientropy::{Agreed, Kind, State};
use atoll_paxos::{Glance, Record, Stamp, Stamped};
use atoll_ring::Partition;
use atoll_wire::{BucketId, ErrorCode, Failure};
use bytes::Bytes;

use crate::{
    replica::{LocalReplica, buckets::of_row},
    storage::rows,
};

pub(crate) mod moves;
pub(crate) mod owner;
pub(crate) mod revision_floor;
pub(crate) mod steps;
pub(crate) mod watches;

/// A record as owners keep it and pass it on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Kept(pub(crate) State);

impl Stamped for Kept {
    fn stamp(&self) -> Stamp {
        self.0.agreed().map_or_else(Stamp::default, |agreed| Stamp::from_bytes(&agreed.stamp))
    }
}

impl Kept {
    /// What an owner has that has accepted nothing.
    pub(crate) fn nothing() -> Kept {
        Kept::of(&Record::default())
    }

    pub(crate) fn of(record: &Record) -> Kept {
        Kept(State::of_agreed(Agreed {
            stamp: record.stamp.to_bytes(),
            revision: record.revision,
            value: record.value.clone(),
            operations: record.operations().into(),
        }))
    }

    /// With all that it remembers.
    pub(crate) fn record(&self) -> Result<Record, Failure> {
        let Some(Agreed { stamp, revision, value, operations }) = self.0.agreed() else {
            return Ok(Record::default());
        };
        let stamp = Stamp::from_bytes(stamp);
        Record::of_parts(stamp, *revision, value.clone(), operations).ok_or_else(|| {
            Failure::refused(
                ErrorCode::Internal,
                "what an owner remembers of the key makes no sense",
            )
        })
    }

    pub(crate) fn revision(&self) -> u64 {
        self.0.agreed().map_or(0, |agreed| agreed.revision)
    }

    /// What else a reader has to know.
    pub(crate) fn glance(&self) -> Glance {
        self.0.agreed().map_or_else(Glance::default, |agreed| Record::glance(&agreed.operations))
    }
}

/// Whether a bucket's keys are strong.
pub(crate) fn is_strong(replica: &LocalReplica, bucket: BucketId) -> bool {
    replica.buckets.any_strong() && replica.kind_of(bucket) == Some(Kind::Strong)
}

/// Whether this is the row of a strong key of which the node's word does not count: it has lost its memory, and has
/// heard too few others since.
pub(crate) fn has_no_word(replica: &LocalReplica, row: &Bytes) -> bool {
    if !is_strong(replica, of_row(row)) {
        return false;
    }
    let Some(partition) = rows::partition_of_data(row) else { return true };
    let copies = replica.buckets.copies(of_row(row));
    !replica.doubt.has_heard_enough(
        replica.cluster.id,
        partition,
        replica.cluster.view().owners(partition).first(copies),
    )
}

/// The partitions of which this node has forgotten what was agreed on about strong keys, and has heard too few others since. It confirms nothing of
/// them: two that have forgotten the same would take each other for a witness.
pub(crate) fn forgotten(replica: &LocalReplica) -> impl Iterator<Item = Partition> {
    let (unheard, view, me) = (replica.doubt.unheard(), replica.cluster.view(), replica.cluster.id);
    let copies = if unheard.is_empty() { Vec::new() } else { moves::copies(replica) };
    unheard.into_iter().filter(move |partition| {
        copies.iter().any(|n| {
            let owners = view.owners(*partition).first(*n);
            owners.contains(me) && !replica.doubt.has_heard_enough(me, *partition, owners)
        })
    })
}
