//! Random histories of one key whose tombstones are collected, with delayed and duplicated
//! requests and accepts, repair, interrupted rounds and disks that are rolled back or wiped.
//!
//! Each rule of collection is disabled once to show that a guarantee depends on it.

use std::collections::BTreeMap;

use atoll_paxos::{
    Acceptor, Ballot, ChangeCondition, ChangeOutcome, ChangeRequest, CollectionHorizon,
    HorizonVotes, Proposer, RegisterRecord, Stamp, Stamped as _, ValueChange,
};
use atoll_ring::{Epoch, NodeId};
use bytes::Bytes;
use rand::{RngExt as _, SeedableRng as _, rngs::SmallRng};

const HISTORIES: u64 = 150;
const ACTIONS: usize = 400;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CollectionBug {
    /// Owners do not promise the horizon's ballot before they compare.
    NoFence,
    /// Owners store the horizon without copying each other's records.
    NoComparison,
    /// An owner removes a tombstone although it has promised a ballot above the horizon.
    DropPromise,
    /// A proposer continues from the newest record even if a horizon supersedes it.
    TrustObsolete,
    /// Repair copies a record even if the receiver's horizon supersedes it.
    RepairObsolete,
    /// A key without a record starts again at step 0.
    RestartSteps,
    /// A key without a record claims to remember all operations.
    ForgetOperations,
}

#[derive(Clone, Default)]
struct ModelDisk {
    acceptor: Acceptor,
    /// The promise for all keys.
    fence: Ballot,
    horizon: CollectionHorizon,
}

impl ModelDisk {
    fn record(&self) -> &RegisterRecord {
        self.acceptor.record()
    }

    fn promised(&self) -> Ballot {
        self.acceptor.promised().max(self.fence).max(self.horizon.ballot)
    }

    /// Returns true if this owner knows that the other one's record is obsolete.
    fn supersedes(&self, other: &ModelDisk) -> bool {
        self.record().stamp == Stamp::default()
            && self.horizon.supersedes(other.record(), &other.horizon)
    }
}

/// A proposed record, the owners that have accepted it, and the outcome of its request.
struct ModelAccept {
    record: RegisterRecord,
    accepted: [bool; 3],
    outcome: Option<ChangeOutcome>,
    /// The highest revision that was visible when the proposer prepared.
    visible: u64,
}

struct CollectionModel {
    rng: SmallRng,
    bug: Option<CollectionBug>,
    disks: [ModelDisk; 3],
    copies: Vec<(usize, ModelDisk)>,
    requests: Vec<ChangeRequest>,
    accepts: Vec<ModelAccept>,
    /// The proposed horizon, and the number of finished steps: 3 fences, 6 comparisons and 3
    /// raises.
    round: Option<(CollectionHorizon, usize)>,
    /// The value of each revision that a client has seen.
    seen: BTreeMap<u64, Option<Bytes>>,
    /// The highest revision of a delete that was proposed.
    deleted: u64,
    /// The highest revision seen before a read returned revision 0.
    collected: u64,
    highest_step: u64,
    starts: u64,
    removals: u64,
}

type ModelResult = Result<(), &'static str>;

impl CollectionModel {
    fn run(seed: u64, bug: Option<CollectionBug>) -> Result<u64, &'static str> {
        let mut model = CollectionModel {
            rng: SmallRng::seed_from_u64(seed),
            bug,
            disks: Default::default(),
            copies: Vec::new(),
            requests: Vec::new(),
            accepts: Vec::new(),
            round: None,
            seen: BTreeMap::new(),
            deleted: 0,
            collected: 0,
            highest_step: 0,
            starts: 0,
            removals: 0,
        };
        for action in 0..ACTIONS {
            let a = model.rng.random_range(0..3);
            let b = (a + model.rng.random_range(1..3)) % 3;
            match model.rng.random_range(0..40) {
                // A tombstone is collected only if the key is idle for a whole round.
                0..=2 if action % 80 < 20 || model.rng.random_bool(0.15) => model.propose(a, b),
                0..=2 => model.advance_round(),
                3..=9 => model.deliver(a)?,
                10..=15 => model.read(a, b)?,
                16..=29 => model.advance_round(),
                30..=34 => model.sweep(a),
                35 => model.repair(a, b),
                36 => model.adopt_horizon(a, b),
                37 => model.copies.push((a, model.disks[a].clone())),
                38 => model.roll_back(),
                _ if model.rng.random_bool(0.3) => model.round = None,
                _ => {}
            }
        }
        Ok(model.removals)
    }

    fn has(&self, bug: CollectionBug) -> bool {
        self.bug == Some(bug)
    }

    fn visible(&self) -> u64 {
        self.seen.last_key_value().map_or(0, |(revision, _)| *revision)
    }

    /// Prepares at two owners and applies a new or an earlier request at the first.
    fn propose(&mut self, a: usize, b: usize) {
        self.starts += 1;
        let highest = self.disks[a].promised().max(self.disks[b].promised());
        let ballot = Ballot::above(highest, Epoch(1), NodeId(a as u32), self.starts);
        let mut votes = HorizonVotes::default();
        for owner in [a, b] {
            let trusts = self.has(CollectionBug::TrustObsolete);
            let ModelDisk { acceptor, horizon, .. } = &mut self.disks[owner];
            let horizon = if trusts {
                CollectionHorizon { ballot: Ballot::NONE, ..*horizon }
            } else {
                *horizon
            };
            votes.add(acceptor.prepare(ballot).expect("the ballot is the highest"), horizon);
        }
        let horizon = votes.highest_horizon();
        let (base, max_step) = match votes.newest() {
            Some(newest) => (newest.clone(), 0),
            None if self.has(CollectionBug::RestartSteps) => (RegisterRecord::default(), 0),
            None if self.has(CollectionBug::ForgetOperations) => (Default::default(), horizon.step),
            None => (RegisterRecord::collected(horizon), 0),
        };
        if self.requests.is_empty() || self.rng.random_bool(0.8) {
            let id = self.requests.len() as u128;
            let change = match self.rng.random_bool(0.5) {
                true => ValueChange::Put(id.to_string().into()),
                false => ValueChange::Delete,
            };
            let since = if self.has(CollectionBug::RestartSteps) { 0 } else { self.highest_step };
            self.requests.push(ChangeRequest::new(id << 32, since, ChangeCondition::None, change));
        } else {
            let (resent, last) =
                (self.rng.random_range(0..self.requests.len()), self.requests.len() - 1);
            self.requests.swap(resent, last);
        }
        let request = &self.requests[self.requests.len() - 1..];
        let (record, outcomes) = Proposer::default().next(ballot, &base, request, max_step);
        self.highest_step = self.highest_step.max(record.stamp.step);
        if record.value.is_none() {
            self.deleted = self.deleted.max(record.revision);
        }
        self.disks[a].acceptor.accept(&record).expect("the ballot is promised");
        let outcome = outcomes[0].ok().filter(|_| record.revision != base.revision);
        let (accepted, visible) = (std::array::from_fn(|owner| owner == a), self.visible());
        self.accepts.push(ModelAccept { record, accepted, outcome, visible });
    }

    /// Delivers an accept, usually a recent one. The second acceptance acknowledges the write.
    fn deliver(&mut self, to: usize) -> ModelResult {
        let back = if self.rng.random_bool(0.8) { 2 } else { 8 };
        let index = self.accepts.len().checked_sub(self.rng.random_range(1..=back));
        let Some(accept) = index.map(|index| &mut self.accepts[index]) else { return Ok(()) };
        let disk = &mut self.disks[to];
        if accept.record.stamp.ballot < disk.promised() {
            return Ok(());
        }
        disk.acceptor.accept(&accept.record).expect("nothing higher is promised");
        accept.accepted[to] = true;
        if accept.accepted.iter().filter(|accepted| **accepted).count() < 2 {
            return Ok(());
        }
        let Some(ChangeOutcome::Done { revision, .. }) = accept.outcome.take() else {
            return Ok(());
        };
        if revision <= accept.visible {
            return Err("a revision went backwards");
        }
        let value = accept.record.value.clone();
        self.observe(revision, value)
    }

    /// Reads from two owners. If they differ, a real read would run a round first.
    fn read(&mut self, a: usize, b: usize) -> ModelResult {
        let (first, second) = (&self.disks[a].acceptor, &self.disks[b].acceptor);
        if first.record().stamp != second.record().stamp || first.is_copy() || second.is_copy() {
            return Ok(());
        }
        let RegisterRecord { revision, value, .. } = first.record().clone();
        if revision == 0 {
            self.collected = self.visible();
            return if self.deleted < self.visible() { Err("a value was lost") } else { Ok(()) };
        }
        if revision < self.visible() || revision <= self.collected {
            return Err("an earlier state came back");
        }
        self.observe(revision, value)
    }

    fn observe(&mut self, revision: u64, value: Option<Bytes>) -> ModelResult {
        if value.is_some() && self.seen.iter().any(|(at, seen)| *at != revision && *seen == value) {
            return Err("a write was applied twice");
        }
        match *self.seen.entry(revision).or_insert(value.clone()) == value {
            true => Ok(()),
            false => Err("a revision was reused"),
        }
    }

    /// Copies a newer record regardless of promises, or drops the local one if it is obsolete.
    fn repair(&mut self, to: usize, from: usize) {
        let (source, repairs_obsolete) =
            (self.disks[from].clone(), self.has(CollectionBug::RepairObsolete));
        let disk = &mut self.disks[to];
        let is_covered =
            disk.record().is_collectable() && disk.record().stamp.step <= source.horizon.step;
        if source.supersedes(disk) && !is_covered {
            disk.acceptor = Acceptor::new(disk.acceptor.promised(), RegisterRecord::default());
        } else if !disk.supersedes(&source) || repairs_obsolete {
            disk.acceptor.recover(source.record());
        }
    }

    fn adopt_horizon(&mut self, to: usize, from: usize) {
        self.repair(to, from);
        self.raise(to, self.disks[from].horizon);
    }

    fn raise(&mut self, owner: usize, to: CollectionHorizon) {
        let horizon = &mut self.disks[owner].horizon;
        (horizon.ballot, horizon.step) = (horizon.ballot.max(to.ballot), horizon.step.max(to.step));
    }

    fn advance_round(&mut self) {
        let Some((horizon, done)) = self.round else {
            // Other keys share the horizon, so it may be anywhere.
            let round = self.disks[self.rng.random_range(0..3)].promised().round;
            let ballot = Ballot::after_round(Epoch(1), round + self.rng.random_range(0..3));
            let step = self.highest_step.saturating_sub(self.rng.random_range(0..2));
            self.round = Some((CollectionHorizon { ballot, step }, 0));
            return;
        };
        let owner = done % 3;
        match done / 3 {
            0 if self.has(CollectionBug::NoFence) => {}
            0 => self.disks[owner].fence = self.disks[owner].fence.max(horizon.ballot),
            1 | 2 if self.has(CollectionBug::NoComparison) => {}
            distance @ (1 | 2) => self.adopt_horizon(owner, (owner + distance) % 3),
            _ => self.raise(owner, horizon),
        }
        self.round = (done < 11).then_some((horizon, done + 1));
    }

    fn sweep(&mut self, owner: usize) {
        let drops_promise = self.has(CollectionBug::DropPromise);
        let ModelDisk { acceptor, horizon, .. } = &mut self.disks[owner];
        let Stamp { ballot, step } = acceptor.record().stamp;
        let ballot = if drops_promise { ballot } else { acceptor.promised() };
        if acceptor.record().is_collectable() && ballot <= horizon.ballot && step <= horizon.step {
            self.removals += u64::from(acceptor.record().revision > 0);
            *acceptor = Acceptor::default();
        }
    }

    /// Replaces a disk with an earlier copy or an empty one, if the other owners agree and
    /// therefore need nothing from it. The owner takes their promises, as at every start, but votes
    /// without copying from them.
    fn roll_back(&mut self) {
        let (owner, copy) = match self.copies.get(self.rng.random_range(0..=self.copies.len())) {
            Some(copy) => copy.clone(),
            None => (self.rng.random_range(0..3), ModelDisk::default()),
        };
        let (first, second) = (&self.disks[(owner + 1) % 3], &self.disks[(owner + 2) % 3]);
        let is_redundant = (first.record().stamp, first.horizon)
            == (second.record().stamp, second.horizon)
            && self.disks[owner].record().stamp == first.record().stamp
            && self.disks[owner].horizon == first.horizon
            && !first.acceptor.is_copy()
            && !second.acceptor.is_copy();
        if is_redundant {
            let round = first.promised().max(second.promised()).round;
            let fence = Ballot::after_round(Epoch(1), round);
            (self.disks[owner], self.round) = (ModelDisk { fence, ..copy }, None);
            self.accepts.iter_mut().for_each(|accept| accept.outcome = None);
        }
    }
}

#[test]
fn collection_preserves_values_revisions_and_deduplication() {
    let removals = (0..HISTORIES).map(|seed| {
        CollectionModel::run(seed, None).unwrap_or_else(|problem| panic!("seed {seed}: {problem}"))
    });
    assert!(removals.sum::<u64>() > HISTORIES, "the histories collect tombstones");
}

#[test]
#[ignore = "a longer search; run it after changing the rules"]
fn collection_is_safe_in_many_histories() {
    for seed in HISTORIES..5000 {
        CollectionModel::run(seed, None).unwrap_or_else(|problem| panic!("seed {seed}: {problem}"));
    }
}

#[test]
fn each_collection_bug_causes_a_violation() {
    use CollectionBug::*;
    let bugs = [
        NoFence,
        NoComparison,
        DropPromise,
        TrustObsolete,
        RepairObsolete,
        RestartSteps,
        ForgetOperations,
    ];
    let is_missed = |bug: &CollectionBug| {
        (0..20 * HISTORIES).all(|seed| CollectionModel::run(seed, Some(*bug)).is_ok())
    };
    assert_eq!(Vec::from_iter(bugs.into_iter().filter(is_missed)), []);
}
