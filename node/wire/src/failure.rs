//! Everything that can go wrong, as numbers that never change their meaning.
//!
//! A [`Failure`] says three things: what happened ([`ErrorCode`]), what the state is now ([`Effect`]), and who should
//! act (the text of the code). Numbers are grouped: below 100 the caller should act, from 100 the cluster could not,
//! from 200 one node is in trouble.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::Receipt;

macro_rules! codes {
    ($($(#[$doc:meta])* $name:ident = $number:literal, $word:literal;)*) => {
        /// What happened. The number is what travels.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        #[serde(into = "u16", from = "u16")]
        pub enum ErrorCode { $($(#[$doc])* $name,)* }

        impl ErrorCode {
            /// All codes this version knows.
            pub const ALL: &[ErrorCode] = &[$(ErrorCode::$name,)*];

            /// The number on the wire.
            pub fn number(self) -> u16 { match self { $(ErrorCode::$name => $number,)* } }

            /// The word for people and JSON.
            pub fn word(self) -> &'static str { match self { $(ErrorCode::$name => $word,)* } }
        }

        impl From<u16> for ErrorCode {
            fn from(number: u16) -> Self {
                match number { $($number => ErrorCode::$name,)* _ => ErrorCode::Internal }
            }
        }
    };
}

impl ErrorCode {
    /// Whether this is what came of the request, by the word of the key itself: not that somebody could not do it.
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
    /// The quorum settings contradict each other. Nothing was sent on.
    BadQuorum = 1, "bad quorum";
    /// The key is empty or over its limit.
    KeyLength = 2, "key length";
    /// The value is over its limit.
    ValueTooLarge = 3, "value too large";
    /// The context is no context: damaged, or forged.
    ContextMalformed = 4, "context malformed";
    /// The context belongs to another key. Using it would erase events it never saw.
    ContextOtherKey = 5, "context of another key";
    /// The context was given out by another cluster.
    ContextOtherCluster = 6, "context of another cluster";
    /// What is taken away must be named by a context. (Not given out any more: the coordinator reads first.)
    ContextNeeded = 7, "context needed";
    /// No such bucket.
    UnknownBucket = 8, "unknown bucket";
    /// The certificate's role may not send this.
    NotPermitted = 9, "not permitted";
    /// The frame is damaged, of an unknown kind or over its cap.
    Malformed = 10, "malformed";
    /// The peer belongs to another cluster.
    OtherCluster = 11, "other cluster";
    /// The key has as many siblings as it may; put with a context to replace them.
    TooManySiblings = 12, "too many siblings";
    /// The ring is not changed like this; the text says what to do instead.
    RingRejected = 13, "ring change refused";
    /// The caller was removed from the ring and cannot come back under its id.
    Removed = 14, "removed from the ring";
    /// The bucket holds another kind of value than the operation is for.
    WrongKind = 15, "wrong kind";
    /// The operation says nothing, lies too deep, names something too long, or bears the number of another one.
    BadOperation = 18, "bad operation";
    /// A set or map has as many elements as it may.
    TooManyElements = 19, "too many elements";
    /// A counter knows as many sessions as it may.
    TooManySessions = 20, "too many sessions";
    /// The counter would leave the numbers there are.
    CounterOverflow = 21, "counter overflow";
    /// A maximum is never taken back.
    KeepsItsValue = 22, "a maximum is never taken back";
    /// There is nothing that a delete without a context could delete.
    NothingThere = 23, "nothing there";
    /// This is no page of that listing.
    BadPage = 24, "bad page";
    /// The node may not be broken on purpose: it was started without `--allow-faults`.
    FaultsNotAllowed = 25, "faults not allowed";
    /// Such faults cannot be borne; the text says which, and why.
    BadFaults = 26, "bad faults";
    /// That cannot be granted, taken away or revoked; the text says why.
    BadGrant = 27, "bad grant";
    /// Such a bucket cannot be; the text says which rule it breaks.
    BadBucket = 30, "bad bucket";
    /// The bucket's name stands for something else already.
    BucketExists = 31, "bucket exists";
    /// The bucket was dropped, and its data with it.
    BucketDropped = 32, "bucket dropped";
    /// There are as many buckets as there may be.
    TooManyBuckets = 33, "too many buckets";
    /// What was to be so for a change of a strong key is not. The receipt has the revision that is there.
    ConditionNotMet = 34, "condition not met";
    /// The key has seen a greater token than the one that was shown: the lock is somebody else's by now.
    TokenTooOld = 36, "token too old";
    /// Another request needed a key that the transaction held, or it came too late. Nothing was changed; it can be begun again.
    TransactionAborted = 37, "transaction aborted";
    /// The value of a strong key is no number, or the sum would be none of 64 bits.
    NotANumber = 38, "not a number";
    /// The revision or log offset is not in the history of the key or log: it was lost by a restore,
    /// an accepted loss or a dropped bucket, or it was never issued. Resynchronize.
    PositionLost = 40, "position lost";
    /// Log entries after the given offset were trimmed before the reader saw them.
    PositionTrimmed = 41, "position trimmed";
    /// Fewer owners than needed stored the write in time.
    WriteQuorumNotMet = 100, "write quorum not met";
    /// Fewer owners than needed answered the read in time.
    ReadQuorumNotMet = 101, "read quorum not met";
    /// No owner of the key can be reached from the asked node.
    NoOwnerReachable = 102, "no owner reachable";
    /// The time the request was given was over before it was done.
    DeadlinePassed = 103, "deadline passed";
    /// Queues are full. Try again after the time given.
    Overloaded = 104, "overloaded";
    /// The request was planned with an older view than the partition's last change.
    StaleView = 105, "stale view";
    /// The node may keep no more hints for the owner it should stand in for.
    HintsFull = 106, "hint store full";
    /// The node has just started and does not know yet what it may say.
    Rising = 107, "starting";
    /// No majority of the voters can be reached: the ring cannot be changed. Data is read and written as ever.
    RingFrozen = 108, "ring frozen";
    /// Nobody who can be reached knows all that the session has seen of this key.
    SessionNotSatisfied = 109, "session not satisfied";
    /// So much has happened to the strong key since that its owners cannot say whether this was done.
    OutcomeForgotten = 110, "outcome forgotten";
    /// The node's own copy of this key is damaged.
    Corrupt = 200, "corrupt";
    /// The node accepts no writes.
    ReadOnly = 201, "read-only";
    /// The node is stopping.
    Stopping = 202, "stopping";
    /// The node's clock is too far from the others' for writes that go by time.
    ClockOff = 204, "clock off";
    /// Our own mistake.
    Internal = 203, "internal error";
}

impl From<ErrorCode> for u16 {
    fn from(code: ErrorCode) -> u16 {
        code.number()
    }
}

impl fmt::Display for ErrorCode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.word())
    }
}

/// What a failed write has left behind. `NotApplied` is never wrong.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Effect {
    /// No replica has taken a step.
    NotApplied,
    /// So many replicas have it fsynced; it **may become visible** and spread.
    Applied(u8),
    /// It may have been applied, or may still be.
    Unknown,
}

impl fmt::Display for Effect {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Effect::NotApplied => write!(f, "not applied"),
            Effect::Applied(k) => write!(f, "applied on {k}"),
            Effect::Unknown => write!(f, "unknown"),
        }
    }
}

/// A request that did not succeed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failure {
    /// What happened.
    pub code: ErrorCode,
    /// What the state is now. Reads are `NotApplied`.
    pub effect: Effect,
    /// How many answers came in time.
    pub got: u8,
    /// How many were needed.
    pub needed: u8,
    /// Try again after so many milliseconds; 0 = the same request will fail the same way.
    pub retry_after_ms: u32,
    /// One sentence for people: the numbers, and what to do.
    pub detail: String,
    /// Who answered what, as far as it came.
    pub receipt: Option<Box<Receipt>>,
}

impl Failure {
    /// A refusal before anything was done.
    pub fn refused(code: ErrorCode, detail: impl Into<String>) -> Self {
        Failure {
            code,
            effect: Effect::NotApplied,
            got: 0,
            needed: 0,
            retry_after_ms: 0,
            detail: detail.into(),
            receipt: None,
        }
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.code, self.detail)
    }
}

impl std::error::Error for Failure {}
