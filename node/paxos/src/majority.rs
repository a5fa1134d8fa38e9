//! Whether enough owners have agreed.

use atoll_ring::{NodeId, OwnerSet, Owners};
use smallvec::SmallVec;

/// The answers to one question. While the partition moves more than half of the old owners are needed and more than half of the new
/// ones. One majority over both together can miss what the old owners decided.
#[derive(Clone, Debug)]
pub struct Majority {
    sets: SmallVec<[OwnerSet; 1]>,
    agreed: OwnerSet,
    refused: OwnerSet,
}

/// How a question stands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// It depends on who is still silent.
    Pending,
    /// Enough have agreed.
    Won,
    /// Too many have refused.
    Lost,
}

impl Majority {
    /// Nobody has answered yet.
    #[must_use]
    pub fn among(owners: Owners<'_>) -> Majority {
        Majority { sets: owners.sets(), agreed: OwnerSet::new(), refused: OwnerSet::new() }
    }

    /// An owner agrees. It counts once, and not if it has refused before.
    pub fn agree(&mut self, owner: NodeId) -> Verdict {
        if !self.refused.contains(&owner) && !self.agreed.contains(&owner) {
            self.agreed.push(owner);
        }
        self.verdict()
    }

    /// Nothing will come of this owner.
    pub fn refuse(&mut self, owner: NodeId) -> Verdict {
        if !self.refused.contains(&owner) && !self.agreed.contains(&owner) {
            self.refused.push(owner);
        }
        self.verdict()
    }

    /// Whether this owner has agreed.
    #[must_use]
    pub fn has(&self, owner: NodeId) -> bool {
        self.agreed.contains(&owner)
    }

    /// How it stands.
    #[must_use]
    pub fn verdict(&self) -> Verdict {
        let count = |set: &OwnerSet, in_set: &OwnerSet| {
            set.iter().filter(|owner| in_set.contains(owner)).count()
        };
        let is_won = |set: &OwnerSet| 2 * count(set, &self.agreed) > set.len();
        let is_lost = |set: &OwnerSet| 2 * (set.len() - count(set, &self.refused)) <= set.len();
        match () {
            () if self.sets.iter().any(is_lost) => Verdict::Lost,
            () if self.sets.iter().all(is_won) => Verdict::Won,
            () => Verdict::Pending,
        }
    }
}

/// Whom an owner has asked that has lost its memory.
///
/// It may have been part of any majority. So it says nothing before it has copied from so many others that each majority has one of them.
#[derive(Clone, Debug)]
pub struct Recovery {
    /// The other owners, in each set that it is in.
    others: SmallVec<[OwnerSet; 1]>,
    asked: OwnerSet,
}

impl Recovery {
    /// Nobody was asked yet. Begun anew with every era: only answers of owners that know the present one count.
    #[must_use]
    pub fn of(owner: NodeId, owners: Owners<'_>) -> Recovery {
        let sets = owners.sets().into_iter().filter(|set| set.contains(&owner));
        let others = sets.map(|set| set.into_iter().filter(|other| *other != owner).collect());
        Recovery { others: others.collect(), asked: OwnerSet::new() }
    }

    /// What another owner has was copied, or it will never come back.
    pub fn copied(&mut self, from: NodeId) {
        if !self.asked.contains(&from) {
            self.asked.push(from);
        }
    }

    /// Whether it may speak again.
    #[must_use]
    pub fn is_over(&self) -> bool {
        self.others.iter().all(|others| {
            let majority = others.len().div_ceil(2) + 1;
            let needed = others.len() + 1 - majority + 1;
            others.iter().filter(|other| self.asked.contains(other)).count() >= needed
        })
    }
}
