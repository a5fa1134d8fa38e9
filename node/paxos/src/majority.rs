//! Majority quorums for consensus and recovery.

use atoll_ring::{NodeId, OwnerSet, PartitionOwners};
use smallvec::SmallVec;

/// The votes on one request. While the partition moves, separate majorities of the old and the new
/// owners are required, because one majority of their union could miss a decision of the old
/// owners.
#[derive(Clone, Debug)]
pub struct Majority {
    sets: SmallVec<OwnerSet, 1>,
    agreed: OwnerSet,
    refused: OwnerSet,
}

/// The state of a majority quorum.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MajorityVerdict {
    /// The result depends on outstanding responses.
    Pending,
    /// A majority has agreed.
    Reached,
    /// A majority is no longer possible.
    Failed,
}

impl Majority {
    /// Starts a vote among `owners`.
    #[must_use]
    pub fn new(owners: PartitionOwners) -> Majority {
        let sets = owners.sets();
        debug_assert!(!sets.is_empty(), "without owners, a majority would need no vote");
        Majority { sets, agreed: OwnerSet::new(), refused: OwnerSet::new() }
    }

    /// Records an owner's agreement. Only an owner's first vote counts.
    pub fn agree(&mut self, owner: NodeId) -> MajorityVerdict {
        if !self.refused.contains(&owner) && !self.agreed.contains(&owner) {
            self.agreed.push(owner);
        }
        self.verdict()
    }

    /// Records an owner's refusal or failure.
    pub fn refuse(&mut self, owner: NodeId) -> MajorityVerdict {
        if !self.refused.contains(&owner) && !self.agreed.contains(&owner) {
            self.refused.push(owner);
        }
        self.verdict()
    }

    /// Returns true if this owner has agreed.
    #[must_use]
    pub fn has_agreed(&self, owner: NodeId) -> bool {
        self.agreed.contains(&owner)
    }

    /// Returns the state of the quorum.
    #[must_use]
    pub fn verdict(&self) -> MajorityVerdict {
        let count = |set: &OwnerSet, voters: &OwnerSet| {
            set.iter().filter(|owner| voters.contains(owner)).count()
        };
        let is_reached = |set: &OwnerSet| 2 * count(set, &self.agreed) > set.len();
        let has_failed = |set: &OwnerSet| 2 * (set.len() - count(set, &self.refused)) <= set.len();
        match () {
            () if self.sets.iter().any(has_failed) => MajorityVerdict::Failed,
            () if self.sets.iter().all(is_reached) => MajorityVerdict::Reached,
            () => MajorityVerdict::Pending,
        }
    }
}

/// The progress of an owner that is recovering from data loss.
///
/// The owner may have been part of any majority, so it must not vote until it has copied from
/// enough other owners to intersect every majority.
#[derive(Clone, Debug)]
pub struct AcceptorRecovery {
    /// The other owners of each set that contains this owner.
    others: SmallVec<OwnerSet, 1>,
    sources: OwnerSet,
}

impl AcceptorRecovery {
    /// Starts recovery. It must restart in each partition epoch, because only responses from owners
    /// in the current epoch count.
    #[must_use]
    pub fn new(owner: NodeId, owners: PartitionOwners) -> AcceptorRecovery {
        let sets = owners.sets().into_iter().filter(|set| set.contains(&owner));
        let others = sets.map(|set| set.into_iter().filter(|other| *other != owner).collect());
        AcceptorRecovery { others: others.collect(), sources: OwnerSet::new() }
    }

    /// Records that another owner's data was copied, or that the owner is permanently lost.
    pub fn copied(&mut self, from: NodeId) {
        if !self.sources.contains(&from) {
            self.sources.push(from);
        }
    }

    /// Returns true if the owner may vote again.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.others.iter().all(|others| {
            let majority = others.len().div_ceil(2) + 1;
            let needed = others.len() + 1 - majority + 1;
            others.iter().filter(|other| self.sources.contains(other)).count() >= needed
        })
    }
}
