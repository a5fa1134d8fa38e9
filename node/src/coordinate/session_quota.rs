//! The last sessions of a counter, shared out among its users.
//!
//! A counter keeps each session for ever, so it has room for [`SESSIONS_MAX`] of them. Half of the room is for whoever comes. Of
//! the other half a node gives each user [`SESSIONS_PER_USER`], so that nobody takes the last ones from all others. Whoever
//! gets none still counts, without a number.
//!
//! What was given is remembered in memory: a node that starts anew begins anew.

use std::collections::BTreeMap;

use atoll_antientropy::SESSIONS_MAX;
use bytes::Bytes;
use parking_lot::Mutex;

/// So many of a counter's last sessions may a user begin at one node. A counter has three owners mostly, and each may give as
/// many: together less than a third of what is shared out.
pub const SESSIONS_PER_USER: usize = SESSIONS_MAX / 20;

/// So many users of crowded counters are remembered, each with the row of one; then all are forgotten.
const REMEMBERED_MAX: usize = 4096;

/// Who has begun how many of the last sessions, by user and row.
#[derive(Default)]
pub(crate) struct SessionQuotas(Mutex<BTreeMap<(u128, Bytes), usize>>);

impl SessionQuotas {
    /// Whether a user may begin that many more in this row. Then they count as begun.
    pub(crate) fn take(&self, user: u128, row: &Bytes, sessions: usize) -> bool {
        let mut given = self.0.lock();
        let key = (user, row.clone());
        let after = given.get(&key).copied().unwrap_or(0) + sessions;
        if after > SESSIONS_PER_USER {
            return false;
        }
        if given.len() >= REMEMBERED_MAX {
            given.clear();
        }
        given.insert(key, after);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_user_has_a_share_of_each_counter() {
        let (quotas, visits, likes) =
            (SessionQuotas::default(), Bytes::from("visits"), Bytes::from("likes"));
        assert!(quotas.take(1, &visits, SESSIONS_PER_USER - 1));
        assert!(!quotas.take(1, &visits, 2));
        assert!(quotas.take(1, &visits, 1));
        assert!(!quotas.take(1, &visits, 1));
        assert!(quotas.take(2, &visits, 1) && quotas.take(1, &likes, 1));
    }

    #[test]
    fn what_is_remembered_is_bounded() {
        let quotas = SessionQuotas::default();
        for user in 0..2 * REMEMBERED_MAX as u128 {
            assert!(quotas.take(user, &Bytes::from("visits"), 1));
        }
        assert!(quotas.0.lock().len() <= REMEMBERED_MAX);
    }
}
