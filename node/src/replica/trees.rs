//! The in-memory Merkle trees of the partitions that this node owns.
//!
//! A partition has one tree per replication factor N, because two owners share only the buckets
//! that both store: the third owner has nothing of a bucket with N = 2. The trees that two nodes
//! share follow from the view alone ([`MerkleTrees::shared`]), so both compare the same ones
//! regardless of which buckets they know. A bucket whose N exceeds the number of owners is in the
//! tree of all owners. An empty tree uses no memory.
//!
//! The trees mirror the digest rows, including queued ones: code that queues a record updates the
//! trees atomically ([`MerkleTrees::update`]). At startup they are built from the digest rows, page
//! by page, without reading values. A tree with too many keys per leaf is rebuilt with more levels
//! in the background ([`MerkleTrees::grow`]); the old one is used until then.
//!
//! If a tree ever disagrees with its rows, because of a bug or a corrupt row, this is detected when
//! the keys of a cell are listed, and the tree is rebuilt.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use atoll_antientropy::{
    ClusterSecret,
    merkle::{CellId, DEPTH_MAX, FingerprintKey, MerkleTree, partition_hash},
};
use atoll_ring::{NodeId, Partition, PartitionOwners, Partitions, Token, View};
use atoll_wire::BucketId;
use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use tokio::sync::Notify;

use crate::{
    replica::{
        LocalReplica,
        buckets::{BucketCatalog, bucket_of_row},
    },
    storage::{Keyspace, StoreError, commit::CommitQueue, rows, summary::RecordSummary},
};

mod stats;

use stats::TreeStats;

/// Rows read per page while building a tree. A background rebuild yields between pages.
const PAGE_ROWS: usize = 512;

/// Rows read per page at startup.
const STARTUP_PAGE_ROWS: usize = 4096;

/// Identifies a tree: the rows of one partition whose buckets are stored by its first `n` owners.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct TreeName {
    pub(crate) partition: Partition,
    pub(crate) n: u8,
}

/// The trees of a node.
pub(crate) struct MerkleTrees {
    disk: Arc<CommitQueue>,
    buckets: Arc<BucketCatalog>,
    key: FingerprintKey,
    partitions: Partitions,
    bits: u32,
    /// For each peer, the trees that both nodes keep, in order.
    shared: RwLock<BTreeMap<NodeId, Arc<[TreeName]>>>,
    state: Mutex<TreesState>,
    /// Notified when a tree needs to be rebuilt.
    pub(crate) rebuild_requested: Notify,
}

#[derive(Default)]
struct TreesState {
    /// Indexed by partition; `None` where this node is not an owner.
    owned: Vec<Option<PartitionTrees>>,
    /// Trees that need to be rebuilt.
    to_rebuild: BTreeSet<TreeName>,
    /// The tree being rebuilt, and the last digest row added to it, if any.
    rebuilding: Option<(TreeName, CountedTree, Option<Bytes>)>,
}

impl TreesState {
    fn get(&self, name: TreeName) -> Option<&CountedTree> {
        self.owned.get(name.partition.index())?.as_ref()?.trees.get(&name.n)
    }

    fn all(&self) -> impl Iterator<Item = &CountedTree> {
        self.owned.iter().flatten().flat_map(|owned| owned.trees.values())
    }
}

/// The trees of a partition that this node owns.
struct PartitionTrees {
    /// The smallest N that this node stores, and the largest N that has its own tree.
    n: (u8, u8),
    /// The non-empty trees, by N.
    trees: BTreeMap<u8, CountedTree>,
}

impl PartitionTrees {
    /// Returns `None` if the node is not an owner.
    fn new(owners: PartitionOwners<'_>, me: NodeId) -> Option<PartitionTrees> {
        Some(PartitionTrees { n: (owners.min_n(me)?, owners.max_len()), trees: BTreeMap::new() })
    }

    /// Returns the tree for buckets with this replication factor, or `None` if they are not stored
    /// here.
    fn tree(&self, copies: u8) -> Option<u8> {
        let n = copies.min(self.n.1);
        (n >= self.n.0).then_some(n)
    }
}

/// A tree and the statistics of its keys.
struct CountedTree {
    tree: MerkleTree,
    stats: TreeStats,
}

/// One key in a tree cell.
pub(crate) struct TreeEntry {
    pub(crate) row: Bytes,
    pub(crate) fingerprint: u64,
}

impl MerkleTrees {
    /// Builds the trees of all partitions that the node owns.
    pub(crate) fn open(
        disk: Arc<CommitQueue>,
        buckets: Arc<BucketCatalog>,
        secret: &ClusterSecret,
        view: &View,
        me: NodeId,
    ) -> Result<Self, StoreError> {
        let partitions = view.partitions();
        let partial = MerkleTrees {
            disk,
            buckets,
            key: FingerprintKey::derive(secret),
            partitions,
            bits: partitions.count().ilog2(),
            shared: RwLock::new(shared(view, me)),
            state: Mutex::default(),
            rebuild_requested: Notify::new(),
        };
        let owned = |partition| PartitionTrees::new(view.owners(partition), me);
        let mut owned: Vec<Option<PartitionTrees>> = partitions.all().map(owned).collect();
        partial.build_all(&mut owned)?;
        let state = Mutex::new(TreesState { owned, ..TreesState::default() });
        Ok(MerkleTrees { state, ..partial })
    }

    /// Applies a new view: builds trees for newly owned partitions from the existing rows, and
    /// drops those of partitions that are no longer owned.
    pub(crate) fn follow(&self, view: &View, me: NodeId) -> Result<(), StoreError> {
        for partition in self.partitions.all() {
            let next = PartitionTrees::new(view.owners(partition), me);
            let index = partition.index();
            let n = |owned: &Option<PartitionTrees>| owned.as_ref().map(|owned| owned.n);
            let before = n(&self.state.lock().owned[index]);
            if n(&next) == before {
                continue;
            }
            let new_trees = match (next, before) {
                (None, _) => None,
                // Reuse the trees unless a bucket exists that is newly stored here and may have
                // rows.
                (Some(mut next), Some((min_n, max_n)))
                    if next.n.1 == max_n && !self.buckets.any_with_copies(next.n.0..min_n) =>
                {
                    let previous = self.state.lock().owned[index]
                        .take()
                        .expect("the partition was owned before");
                    next.trees = previous.trees;
                    next.trees.retain(|n, _| *n >= next.n.0);
                    Some(next)
                }
                (Some(next), _) => Some(self.build_partition(partition, next)?),
            };
            let mut state = self.state.lock();
            state.owned[index] = new_trees;
            if state.rebuilding.as_ref().is_some_and(|(name, ..)| name.partition == partition) {
                state.rebuilding = None; // The rebuild restarts.
            }
        }
        *self.shared.write() = shared(view, me);
        Ok(())
    }

    /// Rebuilds the trees of a partition from its digests, if this node owns it.
    pub(crate) fn rebuild(&self, partition: Partition) -> Result<(), StoreError> {
        let owned = self.state.lock().owned[partition.index()].as_ref().map(|owned| owned.n);
        let Some(n) = owned else { return Ok(()) };
        let rebuilt =
            self.build_partition(partition, PartitionTrees { n, trees: BTreeMap::new() })?;
        let mut state = self.state.lock();
        state.owned[partition.index()] = Some(rebuilt);
        state.rebuilding.take_if(|(name, ..)| name.partition == partition);
        Ok(())
    }

    /// Builds a partition's trees from its stored digests, without yielding.
    fn build_partition(
        &self,
        partition: Partition,
        mut owned: PartitionTrees,
    ) -> Result<PartitionTrees, StoreError> {
        let mut rows = Vec::new();
        let mut after: Option<Bytes> = None;
        loop {
            let page = self.page(partition, after.as_deref())?;
            let Some((last, _)) = page.last() else { break };
            after = Some(last.clone());
            rows.extend(page);
        }
        self.fill(&mut owned, rows);
        Ok(owned)
    }

    /// Builds the trees of one partition from all its rows.
    fn fill(&self, owned: &mut PartitionTrees, rows: Vec<(Bytes, Bytes)>) {
        let mut by_tree: BTreeMap<u8, Vec<(Bytes, Bytes)>> = BTreeMap::new();
        for (row, value) in rows {
            if let Some(n) = owned.tree(self.buckets.copies(bucket_of_digest(&row))) {
                by_tree.entry(n).or_default().push((row, value));
            }
        }
        for (n, rows) in by_tree {
            let mut counted = self.empty(rows.len() as u64);
            self.add_rows(&mut counted, &rows);
            owned.trees.insert(n, counted);
        }
    }

    /// Updates the trees for a queued record, given its old and new summary. `None` means no
    /// record.
    pub(crate) fn update(
        &self,
        row: &Bytes,
        token: Token,
        before: Option<RecordSummary>,
        after: Option<RecordSummary>,
    ) {
        let Some(partition) = rows::partition_of_data(row) else { return };
        let fingerprint = |summary: Option<RecordSummary>| {
            summary.map(|summary| self.key.fingerprint(row, &summary.digest))
        };
        let (old, new) = (fingerprint(before), fingerprint(after));
        let mut state = self.state.lock();
        let TreesState { owned, to_rebuild, rebuilding } = &mut *state;
        let Some(Some(owned)) = owned.get_mut(partition.index()) else { return }; // Not an owner.
        // Not an owner for this bucket.
        let Some(n) = owned.tree(self.buckets.copies(bucket_of_row(row))) else { return };
        let name = TreeName { partition, n };
        let counted = owned.trees.entry(n).or_insert_with(|| self.empty(0));
        let apply = |counted: &mut CountedTree| {
            counted.tree.update(token.0, old, new);
            after.inspect(|summary| counted.stats.count(row, summary.lifetime, 1));
            before.inspect(|summary| counted.stats.count(row, summary.lifetime, -1));
        };
        apply(counted);
        let crowded = counted.tree.needs_resize();
        if let Some((rebuilding_name, new_tree, Some(last))) = rebuilding
            && *rebuilding_name == name
            && rows::digest(row) <= *last
        {
            apply(new_tree);
        }
        if crowded && to_rebuild.insert(name) {
            self.rebuild_requested.notify_one();
        }
    }

    /// Returns the trees that this node shares with a peer, in order. For each partition that both
    /// own, these start at the later of their two positions.
    pub(crate) fn shared(&self, peer: NodeId) -> Arc<[TreeName]> {
        let shared = self.shared.read();
        shared.get(&peer).cloned().unwrap_or_default()
    }

    /// Returns the trees of one partition that this node shares with a peer.
    pub(crate) fn shared_of(&self, peer: NodeId, partition: Partition) -> Vec<TreeName> {
        let shared = self.shared(peer);
        let first = shared.partition_point(|tree| tree.partition < partition);
        let from_first = shared[first..].iter().copied();
        from_first.take_while(|tree| tree.partition == partition).collect()
    }

    /// Returns the peers that share a partition with this node.
    pub(crate) fn peers(&self) -> Vec<NodeId> {
        self.shared.read().keys().copied().collect()
    }

    /// Returns the sum of the roots shared with a peer.
    pub(crate) fn sum(&self, peer: NodeId) -> u64 {
        self.roots(peer).into_iter().fold(0, u64::wrapping_add)
    }

    /// Returns the labeled roots of the trees shared with a peer, in order.
    pub(crate) fn roots(&self, peer: NodeId) -> Vec<u64> {
        let state = self.state.lock();
        let root = |name: &TreeName| {
            let root = state.get(*name).map_or(0, |counted| counted.tree.root());
            partition_hash(u16::from(name.n), partition_hash(name.partition.0, root))
        };
        self.shared(peer).iter().map(root).collect()
    }

    /// Returns the root of a tree, or `None` if this node does not keep it.
    pub(crate) fn root(&self, name: TreeName) -> Option<u64> {
        let state = self.state.lock();
        let owned = state.owned.get(name.partition.index())?.as_ref()?;
        owned.tree(name.n).filter(|n| *n == name.n)?;
        Some(owned.trees.get(&name.n).map_or(0, |counted| counted.tree.root()))
    }

    /// Returns the tree that contains a bucket's rows in a partition, or `None` if they are not
    /// stored here.
    pub(crate) fn for_bucket(&self, partition: Partition, bucket: BucketId) -> Option<TreeName> {
        let state = self.state.lock();
        let owned = state.owned.get(partition.index())?.as_ref()?;
        let n = owned.tree(self.buckets.copies(bucket))?;
        Some(TreeName { partition, n })
    }

    /// Returns the depth of a tree.
    pub(crate) fn depth(&self, name: TreeName) -> u8 {
        self.state.lock().get(name).map_or(0, |counted| counted.tree.depth())
    }

    /// Returns the number of keys in a partition, including tombstones.
    pub(crate) fn keys(&self, partition: Partition) -> u64 {
        let state = self.state.lock();
        let owned = state.owned.get(partition.index()).and_then(Option::as_ref);
        owned.map_or(0, |owned| owned.trees.values().map(|counted| counted.tree.keys()).sum())
    }

    /// Returns the number of keys in all partitions, including tombstones. The store's own count is
    /// only an estimate, since it counts recently changed keys several times.
    pub(crate) fn all_keys(&self) -> u64 {
        self.state.lock().all().map(|counted| counted.tree.keys()).sum()
    }

    /// Returns the hashes of a cell's 16 children.
    pub(crate) fn children(
        &self,
        name: TreeName,
        cell_id: CellId,
    ) -> Result<[u64; 16], StoreError> {
        {
            let state = self.state.lock();
            let Some(counted) = state.get(name) else { return Ok([0; 16]) };
            if let Some(children) = counted.tree.children(cell_id) {
                return Ok(children);
            }
            // Find the leaf at or above this cell. If it is empty, so is everything below it.
            let leaf = counted.tree.depth();
            let above = CellId { level: leaf, path: cell_id.path >> (4 * (cell_id.level - leaf)) };
            if counted.tree.cell(above).is_none_or(|cell| cell == 0) {
                return Ok([0; 16]);
            }
        }
        let mut children = [0u64; 16];
        for entry in self.entries(name, cell_id)? {
            let token = rows::token_of_data(&entry.row).expect("the row is in a token range");
            let nibble = CellId::for_token(token.0, self.bits, cell_id.level + 1).path % 16;
            let child = &mut children[nibble as usize];
            *child = child.wrapping_add(entry.fingerprint);
        }
        Ok(children)
    }

    /// Returns the keys in a cell in token order, including those queued for disk.
    pub(crate) fn entries(
        &self,
        name: TreeName,
        cell_id: CellId,
    ) -> Result<Vec<TreeEntry>, StoreError> {
        let partition = name.partition;
        let start = self.partitions.start(partition);
        let tokens = cell_id.tokens(self.bits, start.0);
        let mut after = rows::digests_begin(partition, *tokens.start());
        let mut entries = Vec::new();
        let mut sum = 0u64;
        'pages: loop {
            let page = self.disk.scan_queued(
                Keyspace::Digests,
                &partition.0.to_be_bytes(),
                Some(&after),
                LEAF_PAGE_ROWS,
            )?;
            let full = page.len() == LEAF_PAGE_ROWS;
            for (digest_row, value) in page {
                if !rows::token_of_digest(&digest_row)
                    .is_some_and(|token| tokens.contains(&token.0))
                {
                    break 'pages;
                }
                let row = rows::data_of_digest(&digest_row);
                after = digest_row;
                if self.for_bucket(partition, bucket_of_row(&row)) != Some(name) {
                    continue;
                }
                let fingerprint = self.key.fingerprint(&row, &RecordSummary::read(&value).digest);
                sum = sum.wrapping_add(fingerprint);
                entries.push(TreeEntry { row, fingerprint });
            }
            if !full {
                break;
            }
        }
        let mut state = self.state.lock();
        let cell = state.get(name).and_then(|counted| counted.tree.cell(cell_id));
        if cell.is_some_and(|cell| cell != sum) && state.to_rebuild.insert(name) {
            tracing::error!(%partition, n = name.n, "a Merkle tree does not match its digest rows; rebuilding it");
            self.rebuild_requested.notify_one();
        }
        Ok(entries)
    }

    /// Returns the cell that contains a row on the given level.
    pub(crate) fn cell_of(&self, row: &Bytes, level: u8) -> Option<CellId> {
        rows::token_of_data(row).map(|token| CellId::for_token(token.0, self.bits, level))
    }

    /// Returns the stored summary of a record.
    pub(crate) fn summary(&self, row: &Bytes) -> Result<Option<RecordSummary>, StoreError> {
        Ok(self
            .disk
            .get(Keyspace::Digests, &rows::digest(row))?
            .map(|value| RecordSummary::read(&value)))
    }

    async fn grow(&self) -> Result<(), StoreError> {
        loop {
            let requested = self.rebuild_requested.notified();
            let next = self.state.lock().to_rebuild.first().copied();
            match next {
                Some(name) => self.rebuild_tree(name).await?,
                None => requested.await,
            }
        }
    }

    /// Rebuilds a tree one page at a time.
    async fn rebuild_tree(&self, name: TreeName) -> Result<(), StoreError> {
        {
            let mut state = self.state.lock();
            let keys = state.get(name).map_or(0, |counted| counted.tree.keys());
            state.rebuilding = Some((name, self.empty(keys), None));
        }
        while self.rebuild_next_page(name)? {
            tokio::task::yield_now().await;
        }
        Ok(())
    }

    /// Adds one page to the tree being rebuilt, and installs the tree after the last page. Returns
    /// true if there may be more pages.
    fn rebuild_next_page(&self, name: TreeName) -> Result<bool, StoreError> {
        let after = match &self.state.lock().rebuilding {
            Some((_, _, last)) => last.clone(),
            None => return Ok(false), // The partition's owners have changed.
        };
        let mut page = self.page(name.partition, after.as_deref())?;
        let last = page.last().map(|(row, _)| row.clone());
        page.retain(|(row, _)| {
            self.for_bucket(name.partition, bucket_of_digest(row)) == Some(name)
        });
        let mut state = self.state.lock();
        let TreesState { owned, to_rebuild, rebuilding } = &mut *state;
        let Some((_, mut counted, _)) = rebuilding.take() else { return Ok(false) };
        self.add_rows(&mut counted, &page);
        if let Some(row) = last {
            *rebuilding = Some((name, counted, Some(row)));
            return Ok(true);
        }
        if !counted.tree.needs_resize() {
            // Otherwise it has grown in the meantime and needs another rebuild.
            to_rebuild.remove(&name);
        }
        if let Some(owned) = &mut owned[name.partition.index()]
            && owned.tree(name.n) == Some(name.n)
        {
            owned.trees.insert(name.n, counted); // Otherwise this node no longer keeps it.
        }
        Ok(false)
    }

    /// Builds all trees in one pass over the digest rows.
    fn build_all(&self, owned: &mut [Option<PartitionTrees>]) -> Result<(), StoreError> {
        let mut after: Option<Bytes> = None;
        let mut partition_rows: Vec<(Bytes, Bytes)> = Vec::new();
        loop {
            let page = self.disk.scan_queued(
                Keyspace::Digests,
                b"",
                after.as_deref(),
                STARTUP_PAGE_ROWS,
            )?;
            let is_last_page = page.len() < STARTUP_PAGE_ROWS;
            after = page.last().map(|(row, _)| row.clone());
            for (row, value) in page {
                if partition_rows.last().is_some_and(|(last, _)| last.get(..2) != row.get(..2)) {
                    self.build_from_rows(&mut partition_rows, owned);
                }
                partition_rows.push((row, value));
            }
            if is_last_page {
                self.build_from_rows(&mut partition_rows, owned);
                return Ok(());
            }
        }
    }

    /// Builds the trees of one partition from all its rows, and clears `rows`.
    fn build_from_rows(
        &self,
        rows: &mut Vec<(Bytes, Bytes)>,
        owned: &mut [Option<PartitionTrees>],
    ) {
        let partition = rows.first().and_then(|(row, _)| rows::partition_of_data(row));
        let owned = partition.and_then(|partition| owned.get_mut(partition.index()));
        match owned {
            Some(Some(owned)) => self.fill(owned, std::mem::take(rows)),
            Some(None) | None => rows.clear(),
        }
    }

    fn page(
        &self,
        partition: Partition,
        after: Option<&[u8]>,
    ) -> Result<Vec<(Bytes, Bytes)>, StoreError> {
        self.disk.scan_queued(Keyspace::Digests, &partition.0.to_be_bytes(), after, PAGE_ROWS)
    }

    fn add_rows(&self, counted: &mut CountedTree, page: &[(Bytes, Bytes)]) {
        for (digest_row, value) in page {
            let (summary, row) = (RecordSummary::read(value), &rows::data_of_digest(digest_row));
            let Some(token) = rows::token_of_digest(digest_row) else { continue };
            counted.tree.update(token.0, None, Some(self.key.fingerprint(row, &summary.digest)));
            counted.stats.count(row, summary.lifetime, 1);
        }
    }

    fn empty(&self, keys: u64) -> CountedTree {
        CountedTree {
            tree: MerkleTree::with_capacity(self.bits, keys),
            stats: TreeStats::default(),
        }
    }
}

fn bucket_of_digest(digest_row: &[u8]) -> BucketId {
    bucket_of_row(&rows::data_of_digest(digest_row))
}

/// Returns, for each peer, the trees that both nodes keep, in order.
fn shared(view: &View, me: NodeId) -> BTreeMap<NodeId, Arc<[TreeName]>> {
    let mut shared: BTreeMap<NodeId, Vec<TreeName>> = BTreeMap::new();
    for partition in view.partitions().all() {
        let owners = view.owners(partition);
        let Some(local_min_n) = owners.min_n(me) else { continue };
        for owner in owners.all().into_iter().filter(|owner| *owner != me) {
            let peer_min_n = owners.min_n(owner).expect("the node is an owner");
            let shared_n = local_min_n.max(peer_min_n)..=owners.max_len();
            shared.entry(owner).or_default().extend(shared_n.map(|n| TreeName { partition, n }));
        }
    }
    shared.into_iter().map(|(peer, trees)| (peer, trees.into())).collect()
}

/// Rebuilds trees that have too many keys per leaf. Returns only if storage fails.
pub(crate) async fn grow(replica: Arc<LocalReplica>) {
    drop(replica.trees.grow().await); // Storage failed; the node is stopping.
}

/// Rows read per scan of a leaf: slightly more than a typical leaf has.
const LEAF_PAGE_ROWS: usize = 40;

/// The deepest level. Cells on it have no children.
pub(crate) const LEVEL_MAX: u8 = DEPTH_MAX;
