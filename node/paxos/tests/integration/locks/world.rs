//! Workers that take the lock, read the page and write it. Sending, deciding and hearing are separate steps, with pauses between.

use std::collections::BTreeSet;

use atoll_paxos::{Change, Condition, LockNumber, Outcome, Record, Request};
use rand::{Rng as _, SeedableRng as _, rngs::SmallRng};

use crate::locks::key::Key;

/// The lock's time to live, in ticks of a worker's clock.
const TTL: u64 = 30;

/// Workers pause and die until the first tick; the history ends at the second.
const CALM_FROM: u64 = 15 * TTL;
const END: u64 = 25 * TTL;

#[derive(Clone, Copy)]
pub enum Clocks {
    /// The fastest runs less than 1.5 times as fast as the slowest: a holder gives up after two thirds of the time to live.
    Alike,
    /// Up to six times as fast.
    Apart,
}

/// A rule that is left out. *Blindly* is without a condition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bug {
    TakeBlindly,
    RenewBlindly,
    ReleaseBlindly,
    /// A waiter does not count anew when the revision changes.
    OverlookRenewal,
    /// A holder counts its time from the answer, not from the request.
    CountFromAnswer,
    NoPrepare,
    TokenFromClock,
    ReadWithoutToken,
    WriteWithoutToken,
    /// A lock never runs out.
    WaitForRelease,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Broken {
    /// Two workers hold the lock, each by its own clock.
    TwoHolders,
    /// A holder's token is not above that of an earlier one.
    TokenFell,
    /// The page changed between a holder's read and its write.
    LostUpdate,
    /// Nobody wrote the page after the faults had ended.
    Stuck,
}

pub struct World {
    chance: SmallRng,
    clocks: Clocks,
    bug: Option<Bug>,
    now: u64,
    lock: Key,
    page: Key,
    /// Revision and token of each holder.
    holders: BTreeSet<(u64, u64)>,
    written_at: u64,
    broken: BTreeSet<Broken>,
}

#[derive(Default)]
struct Worker {
    rate_percent: u64,
    wakes_at: u64,
    task: Task,
    call: Call,
    /// The lock's revision as last seen.
    revision: u64,
    token: u64,
    /// These three are by the worker's own clock.
    sent_at: u64,
    waits_since: Option<u64>,
    holds_until: u64,
}

#[derive(Clone, Copy, Default)]
enum Task {
    #[default]
    Look,
    Take,
    Read,
    Write {
        read: u64,
    },
    Renew,
    Release,
}

#[derive(Default)]
enum Call {
    #[default]
    Idle,
    Sent(Option<Request>),
    Answered(Box<Record>, Option<Outcome>),
}

impl World {
    pub fn new(seed: u64, clocks: Clocks, bug: Option<Bug>) -> World {
        let mut lock = Key::default();
        lock.skips_prepare = bug == Some(Bug::NoPrepare);
        World {
            chance: SmallRng::seed_from_u64(seed),
            clocks,
            bug,
            now: 0,
            lock,
            page: Key::default(),
            holders: BTreeSet::new(),
            written_at: 0,
            broken: BTreeSet::new(),
        }
    }

    pub fn run(mut self) -> BTreeSet<Broken> {
        let mut workers = [self.worker(), self.worker(), self.worker()];
        for now in 0..END {
            self.now = now;
            for worker in workers.iter_mut().filter(|worker| worker.wakes_at <= now) {
                match self.chance.random_range(0..200) {
                    0 if now < CALM_FROM => *worker = self.worker(),
                    1..5 if now < CALM_FROM => {
                        worker.wakes_at = now + self.chance.random_range(0..2 * TTL)
                    }
                    _ => self.step(worker),
                }
            }
            let holders = workers.iter().filter(|worker| self.clock(worker) < worker.holds_until);
            self.check(holders.count() <= 1, Broken::TwoHolders);
        }
        self.check(self.holders.iter().is_sorted_by(|one, next| one.1 < next.1), Broken::TokenFell);
        self.check(self.written_at > CALM_FROM, Broken::Stuck);
        self.broken
    }

    fn worker(&mut self) -> Worker {
        let rates = match self.clocks {
            Clocks::Alike => 85..=120,
            Clocks::Apart => 35..=210,
        };
        Worker { rate_percent: self.chance.random_range(rates), ..Worker::default() }
    }

    fn step(&mut self, worker: &mut Worker) {
        worker.call = match std::mem::take(&mut worker.call) {
            Call::Idle => {
                worker.sent_at = self.clock(worker);
                Call::Sent(self.request(worker))
            }
            Call::Sent(request) => {
                let is_of_page = matches!(worker.task, Task::Read | Task::Write { .. });
                let key = if is_of_page { &mut self.page } else { &mut self.lock };
                match key.round(request.as_ref(), &mut self.chance) {
                    Some((record, outcome)) => Call::Answered(Box::new(record), outcome),
                    None => Call::Sent(request),
                }
            }
            Call::Answered(record, outcome) => {
                worker.task = self.hear(worker, &record, outcome);
                Call::Idle
            }
        };
    }

    fn request(&mut self, worker: &Worker) -> Option<Request> {
        let unchanged = |bug| match self.has(bug) {
            true => Condition::None,
            false => Condition::Revision(worker.revision),
        };
        let token = |bug| if self.has(bug) { 0 } else { worker.token };
        let put = Change::Put("a value".into());
        let (condition, token, change) = match worker.task {
            Task::Look => return None,
            Task::Take => (unchanged(Bug::TakeBlindly), 0, put),
            Task::Read => (Condition::None, token(Bug::ReadWithoutToken), Change::Keep),
            Task::Write { .. } => (Condition::None, token(Bug::WriteWithoutToken), put),
            Task::Renew => (unchanged(Bug::RenewBlindly), 0, put),
            Task::Release => (unchanged(Bug::ReleaseBlindly), 0, Change::Delete),
        };
        Some(Request { token, ..Request::new(self.chance.random(), 0, condition, change) })
    }

    /// What a worker does after an answer. It never looks at its clock before it works: it could be paused right after that.
    fn hear(&mut self, worker: &mut Worker, record: &Record, outcome: Option<Outcome>) -> Task {
        match (worker.task, outcome) {
            (Task::Look, _) => self.look(worker, record),
            (Task::Take, Some(Outcome::Done { revision, .. })) => {
                let source = if self.has(Bug::TokenFromClock) { worker.sent_at } else { revision };
                worker.token = LockNumber::of("locks", b"page").token(source).expect("small");
                self.holders.insert((revision, worker.token));
                self.hold(worker, revision)
            }
            (Task::Renew, Some(Outcome::Done { revision, .. })) => self.hold(worker, revision),
            (Task::Read, Some(Outcome::Kept { .. })) => Task::Write { read: record.revision },
            (Task::Write { read }, Some(Outcome::Done { before, .. })) => {
                self.check(before == read, Broken::LostUpdate);
                self.written_at = self.now;
                if self.chance.random_bool(0.6) {
                    return Task::Renew;
                }
                worker.holds_until = 0;
                Task::Release
            }
            // released, or refused
            _ => {
                (worker.holds_until, worker.waits_since) = (0, None);
                Task::Look
            }
        }
    }

    fn look(&self, worker: &mut Worker, lock: &Record) -> Task {
        if lock.revision != worker.revision && !self.has(Bug::OverlookRenewal) {
            worker.waits_since = None;
        }
        worker.revision = lock.revision;
        let now = self.clock(worker);
        let waited = now - *worker.waits_since.get_or_insert(now);
        let has_run_out = waited >= TTL && !self.has(Bug::WaitForRelease);
        if lock.value.is_none() || has_run_out { Task::Take } else { Task::Look }
    }

    fn hold(&self, worker: &mut Worker, revision: u64) -> Task {
        let from = if self.has(Bug::CountFromAnswer) { self.clock(worker) } else { worker.sent_at };
        (worker.revision, worker.holds_until) = (revision, from + TTL * 2 / 3);
        Task::Read
    }

    fn clock(&self, worker: &Worker) -> u64 {
        self.now * worker.rate_percent / 100
    }

    fn has(&self, bug: Bug) -> bool {
        self.bug == Some(bug)
    }

    fn check(&mut self, holds: bool, otherwise: Broken) {
        if !holds {
            self.broken.insert(otherwise);
        }
    }
}
