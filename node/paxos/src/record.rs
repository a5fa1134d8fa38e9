//! What an owner keeps of a key.

use std::collections::VecDeque;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::{
    Ballot, Change, Condition, LockNumber, Outcome, Request, Stamp, transaction::Transactions,
};

/// The value of a key, and what was done to it lately.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// Its age.
    pub stamp: Stamp,
    /// The step at which the value last changed; it rises, with jumps. 0: there never was one.
    pub revision: u64,
    /// The revision before that one; 0: there was none.
    pub before: u64,
    /// The value; none if it was deleted.
    pub value: Option<Bytes>,
    /// The greatest token of a lock that was shown to the key; 0: there was none.
    pub token: u64,
    /// The last operations, oldest first: each with its step and what came of it.
    remembered: VecDeque<(u128, u64, Outcome)>,
    /// The greatest step of an operation that is no longer among them.
    forgotten: u64,
    pub(crate) transactions: Transactions,
}

/// What a reader has to know of a record beside its value and revision.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Glance {
    /// The revision before the present one.
    pub before: u64,
    /// Whether a transaction holds the key.
    pub is_held: bool,
}

impl Record {
    /// The last operations, oldest first: each with its step and what came of it.
    pub fn remembered(&self) -> impl Iterator<Item = &(u128, u64, Outcome)> {
        self.remembered.iter()
    }

    /// The greatest step of an operation that may have been forgotten.
    #[must_use]
    pub fn forgotten(&self) -> u64 {
        self.forgotten
    }

    /// What is remembered of operations, in bytes.
    ///
    /// ```text
    ///   greatest step that may be forgotten | operations, oldest first: id, 16 bytes | step | what came of it
    ///   previous revision | greatest token and transactions, unless both are empty
    /// ```
    /// Steps are given as what is added to the one before, and revisions as how far they lie behind the step: an operation takes about
    /// twenty bytes.
    ///
    /// # Panics
    /// Never: what is written is plain data.
    #[must_use]
    pub fn operations(&self) -> Vec<u8> {
        let mut last = self.forgotten;
        let kept = self.remembered.iter().map(|(id, step, outcome)| {
            let came = match *outcome {
                Outcome::Done { before, sum: None, .. } => Came::Done(step - before),
                Outcome::Done { before, sum: Some(sum), .. } => Came::Sum(step - before, sum),
                Outcome::NotMet { revision } => Came::NotMet(step - revision),
                Outcome::NoNumber { revision } => Came::NoNumber(step - revision),
                Outcome::Kept { revision } => Came::Kept(step - revision),
                Outcome::Outdated { token } => Came::Outdated(token),
            };
            Kept { id: id.to_be_bytes(), after: step - std::mem::replace(&mut last, *step), came }
        });
        let kept = (self.forgotten, kept.collect::<Vec<_>>(), self.before);
        let bytes = if self.token == 0 && self.transactions == Transactions::default() {
            postcard::to_stdvec(&kept)
        } else {
            postcard::to_stdvec(&(kept, self.token, &self.transactions))
        };
        bytes.expect("plain data")
    }

    /// What a reader has to know, as it lies in what is remembered.
    #[must_use]
    pub fn glance(operations: &[u8]) -> Glance {
        let Some(Remembered { before, transactions, .. }) = read(operations) else {
            return Glance::default();
        };
        Glance { before, is_held: transactions.intent.is_some() }
    }

    /// A record of its parts, as they were kept; `None` if these bytes remember nothing that can be.
    #[must_use]
    pub fn of_parts(
        stamp: Stamp,
        revision: u64,
        value: Option<Bytes>,
        operations: &[u8],
    ) -> Option<Record> {
        let Remembered { forgotten, kept, before, token, transactions } = read(operations)?;
        let (mut last, mut remembered) = (forgotten, VecDeque::with_capacity(kept.len() + 1));
        for Kept { id, after, came } in kept {
            let step = last.checked_add(after)?;
            last = step;
            let outcome = match came {
                Came::Done(ago) => {
                    Outcome::Done { revision: step, before: step.checked_sub(ago)?, sum: None }
                }
                Came::Sum(ago, sum) => {
                    let before = step.checked_sub(ago)?;
                    Outcome::Done { revision: step, before, sum: Some(sum) }
                }
                Came::NotMet(ago) => Outcome::NotMet { revision: step.checked_sub(ago)? },
                Came::NoNumber(ago) => Outcome::NoNumber { revision: step.checked_sub(ago)? },
                Came::Kept(ago) => Outcome::Kept { revision: step.checked_sub(ago)? },
                Came::Outdated(token) => Outcome::Outdated { token },
            };
            remembered.push_back((u128::from_be_bytes(id), step, outcome));
        }
        Some(Record { stamp, revision, before, value, token, remembered, forgotten, transactions })
    }

    /// The same under another ballot.
    #[must_use]
    pub(crate) fn under(mut self, ballot: Ballot) -> Record {
        self.stamp.ballot = ballot;
        self
    }

    /// Does what a request wants, as the next step, which is above `heard`: what node and client have heard of.
    ///
    /// A condition that is not met takes a step as well, and is remembered: if the value is removed later, a late copy of the request must not
    /// find the condition met. Only an older revision, or token, can never be met again.
    pub(crate) fn apply(&mut self, request: &Request, heard: u64) -> Outcome {
        let heard = heard.max(request.since);
        let (outcome, value) = self.judge(request, self.next_step(heard));
        let is_for_ever = match outcome {
            Outcome::Outdated { .. } => true,
            Outcome::NotMet { .. } => matches!(request.condition, Condition::Revision(_)),
            _ => false,
        };
        if is_for_ever {
            self.see_token(request.token, heard);
            return outcome;
        }
        let step = self.take_step(heard);
        self.keep_token(request.token);
        self.change(value, outcome);
        self.remembered.push_back((request.id, step, outcome));
        outcome
    }

    /// Puts a value in place, if there is one.
    pub(crate) fn change(&mut self, value: Option<Option<Bytes>>, outcome: Outcome) {
        if let (Some(value), Outcome::Done { revision, .. }) = (value, outcome) {
            (self.value, self.before, self.revision) = (value, self.revision, revision);
        }
    }

    /// What comes of a request if this is its step, and the value that it makes, if it makes one.
    pub(crate) fn judge(&self, request: &Request, step: u64) -> (Outcome, Option<Option<Bytes>>) {
        let (revision, token) = (self.revision, self.token);
        if request.token != 0
            && (request.token < token || LockNumber::differs(request.token, token))
        {
            return (Outcome::Outdated { token }, None);
        }
        let is_met = match request.condition {
            Condition::None => true,
            Condition::Revision(wanted) => wanted == revision,
            Condition::Absent => self.value.is_none(),
            Condition::Value(_) => self
                .value
                .as_ref()
                .is_some_and(|value| Condition::value(value) == request.condition),
            Condition::AtLeast(least) => self.number().is_some_and(|number| number >= least),
            // Only `Condition::at_floor` can evaluate these.
            Condition::AtLeastFloor | Condition::UnusedSince(_) => false,
        };
        match self.after(&request.change) {
            _ if !is_met => (Outcome::NotMet { revision }, None),
            _ if request.change == Change::Keep => (Outcome::Kept { revision }, None),
            None => (Outcome::NoNumber { revision }, None),
            Some((value, sum)) => {
                (Outcome::Done { revision: step, before: revision, sum }, Some(value))
            }
        }
    }

    /// Keeps a token that came with something that was refused: whoever comes with an older one has lost the lock.
    pub(crate) fn see_token(&mut self, token: u64, heard: u64) {
        if self.keep_token(token) {
            self.take_step(heard);
        }
    }

    /// Keeps a greater token, unless it is from another lock. Whether it was kept.
    pub(crate) fn keep_token(&mut self, token: u64) -> bool {
        let is_newer = token > self.token && !LockNumber::differs(token, self.token);
        if is_newer {
            self.token = token;
        }
        is_newer
    }

    /// The number of the next operation: above all that anybody has heard of.
    pub(crate) fn next_step(&self, heard: u64) -> u64 {
        self.stamp.step.max(heard) + 1
    }

    /// Whatever changes a record takes a step: two that are as old as each other are the same.
    pub(crate) fn take_step(&mut self, heard: u64) -> u64 {
        self.stamp.step = self.next_step(heard);
        self.stamp.step
    }

    /// Forgets the oldest operation if there are more than this, and gives it.
    pub(crate) fn forget(&mut self, remembered_max: usize) -> Option<(u128, u64, Outcome)> {
        if self.remembered.len() <= remembered_max {
            return None;
        }
        let oldest = self.remembered.pop_front()?;
        self.forgotten = oldest.1;
        Some(oldest)
    }

    /// The value as a number, if it is one.
    fn number(&self) -> Option<i64> {
        match &self.value {
            None => Some(0),
            Some(value) => std::str::from_utf8(value).ok()?.parse().ok(),
        }
    }

    /// The value that a change makes, and the sum if it adds; `None` if it cannot.
    fn after(&self, change: &Change) -> Option<(Option<Bytes>, Option<i64>)> {
        match change {
            Change::Keep => None,
            Change::Put(value) => Some((Some(value.clone()), None)),
            Change::Delete => Some((None, None)),
            Change::Add(by) => {
                let sum = self.number()?.checked_add(*by)?;
                Some((Some(sum.to_string().into()), Some(sum)))
            }
        }
    }
}

/// What [`Record::operations`] has written.
#[derive(Default)]
struct Remembered {
    forgotten: u64,
    kept: Vec<Kept>,
    before: u64,
    token: u64,
    transactions: Transactions,
}

fn read(operations: &[u8]) -> Option<Remembered> {
    let ((forgotten, kept, before), rest) = postcard::take_from_bytes(operations).ok()?;
    let (token, transactions) =
        if rest.is_empty() { Default::default() } else { postcard::from_bytes(rest).ok()? };
    Some(Remembered { forgotten, kept, before, token, transactions })
}

/// An operation as it is kept.
#[derive(Serialize, Deserialize)]
struct Kept {
    id: [u8; 16],
    after: u64,
    came: Came,
}

/// What came of it, with how far the revision before lies behind its step.
#[derive(Serialize, Deserialize)]
enum Came {
    Done(u64),
    Sum(u64, i64),
    NotMet(u64),
    NoNumber(u64),
    Kept(u64),
    Outdated(u64),
}

#[cfg(test)]
mod tests {
    use super::*;

    /// What comes of some changes, one after the other, and the value after them.
    fn apply(changes: &[(Condition, Change)]) -> (Vec<Outcome>, Option<String>) {
        let mut record = Record::default();
        let outcomes = changes.iter().zip(0..).map(|((condition, change), id)| {
            let (condition, change) = (*condition, change.clone());
            record.apply(&Request::new(id, 0, condition, change), 0)
        });
        let outcomes = outcomes.collect();
        let text = |value: Bytes| String::from_utf8(value.to_vec()).expect("text");
        (outcomes, record.value.map(text))
    }

    fn done(revision: u64, before: u64, sum: Option<i64>) -> Outcome {
        Outcome::Done { revision, before, sum }
    }

    /// A condition is met by what is there, and by nothing else. One that is not met changes nothing.
    #[test]
    fn conditions() {
        let put = |text: &'static str| Change::Put(text.into());
        let changes = [
            (Condition::Revision(0), put("a")),
            (Condition::Absent, put("b")),
            (Condition::Revision(1), put("c")),
            (Condition::Revision(1), put("d")),
            (Condition::value(b"a"), put("e")),
            (Condition::value(b"c"), Change::Delete),
            (Condition::Absent, put("f")),
            (Condition::AtLeast(0), put("g")),
        ];
        let not_met = |revision| Outcome::NotMet { revision };
        // a step is taken by all but the revision that is over: 2, 3, -, 4, 5, 6
        let expected = [done(1, 0, None), not_met(1), done(3, 1, None), not_met(3), not_met(3)];
        let (outcomes, value) = apply(&changes);
        assert_eq!(outcomes[..5], expected);
        assert_eq!(outcomes[5..], [done(5, 3, None), done(6, 5, None), not_met(6)]);
        assert_eq!(value.as_deref(), Some("f"));
    }

    /// What is remembered comes back as it was, in about twenty bytes each.
    #[test]
    fn operations_come_back() {
        let mut record = Record::default();
        let changes =
            [Change::Put("7".into()), Change::Add(-3), Change::Put("a".into()), Change::Add(1)];
        for (change, id) in changes.iter().cycle().take(100).zip(u128::MAX - 100..) {
            let condition = if id % 5 == 0 { Condition::Absent } else { Condition::None };
            let request = Request::new(id, 0, condition, change.clone());
            record.apply(&request, 1_000_000);
            record.forget(64);
        }
        let kept = record.operations();
        assert!(kept.len() < 64 * 22, "{}", kept.len());
        let Record { stamp, revision, value, .. } = record.clone();
        assert_eq!(Record::glance(&kept), Glance { before: record.before, is_held: false });
        assert_eq!(Record::of_parts(stamp, revision, value, &kept), Some(record));
        assert_eq!(Record::of_parts(stamp, revision, None, &kept[..40]), None);
    }

    /// Whoever comes with a token has shown it, whatever becomes of the rest.
    #[test]
    fn a_refused_change_leaves_its_token() {
        let mut record = Record::default();
        let put = |id, condition, token| Request {
            token,
            ..Request::new(id, 0, condition, Change::Put("a".into()))
        };
        let wrong = put(1, Condition::Revision(5), 9);
        assert_eq!(record.apply(&wrong, 0), Outcome::NotMet { revision: 0 });
        assert_eq!(record.apply(&put(2, Condition::None, 7), 0), Outcome::Outdated { token: 9 });
        assert!(record.apply(&put(3, Condition::None, 9), 0).is_done());
    }

    /// Each increment says its sum. What is no number stays what it is, and so does one that is too large.
    #[test]
    fn numbers() {
        let add = |by| (Condition::None, Change::Add(by));
        let spend = |by| (Condition::AtLeast(by), Change::Add(-by));
        let (outcomes, value) = apply(&[spend(1), add(5), spend(3), spend(3), spend(2)]);
        assert_eq!(outcomes.iter().filter(|outcome| outcome.is_done()).count(), 3);
        assert_eq!(value.as_deref(), Some("0"));

        let put = |text: &'static str| (Condition::None, Change::Put(text.into()));
        let (outcomes, value) = apply(&[add(5), add(-7), add(i64::MIN), put("apples"), add(1)]);
        let no_number = |revision| Outcome::NoNumber { revision };
        let expected = [
            done(1, 0, Some(5)),
            done(2, 1, Some(-2)),
            no_number(2),
            done(4, 2, None),
            no_number(4),
        ];
        assert_eq!((&outcomes[..], value.as_deref()), (&expected[..], Some("apples")));
    }
}
