//! Ordered scans that include queued writes.
//!
//! Point reads simply check the queue first. A scan must merge two sorted lists, while the writer
//! may be moving rows from the queue to the store.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::CommitQueue;
use crate::storage::{Keyspace, StoreError};

impl CommitQueue {
    /// Returns the selected rows that are queued, in no particular order. Each row of a batch is
    /// either included or applied, unless the whole batch is queued later.
    pub(super) fn queued_rows(
        &self,
        space: Keyspace,
        is_selected: impl Fn(&Bytes) -> bool,
    ) -> Vec<(Bytes, Option<Bytes>)> {
        let (_no_new_batch, mut rows) = (self.queue.lock(), Vec::new());
        for stripe in self.shared.pending.lock_each() {
            let selected = stripe.iter().filter(|((at, row), _)| *at == space && is_selected(row));
            rows.extend(selected.map(|((_, row), (_, value))| (row.clone(), value.clone())));
        }
        rows
    }

    /// Like [`CommitQueue::scan`], but as if all queued writes had been applied.
    ///
    /// # Errors
    /// The engine failed; the node stops.
    pub fn scan_queued(
        &self,
        space: Keyspace,
        prefix: &[u8],
        after: Option<&[u8]>,
        limit: usize,
    ) -> Result<Vec<(Bytes, Bytes)>, StoreError> {
        // Read the queue first: anything that the writer applies afterwards appears identically in
        // both.
        let queued = self.queued_rows(space, |row| {
            row.starts_with(prefix) && after.is_none_or(|after| row[..] > *after)
        });
        let queued = BTreeMap::from_iter(queued);
        // Read one extra row for each queued delete.
        let deletions = queued.values().filter(|value| value.is_none()).count();
        let wanted = limit.saturating_add(deletions);
        let applied = self.scan(space, prefix, after, wanted)?;
        if queued.is_empty() {
            return Ok(applied);
        }
        let is_page_full = applied.len() == wanted;
        let mut rows: BTreeMap<Bytes, Bytes> = applied.into_iter().collect();
        let last = rows.last_key_value().map(|(row, _)| row.clone());
        for (row, value) in queued {
            // Beyond the last row of a full page, unread stored rows may precede this one.
            if is_page_full && last.as_ref().is_some_and(|last| row > *last) {
                continue;
            }
            match value {
                Some(value) => drop(rows.insert(row, value)),
                None => drop(rows.remove(&row)),
            }
        }
        Ok(rows.into_iter().take(limit).collect())
    }
}
