//! The history format: requests and responses in the order in which they occurred, one JSON object
//! per line.
//!
//! | event | meaning |
//! |---|---|
//! | `format` | the version of this format |
//! | `begin`, `end` | a register request is about to be sent; its response was received |
//! | `crdt_begin`, `crdt_end` | the same for other kinds of value; see [`kinds`] |
//! | `strong_begin`, `strong_end` | the same for strong keys; see [`strong`] |
//! | `proven_age` | the age that the receipt of a read with a staleness bound states |
//! | `in_session` | a client uses session guarantees |
//! | `exempt` | a write may be lost, e.g. it had dw = 0 and all its holders lost power |
//! | `fault` | a fault was injected or healed |
//! | `converged` | all faults have ended and repair has had time to finish |
//! | `replica`, `crdt_replica` | the final state of one key on one node |
//! | `hints` | the final number of hints on one node |
//!
//! The `format` line is optional. A history that declares another format is rejected.
//!
//! **A value is identified by the ID of the operation that wrote it.** The recorder maps bytes to
//! IDs, so every value has exactly one writer.
//!
//! **What a client had observed** is not taken from its context token, which could claim too much.
//! It is derived from the response that the token came with (`context_from`): the values of a read,
//! or a write and everything that its client had observed.

use serde::{Deserialize, Serialize};

use self::{
    kinds::{CrdtReplicaState, CrdtRequest, CrdtResponse},
    strong::{StrongCompletion, StrongInvocation},
};

pub use crate::levels::{Levels, NamedQuorum};

pub mod kinds;
pub mod strong;

/// The only history format that this version reads and writes.
pub const FORMAT: u32 = 7;

/// The ID of an operation, assigned from 1 in start order. Also the value that a put writes.
pub type Op = u64;

/// A value, identified by the ID of the put that wrote it.
pub type ValueId = u64;

/// One line of a history.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum HistoryEvent {
    /// A client starts a register operation.
    Begin {
        /// The operation ID.
        op: Op,
        /// Microseconds since an arbitrary origin that is the same for all events. Only the order
        /// matters, except for reads with a staleness bound.
        at_us: u64,
        /// The client. Its operations are sequential.
        session: u32,
        /// The key.
        key: String,
        /// The kind of operation.
        operation: RegisterOperation,
        /// The operation whose response supplied the context of this request, if it has one.
        #[serde(skip_serializing_if = "Option::is_none")]
        context_from: Option<Op>,
        /// The requested consistency levels.
        levels: Levels,
    },
    /// The client receives the result of a register operation.
    End {
        /// The operation ID.
        op: Op,
        /// The time, as in `Begin`.
        at_us: u64,
        /// The result.
        reply: RegisterReply,
    },
    /// The age that the receipt of a successful read with a staleness bound states.
    ProvenAge {
        /// The operation ID.
        op: Op,
        /// The age in microseconds.
        age_us: u64,
    },
    /// A write, or the values returned by a blocking read, may be lost without a violation: either
    /// no fsync was requested and all holders lost power, or all disks were restored from older
    /// copies.
    Exempt {
        /// The operation ID.
        op: Op,
        /// The reason for the exemption.
        reason: String,
    },
    /// All faults have ended and repair has had time to finish. Only the final state follows.
    Converged {
        /// The time, as in `Begin`.
        at_us: u64,
    },
    /// The final state of a register on one node.
    Replica(RegisterReplica),
    /// The final number of hints on one node.
    Hints {
        /// The node.
        node: u32,
        /// The number of hints.
        count: u64,
    },
    /// The version of the history format.
    Format(u32),
    /// Marks a client that sends its session context and therefore gets session guarantees.
    InSession {
        /// The client.
        session: u32,
    },
    /// A client starts an operation on a CRDT value other than a register.
    CrdtBegin(CrdtRequest),
    /// The client receives the result of a CRDT operation.
    CrdtEnd(CrdtResponse),
    /// The final state of a CRDT value on one node.
    CrdtReplica(CrdtReplicaState),
    /// A client starts an operation on a strong key.
    StrongBegin(StrongInvocation),
    /// The client receives the result of a strong operation.
    StrongEnd(StrongCompletion),
    /// A fault was injected or healed. Informational: it does not affect the checks.
    Fault {
        /// The time, as in `Begin`.
        at_us: u64,
        /// The kind of the injected fault, e.g. `kill` or `partition`. Absent for healing and
        /// delays.
        #[serde(skip_serializing_if = "Option::is_none")]
        kind: Option<String>,
        /// A short description.
        description: String,
    },
}

/// The kind of a register operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RegisterOperation {
    /// Writes the operation's ID as the value.
    Put,
    /// Deletes the values in the request's context.
    Delete,
    /// Reads all siblings.
    Get,
}

/// The result of a register operation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RegisterReply {
    /// The write was acknowledged.
    Stored {
        /// The dot of the write.
        dot: HistoryDot,
        /// Whether the response included a context.
        context: bool,
        /// True if the client may have resent the put, and cancelled a first attempt.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        maybe_resent: bool,
        /// The discrepancy that the recorder found in the receipt, if any.
        #[serde(skip_serializing_if = "Option::is_none")]
        receipt_error: Option<String>,
    },
    /// The read succeeded.
    Found {
        /// The siblings, each with its dot.
        values: Vec<(ValueId, HistoryDot)>,
        /// Whether the response included a context.
        context: bool,
    },
    /// The operation failed.
    Failed {
        /// Whether the write took effect.
        effect: FailureEffect,
        /// The error code.
        code: String,
    },
    /// No response was received: the client timed out or was killed.
    NoResponse,
}

/// A dot: node, incarnation and counter.
pub type HistoryDot = (u32, u32, u64);

/// The effect of a failed request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FailureEffect {
    /// The write was not applied anywhere and never will be.
    NotApplied,
    /// The write is fsynced on this many replicas.
    Applied(u8),
    /// The write may or may not have been applied.
    Unknown,
}

/// The final state of a register on one node. An owner without a record is listed with an empty
/// state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RegisterReplica {
    /// The node.
    pub node: u32,
    /// The key.
    pub key: String,
    /// Whether the node owns the key. A record on another node is an orphan.
    pub owner: bool,
    /// Whether the record can be decoded.
    pub readable: bool,
    /// The live values, each with its dot.
    pub values: Vec<(ValueId, HistoryDot)>,
    /// The causal context, as sorted, disjoint ranges: (node, incarnation, exclusive start,
    /// inclusive end).
    pub context: kinds::ContextRanges,
}
