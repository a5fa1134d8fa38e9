//! Finds the token ranges that a bootstrap must copy: those in which a Merkle tree shared with the
//! source differs.
//!
//! Most data is already present after a crash, after a cancelled and restarted move, or on an owner
//! that only changes its slot. A subtree that is empty locally must be copied entirely, so the
//! descent stops at the depth of the local tree.

use atoll_antientropy::merkle::{CellId, HashWidth};
use atoll_ring::NodeId;
use futures_util::future::try_join_all;

use super::{copy::CopyInterruption, job::CopyJob, pages::CALL_TIMEOUT};
use crate::{
    repair::{
        descent::{ComparedTree, Descent},
        exchange::ExchangeError,
    },
    replica::LocalReplica,
    trees::TreeName,
};

/// Maximum number of differing cells to descend into. If more differ, they are copied entirely, as
/// most of their content would be anyway.
const CELLS_MAX: usize = 4096;

/// An inclusive range of tokens.
type TokenInterval = (u64, u64);

/// Returns the token ranges that differ, in order.
pub(super) async fn differing_ranges(
    replica: &LocalReplica,
    job: &CopyJob,
    source: NodeId,
) -> Result<Vec<TokenInterval>, CopyInterruption> {
    let partition = job.partition;
    let partitions = replica.cluster.view().partitions();
    let bits = partitions.count().ilog2();
    let start = partitions.start(partition).0;
    let tokens = |cell: CellId| {
        let tokens = cell.tokens(bits, start);
        (*tokens.start(), *tokens.end())
    };
    let trees = &replica.trees;
    trees.resized(partition).await;
    let shared = trees.shared_of(source, partition).into_iter();
    let cells = try_join_all(shared.map(|name| differing_in(replica, name, source)))
        .await
        .map_err(|error| CopyInterruption::after_failure(source, &error))?;
    Ok(merge_adjacent(cells.into_iter().flatten().map(tokens).collect()))
}

/// Returns true if the ranges contain more than half of a partition's tokens. Reading all records
/// sequentially is then cheaper than reading those of the ranges individually.
pub(super) fn is_most_of_partition(replica: &LocalReplica, ranges: &[TokenInterval]) -> bool {
    let tokens: u128 = ranges.iter().map(|(first, last)| u128::from(last - first) + 1).sum();
    tokens * u128::from(replica.cluster.view().partitions().count()) > 1 << 63
}

/// Returns the cells of one tree that differ, descending only as far as necessary.
async fn differing_in(
    replica: &LocalReplica,
    name: TreeName,
    source: NodeId,
) -> Result<Vec<CellId>, ExchangeError> {
    let tree = ComparedTree::Keys(name);
    let depth = replica.trees.depth(name).max(1);
    // Use full-width hashes: a missed difference would lose data.
    let mut descent = Descent::new(replica, source, tree, HashWidth::Full, CALL_TIMEOUT);
    let mut to_copy = Vec::new();
    while !descent.cells.is_empty() {
        descent.step(1).await?;
        let level = descent.level;
        let cells = &mut descent.cells;
        let is_last = level == depth || cells.iter().filter(|it| !it.is_empty).count() > CELLS_MAX;
        let finished = cells.extract_if(.., |cell| is_last || cell.is_empty);
        to_copy.extend(finished.map(|cell| CellId { level, path: cell.path }));
    }
    Ok(to_copy)
}

/// Sorts token ranges and merges those that overlap or are adjacent.
fn merge_adjacent(mut parts: Vec<TokenInterval>) -> Vec<TokenInterval> {
    parts.sort_unstable();
    let mut joined: Vec<TokenInterval> = Vec::new();
    for (first, last) in parts {
        match joined.last_mut() {
            Some(before) if before.1.saturating_add(1) >= first => before.1 = before.1.max(last),
            _ => joined.push((first, last)),
        }
    }
    joined
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn adjacent_ranges_are_merged_and_gaps_preserved() {
        let parts = vec![(20, 29), (0, 9), (10, 19), (12, 13), (40, u64::MAX)];
        assert_eq!(merge_adjacent(parts), [(0, 29), (40, u64::MAX)]);
        assert_eq!(merge_adjacent(Vec::new()), []);
    }
}
