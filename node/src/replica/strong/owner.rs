//! An owner's part: it accepts records and promises ballots, on its disk.
//!
//! What it has promised lies beside its record ([`Note::Promise`]), unless the record says it itself: whoever has accepted a record has promised
//! its ballot.

use atoll_antientropy::{CausalPart, State};
use atoll_paxos::{Acceptor, Ballot, Stamped as _};
use atoll_ring::Partition;
use atoll_wire::{Ack, Doubt, ErrorCode, Failure};
use bytes::Bytes;

use super::Kept;
use crate::{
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
pub(crate) fn may_vote(replica: &LocalReplica, row: &Bytes) -> bool {
    replica::doubt(replica, row) == Doubt::No
}

/// Accepts a record, whoever sends it: the home, a read that brings it to more owners, or a repair. An owner that may not vote
/// stores any newer record as a copy.
pub(crate) fn accept(
    replica: &LocalReplica,
    row: &Bytes,
    record: Kept,
    ack: Ack,
) -> Result<Taken, Failure> {
    take(replica, row, record, ack, false)
}

/// Stores a record that was fetched during recovery; as a copy, if a promise forbids accepting it.
pub(crate) fn recover(replica: &LocalReplica, row: &Bytes, record: Kept) -> Result<(), Failure> {
    take(replica, row, record, Ack::Durable, true).map(drop)
}

/// Returns true if the row holds a strong key's record that was copied and not accepted.
pub(crate) fn holds_copy(replica: &LocalReplica, row: &Bytes) -> bool {
    let is_copy = |own: Before| matches!(own.note, Some(Note::Copied(_)));
    super::is_strong(replica, buckets::of_row(row))
        && replica::before(replica, row, |_| Some(Kept::nothing().0))
            .map_or(true, |own| own.is_some_and(is_copy))
}

fn take(
    replica: &LocalReplica,
    row: &Bytes,
    record: Kept,
    ack: Ack,
    is_recovery: bool,
) -> Result<Taken, Failure> {
    keeps(replica, row)?;
    // accepting a copy stores it again, so its value must be read
    let is_copy = holds_copy(replica, row);
    let own = before(replica, row, |part| part.for_join(&record.0).filter(|_| !is_copy));
    let (summary, mut own) = copy_of(replica, row, own.map_err(|error| replica::stopping(&error))?);
    let position = |own: &Acceptor<Kept>| (own.record().stamp(), own.promised(), own.is_copy());
    let before = position(&own);
    replica.steps.hear(record.stamp().step);
    if mutation::is_on(Mutation::RepairAgainstPromise) {
        own.copy(&record);
    } else if !may_vote(replica, row) {
        own.recover(&record);
    } else if let Err(refused) = own.accept(&record) {
        if !is_recovery {
            return Ok(Taken::Outbid(refused.promised));
        }
        own.recover(&record);
    }
    // a record of nothing is one, too: others may have it because they have promised something
    if position(&own) == before && summary.is_some() {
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
    let (summary, mut own) = copy_of(replica, row, before(replica, row, |_| None)?);
    let stamp = own.record().stamp();
    replica.steps.hear(record.stamp().step);
    if mutation::is_on(Mutation::CopyObeysPromise) && record.stamp().ballot < own.promised() {
        return Ok(Vec::new());
    }
    // The source may itself hold the record only as a copy, and the stream does not say so.
    match mutation::is_on(Mutation::MovedRecordIsVote) {
        false => own.recover(&record),
        true => own.copy(&record),
    }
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
    match may_vote(replica, row) {
        true => Ok(copy_of(replica, row, own.map(Before::from))),
        false => Err(in_doubt(replica, row)),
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
    let (summary, mut own) = copy_of(replica, row, before(replica, row, |_| None)?);
    if own.promised() < bound && own.prepare(bound).is_ok() {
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

fn copy_of(
    replica: &LocalReplica,
    row: &Bytes,
    own: Option<Before>,
) -> (Option<Summary>, Acceptor<Kept>) {
    let partition = rows::partition_of_data(row).expect("a data row names its partition");
    let floor = replica.steps.promised_for_all(replica.cluster.view().last_changed(partition));
    let Some(Before { note, state, summary, .. }) = own else {
        return (None, Acceptor::new(floor, Kept::nothing()));
    };
    let own = match note {
        Some(Note::Promise(promised)) => Acceptor::new(promised.max(floor), Kept(state)),
        Some(Note::Copied(promised)) => Acceptor::with_copy(promised.max(floor), Kept(state)),
        Some(Note::Dot(_)) | None => Acceptor::new(floor, Kept(state)),
    };
    (Some(summary), own)
}

fn note(own: &Acceptor<Kept>) -> Option<Note> {
    let promised = own.promised();
    if own.is_copy() && !mutation::is_on(Mutation::CopyIsVote) {
        return Some(Note::Copied(promised));
    }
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
pub(crate) fn in_doubt(replica: &LocalReplica, row: &Bytes) -> Failure {
    match replica::doubt(replica, row) {
        Doubt::Unheard => {
            Failure { detail: replica.lifecycle.recovery.explain(), ..lost_data(replica) }
        }
        _ => lost_data(replica),
    }
}

/// The refusal of an owner that knows that it has lost data.
pub(crate) fn lost_data(replica: &LocalReplica) -> Failure {
    let detail = format!(
        "{} has lost some of what it knew of the key, and takes no part until it has heard the others",
        replica.cluster.id
    );
    Failure { retry_after_ms: 100, ..Failure::refused(ErrorCode::Corrupt, detail) }
}
