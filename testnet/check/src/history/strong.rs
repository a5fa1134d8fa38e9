//! History events for strong keys.
//!
//! **One operation covers all retries** of its client: it starts with the first attempt and ends
//! with the last response. A put writes the operation's ID and a counter holds its sum, so all
//! values are integers.
//!
//! The operations of a transaction, and the reads of a snapshot, are consecutive, and each refers
//! to the first one (`transaction`).

use serde::{Deserialize, Serialize};

use super::{FailureEffect, Op};

/// The start of an operation on a strong key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StrongInvocation {
    /// The operation ID, from the same sequence as all other operations.
    pub op: Op,
    /// As in [`super::HistoryEvent::Begin`].
    pub at_us: u64,
    /// The client.
    pub session: u32,
    /// The key, prefixed with its bucket.
    pub key: String,
    /// The operation.
    pub operation: StrongOperation,
    /// The first operation of the same transaction or snapshot. `None` for a single operation.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub transaction: Option<Op>,
    /// The fencing token, if the operation runs under a lock.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub token: Option<u64>,
}

/// An operation on a strong key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StrongOperation {
    /// Reads the value.
    Get,
    /// Writes the operation's ID as the value.
    Put(StrongPrecondition),
    /// Deletes the value.
    Delete(StrongPrecondition),
    /// Adds this amount. A missing value counts as 0.
    Add(i64),
    /// Checks a condition in a transaction that changes other keys.
    Check(StrongPrecondition),
}

impl StrongOperation {
    /// Returns the condition under which the operation succeeds.
    #[must_use]
    pub fn precondition(self) -> StrongPrecondition {
        match self {
            Self::Put(only_if) | Self::Delete(only_if) | Self::Check(only_if) => only_if,
            Self::Get | Self::Add(_) => StrongPrecondition::Always,
        }
    }
}

/// The precondition of a strong operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StrongPrecondition {
    /// No condition.
    Always,
    /// The key has this revision.
    Revision(u64),
    /// The key has no value.
    Absent,
    /// The key has this value.
    Value(i64),
}

/// The end of an operation on a strong key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StrongCompletion {
    /// The operation ID.
    pub op: Op,
    /// The time in microseconds.
    pub at_us: u64,
    /// The result.
    pub reply: StrongResult,
}

/// The result of an operation on a strong key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StrongResult {
    /// The write was applied.
    Done {
        /// The new revision.
        revision: u64,
        /// The previous revision.
        before: u64,
        /// The new sum, for an addition.
        sum: Option<i64>,
    },
    /// The condition of a check held, and its transaction committed.
    Met {
        /// The revision of the value.
        revision: u64,
    },
    /// The precondition did not hold.
    NotMet {
        /// The current revision.
        revision: u64,
    },
    /// The key has seen a higher fencing token. Nothing was changed.
    Outdated,
    /// The read succeeded.
    Found {
        /// The revision, or 0 if the key was never written or was collected.
        revision: u64,
        /// The value, if the key has one.
        value: Option<i64>,
    },
    /// The operation failed.
    Failed {
        /// Whether the write took effect.
        effect: FailureEffect,
        /// The error code.
        code: String,
    },
    /// No response was received.
    NoResponse,
}

impl StrongResult {
    /// Returns the revision that the operation created or observed, if the reply states one.
    #[must_use]
    pub fn revision(&self) -> Option<u64> {
        match *self {
            Self::Done { revision, .. }
            | Self::Met { revision }
            | Self::NotMet { revision }
            | Self::Found { revision, .. } => Some(revision),
            Self::Outdated | Self::Failed { .. } | Self::NoResponse => None,
        }
    }
}
