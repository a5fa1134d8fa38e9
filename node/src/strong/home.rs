//! The home of a key: the owner that changes it.
//!
//! It has one round per key under way. What comes meanwhile goes together into the next one: a hundred clients of one key cost as much as
//! a few. Whoever was home before goes on without asking anybody, and a round is one trip to the owners; otherwise it asks for promises first.
//!
//! ```text
//!   waiting ─▶ [ plan ─(prepare)─▶ turn: next record ─▶ accept, at a majority ] ─▶ answered
//!                 ▲                                         │
//!                 └──────── somebody else was promised more ┘   a longer pause each time
//! ```
//!
//! A round that is begun again does nothing twice: what it was to do is known by its ids, to the record and to the home.

use std::{sync::Arc, time::Duration};

use atoll_paxos::{
    Acceptor, Ballot, Home, Majority, Outcome as Came, Plan, Promises, Request as Wish,
    Unanswerable, Verdict,
};
use atoll_ring::{Epoch, NodeId};
use atoll_transport::Boxed;
use atoll_wire::{
    Agreement, BucketId, Deed, Doubt, Effect, ErrorCode, Failure, Fetch, Outcome, Receipt,
    Replicate, Reply, Request,
};
use bytes::Bytes;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use tokio::{sync::oneshot, time::Instant};

use super::{Reports, Strong, homes::Waiting};
use crate::{
    cluster::{Cluster, restart_fence::FenceMark},
    mutation::{self, Mutation},
    replica::{
        LocalReplica, fence,
        place::Place,
        strong::{Kept, owner, revision_floor},
    },
    request::{Due, HOP_LIMIT, trace::Traced},
    storage::{commit::Ticket, summary::Summary},
};

/// The first pause of a home whose ballot was refused, and the longest.
const PAUSE: Duration = Duration::from_millis(2);
const PAUSE_MAX: Duration = Duration::from_millis(250);

/// How much later a request says itself that its time is over.
const GRACE: Duration = Duration::from_millis(20);

/// What was decided.
#[derive(Clone)]
pub(super) struct Decided {
    /// None: there was nothing to be done.
    pub(super) came: Option<Result<Came, Unanswerable>>,
    /// The request had left this node before, in a round that came to nothing.
    pub(super) was_sent: bool,
    pub(super) receipt: Receipt,
}

/// A key by its name.
#[derive(Clone)]
struct Name {
    bucket: BucketId,
    key: Bytes,
    row: Bytes,
}

/// Does what somebody wants of a key that this node owns, in the next round.
///
/// # Errors
/// Whatever stands in the way; its effect is [`Effect::NotApplied`] only if nothing was sent to anybody.
pub(super) async fn decide(
    strong: &Arc<Strong>,
    place: &Place,
    wish: Option<Wish>,
    due: Due,
) -> Result<Decided, Failure> {
    let name = Name { bucket: place.bucket, key: place.key.clone(), row: place.row.clone() };
    let (answer, answered) = oneshot::channel();
    if strong.homes.enter(&name.row, Waiting { wish, due, answer }) {
        strong.tasks.spawn_in(place.scope(), work(strong.clone(), name));
    }
    // a round may last longer than this request has time; if not, it knows better whether anything was sent
    match tokio::time::timeout_at(due.deadline + GRACE, answered).await {
        Ok(answer) => {
            answer.unwrap_or_else(|_| Err(unknown(ErrorCode::Stopping, "the node is stopping")))
        }
        Err(_) => Err(unknown(ErrorCode::DeadlinePassed, "the owners have not agreed in time")),
    }
}

/// Ends whatever was begun with a key, if this node may: an owner has promised this ballot, and so does not take over the newest record,
/// which is older.
pub(crate) fn settle(strong: &Arc<Strong>, bucket: BucketId, key: Bytes, promised: Ballot) {
    let Ok(place) = Place::of(&strong.replica, bucket, key) else { return };
    if fitness(&strong.replica, &place).is_err() {
        return;
    }
    let due =
        Due { deadline: strong.clock.now() + HOP_LIMIT, operation: 0, bucket, traced: Traced::No };
    let waiting = strong.clone();
    strong.tasks.spawn_in(place.scope(), async move {
        waiting.homes.begin_above(&place.row, promised);
        drop(decide(&waiting, &place, None, due).await);
    });
}

/// Whether this node can be the home of a key.
pub(super) fn fitness(replica: &LocalReplica, place: &Place) -> Result<(), Failure> {
    fence::owners_only(replica, place.partition, place.bucket)?;
    if !owner::may_vote(replica, &place.row) {
        return Err(owner::in_doubt(replica, &place.row));
    }
    replica.takes_change(true) // whoever wants to add something was refused before
}

/// Round after round, until nobody waits.
async fn work(strong: Arc<Strong>, name: Name) {
    loop {
        let batch = strong.homes.next(&name.row);
        if batch.is_empty() {
            return;
        }
        Box::pin(Round::new(&strong, &name, batch).run()).await;
    }
}

/// Why an attempt has come to nothing.
enum Stop {
    /// Somebody else was faster, or the ring has changed.
    Again,
    For(Failure),
}

impl From<Failure> for Stop {
    fn from(failure: Failure) -> Stop {
        Stop::For(failure)
    }
}

/// A record that is queued for the own disk, and what it means for each request.
type Turn = (Kept, Vec<Option<Result<Came, Unanswerable>>>, Ticket);

/// One round.
struct Round<'a> {
    strong: &'a Arc<Strong>,
    name: &'a Name,
    batch: Vec<Waiting>,
    began: Instant,
    round_trips: u8,
    /// A record with these requests has left, or is on the own disk.
    is_sent: bool,
    /// Taken at the beginning of the current attempt.
    fence: FenceMark,
}

impl<'a> Round<'a> {
    fn new(strong: &'a Arc<Strong>, name: &'a Name, batch: Vec<Waiting>) -> Self {
        let began = strong.clock.now();
        let fence = strong.cluster.restart_fence.mark();
        Round { strong, name, batch, began, round_trips: 0, is_sent: false, fence }
    }

    async fn run(mut self) {
        let mut pause = PAUSE;
        loop {
            let outcome = self.attempt().await;
            let now = self.strong.clock.now();
            match outcome {
                Ok((all, decided)) => {
                    for (waiting, came) in self.batch.into_iter().zip(all) {
                        let _ = waiting.answer.send(Ok(Decided { came, ..decided.clone() }));
                    }
                    return;
                }
                Err(Stop::For(failure)) => {
                    let failure = self.as_is(failure);
                    for waiting in self.batch {
                        let _ = waiting.answer.send(Err(failure.clone()));
                    }
                    return;
                }
                Err(Stop::Again) => {}
            }
            // homes that refuse each other shall not come back together
            let apart = pause * (2 + self.strong.cluster.id.0 % 3) / 2;
            self.end_the_late(now + apart);
            if self.batch.is_empty() {
                return;
            }
            tokio::time::sleep(apart).await;
            pause = (pause * 2).min(PAUSE_MAX);
        }
    }

    /// Says that time is over to those for whom it is then.
    fn end_the_late(&mut self, at: Instant) {
        let late =
            "others were promised more again and again, or the ring has changed under the request";
        let failure = self.as_is(Failure::refused(ErrorCode::DeadlinePassed, late));
        for waiting in self.batch.extract_if(.., |waiting| waiting.due.deadline <= at) {
            let _ = waiting.answer.send(Err(failure.clone()));
        }
    }

    /// A failure with what it has left behind.
    fn as_is(&self, failure: Failure) -> Failure {
        match self.is_sent && !mutation::is_on(Mutation::RefusedIsNotApplied) {
            true => Failure { effect: Effect::Unknown, ..failure },
            false => failure,
        }
    }

    /// What the messages of this round belong to. A request that is alone may be traced.
    fn due(&self) -> Due {
        let first = self.batch[0].due;
        let latest = self.batch.iter().map(|waiting| waiting.due.deadline).max();
        let traced = if self.batch.len() == 1 { first.traced } else { Traced::No };
        let limit = self.strong.clock.now() + HOP_LIMIT;
        Due { deadline: latest.unwrap_or(first.deadline).min(limit), traced, ..first }
    }

    /// From the plan to a majority that has accepted. Gives what came of each request, and what they share.
    async fn attempt(
        &mut self,
    ) -> Result<(Vec<Option<Result<Came, Unanswerable>>>, Decided), Stop> {
        let (strong, name) = (self.strong, self.name);
        self.fence = strong.cluster.restart_fence.mark();
        let place = Place::of(&strong.replica, name.bucket, name.key.clone())?;
        fitness(&strong.replica, &place)?;
        let era = place.view.last_changed(place.partition);
        let (due, was_sent) = (self.due(), self.is_sent);
        let mut reports = Reports::of(&place, self.began);
        self.can_be_won(&place, &mut reports)?;
        let (summary, own) = owner::vote(&strong.replica, &name.row)?;
        let refused_by = strong.homes.with(&name.row, |key| key.refused_by);
        let refused_by = refused_by.max(strong.replica.steps.promised_by_peers(era));
        let (ballot, base, own) = match Home::plan(
            &own,
            refused_by,
            era,
            strong.cluster.id,
            strong.replica.lifecycle.start_id(),
        ) {
            // nobody else has run since the copy was read
            Plan::GoOn(ballot) => (ballot, own.record().clone(), Some((summary, own))),
            Plan::Prepare(ballot) if mutation::is_on(Mutation::NoPrepare) => {
                drop(owner::promise(&strong.replica, &name.row, ballot)?);
                (ballot, own.record().clone(), None)
            }
            Plan::Prepare(ballot) => {
                (ballot, self.prepare(&place, &own, ballot, due, &mut reports).await?, None)
            }
        };
        let (record, all, on_disk) = self.take_turn(&place, era, ballot, &base, own)?;
        strong.traces.note(due, Deed::Queued);
        self.round_trips += 1;
        let state = Bytes::from(record.0.encode());
        let accept =
            |_: NodeId| Request::Replicate(Replicate::durably(name.key.clone(), state.clone()));
        let mut votes = Votes::ask(strong, &place, due, &mut reports, accept);
        let me = strong.cluster.id;
        votes.steps.push(Box::pin(async move {
            let kept = on_disk.done().await.is_ok();
            (me, if kept { Vote::Accepted } else { Vote::Refused(Outcome::Refused) })
        }));
        let (mut majority, mut has_voted) = (votes.majority, false);
        let is_early = mutation::is_on(Mutation::EarlyNotMet)
            && matches!(all[..], [Some(Ok(Came::NotMet { .. }))]);
        while majority.verdict() == Verdict::Pending && !is_early {
            let (owner, vote) = self.hear(&mut votes.steps, &place, due, &mut reports).await?;
            has_voted |= owner == me;
            match vote {
                Vote::Accepted => majority.agree(owner),
                Vote::Promised(_) | Vote::Copied(_) | Vote::Refused(_) => majority.refuse(owner),
            };
        }
        if majority.verdict() == Verdict::Lost {
            return Err(self.lost(&reports));
        }
        if !has_voted {
            reports.note(me, Outcome::Pending, strong.clock.now()); // the others were faster than our disk
        }
        strong.traces.note(due, Deed::Decided);
        let agreed = Agreement {
            revision: record.revision(),
            before: None,
            sum: None,
            ballot,
            round_trips: self.round_trips,
        };
        let receipt = receipt(&strong.cluster, &place, reports, agreed);
        finish(votes.steps, &strong.cluster, &place, due);
        Ok((all, Decided { came: None, was_sent, receipt }))
    }

    /// Refuses at once what too few owners could accept. Nothing was done then.
    fn can_be_won(&self, place: &Place, reports: &mut Reports) -> Result<(), Stop> {
        let owners = place.owners(place.bucket_n());
        let mut majority = super::majority(owners);
        let now = self.strong.clock.now();
        for owner in owners.all() {
            if owner != self.strong.cluster.id
                && self.strong.cluster.failure_detector.is_down(owner)
            {
                majority.refuse(owner);
                reports.note(owner, Outcome::Down, now);
            }
        }
        match majority.verdict() {
            Verdict::Lost => Err(Stop::For(no_majority(reports))),
            Verdict::Won | Verdict::Pending => Ok(()),
        }
    }

    /// Asks a majority to promise a ballot, and gives the newest record that they have.
    async fn prepare(
        &mut self,
        place: &Place,
        own: &Acceptor<Kept>,
        ballot: Ballot,
        due: Due,
        reports: &mut Reports,
    ) -> Result<Kept, Stop> {
        let (strong, name) = (self.strong, self.name);
        let own = own.record().clone();
        let on_disk = match owner::promise(&strong.replica, &name.row, ballot)? {
            Ok(on_disk) => on_disk,
            Err(promised) => {
                strong.homes.outbid(&name.row, promised);
                return Err(Stop::Again);
            }
        };
        self.round_trips += 1;
        let held = own.0.digest().0;
        let fetch = |_: NodeId| {
            Request::Fetch(Fetch {
                key: name.key.clone(),
                durable: true,
                hints: false,
                bytes_max: 0,
                held: Some(held),
                ballot: Some(ballot),
            })
        };
        let mut votes = Votes::ask(strong, place, due, reports, fetch);
        let (me, ours) = (strong.cluster.id, own.clone());
        votes.steps.push(Box::pin(async move {
            let kept = on_disk.done().await.is_ok();
            (me, if kept { Vote::Promised(Some(ours)) } else { Vote::Refused(Outcome::Refused) })
        }));
        let mut promises = Promises::of(votes.majority, own.clone());
        while promises.verdict() == Verdict::Pending {
            match self.hear(&mut votes.steps, place, due, reports).await? {
                (owner, Vote::Promised(record) | Vote::Copied(record)) => {
                    promises.promised(owner, record.as_ref().unwrap_or(&own))
                }
                (owner, Vote::Accepted | Vote::Refused(_)) => promises.refused(owner),
            };
        }
        match promises.verdict() {
            Verdict::Lost => Err(self.lost(reports)),
            Verdict::Won | Verdict::Pending => Ok(promises.base().clone()),
        }
    }

    /// The key's turn: from the look at the own promise to the queued record there is no await.
    fn take_turn(
        &mut self,
        place: &Place,
        era: Epoch,
        ballot: Ballot,
        base: &Kept,
        own: Option<(Option<Summary>, Acceptor<Kept>)>,
    ) -> Result<Turn, Stop> {
        let (strong, row) = (self.strong, &self.name.row);
        if strong.cluster.view().last_changed(place.partition) != era {
            return Err(Stop::Again);
        }
        fitness(&strong.replica, place)?;
        let (summary, mut own) = match own {
            Some(own) => own,
            None => owner::vote(&strong.replica, row)?,
        };
        if own.promised() != ballot && !mutation::is_on(Mutation::IgnoreOwnPromise) {
            return Err(Stop::Again);
        }
        let base = base.record()?;
        let floor = revision_floor::for_key(&strong.replica, place)?;
        let log_floor = if mutation::is_on(Mutation::ReuseLogOffsets) { 0 } else { floor };
        let wishes = self.batch.iter().filter_map(|waiting| waiting.wish.clone());
        let wishes: Vec<Wish> = wishes
            .map(|wish| Wish { condition: wish.condition.at_floor(log_floor), ..wish })
            .collect();
        let heard = strong.replica.steps.heard().max(floor);
        let (record, came) =
            strong.homes.with(row, |key| key.home.next(ballot, &base, &wishes, heard));
        strong.replica.steps.hear(record.stamp.step);
        let kept = Kept::of(&record);
        let accepted = owner::accept_own(&strong.replica, row, summary, &mut own, &kept);
        let on_disk = match accepted {
            Ok(on_disk) => on_disk,
            Err(failure) => {
                strong.homes.with(row, |key| key.home = Home::default()); // it remembers what is nowhere
                return Err(Stop::For(failure));
            }
        };
        if base.intent().is_some() && record.intent().is_none() {
            strong.homes.with(row, |key| key.freed.notify_waiters());
        }
        self.is_sent = true;
        let mut came = came.into_iter();
        let all = self.batch.iter().map(|waiting| match waiting.wish {
            Some(_) => came.next(),
            None => None,
        });
        Ok((kept, all.collect(), on_disk))
    }

    /// The next answer of an owner.
    async fn hear(
        &self,
        steps: &mut FuturesUnordered<Boxed<(NodeId, Vote)>>,
        place: &Place,
        due: Due,
        reports: &mut Reports,
    ) -> Result<(NodeId, Vote), Stop> {
        let next = tokio::time::timeout_at(due.deadline, steps.next()).await;
        let cluster = &self.strong.cluster;
        if place.is_stale(cluster) || cluster.restart_fence.has_moved(self.fence) {
            return Err(Stop::Again);
        }
        let Ok(Some((owner, vote))) = next else {
            let detail = format!("too few owners have answered in time ({})", reports.missing());
            return Err(Stop::For(Failure::refused(ErrorCode::DeadlinePassed, detail)));
        };
        let outcome = match &vote {
            Vote::Accepted | Vote::Promised(_) | Vote::Copied(_) => Outcome::Durable,
            Vote::Refused(outcome) => *outcome,
        };
        reports.note(owner, outcome, self.strong.clock.now());
        Ok((owner, vote))
    }

    /// Too many have refused. If a higher ballot is the reason, it is tried again.
    fn lost(&self, reports: &Reports) -> Stop {
        let is_outbid = reports.lines.iter().any(|line| line.outcome == Outcome::Refused);
        if is_outbid { Stop::Again } else { Stop::For(no_majority(reports)) }
    }
}

/// What an owner says.
pub(super) enum Vote {
    /// It has promised, and has this record; none: the one that the home has.
    Promised(Option<Kept>),
    /// The same, but the owner has copied the record during recovery and has not accepted it.
    Copied(Option<Kept>),
    Accepted,
    Refused(Outcome),
}

/// A question that was put to all other owners.
struct Votes {
    majority: Majority,
    steps: FuturesUnordered<Boxed<(NodeId, Vote)>>,
}

impl Votes {
    fn ask(
        strong: &Arc<Strong>,
        place: &Place,
        due: Due,
        reports: &mut Reports,
        question: impl Fn(NodeId) -> Request,
    ) -> Votes {
        let owners = place.owners(place.bucket_n());
        let mut majority = super::majority(owners);
        let (steps, now) = (FuturesUnordered::new(), strong.clock.now());
        for owner in owners.all().into_iter().filter(|owner| *owner != strong.cluster.id) {
            if strong.cluster.failure_detector.is_down(owner) {
                majority.refuse(owner);
                continue;
            }
            reports.note(owner, Outcome::Pending, now);
            strong.traces.note_with(due, Deed::Sent, owner);
            steps.push(ask(strong, owner, place, question(owner), due));
        }
        Votes { majority, steps }
    }
}

/// Hears the others too when enough have answered: if one has promised more the next ballot is above that.
fn finish(
    mut steps: FuturesUnordered<Boxed<(NodeId, Vote)>>,
    cluster: &Cluster,
    place: &Place,
    due: Due,
) {
    if !steps.is_empty() {
        let rest = async move { while steps.next().await.is_some() {} };
        cluster.tasks.spawn_in(place.scope(), async move {
            drop(tokio::time::timeout_at(due.deadline, rest).await)
        });
    }
}

/// Puts a question to an owner, and learns from how it answers.
pub(super) fn ask(
    strong: &Arc<Strong>,
    to: NodeId,
    place: &Place,
    request: Request,
    due: Due,
) -> Boxed<(NodeId, Vote)> {
    let (strong, row, bucket) = (strong.clone(), place.row.clone(), place.bucket);
    let (envelope, planned) = (place.envelope(&strong.cluster, due), place.epoch());
    let call = strong.cluster.ask(to, envelope, request);
    Box::pin(async move {
        let answer = call.await;
        strong.cluster.failure_detector.learn(to, &answer);
        let outbid = |promised| {
            strong.homes.outbid(&row, promised);
            Vote::Refused(Outcome::Refused)
        };
        let vote = match answer {
            Ok((_, Reply::Replicated(done))) => {
                strong.cluster.restart_fence.observe(to, done.fence);
                strong.traces.note_of_others(due, done.trace);
                match done.promised {
                    Some(promised) => outbid(promised),
                    None if done.may_be_outdated => Vote::Refused(Outcome::InDoubt),
                    None => Vote::Accepted,
                }
            }
            Ok((_, Reply::Fetched(found))) => {
                strong.cluster.restart_fence.observe(to, found.fence);
                strong.traces.note_of_others(due, found.trace);
                let holds = if found.copied { Vote::Copied } else { Vote::Promised };
                match (found.promised, found.doubt) {
                    (Some(promised), _) => outbid(promised),
                    (None, Doubt::No) if found.same => holds(None),
                    (None, Doubt::No) if !found.known => Vote::Promised(Some(Kept::nothing())),
                    (None, Doubt::No) => match strong.replica.decoded(bucket, &found.state) {
                        Some(state) => holds(Some(Kept(state))),
                        None => Vote::Refused(Outcome::Corrupt),
                    },
                    (None, Doubt::Damaged) => Vote::Refused(Outcome::Corrupt),
                    (None, _) => Vote::Refused(Outcome::InDoubt),
                }
            }
            Ok((epoch, Reply::Failed(failure))) => {
                if failure.code == ErrorCode::StaleView && epoch > planned {
                    fence::catch_up(&strong.cluster, to, epoch, due.deadline).await;
                }
                Vote::Refused(match failure.code {
                    ErrorCode::Corrupt if failure.retry_after_ms == 0 => Outcome::Corrupt,
                    ErrorCode::Corrupt => Outcome::InDoubt,
                    ErrorCode::Rising | ErrorCode::Stopping => Outcome::Down,
                    _ => Outcome::Refused,
                })
            }
            Ok(_) => Vote::Refused(Outcome::Corrupt),
            Err(_) => Vote::Refused(Outcome::Down),
        };
        strong.traces.note_with(
            due,
            if matches!(vote, Vote::Refused(_)) { Deed::Refused } else { Deed::Answered },
            to,
        );
        (to, vote)
    })
}

/// What a request has come to, for whoever asked.
pub(super) fn receipt(
    cluster: &Cluster,
    place: &Place,
    reports: Reports,
    agreed: Agreement,
) -> Receipt {
    let n = place.bucket_n();
    let needed = n / 2 + 1;
    Receipt {
        epoch: place.epoch(),
        coordinator: cluster.id.0,
        n,
        needed,
        owners_needed: needed,
        durable_needed: needed,
        replicas: reports.lines,
        hinted: Vec::new(),
        unhinted: Vec::new(),
        repaired: Vec::new(),
        trace: None,
        agreed: Some(Box::new(agreed)),
    }
}

/// Too few owners can agree.
fn no_majority(reports: &Reports) -> Failure {
    let owners = reports.lines.len();
    let detail = format!(
        "a strong key needs more than half of its {owners} owners, and too many are missing ({}); bring them back, or let others take \
         their place (`atoll status`)",
        reports.missing()
    );
    Failure::refused(ErrorCode::WriteQuorumNotMet, detail)
}

fn unknown(code: ErrorCode, why: &str) -> Failure {
    Failure { effect: Effect::Unknown, ..Failure::refused(code, why) }
}
