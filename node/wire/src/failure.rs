//! Error codes. Their numbers never change their meaning.
//!
//! A [`Failure`] reports what happened ([`ErrorCode`]), whether the write was applied
//! ([`WriteEffect`]), and who should act (the text of the code). Codes below 100 are caller errors,
//! codes from 100 are cluster-level failures, and codes from 200 are problems on one node.

use std::fmt;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::Receipt;

macro_rules! codes {
    ($($(#[$doc:meta])* $name:ident = $number:literal, $label:literal;)*) => {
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
        }

        impl From<u16> for ErrorCode {
            fn from(number: u16) -> Self {
                match number { $($number => ErrorCode::$name,)* _ => ErrorCode::Internal }
            }
        }
    };
}

impl ErrorCode {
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

codes! {
    /// The quorum settings contradict each other. No replica was contacted.
    BadQuorum = 1, "bad quorum";
    /// The key is empty, or the key or the sort key is over its limit.
    KeyLength = 2, "key length";
    /// The value is over its limit.
    ValueTooLarge = 3, "value too large";
    /// The context is corrupt or forged.
    ContextMalformed = 4, "context malformed";
    /// The context belongs to another key. Using it would erase writes that it never observed.
    ContextOtherKey = 5, "context of another key";
    /// The context was issued by another cluster.
    ContextOtherCluster = 6, "context of another cluster";
    /// No such bucket.
    UnknownBucket = 8, "unknown bucket";
    /// The certificate's role may not send this.
    NotPermitted = 9, "not permitted";
    /// The frame is corrupt, of an unknown kind or over its size limit.
    Malformed = 10, "malformed";
    /// The peer belongs to another cluster.
    OtherCluster = 11, "other cluster";
    /// The key has the maximum number of siblings. Put with a context to replace them.
    TooManySiblings = 12, "too many siblings";
    /// The ring change is invalid. The detail text suggests an alternative.
    RingRejected = 13, "ring change refused";
    /// The caller was removed from the ring and cannot rejoin with the same ID.
    Removed = 14, "removed from the ring";
    /// The operation does not apply to the bucket's kind or layout.
    WrongKind = 15, "wrong kind";
    /// The operation is empty, is nested too deeply, or contains a name that is too long; or a
    /// batch is empty, is too large or changes a row twice.
    BadOperation = 18, "bad operation";
    /// The set or map has the maximum number of elements.
    TooManyElements = 19, "too many elements";
    /// The counter has the maximum number of sessions.
    TooManySessions = 20, "too many sessions";
    /// The counter would overflow.
    CounterOverflow = 21, "counter overflow";
    /// The counter was deleted or has expired since the session's last increment. Repeat the
    /// increment in a new session.
    CounterSessionEnded = 22, "counter session ended";
    /// A delete without a context found no value to delete.
    NothingToDelete = 23, "nothing to delete";
    /// The page token or cursor is not valid for this listing, range, query or feed.
    BadPage = 24, "bad page";
    /// Fault injection is disabled, because the node was started without `--allow-faults`.
    FaultsNotAllowed = 25, "faults not allowed";
    /// The fault list is invalid. The detail text gives the reason.
    BadFaults = 26, "bad faults";
    /// The grant, removal or revocation is invalid. The detail text gives the reason.
    BadGrant = 27, "bad grant";
    /// The bucket definition is invalid. The detail text names the violated rule.
    BadBucket = 30, "bad bucket";
    /// A bucket with this name and a different definition exists.
    BucketExists = 31, "bucket exists";
    /// The bucket was dropped, and its data with it.
    BucketDropped = 32, "bucket dropped";
    /// The bucket limit is reached.
    TooManyBuckets = 33, "too many buckets";
    /// The condition of a strong write does not hold. The receipt contains the current revision.
    ConditionNotMet = 34, "condition not met";
    /// The key has seen a higher fencing token than the request's, so another client has acquired
    /// the lock.
    TokenTooOld = 36, "token too old";
    /// The transaction conflicted with another request or was too late. Nothing was changed, and it
    /// can be retried.
    TransactionAborted = 37, "transaction aborted";
    /// The value of the strong key is not a number, or the sum would overflow 64 bits.
    NotANumber = 38, "not a number";
    /// The operation ID or idempotency key was already used for a different request.
    OperationIdReused = 39, "operation id reused";
    /// The revision or log offset is not in the history of the key or log: it was lost by a
    /// restore, an accepted loss or a dropped bucket, or it was never issued. Or the cursor of a
    /// change feed may have missed a delete. Resynchronize.
    PositionLost = 40, "position lost";
    /// Log entries after the given offset were trimmed before the reader saw them.
    PositionTrimmed = 41, "position trimmed";
    /// The datacenter is unknown, or a local level is not available in it.
    BadDatacenter = 42, "bad datacenter";
    /// The staleness bound is out of range or cannot be used with this bucket or quorum.
    BadStaleness = 43, "bad staleness bound";
    /// The bounds or the limit of a range or a query are invalid, or a snapshot does not fit in one
    /// page.
    BadRange = 44, "bad range";
    /// The bucket has no secondary index with this name.
    UnknownIndex = 45, "unknown index";
    /// The change needs a newer version of Atoll than some member runs, or a member did not report
    /// its version. The detail text names these members.
    UpgradeRequired = 46, "upgrade required";
    /// Fewer owners than needed stored the write in time.
    WriteQuorumNotMet = 100, "write quorum not met";
    /// Fewer owners than needed answered the read in time.
    ReadQuorumNotMet = 101, "read quorum not met";
    /// The contacted node cannot reach any owner of the key.
    NoOwnerReachable = 102, "no owner reachable";
    /// The deadline passed before the request completed.
    DeadlinePassed = 103, "deadline passed";
    /// Queues are full. Retry after the indicated delay.
    Overloaded = 104, "overloaded";
    /// The request was planned with an older view than the partition's last change.
    StaleView = 105, "stale view";
    /// The fallback has reached its limit on hints for the owner.
    HintsFull = 106, "hint store full";
    /// The node is starting and cannot serve requests yet.
    Starting = 107, "starting";
    /// The ring cannot be changed because a majority of the Raft voters is unreachable. This alone
    /// does not affect reads and writes.
    RingFrozen = 108, "ring frozen";
    /// No reachable replica has all versions of the key that the session has seen.
    SessionNotSatisfied = 109, "session not satisfied";
    /// The strong key has changed so often since the request that its owners no longer know whether
    /// it was applied.
    OutcomeForgotten = 110, "outcome forgotten";
    /// No replica could prove that it is fresh enough, and too few owners answered for a quorum.
    StalenessBoundNotMet = 111, "staleness bound not met";
    /// Too few owners have finished building the change feed or the index. Retry later.
    IndexBuilding = 112, "index building";
    /// The bucket was altered after the client fetched its definition. The client library fetches
    /// the definition and repeats the request.
    StaleDefinition = 113, "stale definition";
    /// A change of a bucket is or may be stored, but members that lack it could still acknowledge
    /// writes. Repeat it when they are reachable or declared dead.
    ChangeIncomplete = 114, "change incomplete";
    /// The bucket cannot be created or altered, because too few members can agree on the change.
    /// This alone does not affect reads, writes and drops.
    BucketsFrozen = 115, "buckets frozen";
    /// The node's copy of this key is corrupt.
    Corrupt = 200, "corrupt";
    /// The node accepts no writes.
    ReadOnly = 201, "read-only";
    /// The node is stopping.
    Stopping = 202, "stopping";
    /// The request depends on the time, which no other node has confirmed to this one yet.
    ClockSkew = 204, "clock skew";
    /// The node is about to stop and has not started the request. The client library sends it to
    /// another node.
    Draining = 205, "draining";
    /// No other node responds to the coordinator, so it has released the request. The client
    /// library completes the request on another node.
    Isolated = 206, "isolated";
    /// An internal error, which indicates a bug.
    Internal = 203, "internal error";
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
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum WriteEffect {
    /// No replica has applied the write.
    NotApplied,
    /// The given number of replicas have fsynced the write. It **may become visible** and
    /// propagate.
    Applied(u8),
    /// It may have been applied, or may still be.
    Unknown,
}

impl fmt::Display for WriteEffect {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            WriteEffect::NotApplied => write!(f, "not applied"),
            WriteEffect::Applied(k) => write!(f, "applied on {k}"),
            WriteEffect::Unknown => write!(f, "unknown"),
        }
    }
}

/// A request that did not succeed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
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
            released_write: Bytes::new(),
        }
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.code, self.detail)
    }
}

impl std::error::Error for Failure {}
