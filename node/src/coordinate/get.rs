//! The life of a GET, seen from its coordinator.
//!
//! The own copy first, if we are an owner, then the nearest others, `r` in all. Whoever fails is replaced by the next
//! owner at once; whoever is slower than usual gets company ([`crate::request::hedge`]); whoever is silent for a quarter of the
//! time is given up. When no owner is left to ask and the request is sloppy, fallbacks are asked for their hints; one that
//! has none has not answered. At `r` answers the states are joined and the client has its reply.
//!
//! While the partition moves `r` answers are needed among its old owners and among its new ones ([`replica_selection`]). If it changes
//! under the read, the read begins again: what was answered belongs to a plan that is over.
//!
//! An owner that has just started, and is still recovering, counts as a fallback does ([`crate::replica::recovery`]). An owner in
//! doubt ([`crate::replica::doubt`]) may have lost something of the key. What it holds is joined, and its answer does
//! not count: somebody else is asked in its place. Only when everybody has answered who may hold anything of the key, that is
//! enough, whoever has lost memory ([`everybody`]).
//!
//! A large state is taken only when there is room for it ([`large`]); then the read begins again.
//!
//! In a session the answer must know all that the session has seen ([`Reader::to_know`]): as long as it does not, further
//! owners are asked, then fallbacks, then all of them again until time is over.
//!
//! Owners that were behind get the joined state: afterwards, or before the client hears anything (`repair = blocking`), or
//! not at all. An owner in doubt that has nothing but a damaged record gives no answer. It gets the joined state like
//! everybody.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use atoll_antientropy::{Context, Floor, Replica, State};
use atoll_ring::{NodeId, Outcome as Verdict, OwnerSet, Quorum, Tally, Vote};
use atoll_transport::Boxed;
use atoll_wire::{
    Deed, Doubt, Effect, ErrorCode, Failure, Found, Get, Outcome as Did, Repair, ReplicaReport,
    Reply,
};
use bytes::Bytes;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use smallvec::SmallVec;
use tokio::time::Instant;

use super::{
    Coordinator, LOST_PATIENCE, PLANS_MAX, fallbacks::Fallbacks, planned_in_vain,
    response_tracker::is_open,
};
use crate::{
    mutation::{self, Mutation},
    replica::{self, Known, fence, floors::KeyFloor, place::Place, strong::is_strong},
    request::{Due, SILENCE_SHARE, failed, micros, peer_latency::Leg},
    storage::record::Record,
    strong,
};

mod everybody;
mod fetch;
mod large;
mod repair;
mod replica_selection;
mod reply;

use fetch::{Answer, Fetched, Held};
pub(crate) use large::LargeReads;
use large::{LARGE_BYTES, Room};

/// Reads a key from `r` of its owners.
pub(crate) async fn get(coordinator: Arc<Coordinator>, get: Get, due: Due) -> Reply {
    let began = coordinator.clock.now();
    match try_get(&coordinator, get, due).await {
        Ok(found) => {
            coordinator.request_stats.read(coordinator.clock.now() - began, &found);
            Reply::Found(found)
        }
        Err(failure) => {
            coordinator.request_stats.missed(&failure);
            failed(failure)
        }
    }
}

async fn try_get(coordinator: &Arc<Coordinator>, get: Get, due: Due) -> Result<Found, Failure> {
    if is_strong(&coordinator.replica, due.bucket) {
        return Box::pin(strong::read::get(&coordinator.strong, get, due)).await;
    }
    let place = Place::of(&coordinator.replica, due.bucket, get.key.clone())?;
    let quorum = super::quorum(&get.quorum, &place)?;
    let session = get.session.filter(|_| !mutation::is_on(Mutation::ForgetSession));
    let in_session = session.is_some();
    let to_know = place.open(&coordinator.cluster, session.unwrap_or_default())?;
    let reader = Reader { quorum, repair: get.repair, in_session, to_know };
    let (read, joined) = read(coordinator, place, reader, due).await?;
    coordinator.request_stats.count_read();
    Ok(read.found(joined))
}

/// The joined state of so many owners, for whoever coordinates a change.
pub(super) async fn read_state(
    coordinator: &Arc<Coordinator>,
    place: &Place,
    reader: Reader,
    due: Due,
) -> Result<Replica, Failure> {
    let (read, joined) = read(coordinator, place.clone(), reader, due).await?;
    let heard = joined.clone();
    drop(read.found(joined)); // whoever was behind is mended as after any read
    Ok(heard)
}

/// Reads until the answer is good, or time is over: with every view that comes meanwhile, and again if what the session
/// has seen is still on its way.
async fn read(
    coordinator: &Arc<Coordinator>,
    mut place: Place,
    reader: Reader,
    due: Due,
) -> Result<(Box<Read>, Replica), Failure> {
    let mut plans = 1;
    let mut room = None;
    loop {
        let fence = coordinator.cluster.restart_fence.mark();
        let read = Read::start(coordinator, place.clone(), reader.clone(), due, room.clone());
        match read.outcome().await {
            // a blocking read counts replicas like a write
            Outcome::Read(..)
                if reader.repair == Repair::Blocking
                    && coordinator.cluster.restart_fence.has_moved(fence) => {}
            Outcome::Read(read, joined) => return Ok((read, joined)),
            Outcome::Failed(failure) => return Err(failure),
            Outcome::TooLarge(bytes) => {
                room =
                    Some(Box::pin(coordinator.large_reads.room_to_read(bytes, due.deadline)).await?)
            }
            Outcome::KnowsTooLittle(failure) => {
                if coordinator.clock.now() + KNOW_MORE_SOON >= due.deadline {
                    return Err(failure);
                }
                tokio::time::sleep(KNOW_MORE_SOON).await;
            }
            Outcome::PlanIsOver => {
                if plans == PLANS_MAX || coordinator.clock.now() >= due.deadline {
                    return Err(planned_in_vain(Effect::NotApplied));
                }
                plans += 1;
                coordinator.traces.note(due, Deed::PlannedAnew);
                tracing::debug!("a read is planned anew");
            }
        }
        place = place.anew(&coordinator.cluster);
    }
}

/// How a read is asked.
#[derive(Clone)]
pub(super) struct Reader {
    pub(super) quorum: Quorum,
    pub(super) repair: Repair,
    /// Replicas answer after the commit that holds what they answer: what a session has seen once stays.
    pub(super) in_session: bool,
    /// What the answer must know.
    pub(super) to_know: Context,
}

impl Reader {
    /// Whether what replicas answer must be on their disks.
    fn durable(&self) -> bool {
        self.in_session || self.repair == Repair::Blocking
    }
}

/// What came of one plan of a read.
enum Outcome {
    /// Enough have answered, and this is what they know.
    Read(Box<Read>, Replica),
    Failed(Failure),
    /// Everybody who could be asked knows less than the session has seen.
    KnowsTooLittle(Failure),
    /// The partition has changed its owners meanwhile.
    PlanIsOver,
    /// A state has so many bytes that there must be room for it first.
    TooLarge(usize),
}

/// How long until everybody is asked again for what a session has seen: a write or a hint is on its way.
const KNOW_MORE_SOON: Duration = Duration::from_millis(20);

/// A read under way.
struct Read {
    coordinator: Arc<Coordinator>,
    place: Place,
    reader: Reader,
    due: Due,
    started: Instant,
    tally: Tally,
    /// The owner sets in which it counts: one, or two while the partition moves.
    sets: SmallVec<[OwnerSet; 1]>,
    reports: Vec<ReplicaReport>,
    /// Owners not asked yet, the best first.
    reserve: VecDeque<NodeId>,
    /// Fallbacks not asked yet.
    stand_ins: Fallbacks,
    /// Owners that gave no answer and for whom nobody was asked yet.
    vacant: VecDeque<NodeId>,
    asked: FuturesUnordered<Boxed<(Who, Fetched)>>,
    answers: Vec<(Who, Answer)>,
    /// What the client shall know to be repaired.
    repaired: Vec<u32>,
    /// Somebody has refused because of a view that we have not seen.
    left_behind: bool,
    /// What the answers know that came so far; kept only if something must be known.
    known: Context,
    /// Somebody's record was damaged, and what was in it may be known to nobody else.
    damaged: bool,
    /// Nodes that have not heard enough others since their start.
    unheard: Vec<NodeId>,
    /// The own copy of an owner: others are asked whether they hold the same.
    own: Option<Held>,
    /// For a large state; without it none is taken.
    room: Option<Room>,
    /// How many bytes a state has that was not taken.
    too_large: usize,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Who {
    Owner(NodeId),
    /// A fallback, and the owner in whose seat it votes.
    StandIn(NodeId, NodeId),
}

impl Who {
    fn node(self) -> NodeId {
        match self {
            Who::Owner(node) | Who::StandIn(node, _) => node,
        }
    }
}

impl Read {
    fn start(
        coordinator: &Arc<Coordinator>,
        place: Place,
        reader: Reader,
        due: Due,
        room: Option<Room>,
    ) -> Box<Self> {
        let quorum = reader.quorum;
        let owners = place.owners_to_read(quorum.n());
        let (all, sets) = (owners.all(), owners.sets());
        let mut order = all.clone();
        // while the partition moves, of equals first those who stay: their answers count in both sets
        let stays = |owner: &NodeId| sets.iter().all(|set| set.contains(owner));
        order.sort_by_key(|owner| {
            let (state, distance) = coordinator.cluster.failure_detector.rank(*owner);
            (*owner != coordinator.cluster.id, state, !stays(owner), distance)
        });
        let (reserve, at_once) = replica_selection::enough(&order, &sets, quorum.r());
        let report = |owner: NodeId| ReplicaReport {
            node: owner.0,
            stands_in_for: None,
            outcome: Did::NotAsked,
            micros: 0,
        };
        let mut read = Box::new(Read {
            coordinator: coordinator.clone(),
            tally: Tally::new(owners, quorum.of_read(), quorum.sloppy()),
            reports: all.into_iter().map(report).collect(),
            sets,
            reserve,
            stand_ins: match quorum.sloppy() {
                true => Fallbacks::of(&place),
                false => Fallbacks::none(),
            },
            vacant: VecDeque::new(),
            asked: FuturesUnordered::new(),
            answers: Vec::new(),
            repaired: Vec::new(),
            left_behind: false,
            known: Context::new(),
            damaged: false,
            unheard: Vec::new(),
            own: None,
            room,
            too_large: 0,
            started: coordinator.clock.now(),
            place,
            reader,
            due,
        });
        for _ in 0..at_once {
            if let Some(owner) = read.reserve.pop_front() {
                read.ask(Who::Owner(owner));
            }
        }
        read
    }

    /// Whether the partition has changed since this was planned.
    fn is_stale(&self) -> bool {
        fence::of_own(&self.coordinator.cluster, self.place.partition, self.place.epoch()).is_err()
    }

    async fn outcome(mut self: Box<Self>) -> Outcome {
        self.until_decided().await;
        let mut verdict = self.tally.outcome();
        if verdict == Verdict::Lost
            && self.has_forgetful()
            && Box::pin(self.hears_everybody()).await
        {
            verdict = Verdict::Won;
        }
        self.coordinator.traces.note(self.due, Deed::Decided);
        if self.is_stale() {
            return Outcome::PlanIsOver;
        }
        if self.too_large > 0 {
            return Outcome::TooLarge(self.too_large);
        }
        let failure = match verdict {
            Verdict::Won if !self.knows_enough() => {
                return Outcome::KnowsTooLittle(self.knows_too_little());
            }
            Verdict::Won => {
                let joined = match self.joined() {
                    Ok(joined) => joined,
                    Err(failure) => return Outcome::Failed(failure),
                };
                if self.reader.repair == Repair::Blocking {
                    let sure = Box::pin(self.make_sure(&joined)).await;
                    self.coordinator.traces.note(self.due, Deed::Assured);
                    if self.is_stale() {
                        return Outcome::PlanIsOver;
                    }
                    if let Err(failure) = sure {
                        return Outcome::Failed(failure);
                    }
                }
                return Outcome::Read(self, joined);
            }
            Verdict::Lost => {
                if self.damaged {
                    Box::pin(self.hear_the_others()).await; // whether every copy is damaged makes a difference to whoever reads
                } else {
                    self.hear_the_asked(LOST_PATIENCE).await; // the error says who has answered
                }
                let code = match self.left_behind {
                    true => ErrorCode::StaleView,
                    false => ErrorCode::ReadQuorumNotMet,
                };
                self.not_met(code)
            }
            Verdict::Pending => self.not_met(ErrorCode::DeadlinePassed),
        };
        Outcome::Failed(failure)
    }

    /// Whether what was answered is all that must be known.
    fn knows_enough(&self) -> bool {
        self.known.covers(&self.reader.to_know)
    }

    /// Whether it goes on: it is not decided, or it is won and something is missing that the session has seen.
    fn is_open(&self) -> bool {
        match self.tally.outcome() {
            Verdict::Pending => true,
            Verdict::Won => !self.knows_enough(),
            Verdict::Lost => false,
        }
    }

    async fn until_decided(&mut self) {
        let left = self.due.deadline.saturating_duration_since(self.started);
        let patience: Duration = left / SILENCE_SHARE;
        let mut silence_ends = self.started + patience;
        let mut hedge_at = match self.asked.is_empty() {
            true => None,
            false => self.coordinator.hedge.begin().map(|patience| self.started + patience),
        };
        while self.is_open() && !self.is_stale() && self.too_large == 0 {
            if self.asked.is_empty() && !self.ask_another(None) && !self.ask_for_more() {
                return;
            }
            let next = hedge_at.unwrap_or(silence_ends).min(silence_ends);
            tokio::select! { biased;
                Some((who, fetched)) = self.asked.next() => self.count(who, fetched),
                () = tokio::time::sleep_until(self.due.deadline) => return,
                () = tokio::time::sleep_until(next) => {
                    if hedge_at.take_if(|at| *at <= next).is_some() {
                        if !self.reserve.is_empty() && self.coordinator.hedge.take() {
                            self.coordinator.traces.note(self.due, Deed::Hedged);
                            self.ask_next_owners(None);
                        }
                    } else {
                        self.give_up_the_silent();
                        silence_ends += patience;
                    }
                }
            }
        }
    }

    /// Puts the question to somebody. The own copy answers at once.
    fn ask(&mut self, who: Who) {
        self.note(who, Did::Pending);
        let node = who.node();
        if node == self.coordinator.cluster.id {
            self.ask_ourselves(who);
        } else if self.coordinator.cluster.failure_detector.is_down(node) {
            // a killed process leaves a connection that looks alive for a while; a call on it would use up our time
            self.count(who, Fetched::Down);
        } else {
            let deed = match who {
                Who::Owner(_) => Deed::Sent,
                Who::StandIn(..) => Deed::SentToFallback,
            };
            self.coordinator.traces.note_with(self.due, deed, node);
            self.asked.push(self.fetch(who, self.own.clone()));
        }
    }

    fn ask_ourselves(&mut self, who: Who) {
        if self.is_stale() {
            return self.count(who, Fetched::Stale);
        }
        let asked = self.coordinator.clock.now();
        let known = match who {
            Who::Owner(_) => replica::known(&self.coordinator.replica, &self.place.row),
            Who::StandIn(..) => {
                let hints = replica::hints_of(
                    &self.coordinator.replica,
                    self.place.bucket,
                    &self.place.key,
                );
                hints.map(|known| (known, Doubt::No))
            }
        };
        self.coordinator.traces.note(self.due, Deed::OwnCopyRead);
        let after = self.coordinator.clock.now() - asked;
        self.coordinator.peer_latencies.add(self.coordinator.cluster.id, Leg::Fetch, after);
        let floor = match who {
            Who::Owner(_) => KeyFloor::of(&self.coordinator.replica, &self.place.row).held,
            Who::StandIn(..) => Floor::NONE,
        };
        let fetched = match (known, who) {
            (Ok((Known::Corrupt, _)), _) => Fetched::Corrupt,
            (Ok((Known::Nothing, _)), Who::StandIn(..)) => Fetched::Nothing,
            (Ok((Known::Nothing, doubt)), Who::Owner(_)) => Fetched::of(Bytes::new(), floor, doubt),
            (Ok((Known::State(record), _)), _)
                if self.room.is_none() && record.bytes.len() > LARGE_BYTES =>
            {
                Fetched::TooLarge(record.bytes.len())
            }
            (Ok((Known::State(Record { state, bytes, .. }), doubt)), _) => {
                if matches!(who, Who::Owner(_)) {
                    self.own = Some(Held { state, bytes: bytes.clone() });
                }
                Fetched::of(bytes, floor, doubt)
            }
            (Ok((Known::Same, _)) | Err(_), _) => Fetched::Refused,
        };
        if self.reader.durable() {
            let settled = self.coordinator.replica.disk.settled(); // what was read may lie in the queue only
            self.asked.push(Box::pin(async move {
                (who, if settled.done().await.is_ok() { fetched } else { Fetched::Refused })
            }));
        } else {
            self.count(who, fetched);
        }
    }

    /// Asks another owner instead of this one (instead of nobody: one more), or one in each of its sets if the partition moves;
    /// where there is none left, a fallback in the seat of an owner that gave no answer.
    fn ask_another(&mut self, silent: Option<NodeId>) -> bool {
        let (asked, everywhere) = self.ask_next_owners(silent);
        match everywhere {
            true => asked,
            false => self.ask_fallback() || asked,
        }
    }

    /// Whether anybody was asked, and whether that is somebody for every set.
    fn ask_next_owners(&mut self, silent: Option<NodeId>) -> (bool, bool) {
        let (next, everywhere) =
            replica_selection::instead_of(&mut self.reserve, &self.sets, silent);
        let asked = !next.is_empty();
        for owner in next {
            self.ask(Who::Owner(owner));
        }
        (asked, everywhere)
    }

    /// All owners have answered, and the session has seen more: what is missing may be a hint that a fallback holds.
    fn ask_for_more(&mut self) -> bool {
        if self.tally.is_pending() || !self.vacant.is_empty() {
            return false;
        }
        let Some(fallback) = self.stand_ins.next(&self.coordinator.cluster) else { return false };
        let owner = self.place.first_owner();
        self.report_fallback(fallback, owner);
        self.ask(Who::StandIn(fallback, owner));
        true
    }

    fn report_fallback(&mut self, fallback: NodeId, owner: NodeId) {
        self.reports.push(ReplicaReport {
            node: fallback.0,
            stands_in_for: Some(owner.0),
            outcome: Did::NotAsked,
            micros: 0,
        });
    }

    fn ask_fallback(&mut self) -> bool {
        let Some(owner) = self.vacant.pop_front() else { return false };
        let Some(fallback) = self.stand_ins.next(&self.coordinator.cluster) else {
            self.vacant.push_front(owner);
            for owner in std::mem::take(&mut self.vacant) {
                let mut reports = self.reports.iter();
                let asked = |report: &ReplicaReport| report.stands_in_for == Some(owner.0);
                if !reports.any(|report| asked(report) && is_open(report.outcome)) {
                    self.tally.add_stand_in(owner, Vote::Refused);
                }
            }
            return false;
        };
        self.report_fallback(fallback, owner);
        self.ask(Who::StandIn(fallback, owner));
        true
    }

    /// Nobody waits any longer for those alone who have been asked and are silent. Their answers still count.
    fn give_up_the_silent(&mut self) {
        let pending = self.reports.iter_mut().filter(|report| report.outcome == Did::Pending);
        let mut silent = Vec::new();
        for report in pending {
            report.outcome = Did::Silent;
            self.coordinator.traces.note_with(self.due, Deed::GivenUp, NodeId(report.node));
            self.coordinator.cluster.failure_detector.silent(NodeId(report.node));
            silent.push(NodeId(report.stands_in_for.unwrap_or(report.node)));
        }
        self.vacant.extend(&silent);
        for owner in silent {
            self.ask_another(Some(owner));
        }
    }

    fn count(&mut self, who: Who, fetched: Fetched) {
        if who.node() != self.coordinator.cluster.id {
            let deed = match fetched {
                Fetched::State(_) => Deed::Answered,
                Fetched::InDoubt(..)
                | Fetched::Nothing
                | Fetched::Corrupt
                | Fetched::Down
                | Fetched::Refused
                | Fetched::TooLarge(_)
                | Fetched::Stale => Deed::Refused,
            };
            self.coordinator.traces.note_with(self.due, deed, who.node());
        }
        match fetched {
            Fetched::State(state) => {
                self.note(who, Did::Current); // or behind, which is seen when all are joined
                self.learn(&state);
                self.answers.push((who, state));
                match who {
                    Who::Owner(owner) => self.tally.add(owner, Vote::Durable),
                    Who::StandIn(_, owner) => self.tally.add_stand_in(owner, Vote::Durable),
                };
            }
            Fetched::InDoubt(state, _) if mutation::is_on(Mutation::CountDoubt) => {
                self.count(who, Fetched::State(state));
            }
            Fetched::InDoubt(state, Doubt::Partial) => {
                let fetched = match self.place.meets_only_majorities(&self.reader.quorum) {
                    true => Fetched::State(state),
                    false => Fetched::InDoubt(state, Doubt::Unheard),
                };
                self.count(who, fetched);
            }
            Fetched::InDoubt(state, Doubt::Unheard) if self.reader.quorum.sloppy() => {
                self.note(who, Did::Current);
                self.learn(&state);
                self.answers.push((who, state));
                self.unheard.push(who.node());
                let (Who::Owner(owner) | Who::StandIn(_, owner)) = who;
                self.tally.add_stand_in(owner, Vote::Durable);
            }
            Fetched::InDoubt(state, doubt) => {
                self.damaged |= doubt == Doubt::Damaged;
                if doubt == Doubt::Unheard {
                    self.unheard.push(who.node());
                }
                self.learn(&state);
                self.answers.push((who, state));
                self.refused(who, Did::InDoubt);
            }
            Fetched::TooLarge(bytes) => self.too_large = self.too_large.max(bytes),
            Fetched::Nothing => self.refused(who, Did::KnowsNothing),
            Fetched::Corrupt => {
                self.damaged = true;
                self.refused(who, Did::Corrupt);
            }
            Fetched::Down => self.refused(who, Did::Down),
            Fetched::Refused => self.refused(who, Did::Refused),
            Fetched::Stale if self.is_stale() => self.note(who, Did::Refused), // the plan is over
            Fetched::Stale => {
                self.left_behind = true;
                self.refused(who, Did::Refused);
            }
        }
    }

    /// What an answer knows, if that matters.
    fn learn(&mut self, answer: &Answer) {
        if self.reader.to_know.is_empty() {
            return;
        }
        self.known.join(answer.floor.context());
        if let Some(state) = self.coordinator.replica.decoded(self.place.bucket, &answer.state) {
            self.known.join(state.context());
        }
    }

    fn refused(&mut self, who: Who, outcome: Did) {
        let given_up = self.outcome_of(who) == Some(Did::Silent);
        self.note(who, outcome);
        match who {
            Who::Owner(owner) => {
                self.tally.add(owner, Vote::Refused);
                if !given_up {
                    self.vacant.push_back(owner);
                }
            }
            // the next one before the seats that wait: its owner has waited longest
            Who::StandIn(_, owner) => self.vacant.push_front(owner),
        }
        if !given_up || matches!(who, Who::StandIn(..)) {
            let (Who::Owner(owner) | Who::StandIn(_, owner)) = who;
            self.ask_another(Some(owner)); // for an owner that was given up somebody was asked already
        }
    }

    fn outcome_of(&self, who: Who) -> Option<Did> {
        let report = self.reports.iter().find(|report| report.node == who.node().0);
        report.map(|report| report.outcome)
    }

    fn note(&mut self, who: Who, outcome: Did) {
        let micros = micros(self.started, self.coordinator.clock.now());
        if let Some(report) = self.reports.iter_mut().find(|report| report.node == who.node().0) {
            report.outcome = outcome;
            report.micros = micros;
        }
    }
}

/// Canonical bytes; none for a key nobody has heard of.
fn encoded(state: &State) -> Bytes {
    if state.is_unknown() { Bytes::new() } else { Bytes::from(state.encode()) }
}
