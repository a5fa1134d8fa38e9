//! The lines about strong keys: one value at a time, on which its owners agree.
//!
//! ```text
//! {"wants":{"op":7,"at_us":1200,"session":2,"key":"strong/a","wish":{"put":{"revision":12}}}}
//! {"decided":{"op":7,"at_us":3400,"reply":{"done":{"revision":15,"before":12,"sum":null}}}}
//! ```
//!
//! **One operation is one wish**, however often its client has sent it: it begins when it is sent first, and ends with the last answer. What
//! is put is the operation's number; a counted value is its sum. So all values are whole numbers.
//!
//! The wishes of a transaction, and the reads of a snapshot, follow each other, and each names the first of them (`with`).

use serde::{Deserialize, Serialize};

use super::{Effect, Op};

/// Somebody wants something.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Wants {
    /// Its number, in one row with those of all other operations.
    pub op: Op,
    /// As in [`super::Event::Begin`].
    pub at_us: u64,
    /// Who wants it.
    pub session: u32,
    /// The key, with its bucket before it.
    pub key: String,
    /// What.
    pub wish: Wish,
    /// The first of the wishes that are one transaction, or one snapshot; none: it is one by itself.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub with: Option<Op>,
    /// The token of the lock under which it is done; none: there is no lock.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<u64>,
}

/// What is wanted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Wish {
    /// To see the value.
    Get,
    /// That the operation's number is the value.
    Put(If),
    /// That there is none.
    Delete(If),
    /// That so much is added; no value counts as 0.
    Add(i64),
    /// That this is so, in a transaction that changes other keys.
    Check(If),
}

/// What must be so.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum If {
    /// Nothing.
    Always,
    /// The value is of this revision.
    Revision(u64),
    /// There is no value.
    Absent,
    /// The value is this one.
    Value(i64),
}

/// What came of it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Decided {
    /// Of which operation.
    pub op: Op,
    /// When that was heard.
    pub at_us: u64,
    /// What was said.
    pub reply: Says,
}

/// What was said.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Says {
    /// It was done.
    Done {
        /// The revision of the value that it made.
        revision: u64,
        /// The one that it replaced.
        before: u64,
        /// The sum, if something was added.
        sum: Option<i64>,
    },
    /// What was to be so is, in a transaction that was done.
    Met {
        /// The revision of the value.
        revision: u64,
    },
    /// What was to be so is not.
    NotMet {
        /// What is there.
        revision: u64,
    },
    /// The key has seen a greater token than the one it came with; nothing was changed.
    Outdated,
    /// The value.
    Found {
        /// Its revision; 0: there never was one.
        revision: u64,
        /// None: there is none.
        value: Option<i64>,
    },
    /// It did not succeed.
    Failed {
        /// What that left behind.
        effect: Effect,
        /// The error's word.
        code: String,
    },
    /// No answer ever came.
    Silence,
}
