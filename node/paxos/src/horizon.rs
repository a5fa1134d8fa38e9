//! Collection of tombstones behind a horizon that covers all keys of a partition.
//!
//! A tombstone does four things: it outranks older values, holds a promise, keeps revisions
//! increasing, and remembers recent operations. A [`CollectionHorizon`] does the same for many keys
//! at once. The caller establishes it in three steps, each after all owners have finished the
//! previous one (compare the deletion process of Rystsov, *CASPaxos*, 2018, section 3.1):
//!
//! 1. Every owner durably promises the horizon's ballot for all keys.
//! 2. Every owner copies the newer records of all other owners.
//! 3. Every owner stores the horizon. It may then remove a record that [is
//!    collectable](Stamped::is_collectable), if the horizon covers its stamp and its promise.
//!
//! An owner with a horizon thus holds every live record up to the horizon's ballot, and the absence
//! of a record there proves that the key was deleted. The `collection` tests violate each rule to
//! show that it is necessary.

use crate::{Ballot, Stamp, Stamped};

/// An upper bound on the ballots and steps of the tombstones that an owner has removed. The default
/// covers nothing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CollectionHorizon {
    /// No record with this or a lower ballot can be created any more.
    pub ballot: Ballot,
    /// A key without a record continues above this step.
    pub step: u64,
}

impl CollectionHorizon {
    /// Returns true if a record is obsolete, given that an owner with this horizon has no record of
    /// the key. `holder` is the horizon of the owner that has the record.
    ///
    /// Between equal horizons only a tombstone is obsolete. A value was then lost by the other
    /// owner, and that loss must not spread.
    #[must_use]
    pub fn supersedes(&self, record: &impl Stamped, holder: &CollectionHorizon) -> bool {
        let Stamp { ballot, step } = record.stamp();
        ballot != Ballot::NONE
            && ballot <= self.ballot
            && (holder.ballot < self.ballot || (record.is_collectable() && step <= self.step))
    }
}

/// The records and horizons that owners have reported for one key.
#[derive(Clone, Debug)]
pub struct HorizonVotes<R> {
    records: Vec<(R, CollectionHorizon)>,
    /// The horizons of the owners that have no record.
    absent: Vec<CollectionHorizon>,
    highest: CollectionHorizon,
}

impl<R> Default for HorizonVotes<R> {
    fn default() -> Self {
        HorizonVotes {
            records: Vec::new(),
            absent: Vec::new(),
            highest: CollectionHorizon::default(),
        }
    }
}

impl<R: Stamped> HorizonVotes<R> {
    /// Adds an owner's record, and the horizon that it had at the same time.
    pub fn add(&mut self, record: &R, horizon: CollectionHorizon) {
        self.highest.ballot = self.highest.ballot.max(horizon.ballot);
        self.highest.step = self.highest.step.max(horizon.step);
        match record.stamp().ballot == Ballot::NONE {
            true => self.absent.push(horizon),
            false => self.records.push((record.clone(), horizon)),
        }
    }

    /// Returns the newest record that is not obsolete. If there is none, the key continues from
    /// [`RegisterRecord::collected`](crate::RegisterRecord::collected).
    #[must_use]
    pub fn newest(&self) -> Option<&R> {
        let is_current = |(record, holder): &&(R, CollectionHorizon)| {
            !self.absent.iter().any(|horizon| horizon.supersedes(record, holder))
        };
        let current = self.records.iter().filter(is_current).map(|(record, _)| record);
        current.max_by_key(|record| record.stamp())
    }

    /// Returns the highest ballot and step of all horizons.
    #[must_use]
    pub fn highest_horizon(&self) -> CollectionHorizon {
        self.highest
    }
}
