//! The life of a PUT or DELETE, seen from its coordinator.
//!
//! It starts when a request arrives at an owner of the key. In the key's turn the change gets its event and is joined
//! into the own record; the delta goes to the other owners while the own fsync runs. Each answer moves the tally. At `w`
//! answers the client hears "stored"; if `w` has become impossible, or time is over, it hears how far we came.
//!
//! For an owner that is known to be down, or has been silent for a quarter of the time, a fallback is asked, if the
//! request is sloppy: it keeps the delta as a hint and so fills the owner's seat. Owners that have missed the write and
//! for which nobody stands in leave a hint behind here.
//!
//! If the partition changes before the change has its event, everything begins again with the new view. Afterwards the same
//! event goes to the owners of the new view ([`super::replicate`]): one request makes one event.
//!
//! A node that does not own the key hands the request to one that does. If none can be reached a fallback coordinates:
//! its own copy is then the hint for the partition's first owner.

use std::{sync::Arc, time::Duration};

use atoll_antientropy::{Context, Operation};
use atoll_ring::{Level, Quorum, QuorumRequest};
use atoll_wire::{
    BucketId, Deed, Effect, ErrorCode, Failure, Reply, Stored, Write, limits::TTL_MS_MAX,
};
use bytes::Bytes;

use super::{
    Coordinator, PLANS_MAX, fallbacks::Fallbacks, forward::Forward, local_write::Seat,
    planned_in_vain, replicate::Replication, response_tracker::ResponseTracker,
};
use crate::{
    mutation::{self, Mutation},
    replica::{
        self, LocalReplica,
        place::{Place, check_value},
        strong::is_strong,
    },
    request::{Due, HOP_LIMIT, failed, trace::Traced},
    strong,
};

/// A change somebody wants.
pub(crate) struct Change {
    pub(crate) request: Write,
    pub(crate) operation: Operation,
    /// If it is the node's own delete of what has expired by this time. It takes away nothing else.
    pub(crate) expired_by_ms: Option<u64>,
}

impl Change {
    fn of(request: Write, replica: &LocalReplica, due: Due) -> Result<Self, Failure> {
        let mut operation = Operation::decode(&request.operation).map_err(|error| {
            let detail = format!("the operation cannot be read: {error}");
            Failure::refused(ErrorCode::BadOperation, detail)
        })?;
        if let Operation::Put { expires_ms, .. } = &mut operation {
            let of_bucket = || replica.buckets.known(due.bucket)?.definition.properties.ttl_ms;
            match request.ttl_ms.or_else(of_bucket) {
                None => {} // as the operation says: a value that is put again keeps its end
                Some(Write::FOR_EVER) => *expires_ms = None,
                Some(ttl) if ttl == 0 || ttl > TTL_MS_MAX => {
                    let detail = "a time to live is above 0 and at most a hundred years";
                    return Err(Failure::refused(ErrorCode::BadOperation, detail));
                }
                Some(ttl) => *expires_ms = Some(replica.clock.wall_ms().saturating_add(ttl)),
            }
        }
        Ok(Change { request, operation, expired_by_ms: None })
    }

    /// About as many bytes as a state of it alone has.
    pub(crate) fn bytes(&self) -> usize {
        let Write { key, context, operation, .. } = &self.request;
        key.len() + context.len() + operation.len()
    }
}

/// Makes the change on `w` of the key's owners. Answers as soon as that is certain or has become impossible.
pub(crate) async fn write(coordinator: Arc<Coordinator>, request: Write, due: Due) -> Reply {
    let began = coordinator.clock.now();
    if is_strong(&coordinator.replica, due.bucket) {
        return Box::pin(strong::write::answer_to(&coordinator.strong, request.into(), due)).await;
    }
    let outcome = match Change::of(request, &coordinator.replica, due) {
        Ok(change) => try_write(&coordinator, change, due).await,
        Err(failure) => Err(failure),
    };
    match outcome {
        Ok(Answer::Stored(stored)) => {
            coordinator.request_stats.wrote(coordinator.clock.now() - began);
            Reply::Written(stored)
        }
        Ok(Answer::Elsewhere(reply)) => reply,
        Err(failure) => {
            coordinator.request_stats.missed(&failure);
            failed(failure)
        }
    }
}

/// Deletes the expired values of a key that this node owns. The other owners hear of it as of any delete. Whether there were any,
/// and the delete is fsynced.
pub(crate) async fn expire(coordinator: &Arc<Coordinator>, bucket: BucketId, key: Bytes) -> bool {
    let expired_by_ms = coordinator
        .cluster
        .hybrid_clock
        .past_for_most_ms(&*coordinator.clock, coordinator.cluster.others().len());
    let (w, sloppy) = (Some(Level::Count(1)), Some(false));
    let quorum = QuorumRequest { w, dw: w, sloppy, ..QuorumRequest::default() };
    let request = Write::new(key, quorum, &Operation::Clear);
    let change = Change { request, operation: Operation::Clear, expired_by_ms };
    let deadline = coordinator.clock.now() + HOP_LIMIT;
    let due = Due { deadline, operation: 0, bucket, traced: Traced::No };
    expired_by_ms.is_some() && try_write(coordinator, change, due).await.is_ok()
}

enum Answer {
    Stored(Stored),
    Elsewhere(Reply),
}

async fn try_write(
    coordinator: &Arc<Coordinator>,
    change: Change,
    due: Due,
) -> Result<Answer, Failure> {
    for _ in 0..PLANS_MAX {
        match try_planned(coordinator, &change, due).await {
            Err(failure)
                if failure.code == ErrorCode::StaleView
                    && failure.effect == Effect::NotApplied
                    && coordinator.clock.now() < due.deadline => {}
            outcome => return outcome,
        }
    }
    Err(planned_in_vain(Effect::NotApplied))
}

/// A write that is planned: where its key lives, what it needs, and what its writer has seen.
pub(super) struct Planned<'a> {
    pub(super) coordinator: &'a Arc<Coordinator>,
    pub(super) change: &'a Change,
    pub(super) due: Due,
    pub(super) place: Place,
    pub(super) quorum: Quorum,
    /// In which capacity this node keeps its own copy.
    pub(super) seat: Seat,
    /// What the writer says that it has seen.
    pub(super) context: Context,
    /// What its session has seen of the key, if it is in one.
    pub(super) session: Option<Context>,
}

/// Makes the change as the present view says. Stale and not applied, if the view has changed before there was an event.
async fn try_planned(
    coordinator: &Arc<Coordinator>,
    change: &Change,
    due: Due,
) -> Result<Answer, Failure> {
    let mut write = Planned::of(coordinator, change, due)?;
    coordinator.traces.note(due, Deed::Planned);
    if !write.place.owners(write.quorum.n()).contains(coordinator.cluster.id) {
        match Box::pin(write.hand_over()).await? {
            Forward::Answered(reply) => return Ok(Answer::Elsewhere(reply)),
            Forward::Here => write.seat = Seat::StandsInFor(write.place.first_owner()),
        }
    }
    if let Err(failure) = write.is_taken_here() {
        return Box::pin(write.find_another_node(failure)).await;
    }
    let mut fallbacks = Fallbacks::beside(&coordinator.cluster, &write.place, &write.quorum);
    let tracker = ResponseTracker::open(&write, &mut fallbacks)?;
    let prior = write.read_before().await?;
    if coordinator.replica.disk.is_full() {
        return Err(replica::overloaded());
    }
    write.lease().await?;
    coordinator.traces.note(due, Deed::Leased);
    let too_early = match mutation::is_on(Mutation::DotOutsideTurn) {
        true => {
            let own = write.copy_to_change(&prior)?;
            tokio::time::sleep(Duration::from_millis(2)).await;
            Some(own)
        }
        false => None,
    };
    coordinator.traces.note(due, Deed::TurnBegun);
    let turn = write.take_turn(prior, too_early)?;
    coordinator.traces.note(due, Deed::Queued);
    if change.expired_by_ms.is_none() {
        coordinator.request_stats.count_write();
    }
    Replication::start(write, turn, tracker, fallbacks).until_decided().await.map(Answer::Stored)
}

impl<'a> Planned<'a> {
    fn of(
        coordinator: &'a Arc<Coordinator>,
        change: &'a Change,
        due: Due,
    ) -> Result<Self, Failure> {
        let place = Place::of(&coordinator.replica, due.bucket, change.request.key.clone())?;
        check(&place, &change.operation)?;
        let quorum = super::quorum(&change.request.quorum, &place)?;
        let context = place.open(&coordinator.cluster, change.request.context.clone())?;
        let session = match change.request.session.clone() {
            Some(_) if mutation::is_on(Mutation::ForgetSession) => Some(Context::new()),
            Some(token) => Some(place.open(&coordinator.cluster, token)?),
            None => None,
        };
        Ok(Planned { coordinator, change, due, place, quorum, seat: Seat::Owner, context, session })
    }

    /// Whether this node may make the change: its disk has room, and its clock is right if that matters.
    fn is_taken_here(&self) -> Result<(), Failure> {
        let (coordinator, operation) = (self.coordinator, &self.change.operation);
        let is_expiry = self.change.expired_by_ms.is_some();
        let stamps = match operation.goes_by_time(self.place.kind) && !is_expiry {
            true => {
                coordinator.cluster.hybrid_clock.check(coordinator.cluster.id, &*coordinator.clock)
            }
            false => Ok(()),
        };
        coordinator.replica.takes_change(operation.only_removes()).and(stamps)
    }

    /// This node may not, and another one may. If none does, this is the reason.
    async fn find_another_node(&self, failure: Failure) -> Result<Answer, Failure> {
        if !matches!(failure.code, ErrorCode::ReadOnly | ErrorCode::ClockOff) {
            return Err(failure);
        }
        match self.hand_over().await {
            Ok(Forward::Answered(reply)) => Ok(Answer::Elsewhere(reply)),
            Err(other) if other.effect != Effect::NotApplied => Err(other),
            Ok(Forward::Here) | Err(_) => Err(failure),
        }
    }
}

/// Whether an operation is one for this bucket, and not too large.
fn check(place: &Place, operation: &Operation) -> Result<(), Failure> {
    if !operation.suits(place.kind) {
        let detail = format!(
            "the bucket holds values of the kind `{}`, and this is no operation on one; the values of a bucket are of one kind",
            place.kind
        );
        return Err(Failure::refused(ErrorCode::WrongKind, detail));
    }
    match operation {
        Operation::Put { value, .. } => check_value(value, place),
        _ => Ok(()), // the frame's cap bounds the rest, and the operation its parts
    }
}
