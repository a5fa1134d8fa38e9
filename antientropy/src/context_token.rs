//! Context tokens: causal contexts given to clients and bound to one key.
//!
//! A client passes the context of a read to its next write. Used on another key, the context would
//! remove values that the client never saw. Contexts are therefore authenticated before they leave
//! the cluster:
//!
//! ```text
//!   0        1                    5                      13                     len - 16
//!   +--------+--------------------+----------------------+----------------------+-----------+
//!   | format | cluster fingerprint| key fingerprint      | context, canonical   | tag       |
//!   | 1 byte | 4 bytes            | 8 bytes              | any                  | 16 bytes  |
//!   +--------+--------------------+----------------------+----------------------+-----------+
//! ```
//!
//! The tag is a BLAKE3 MAC of the format, cluster ID, bucket ID, length-prefixed key and context,
//! keyed with the cluster secret. Only the tag provides security. The fingerprints are unkeyed
//! hashes that allow a more helpful error than "forged" when a token is used with the wrong key or
//! cluster.

use std::{fmt, sync::OnceLock};

use bytes::Bytes;
use derive_more::From;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::{CausalContext, digest::keyed_hash};

/// The maximum number of intervals in a client's token. Replicas store contexts indefinitely, and a
/// legitimate context has about one interval per coordinator of the key. If a record exceeds the
/// limit, a read returns a shorter token ([`CausalContext::truncated`]) or none.
pub const INTERVALS_MAX: usize = 1024;

/// The secret key that authenticates context tokens. It is redacted in debug output.
#[derive(Clone)]
pub struct ClusterSecret(pub [u8; 32]);

impl fmt::Debug for ClusterSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(hidden)")
    }
}

/// An authenticated context that is valid for one key of one bucket in one cluster.
///
/// ```
/// use atoll_antientropy::{Actor, ContextToken, ClusterSecret, DotEvent, TokenError};
///
/// let (secret, cluster, bucket) = (ClusterSecret([7; 32]), [1; 16], [2; 16]);
/// let context = DotEvent::single(Actor::new(1, 0), 4).context();
/// let token = ContextToken::seal(&secret, &cluster, &bucket, b"tea", &context);
/// assert_eq!(token.open(&secret, &cluster, &bucket, b"tea"), Ok(context));
/// assert_eq!(token.open(&secret, &cluster, &bucket, b"milk"), Err(TokenError::OtherKey));
/// ```
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, From)]
pub struct ContextToken(Bytes);

/// The reason why a token was rejected. Nothing was changed, and the client must read the key again
/// to get a valid token.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    /// The bytes are not a token.
    #[error("not a context token")]
    Malformed,
    /// The token has a format number that this release does not know.
    #[error(
        "the context token has the unknown format version {0}, and may come from a later release \
         of Atoll"
    )]
    UnknownVersion(u8),
    /// The token was issued by another cluster.
    #[error("the context token belongs to another cluster")]
    OtherCluster,
    /// The token was issued for another key or bucket.
    #[error("the context token belongs to another key or bucket")]
    OtherKey,
    /// The fingerprints match, but the authentication tag is invalid.
    #[error("the context token failed authentication")]
    Forged,
    /// The context has more than [`INTERVALS_MAX`] intervals.
    #[error("the context token has more than {INTERVALS_MAX} intervals")]
    TooLong,
}

impl ContextToken {
    /// Stands for the context that the coordinator of a write reads first. It is not a valid token,
    /// so a strong key, a read and a node of 0.2.0 refuse it as malformed.
    pub const CURRENT: ContextToken = ContextToken(Bytes::from_static(&[u8::MAX]));

    /// Creates a token for one key. A context with more than [`INTERVALS_MAX`] intervals can be
    /// sealed but not opened, so the caller must not return such a token to a client.
    pub fn seal(
        secret: &ClusterSecret,
        cluster: &[u8; 16],
        bucket: &[u8; 16],
        key: &[u8],
        context: &CausalContext,
    ) -> ContextToken {
        let mut token = Vec::with_capacity(HEADER_BYTES + 1 + 16 * context.intervals() + TAG_BYTES);
        token.push(FORMAT);
        token.extend_from_slice(&cluster_fingerprint(cluster));
        token.extend_from_slice(&key_fingerprint(bucket, key));
        context.encode_into(&mut token);
        let tag = tag(secret, cluster, bucket, key, &token[HEADER_BYTES..]);
        token.extend_from_slice(&tag);
        ContextToken(token.into())
    }

    /// Verifies the token for this cluster and key, and returns its context.
    pub fn open(
        &self,
        secret: &ClusterSecret,
        cluster: &[u8; 16],
        bucket: &[u8; 16],
        key: &[u8],
    ) -> Result<CausalContext, TokenError> {
        let context = self.context_bytes()?;
        if self.0[1..5] != cluster_fingerprint(cluster) {
            return Err(TokenError::OtherCluster);
        }
        if self.0[5..HEADER_BYTES] != key_fingerprint(bucket, key) {
            return Err(TokenError::OtherKey);
        }
        let claimed = &self.0[HEADER_BYTES + context.len()..];
        if !constant_time_eq(&tag(secret, cluster, bucket, key, &context), claimed) {
            return Err(TokenError::Forged);
        }
        decode_bounded(&context)
    }

    /// Returns the context **without verifying** it. Used by clients and benchmarks, which do not
    /// have the secret.
    pub fn peek(&self) -> Result<CausalContext, TokenError> {
        decode_bounded(&self.context_bytes()?)
    }

    /// Returns the encoded token.
    pub fn as_bytes(&self) -> &Bytes {
        &self.0
    }

    /// Checks the format and length, and returns the bytes between header and tag.
    fn context_bytes(&self) -> Result<Bytes, TokenError> {
        if self.0.len() < HEADER_BYTES + TAG_BYTES || self.0[0] < FORMAT {
            return Err(TokenError::Malformed);
        }
        if self.0[0] > FORMAT {
            return Err(TokenError::UnknownVersion(self.0[0]));
        }
        let context = self.0.slice(HEADER_BYTES..self.0.len() - TAG_BYTES);
        if context.len() > CONTEXT_BYTES_MAX {
            return Err(TokenError::TooLong);
        }
        Ok(context)
    }
}

/// Wraps untrusted bytes, which [`open`](ContextToken::open) validates.
/// Formats as hexadecimal digits.
impl fmt::Debug for ContextToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ContextToken(")?;
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))?;
        f.write_str(")")
    }
}

fn decode_bounded(context: &Bytes) -> Result<CausalContext, TokenError> {
    let context = CausalContext::decode(context).map_err(|_| TokenError::Malformed)?;
    if context.intervals() > INTERVALS_MAX {
        return Err(TokenError::TooLong);
    }
    Ok(context)
}

fn tag(
    secret: &ClusterSecret,
    cluster: &[u8; 16],
    bucket: &[u8; 16],
    key: &[u8],
    context: &[u8],
) -> [u8; TAG_BYTES] {
    // The length prefix makes the boundary between key and context unambiguous.
    let length = (key.len() as u64).to_be_bytes();
    first_bytes(&keyed_hash(&secret.0, &[&[FORMAT], cluster, bucket, &length, key, context]))
}

fn cluster_fingerprint(cluster: &[u8; 16]) -> [u8; 4] {
    // A process normally serves one cluster.
    static FIRST: OnceLock<([u8; 16], [u8; 4])> = OnceLock::new();
    let compute = || {
        first_bytes(&blake3::derive_key("atoll context token, cluster fingerprint", cluster).into())
    };
    let (first, fingerprint) = FIRST.get_or_init(|| (*cluster, compute()));
    if first == cluster { *fingerprint } else { compute() }
}

fn key_fingerprint(bucket: &[u8; 16], key: &[u8]) -> [u8; 8] {
    xxh3_64_with_seed(key, xxh3_64(bucket)).to_le_bytes()
}

fn first_bytes<const N: usize>(hash: &blake3::Hash) -> [u8; N] {
    std::array::from_fn(|index| hash.as_bytes()[index])
}

/// Compares tags in constant time by widening both to `blake3::Hash`, whose equality is
/// constant-time.
fn constant_time_eq(tag: &[u8; TAG_BYTES], claimed: &[u8]) -> bool {
    let widened = |bytes: &[u8]| {
        let mut wide = [0; blake3::OUT_LEN];
        wide[..TAG_BYTES].copy_from_slice(bytes);
        blake3::Hash::from_bytes(wide)
    };
    widened(tag) == widened(claimed)
}

/// The format number of the layout above.
const FORMAT: u8 = 1;
/// The size of the format byte and both fingerprints.
const HEADER_BYTES: usize = 1 + 4 + 8;
/// The size of the 128-bit authentication tag.
const TAG_BYTES: usize = 16;
/// An upper bound on the encoded size of [`INTERVALS_MAX`] intervals (at most 31 bytes each). A
/// longer token is rejected before it is hashed.
const CONTEXT_BYTES_MAX: usize = 32 * (INTERVALS_MAX + 1);
