//! Joins states into local records, and stores and removes records.

use atoll_antientropy::{CrdtState, Digest, Kind, WatermarkedState};
use atoll_wire::{AckLevel, ErrorCode, Failure};
use bytes::Bytes;

use super::{
    LocalReplica, PriorCopy, change_log,
    deltas::is_removal,
    read, read_prior,
    record_writes::{RecordWrites, record_writes, removal_writes},
    strong::owner,
    watermarks::KeyWatermark,
};
use crate::{
    catalog::{self, fence},
    mutation::{self, Mutation},
    storage::{
        StoreError,
        causal_summary::CausalSummary,
        commit::CommitTicket,
        record::{LocalNote, StoredRecord},
        rows,
        summary::RecordSummary,
    },
};

/// Joins a state into the local record on an owner. The ticket completes when the result, or an
/// existing record that already covers it, has the requested durability.
pub(crate) fn join(
    replica: &LocalReplica,
    row: &Bytes,
    incoming: WatermarkedState,
    ack: AckLevel,
) -> Result<CommitTicket, Failure> {
    join_with_watermark(replica, row, incoming, ack, KeyWatermark::for_row)
}

/// Joins the other owners' state into a quarantined record, ignoring the local GC watermark.
pub(crate) fn restore(
    replica: &LocalReplica,
    row: &Bytes,
    incoming: WatermarkedState,
) -> Result<CommitTicket, Failure> {
    join_with_watermark(replica, row, incoming, AckLevel::Durable, |_, _| KeyWatermark::default())
}

fn join_with_watermark(
    replica: &LocalReplica,
    row: &Bytes,
    incoming: WatermarkedState,
    ack: AckLevel,
    watermark_of: fn(&LocalReplica, &Bytes) -> KeyWatermark,
) -> Result<CommitTicket, Failure> {
    if incoming.state.kind() == Kind::Strong {
        return match owner::accept_under(replica, row, incoming, ack, watermark_of)? {
            owner::AcceptOutcome::Accepted(ticket) => Ok(ticket),
            owner::AcceptOutcome::Outbid(_) => Err(Failure::refused(
                ErrorCode::StaleView,
                "a higher ballot was already promised for this key",
            )),
        };
    }
    check_ownership(replica, row)?;
    let watermark = watermark_of(replica, row);
    if !watermark.is_irrelevant_to(&incoming) {
        let local = read(replica, row)?;
        return join_across_watermarks(
            replica,
            row,
            local,
            &watermark_of(replica, row),
            incoming,
            ack,
        );
    }
    let incoming = incoming.state;
    let only_removes = is_removal(row, &incoming);
    let delta = replica.changes.digest_of(&incoming);
    let mut local = read_prior(replica, row, |part| part.for_join(&incoming))?;
    if local.as_ref().is_some_and(|local| local.state.covers(&incoming)) {
        // The sender may delete its copy after this acknowledgement, so verify the record by
        // reading it.
        local = read(replica, row)?.map(PriorCopy::from);
    }
    let (note, before, state) = match local {
        None if watermark.allows_discarding(replica, &incoming) => {
            return Ok(replica.disk.all_queued(ack));
        }
        None => (None, None, incoming),
        Some(PriorCopy { note, state: mut local, summary, .. }) => {
            if local.covers(&incoming) {
                change_log::note_covered(replica, row, delta);
                return Ok(replica.disk.all_queued(ack));
            }
            let newest =
                |state: &CrdtState| state.context().iter().map(|interval| interval.hi).max();
            match mutation::is_on(Mutation::NewerClockWins) {
                true if newest(&incoming) > newest(&local) => local = incoming,
                true => {}
                false => local.join(incoming),
            }
            (note, Some(summary), local)
        }
    };
    replica.disk_space.check_change_allowed(only_removes)?;
    Ok(store(replica, row, note.as_ref(), before, &state, delta, ack))
}

/// Checks that this node owns the key and that its bucket is active.
pub(crate) fn check_ownership(replica: &LocalReplica, row: &Bytes) -> Result<(), Failure> {
    let partition = rows::partition_of_data(row).expect("a data row key contains its partition");
    let bucket = catalog::bucket_of_row(row);
    // A peer that has missed the drop must not bring the bucket's data back.
    replica.buckets.active(bucket)?;
    fence::require_ownership(&replica.buckets, partition, bucket)
}

/// Handles the rare join in which one side may have obsolete values. It may remove the record
/// entirely.
fn join_across_watermarks(
    replica: &LocalReplica,
    row: &Bytes,
    local: Option<StoredRecord>,
    watermark: &KeyWatermark,
    incoming: WatermarkedState,
    ack: AckLevel,
) -> Result<CommitTicket, Failure> {
    let (note, before, local) = match local {
        Some(record) => (record.note, Some(record.summary()), record.state),
        None => (None, None, CrdtState::unknown(incoming.state.kind())),
    };
    let joined = watermark.join(local.clone(), incoming)?.state;
    if watermark.allows_discarding(replica, &joined) {
        remove(replica, row)?;
        if before.is_some() {
            replica.count_collected();
        }
    } else if joined != local {
        replica.disk_space.check_change_allowed(is_removal(row, &joined))?;
        return Ok(store(replica, row, note.as_ref(), before, &joined, None, ack));
    }
    Ok(replica.disk.all_queued(ack))
}

/// Deletes a record, if present, from disk and from its Merkle tree.
pub(crate) fn remove(replica: &LocalReplica, row: &Bytes) -> Result<(), StoreError> {
    let before = replica.trees.summary(row)?;
    replica.disk.write_behind(removal_writes(replica, row, before));
    Ok(())
}

/// Queues a record and its digest, replacing the record summarized by `before`. The Merkle tree is
/// updated immediately, at the same time as reads start to see the record. See [`record_writes()`]
/// for `delta`.
pub(crate) fn store(
    replica: &LocalReplica,
    row: &Bytes,
    note: Option<&LocalNote>,
    before: Option<RecordSummary>,
    state: &CrdtState,
    delta: Option<Digest>,
    ack: AckLevel,
) -> CommitTicket {
    let RecordWrites { writes, summary, bytes } =
        record_writes(replica, row, note, before, state, delta);
    let summary = CausalSummary::new(note, state, summary, bytes);
    replica.disk.write_summarized(writes, summary.as_ref(), ack)
}
