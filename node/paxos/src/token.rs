//! Fencing tokens, which increase with each holder of a lock and identify the lock.
//!
//! ```text
//!   1 000000000000042 098      10^18 + 1000 * revision + lock number
//!     │               └─ a hash of the lock's bucket name and key
//!     └─ the revision at which the lock was taken
//! ```
//!
//! Revisions take up to 53 bits after a restore, so a token cannot stay below 2^53. The lock number
//! therefore comes last: a system that rounds tokens to floating point can still distinguish
//! holders up to revision 3.6e15. A token fits in a signed 64-bit integer up to revision 8e15.
//!
//! A number below 10^18 does not identify a lock and is only compared by value.

/// A short hash that identifies a lock in its tokens. Two locks collide with probability 1 in 1000.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LockNumber(u64);

impl LockNumber {
    /// Returns the number of the lock at this bucket and key. Keys store it, so the hash must never
    /// change.
    #[must_use]
    pub fn for_key(bucket: &str, key: &[u8]) -> LockNumber {
        let mut hasher = blake3::Hasher::new();
        // bucket names have no control characters
        hasher.update(bucket.as_bytes()).update(&[0]).update(key);
        let first = *hasher.finalize().as_bytes().first_chunk().expect("32 bytes");
        LockNumber(u64::from_be_bytes(first) % LOCK_NUMBERS)
    }

    /// Returns the token for an acquisition at this revision, or `None` if it overflows 64 bits.
    #[must_use]
    pub fn token(self, revision: u64) -> Option<u64> {
        revision.checked_mul(LOCK_NUMBERS)?.checked_add(TOKEN_MIN + self.0)
    }

    /// Returns the revision at which the holder of a token took its lock, or `None` if the number
    /// is too small to name a lock.
    #[must_use]
    pub fn revision_of(token: u64) -> Option<u64> {
        Some(token.checked_sub(TOKEN_MIN)? / LOCK_NUMBERS)
    }

    /// Returns true if the two tokens definitely belong to different locks.
    #[must_use]
    pub fn are_different_locks(token: u64, other: u64) -> bool {
        token.min(other) >= TOKEN_MIN && token % LOCK_NUMBERS != other % LOCK_NUMBERS
    }
}

const LOCK_NUMBERS: u64 = 1000;

/// The smallest token that names a lock.
const TOKEN_MIN: u64 = 10_u64.pow(18);

#[cfg(test)]
mod tests {
    use super::*;

    const YEAR_US: u64 = 31_556_952_000_000;

    fn token(bucket: &str, key: &str, revision: u64) -> u64 {
        LockNumber::for_key(bucket, key.as_bytes()).token(revision).expect("it fits")
    }

    /// This also holds for clock-based revisions, and when tokens are compared in floating point.
    #[test]
    fn tokens_of_one_lock_increase() {
        let starts = [1, (2026 - 1970) * YEAR_US, (2084 - 1970) * YEAR_US];
        let revisions = starts.into_iter().flat_map(|start| start..start + 1000);
        let tokens: Vec<u64> = revisions.map(|revision| token("locks", "a", revision)).collect();
        assert!(tokens.is_sorted_by(|previous, next| (*previous as f64) < (*next as f64)));
        assert!(!tokens.iter().any(|token| LockNumber::are_different_locks(*token, tokens[0])));
        assert!(i64::try_from(token("locks", "a", (2230 - 1970) * YEAR_US)).is_ok());
        assert_eq!(LockNumber(0).token(u64::MAX / 1000), None);
    }

    #[test]
    fn token_identifies_the_bucket_and_key_of_its_lock() {
        let nightly = token("locks", "nightly", 42);
        assert!(LockNumber::are_different_locks(nightly, token("locks", "weekly", 42)));
        assert!(LockNumber::are_different_locks(nightly, token("jobs", "nightly", 42)));
        assert!(
            !LockNumber::are_different_locks(nightly, 7) && !LockNumber::are_different_locks(7, 9)
        );
        assert_eq!(nightly, 1_000_000_000_000_042_098);
        assert_eq!([nightly, 42].map(LockNumber::revision_of), [Some(42), None]);
    }
}
