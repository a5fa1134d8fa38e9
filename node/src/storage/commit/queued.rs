//! Reading rows in order as they will be when all that is queued has been applied.
//!
//! Single rows are looked up in what is queued first. A scan has to bring two sorted lists together, of which the one on the
//! disk may grow by what was in the other a moment ago.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::Disk;
use crate::storage::{Space, StoreError};

impl Disk {
    /// As [`Disk::scan`], as if all that is queued had been applied.
    ///
    /// # Errors
    /// The engine failed; the node stops.
    pub fn scan_queued(
        &self,
        space: Space,
        prefix: &[u8],
        after: Option<&[u8]>,
        limit: usize,
    ) -> Result<Vec<(Bytes, Bytes)>, StoreError> {
        // first what is queued: whatever the writer applies from now on is in both, and the same
        let queued: BTreeMap<Bytes, Option<Bytes>> = {
            let ahead = self.shared.ahead.lock();
            let behind = |row: &Bytes| after.is_none_or(|after| row[..] > *after);
            ahead
                .iter()
                .filter(|((at, row), _)| *at == space && row.starts_with(prefix) && behind(row))
                .map(|((_, row), (_, value))| (row.clone(), value.clone()))
                .collect()
        };
        // every row that is about to go leaves room for another
        let gone = queued.values().filter(|value| value.is_none()).count();
        let wanted = limit.saturating_add(gone);
        let applied = self.scan(space, prefix, after, wanted)?;
        if queued.is_empty() {
            return Ok(applied);
        }
        let more = applied.len() == wanted;
        let mut rows: BTreeMap<Bytes, Bytes> = applied.into_iter().collect();
        let last = rows.last_key_value().map(|(row, _)| row.clone());
        for (row, value) in queued {
            // behind the last applied row of a full page there may be others before it
            if more && last.as_ref().is_some_and(|last| row > *last) {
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
