//! The Merkle descent: finds the cells in which a tree differs from a peer's, level by level.
//!
//! Anti-entropy descends the tree of all shared roots, and then the trees of keys that differ.
//! Streaming descends the trees of one partition. After each step, the caller decides which of the
//! differing cells are worth following.

use std::time::Duration;

use atoll_antientropy::merkle::{CellBatch, CellId, DifferingCells, HashWidth, MerkleTree};
use atoll_ring::NodeId;
use atoll_wire::{CompareRequest, CompareRootsRequest};
use futures_util::stream::{self, StreamExt as _, TryStreamExt as _};

use super::exchange::ExchangeError;
use crate::{cluster::call::Policy, replica::LocalReplica, trees::TreeName};

/// Tree cells per request. The peer cannot serve clients while it processes them.
const CELLS_PER_CALL: usize = 256;

/// The local side of a comparison.
pub(crate) enum ComparedTree {
    /// The tree whose leaves are the roots of all trees that are shared with the peer.
    Roots(MerkleTree),
    /// One of the shared trees.
    Keys(TreeName),
}

/// A cell whose hash differs from the peer's.
#[derive(Default)]
pub(crate) struct DifferingCell {
    pub(crate) path: u32,
    /// True if this node has no keys in the cell.
    pub(crate) is_empty: bool,
    /// For a leaf of [`ComparedTree::Roots`], the depth of the peer's tree.
    pub(crate) remote_depth: Option<u8>,
}

/// A descent in progress.
pub(crate) struct Descent<'a> {
    replica: &'a LocalReplica,
    peer: NodeId,
    tree: ComparedTree,
    timeout: Duration,
    pub(crate) width: HashWidth,
    pub(crate) level: u8,
    /// The differing cells of `level`, in order. The next step ignores those that are removed.
    pub(crate) cells: Vec<DifferingCell>,
}

impl<'a> Descent<'a> {
    /// Starts at the root of a tree. The timeout applies to each request.
    pub(crate) fn new(
        replica: &'a LocalReplica,
        peer: NodeId,
        tree: ComparedTree,
        width: HashWidth,
        timeout: Duration,
    ) -> Self {
        let cells = vec![DifferingCell::default()];
        Descent { replica, peer, tree, timeout, width, level: 0, cells }
    }

    /// Replaces the cells by their differing children, with this many requests in flight. Returns
    /// the bytes that were exchanged.
    ///
    /// If short hashes show no difference in a tree of keys, then either they collide or the
    /// difference has disappeared. The descent then stays on its level and changes to full hashes.
    pub(crate) async fn step(&mut self, concurrency: usize) -> Result<usize, ExchangeError> {
        let calls: Vec<_> = self.cells.chunks(CELLS_PER_CALL).map(|it| self.compare(it)).collect();
        let (children, bytes): (Vec<Vec<DifferingCell>>, Vec<usize>) =
            stream::iter(calls).buffered(concurrency).try_collect().await?;
        let children: Vec<DifferingCell> = children.into_iter().flatten().collect();
        match (&self.tree, self.width) {
            (ComparedTree::Keys(_), HashWidth::Short) if children.is_empty() => {
                self.width = HashWidth::Full;
            }
            _ => (self.cells, self.level) = (children, self.level + 1),
        }
        Ok(bytes.iter().sum())
    }

    /// Returns the differing children of the cells in one request, and the bytes exchanged.
    async fn compare(
        &self,
        cells: &[DifferingCell],
    ) -> Result<(Vec<DifferingCell>, usize), ExchangeError> {
        let Descent { replica, peer, level, .. } = *self;
        let paths: Vec<u32> = cells.iter().map(|cell| cell.path).collect();
        let (local, mut hashes) = match &self.tree {
            ComparedTree::Roots(tree) => {
                let children = |path| tree.children(CellId { level, path }).expect("not a leaf");
                (paths.iter().map(|path| (*path, children(*path))).collect(), vec![level])
            }
            ComparedTree::Keys(name) => {
                (replica.trees.children_of(*name, level, &paths).await?, Vec::new())
            }
        };
        CellBatch::new(self.width, local.iter().copied()).encode_into(&mut hashes);
        let (sent, terms) = (hashes.len(), Policy::BULK.within(self.timeout));
        let (reply, has_depths) = match &self.tree {
            ComparedTree::Roots(tree) => {
                let request = CompareRootsRequest { roots: hashes.into() };
                (replica.cluster.call(peer, request, terms).await?, level + 1 == tree.depth())
            }
            ComparedTree::Keys(name) => {
                let (partition, n) = (name.partition.0, name.n);
                let request = CompareRequest { partition, n, level, hashes: hashes.into() };
                (replica.cluster.call(peer, request, terms).await?, false)
            }
        };
        let differing = DifferingCells::decode(&reply.which, paths.len(), has_depths);
        let differing = differing.map_err(|_| ExchangeError::InvalidResponse)?;
        let (mut children, mut depths) = (Vec::new(), differing.depths.into_iter());
        for ((path, hashes), bits) in local.into_iter().zip(differing.children) {
            children.extend(DifferingCells::indices(bits).map(|nibble| DifferingCell {
                path: path << 4 | nibble,
                is_empty: hashes[nibble as usize] == 0,
                remote_depth: depths.next(),
            }));
        }
        Ok((children, sent + reply.which.len()))
    }
}
