//! Per-key locks that serialize this gateway's writers. Correctness does not depend on them, but
//! without them all but one writer of a key would fail in each round.

use std::{collections::HashMap, sync::Arc};

use atoll_client::BucketId;
use bytes::Bytes;
use tokio::sync::{Mutex, OwnedMutexGuard};

/// The latches that are held or awaited.
#[derive(Default)]
pub(super) struct KeyLatches(parking_lot::Mutex<HashMap<(BucketId, Bytes), Latch>>);

type Latch = Arc<Mutex<()>>;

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
            let latch = self.0.lock().entry(name.clone()).or_default().clone();
            let mut current = LatchUse { latches: self, name, guard: None };
            current.guard = Some(latch.lock_owned().await);
            uses.push(current);
        }
        uses
    }
}

impl Drop for LatchUse<'_> {
    fn drop(&mut self) {
        self.guard = None;
        let mut latches = self.latches.0.lock();
        if latches.get(&self.name).map(Arc::strong_count) == Some(1) {
            latches.remove(&self.name);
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
