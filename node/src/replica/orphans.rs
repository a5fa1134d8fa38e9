//! Orphaned rows: rows that this node still stores but no longer owns. `rebalance/clean` finds and
//! removes them, and garbage collection waits for that.

use std::collections::BTreeMap;

use atoll_ring::{Epoch, Partition};

/// The result of the last search for orphaned rows.
#[derive(Default)]
pub(crate) struct OrphanedRows {
    /// The approximate number of orphaned rows in each partition that has any.
    pub(crate) counts: BTreeMap<Partition, u64>,
    /// The epoch in which the search ran.
    pub(crate) surveyed: Option<Epoch>,
}

impl OrphanedRows {
    /// Returns true unless a search in `epoch` found no orphaned rows in the partition.
    pub(crate) fn may_exist(&self, partition: Partition, epoch: Epoch) -> bool {
        self.surveyed != Some(epoch) || self.counts.contains_key(&partition)
    }
}
