//! What somebody wants done to a key, and what came of it.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// A change of a key, which counts once however often it is sent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Request {
    /// Who this is: the same when it is sent again. See [`Request::id`].
    pub id: u128,
    /// The greatest step that the client had heard of when it sent the request **first**. Nobody may raise it, not even before the first
    /// attempt: that may be a late one.
    pub since: u64,
    /// What must be so.
    pub condition: Condition,
    /// The token of the lock under which this is asked; 0: there is none. Whoever shows less than the key has seen is refused.
    pub token: u64,
    /// What shall be done then.
    pub change: Change,
    /// Whether this is a step of a transaction.
    pub phase: Phase,
}

/// The steps of a transaction, and what is none. See the head of `transaction.rs`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Phase {
    /// A request by itself.
    #[default]
    Alone,
    /// The change shall be made if the transaction is committed. Until then nobody else changes the key.
    Place {
        /// The key at which that is decided.
        anchor: Bytes,
    },
    /// To the anchor, when all other changes are placed: this one is made, and with it the transaction is committed.
    Commit {
        /// The other keys.
        others: Vec<Bytes>,
    },
    /// To the anchor: the transaction is cancelled, if it is not decided.
    Cancel,
    /// It is decided.
    Finish {
        /// How.
        commit: bool,
    },
}

impl Request {
    /// A request by itself, without a token.
    #[must_use]
    pub fn new(id: u128, since: u64, condition: Condition, change: Change) -> Request {
        Request { id, since, condition, token: 0, change, phase: Phase::Alone }
    }

    /// The id of a change under a number that whoever asks has drawn. Another change under the same number has another id, which differs in
    /// the last 32 bits alone: so it is noticed.
    #[must_use]
    pub fn id(number: u128, condition: Condition, token: u64, change: &Change) -> u128 {
        let first_half = |hash: blake3::Hash| {
            u128::from_be_bytes(*hash.as_bytes().first_chunk().expect("32 bytes"))
        };
        let mut asked = blake3::Hasher::new();
        asked.update(&postcard::to_stdvec(&condition).expect("plain data"));
        match change {
            Change::Put(value) => asked.update(b"put").update(value),
            Change::Delete => asked.update(b"delete"),
            Change::Add(by) => asked.update(b"add").update(&by.to_be_bytes()),
            Change::Keep => asked.update(b"keep"),
        };
        if token != 0 {
            asked.update(&token.to_be_bytes());
        }
        let drawn = first_half(blake3::hash(&number.to_be_bytes()));
        (drawn & !OF_CHANGE) | (first_half(asked.finalize()) & OF_CHANGE)
    }
}

/// The bits of an id that say what was asked.
pub(crate) const OF_CHANGE: u128 = 0xffff_ffff;

/// What must be so for a change to be made.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Condition {
    /// Nothing.
    #[default]
    None,
    /// The value is of this revision; 0: there never was one.
    Revision(u64),
    /// There is no value.
    Absent,
    /// There is a value with this hash ([`Condition::value`]).
    Value([u8; 32]),
    /// The value is a number, and not below this one. No value is 0.
    AtLeast(i64),
    /// The value is a number that is not below the cluster's revision floor. No value is 0. A log
    /// allocates offsets under this condition, so that it never reuses one from a lost history.
    AtLeastFloor,
    /// The key was never written, and the cluster's revision floor is not above this number. A log
    /// writes an entry under this condition, with the entry's offset as the number.
    UnusedSince(u64),
}

impl Condition {
    /// Replaces a condition on the revision floor with the equivalent condition on the key alone.
    /// The proposer calls this before each round, with the floor that it knows.
    #[must_use]
    pub fn at_floor(self, floor: u64) -> Condition {
        match self {
            Condition::AtLeastFloor => Condition::AtLeast(i64::try_from(floor).unwrap_or(i64::MAX)),
            Condition::UnusedSince(number) if floor <= number => Condition::Revision(0),
            Condition::UnusedSince(_) => Condition::Revision(u64::MAX),
            other => other,
        }
    }

    /// There is this value. It travels as its hash: blake3, 32 bytes.
    #[must_use]
    pub fn value(value: &[u8]) -> Condition {
        Condition::Value(*blake3::hash(value).as_bytes())
    }
}

/// What shall be done.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// This is the value from now on.
    Put(Bytes),
    /// There is none.
    Delete,
    /// The value is a decimal number, or there is none, which is 0. This is added.
    Add(i64),
    /// Nothing: somebody shows a token, or a transaction wants the value to stay as it is.
    Keep,
}

/// What came of a request. It is remembered with the key, so it names the value by its revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    /// The change was made.
    Done {
        /// The revision of the value that it made.
        revision: u64,
        /// The one that it replaced; 0: there was none.
        before: u64,
        /// The sum, of [`Change::Add`].
        sum: Option<i64>,
    },
    /// The condition was not met. Nothing has changed.
    NotMet {
        /// What is there.
        revision: u64,
    },
    /// The value is no number, or the sum would be none of 64 bits. Nothing has changed.
    NoNumber {
        /// What is there.
        revision: u64,
    },
    /// The value was to stay, and has this revision.
    Kept {
        /// Of the value; 0: there never was one.
        revision: u64,
    },
    /// The key has seen a greater token, so whoever asks has lost the lock; or one of another lock. Nothing has changed.
    Outdated {
        /// That token.
        token: u64,
    },
}

impl Outcome {
    /// Returns the revision of the key after the request, or 0 if the outcome does not name one.
    #[must_use]
    pub fn revision(&self) -> u64 {
        match *self {
            Outcome::Done { revision, .. }
            | Outcome::NotMet { revision }
            | Outcome::NoNumber { revision }
            | Outcome::Kept { revision } => revision,
            Outcome::Outdated { .. } => 0,
        }
    }

    /// Whether what was asked is done.
    #[must_use]
    pub fn is_done(&self) -> bool {
        matches!(self, Outcome::Done { .. } | Outcome::Kept { .. })
    }
}

/// Why nothing can come of a request any more. Nothing was done now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unanswerable {
    /// It may have been done so long ago that nobody remembers.
    Forgotten,
    /// Another change was made under its number.
    NumberUsed,
    /// A transaction holds the key: this one. What was asked can be done when it is over.
    Held(u128),
    /// The transaction was cancelled.
    Cancelled,
    /// Too many transactions were committed at this key of which other keys do not know yet.
    Crowded,
}
