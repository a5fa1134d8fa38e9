//! A read: any node asks the owners what they have.
//!
//! If a majority has the same record, that is the answer. If not, a change is under way, or its home has died in the midst of it: the newest
//! record is then brought to a majority, as it is, before anybody is told of it. Otherwise the next reader could miss it. (Attiya, Bar-Noy, Dolev, *Sharing Memory Robustly
//! in Message-Passing Systems*, 1995.)

use atoll_ring::{NodeId, Owners};

use crate::{Majority, Record, Stamped, Verdict};

/// A read under way.
#[derive(Clone, Debug)]
pub struct Reading<R = Record> {
    nobody: Majority,
    answered: Majority,
    /// Who has the newest record that was seen.
    holders: Majority,
    newest: R,
    /// That record is on its way to others.
    is_completing: bool,
}

/// What to do next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step<R = Record> {
    /// Wait for more answers.
    Wait,
    /// This is the answer.
    Answer(R),
    /// Ask all owners that do not have this record to accept it.
    Complete(R),
    /// Too many refuse: read again.
    Again,
}

impl<R: Stamped> Reading<R> {
    /// Nobody has answered yet. `oldest` is what owners have that have accepted nothing.
    #[must_use]
    pub fn among(owners: Owners<'_>, oldest: R) -> Self {
        let nobody = Majority::among(owners);
        let (answered, holders) = (nobody.clone(), nobody.clone());
        Reading { nobody, answered, holders, newest: oldest, is_completing: false }
    }

    /// An owner has this record, on its disk.
    pub fn heard(&mut self, owner: NodeId, record: &R) -> Step<R> {
        self.count(owner, record, true)
    }

    /// Counts an owner that holds this record only as a copy; see [`crate::Acceptor::recover`].
    pub fn heard_copy(&mut self, owner: NodeId, record: &R) -> Step<R> {
        self.count(owner, record, false)
    }

    fn count(&mut self, owner: NodeId, record: &R, is_accepted: bool) -> Step<R> {
        if self.is_completing {
            return Step::Wait; // it was asked to accept by now
        }
        if record.stamp() > self.newest.stamp() {
            self.newest = record.clone();
            self.holders = self.nobody.clone();
        }
        if is_accepted && record.stamp() == self.newest.stamp() {
            self.holders.agree(owner);
        }
        match (self.answered.agree(owner), self.holders.verdict()) {
            (Verdict::Won, Verdict::Won) => Step::Answer(self.newest.clone()),
            (Verdict::Won, _) => {
                self.is_completing = true;
                Step::Complete(self.newest.clone())
            }
            (Verdict::Lost, _) => Step::Again,
            (Verdict::Pending, _) => Step::Wait,
        }
    }

    /// Whether this owner is known to have the newest record.
    #[must_use]
    pub fn holds(&self, owner: NodeId) -> bool {
        self.holders.has(owner)
    }

    /// An owner has accepted the record.
    pub fn accepted(&mut self, owner: NodeId) -> Step<R> {
        match self.holders.agree(owner) {
            Verdict::Won => Step::Answer(self.newest.clone()),
            Verdict::Lost => Step::Again,
            Verdict::Pending => Step::Wait,
        }
    }

    /// An owner has no answer, or does not accept the record.
    pub fn refused(&mut self, owner: NodeId) -> Step<R> {
        let majority = if self.is_completing { &mut self.holders } else { &mut self.answered };
        match majority.refuse(owner) {
            Verdict::Lost => Step::Again,
            Verdict::Won | Verdict::Pending => Step::Wait,
        }
    }
}
