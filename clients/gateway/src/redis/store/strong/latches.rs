//! Per-key locks that serialize this gateway's writers. Correctness does not depend on them, but
//! without them all but one writer of a key would fail in each round.

use std::{collections::HashMap, sync::Arc};

use atoll_client::BucketId;
use bytes::Bytes;
use tokio::sync::{Mutex, OwnedMutexGuard};

/// The latches that are held or awaited, each with the number of its users.
#[derive(Default)]
pub(super) struct KeyLatches(parking_lot::Mutex<HashMap<(BucketId, Bytes), SharedLatch>>);

type SharedLatch = (Arc<Mutex<()>>, usize);

/// The use of one latch. The latch is removed when its last use ends.
pub(super) struct LatchUse<'a> {
    latches: &'a KeyLatches,
    name: (BucketId, Bytes),
    guard: Option<OwnedMutexGuard<()>>,
}

impl KeyLatches {
    /// Locks the keys, which must be in ascending order to prevent deadlock. Cancel-safe.
    pub(super) async fn acquire(&self, bucket: BucketId, keys: &[Bytes]) -> Vec<LatchUse<'_>> {
        let mut uses = Vec::new();
        for key in keys {
            let name = (bucket, key.clone());
            let latch = {
                let mut latches = self.0.lock();
                let (latch, users) = latches.entry(name.clone()).or_default();
                *users += 1;
                latch.clone()
            };
            let mut current = LatchUse { latches: self, name, guard: None };
            current.guard = Some(latch.lock_owned().await);
            uses.push(current);
        }
        uses
    }
}

impl Drop for LatchUse<'_> {
    fn drop(&mut self) {
        let mut latches = self.latches.0.lock();
        if let Some((_, users)) = latches.get_mut(&self.name) {
            *users -= 1;
            if *users == 0 {
                latches.remove(&self.name);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn latches_exclude_only_their_keys_and_are_removed_after_use() {
        let latches = KeyLatches::default();
        let acquire = |keys: [&'static str; 2]| {
            latches.acquire(BucketId([1; 16]), &keys.map(Bytes::from)).now_or_never()
        };
        let held = acquire(["b", "c"]);
        assert!(held.is_some() && acquire(["a", "b"]).is_none() && acquire(["a", "d"]).is_some());
        drop(held);
        assert!(latches.0.lock().is_empty());
    }
}
