//! Requests that apply only to strong keys: writes with a fencing token, and transactions.
//!
//! They are separate message kinds instead of new fields, because an older node would ignore the
//! fencing token and store the value.

use atoll_paxos::{ChangeCondition, TransactionPhase};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::{
    BucketId, ErrorCode, Failure, Request, WriteRequest,
    limits::{SMALL_TRANSACTION_KEY_BYTES_MAX, SMALL_TRANSACTION_KEYS_MAX, TRANSACTION_KEYS_MAX},
    list,
};

/// The prefix of the strong keys that record operation IDs and transactions. These keys are omitted
/// from listings and are exempt from their bucket's limit on values.
pub const RESERVED_KEY_PREFIX: &[u8] = b"\xff\xffatoll/";

/// The prefix of the reserved keys that hold operation IDs. The number of a shard follows.
pub const OPERATION_SHARD_PREFIX: &[u8] = b"\xff\xffatoll/operations/";

/// A write to a strong key with fields that [`WriteRequest`] lacks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StrongWrite {
    /// The fencing token; 0 = none. The key rejects tokens lower than the highest that it has seen.
    pub token: u64,
    /// The transaction phase. Only nodes send transaction steps; clients send standalone writes.
    pub phase: TransactionPhase,
    /// For a transaction step: the highest step of any strong key that the client had observed when
    /// it first submitted the transaction.
    pub since: u64,
    /// For a transaction step: true if it gives way to a running transaction. A prepare or commit
    /// then aborts its own transaction instead of waiting long for a locked key, and a cancel has
    /// no effect while the transaction's coordinator is known to be running.
    pub yields: bool,
    /// The write. An empty operation leaves the value unchanged. This must be the last field,
    /// because it may grow.
    pub write: WriteRequest,
}

/// Writes several strong keys atomically.
///
/// The envelope names the bucket of all keys, and the first key is the anchor, whose owners decide
/// the outcome. For a transaction across buckets, the envelope instead names the
/// [decision bucket](crate::bucket::decisions) that holds the anchor, and each part names its
/// bucket.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TransactRequest {
    /// As in [`WriteRequest::context`].
    pub context: Bytes,
    /// As in [`WriteRequest::is_retry`].
    pub is_retry: bool,
    /// If true, the keys are locked one at a time in descending order, which cannot deadlock.
    /// Otherwise they are locked in parallel, and a conflict aborts the transaction. It has no
    /// effect on a transaction with more than [`SMALL_TRANSACTION_KEYS_MAX`] keys.
    pub in_order: bool,
    /// If true, the reply has the values of the keys at one instant, and the parts must have no
    /// condition or operation. Atoll 0.2.0 ignores this and replies with the results of writes.
    pub returns_values: bool,
    /// The encoded [`TransactionPart`]s; see [`TransactRequest::decode_parts`].
    #[serde(skip)]
    pub parts: Bytes,
}

/// The condition and operation of a transaction on one key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TransactionPart {
    /// The record key.
    pub key: Bytes,
    /// The precondition.
    pub condition: ChangeCondition,
    /// As [`StrongWrite::token`].
    pub token: u64,
    /// As [`WriteRequest::ttl_ms`].
    pub ttl_ms: Option<u64>,
    /// The bucket of the key in a transaction across buckets; otherwise `None`.
    pub bucket: Option<BucketId>,
    /// The canonical encoding of the operation; empty leaves the value unchanged.
    #[serde(skip)]
    pub operation: Bytes,
}

/// A strong key of any bucket, as intents and commit records name it. Transactions lock their keys
/// in this order.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct KeyAddress {
    /// The bucket.
    pub bucket: BucketId,
    /// The record key.
    pub key: Bytes,
}

impl TransactionPart {
    /// Returns true if a transaction has too many keys for its commit record to name them.
    pub fn are_large(parts: &[TransactionPart]) -> bool {
        let key_bytes: usize = parts.iter().map(|part| part.key.len()).sum();
        parts.len() > SMALL_TRANSACTION_KEYS_MAX || key_bytes > SMALL_TRANSACTION_KEY_BYTES_MAX
    }
}

impl KeyAddress {
    /// Returns the bucket ID followed by the record key.
    pub fn encode(&self) -> Bytes {
        [&self.bucket.0[..], &self.key].concat().into()
    }

    /// Decodes the output of [`KeyAddress::encode`].
    ///
    /// # Errors
    /// `Malformed` if the bytes are shorter than a bucket ID.
    pub fn decode(bytes: &Bytes) -> Result<KeyAddress, Failure> {
        let malformed = || Failure::refused(ErrorCode::Malformed, "a key address is truncated");
        let (bucket, key) = bytes.split_first_chunk().ok_or_else(malformed)?;
        Ok(KeyAddress { bucket: BucketId(*bucket), key: bytes.slice_ref(key) })
    }
}

impl TransactRequest {
    /// The first protocol version with [large](TransactionPart::are_large) transactions. They add
    /// no stored format, so they are not a [`Feature`](crate::Feature) and do not prevent a
    /// rollback.
    pub const LARGE_PROTOCOL: u16 = 7;

    /// Returns the failure of a large transaction in a cluster that has this older node.
    pub fn upgrade_required(older_node: impl std::fmt::Display) -> Failure {
        let detail = format!(
            "a transaction with more than {SMALL_TRANSACTION_KEYS_MAX} keys or {} KiB of key names \
             needs a later version than Atoll 0.2.0 on every member, but {older_node} has not been \
             upgraded; nothing was changed. Complete the upgrade, or use fewer keys",
            SMALL_TRANSACTION_KEY_BYTES_MAX >> 10
        );
        Failure::refused(ErrorCode::UpgradeRequired, detail)
    }

    /// Encodes a transaction with at most [`TRANSACTION_KEYS_MAX`] parts.
    pub fn new(context: Bytes, is_retry: bool, items: &[TransactionPart]) -> Self {
        assert!(items.len() <= TRANSACTION_KEYS_MAX, "at most {TRANSACTION_KEYS_MAX} keys");
        let parts = list::encode(items, |out, part| out.part(part).bytes(&part.operation));
        TransactRequest { context, is_retry, in_order: false, returns_values: false, parts }
    }

    /// Decodes the parts. Returns `None` if they are malformed or too many.
    pub fn decode_parts(&self) -> Option<Vec<TransactionPart>> {
        list::decode(&self.parts, TRANSACTION_KEYS_MAX, |item| {
            let part: TransactionPart = item.part()?;
            Some(TransactionPart { operation: item.bytes()?, ..part })
        })
    }
}

impl From<WriteRequest> for StrongWrite {
    fn from(write: WriteRequest) -> Self {
        StrongWrite {
            token: 0,
            phase: TransactionPhase::Standalone,
            since: 0,
            yields: false,
            write,
        }
    }
}

impl StrongWrite {
    /// Converts this to a request, using the shorter [`WriteRequest`] if it has no fencing token
    /// and no transaction phase.
    pub fn into_request(self) -> Request {
        match self.token == 0 && self.phase == TransactionPhase::Standalone {
            true => self.write.into_request(),
            false => Request::StrongWrite(self),
        }
    }
}
