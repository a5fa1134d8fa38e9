//! Workers that acquire the lock, then read and write the page. Sending, executing and receiving
//! are separate steps, with pauses in between.

use std::collections::BTreeSet;

use atoll_paxos::{
    ChangeCondition, ChangeOutcome, ChangeRequest, LockNumber, RegisterRecord, ValueChange,
};
use rand::{RngExt as _, SeedableRng as _, rngs::SmallRng};

use crate::locks::key::ModelKey;

/// The lock's time to live, in ticks of a worker's clock.
const TTL: u64 = 30;

/// Workers pause and crash until this tick. The history continues until `END`.
const FAULTS_END: u64 = 15 * TTL;
const END: u64 = 25 * TTL;

#[derive(Clone, Copy)]
pub enum Clocks {
    /// Rates differ by less than a factor of 1.5, which is safe because a holder stops after two
    /// thirds of the time to live.
    Similar,
    /// Rates differ by up to a factor of 6.
    Divergent,
}

/// A violation of one locking rule. *Blindly* means without a condition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LockBug {
    TakeBlindly,
    RenewBlindly,
    ReleaseBlindly,
    /// A waiter does not restart its timer when the revision changes.
    IgnoreRenewal,
    /// A holder measures its lease from the response instead of the request.
    CountFromAnswer,
    NoPrepare,
    TokenFromClock,
    ReadWithoutToken,
    WriteWithoutToken,
    /// A lock never expires.
    WaitForRelease,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LockViolation {
    /// Two workers hold the lock, each by its own clock.
    TwoHolders,
    /// A holder's token is not above that of an earlier one.
    TokenDecreased,
    /// The page changed between a holder's read and its write.
    LostUpdate,
    /// No worker wrote the page after the faults had ended.
    Stuck,
}

pub struct LockModel {
    rng: SmallRng,
    clocks: Clocks,
    bug: Option<LockBug>,
    now: u64,
    lock: ModelKey,
    page: ModelKey,
    /// Revision and token of each holder.
    holders: BTreeSet<(u64, u64)>,
    written_at: u64,
    violations: BTreeSet<LockViolation>,
}

#[derive(Default)]
struct LockModelWorker {
    rate_percent: u64,
    wakes_at: u64,
    task: WorkerTask,
    call: WorkerCall,
    /// The lock's revision as last seen.
    revision: u64,
    token: u64,
    /// This and the next two times use the worker's own clock.
    sent_at: u64,
    waiting_since: Option<u64>,
    holds_until: u64,
}

#[derive(Clone, Copy, Default)]
enum WorkerTask {
    #[default]
    Poll,
    Take,
    Read,
    Write {
        read: u64,
    },
    Renew,
    Release,
}

#[derive(Default)]
enum WorkerCall {
    #[default]
    Idle,
    Sent(Option<ChangeRequest>),
    Responded(Box<RegisterRecord>, Option<ChangeOutcome>),
}

impl LockModel {
    pub fn new(seed: u64, clocks: Clocks, bug: Option<LockBug>) -> LockModel {
        let mut lock = ModelKey::default();
        lock.skips_prepare = bug == Some(LockBug::NoPrepare);
        LockModel {
            rng: SmallRng::seed_from_u64(seed),
            clocks,
            bug,
            now: 0,
            lock,
            page: ModelKey::default(),
            holders: BTreeSet::new(),
            written_at: 0,
            violations: BTreeSet::new(),
        }
    }

    pub fn run(mut self) -> BTreeSet<LockViolation> {
        let mut workers = [self.new_worker(), self.new_worker(), self.new_worker()];
        for now in 0..END {
            self.now = now;
            for worker in workers.iter_mut().filter(|worker| worker.wakes_at <= now) {
                match self.rng.random_range(0..200) {
                    0 if now < FAULTS_END => *worker = self.new_worker(),
                    1..5 if now < FAULTS_END => {
                        worker.wakes_at = now + self.rng.random_range(0..2 * TTL)
                    }
                    _ => self.step(worker),
                }
            }
            let holders = workers.iter().filter(|worker| self.clock(worker) < worker.holds_until);
            self.check(holders.count() <= 1, LockViolation::TwoHolders);
        }
        self.check(
            self.holders.iter().is_sorted_by(|previous, next| previous.1 < next.1),
            LockViolation::TokenDecreased,
        );
        self.check(self.written_at > FAULTS_END, LockViolation::Stuck);
        self.violations
    }

    fn new_worker(&mut self) -> LockModelWorker {
        let rates = match self.clocks {
            Clocks::Similar => 85..=120,
            Clocks::Divergent => 35..=210,
        };
        LockModelWorker { rate_percent: self.rng.random_range(rates), ..LockModelWorker::default() }
    }

    fn step(&mut self, worker: &mut LockModelWorker) {
        worker.call = match std::mem::take(&mut worker.call) {
            WorkerCall::Idle => {
                worker.sent_at = self.clock(worker);
                WorkerCall::Sent(self.request(worker))
            }
            WorkerCall::Sent(request) => {
                let targets_page =
                    matches!(worker.task, WorkerTask::Read | WorkerTask::Write { .. });
                let key = if targets_page { &mut self.page } else { &mut self.lock };
                match key.round(request.as_ref(), &mut self.rng) {
                    Some((record, outcome)) => WorkerCall::Responded(Box::new(record), outcome),
                    None => WorkerCall::Sent(request),
                }
            }
            WorkerCall::Responded(record, outcome) => {
                worker.task = self.on_response(worker, &record, outcome);
                WorkerCall::Idle
            }
        };
    }

    fn request(&mut self, worker: &LockModelWorker) -> Option<ChangeRequest> {
        let unchanged = |bug| match self.has_bug(bug) {
            true => ChangeCondition::None,
            false => ChangeCondition::Revision(worker.revision),
        };
        let token = |bug| if self.has_bug(bug) { 0 } else { worker.token };
        let put = ValueChange::Put("a value".into());
        let (condition, token, change) = match worker.task {
            WorkerTask::Poll => return None,
            WorkerTask::Take => (unchanged(LockBug::TakeBlindly), 0, put),
            WorkerTask::Read => {
                (ChangeCondition::None, token(LockBug::ReadWithoutToken), ValueChange::Keep)
            }
            WorkerTask::Write { .. } => {
                (ChangeCondition::None, token(LockBug::WriteWithoutToken), put)
            }
            WorkerTask::Renew => (unchanged(LockBug::RenewBlindly), 0, put),
            WorkerTask::Release => (unchanged(LockBug::ReleaseBlindly), 0, ValueChange::Delete),
        };
        Some(ChangeRequest { token, ..ChangeRequest::new(self.rng.random(), 0, condition, change) })
    }

    /// Returns a worker's next task after a response. The worker does not check its clock first,
    /// because it could pause right after the check.
    fn on_response(
        &mut self,
        worker: &mut LockModelWorker,
        record: &RegisterRecord,
        outcome: Option<ChangeOutcome>,
    ) -> WorkerTask {
        match (worker.task, outcome) {
            (WorkerTask::Poll, _) => self.poll(worker, record),
            (WorkerTask::Take, Some(ChangeOutcome::Done { revision, .. })) => {
                let source =
                    if self.has_bug(LockBug::TokenFromClock) { worker.sent_at } else { revision };
                worker.token = LockNumber::for_key("the token fits in 64 bits", b"page")
                    .token(source)
                    .expect("small");
                self.holders.insert((revision, worker.token));
                self.hold(worker, revision)
            }
            (WorkerTask::Renew, Some(ChangeOutcome::Done { revision, .. })) => {
                self.hold(worker, revision)
            }
            (WorkerTask::Read, Some(ChangeOutcome::Unchanged { .. })) => {
                WorkerTask::Write { read: record.revision }
            }
            (WorkerTask::Write { read }, Some(ChangeOutcome::Done { before, .. })) => {
                self.check(before == read, LockViolation::LostUpdate);
                self.written_at = self.now;
                if self.rng.random_bool(0.6) {
                    return WorkerTask::Renew;
                }
                worker.holds_until = 0;
                WorkerTask::Release
            }
            // The lock was released, or the request was rejected.
            _ => {
                (worker.holds_until, worker.waiting_since) = (0, None);
                WorkerTask::Poll
            }
        }
    }

    fn poll(&self, worker: &mut LockModelWorker, lock: &RegisterRecord) -> WorkerTask {
        if lock.revision != worker.revision && !self.has_bug(LockBug::IgnoreRenewal) {
            worker.waiting_since = None;
        }
        worker.revision = lock.revision;
        let now = self.clock(worker);
        let waited = now - *worker.waiting_since.get_or_insert(now);
        let has_expired = waited >= TTL && !self.has_bug(LockBug::WaitForRelease);
        if lock.value.is_none() || has_expired { WorkerTask::Take } else { WorkerTask::Poll }
    }

    fn hold(&self, worker: &mut LockModelWorker, revision: u64) -> WorkerTask {
        let from = if self.has_bug(LockBug::CountFromAnswer) {
            self.clock(worker)
        } else {
            worker.sent_at
        };
        (worker.revision, worker.holds_until) = (revision, from + TTL * 2 / 3);
        WorkerTask::Read
    }

    fn clock(&self, worker: &LockModelWorker) -> u64 {
        self.now * worker.rate_percent / 100
    }

    fn has_bug(&self, bug: LockBug) -> bool {
        self.bug == Some(bug)
    }

    fn check(&mut self, condition: bool, violation: LockViolation) {
        if !condition {
            self.violations.insert(violation);
        }
    }
}
