//! The choice of the order in which a transaction locks its keys.
//!
//! Transactions cannot deadlock if each locks its keys one at a time in descending order and
//! commits at its smallest key, the anchor. Two deviations are faster while they cause no conflict:
//!
//! - Locking all keys in parallel takes one round instead of one per key.
//! - The anchor is never locked, so transactions that share only their anchor commit in batches. A
//!   key that is used far more often than the others is therefore the better anchor.
//!
//! The nodes abort a transaction that would have to wait out of order. Its next attempts, and other
//! transactions on the same keys, then give up these deviations.

use std::{
    hash::{DefaultHasher, Hash as _, Hasher as _},
    time::Duration,
};

use atoll_wire::limits::SMALL_TRANSACTION_KEYS_MAX;
use bytes::Bytes;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

/// The number of slots among which keys are hashed. A collision affects only performance. The use
/// counts are halved whenever they have grown by this number in total.
const SLOTS: usize = 1024;

/// A key is hot if it has this many recent uses and [`HOT_RATIO`] times as many as the other keys.
const HOT_USES_MIN: u16 = 8;
const HOT_RATIO: u16 = 4;

/// The time for which a key counts as contended after an abort.
const CONTENDED_FOR: Duration = Duration::from_secs(10);

/// The way in which one attempt of a transaction locks its keys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LockOrder {
    /// The index of the anchor among the caller's keys.
    pub(crate) anchor: u8,
    /// True if the other keys are locked one at a time.
    pub(crate) is_sequential: bool,
}

/// Statistics on the keys of a client's recent transactions, in constant space.
#[derive(Default)]
pub(crate) struct ContentionTracker(Mutex<KeyStatistics>);

#[derive(Default)]
struct KeyStatistics {
    /// Empty until the first transaction.
    slots: Vec<KeyUsage>,
    uses_since_decay: usize,
}

#[derive(Clone, Copy, Default)]
struct KeyUsage {
    uses: u16,
    aborted_at: Option<Instant>,
}

impl ContentionTracker {
    /// Chooses the order for a transaction that was aborted `aborts` times. The nodes choose that
    /// of a transaction with many keys, whose smallest key must be its first.
    pub(crate) fn choose_order(&self, keys: &[&Bytes], aborts: u32) -> LockOrder {
        if keys.len() > SMALL_TRANSACTION_KEYS_MAX {
            return LockOrder::default();
        }
        let usage: Vec<KeyUsage> = {
            let mut statistics = self.0.lock();
            keys.iter().map(|key| statistics.count_use(key)).collect()
        };
        let is_hot = |index: &usize| {
            let uses = usage[*index].uses;
            let is_colder = |other: usize| other == *index || usage[other].uses <= uses / HOT_RATIO;
            aborts == 0 && uses >= HOT_USES_MIN && (0..keys.len()).all(is_colder)
        };
        let smallest = (0..keys.len()).min_by_key(|index| keys[*index]);
        let anchor = (0..keys.len()).find(is_hot).or(smallest).unwrap_or(0);
        let is_contended =
            |usage: &&KeyUsage| usage.aborted_at.is_some_and(|at| at.elapsed() < CONTENDED_FOR);
        // An abort can have other causes, and locking many keys one at a time is slow, so a large
        // transaction needs more evidence of contention.
        let sequential_keys_max = match aborts {
            0 if usage.iter().filter(is_contended).count() < 2 => 0,
            0 | 1 => 16,
            _ => usize::MAX,
        };
        LockOrder {
            anchor: u8::try_from(anchor).expect("a small transaction has at most 100 keys"),
            is_sequential: keys.len() <= sequential_keys_max,
        }
    }

    /// Records that a transaction on these keys was aborted.
    pub(crate) fn record_abort<'a>(&self, keys: impl Iterator<Item = &'a Bytes>) {
        let mut statistics = self.0.lock();
        keys.for_each(|key| statistics.slot(key).aborted_at = Some(Instant::now()));
    }
}

impl KeyStatistics {
    fn slot(&mut self, key: &Bytes) -> &mut KeyUsage {
        self.slots.resize(SLOTS, KeyUsage::default());
        let mut hasher = DefaultHasher::new();
        key.hash(&mut hasher);
        &mut self.slots[hasher.finish() as usize % SLOTS]
    }

    fn count_use(&mut self, key: &Bytes) -> KeyUsage {
        self.uses_since_decay += 1;
        if self.uses_since_decay == SLOTS {
            self.uses_since_decay = 0;
            self.slots.iter_mut().for_each(|slot| slot.uses /= 2);
        }
        let slot = self.slot(key);
        slot.uses += 1;
        *slot
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn keys_are_locked_in_one_order_while_they_are_contended() {
        let tracker = ContentionTracker::default();
        let [a, b, c, d] = ["a", "b", "c", "d"].map(Bytes::from);
        let order = |anchor, is_sequential| LockOrder { anchor, is_sequential };
        assert_eq!(tracker.choose_order(&[&b, &c, &a], 0), order(2, false));
        tracker.record_abort([&b, &c, &a].into_iter());
        assert_eq!(tracker.choose_order(&[&c, &a, &b], 0), order(1, true));
        assert_eq!(tracker.choose_order(&[&d, &c], 0), order(1, false));
        tokio::time::advance(CONTENDED_FOR).await;
        assert_eq!(tracker.choose_order(&[&a, &b, &c], 0), order(0, false));
        assert_eq!(tracker.choose_order(&[&a, &b, &c], 1), order(0, true));
    }

    #[test]
    fn hot_key_is_the_anchor_until_the_transaction_is_aborted() {
        let (tracker, hot) = (ContentionTracker::default(), Bytes::from("zoo"));
        let anchor = |number: usize, aborts| {
            tracker.choose_order(&[&format!("cold{}", number % 100).into(), &hot], aborts).anchor
        };
        let at_hot_key = (0..5000).filter(|number| anchor(*number, 0) == 1).count();
        assert!(at_hot_key > 4800, "{at_hot_key}");
        assert_eq!(anchor(0, 1), 0);
    }
}
