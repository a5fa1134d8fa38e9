//! An owner's part.

use serde::{Deserialize, Serialize};

use crate::{Ballot, Record, Stamp};

/// What owners keep and pass on. Its age is all that most of this has to know, so a value need not be read to be replaced.
pub trait Stamped: Clone {
    /// How old it is.
    fn stamp(&self) -> Stamp;
}

impl Stamped for Record {
    fn stamp(&self) -> Stamp {
        self.stamp
    }
}

/// An owner's copy of a key: what it has accepted, and what it has promised.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Acceptor<R = Record> {
    promised: Ballot,
    record: R,
    /// The record came from [`Acceptor::recover`] and has not been accepted since.
    is_copy: bool,
}

/// Something newer was promised, or accepted, already.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Refused {
    /// The ballot that counts here.
    pub promised: Ballot,
}

impl<R: Stamped> Acceptor<R> {
    /// What an owner has on its disk. Whoever has accepted a record has promised its ballot.
    #[must_use]
    pub fn new(promised: Ballot, record: R) -> Self {
        Acceptor { promised: promised.max(record.stamp().ballot), record, is_copy: false }
    }

    /// Like [`Acceptor::new`], for a stored record that came from [`Acceptor::recover`].
    #[must_use]
    pub fn with_copy(promised: Ballot, record: R) -> Self {
        Acceptor { is_copy: true, ..Acceptor::new(promised, record) }
    }

    /// Promises to accept nothing below a ballot, and shows what it has. The answer counts when the promise is on the disk.
    ///
    /// # Errors
    /// A higher ballot was promised.
    pub fn prepare(&mut self, ballot: Ballot) -> Result<&R, Refused> {
        self.check(ballot)?;
        self.promised = ballot;
        Ok(&self.record)
    }

    /// Accepts a record, if it is newer than the one that is here. Whoever sends it, and why: a change, or a read that brings it to more
    /// owners, or a repair. The answer counts when the record is on the disk.
    ///
    /// # Errors
    /// A higher ballot than the record's was promised.
    pub fn accept(&mut self, record: &R) -> Result<Stamp, Refused> {
        let stamp = record.stamp();
        self.check(stamp.ballot)?;
        self.promised = stamp.ballot;
        self.is_copy = false;
        if stamp > self.record.stamp() {
            self.record = record.clone();
        }
        Ok(stamp)
    }

    /// Takes over what another owner has, if that is newer, **whatever was promised**: for an owner that joins. It lacks
    /// what others know it to have, and a promise is no reason to go on lacking it.
    pub fn copy(&mut self, record: &R) {
        if record.stamp() > self.record.stamp() {
            self.record = record.clone();
        }
    }

    /// Stores another owner's record if it is newer, regardless of promises, and marks it as a copy.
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

    /// What it has accepted last.
    #[must_use]
    pub fn record(&self) -> &R {
        &self.record
    }

    /// What it has promised.
    #[must_use]
    pub fn promised(&self) -> Ballot {
        self.promised
    }

    fn check(&self, ballot: Ballot) -> Result<(), Refused> {
        match ballot < self.promised {
            true => Err(Refused { promised: self.promised }),
            false => Ok(()),
        }
    }
}
