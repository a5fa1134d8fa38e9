//! Error codes. Their numbers never change their meaning.
//!
//! A [`Failure`] reports what happened ([`ErrorCode`]), whether the write was applied
//! ([`WriteEffect`]), and who should act (the text of the code). Codes below 100 are caller errors,
//! codes from 100 are cluster-level failures, and codes from 200 are problems on one node.
//!
//! Each code is one row of the table `codes!`, from which the client, the gateways and the CLI take
//! its treatment.

use std::fmt;

use atoll_antientropy::TokenError;
use bytes::Bytes;
use derive_more::Display;
use serde::{Deserialize, Serialize};

use crate::{Exit, Receipt};

/// The condition under which a request that has failed with an [`ErrorCode`] can succeed unchanged.
/// Whether a write is safe to repeat depends on its [`WriteEffect`] instead.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RetryClass {
    /// The caller must change the request, or an operator must act.
    Never,
    /// The cause may go away with time, but another coordinator would fail in the same way.
    Later,
    /// The cause is specific to the coordinator. During a network partition, for example, one node
    /// may reach a quorum that another cannot.
    OtherNode,
}

macro_rules! codes {
    ($(
        $(#[$doc:meta])*
        $name:ident = $number:literal, $label:literal, $retry:ident, $status:literal, $exit:ident;
    )*) => {
        /// The cause of a failure. It is transmitted as a number.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        #[serde(into = "u16", from = "u16")]
        pub enum ErrorCode { $($(#[$doc])* $name,)* }

        impl ErrorCode {
            /// All codes this version knows.
            pub const ALL: &[ErrorCode] = &[$(ErrorCode::$name,)*];

            /// Returns the number used on the wire.
            pub fn number(self) -> u16 { match self { $(ErrorCode::$name => $number,)* } }

            /// Returns the label used in text and JSON output.
            pub fn as_str(self) -> &'static str { match self { $(ErrorCode::$name => $label,)* } }

            /// Returns the condition under which the same request can succeed.
            pub fn retry_class(self) -> RetryClass {
                match self { $(ErrorCode::$name => RetryClass::$retry,)* }
            }

            /// Returns the status with which the HTTP gateway reports the code: 4xx if the client
            /// must act, and 5xx if the cluster must.
            pub fn http_status(self) -> u16 { match self { $(ErrorCode::$name => $status,)* } }

            /// Returns the exit code with which a command reports the code.
            pub fn exit(self) -> Exit { match self { $(ErrorCode::$name => Exit::$exit,)* } }
        }

        impl From<u16> for ErrorCode {
            fn from(number: u16) -> Self {
                match number { $($number => ErrorCode::$name,)* _ => ErrorCode::Internal }
            }
        }
    };
}

impl ErrorCode {
    /// Returns true if another coordinator may succeed.
    pub fn is_node_specific(self) -> bool {
        self.retry_class() == RetryClass::OtherNode
    }

    /// Returns true if the same request may succeed without any action by the caller.
    pub fn is_transient(self) -> bool {
        self.retry_class() != RetryClass::Never
    }

    /// Returns true if the code is a definitive result determined by the key's state, as opposed to
    /// a failure to execute the request.
    pub fn is_outcome(self) -> bool {
        matches!(
            self,
            ErrorCode::ConditionNotMet
                | ErrorCode::NotANumber
                | ErrorCode::TokenTooOld
                | ErrorCode::TransactionAborted
        )
    }
}

// The columns are the number, the label, the `RetryClass`, the HTTP status and the `Exit`.
codes! {
    /// The quorum settings contradict each other. No replica was contacted.
    BadQuorum = 1, "bad quorum", Never, 400, Refused;
    /// The key is empty, or the key or the sort key is over its limit.
    KeyLength = 2, "key length", Never, 400, Refused;
    /// The value is over its limit.
    ValueTooLarge = 3, "value too large", Never, 413, Refused;
    /// The context is corrupt or forged.
    ContextMalformed = 4, "context malformed", Never, 400, Refused;
    /// The context belongs to another key. Using it would erase writes that it never observed.
    ContextOtherKey = 5, "context of another key", Never, 400, Refused;
    /// The context was issued by another cluster.
    ContextOtherCluster = 6, "context of another cluster", Never, 400, Refused;
    /// No such bucket.
    UnknownBucket = 8, "unknown bucket", Never, 404, Refused;
    /// The certificate's role may not send this.
    NotPermitted = 9, "not permitted", Never, 403, Other;
    /// The frame is corrupt, of an unknown kind or over its size limit.
    Malformed = 10, "malformed", Never, 500, Other;
    /// The peer belongs to another cluster.
    OtherCluster = 11, "other cluster", Never, 500, Other;
    /// The key has the maximum number of siblings. Put with a context to replace them.
    TooManySiblings = 12, "too many siblings", Never, 409, Conflict;
    /// The ring change is invalid. The detail text suggests an alternative.
    RingRejected = 13, "ring change refused", Never, 500, Refused;
    /// The caller was removed from the ring and cannot rejoin with the same ID.
    Removed = 14, "removed from the ring", OtherNode, 500, Other;
    /// The operation does not apply to the bucket's kind or layout.
    WrongKind = 15, "wrong kind", Never, 409, Refused;
    /// The operation is empty, is nested too deeply, or contains a name that is too long; or a
    /// batch is empty, is too large or changes a row twice.
    BadOperation = 18, "bad operation", Never, 400, Refused;
    /// The set or map has the maximum number of elements.
    TooManyElements = 19, "too many elements", Never, 409, Conflict;
    /// The counter has the maximum number of sessions.
    TooManySessions = 20, "too many sessions", Never, 409, Conflict;
    /// The counter would overflow.
    CounterOverflow = 21, "counter overflow", Never, 409, Conflict;
    /// The counter was deleted or has expired since the session's last increment. Repeat the
    /// increment in a new session.
    CounterSessionEnded = 22, "counter session ended", Never, 409, Refused;
    /// A delete without a context found no value to delete.
    NothingToDelete = 23, "nothing to delete", Never, 404, NotFound;
    /// The page token or cursor is not valid for this listing, range, query or feed.
    BadPage = 24, "bad page", Never, 400, Refused;
    /// Fault injection is disabled, because the node was started without `--allow-faults`.
    FaultsNotAllowed = 25, "faults not allowed", Never, 403, Refused;
    /// The fault list is invalid. The detail text gives the reason.
    BadFaults = 26, "bad faults", Never, 500, Refused;
    /// The grant, removal or revocation is invalid. The detail text gives the reason.
    BadGrant = 27, "bad grant", Never, 500, Refused;
    /// The bucket definition is invalid. The detail text names the violated rule.
    BadBucket = 30, "bad bucket", Never, 400, Refused;
    /// A bucket with this name and a different definition exists.
    BucketExists = 31, "bucket exists", Never, 409, Conflict;
    /// The bucket was dropped, and its data with it.
    BucketDropped = 32, "bucket dropped", Never, 410, Conflict;
    /// The bucket limit is reached.
    TooManyBuckets = 33, "too many buckets", Never, 409, Conflict;
    /// The condition of a strong write does not hold. The receipt contains the current revision.
    ConditionNotMet = 34, "condition not met", Never, 412, Conflict;
    /// The key has seen a higher fencing token than the request's, so another client has acquired
    /// the lock.
    TokenTooOld = 36, "token too old", Never, 409, Conflict;
    /// The transaction conflicted with another request or was too late. Nothing was changed, and it
    /// can be retried.
    TransactionAborted = 37, "transaction aborted", Later, 409, Conflict;
    /// The value of the strong key is not a number, or the sum would overflow 64 bits.
    NotANumber = 38, "not a number", Never, 409, Conflict;
    /// The operation ID or idempotency key was already used for a different request.
    OperationIdReused = 39, "operation id reused", Never, 422, Refused;
    /// The revision or log offset is not in the history of the key or log: it was lost by a
    /// restore, an accepted loss or a dropped bucket, or it was never issued. Or the cursor of a
    /// change feed may have missed a delete. Resynchronize.
    PositionLost = 40, "position lost", Never, 410, PositionLost;
    /// Log entries after the given offset were trimmed before the reader saw them.
    PositionTrimmed = 41, "position trimmed", Never, 410, PositionTrimmed;
    /// The datacenter is unknown, or a local level is not available in it.
    BadDatacenter = 42, "bad datacenter", Never, 400, Refused;
    /// The staleness bound is out of range or cannot be used with this bucket or quorum.
    BadStaleness = 43, "bad staleness bound", Never, 400, Refused;
    /// The bounds or the limit of a range or a query are invalid, or a snapshot does not fit in one
    /// page.
    BadRange = 44, "bad range", Never, 400, Refused;
    /// The bucket has no secondary index with this name.
    UnknownIndex = 45, "unknown index", Never, 404, Refused;
    /// The change needs a newer version of Atoll than some member runs, or a member did not report
    /// its version. The detail text names these members.
    UpgradeRequired = 46, "upgrade required", Never, 409, Refused;
    /// The bucket is larger than its quota, and accepts only changes that free space.
    QuotaExceeded = 47, "quota exceeded", Never, 409, Conflict;
    /// Fewer owners than needed stored the write in time.
    WriteQuorumNotMet = 100, "write quorum not met", OtherNode, 503, QuorumNotMet;
    /// Fewer owners than needed answered the read in time.
    ReadQuorumNotMet = 101, "read quorum not met", OtherNode, 503, QuorumNotMet;
    /// The contacted node cannot reach any owner of the key.
    NoOwnerReachable = 102, "no owner reachable", OtherNode, 503, QuorumNotMet;
    /// The deadline passed before the request completed.
    DeadlinePassed = 103, "deadline passed", Later, 504, Timeout;
    /// Queues are full. Retry after the indicated delay.
    Overloaded = 104, "overloaded", OtherNode, 503, Other;
    /// The request was planned with an older view than the partition's last change.
    StaleView = 105, "stale view", OtherNode, 503, Other;
    /// The fallback has reached its limit on hints for the owner.
    HintsFull = 106, "hint store full", Later, 503, Other;
    /// The node is starting and cannot serve requests yet.
    Starting = 107, "starting", OtherNode, 503, Other;
    /// The ring cannot be changed because a majority of the Raft voters is unreachable. This alone
    /// does not affect reads and writes.
    RingFrozen = 108, "ring frozen", Later, 503, QuorumNotMet;
    /// No reachable replica has all versions of the key that the session has seen.
    SessionNotSatisfied = 109, "session not satisfied", OtherNode, 503, QuorumNotMet;
    /// The strong key has changed so often since the request that its owners no longer know whether
    /// it was applied.
    OutcomeForgotten = 110, "outcome forgotten", Never, 409, Other;
    /// No replica could prove that it is fresh enough, and too few owners answered for a quorum.
    StalenessBoundNotMet = 111, "staleness bound not met", OtherNode, 503, QuorumNotMet;
    /// Too few owners have finished building the change feed or the index. Retry later.
    IndexBuilding = 112, "index building", Later, 503, QuorumNotMet;
    /// The bucket was altered after the client fetched its definition. The client library fetches
    /// the definition and repeats the request.
    StaleDefinition = 113, "stale definition", Later, 503, Other;
    /// A change of a bucket is or may be stored, but members that lack it could still acknowledge
    /// writes. Repeat it when they are reachable or declared dead.
    ChangeIncomplete = 114, "change incomplete", Later, 503, Degraded;
    /// The bucket cannot be created or altered, because too few members can agree on the change.
    /// This alone does not affect reads, writes and drops.
    BucketsFrozen = 115, "buckets frozen", OtherNode, 503, QuorumNotMet;
    /// The user or token has used up its rate limit. Retry after the indicated delay.
    RateLimited = 116, "rate limited", Later, 429, Other;
    /// The node's copy of this key is corrupt.
    Corrupt = 200, "corrupt", OtherNode, 503, Other;
    /// The node accepts no writes.
    ReadOnly = 201, "read-only", OtherNode, 503, Other;
    /// The node is stopping.
    Stopping = 202, "stopping", OtherNode, 503, Other;
    /// The request depends on the time, which no other node has confirmed to this one yet.
    ClockSkew = 204, "clock skew", OtherNode, 503, Other;
    /// The node is about to stop and has not started the request. The client library sends it to
    /// another node.
    Draining = 205, "draining", OtherNode, 503, Other;
    /// No other node responds to the coordinator, so it has released the request. The client
    /// library completes the request on another node.
    Isolated = 206, "isolated", OtherNode, 503, QuorumNotMet;
    /// An internal error, which indicates a bug.
    Internal = 203, "internal error", Never, 500, Other;
}

impl From<&TokenError> for ErrorCode {
    fn from(error: &TokenError) -> ErrorCode {
        match error {
            TokenError::OtherCluster => ErrorCode::ContextOtherCluster,
            TokenError::OtherKey => ErrorCode::ContextOtherKey,
            TokenError::Malformed
            | TokenError::UnknownVersion(_)
            | TokenError::Forged
            | TokenError::TooLong => ErrorCode::ContextMalformed,
        }
    }
}

impl From<ErrorCode> for u16 {
    fn from(code: ErrorCode) -> u16 {
        code.number()
    }
}

impl fmt::Display for ErrorCode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// The effect of a failed write. `NotApplied` is reported only when it is certain.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Display)]
pub enum WriteEffect {
    /// No replica has applied the write.
    #[display("not applied")]
    NotApplied,
    /// The given number of replicas have fsynced the write. It **may become visible** and
    /// propagate.
    #[display("applied on {_0}")]
    Applied(u8),
    /// It may have been applied, or may still be.
    #[display("unknown")]
    Unknown,
}

/// A distinction within an [`ErrorCode`] that changes the advice that a client gives. It is
/// transmitted as a number, and an unknown number reads as `Unspecified`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "u8", from = "u8")]
pub enum FailureReason {
    /// The general advice for the code applies.
    #[default]
    Unspecified = 0,
    /// The detail names a specific next step, which replaces the general advice.
    NamesRemedy = 1,
    /// A read has met its quorum, but its blocking read repair has failed.
    BlockingRepair = 2,
}

impl From<FailureReason> for u8 {
    fn from(reason: FailureReason) -> u8 {
        reason as u8
    }
}

impl From<u8> for FailureReason {
    fn from(number: u8) -> Self {
        match number {
            1 => FailureReason::NamesRemedy,
            2 => FailureReason::BlockingRepair,
            _ => FailureReason::Unspecified,
        }
    }
}

/// A request that did not succeed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Display)]
#[display("{code}: {detail}")]
pub struct Failure {
    /// The cause.
    pub code: ErrorCode,
    /// Whether the write was applied. Always `NotApplied` for reads.
    pub effect: WriteEffect,
    /// The number of responses received in time.
    pub received: u8,
    /// The number of responses required.
    pub needed: u8,
    /// The delay in milliseconds before a retry; 0 if a retry would fail in the same way.
    pub retry_after_ms: u32,
    /// A human-readable sentence with the relevant numbers and the next step.
    pub detail: String,
    /// The replica responses received before the failure.
    pub receipt: Option<Box<Receipt>>,
    /// The index of the part of a transaction that has failed, if the failure concerns one key.
    pub entry: Option<u16>,
    /// The particular case of the code. Programs use it instead of inspecting `detail`.
    pub reason: FailureReason,
    /// Tail: a write that an isolated coordinator has applied but could not replicate, in an opaque
    /// form; otherwise empty. See [`crate::WriteRequest::resumed_after`].
    #[serde(skip)]
    pub released_write: Bytes,
}

impl Failure {
    /// Creates a failure for a request that was rejected without any effect.
    pub fn refused(code: ErrorCode, detail: impl Into<String>) -> Self {
        Failure {
            code,
            effect: WriteEffect::NotApplied,
            received: 0,
            needed: 0,
            retry_after_ms: 0,
            detail: detail.into(),
            receipt: None,
            entry: None,
            reason: FailureReason::Unspecified,
            released_write: Bytes::new(),
        }
    }

    /// Like [`Failure::refused`], for a `detail` that names a specific next step.
    pub fn refused_with_remedy(code: ErrorCode, detail: impl Into<String>) -> Self {
        Failure { reason: FailureReason::NamesRemedy, ..Failure::refused(code, detail) }
    }
}

impl std::error::Error for Failure {}
