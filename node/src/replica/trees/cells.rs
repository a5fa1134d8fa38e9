//! Queries for the children and keys of tree cells. Digests are read on the I/O pool.

use atoll_antientropy::merkle::CellId;
use bytes::Bytes;

use super::{MerkleTrees, TreeName};
use crate::{
    replica::buckets::bucket_of_row,
    storage::{Keyspace, RowScan, StoreError, rows, summary::RecordSummary},
    threads::Scope,
};

/// Rows in the first page of a cell: slightly more than a typical leaf has.
const LEAF_PAGE_ROWS: usize = 40;

/// One key in a tree cell.
pub(crate) struct TreeEntry {
    pub(crate) row: Bytes,
    pub(crate) fingerprint: u64,
}

impl MerkleTrees {
    /// Returns each path with the hashes of that cell's 16 children. Waits if the tree is not
    /// built. The result is meaningless if this node no longer keeps the tree.
    pub(crate) async fn children_of(
        &self,
        name: TreeName,
        level: u8,
        paths: &[u32],
    ) -> Result<Vec<(u32, [u64; 16])>, StoreError> {
        let mut all = Vec::with_capacity(paths.len());
        for &path in paths {
            all.push((path, self.children(name, CellId { level, path }).await?));
        }
        Ok(all)
    }

    async fn children(&self, name: TreeName, cell_id: CellId) -> Result<[u64; 16], StoreError> {
        loop {
            self.built(name.partition).await;
            let state = self.state.lock();
            if state.partition(name.partition).is_some_and(|owned| !owned.is_built) {
                continue; // Another thread has discarded the trees.
            }
            let Some(tree) = state.get(name) else { return Ok([0; 16]) };
            if let Some(children) = tree.children(cell_id) {
                return Ok(children);
            }
            // Find the leaf at or above this cell. If it is empty, so is everything below it.
            let leaf = tree.depth();
            let above = CellId { level: leaf, path: cell_id.path >> (4 * (cell_id.level - leaf)) };
            if tree.cell(above).is_none_or(|cell| cell == 0) {
                return Ok([0; 16]);
            }
            break;
        }
        let mut children = [0u64; 16];
        let add = |token: u64, entry: TreeEntry| {
            let nibble = CellId::for_token(token, self.bits, cell_id.level + 1).path % 16;
            let child = &mut children[nibble as usize];
            *child = child.wrapping_add(entry.fingerprint);
        };
        self.scan_cell(name, cell_id, add).await?;
        Ok(children)
    }

    /// Returns the keys in a cell in token order, including those queued before the call. Waits if
    /// the tree is not built.
    pub(crate) async fn entries(
        &self,
        name: TreeName,
        cell_id: CellId,
    ) -> Result<Vec<TreeEntry>, StoreError> {
        self.built(name.partition).await;
        let mut entries = Vec::new();
        self.scan_cell(name, cell_id, |_, entry| entries.push(entry)).await?;
        Ok(entries)
    }

    /// Passes each key of a cell, with its token, to `visit`. Discards the trees if the keys do not
    /// add up to the cell.
    async fn scan_cell(
        &self,
        name: TreeName,
        cell_id: CellId,
        mut visit: impl FnMut(u64, TreeEntry),
    ) -> Result<(), StoreError> {
        let partition = name.partition;
        // In the partition's scope, every write that a cell reflects has been queued.
        let cell =
            || Scope::Partition(partition).run(|| self.state.lock().get(name)?.cell(cell_id));
        let tokens = cell_id.tokens(self.bits, self.partitions.start(partition).0);
        let token_in_cell = |row: &Bytes| {
            rows::token_of_digest(row).map(|token| token.0).filter(|token| tokens.contains(token))
        };
        let (expected, mut sum) = (cell(), 0u64);
        let start = rows::digests_begin(partition, *tokens.start());
        let scan = RowScan::new(Keyspace::Digests, &partition.0.to_be_bytes(), Some(start));
        let mut page =
            self.disk.read_page(RowScan { rows_max: LEAF_PAGE_ROWS, ..scan.clone() }).await?;
        for doublings in 1.. {
            for (digest_row, value) in page.rows {
                let Some(token) = token_in_cell(&digest_row) else { break };
                let row = rows::data_of_digest(&digest_row);
                if self.contains(name, bucket_of_row(&row)) {
                    let fingerprint = self.version(&row, RecordSummary::read(&value)).fingerprint;
                    sum = sum.wrapping_add(fingerprint);
                    visit(token, TreeEntry { row, fingerprint });
                }
            }
            let Some(next) = page.next.filter(|next| token_in_cell(next).is_some()) else { break };
            let (after, rows_max) = (Some(next), LEAF_PAGE_ROWS << doublings.min(5));
            page = self.disk.read_page(RowScan { after, rows_max, ..scan.clone() }).await?;
        }
        // A cell that has changed during the scan proves nothing.
        if expected.is_some_and(|expected| expected != sum) && cell() == expected {
            tracing::error!(%partition, "a Merkle tree does not match its digests; rebuilding it");
            self.discard(partition);
        }
        Ok(())
    }
}
