//! Linearizable reads of strong keys from a majority of the owners.
//!
//! Usually the owners store the same record and confirm this by its hash, so they neither read nor
//! transfer a value. Otherwise a change is in progress, and the newest record is written back to a
//! majority before it is returned. If the owners reject the write-back because they have promised a
//! higher ballot, the proposer completes the unfinished round.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use atoll_paxos::{
    Acceptor, Ballot, HorizonVotes, PaxosRead, ReadStep, RegisterRecord, Stamped as _,
};
use atoll_ring::{NodeId, OwnerList};
use atoll_transport::BoxFuture;
use atoll_wire::{
    AckLevel, ConsensusResult, ErrorCode, Failure, FetchRequest, GetRequest, ReadRepairMode,
    ReadResponse, ReplicaOutcome, ReplicateRequest, Request, TraceEvent,
};
use bytes::Bytes;
use futures_util::StreamExt as _;
use tokio::time::{Instant, timeout_at};

use super::{
    ReplicaReports, StrongCoordinator, expiry, intents, proposer, reject_quorum_options,
    votes::{self, OwnerVote, Preemption},
    write,
};
use crate::{
    catalog::{fence, route::KeyRoute},
    cluster::{
        call::{CallFailure, Policy},
        restart_fence::FenceMark,
    },
    flow::Backoff,
    mutation::{self, Mutation},
    replica::{
        LocalReplica,
        strong::{horizon, owner},
    },
    request::{
        READ_RESPONSE_TIMEOUT_MAX, RESPONSE_TIMEOUT_DIVISOR, RequestContext, in_flight::InFlight,
    },
    storage::strong_state::StrongState,
};

/// The number of read attempts after which the read forces a new Paxos round.
const MAX_PLAIN_READ_ATTEMPTS: u32 = 2;

/// The number of write-backs to witnesses. A proposer on another node learns a witness's promise in
/// one round, and exceeds it in the next.
const MAX_REPLICATION_ATTEMPTS: u32 = 3;

/// The number of rounds that a read starts to delete an expired value. If the value remains, for
/// example because a running transaction has locked it, the read returns it.
const MAX_EXPIRY_ROUNDS: u32 = 2;

/// The initial and maximum delay before another attempt.
const RETRY_DELAY: Duration = Duration::from_millis(4);
const RETRY_DELAY_MAX: Duration = Duration::from_millis(128);

/// Reads a strong key.
pub(crate) async fn get(
    strong: &Arc<StrongCoordinator>,
    get: GetRequest,
    ctx: RequestContext,
) -> Result<ReadResponse, Failure> {
    reject_quorum_options(&get.quorum)?;
    Ok(get_with_record(strong, get.key, ctx).await?.0)
}

/// Reads a strong key, and also returns the record from which the response was built.
pub(crate) async fn get_with_record(
    strong: &Arc<StrongCoordinator>,
    key: Bytes,
    ctx: RequestContext,
) -> Result<(ReadResponse, StrongState), Failure> {
    let (started_at, mut round_trips) = (strong.clock.now(), 0);
    let mut expiry_rounds = 0;
    loop {
        let (read, stored) = read_newest(strong, key.clone(), ctx, started_at).await?;
        round_trips += read.round_trips;
        let record = stored.clone();
        let header = record.header();
        let (record, previous_revision) = match header.has_intent {
            false => (record, header.before),
            true => match intents::read_through_intent(strong, &read.route, record, ctx).await? {
                Some(record) => {
                    let previous_revision = record.header().before;
                    (record, previous_revision)
                }
                None => continue,
            },
        };
        if expiry_rounds < MAX_EXPIRY_ROUNDS
            && expiry::is_due(&strong.cluster, &record)
            && !expiry::is_postponed(&strong.cluster, &read.route.key)
        {
            expiry_rounds += 1;
            Box::pin(expiry::commit(strong, &read.route, &stored, ctx)).await;
            continue;
        }
        strong.request_stats.count_read();
        return Ok((read.into_response(&record, previous_revision, round_trips), record));
    }
}

/// Returns the record that the owners of a strong key have agreed on, even if a transaction has
/// locked it.
pub(super) async fn agreed_record(
    strong: &Arc<StrongCoordinator>,
    key: Bytes,
    ctx: RequestContext,
) -> Result<StrongState, Failure> {
    let scope = strong.cluster.scope_of(ctx.bucket, &key);
    let (_, record) = scope.wrap(read_newest(strong, key, ctx, strong.clock.now())).await?;
    Ok(record)
}

/// Reads a key if it still has the intent of transaction `id`, which must not change its value.
pub(super) async fn get_if_locked(
    strong: &Arc<StrongCoordinator>,
    key: Bytes,
    id: u128,
    ctx: RequestContext,
) -> Result<Option<ReadResponse>, Failure> {
    let (read, state) = read_newest(strong, key, ctx, strong.clock.now()).await?;
    let record = state.record()?;
    let is_locked = record.intent().is_some_and(|intent| intent.id == id);
    let round_trips = read.round_trips;
    Ok(is_locked.then(|| read.into_response(&state, record.before, round_trips)))
}

/// Writes the agreed record of a key back until one owner in each list of `witnesses` stores it.
pub(super) async fn replicate(
    strong: &Arc<StrongCoordinator>,
    key: &Bytes,
    witnesses: impl Fn(&KeyRoute, &RegisterRecord) -> Vec<OwnerList>,
    ctx: RequestContext,
) -> Result<(), Failure> {
    for _ in 0..MAX_REPLICATION_ATTEMPTS {
        let (mut read, record) = read_newest(strong, key.clone(), ctx, strong.clock.now()).await?;
        let mut missing = witnesses(&read.route, &record.record()?);
        missing.retain(|list| !list.iter().any(|owner| read.tally.holds(*owner)));
        if !missing.is_empty() {
            read.write_back(&record);
        }
        while !missing.is_empty()
            && let Ok(Some((owner, vote))) = timeout_at(ctx.deadline, read.responses.next()).await
        {
            missing.retain(|list| !(list.contains(&owner) && matches!(vote, OwnerVote::Accepted)));
        }
        if missing.is_empty() {
            return Ok(());
        }
        // The witnesses may have promised a higher ballot.
        force_new_round(strong, &read.route, ctx).await;
    }
    let detail = "the decision of a transaction across buckets must reach a second datacenter, \
                  but none of its owners there responded";
    Err(Failure::refused(ErrorCode::NoOwnerReachable, detail))
}

/// Retries the read until a majority stores the same record.
async fn read_newest(
    strong: &Arc<StrongCoordinator>,
    key: Bytes,
    ctx: RequestContext,
    started_at: Instant,
) -> Result<(MajorityRead<'_>, StrongState), Failure> {
    let (mut round_trips, mut backoff) = (0, Backoff::default());
    for attempt in 1.. {
        let route = strong.route(ctx.bucket, key.clone())?;
        let mut read = MajorityRead::start(strong, route, ctx, started_at, attempt);
        let record = read.run().await?;
        round_trips += read.round_trips;
        if let Some(record) = record {
            read.round_trips = round_trips;
            if read.saw_copy {
                // A new ballot replaces the copy, so that later reads need one round trip again.
                proposer::complete_unfinished_round(strong, ctx.bucket, key, Ballot::NONE);
            }
            return Ok((read, record));
        }
        if attempt >= MAX_PLAIN_READ_ATTEMPTS || read.saw_obsolete {
            force_new_round(strong, &read.route, ctx).await;
        }
        let delay = backoff.next_delay(RETRY_DELAY, RETRY_DELAY_MAX);
        if strong.clock.now() + delay >= ctx.deadline {
            break;
        }
        tokio::time::sleep(delay).await;
    }
    let detail = "read timed out: the key kept changing, or an unfinished write to it could not be \
                  completed";
    Err(Failure::refused(ErrorCode::DeadlinePassed, detail))
}

/// Makes an owner run a new round based on the newest record, which the owners no longer accept
/// under its current ballot.
pub(super) async fn force_new_round(
    strong: &Arc<StrongCoordinator>,
    route: &KeyRoute,
    ctx: RequestContext,
) {
    if proposer::check_can_propose(&strong.replica, route).is_ok() {
        // A full disk may have no room for the newest record.
        let decision = proposer::decide(strong, route, None, ctx).await;
        if !decision.is_err_and(|failure| write::should_try_next_owner(&failure, false)) {
            return;
        }
    }
    let (cluster, owners) =
        (&strong.cluster, write::proposer_candidates(&strong.replica, route, 1));
    for owner in owners.into_iter().filter(|owner| *owner != cluster.id) {
        // The owner serves this request with `get_after_round`.
        let (key, repair) = (route.key.clone(), ReadRepairMode::Blocking);
        let get = GetRequest { key, repair, ..GetRequest::default() };
        tokio::select! { biased;
            answer = cluster.call(owner, get, route.terms(Policy::REQUEST, ctx)) => match answer {
                Err(CallFailure::Unreachable(_)) => {}
                Err(CallFailure::Refused(failure))
                    if write::should_try_next_owner(&failure, true) => {}
                _ => return,
            },
            () = write::until_silent(cluster, owner, write::FIRST_PASS_PROBE_MAX, ctx) => {}
        }
    }
}

/// Runs a round and then reads the key, for a node that cannot propose. A plain read would start no
/// round if the majority that is nearest to this owner already agrees.
pub(crate) async fn get_after_round(
    strong: Arc<StrongCoordinator>,
    request: GetRequest,
    ctx: RequestContext,
) -> Result<ReadResponse, Failure> {
    let route = strong.route(ctx.bucket, request.key.clone())?;
    proposer::check_can_propose(&strong.replica, &route)?;
    proposer::decide(&strong, &route, None, ctx).await?;
    get(&strong, request, ctx).await
}

/// One attempt to read from a majority.
struct MajorityRead<'a> {
    strong: &'a Arc<StrongCoordinator>,
    route: KeyRoute,
    ctx: RequestContext,
    reports: ReplicaReports,
    tally: PaxosRead<StrongState>,
    horizons: HorizonVotes<StrongState>,
    local: Option<StrongState>,
    responses: InFlight<(NodeId, OwnerVote)>,
    /// Owners that have not been queried yet, best first.
    remaining_owners: VecDeque<NodeId>,
    round_trips: u8,
    fence: FenceMark,
    preemption: Preemption,
    /// True if an owner stored the record only as a recovery copy.
    saw_copy: bool,
    /// True if some owners have collected the key and another still has a record of it.
    saw_obsolete: bool,
}

impl<'a> MajorityRead<'a> {
    /// Starts the read by querying as many owners as are needed.
    fn start(
        strong: &'a Arc<StrongCoordinator>,
        route: KeyRoute,
        ctx: RequestContext,
        started_at: Instant,
        attempt: u32,
    ) -> Self {
        let owners = route.owners(route.bucket_n());
        let mut order = owners.all();
        let rank = |owner: &NodeId| strong.cluster.failure_detector.rank(*owner);
        order.sort_by_key(|owner| (*owner != strong.cluster.id, rank(owner)));
        let needed = match owners.sets().len() {
            1 => order.len() / 2 + 1,
            _ => order.len(),
        };
        let mut read = MajorityRead {
            strong,
            ctx,
            reports: ReplicaReports::new(&route, started_at),
            tally: PaxosRead::new(owners, StrongState::empty()),
            horizons: HorizonVotes::default(),
            local: None,
            responses: InFlight::new(),
            remaining_owners: order.into(),
            round_trips: 1,
            fence: strong.cluster.restart_fence.mark(),
            preemption: Preemption::new(attempt),
            saw_copy: false,
            saw_obsolete: false,
            route,
        };
        for _ in 0..needed {
            read.query_next();
        }
        read
    }

    /// Queries one more owner. Returns false if none is left.
    fn query_next(&mut self) -> bool {
        let Some(owner) = self.remaining_owners.pop_front() else { return false };
        self.reports.update(owner, ReplicaOutcome::Pending, self.strong.clock.now());
        let response =
            if owner == self.strong.cluster.id { self.query_local() } else { self.fetch(owner) };
        self.responses.push(response);
        true
    }

    /// Reads the local record. Its vote counts once it is synced to disk.
    fn query_local(&mut self) -> BoxFuture<(NodeId, OwnerVote)> {
        let (replica, row, ctx) = (&self.strong.replica, &self.route.row, self.ctx);
        match replica.disk.try_step(|| owner::load_for_voting(replica, row).ok()) {
            Ok(local) => {
                let local = local.map(|(_, local)| local);
                self.local = local.as_ref().map(|local| local.record().clone());
                Box::pin(local_vote(replica, row, local, ctx))
            }
            // The other owners are queried meanwhile, without a digest.
            Err(cold) => {
                let (replica, row) = (replica.clone(), row.clone());
                Box::pin(async move {
                    let load = || owner::load_for_voting(&replica, &row).ok();
                    match replica.disk.resume_step(cold, ctx.deadline, load).await {
                        Ok(local) => {
                            local_vote(&replica, &row, local.map(|(_, local)| local), ctx).await
                        }
                        Err(_) => (replica.cluster.id, OwnerVote::Refused(ReplicaOutcome::Silent)),
                    }
                })
            }
        }
    }

    fn fetch(&self, owner: NodeId) -> BoxFuture<(NodeId, OwnerVote)> {
        let local_digest = self.local.as_ref().map(|local| local.0.digest().0);
        let fetch = FetchRequest::durable(self.route.key.clone(), local_digest);
        self.strong.traces.record_with_peer(self.ctx, TraceEvent::Sent, owner);
        votes::request_vote(self.strong, owner, &self.route, Request::Fetch(fetch), self.ctx)
    }

    /// Returns the record that a majority stores, or `None` if the read must be retried.
    async fn run(&mut self) -> Result<Option<StrongState>, Failure> {
        let remaining = self.ctx.deadline.saturating_duration_since(self.strong.clock.now());
        let hedge_delay = self.strong.hedge.on_read().unwrap_or(READ_RESPONSE_TIMEOUT_MAX);
        // A distant owner is late only after more than a round trip.
        let detector = &self.strong.cluster.failure_detector;
        let pending =
            self.reports.entries.iter().filter(|entry| entry.outcome == ReplicaOutcome::Pending);
        let hedge_delay = pending
            .map(|entry| (detector.round_trip(NodeId(entry.node)) * 3 / 2).min(remaining / 2))
            .fold(hedge_delay.min(remaining / RESPONSE_TIMEOUT_DIVISOR), Duration::max);
        let mut hedge_at = self.strong.clock.now() + hedge_delay;
        loop {
            if self.responses.is_empty() && !self.query_next() {
                return Err(self.quorum_failure(ErrorCode::ReadQuorumNotMet));
            }
            let limit = self.preemption.limit(self.ctx.deadline);
            let next = tokio::select! { biased;
                Some(answered) = self.responses.next() => answered,
                () = tokio::time::sleep_until(limit.min(hedge_at)) => {
                    if hedge_at < limit {
                        if !self.remaining_owners.is_empty() {
                            self.strong.traces.record(self.ctx, TraceEvent::Hedged);
                        }
                        while self.query_next() {}
                        hedge_at = self.ctx.deadline;
                        continue;
                    } else if limit < self.ctx.deadline {
                        votes::suspect_awaited(&self.strong.cluster, &self.reports);
                        return Ok(None);
                    }
                    return Err(self.quorum_failure(ErrorCode::DeadlinePassed));
                }
            };
            let cluster = &self.strong.cluster;
            if self.route.is_stale(cluster) || cluster.restart_fence.has_changed_since(self.fence) {
                return Ok(None);
            }
            match self.count_vote(next) {
                ReadStep::Wait => {}
                ReadStep::Return(record) if owner::is_absent(&record) => {
                    return Ok(Some(self.collected_record()));
                }
                ReadStep::Return(record) => return Ok(Some(record)),
                ReadStep::WriteBack(record)
                    if !owner::is_absent(&record) && self.horizons.newest().is_none() =>
                {
                    // Unless both states read the same, a round must decide between them.
                    self.saw_obsolete = record.revision() > 0 || !record.is_collectable();
                    return Ok((!self.saw_obsolete).then(|| self.collected_record()));
                }
                ReadStep::Retry => return self.retry_or_fail(),
                ReadStep::WriteBack(record) if mutation::is_on(Mutation::ReadUnfinished) => {
                    return Ok(Some(record));
                }
                ReadStep::WriteBack(record) => self.write_back(&record),
            }
        }
    }

    /// Returns the state of a key that has no record.
    fn collected_record(&self) -> StrongState {
        StrongState::from_record(&RegisterRecord::collected(self.horizons.highest_horizon()))
    }

    fn count_vote(&mut self, (owner, vote): (NodeId, OwnerVote)) -> ReadStep<StrongState> {
        self.reports.update(owner, vote.outcome(ReplicaOutcome::Current), self.strong.clock.now());
        self.preemption.observe(&self.strong.cluster, &vote, &self.reports);
        match &vote {
            OwnerVote::Promised(sent, horizon) | OwnerVote::Copied(sent, horizon) => {
                let Some(record) = sent.as_ref().or(self.local.as_ref()) else {
                    return self.tally.refused(owner); // Unexpected: no local digest was sent.
                };
                let (paxos, is_copy) =
                    (&self.strong.replica.paxos, matches!(vote, OwnerVote::Copied(..)));
                self.horizons.add(record, *horizon);
                // The client's next write must start above the horizon.
                paxos.observe_step(horizon.step);
                if is_copy || sent.is_some() {
                    paxos.observe_step_of(&self.route.row, record.stamp().step);
                }
                self.saw_copy |= is_copy;
                match is_copy {
                    true => self.tally.on_copy(owner, record),
                    false => self.tally.on_record(owner, record),
                }
            }
            OwnerVote::Accepted => self.tally.accepted(owner),
            OwnerVote::Preempted | OwnerVote::Refused(_) => {
                self.query_next();
                self.tally.refused(owner)
            }
        }
    }

    /// Writes the newest record back to all owners that do not have it.
    fn write_back(&mut self, record: &StrongState) {
        self.round_trips += 1;
        self.remaining_owners.clear();
        self.responses.clear();
        let state = Bytes::from(record.0.encode());
        for owner in self.route.owners(self.route.bucket_n()).all() {
            if self.tally.holds(owner) {
                continue;
            }
            self.reports.update(owner, ReplicaOutcome::Behind, self.strong.clock.now());
            let vote = if owner == self.strong.cluster.id {
                self.accept_locally(record)
            } else if self.strong.cluster.failure_detector.is_down(owner) {
                // Waiting for it would use up the time for the next attempt.
                Box::pin(async move { (owner, OwnerVote::Refused(ReplicaOutcome::Down)) })
            } else {
                let accept = ReplicateRequest::durable(self.route.key.clone(), state.clone());
                votes::request_vote(
                    self.strong,
                    owner,
                    &self.route,
                    Request::Replicate(accept),
                    self.ctx,
                )
            };
            self.responses.push(vote);
        }
    }

    fn accept_locally(&self, record: &StrongState) -> BoxFuture<(NodeId, OwnerVote)> {
        let (replica, row, record) =
            (self.strong.replica.clone(), self.route.row.clone(), record.clone());
        let (me, route) = (replica.cluster.id, self.route.clone());
        let accepting = self.strong.replica.disk.start_step(self.ctx.deadline, move || {
            let accepted =
                fence::check_local_plan(&replica.cluster, route.partition, route.epoch()).and_then(
                    |()| owner::accept(&replica, &row, record.0.clone().into(), AckLevel::Durable),
                );
            (accepted, owner::may_vote(&replica, &row))
        });
        Box::pin(async move {
            let Ok((accepted, may_vote)) = accepting.await else {
                return (me, OwnerVote::Refused(ReplicaOutcome::Silent));
            };
            let is_durable = match accepted {
                Ok(owner::AcceptOutcome::Accepted(ticket)) => ticket.done().await.is_ok(),
                Ok(owner::AcceptOutcome::Outbid(_)) => return (me, OwnerVote::Preempted),
                Err(_) => false,
            };
            let vote = if is_durable && may_vote {
                OwnerVote::Accepted
            } else {
                OwnerVote::Refused(ReplicaOutcome::Refused)
            };
            (me, vote)
        })
    }

    /// Handles an attempt that missed its majority. A retry is pointless if the only cause is
    /// unavailable owners.
    fn retry_or_fail(&self) -> Result<Option<StrongState>, Failure> {
        let is_refused =
            |outcome| matches!(outcome, ReplicaOutcome::Refused | ReplicaOutcome::Behind);
        match self.reports.entries.iter().any(|entry| is_refused(entry.outcome)) {
            true => Ok(None),
            false => Err(self.quorum_failure(ErrorCode::ReadQuorumNotMet)),
        }
    }

    fn quorum_failure(&self, code: ErrorCode) -> Failure {
        let owners = self.reports.entries.len();
        let damaged =
            self.reports.entries.iter().filter(|entry| entry.outcome == ReplicaOutcome::Corrupt);
        if 2 * damaged.count() > owners {
            let detail = format!(
                "the key is corrupt on a majority of its {owners} replicas. It will be repaired if \
                 one replica is intact; otherwise run `atoll repair run {} --accept-loss` to \
                 accept the data that remains",
                self.route.partition.0
            );
            return Failure::refused(ErrorCode::Corrupt, detail);
        }
        let detail = format!(
            "a read of a strong key needs a majority of its {owners} owners, but too few responded \
             ({})",
            self.reports.describe_failures()
        );
        Failure::refused(code, detail)
    }

    fn into_response(self, record: &StrongState, before: u64, round_trips: u8) -> ReadResponse {
        let (ballot, revision) = (record.stamp().ballot, record.revision());
        let before = Some(before);
        let consensus =
            ConsensusResult { revision, previous_revision: before, sum: None, ballot, round_trips };
        let mut receipt =
            proposer::receipt(&self.strong.cluster, &self.route, self.reports, consensus);
        receipt.durable_needed = 0;
        ReadResponse {
            context: self.strong.replica.paxos.seal(&self.strong.cluster),
            receipt,
            expires_ms: None,
            reading: record.0.read(0).encode().into(),
        }
    }
}

/// Returns the vote of the local owner, whose state was read in the current step. `None` means that
/// it may not vote.
fn local_vote(
    replica: &LocalReplica,
    row: &Bytes,
    local: Option<Acceptor<StrongState>>,
    ctx: RequestContext,
) -> impl Future<Output = (NodeId, OwnerVote)> + use<> {
    replica.traces.record(ctx, TraceEvent::LocalRead);
    let (me, synced) = (replica.cluster.id, replica.disk.record_synced(row));
    let horizon = horizon::for_row(replica, row);
    let is_damaged = local.is_none() && replica.trust.is_quarantined(row);
    async move {
        let vote = match (local, synced.done().await) {
            (Some(local), Ok(())) if local.is_copy() => {
                OwnerVote::Copied(Some(local.record().clone()), horizon)
            }
            (Some(local), Ok(())) => OwnerVote::Promised(Some(local.record().clone()), horizon),
            (None, _) if is_damaged => OwnerVote::Refused(ReplicaOutcome::Corrupt),
            (Some(_) | None, _) => OwnerVote::Refused(ReplicaOutcome::Unverified),
        };
        (me, vote)
    }
}
