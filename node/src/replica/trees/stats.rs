//! Statistics kept with the Merkle trees: tombstones per bucket.
//!
//! Every queued record updates the trees, so these are available without reading any rows.

use std::collections::BTreeMap;

use atoll_antientropy::Lifetime;
use atoll_ring::Partition;
use atoll_wire::BucketId;

use super::{CountedTree, MerkleTrees};

/// The statistics of one tree.
#[derive(Default)]
pub(super) struct TreeStats {
    /// Tombstone counts for the buckets that have any.
    pub(super) tombstones: BTreeMap<BucketId, TombstoneCounts>,
}

/// The numbers of collectable and permanent tombstones.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct TombstoneCounts {
    pub(crate) to_collect: u64,
    pub(crate) permanent: u64,
}

impl TreeStats {
    /// Counts a record as added (`by` = 1) or removed (`by` = -1).
    pub(super) fn count(&mut self, bucket: BucketId, lifetime: Lifetime, by: i64) {
        match lifetime {
            Lifetime::Alive | Lifetime::Expires(_) => {}
            Lifetime::Tombstone | Lifetime::PermanentTombstone => {
                let counts = self.tombstones.entry(bucket).or_default();
                let count = match lifetime {
                    Lifetime::Tombstone => &mut counts.to_collect,
                    _ => &mut counts.permanent,
                };
                *count = count.saturating_add_signed(by);
                if *counts == TombstoneCounts::default() {
                    self.tombstones.remove(&bucket);
                }
            }
        }
    }
}

impl MerkleTrees {
    /// Returns the tombstone counts of one bucket, or of all.
    pub(crate) fn tombstones(&self, bucket: Option<BucketId>) -> TombstoneCounts {
        let mut sum = TombstoneCounts::default();
        for (bucket_id, counts) in
            self.state.lock().all().flat_map(|counted| &counted.stats.tombstones)
        {
            if bucket.is_none_or(|bucket| bucket == *bucket_id) {
                sum.to_collect += counts.to_collect;
                sum.permanent += counts.permanent;
            }
        }
        sum
    }

    /// Returns the number of the partition's trees that have collectable tombstones.
    pub(crate) fn with_tombstones_to_collect(&self, partition: Partition) -> usize {
        let has_any = |counted: &&CountedTree| {
            counted.stats.tombstones.values().any(|entry| entry.to_collect > 0)
        };
        let state = self.state.lock();
        state.partition(partition).map_or(0, |owned| owned.trees.values().filter(has_any).count())
    }
}
