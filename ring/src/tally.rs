//! Counts replica responses to decide whether a quorum is reached.
//!
//! A quorum is reached when enough owners have responded, and fails as soon as the outstanding
//! responses can no longer make up the number. While a partition moves, a request needs a quorum in
//! **both** the old and the new owner set, and fails as soon as either becomes impossible.
//!
//! ```text
//!   owner set       quorum   n1 and n3 have acked   n4 has also acked
//!   old: n1 n2 n3   2        reached                reached
//!   new: n1 n2 n4   2        pending                reached
//! ```
//!
//! With several datacenters, each owner set can have several [`QuorumClause`]s, all of which must
//! be met.
//!
//! Counting a joining node as an ordinary ack instead would lose acknowledged writes.
//!
//! In a sloppy quorum, a fallback may fill the replica slot of an owner. Each slot counts once,
//! whether the owner, the fallback or both respond:
//!
//! ```text
//!   owners n1 n2 n3    needed 2:  n1 acks, fallback n5 acks for n2   reached, unless pw = 2
//! ```

use smallvec::SmallVec;

use crate::{NodeId, PartitionOwners, QuorumClause, QuorumClauses, QuorumRequirements};

/// The votes of one request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct QuorumTally {
    owners: PartitionOwners,
    clauses: QuorumClauses,
    /// Sorted by owner. Slots without any response are absent.
    slots: SmallVec<(NodeId, SlotVotes), 4>,
    sloppy: bool,
    /// The result of the votes so far, which callers check much more often than it changes.
    outcome: QuorumOutcome,
}

impl QuorumTally {
    /// Creates a tally without votes. If `sloppy` is true, fallbacks may fill the owners' slots.
    #[must_use]
    pub fn new(
        owners: PartitionOwners,
        requirements: QuorumRequirements,
        sloppy: bool,
    ) -> QuorumTally {
        let mut tally = QuorumTally {
            owners,
            clauses: requirements.clauses(owners),
            slots: SmallVec::new(),
            sloppy,
            outcome: QuorumOutcome::Pending,
        };
        tally.update_outcome();
        tally
    }

    /// Returns a tally without votes for writing back the result of this read. Each clause requires
    /// as many replicas as the read did, and enough that a later read with that clause overlaps
    /// them.
    #[must_use]
    pub fn for_write_back(&self) -> QuorumTally {
        let mut tally = QuorumTally { slots: SmallVec::new(), ..self.clone() };
        for clause in &mut tally.clauses {
            clause.owner_acks = clause.write_back_acks(clause.owner_acks);
            clause.acks = clause.write_back_acks(clause.acks).max(clause.owner_acks);
        }
        tally.update_outcome();
        tally
    }

    /// Records an owner's vote and returns the current outcome.
    ///
    /// Each node counts once. Its vote may advance from written to durable. A refusal after a write
    /// keeps the ack but rules out the fsync. Other repeated votes and votes from nodes outside the
    /// owner sets are ignored, so a decided outcome never changes.
    pub fn add(&mut self, owner: NodeId, vote: ReplicaVote) -> QuorumOutcome {
        if let Some(slot) = self.slot_mut(owner) {
            slot.owner = slot.owner.after(vote);
        }
        self.update_outcome()
    }

    /// Records the vote of the fallback for this owner. A refusal means that no other fallback will
    /// be tried.
    ///
    /// The vote is ignored in a strict quorum or if `owner` is not in an owner set.
    pub fn add_fallback(&mut self, owner: NodeId, vote: ReplicaVote) -> QuorumOutcome {
        if let Some(slot) = self.slot_mut(owner) {
            slot.fallback = slot.fallback.after(vote);
        }
        self.update_outcome()
    }

    /// Returns the outcome: reached in every clause, failed in any, or pending.
    #[must_use]
    pub fn outcome(&self) -> QuorumOutcome {
        self.outcome
    }

    fn update_outcome(&mut self) -> QuorumOutcome {
        let outcomes = self.clauses.iter().map(|clause| self.outcome_in(clause));
        let worst =
            outcomes.max_by_key(|it| (*it == QuorumOutcome::Failed, *it == QuorumOutcome::Pending));
        self.outcome = worst.unwrap_or(QuorumOutcome::Reached);
        self.outcome
    }

    /// Returns true if the outcome depends on further votes.
    #[must_use]
    pub fn is_pending(&self) -> bool {
        self.outcome() == QuorumOutcome::Pending
    }

    /// Returns the number of slots with an ack, durable or not.
    #[must_use]
    pub fn acks(&self) -> u8 {
        count_acked(self.slots.iter().map(|(_, slot)| *slot))
    }

    /// Returns the number of distinct owners and fallbacks with a durable ack.
    #[must_use]
    pub fn durable_acks(&self) -> u8 {
        let durable = |state: AckState| u8::from(state == AckState::Durable);
        self.slots.iter().map(|(_, slot)| durable(slot.owner) + durable(slot.fallback)).sum()
    }

    /// Returns true if this owner or its fallback has acked.
    #[must_use]
    pub fn has_acked(&self, owner: NodeId) -> bool {
        self.slot(owner).any(AckState::acked)
    }

    /// Returns the clauses that must all be met.
    #[must_use]
    pub fn clauses(&self) -> &[QuorumClause] {
        &self.clauses
    }

    /// Returns true if this owner's slot counts toward any clause.
    #[must_use]
    pub fn counts(&self, owner: NodeId) -> bool {
        self.share_clause(owner, owner)
    }

    /// Returns true if both owners' slots count toward the same clause.
    #[must_use]
    pub fn share_clause(&self, one: NodeId, other: NodeId) -> bool {
        let mut clauses = self.clauses.iter();
        clauses.any(|clause| clause.owners.contains(&one) && clause.owners.contains(&other))
    }

    /// Returns the clause that is furthest from being met, with its number of acked slots. A clause
    /// that has failed ranks before one that is pending. Returns `None` if no response is needed.
    #[must_use]
    pub fn weakest(&self) -> Option<(&QuorumClause, u8)> {
        let acks = |clause: &QuorumClause| {
            count_acked(clause.owners.iter().map(|owner| self.slot(*owner)))
        };
        let clause = self.clauses.iter().max_by_key(|clause| {
            let outcome = self.outcome_in(clause);
            let missing = clause.acks.saturating_sub(acks(clause));
            (outcome == QuorumOutcome::Failed, outcome == QuorumOutcome::Pending, missing)
        })?;
        Some((clause, acks(clause)))
    }

    /// Returns the outcome of one clause.
    #[must_use]
    pub fn outcome_in(&self, clause: &QuorumClause) -> QuorumOutcome {
        let needed = [clause.acks, clause.owner_acks, clause.durable];
        let mut missing = needed;
        let mut unattainable = needed;
        let subtract = |counts: &mut [u8; 3], votes: [bool; 3]| {
            *counts = std::array::from_fn(|at| counts[at].saturating_sub(votes[at].into()));
        };
        for slot in clause.owners.iter().map(|owner| self.slot(*owner)) {
            let is_durable = slot.any(|state| state == AckState::Durable);
            subtract(&mut missing, [slot.any(AckState::acked), slot.owner.acked(), is_durable]);
            let may_ack = slot.any(AckState::may_ack);
            let may_be_durable = slot.any(AckState::may_be_durable);
            subtract(&mut unattainable, [may_ack, slot.owner.may_ack(), may_be_durable]);
        }
        match (missing, unattainable) {
            ([0, 0, 0], _) => QuorumOutcome::Reached,
            (_, [0, 0, 0]) => QuorumOutcome::Pending,
            _ => QuorumOutcome::Failed,
        }
    }

    fn slot(&self, owner: NodeId) -> SlotVotes {
        let fallback = if self.sloppy { AckState::NoResponse } else { AckState::Refused };
        let empty = SlotVotes { owner: AckState::NoResponse, fallback };
        self.index_of(owner).map_or(empty, |index| self.slots[index].1)
    }

    fn slot_mut(&mut self, owner: NodeId) -> Option<&mut SlotVotes> {
        if !self.owners.contains(owner) {
            return None;
        }
        let index = self.index_of(owner).unwrap_or_else(|index| {
            self.slots.insert(index, (owner, self.slot(owner)));
            index
        });
        Some(&mut self.slots[index].1)
    }

    /// Returns the index of an owner's slot, or its insertion point.
    fn index_of(&self, owner: NodeId) -> Result<usize, usize> {
        self.slots.binary_search_by_key(&owner, |(owner, _)| *owner)
    }
}

/// The responses of one owner and its fallback.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct SlotVotes {
    owner: AckState,
    fallback: AckState,
}

impl SlotVotes {
    fn any(&self, predicate: impl Fn(AckState) -> bool) -> bool {
        predicate(self.owner) || predicate(self.fallback)
    }
}

/// The response of a replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReplicaVote {
    /// The write is applied and not yet fsynced.
    Written,
    /// The write is on stable storage. A read response also counts as durable.
    Durable,
    /// The request failed, or no further response will arrive.
    Refused,
}

/// The state of a quorum.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum QuorumOutcome {
    /// Enough acks have arrived.
    Reached,
    /// The quorum can no longer be reached.
    Failed,
    /// The outcome depends on outstanding responses.
    Pending,
}

/// The progress of one node: `NoResponse → Written → Durable`. Either step may be refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum AckState {
    NoResponse,
    Written,
    Durable,
    /// The write is applied, but its fsync failed or will not be reported.
    WrittenOnly,
    Refused,
}

impl AckState {
    fn after(self, vote: ReplicaVote) -> AckState {
        match (self, vote) {
            (AckState::NoResponse | AckState::Written, ReplicaVote::Durable) => AckState::Durable,
            (AckState::NoResponse | AckState::Written, ReplicaVote::Written) => AckState::Written,
            (AckState::NoResponse, ReplicaVote::Refused) => AckState::Refused,
            (AckState::Written, ReplicaVote::Refused) => AckState::WrittenOnly,
            (AckState::Durable | AckState::WrittenOnly | AckState::Refused, _) => self,
        }
    }

    fn acked(self) -> bool {
        matches!(self, AckState::Written | AckState::Durable | AckState::WrittenOnly)
    }

    fn may_ack(self) -> bool {
        self != AckState::Refused
    }

    fn may_be_durable(self) -> bool {
        matches!(self, AckState::NoResponse | AckState::Written | AckState::Durable)
    }
}

/// Counts the slots in which the owner or a fallback has acknowledged.
fn count_acked(slots: impl Iterator<Item = SlotVotes>) -> u8 {
    let count = slots.filter(|slot| slot.any(AckState::acked)).count();
    u8::try_from(count).unwrap_or(u8::MAX) // there are at most two sets of 16 owners
}
