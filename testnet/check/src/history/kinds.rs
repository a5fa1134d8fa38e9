//! History events for CRDT values: counters, sets, flags, maxima, LWW values and maps, including
//! registers inside maps.
//!
//! A value is recorded as **fields**. A value that is not a map has one field with the path `""`; a
//! map has one per entry, named by its path. Each check therefore handles one kind at one path, at
//! any depth.
//!
//! **Contexts are exact** here. The recorder decodes them from the tokens: the context that a write
//! sends, and the context that a read returns.

use serde::{Deserialize, Serialize};

use super::{FailureEffect, HistoryDot, Levels, Op};

/// An exact set of dots, as sorted, disjoint ranges: (node, incarnation, exclusive start, inclusive
/// end).
pub type ContextRanges = Vec<(u32, u32, u64, u64)>;

/// The start of a CRDT operation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CrdtRequest {
    /// The operation ID, from the same sequence as all other operations.
    pub op: Op,
    /// As in [`super::HistoryEvent::Begin`].
    pub at_us: u64,
    /// The client.
    pub session: u32,
    /// The key, prefixed with its bucket.
    pub key: String,
    /// The updates. Empty for a read.
    pub updates: Vec<CrdtUpdate>,
    /// The context sent with the write, if any.
    pub context: Option<ContextRanges>,
    /// The requested consistency levels.
    pub levels: Levels,
}

/// An update of one field.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CrdtUpdate {
    /// The path of the field.
    pub path: String,
    /// The action.
    pub action: CrdtAction,
}

/// The action of an update on one field.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CrdtAction {
    /// Counter: an idempotent session increment.
    Count {
        /// The counter session ID.
        by: u64,
        /// The sequence number within the session.
        sequence: u64,
        /// The session's total, including this increment.
        total: i64,
    },
    /// Counter: adds this amount each time the request is executed.
    Once(i64),
    /// Set: adds elements.
    Add(Vec<String>),
    /// Set: removes elements.
    Remove(Vec<String>),
    /// Flag: turns it on.
    Enable,
    /// Flag: turns it off.
    Disable,
    /// Maximum: raises it to at least this number.
    Raise(i64),
    /// LWW value: writes the operation's ID.
    PutLww,
    /// Register in a map: writes the operation's ID.
    Put,
    /// Removes the observed state of this field and of all fields below it.
    Clear,
}

/// The result of a CRDT operation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CrdtReply {
    /// The update was acknowledged.
    Stored {
        /// The dot of the update.
        dot: HistoryDot,
    },
    /// The read succeeded.
    Found {
        /// The values by path. Empty fields are omitted.
        fields: Vec<(String, CrdtValue)>,
        /// The context of the response.
        context: ContextRanges,
    },
    /// The operation failed.
    Failed {
        /// Whether the update took effect.
        effect: FailureEffect,
        /// The error code.
        code: String,
    },
    /// No response was received.
    NoResponse,
}

/// The end of a CRDT operation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CrdtResponse {
    /// The operation ID.
    pub op: Op,
    /// The time in microseconds.
    pub at_us: u64,
    /// The result.
    pub reply: CrdtReply,
}

/// The value of one field.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CrdtValue {
    /// Counter.
    Number(i64),
    /// Set, ascending.
    Elements(Vec<String>),
    /// Flag.
    IsOn(bool),
    /// Max.
    Greatest(i64),
    /// LWW value: the operation that wrote it.
    Latest(Op),
    /// Register in a map: the operations that wrote its siblings, ascending.
    Values(Vec<Op>),
}

/// The final state of a CRDT value on one node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CrdtReplicaState {
    /// The node.
    pub node: u32,
    /// The key, prefixed with its bucket.
    pub key: String,
    /// Whether the node owns the key.
    pub owner: bool,
    /// Whether the record can be decoded.
    pub readable: bool,
    /// A hash of the stored state.
    pub digest: u64,
    /// The values by path.
    pub fields: Vec<(String, CrdtValue)>,
    /// The causal context.
    pub context: ContextRanges,
}
