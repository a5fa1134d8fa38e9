//! Requests that apply only to strong keys: writes with a fencing token, and transactions.
//!
//! They are separate message kinds instead of new fields, because an older node would ignore the
//! fencing token and store the value.

use atoll_paxos::{ChangeCondition, TransactionPhase};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::{
    BucketId, ErrorCode, Failure, Request, WriteRequest, limits::TRANSACTION_KEYS_MAX, list,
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
    /// Otherwise they are locked in parallel, and a conflict aborts the transaction.
    pub in_order: bool,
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
    /// Encodes a transaction with at most [`TRANSACTION_KEYS_MAX`] parts.
    pub fn new(context: Bytes, is_retry: bool, items: &[TransactionPart]) -> Self {
        assert!(items.len() <= TRANSACTION_KEYS_MAX, "at most {TRANSACTION_KEYS_MAX} keys");
        let parts = list::encode(items, |out, part| out.part(part).bytes(&part.operation));
        TransactRequest { context, is_retry, in_order: false, parts }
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
