//! State digests, which replicas compare to detect differences.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The first 16 bytes of the blake3 hash of a state's metadata. Replicas with equal digests hold
/// the same dots under the same context.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Digest(pub [u8; 16]);

impl Digest {
    /// Hashes arbitrary bytes.
    pub fn from_bytes(bytes: &[u8]) -> Digest {
        let hash = blake3::hash(bytes);
        Digest(*hash.as_bytes().first_chunk().expect("32 bytes"))
    }
}

/// Formats as 32 hexadecimal digits.
impl fmt::Debug for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", u128::from_be_bytes(self.0))
    }
}

/// Returns the keyed hash of the concatenated parts. For short input, one call costs much less than
/// an incremental hasher.
#[inline]
pub(crate) fn keyed_hash(key: &[u8; 32], parts: &[&[u8]]) -> blake3::Hash {
    crate::codec::with_buffer(|input| {
        parts.iter().for_each(|part| input.extend_from_slice(part));
        blake3::keyed_hash(key, input)
    })
}
