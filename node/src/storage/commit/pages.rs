//! Reads that run on the I/O pool, so that no runtime thread and no lock waits for the disk.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::CommitQueue;
use crate::storage::{Keyspace, RowPage, RowScan, ScanDirection, Store as _, StoreError, rows};

impl CommitQueue {
    /// Reads one page of a scan without holding a lock. The page includes every write that was
    /// queued before the call, and may be stale by the time that it is returned. Queued rows may
    /// make it exceed the limits of the scan.
    ///
    /// # Errors
    /// The engine failed; the node stops.
    pub async fn read_page(&self, scan: RowScan) -> Result<RowPage, StoreError> {
        // Read the queue first: a row that leaves it afterwards is already in the store.
        let mut queued: Vec<(Bytes, Option<Bytes>)> = {
            let pending = self.shared.pending.lock();
            let included = pending
                .iter()
                .filter(|((space, row), _)| *space == scan.space && scan.includes(row));
            included.map(|((_, row), (_, value))| (row.clone(), value.clone())).collect()
        };
        let shared = self.shared.clone();
        let (page, scan) = self.run_blocking(move || (shared.store.read_page(&scan), scan)).await;
        let page = page.inspect_err(|error| self.shared.fail(error.clone()))?;
        queued.retain(|(row, _)| page.next.as_ref().is_none_or(|next| !scan.follows(row, next)));
        if queued.is_empty() {
            return Ok(RowPage { rows: page.rows, next: page.next });
        }
        let applied = page.rows.into_iter().map(|(row, value)| (row, Some(value)));
        let mut merged: BTreeMap<Bytes, Option<Bytes>> = applied.collect();
        merged.extend(queued);
        let mut rows: Vec<_> =
            merged.into_iter().filter_map(|(row, value)| Some((row, value?))).collect();
        if scan.direction == ScanDirection::Reverse {
            rows.reverse();
        }
        Ok(RowPage { rows, next: page.next })
    }

    /// Loads the records and digests of these data rows into the caches, so that the next step
    /// does not wait for the disk. That step reports any error.
    pub async fn prefetch(&self, data_rows: impl IntoIterator<Item = Bytes>) {
        let (shared, data_rows) = (self.shared.clone(), Vec::from_iter(data_rows));
        self.run_blocking(move || {
            for row in data_rows {
                drop(shared.store.get(Keyspace::Data, &row));
                drop(shared.store.get(Keyspace::Digests, &rows::digest(&row)));
            }
        })
        .await;
    }

    /// Like [`CommitQueue::prefetch`], but loads only the digests.
    pub async fn prefetch_digests(&self, data_rows: impl IntoIterator<Item = Bytes>) {
        let (shared, data_rows) = (self.shared.clone(), Vec::from_iter(data_rows));
        let load = move |row: Bytes| drop(shared.store.get(Keyspace::Digests, &rows::digest(&row)));
        self.run_blocking(move || data_rows.into_iter().for_each(load)).await;
    }
}
