//! What the trees count beside their hashes: tombstones per bucket, and when the next value expires.
//!
//! Every record that is queued passes the trees, so these are known without reading a row.

use std::collections::BTreeMap;

use atoll_antientropy::Lifetime;
use atoll_ring::Partition;
use atoll_wire::BucketId;
use bytes::Bytes;

use super::{Owned, State, Trees};
use crate::{replica::buckets::of_row, storage::rows};

/// The counts of one tree.
#[derive(Default)]
pub(super) struct Census {
    /// Only buckets that have any.
    tombstones: BTreeMap<BucketId, Tombstones>,
    /// No value expires before this. It may be too early: a value that is replaced does not move it.
    next_expiry_ms: Option<u64>,
}

/// Numbers of tombstones.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Tombstones {
    pub(crate) to_collect: u64,
    pub(crate) permanent: u64,
}

impl Census {
    /// A record has come (`by` = 1) or gone (-1).
    pub(super) fn count(&mut self, row: &Bytes, lifetime: Lifetime, by: i64) {
        match lifetime {
            Lifetime::Expires(end) if by > 0 => {
                self.next_expiry_ms = Some(self.next_expiry_ms.map_or(end, |next| next.min(end)));
            }
            Lifetime::Alive | Lifetime::Expires(_) => {}
            Lifetime::Tombstone | Lifetime::PermanentTombstone => {
                let bucket = of_row(row);
                let both = self.tombstones.entry(bucket).or_default();
                let count = match lifetime {
                    Lifetime::Tombstone => &mut both.to_collect,
                    _ => &mut both.permanent,
                };
                *count = count.saturating_add_signed(by);
                if *both == Tombstones::default() {
                    self.tombstones.remove(&bucket);
                }
            }
        }
    }
}

impl Trees {
    /// The tombstones of one bucket, or of all.
    pub(crate) fn tombstones(&self, bucket: Option<BucketId>) -> Tombstones {
        let mut sum = Tombstones::default();
        for (of, counts) in self.state.lock().all().flat_map(|counted| &counted.census.tombstones) {
            if bucket.is_none_or(|bucket| bucket == *of) {
                sum.to_collect += counts.to_collect;
                sum.permanent += counts.permanent;
            }
        }
        sum
    }

    /// How many trees of a partition have tombstones that can be collected.
    pub(crate) fn with_tombstones_to_collect(&self, partition: Partition) -> usize {
        let has_any = |census: &&mut Census| census.tombstones.values().any(|it| it.to_collect > 0);
        self.state.lock().censuses(partition).filter(has_any).count()
    }

    /// No value of the partition expires before this; `u64::MAX` if none does.
    pub(crate) fn next_expiry_ms(&self, partition: Partition) -> u64 {
        let next = self.state.lock().censuses(partition).filter_map(|it| it.next_expiry_ms).min();
        next.unwrap_or(u64::MAX)
    }

    /// For whoever is about to go through all rows of a partition, and will [note](Trees::note_expiry) each expiry again.
    pub(crate) fn forget_expiries(&self, partition: Partition) {
        self.state.lock().censuses(partition).for_each(|census| census.next_expiry_ms = None);
    }

    pub(crate) fn note_expiry(&self, row: &Bytes, end_ms: u64) {
        let Some(partition) = rows::partition_of_data(row) else { return };
        let note = |census: &mut Census| census.count(row, Lifetime::Expires(end_ms), 1);
        self.state.lock().censuses(partition).for_each(note);
    }
}

impl State {
    fn censuses(&mut self, partition: Partition) -> impl Iterator<Item = &mut Census> {
        let owned = self.owned.get_mut(partition.index()).into_iter().flatten();
        owned.flat_map(|Owned { trees, .. }| trees.values_mut()).map(|counted| &mut counted.census)
    }
}
