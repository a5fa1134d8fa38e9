//! Requests to change a strong key, and their outcomes.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::RegisterRecord;

/// A request to change a key. It is applied at most once, however often it is sent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChangeRequest {
    /// The request ID, which is the same for every retry. See [`ChangeRequest::id`].
    pub id: u128,
    /// The highest step that the client had seen when it **first** sent the request. No node may
    /// raise it, even for what appears to be the first attempt, which may be a delayed one.
    pub since: u64,
    /// The precondition of the change.
    pub condition: ChangeCondition,
    /// The fencing token, or 0 for none. The request is rejected if the key has seen a higher one.
    pub token: u64,
    /// The change to apply if the condition is met.
    pub change: ValueChange,
    /// The expiry of the value that the change writes.
    pub expiry: ValueExpiry,
    /// The transaction phase, if the request is part of a transaction.
    pub phase: TransactionPhase,
}

/// The role of a request in a transaction. See `transaction.rs`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum TransactionPhase {
    /// The request is not part of a transaction.
    #[default]
    Standalone,
    /// Writes an intent, which is applied on commit and blocks other changes until then.
    Prepare {
        /// The key at which the transaction is decided.
        anchor: Bytes,
    },
    /// Applies the anchor's own change, which commits the transaction. Sent once all intents are
    /// written.
    Commit {
        /// The other keys of the transaction.
        others: Vec<Bytes>,
    },
    /// Cancels the transaction at the anchor, unless it is already decided.
    Cancel,
    /// Resolves an intent after the transaction is decided.
    Finish {
        /// True to apply the intent, false to discard it.
        commit: bool,
    },
}

impl ChangeRequest {
    /// Creates a request without a transaction or fencing token.
    #[must_use]
    pub fn new(
        id: u128,
        since: u64,
        condition: ChangeCondition,
        change: ValueChange,
    ) -> ChangeRequest {
        ChangeRequest {
            id,
            since,
            condition,
            token: 0,
            change,
            expiry: ValueExpiry::Set(None),
            phase: TransactionPhase::Standalone,
        }
    }

    /// Derives the request ID from the client's operation number and the change. A different change
    /// with the same number differs only in the last 32 bits, which makes reuse of a number
    /// detectable.
    #[must_use]
    pub fn id(number: u128, condition: ChangeCondition, token: u64, change: &ValueChange) -> u128 {
        let first_half = |hash: blake3::Hash| {
            u128::from_be_bytes(*hash.as_bytes().first_chunk().expect("32 bytes"))
        };
        let mut hasher = blake3::Hasher::new();
        hasher.update(&postcard::to_vec(&condition).expect("plain data"));
        match change {
            ValueChange::Put(value) => hasher.update(b"put").update(value),
            ValueChange::Delete => hasher.update(b"delete"),
            ValueChange::Add(by) => hasher.update(b"add").update(&by.to_be_bytes()),
            ValueChange::Keep => hasher.update(b"keep"),
            ValueChange::Restore(_) => hasher.update(b"restore"),
        };
        if token != 0 {
            hasher.update(&token.to_be_bytes());
        }
        let number_hash = first_half(blake3::hash(&number.to_be_bytes()));
        (number_hash & !CHANGE_HASH_MASK) | (first_half(hasher.finalize()) & CHANGE_HASH_MASK)
    }
}

/// The bits of a request ID that hash the change.
pub(crate) const CHANGE_HASH_MASK: u128 = 0xffff_ffff;

/// The precondition of a change.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ChangeCondition {
    /// The change is unconditional.
    #[default]
    None,
    /// The key has this revision, where 0 means that it was never written or was collected.
    Revision(u64),
    /// The key has no value.
    Absent,
    /// The value has this hash (see [`ChangeCondition::value`]).
    Value([u8; 32]),
    /// The value is a number that is at least this one. An absent value is 0.
    AtLeast(i64),
    /// The value is a number that is at least the cluster's minimum revision. An absent value is 0.
    /// A log allocates offsets under this condition, so that it never reuses one from a lost
    /// history.
    AtLeastMinRevision,
    /// The key was never written, not even in a lost history or before a collection. A log writes
    /// an entry under this condition.
    UnusedSince {
        /// The entry's offset. The cluster's minimum revision must not be above it.
        offset: u64,
        /// The revision at which the offset was allocated. Any write to the key has a later step.
        allocated: u64,
    },
}

impl ChangeCondition {
    /// Replaces a condition on the minimum revision with the equivalent condition on the key alone.
    /// The proposer calls this before each round, with the minimum revision that it knows and the
    /// highest step of an operation that the key may have forgotten.
    #[must_use]
    pub fn with_min_revision(self, min_revision: u64, forgotten_step: u64) -> ChangeCondition {
        match self {
            ChangeCondition::AtLeastMinRevision => {
                ChangeCondition::AtLeast(i64::try_from(min_revision).unwrap_or(i64::MAX))
            }
            ChangeCondition::UnusedSince { offset, allocated }
                if min_revision <= offset && forgotten_step <= allocated =>
            {
                ChangeCondition::Revision(0)
            }
            ChangeCondition::UnusedSince { .. } => ChangeCondition::Revision(u64::MAX),
            other => other,
        }
    }

    /// Returns the condition that the key has this value, represented by its 32-byte BLAKE3 hash.
    #[must_use]
    pub fn value(value: &[u8]) -> ChangeCondition {
        ChangeCondition::Value(*blake3::hash(value).as_bytes())
    }
}

/// A change of a strong key's value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ValueChange {
    /// Sets the value.
    Put(Bytes),
    /// Deletes the value.
    Delete,
    /// Adds to a decimal number. An absent value is 0.
    Add(i64),
    /// Leaves the value unchanged. Used to present a fencing token, or to hold a key in a
    /// transaction.
    Keep,
    /// Gives a key that was never used the contents of a record from a backup: its value, revision,
    /// fencing token and recent operations. It has no effect on any other key, so it can be
    /// repeated.
    Restore(Box<RegisterRecord>),
}

/// The time at which a written value expires, in milliseconds since the Unix epoch. `None` means
/// never.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ValueExpiry {
    /// The value expires at this time.
    Set(Option<u64>),
    /// The value inherits the expiry of the one that it replaces, or gets this one if the key has
    /// no value.
    KeepOr(Option<u64>),
}

/// The outcome of a request. It is stored with the key, so it refers to values by revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ChangeOutcome {
    /// The change was applied.
    Done {
        /// The new revision.
        revision: u64,
        /// The replaced revision, or 0 if there was none.
        before: u64,
        /// The result of [`ValueChange::Add`].
        sum: Option<i64>,
    },
    /// The condition was not met. Nothing has changed.
    NotMet {
        /// The current revision.
        revision: u64,
    },
    /// The value is not a number, or the sum would overflow 64 bits. Nothing has changed.
    NotNumeric {
        /// The current revision.
        revision: u64,
    },
    /// A [`ValueChange::Keep`] request succeeded.
    Unchanged {
        /// The current revision, or 0 if the key was never written.
        revision: u64,
    },
    /// The key has seen a higher fencing token, or a token of another lock. Nothing has changed.
    Outdated {
        /// The token stored with the key.
        token: u64,
    },
}

impl ChangeOutcome {
    /// Returns the revision of the key after the request, or 0 if the outcome does not name one.
    #[must_use]
    pub fn revision(&self) -> u64 {
        match *self {
            ChangeOutcome::Done { revision, .. }
            | ChangeOutcome::NotMet { revision }
            | ChangeOutcome::NotNumeric { revision }
            | ChangeOutcome::Unchanged { revision } => revision,
            ChangeOutcome::Outdated { .. } => 0,
        }
    }

    /// Returns true if the request succeeded.
    #[must_use]
    pub fn is_done(&self) -> bool {
        matches!(self, ChangeOutcome::Done { .. } | ChangeOutcome::Unchanged { .. })
    }
}

/// The reason why a request has no outcome. This attempt changed nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProposalError {
    /// The request may have been applied so long ago that its outcome was evicted.
    OutcomeEvicted,
    /// Its operation number was already used for a different change.
    OperationIdReused,
    /// This transaction has an intent on the key. The request can be retried once it has finished.
    BlockedByIntent(u128),
    /// The transaction was cancelled.
    Cancelled,
    /// This anchor has too many committed transactions that other keys have not finished yet.
    TooManyUnfinished,
}
