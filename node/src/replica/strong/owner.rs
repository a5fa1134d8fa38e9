//! An owner's part: it accepts records and promises ballots, on its disk.
//!
//! What it has promised lies beside its record ([`Note::Promise`]), unless the record says it itself: whoever has accepted a record has promised
//! its ballot.

use atoll_antientropy::{CausalPart, State};
use atoll_paxos::{Acceptor, Ballot, Stamped as _};
use atoll_ring::{NodeId, Partition};
use atoll_wire::{Ack, Doubt, ErrorCode, Failure};
use bytes::Bytes;

use super::Kept;
use crate::{
    cluster::Cluster,
    mutation::{self, Mutation},
    replica::{self, Before, LocalReplica, buckets, fence},
    storage::{
        Space, StoreError, Write,
        commit::Ticket,
        record::{Note, Record, Sealed},
        rows,
        summary::Summary,
    },
};

/// What became of a record that came.
pub(crate) enum Taken {
    /// It, or a newer one under the same ballot, is here. The ticket is good when that is as safe as asked.
    In(Ticket),
    /// This was promised, and the record is older.
    Outbid(Ballot),
}

/// Whether this owner's word on a key counts. It may once have known more, or have promised something, and have forgotten it. That its record
/// is damaged shows when it is read, so this is asked after that.
pub(crate) fn may_vote(replica: &LocalReplica, row: &Bytes, peer: Option<NodeId>) -> bool {
    replica::doubt(replica, row, peer) == Doubt::No
}

/// Accepts a record, whoever sends it: the home, a read that brings it to more owners, or a repair. An owner that has forgotten something
/// takes in whatever is newer: its word does not count yet.
pub(crate) fn accept(
    replica: &LocalReplica,
    row: &Bytes,
    record: Kept,
    ack: Ack,
) -> Result<Taken, Failure> {
    keeps(replica, row)?;
    let own = before(replica, row, |part| part.for_join(&record.0));
    let (summary, mut own) = copy_of(own.map_err(|error| replica::stopping(&error))?);
    let before = (own.record().stamp(), own.promised());
    replica.steps.hear(record.stamp().step);
    let is_forgetful =
        matches!(replica::doubt(replica, row, None), Doubt::Damaged | Doubt::Forgetful);
    if is_forgetful || mutation::is_on(Mutation::RepairAgainstPromise) {
        own.copy(&record);
    } else if let Err(refused) = own.accept(&record) {
        return Ok(Taken::Outbid(refused.promised));
    }
    // a record of nothing is one, too: others may have it because they have promised something
    if (own.record().stamp(), own.promised()) == before && summary.is_some() {
        return Ok(Taken::In(replica.disk.all_queued(ack)));
    }
    replica.takes_change(record.0.is_tombstone())?;
    Ok(Taken::In(store(replica, row, summary, &own, ack)))
}

/// The home accepts its own record, which is newer than its copy. Nobody else has run since that was read.
pub(crate) fn accept_own(
    replica: &LocalReplica,
    row: &Bytes,
    summary: Option<Summary>,
    own: &mut Acceptor<Kept>,
    record: &Kept,
) -> Result<Ticket, Failure> {
    replica.takes_change(record.0.is_tombstone())?;
    if own.accept(record).is_err() {
        own.copy(record); // by a deliberate bug alone: it was just looked at what was promised
    }
    Ok(store(replica, row, summary, own, Ack::Durable))
}

/// Takes in what another owner had whose place this one takes, whatever it has promised itself: it has to hold what the other one held.
/// Gives what is to be written, in one batch; nothing, if there is nothing new.
pub(crate) fn copied(
    replica: &LocalReplica,
    row: &Bytes,
    record: Kept,
) -> Result<Vec<Write>, StoreError> {
    let (summary, mut own) = copy_of(before(replica, row, |_| None)?);
    let stamp = own.record().stamp();
    replica.steps.hear(record.stamp().step);
    if mutation::is_on(Mutation::CopyObeysPromise) && record.stamp().ballot < own.promised() {
        return Ok(Vec::new());
    }
    own.copy(&record);
    if own.record().stamp() == stamp && summary.is_some() {
        return Ok(Vec::new());
    }
    let row = &Bytes::copy_from_slice(row); // a slice would keep the whole page in the engine's memory
    replica.steps.note_round(&replica.disk, own.promised());
    let Sealed { value, summary: after, .. } =
        Record::of(row, note(&own).as_ref(), &own.record().0);
    replica.trees.update(row, summary, Some(after));
    let record = Write { space: Space::Data, row: row.clone(), value: Some(value) };
    Ok(vec![record, after.write(row)])
}

/// Promises to accept nothing below a ballot. The promise counts when it is on the disk.
///
/// # Errors
/// The inner one says what else was promised.
pub(crate) fn promise(
    replica: &LocalReplica,
    row: &Bytes,
    ballot: Ballot,
) -> Result<Result<Ticket, Ballot>, Failure> {
    keeps(replica, row)?;
    let (summary, mut own) = vote(replica, row)?;
    if let Err(refused) = own.prepare(ballot) {
        return Ok(Err(refused.promised));
    }
    replica.takes_change(true)?; // it is small, and deletions need it
    Ok(Ok(store(replica, row, summary, &own, Ack::Durable)))
}

/// The own copy, with its value, and what is said of it. Refused, if this owner's word does not count.
pub(crate) fn vote(
    replica: &LocalReplica,
    row: &Bytes,
) -> Result<(Option<Summary>, Acceptor<Kept>), Failure> {
    let own = replica::read(replica, row).map_err(|error| replica::stopping(&error))?;
    match may_vote(replica, row, None) {
        true => Ok(copy_of(own.map(Before::from))),
        false => Err(in_doubt(&replica.cluster)),
    }
}

/// The own record was damaged, and what was promised is forgotten with it: from now on that is whatever this node may have promised.
pub(crate) fn forget_promise(replica: &LocalReplica, row: &Bytes) {
    let Some(partition) = rows::partition_of_data(row) else { return };
    let own = Acceptor::new(promise_bound(replica, partition), Kept::nothing());
    drop(store(replica, row, None, &own, Ack::Written));
}

/// Returns a ballot that is at least as high as any that this node has promised in a partition.
pub(crate) fn promise_bound(replica: &LocalReplica, partition: Partition) -> Ballot {
    replica.steps.whatever_was_promised(replica.cluster.view().last_changed(partition))
}

/// Raises the promise on a key whose record is intact but may predate a promise that was lost.
pub(crate) fn raise_promise(
    replica: &LocalReplica,
    row: &Bytes,
    bound: Ballot,
) -> Result<(), StoreError> {
    let (summary, own) = copy_of(before(replica, row, |_| None)?);
    if own.promised() < bound {
        let own = Acceptor::new(bound, own.record().clone());
        drop(store(replica, row, summary, &own, Ack::Written));
    }
    Ok(())
}

/// The own copy before a change. If it is found to be damaged, what [`forget_promise`] has put in its place.
fn before(
    replica: &LocalReplica,
    row: &Bytes,
    enough: impl FnOnce(CausalPart) -> Option<State>,
) -> Result<Option<Before>, StoreError> {
    match replica::before(replica, row, enough)? {
        None if replica.quarantine.covers(row) => {
            Ok(replica::read(replica, row)?.map(Before::from))
        }
        own => Ok(own),
    }
}

fn copy_of(own: Option<Before>) -> (Option<Summary>, Acceptor<Kept>) {
    let Some(Before { note, state, summary, .. }) = own else {
        return (None, Acceptor::new(Ballot::NONE, Kept::nothing()));
    };
    let promised = match note {
        Some(Note::Promise(promised)) => promised,
        Some(Note::Dot(_)) | None => Ballot::NONE,
    };
    (Some(summary), Acceptor::new(promised, Kept(state)))
}

fn note(own: &Acceptor<Kept>) -> Option<Note> {
    let promised = own.promised();
    (promised > own.record().stamp().ballot).then_some(Note::Promise(promised))
}

fn store(
    replica: &LocalReplica,
    row: &Bytes,
    before: Option<Summary>,
    own: &Acceptor<Kept>,
    ack: Ack,
) -> Ticket {
    replica.steps.note_round(&replica.disk, own.promised());
    replica.watches.accepted(row);
    replica::store(replica, row, note(own).as_ref(), before, &own.record().0, ack)
}

/// Whether this node keeps the key, and the key's bucket is there.
fn keeps(replica: &LocalReplica, row: &Bytes) -> Result<(), Failure> {
    let partition = rows::partition_of_data(row).expect("whoever names a row names its partition");
    let bucket = buckets::of_row(row);
    replica.buckets.living(bucket)?;
    fence::owners_only(replica, partition, bucket)
}

/// The refusal of an owner whose word does not count. Others may do.
pub(crate) fn in_doubt(cluster: &Cluster) -> Failure {
    let detail = format!(
        "{} has lost some of what it knew of the key, and takes no part until it has heard the others",
        cluster.id
    );
    Failure { retry_after_ms: 100, ..Failure::refused(ErrorCode::Corrupt, detail) }
}
