//! Linearizable reads, which any node can coordinate.
//!
//! If a majority has the newest record, it is the result. Otherwise a change is in progress or its
//! proposer has failed, and the record is first written back to a majority so that the next read
//! cannot miss it (Attiya, Bar-Noy and Dolev, *Sharing Memory Robustly in Message-Passing Systems*,
//! 1995).

use atoll_ring::{NodeId, PartitionOwners};

use crate::{Majority, MajorityVerdict, RegisterRecord, Stamped};

/// The state of a read in progress.
#[derive(Clone, Debug)]
pub struct PaxosRead<R = RegisterRecord> {
    empty: Majority,
    responded: Majority,
    /// The owners that have the newest record seen so far.
    holders: Majority,
    newest: R,
    /// True once the write-back has started.
    is_writing_back: bool,
}

/// The next action of a read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReadStep<R = RegisterRecord> {
    /// Wait for more responses.
    Wait,
    /// Return this record.
    Return(R),
    /// Send this record to all owners that lack it, for acceptance.
    WriteBack(R),
    /// Too many owners refused. Restart the read.
    Retry,
}

impl<R: Stamped> PaxosRead<R> {
    /// Starts a read. `oldest` is the record of an owner that has accepted nothing.
    #[must_use]
    pub fn new(owners: PartitionOwners, oldest: R) -> Self {
        let empty = Majority::new(owners);
        let (responded, holders) = (empty.clone(), empty.clone());
        PaxosRead { empty, responded, holders, newest: oldest, is_writing_back: false }
    }

    /// Counts an owner that has durably accepted this record.
    pub fn on_record(&mut self, owner: NodeId, record: &R) -> ReadStep<R> {
        self.count(owner, record, true)
    }

    /// Counts an owner that holds this record only as a copy; see [`crate::Acceptor::recover`].
    pub fn on_copy(&mut self, owner: NodeId, record: &R) -> ReadStep<R> {
        self.count(owner, record, false)
    }

    fn count(&mut self, owner: NodeId, record: &R, is_accepted: bool) -> ReadStep<R> {
        if self.is_writing_back {
            return ReadStep::Wait; // the write-back has already been sent
        }
        if record.stamp() > self.newest.stamp() {
            self.newest = record.clone();
            self.holders = self.empty.clone();
        }
        if is_accepted && record.stamp() == self.newest.stamp() {
            self.holders.agree(owner);
        }
        match (self.responded.agree(owner), self.holders.verdict()) {
            (MajorityVerdict::Reached, MajorityVerdict::Reached) => {
                ReadStep::Return(self.newest.clone())
            }
            (MajorityVerdict::Reached, _) => {
                self.is_writing_back = true;
                ReadStep::WriteBack(self.newest.clone())
            }
            (MajorityVerdict::Failed, _) => ReadStep::Retry,
            (MajorityVerdict::Pending, _) => ReadStep::Wait,
        }
    }

    /// Returns true if this owner is known to have the newest record.
    #[must_use]
    pub fn holds(&self, owner: NodeId) -> bool {
        self.holders.has_agreed(owner)
    }

    /// Counts an owner that has accepted the write-back.
    pub fn accepted(&mut self, owner: NodeId) -> ReadStep<R> {
        match self.holders.agree(owner) {
            MajorityVerdict::Reached => ReadStep::Return(self.newest.clone()),
            MajorityVerdict::Failed => ReadStep::Retry,
            MajorityVerdict::Pending => ReadStep::Wait,
        }
    }

    /// Counts an owner that failed to respond or rejected the write-back.
    pub fn refused(&mut self, owner: NodeId) -> ReadStep<R> {
        let majority = if self.is_writing_back { &mut self.holders } else { &mut self.responded };
        match majority.refuse(owner) {
            MajorityVerdict::Failed => ReadStep::Retry,
            MajorityVerdict::Reached | MajorityVerdict::Pending => ReadStep::Wait,
        }
    }
}
