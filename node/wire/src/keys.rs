//! Paginated listing of the keys of a bucket.
//!
//! A client requests a page from any node ([`ListRequest`]). That node visits the partitions in
//! order, scans their owners ([`ScanRequest`]) for many partitions at once, and stops when the page
//! is full or its work budget is spent. Each page ends with a [`PageToken`] for the next one. The
//! token contains no secrets and is valid for as long as the bucket exists.

use atoll_antientropy::Digest;
use atoll_ring::{ClusterId, QuorumRequest};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::{
    BucketId, Receipt, RecoveryStatus, hash_prefix,
    limits::{LIST_KEYS_MAX, RECORD_KEY_BYTES_MAX, SCAN_ROWS_MAX},
    list,
};

/// Lists the keys that have a value in the envelope's bucket.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListRequest {
    /// Only keys with this prefix are listed.
    pub prefix: Bytes,
    /// The page token to resume from; empty for the first page.
    pub page: Bytes,
    /// The maximum number of keys, up to [`LIST_KEYS_MAX`].
    pub limit: u16,
    /// n and r, which determine how many owners of each partition are scanned.
    pub quorum: QuorumRequest,
    /// If true, a sorted bucket lists the record key of each row instead of each key once. A
    /// listing by token always does.
    pub rows: bool,
    /// The staleness bound in milliseconds; see [`GetRequest`](crate::GetRequest).
    pub max_staleness_ms: Option<u32>,
}

/// A page of keys.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListReply {
    /// The token of the next page; empty if this is the last page.
    pub page: Bytes,
    /// The number of rows that the owners scanned for this page.
    pub scanned: u32,
    /// The number of completed partitions, and the total.
    pub partitions: (u32, u32),
    /// The [weakest](Receipt::weaker) receipt among the scanned partitions. It lists no replicas.
    pub receipt: Receipt,
    /// Tail: the keys; see [`ListReply::decode_keys`].
    #[serde(skip)]
    pub keys: Bytes,
}

impl ListReply {
    /// Encodes keys as a tail.
    pub fn encode_keys(keys: &[Bytes]) -> Bytes {
        list::encode(keys, |out, key| out.bytes(key))
    }

    /// Decodes the keys. Returns `None` if they are malformed or too many.
    pub fn decode_keys(&self) -> Option<Vec<Bytes>> {
        list::decode(&self.keys, LIST_KEYS_MAX, |item| {
            item.bytes().filter(|key| key.len() <= RECORD_KEY_BYTES_MAX)
        })
    }
}

/// Scans an owner's rows of the envelope's bucket in a partition, and in those that follow it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScanRequest {
    /// The partition.
    pub partition: u16,
    /// The row after which to resume; empty to start at the beginning.
    pub after: Bytes,
    /// The maximum number of rows, up to [`SCAN_ROWS_MAX`].
    pub limit: u16,
    /// Only keys with this prefix are returned.
    pub prefix: Bytes,
    /// If true, orders the rows by ring token instead of by key. All positions and rows are
    /// then digest row keys.
    pub by_token: bool,
    /// The maximum number of following partitions to scan as well. They share the limit.
    pub following: u16,
}

/// The result of a scan, in row order.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScanReply {
    /// The last row examined if more may follow in the first partition; empty at its end.
    pub last: Bytes,
    /// The number of rows examined.
    pub examined: u32,
    /// Indicates whether the owner may have lost data in the first partition.
    pub recovery_status: RecoveryStatus,
    /// The owner's status in each following partition whose rows are complete. The entries of
    /// partitions that it does not own have no meaning, and neither have any later rows.
    pub following: Vec<RecoveryStatus>,
    /// Tail: the encoded [`ScannedRow`]s.
    #[serde(skip)]
    pub rows: Bytes,
}

/// Scans an owner's rows of all buckets in a range that is being repaired.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RepairScan {
    /// The partition.
    pub partition: u16,
    /// The row after which the range begins.
    pub after: Bytes,
    /// The last row of the range, inclusive.
    pub through: Bytes,
    /// The maximum number of rows, up to [`SCAN_ROWS_MAX`]. With 0, the reply only reports
    /// quarantined ranges, of any partition.
    pub limit: u16,
}

/// The result of a [`RepairScan`], in row order.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RepairScanReply {
    /// The last row examined if more may follow; empty at the end of the range.
    pub last: Bytes,
    /// Indicates whether the owner may have lost data in this partition.
    pub recovery_status: RecoveryStatus,
    /// The rows up to `last` are quarantined on this owner for buckets whose replication factor is
    /// at most this value.
    pub damaged_copies: u8,
    /// Tail: the encoded [`ScannedRow`]s, in which `alive` is always false.
    #[serde(skip)]
    pub rows: Bytes,
}

/// A summary of one key on an owner.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScannedRow {
    /// The storage key.
    pub row: Bytes,
    /// True if a read would currently return a value.
    pub alive: bool,
    /// The digest of the state. Equal states have equal digests.
    pub digest: Digest,
}

impl ScannedRow {
    /// The digest of a key that is quarantined on the owner.
    pub const DAMAGED: Digest = Digest([0; 16]);

    /// Decodes a tail. Returns `None` if the rows are malformed, out of order or too many.
    pub fn decode_all(tail: &Bytes) -> Option<Vec<ScannedRow>> {
        let read = |item: &mut list::Reader| {
            let (alive, digest) = item.part()?;
            Some(ScannedRow { alive, digest, row: item.bytes()? })
        };
        list::decode_sorted(tail, SCAN_ROWS_MAX, read, |a, b| a.row < b.row)
    }

    /// Encodes rows as a tail.
    pub fn encode_all(rows: &[ScannedRow]) -> Bytes {
        assert!(rows.len() <= SCAN_ROWS_MAX, "at most {SCAN_ROWS_MAX} rows");
        list::encode(rows, |out, row| out.part((row.alive, row.digest)).bytes(&row.row))
    }
}

/// The position at which a listing resumes.
///
/// ```text
///   order (1) | bucket id (16) | fingerprint of the prefix (4) | partition u16, big endian | row |
///   fingerprint of the preceding bytes (4)
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PageToken {
    /// The partition.
    pub partition: u16,
    /// The last listed row of the partition; empty if there is none yet.
    pub after: Bytes,
    /// True if the partition's keys are listed by ring token instead of by key.
    pub by_token: bool,
}

/// The reason why a page token is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PageError {
    /// The token is malformed.
    #[error("malformed page token; omit it to restart the listing")]
    Malformed,
    /// The token is intact, but has a format that this release does not know.
    #[error(
        "the page token has the unknown format version {0}, and comes from a later release of \
         Atoll; omit it to restart the listing"
    )]
    UnknownVersion(u8),
    /// The token belongs to another bucket.
    #[error("the page token belongs to another bucket or cluster; omit it to restart the listing")]
    OtherBucket,
    /// The token belongs to another prefix.
    #[error(
        "the page token belongs to a listing with another prefix; omit it to restart the listing"
    )]
    OtherPrefix,
}

const BY_KEY: u8 = 2;
const BY_TOKEN: u8 = 3;

impl PageToken {
    /// Returns the start of a listing.
    pub fn first() -> Self {
        PageToken { partition: 0, after: Bytes::new(), by_token: false }
    }

    /// Returns the position before the first key with this ring token, in a listing by token. A
    /// digest row key starts with its partition and token, both big endian.
    pub fn at(partition: u16, token: u64) -> Self {
        let after = [&partition.to_be_bytes()[..], &token.to_be_bytes()].concat();
        PageToken { partition, after: after.into(), by_token: true }
    }

    /// Returns the ring token that a listing by token has reached, given the partition count. Keys
    /// with exactly this token may still follow.
    pub fn token(&self, partitions: u32) -> u64 {
        match self.after.get(2..).and_then(<[u8]>::first_chunk) {
            Some(token) => u64::from_be_bytes(*token),
            None => ((u128::from(self.partition) << 64) / u128::from(partitions.max(1))) as u64,
        }
    }

    /// Returns the value to pass as `bucket` to [`Self::encode`] and [`Self::decode`]. Buckets with
    /// equal definitions have the same ID in every cluster, so the cluster ID is mixed in.
    pub fn scope(cluster: ClusterId, bucket: BucketId) -> BucketId {
        BucketId(std::array::from_fn(|index| cluster.0[index] ^ bucket.0[index]))
    }

    /// Encodes the token for the given bucket and prefix.
    pub fn encode(&self, bucket: BucketId, prefix: &[u8]) -> Bytes {
        let order = [if self.by_token { BY_TOKEN } else { BY_KEY }];
        let partition = self.partition.to_be_bytes();
        let body = [&order[..], &bucket.0, &fingerprint(prefix), &partition, &self.after].concat();
        [&body[..], &fingerprint(&body)].concat().into()
    }

    /// Decodes a token and checks that it belongs to this listing. An empty token means the first
    /// page.
    ///
    /// # Errors
    /// See [`PageError`].
    pub fn decode(token: &Bytes, bucket: BucketId, prefix: &[u8]) -> Result<Self, PageError> {
        if token.is_empty() {
            return Ok(Self::first());
        }
        let parts = token.split_last_chunk().filter(|(body, sum)| fingerprint(body) == **sum);
        let mut reader = list::Reader(token.slice_ref(parts.ok_or(PageError::Malformed)?.0));
        let by_token = match reader.array::<1>() {
            Some([BY_KEY]) => false,
            Some([BY_TOKEN]) => true,
            Some([version]) if version > BY_TOKEN => {
                return Err(PageError::UnknownVersion(version));
            }
            _ => return Err(PageError::Malformed),
        };
        let (Some(issued_for), Some(prefix_fingerprint), Some(partition)) =
            (reader.array(), reader.array::<4>(), reader.array())
        else {
            return Err(PageError::Malformed);
        };
        if BucketId(issued_for) != bucket {
            return Err(PageError::OtherBucket);
        }
        if prefix_fingerprint != fingerprint(prefix) {
            return Err(PageError::OtherPrefix);
        }
        Ok(PageToken { partition: u16::from_be_bytes(partition), after: reader.0, by_token })
    }
}

fn fingerprint(bytes: &[u8]) -> [u8; 4] {
    hash_prefix(blake3::hash(bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn page_token_is_valid_only_for_its_bucket_and_prefix() {
        let (bucket, other_bucket) = (BucketId([1; 16]), BucketId([2; 16]));
        let page = PageToken { partition: 515, after: Bytes::from_static(b"row"), by_token: true };
        let token = page.encode(bucket, b"cart:");
        assert_eq!(PageToken::decode(&token, bucket, b"cart:"), Ok(page));
        assert_eq!(PageToken::decode(&Bytes::new(), bucket, b""), Ok(PageToken::first()));
        assert_eq!(PageToken::decode(&token, other_bucket, b"cart:"), Err(PageError::OtherBucket));
        assert_eq!(PageToken::decode(&token, bucket, b"cars:"), Err(PageError::OtherPrefix));
    }

    #[test]
    fn intact_page_token_of_a_later_release_is_not_reported_as_malformed() {
        let token = [&[9, 1, 2][..], &fingerprint(&[9, 1, 2])].concat().into();
        let decoded = PageToken::decode(&token, BucketId([1; 16]), b"");
        assert_eq!(decoded, Err(PageError::UnknownVersion(9)));
    }

    /// Regression test: the listing continued from the wrong position, and could skip keys.
    #[test]
    fn truncated_or_altered_page_token_is_refused() {
        let bucket = BucketId([1; 16]);
        let page = PageToken { partition: 515, after: Bytes::from_static(b"row"), by_token: true };
        let token = page.encode(bucket, b"");
        for at in 1..token.len() {
            let mut altered = token.to_vec();
            altered[at] ^= 1;
            for damaged in [token.slice(..at), altered.into()] {
                assert_eq!(PageToken::decode(&damaged, bucket, b""), Err(PageError::Malformed));
            }
        }
    }
}
