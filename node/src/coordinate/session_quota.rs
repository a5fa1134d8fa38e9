//! Per-user quotas on the sessions of a nearly full counter.
//!
//! A counter keeps its sessions permanently and holds at most [`SESSIONS_MAX`]. The first half is
//! first come, first served. Of the second half, each node grants a user at most
//! [`SESSIONS_PER_USER`], so that one user cannot exhaust them. A user over quota can still
//! increment without a sequence number.
//!
//! Usage is tracked in memory and resets when the node restarts.

use std::collections::BTreeMap;

use atoll_antientropy::SESSIONS_MAX;
use bytes::Bytes;
use parking_lot::Mutex;

/// Sessions from a counter's second half that one user may start per node. With the usual three
/// owners, a user can take less than a third of that half in total.
pub const SESSIONS_PER_USER: usize = SESSIONS_MAX / 20;

/// Maximum number of (user, row) pairs tracked. All are cleared when the limit is reached.
const TRACKED_QUOTAS_MAX: usize = 4096;

/// The number of quota-limited sessions started, by user and row.
#[derive(Default)]
pub(crate) struct SessionQuotas(Mutex<BTreeMap<(u128, Bytes), usize>>);

impl SessionQuotas {
    /// Charges `sessions` to the user's quota for this row. Returns false if that would exceed it.
    pub(crate) fn take(&self, user: u128, row: &Bytes, sessions: usize) -> bool {
        let mut usage = self.0.lock();
        let key = (user, row.clone());
        let after = usage.get(&key).copied().unwrap_or(0) + sessions;
        if after > SESSIONS_PER_USER {
            return false;
        }
        if usage.len() >= TRACKED_QUOTAS_MAX {
            usage.clear();
        }
        usage.insert(key, after);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quota_applies_per_user_and_per_counter() {
        let (quotas, visits, likes) =
            (SessionQuotas::default(), Bytes::from("visits"), Bytes::from("likes"));
        assert!(quotas.take(1, &visits, SESSIONS_PER_USER - 1));
        assert!(!quotas.take(1, &visits, 2));
        assert!(quotas.take(1, &visits, 1));
        assert!(!quotas.take(1, &visits, 1));
        assert!(quotas.take(2, &visits, 1) && quotas.take(1, &likes, 1));
    }

    #[test]
    fn number_of_tracked_quotas_is_bounded() {
        let quotas = SessionQuotas::default();
        for user in 0..2 * TRACKED_QUOTAS_MAX as u128 {
            assert!(quotas.take(user, &Bytes::from("visits"), 1));
        }
        assert!(quotas.0.lock().len() <= TRACKED_QUOTAS_MAX);
    }
}
