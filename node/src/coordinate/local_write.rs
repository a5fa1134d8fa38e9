//! The local part of a write, which runs as a critical section without any await.
//!
//! It reads the local copy, assigns the change an event, joins it into the state and queues the
//! result for disk. No other task can read the copy in between. The local copy is an owner's
//! record, or the hint on a coordinating fallback.

use std::time::Duration;

use atoll_antientropy::{
    CausalContext, CausalPart, ChangeError, CrdtState, Digest, DotEvent, DotNote, ExpiryRule,
    GcWatermark, Kind, Operation, ReadValue, SESSIONS_FREE, WatermarkedState, WriteStamp,
};
use atoll_ring::NodeId;
use atoll_wire::{
    AckLevel, ErrorCode, Failure, ReturnedValue,
    limits::{SIBLINGS_MAX, STATE_BYTES_MAX},
};

use super::{
    proof::provable_age,
    read_before_write::PriorRead,
    session_quota::SESSIONS_PER_USER,
    write::{PendingWrite, PlannedWrite},
};
use crate::{
    catalog::fence,
    membership::startup,
    mutation::{self, Mutation, assert_invariant},
    replica::{
        self, PriorCopy, change_log,
        deltas::Deltas,
        freshness::Rows,
        watermarks::{self, KeyWatermark},
    },
    storage::{commit::CommitTicket, record::LocalNote, summary::RecordSummary},
    threads::Scope,
};

/// The size from which a record forgets old operation IDs: that of about 500.
const FOLD_BYTES_MIN: usize = 16 << 10;

/// The age of the other owners' votes that a coordinator requests in order to forget IDs.
const FOLD_STALENESS: Duration = Duration::from_secs(10);

/// The role in which the coordinator stores its local copy.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ReplicaSlot {
    /// As an owner, in its own record of the key.
    Owner,
    /// As a fallback, in its hint for this owner. This is always the first owner in its datacenter,
    /// so that the dot note of the coordinator's last event is stored in a single row.
    FallbackFor(NodeId),
}

impl ReplicaSlot {
    /// Returns the owner for which the local copy is a hint, if it is one.
    pub(super) fn hint_for(self) -> Option<NodeId> {
        match self {
            ReplicaSlot::Owner => None,
            ReplicaSlot::FallbackFor(owner) => Some(owner),
        }
    }

    /// Returns the owner that the acknowledgement counts for.
    pub(super) fn owner(self, local_id: NodeId) -> NodeId {
        self.hint_for().unwrap_or(local_id)
    }
}

/// The result of applying a write locally.
pub(super) struct LocalWrite {
    pub(super) event: DotEvent,
    /// The state sent to the other owners: the change alone, or the full local state.
    pub(super) deltas: Deltas,
    pub(super) on_disk: CommitTicket,
    pub(super) returned: ReturnedValue,
}

/// A change that has passed all checks and has not been queued yet.
pub(super) struct PreparedWrite {
    /// The local copy after the change.
    pub(super) state: CrdtState,
    watermark: GcWatermark,
    delta: CrdtState,
    event: DotEvent,
    note: DotNote,
    /// The summary of the record that the change replaces.
    summary: Option<RecordSummary>,
    returned: Option<ReturnedValue>,
    /// True if the other owners need only the delta.
    is_enough: bool,
    has_joined_others: bool,
}

/// The size of the local copy before the change. A key that already exceeds a limit may shrink or
/// stay the same size.
struct RecordSize {
    bytes: usize,
    siblings: usize,
    elements: usize,
}

impl PlannedWrite<'_> {
    /// Waits until a counter reservation is available. Fails at the deadline, after which the write
    /// must not start.
    pub(super) async fn reserve_counters(&self) -> Result<(), Failure> {
        let (lifecycle, partition) =
            (self.coordinator.replica.lifecycle.clone(), self.route.partition);
        if lifecycle.incarnation_state().reservations.is_ready(partition) {
            return Ok(());
        }
        let mut ready =
            Box::pin(
                async move { lifecycle.incarnation_state().reservations.ready(partition).await },
            );
        match tokio::time::timeout_at(self.ctx.deadline, &mut ready).await {
            Ok(reserved) => reserved.map_err(Failure::from),
            Err(_) => {
                // Finish the reservation in the background for the next request.
                self.coordinator
                    .tasks
                    .spawn_in(self.route.scope(), async move { drop(ready.await) });
                let detail = "timed out waiting for the disk; the write was not started";
                Err(Failure::refused(ErrorCode::DeadlinePassed, detail))
            }
        }
    }

    /// Returns the acknowledgement level of the local copy. A hint is always fsynced. A record is
    /// if any fsync is required, since that needs no message.
    pub(super) fn local_ack(&self) -> AckLevel {
        if self.slot == ReplicaSlot::Owner && self.quorum.dw() == 0 {
            AckLevel::Written
        } else {
            AckLevel::Durable
        }
    }

    /// Returns the causal context of the local copy.
    pub(super) fn local_context(&self) -> Result<CausalContext, Failure> {
        match self.coordinator.replica.disk.causal_summary(&self.route.row) {
            Some(local) if self.slot == ReplicaSlot::Owner => Ok(local.part.context().clone()),
            _ => Ok(self
                .read_local_copy(|_| None)?
                .map_or_else(CausalContext::new, |local| local.state.context().clone())),
        }
    }

    /// Returns true if the local copy of the counter session that the change resumes may be
    /// outdated: it lacks the session, or other replicas may have collected it.
    pub(super) fn is_session_doubtful(&self, operation: &Operation) -> Result<bool, Failure> {
        let now_ms = self.coordinator.cluster.time.estimate_ms();
        let local = self.read_local_copy(|part| part.for_change(operation, None, 0))?;
        Ok(local.is_none_or(|local| !local.state.has_recent_sessions(operation, now_ms)))
    }

    /// Returns the GC watermark of the local copy. A hint has none.
    pub(super) fn local_watermark(&self) -> KeyWatermark {
        match self.slot {
            ReplicaSlot::Owner => KeyWatermark::for_row(&self.coordinator.replica, &self.route.row),
            ReplicaSlot::FallbackFor(_) => KeyWatermark::default(),
        }
    }

    /// Returns the local copy before the change. Reads the full record only if `from_causal_part`
    /// cannot build a state from its causal part.
    pub(super) fn read_local_copy(
        &self,
        from_causal_part: impl FnOnce(CausalPart) -> Option<CrdtState>,
    ) -> Result<Option<PriorCopy>, Failure> {
        let (coordinator, row) = (self.coordinator, &self.route.row);
        let copy = match self.slot {
            ReplicaSlot::Owner => replica::read_prior(&coordinator.replica, row, from_causal_part),
            ReplicaSlot::FallbackFor(owner) => coordinator
                .replica
                .hints
                .read(owner, row)
                .map(|local| local.record().map(PriorCopy::from)),
        };
        copy.map_err(Failure::from)
    }

    /// Returns as much of the local copy as this change needs.
    pub(super) fn read_for_change(&self, prior: &PriorRead) -> Result<Option<PriorCopy>, Failure> {
        self.read_local_copy(|part| match prior.others {
            Some(_) => None, // The other replicas' state must be joined with the full record.
            None => part.for_change(
                self.change.operation()?,
                prior.observed.as_ref(),
                self.ctx.operation,
            ),
        })
    }

    /// Applies the write locally. `local` must have been read in the same step, so that no other
    /// task can read the record between that read and this write.
    pub(super) fn apply_locally(
        &self,
        prior: PriorRead,
        local: Option<PriorCopy>,
    ) -> Result<LocalWrite, Failure> {
        self.check_preconditions()?;
        self.commit(self.prepare(prior, local, None)?)
    }

    /// Computes and checks the change. `counter` is the counter of its batch, if it has one.
    pub(super) fn prepare(
        &self,
        prior: PriorRead,
        local: Option<PriorCopy>,
        counter: Option<u64>,
    ) -> Result<PreparedWrite, Failure> {
        let (note, summary, bytes, state) = match local {
            None => (None, None, 0, CrdtState::unknown(self.route.kind)),
            Some(PriorCopy { note, state, summary, bytes }) => (note, Some(summary), bytes, state),
        };
        let time = &self.coordinator.cluster.time;
        let elements = state.unexpired_elements(time.estimate_ms());
        let mut before = RecordSize { bytes, siblings: state.siblings(), elements };
        let must_read = prior.others.is_none() && self.returns_corrupt_copy();
        let has_joined_others = prior.others.is_some();
        let local = match prior.others {
            Some(others) => {
                let joined = self.local_watermark().join(state, others)?;
                before.bytes = joined.state.encode().len();
                joined
            }
            None => WatermarkedState { state, watermark: self.local_watermark().current },
        };
        if must_read || !local.covers_events(&prior.required_context) {
            let detail =
                "the local record is corrupt; retrying with the state of the other replicas";
            return Err(Failure::refused(ErrorCode::StaleView, detail)); // The write is replanned.
        }
        let WatermarkedState { mut state, watermark } = local;
        self.check_session_quota(&state)?;
        // Only a key that expires as a whole loses its expired content in a change.
        let now_ms = match self.route.kind.expires_as_a_whole() {
            true => time.for_state(&state)?,
            false => time.estimate_ms(),
        };
        if prior.is_deadline_unverified
            && self.change.operation().is_some_and(Operation::resumes_session)
            && state.has_expired_content(now_ms)
        {
            // Continuing the session would discard its increments, which may have been extended.
            return Err(refusal_to_failure(ChangeError::SessionEnded));
        }
        let reissued = match self.change {
            PendingWrite::Restore { state, .. } => Some(self.reissue(state)?),
            _ => None,
        };
        let (restored, last_counter) = reissued.unzip();
        let (event, note) = self.next_event(
            counter.or(last_counter).map_or_else(|| self.take_counter(), Ok)?,
            note.as_ref().and_then(LocalNote::dot),
            &state,
            prior.observed.as_ref(),
        )?;
        // If the change is rejected after this point, its counter is simply never used.
        let observed = prior.observed.map(|observed| watermark.without_collected(observed, &state));
        // A retry must not set its TTL again, because a later write may have changed it.
        let repeats_ttl = matches!(self.change.expiry(), ExpiryRule::Set(_))
            && self.change.operation().is_some_and(|operation| state.has_counted(operation));
        let keeps_ttl = self.change.only_keeps_ttl() && state.has_value(now_ms);
        let expiry = if repeats_ttl || keeps_ttl { ExpiryRule::Keep } else { self.change.expiry() };
        let delta = || self.delta(&state, observed.as_ref(), event, expiry, now_ms);
        let mut delta = restored.map_or_else(delta, Ok)?;
        if self.route.kind.expires_as_a_whole() {
            self.check_deadline_plan(&state, &delta, has_joined_others, now_ms)?;
        }
        if let Some(expired_by_ms) = prior.removes_expired_by_ms {
            delta.join(state.removal_of_expired(expired_by_ms.min(now_ms), &event));
        }
        if let Some(folded) = self.fold(&state, before.bytes, &event, now_ms) {
            delta.join(folded);
        }
        // A batch only counts its rows.
        let returns_value = self.change.request().returning && counter.is_none();
        let value_before = returns_value.then(|| state.read(now_ms));
        state.join(delta.clone());
        assert_invariant!(
            state.covers(&delta),
            "the local copy contains the change that is replicated"
        );
        assert_invariant!(
            event.after < event.counter,
            "an event follows the previous one of its actor"
        );
        let returned = value_before.map(|before| build_returned(&before, &state, now_ms));
        if !matches!(self.change, PendingWrite::Restore { .. }) {
            self.check_limits(&before, &state, now_ms)?;
        }
        // A replica that has the change must also have everything the writer's session observed
        // before it. An expiry also covers the values that live siblings replaced, so those
        // siblings must be included. The first attempt of a retry may not have spread its TTL.
        let is_enough =
            delta.context().covers(&prior.after) && !self.change.is_expiry() && !repeats_ttl;
        Ok(PreparedWrite {
            state,
            watermark,
            delta,
            event,
            note,
            summary,
            returned,
            is_enough,
            has_joined_others,
        })
    }

    /// Queues a change that was prepared in the same step.
    pub(super) fn commit(&self, write: PreparedWrite) -> Result<LocalWrite, Failure> {
        let PreparedWrite { state, watermark, delta, event, returned, is_enough, .. } = write;
        let digest = self.coordinator.replica.changes.digest_of(&delta);
        let only_change = digest.filter(|_| is_enough && !write.has_joined_others);
        assert_invariant!(
            self.coordinator.replica.lifecycle.actor() == Some(event.actor),
            "an event is stored under the incarnation that has assigned it"
        );
        let on_disk = self.queue(&write.note, write.summary, &state, only_change)?;
        if self.slot == ReplicaSlot::Owner && only_change.is_none() {
            change_log::note_covered(&self.coordinator.replica, &self.route.row, digest);
        }
        let is_record = self.slot == ReplicaSlot::Owner && (!is_enough || delta == state);
        let encoded =
            is_record.then(|| self.coordinator.replica.disk.encode_stored(&self.route.row, &state));
        let delta = if is_enough { delta.into() } else { WatermarkedState { state, watermark } };
        let deltas = Deltas { encoded, ..Deltas::single(self.route.row.clone(), delta) };
        Ok(LocalWrite { event, deltas, on_disk, returned: returned.unwrap_or_default() })
    }

    /// Rechecks that the change may be applied here, as the state may have changed while waiting
    /// for counters.
    pub(super) fn check_preconditions(&self) -> Result<(), Failure> {
        // The client may have repeated the write elsewhere, and made further changes since.
        if self.coordinator.clock.now() >= self.ctx.deadline {
            let detail = "the deadline passed before the write could be started";
            return Err(Failure::refused(ErrorCode::DeadlinePassed, detail));
        }
        // Do not create an event for a partition that this node no longer owns.
        fence::check_local_plan(
            &self.coordinator.cluster,
            self.route.partition,
            self.route.epoch(),
        )?;
        self.coordinator.replica.buckets.active(self.route.bucket)?; // Nor for a dropped bucket.
        // If only other replicas stored the event, this node's next event after a clean shutdown
        // could cover and thereby erase it.
        self.coordinator
            .replica
            .disk_space
            .check_change_allowed(self.change.is_allowed_on_full_disk())
    }

    /// Checks the user's quota for the sessions that this change would add to a nearly full
    /// counter.
    fn check_session_quota(&self, state: &CrdtState) -> Result<(), Failure> {
        let Some(operation) = self.change.operation() else { return Ok(()) };
        let user = self.change.request().user;
        let reserved_sessions = state.reserved_sessions_needed(operation);
        if reserved_sessions == 0
            || user == 0
            || self.coordinator.session_quotas.take(user, &self.route.row, reserved_sessions)
        {
            return Ok(());
        }
        let detail = format!(
            "the counter has more than {SESSIONS_FREE} sessions and numbered increments, beyond \
             which each user may start at most {SESSIONS_PER_USER}; increment without a sequence \
             number"
        );
        Err(Failure::refused(ErrorCode::TooManySessions, detail))
    }

    /// Takes the next counter. Fails if other writes have used all 65,536 since the reservation.
    pub(super) fn take_counter(&self) -> Result<u64, Failure> {
        let incarnation = self.coordinator.replica.lifecycle.incarnation_state();
        incarnation.reservations.take(self.route.partition).ok_or_else(replica::overloaded)
    }

    /// Gives a restored state new dots. Returns its delta and the last of the counters that it
    /// takes, which are consecutive because no other task can take one in between.
    fn reissue(&self, source: &CrdtState) -> Result<(CrdtState, u64), Failure> {
        let actor = self.coordinator.replica.lifecycle.actor_state(self.route.partition).actor;
        let (delta, last) = source.reissued(actor, self.take_counter()?);
        while self.take_counter()? < last {}
        Ok((delta, last))
    }

    /// Returns the event for the change and the dot note to store with it.
    ///
    /// If the dot is already known, the data directory was rolled back within its incarnation. A
    /// replica that has seen the first use of a dot would silently drop the second, so the node
    /// starts a new incarnation.
    fn next_event(
        &self,
        counter: u64,
        note: Option<&DotNote>,
        state: &CrdtState,
        observed: Option<&CausalContext>,
    ) -> Result<(DotEvent, DotNote), Failure> {
        let (coordinator, partition) = (self.coordinator, self.route.partition);
        let (mut event, note) =
            coordinator.replica.lifecycle.actor_state(partition).event(note, counter);
        if mutation::is_on(Mutation::ExtendFromRecord) {
            let own_intervals =
                state.context().iter().filter(|interval| interval.actor == event.actor);
            event.after = own_intervals.last().map_or(0, |interval| interval.hi);
        }
        let contains_dot = |context: &CausalContext| context.contains(&event.dot());
        let is_known_here = contains_dot(state.context())
            || watermarks::is_fenced(&coordinator.replica, &self.route.row, &event.dot());
        if !is_known_here && !observed.is_some_and(contains_dot) {
            return Ok((event, note));
        }
        let reason = format!("dot {} was already assigned", event.dot());
        // This leaves the critical section, so a write to another key may renew the incarnation
        // first.
        Scope::Node.run(|| match coordinator.replica.lifecycle.actor() == Some(event.actor) {
            true => startup::start_new_incarnation(&coordinator.replica, &reason).map(drop),
            false => Ok(()),
        })?;
        Err(match is_known_here {
            // The write is replanned under the new incarnation.
            true => Failure::refused(ErrorCode::StaleView, reason),
            false => Failure::refused(
                ErrorCode::ContextMalformed,
                format!(
                    "the context contains a change that {} has not made, because it was issued \
                     before data was restored. Read the key again and write with the new context",
                    coordinator.cluster.id
                ),
            ),
        })
    }

    /// Returns the delta for the change, to be joined locally and on every other owner.
    fn delta(
        &self,
        state: &CrdtState,
        observed: Option<&CausalContext>,
        event: DotEvent,
        expiry: ExpiryRule,
        wall_ms: u64,
    ) -> Result<CrdtState, Failure> {
        if let PendingWrite::Expiry { expired_by_ms, .. } = self.change {
            let nothing = || Failure::refused(ErrorCode::NothingToDelete, "no value has expired");
            return match mutation::is_on(Mutation::ExpireAll) && state.kind() == Kind::Register {
                true => Ok(CrdtState::delete(state.context(), event)),
                false => state.expire(*expired_by_ms, &event).ok_or_else(nothing),
            };
        }
        let at = self.coordinator.cluster.time.stamp();
        let stamp = WriteStamp { event, at, wall_ms, operation: self.ctx.operation };
        let operation = self.change.operation().expect("a restore brings its own delta");
        mutation::wrong_delta(state, operation, observed, &stamp)
            .unwrap_or_else(|| state.change_with_expiry(operation, observed, &stamp, expiry))
            .map_err(refusal_to_failure)
    }

    /// Returns the content with which this write makes a large record forget old operation IDs.
    ///
    /// An ID is kept until the record provably has every retry that an owner has received. While an
    /// owner is unreachable, the record therefore grows, at most to [`STATE_BYTES_MAX`].
    fn fold(
        &self,
        state: &CrdtState,
        bytes: usize,
        event: &DotEvent,
        now_ms: u64,
    ) -> Option<CrdtState> {
        if bytes < FOLD_BYTES_MIN
            || !matches!(state.kind(), Kind::Counter | Kind::Map)
            || self.change.only_removes()
            || self.coordinator.cluster.time.may_have_stepped()
        {
            return None;
        }
        state.fold(event, now_ms, now_ms)?; // A proof starts polls, so it must be of use.
        let (replica, all) = (&self.coordinator.replica, self.quorum.read_of_all());
        let age = provable_age(replica, &self.route, Rows::One, &all, FOLD_STALENESS)?;
        state.fold(event, now_ms.saturating_sub(age.as_millis().try_into().ok()?), now_ms)
    }

    fn check_limits(
        &self,
        before: &RecordSize,
        after: &CrdtState,
        now_ms: u64,
    ) -> Result<(), Failure> {
        if after.siblings() > SIBLINGS_MAX.max(before.siblings) {
            let detail = format!(
                "the key has {} siblings (limit {SIBLINGS_MAX}) and the context does not replace \
                 enough of them; read the key and put with the returned context",
                before.siblings
            );
            return Err(Failure::refused(ErrorCode::TooManySiblings, detail));
        }
        let definition = self.route.definition();
        let elements_max = definition.properties.elements_max();
        let elements = after.unexpired_elements(now_ms);
        if elements > elements_max.max(before.elements) {
            let detail = format!(
                "the value would have {} elements, but bucket `{}` allows at most {elements_max}; \
                 remove some or spread them over several keys",
                elements, definition.name
            );
            return Err(Failure::refused(ErrorCode::TooManyElements, detail));
        }
        check_size(after, before.bytes, self.change)
    }

    /// Queues the local copy for disk. All subsequent reads see it.
    fn queue(
        &self,
        note: &DotNote,
        summary: Option<RecordSummary>,
        state: &CrdtState,
        delta: Option<Digest>,
    ) -> Result<CommitTicket, Failure> {
        let (coordinator, row) = (self.coordinator, &self.route.row);
        match self.slot {
            ReplicaSlot::Owner => {
                let ack = self.local_ack();
                assert_invariant!(
                    fence::stores_bucket(
                        &coordinator.replica.buckets,
                        self.route.partition,
                        self.route.bucket
                    ),
                    "a node never creates a record in a partition that it does not own"
                );
                Ok(replica::store(
                    &coordinator.replica,
                    row,
                    Some(&LocalNote::Dot(*note)),
                    summary,
                    state,
                    delta,
                    ack,
                ))
            }
            ReplicaSlot::FallbackFor(owner) => {
                let commit = coordinator.replica.hints.put(
                    owner,
                    row,
                    Some(&LocalNote::Dot(*note)),
                    state,
                )?;
                commit.ok_or_else(|| replica::hints_full(&coordinator.cluster, owner))
            }
        }
    }
}

/// Builds the result for a client that requested the value after the write.
fn build_returned(before: &ReadValue, state: &CrdtState, now_ms: u64) -> ReturnedValue {
    let after = &state.read(now_ms);
    let count = |elements| u32::try_from(elements).expect("a state is smaller than 4 GiB");
    ReturnedValue {
        added: count(after.elements_not_in(before)),
        removed: count(before.elements_not_in(after)),
        expires_ms: state.expires_ms(now_ms),
        reading: after.encode().into(),
    }
}

/// Checks that the state after a change is small enough to replicate. A state that is already too
/// large, after a network partition healed, may shrink or stay the same size.
fn check_size(
    after: &CrdtState,
    bytes_before: usize,
    change: &PendingWrite,
) -> Result<(), Failure> {
    if bytes_before + change.bytes() + METADATA_BYTES <= STATE_BYTES_MAX {
        return Ok(()); // Common case; avoids encoding the state.
    }
    let bytes = after.encode().len();
    if bytes <= STATE_BYTES_MAX.max(bytes_before + EVENT_BYTES) {
        return Ok(());
    }
    let detail = format!(
        "the key would hold {bytes} bytes in total (limit {STATE_BYTES_MAX}); remove some data, \
         replace siblings (read the key and put with the returned context), or spread the data \
         over several keys"
    );
    Err(Failure::refused(ErrorCode::ValueTooLarge, detail))
}

/// Upper bound on the metadata that a change adds besides its operation: the dots of 1,000
/// elements.
const METADATA_BYTES: usize = 64 << 10;

/// Upper bound on the bytes that one event adds to a key's context.
const EVENT_BYTES: usize = 64;

/// Converts a data type's rejection of a change into a request failure.
fn refusal_to_failure(refusal: ChangeError) -> Failure {
    let code = match refusal {
        ChangeError::WrongKind { .. } => ErrorCode::WrongKind,
        ChangeError::TooManyElements { .. } | ChangeError::TooManyFields { .. } => {
            ErrorCode::TooManyElements
        }
        ChangeError::TooManySessions { .. } => ErrorCode::TooManySessions,
        ChangeError::SessionEnded => ErrorCode::CounterSessionEnded,
        ChangeError::CounterOverflow => ErrorCode::CounterOverflow,
        ChangeError::OperationIdReused => ErrorCode::OperationIdReused,
        ChangeError::TooDeep { .. }
        | ChangeError::NameTooLong { .. }
        | ChangeError::FieldTwice
        | ChangeError::EmptyOperation => ErrorCode::BadOperation,
    };
    Failure::refused(code, refusal.to_string())
}
