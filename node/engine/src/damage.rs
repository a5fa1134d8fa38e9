//! Reports of corrupt or missing data.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// A key range in which rows may be missing or stale because a file is corrupt.
///
/// Reads of affected keys fail until the key is written again or the damage is
/// [resolved](crate::Engine::resolve_damage). Keys in the range that are known to be unaffected
/// remain readable.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Damage {
    /// Derived from the location of the damage, so it is the same after a restart.
    pub id: u64,
    /// The first key of the range.
    pub first: Bytes,
    /// The last key of the range, inclusive; `None` if the range has no upper bound.
    pub last: Option<Bytes>,
    /// The file, the offset and the kind of fault.
    pub cause: String,
}

impl Damage {
    /// Returns true if the key lies in the range.
    pub fn covers(&self, key: &[u8]) -> bool {
        *self.first <= *key && self.last.as_ref().is_none_or(|last| *key <= **last)
    }
}

/// The progress made by one call of [`Engine::verify`](crate::Engine::verify).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Verified {
    /// Bytes checked.
    pub bytes: u64,
    /// True if this call finished a pass over all files. The next call starts a new pass.
    pub is_complete: bool,
}
