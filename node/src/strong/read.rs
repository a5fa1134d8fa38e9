//! A read of a strong key: what a majority of the owners has.
//!
//! Usually they have the same, and say so by its hash: then neither a value is read nor does one travel. If not, a change is under way, and the newest record is
//! brought to a majority before anybody is told of it. If that is refused, because more was promised since, the home ends what was begun.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use atoll_paxos::{Ballot, Reading, Stamped as _, Step};
use atoll_ring::NodeId;
use atoll_transport::Boxed;
use atoll_wire::{
    Ack, Agreement, Deed, ErrorCode, Failure, Fetch, Found, Get, Lane, Outcome, Replicate, Request,
};
use bytes::Bytes;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use tokio::time::Instant;

use super::{
    Reports, Strong, check_levels,
    home::{self, Vote},
    transact,
};
use crate::{
    cluster::restart_fence::FenceMark,
    mutation::{self, Mutation},
    replica::{
        place::Place,
        strong::{Kept, owner},
    },
    request::{Due, SILENCE_SHARE},
};

/// How often a node reads by itself before it lets the home end what was begun.
const TRIES_MAX: u32 = 2;

/// The pause before another attempt.
const PAUSE: Duration = Duration::from_millis(2);

/// Reads a strong key.
pub(crate) async fn get(strong: &Arc<Strong>, get: Get, due: Due) -> Result<Found, Failure> {
    check_levels(&get.quorum)?;
    let (began, mut round_trips) = (strong.clock.now(), 0);
    loop {
        let (read, record) = newest(strong, get.key.clone(), due, began).await?;
        round_trips += read.round_trips;
        let glance = record.glance();
        let (record, before) = match glance.is_held {
            false => (record, glance.before),
            true => match transact::see_through(strong, &read.place, record, due).await? {
                Some(record) => {
                    let before = record.glance().before;
                    (record, before)
                }
                None => continue,
            },
        };
        strong.request_stats.count_read();
        return Ok(read.found(&record, before, round_trips));
    }
}

/// What the owners of a strong key have agreed on, whether a transaction holds it or not.
pub(super) async fn agreed(strong: &Arc<Strong>, key: Bytes, due: Due) -> Result<Kept, Failure> {
    let scope = strong.cluster.scope_of(due.bucket, &key);
    let (_, record) = scope.around(newest(strong, key, due, strong.clock.now())).await?;
    Ok(record)
}

/// Reads until a majority has the same.
async fn newest(
    strong: &Arc<Strong>,
    key: Bytes,
    due: Due,
    began: Instant,
) -> Result<(Read<'_>, Kept), Failure> {
    let mut round_trips = 0;
    for tries in 1.. {
        let place = Place::of(&strong.replica, due.bucket, key.clone())?;
        let mut read = Read::start(strong, place, due, began);
        let record = read.run().await?;
        round_trips += read.round_trips;
        if let Some(record) = record {
            read.round_trips = round_trips;
            if read.has_met_copy {
                // A new ballot replaces the copy, so that later reads need one round trip again.
                home::settle(strong, due.bucket, key, Ballot::NONE);
            }
            return Ok((read, record));
        }
        if tries >= TRIES_MAX {
            end_what_was_begun(strong, &read.place, due).await;
        }
        let pause = PAUSE * (1 << tries.min(6));
        if strong.clock.now() + pause >= due.deadline {
            break;
        }
        tokio::time::sleep(pause).await;
    }
    let detail =
        "the key was changed again and again, or what was begun with it could not be ended";
    Err(Failure::refused(ErrorCode::DeadlinePassed, detail))
}

/// Lets an owner go on from the newest record: nobody accepts it as it is any more.
async fn end_what_was_begun(strong: &Arc<Strong>, place: &Place, due: Due) {
    if home::fitness(&strong.replica, place).is_ok() {
        drop(home::decide(strong, place, None, due).await);
        return;
    }
    // one that owns the key reads it, and then comes here
    let owners = place
        .owners(place.bucket_n())
        .all()
        .into_iter()
        .filter(|owner| *owner != strong.cluster.id);
    let up = owners.filter(|owner| !strong.cluster.failure_detector.is_down(*owner));
    if let Some(owner) = up.min_by_key(|owner| strong.cluster.failure_detector.rank(*owner)) {
        let get = Get {
            key: place.key.clone(),
            session: None,
            quorum: Default::default(),
            repair: Default::default(),
            newer_than: None,
        };
        let call = strong.cluster.transport.call(
            owner,
            Lane::Request,
            place.envelope(&strong.cluster, due),
            Request::Get(get),
        );
        drop(tokio::time::timeout_at(due.deadline, call).await);
    }
}

/// One attempt.
struct Read<'a> {
    strong: &'a Arc<Strong>,
    place: Place,
    due: Due,
    reports: Reports,
    reading: Reading<Kept>,
    own: Option<Kept>,
    steps: FuturesUnordered<Boxed<(NodeId, Vote)>>,
    /// Owners that were not asked yet, the best first.
    reserve: VecDeque<NodeId>,
    round_trips: u8,
    fence: FenceMark,
    /// An owner held the record only as a copy.
    has_met_copy: bool,
}

impl<'a> Read<'a> {
    /// Asks as many owners as are needed.
    fn start(strong: &'a Arc<Strong>, place: Place, due: Due, began: Instant) -> Self {
        let owners = place.owners(place.bucket_n());
        let mut order = owners.all();
        let rank = |owner: &NodeId| strong.cluster.failure_detector.rank(*owner);
        order.sort_by_key(|owner| (*owner != strong.cluster.id, rank(owner)));
        let enough = match owners.sets().len() {
            1 => order.len() / 2 + 1,
            _ => order.len(),
        };
        let mut read = Read {
            strong,
            due,
            reports: Reports::of(&place, began),
            reading: Reading::among(owners, Kept::nothing()),
            own: None,
            steps: FuturesUnordered::new(),
            reserve: order.into(),
            round_trips: 1,
            fence: strong.cluster.restart_fence.mark(),
            has_met_copy: false,
            place,
        };
        for _ in 0..enough {
            read.ask_next();
        }
        read
    }

    /// Puts the question to one owner more. Whether there was one.
    fn ask_next(&mut self) -> bool {
        let Some(owner) = self.reserve.pop_front() else { return false };
        self.reports.note(owner, Outcome::Pending, self.strong.clock.now());
        let step =
            if owner == self.strong.cluster.id { self.ask_ourselves() } else { self.fetch(owner) };
        self.steps.push(step);
        true
    }

    /// The own copy counts when it is on the disk.
    fn ask_ourselves(&mut self) -> Boxed<(NodeId, Vote)> {
        let (strong, row, me) = (self.strong, &self.place.row, self.strong.cluster.id);
        let own = owner::vote(&strong.replica, row).ok().map(|(_, own)| own);
        let holds = if own.as_ref().is_some_and(|own| own.is_copy()) {
            Vote::Copied
        } else {
            Vote::Promised
        };
        let own = own.map(|own| own.record().clone());
        strong.traces.note(self.due, Deed::OwnCopyRead);
        self.own.clone_from(&own);
        let settled = strong.replica.disk.settled();
        let is_damaged = own.is_none() && strong.replica.quarantine.covers(row);
        Box::pin(async move {
            let vote = match (own, settled.done().await) {
                (Some(own), Ok(())) => holds(Some(own)),
                (None, _) if is_damaged => Vote::Refused(Outcome::Corrupt),
                (Some(_) | None, _) => Vote::Refused(Outcome::InDoubt),
            };
            (me, vote)
        })
    }

    fn fetch(&self, owner: NodeId) -> Boxed<(NodeId, Vote)> {
        let held = self.own.as_ref().map(|own| own.0.digest().0);
        let fetch = Fetch {
            key: self.place.key.clone(),
            durable: true,
            hints: false,
            bytes_max: 0,
            held,
            ballot: None,
        };
        self.strong.traces.note_with(self.due, Deed::Sent, owner);
        home::ask(self.strong, owner, &self.place, Request::Fetch(fetch), self.due)
    }

    /// The record that a majority has; none if it has to be read again.
    async fn run(&mut self) -> Result<Option<Kept>, Failure> {
        let left = self.due.deadline.saturating_duration_since(self.strong.clock.now());
        let slow = self.strong.hedge.begin().unwrap_or(left / SILENCE_SHARE);
        let mut ask_more_at = self.strong.clock.now() + slow.min(left / SILENCE_SHARE);
        loop {
            if self.steps.is_empty() && !self.ask_next() {
                return Err(self.not_met(ErrorCode::ReadQuorumNotMet));
            }
            let next = tokio::select! { biased;
                Some(answered) = self.steps.next() => answered,
                () = tokio::time::sleep_until(self.due.deadline) => {
                    return Err(self.not_met(ErrorCode::DeadlinePassed));
                }
                () = tokio::time::sleep_until(ask_more_at), if !self.reserve.is_empty() => {
                    self.strong.traces.note(self.due, Deed::Hedged);
                    while self.ask_next() {}
                    ask_more_at = self.due.deadline;
                    continue;
                }
            };
            let cluster = &self.strong.cluster;
            if self.place.is_stale(cluster) || cluster.restart_fence.has_moved(self.fence) {
                return Ok(None);
            }
            match self.count(next) {
                Step::Wait => {}
                Step::Answer(record) => return Ok(Some(record)),
                Step::Again => return self.again(),
                Step::Complete(record) if mutation::is_on(Mutation::ReadUnfinished) => {
                    return Ok(Some(record));
                }
                Step::Complete(record) => self.complete(&record),
            }
        }
    }

    fn count(&mut self, (owner, vote): (NodeId, Vote)) -> Step<Kept> {
        let outcome = match &vote {
            Vote::Promised(_) | Vote::Copied(_) | Vote::Accepted => Outcome::Current,
            Vote::Refused(outcome) => *outcome,
        };
        self.reports.note(owner, outcome, self.strong.clock.now());
        match vote {
            Vote::Promised(Some(record)) => {
                self.strong.replica.steps.hear(record.stamp().step);
                self.reading.heard(owner, &record)
            }
            Vote::Promised(None) => match self.own.clone() {
                Some(own) => self.reading.heard(owner, &own),
                None => self.reading.refused(owner), // nobody asked that
            },
            Vote::Copied(record) => match record.or_else(|| self.own.clone()) {
                Some(record) => {
                    self.has_met_copy = true;
                    self.strong.replica.steps.hear(record.stamp().step);
                    self.reading.heard_copy(owner, &record)
                }
                None => self.reading.refused(owner),
            },
            Vote::Accepted => self.reading.accepted(owner),
            Vote::Refused(_) => {
                self.ask_next();
                self.reading.refused(owner)
            }
        }
    }

    /// Brings the newest record to all owners that do not have it.
    fn complete(&mut self, record: &Kept) {
        self.round_trips += 1;
        self.reserve.clear();
        self.steps.clear();
        let state = Bytes::from(record.0.encode());
        for owner in self.place.owners(self.place.bucket_n()).all() {
            if self.reading.holds(owner) {
                continue;
            }
            self.reports.note(owner, Outcome::Behind, self.strong.clock.now());
            if owner == self.strong.cluster.id {
                self.steps.push(self.accept_ourselves(record));
                continue;
            }
            if self.strong.cluster.failure_detector.is_down(owner) {
                // waiting for it would use up the time for the next attempt
                self.steps.push(Box::pin(async move { (owner, Vote::Refused(Outcome::Down)) }));
                continue;
            }
            let (key, state) = (self.place.key.clone(), state.clone());
            let accept = Replicate::durably(key, state);
            let accept = Request::Replicate(accept);
            self.steps.push(home::ask(self.strong, owner, &self.place, accept, self.due));
        }
    }

    fn accept_ourselves(&self, record: &Kept) -> Boxed<(NodeId, Vote)> {
        let (strong, me) = (self.strong, self.strong.cluster.id);
        let taken = owner::accept(&strong.replica, &self.place.row, record.clone(), Ack::Durable);
        let counts = owner::may_vote(&strong.replica, &self.place.row);
        Box::pin(async move {
            let is_kept = match taken {
                Ok(owner::Taken::In(on_disk)) => on_disk.done().await.is_ok(),
                Ok(owner::Taken::Outbid(_)) | Err(_) => false,
            };
            let vote =
                if is_kept && counts { Vote::Accepted } else { Vote::Refused(Outcome::Refused) };
            (me, vote)
        })
    }

    /// Too many refuse. If that is because of who is missing, reading again is of no use.
    fn again(&self) -> Result<Option<Kept>, Failure> {
        let is_refused = |outcome| matches!(outcome, Outcome::Refused | Outcome::Behind);
        match self.reports.lines.iter().any(|line| is_refused(line.outcome)) {
            true => Ok(None),
            false => Err(self.not_met(ErrorCode::ReadQuorumNotMet)),
        }
    }

    fn not_met(&self, code: ErrorCode) -> Failure {
        let owners = self.reports.lines.len();
        let damaged = self.reports.lines.iter().filter(|line| line.outcome == Outcome::Corrupt);
        if 2 * damaged.count() > owners {
            let detail = format!(
                "the key is damaged on a majority of its {owners} replicas. It is repaired if one \
                 is intact; otherwise `atoll repair run {} --accept-loss` accepts what is left",
                self.place.partition.0
            );
            return Failure::refused(ErrorCode::Corrupt, detail);
        }
        let detail = format!(
            "a read of a strong key needs more than half of its {owners} owners, and too few have answered ({})",
            self.reports.missing()
        );
        let detail = match self.strong.replica.lifecycle.recovery.waits_for().is_empty() {
            true => detail,
            false => format!("{detail}; {}", self.strong.replica.lifecycle.recovery.explain()),
        };
        Failure::refused(code, detail)
    }

    fn found(self, record: &Kept, before: u64, round_trips: u8) -> Found {
        let (ballot, revision) = (record.stamp().ballot, record.revision());
        let before = Some(before);
        let agreed = Agreement { revision, before, sum: None, ballot, round_trips };
        let mut receipt = home::receipt(&self.strong.cluster, &self.place, self.reports, agreed);
        receipt.durable_needed = 0;
        Found {
            context: self.strong.replica.steps.seal(&self.strong.cluster),
            receipt,
            reading: record.0.read(0).encode().into(),
        }
    }
}
