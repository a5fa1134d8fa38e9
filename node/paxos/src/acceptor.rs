//! The Paxos acceptor, which runs on each owner.

use serde::{Deserialize, Serialize};

use crate::{Ballot, RegisterRecord, Stamp};

/// A record with a stamp. The protocol mostly needs only the stamp, so a value can be replaced
/// without being read.
pub trait Stamped: Clone {
    /// Returns the version of the record.
    fn stamp(&self) -> Stamp;

    /// Returns true if the record holds nothing that a [horizon](crate::CollectionHorizon) cannot
    /// replace: no value, fencing token, intent or unfinished commit.
    fn is_collectable(&self) -> bool {
        false
    }
}

impl Stamped for RegisterRecord {
    fn stamp(&self) -> Stamp {
        self.stamp
    }

    fn is_collectable(&self) -> bool {
        self.value.is_none()
            && self.token == 0
            && self.intent().is_none()
            && self.committed().is_empty()
    }
}

/// An owner's state for one key: its promised ballot and accepted record.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Acceptor<R = RegisterRecord> {
    promised: Ballot,
    record: R,
    /// The record came from [`Acceptor::recover`] and has not been accepted since.
    is_copy: bool,
}

/// The error returned when a higher ballot has already been promised or accepted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BallotRejected {
    /// The currently promised ballot.
    pub promised: Ballot,
}

impl<R: Stamped> Acceptor<R> {
    /// Creates an acceptor from stored state. Accepting a record implies promising its ballot.
    #[must_use]
    pub fn new(promised: Ballot, record: R) -> Self {
        Acceptor { promised: promised.max(record.stamp().ballot), record, is_copy: false }
    }

    /// Like [`Acceptor::new`], for a stored record that came from [`Acceptor::recover`].
    #[must_use]
    pub fn with_copy(promised: Ballot, record: R) -> Self {
        Acceptor { is_copy: true, ..Acceptor::new(promised, record) }
    }

    /// Promises to reject lower ballots and returns the accepted record. The caller must persist
    /// the promise before responding.
    ///
    /// # Errors
    /// A higher ballot was promised.
    pub fn prepare(&mut self, ballot: Ballot) -> Result<&R, BallotRejected> {
        self.check(ballot)?;
        self.promised = ballot;
        Ok(&self.record)
    }

    /// Accepts a record from a proposal, read write-back or repair, and stores it if it is newer.
    /// The caller must persist it before responding.
    ///
    /// # Errors
    /// A higher ballot than the record's was promised.
    pub fn accept(&mut self, record: &R) -> Result<Stamp, BallotRejected> {
        let stamp = record.stamp();
        self.check(stamp.ballot)?;
        self.promised = stamp.ballot;
        self.is_copy = false;
        if stamp > self.record.stamp() {
            self.record = record.clone();
        }
        Ok(stamp)
    }

    /// Stores another owner's record if it is newer, **regardless of promises**. A joining owner
    /// must receive the records of the owner that it replaces, even if it has already promised a
    /// higher ballot.
    pub fn copy(&mut self, record: &R) {
        if record.stamp() > self.record.stamp() {
            self.record = record.clone();
        }
    }

    /// Stores another owner's record if it is newer, regardless of promises, and marks it as a
    /// copy.
    ///
    /// The owner may have accepted the record before a rollback, so it must report it to proposers
    /// and readers. It may also have promised to refuse it, so the copy is not a vote.
    pub fn recover(&mut self, record: &R) {
        if record.stamp() > self.record.stamp() {
            *self = Acceptor::with_copy(self.promised, record.clone());
        }
    }

    /// Returns true if holding the record does not count towards the majority that chooses it.
    #[must_use]
    pub fn is_copy(&self) -> bool {
        self.is_copy
    }

    /// Returns the last accepted record.
    #[must_use]
    pub fn record(&self) -> &R {
        &self.record
    }

    /// Returns the promised ballot.
    #[must_use]
    pub fn promised(&self) -> Ballot {
        self.promised
    }

    fn check(&self, ballot: Ballot) -> Result<(), BallotRejected> {
        match ballot < self.promised {
            true => Err(BallotRejected { promised: self.promised }),
            false => Ok(()),
        }
    }
}
