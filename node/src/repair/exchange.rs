//! One anti-entropy exchange with a peer.
//!
//! ```text
//!   roots      find the shared trees that differ                CompareRoots
//!   cells      find their differing cells, level by level       Compare
//!   entries    find the differing keys in the leaf cells        Entries
//!   wait       let in-flight writes arrive
//!   repair     fetch, join locally, send the result back        Fetch, Replicate (reconcile.rs)
//! ```
//!
//! Writes continue during an exchange. A key that differs initially but is equal after the wait was
//! in flight. A key that one side has lost differs throughout, so a subtree that is equal at any
//! point of the descent contains no lost keys.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use atoll_antientropy::merkle::{
    CellBatch, CellId, DifferingCells, HashWidth, LeafFingerprints as Fingerprints, MerkleTree,
    UnmatchedKeys as Keys,
};
use atoll_ring::{Epoch, NodeId, Partition, PartitionOwners, Token, changed_slots};
use atoll_wire::{
    BucketId, Channel, CompareRequest, CompareRootsRequest, EntriesRequest, Reply, Request,
    limits::{COMPARE_TAIL_BYTES_MAX, KEY_BYTES_MAX},
};
use bytes::Bytes;
use futures_util::{
    future::join_all,
    stream::{self, StreamExt as _},
};
use tokio::time::Instant;

use super::{AntiEntropy, ExchangeOutcome};
use crate::{
    cluster::Cluster,
    replica::{
        buckets::{bucket_of_row, gossip},
        trees::{LEVEL_MAX, TreeName},
    },
    storage::rows,
    threads,
};

/// Timeout for one request to the peer.
const CALL_TIMEOUT: Duration = Duration::from_secs(4);

/// Delay before differing keys are rechecked. A write normally reaches all healthy owners within
/// this time.
const IN_FLIGHT_WAIT: Duration = Duration::from_secs(1);

/// Maximum number of trees descended concurrently: enough to use a high-latency link well without
/// monopolizing the channel.
const DESCENTS_MAX: usize = 16;

/// Tree cells per request. The peer cannot serve clients while it processes them.
const CELLS_PER_CALL: usize = 256;

/// Maximum number of leaf cells per request, and of keys in those cells.
const LEAVES_PER_CALL: usize = 64;
const KEYS_PER_CALL: usize = 8192;

/// Maximum number of keys repaired per exchange. The next exchange starts immediately for the rest.
/// Each key takes about 100 bytes of memory plus its length.
const CANDIDATES_MAX: usize = 1 << 15;

/// Pause as a multiple of work time while the node is serving clients. Limits an exchange to a
/// fifth of the time.
const PAUSE_PER_WORK: u32 = 4;

/// Maximum throttling pause.
const THROTTLE_PAUSE_MAX: Duration = Duration::from_secs(1);

/// Runs exchanges with one peer as needed, for as long as it is a member.
///
/// `catch_up` fetches the peer's GC watermarks for the given partitions, and returns the partitions
/// for which it succeeded.
pub(crate) async fn compare_with<F: Future<Output = BTreeSet<Partition>>>(
    repair: Arc<AntiEntropy>,
    peer: NodeId,
    catch_up: impl Fn(BTreeSet<Partition>) -> F,
) {
    while repair.cluster.view().member(peer).is_some() {
        repair.wait_until_scheduled(peer).await;
        let Ok(_permit) = repair.rounds.acquire().await else { return };
        repair.on_exchange_start(peer);
        // A partition can become verified only after this node has the peer's watermarks.
        let unverified = repair.replica.unverified.to_compare_with(peer);
        let (recovering, epoch) =
            (repair.pending_recovery_with(peer), repair.cluster.view().epoch());
        let caught_up = catch_up(&unverified | &recovering).await;
        let mut exchange = MerkleExchange::new(&repair, peer, &caught_up & &unverified);
        if !recovering.is_empty() {
            let (recovering, width) = (&caught_up & &recovering, HashWidth::Full);
            exchange = MerkleExchange { recovering, epoch, width, ..exchange };
        }
        let outcome = match exchange.run().await {
            Ok(outcome) => outcome,
            Err(ExchangeError(reason)) => {
                tracing::debug!(%peer, reason, "anti-entropy exchange failed");
                ExchangeOutcome::Failed
            }
        };
        repair.on_exchange_end(peer, outcome, repair.clock.now());
    }
}

/// Compares the given partitions with a peer immediately, using full-width hashes. Returns those
/// for which this node now has everything that the peer had at the start.
pub(crate) async fn compare_fully(
    repair: &Arc<AntiEntropy>,
    peer: NodeId,
    partitions: &BTreeSet<Partition>,
) -> BTreeSet<Partition> {
    let exchange = MerkleExchange::new(repair, peer, BTreeSet::new());
    let mut exchange = MerkleExchange { width: HashWidth::Full, for_gc: true, ..exchange };
    exchange.run_on(partitions).await.unwrap_or_else(|ExchangeError(reason)| {
        tracing::debug!(%peer, reason, "anti-entropy exchange failed");
        BTreeSet::new()
    })
}

/// The peer did not respond or sent an invalid response. Completed repairs remain in effect.
pub(super) struct ExchangeError(pub(super) String);

/// The state of one exchange.
pub(super) struct MerkleExchange<'a> {
    pub(super) repair: &'a Arc<AntiEntropy>,
    pub(super) peer: NodeId,
    /// Partitions in which this node may have lost data and that it has not yet compared with this
    /// peer.
    pub(super) unverified: BTreeSet<Partition>,
    /// Partitions that are being synchronized with this peer for recovery after the start.
    pub(super) recovering: BTreeSet<Partition>,
    /// The epoch of the view under which `recovering` was determined.
    epoch: Epoch,
    /// True if the exchange runs for garbage collection ([`compare_fully`]).
    pub(super) for_gc: bool,
    width: HashWidth,
    /// Trees that were equal or have been repaired.
    equal: BTreeSet<TreeName>,
    /// The end of the last throttling pause.
    working_since: Instant,
    /// True if this node had adopted the peer's promises when the exchange began.
    has_promises: bool,
}

/// The differences found in one tree.
#[derive(Default)]
pub(super) struct TreeDiff {
    /// Rows of the keys that differ.
    pub(super) rows: Vec<Bytes>,
    /// True if `rows` contains all differing keys.
    pub(super) complete: bool,
}

impl<'a> MerkleExchange<'a> {
    fn new(repair: &'a Arc<AntiEntropy>, peer: NodeId, unverified: BTreeSet<Partition>) -> Self {
        // Use full-width hashes if a missed key would be treated as verified.
        let width = if unverified.is_empty() { HashWidth::Short } else { HashWidth::Full };
        let (equal, working_since) = (BTreeSet::new(), repair.clock.now());
        let has_promises = repair.cluster.starts.is_acknowledged_by(peer);
        let (recovering, epoch) = (BTreeSet::new(), repair.cluster.view().epoch());
        MerkleExchange {
            repair,
            peer,
            unverified,
            recovering,
            epoch,
            for_gc: false,
            width,
            equal,
            working_since,
            has_promises,
        }
    }

    async fn run(mut self) -> Result<ExchangeOutcome, ExchangeError> {
        let compared_at = self.repair.clock.now();
        let mut differing = self.differing_trees().await?;
        let shared = self.repair.replica.trees.shared(self.peer).to_vec();
        let equal = shared.into_iter().filter(|tree| !differing.contains_key(tree));
        self.confirm(equal.collect(), compared_at).await?;
        // Skip partitions that a move is copying anyway.
        differing.retain(|TreeName { partition, .. }, _| {
            self.unverified.contains(partition)
                || self.recovering.contains(partition)
                || !is_copied(&self.repair.cluster, self.peer, *partition)
        });
        let diffs = self.differing_keys(differing).await?;
        let is_equal = |diff: &TreeDiff| diff.complete && diff.rows.is_empty();
        let (equal, diffs): (BTreeMap<_, _>, BTreeMap<_, _>) =
            diffs.into_iter().partition(|(_, diff)| is_equal(diff));
        self.confirm(equal.into_keys().collect(), compared_at).await?;
        if diffs.is_empty() {
            return Ok(ExchangeOutcome::Done);
        }
        if self.recovering.is_empty() {
            tokio::time::sleep(IN_FLIGHT_WAIT).await;
        }
        self.working_since = self.repair.clock.now();
        let is_complete = diffs.values().all(|diff| diff.complete);
        let complete = self.repair_all(diffs).await?;
        self.confirm(complete, compared_at).await?;
        Ok(if is_complete { ExchangeOutcome::Done } else { ExchangeOutcome::More })
    }

    /// Compares the given partitions without recording them as in sync. Returns those with nothing
    /// left to fetch.
    async fn run_on(
        &mut self,
        partitions: &BTreeSet<Partition>,
    ) -> Result<BTreeSet<Partition>, ExchangeError> {
        let trees = &self.repair.replica.trees;
        let mut differing = match partitions.first() {
            // Comparing roots requires the same view, and views change often while partitions move.
            Some(only) if partitions.len() == 1 => {
                let shared = trees.shared_of(self.peer, *only).into_iter();
                shared.map(|tree| (tree, trees.depth(tree))).collect()
            }
            Some(_) | None => self.differing_trees().await?,
        };
        differing.retain(|tree, _| partitions.contains(&tree.partition));
        let diffs = self.differing_keys(differing).await?;
        let mut unrepaired: BTreeSet<TreeName> = diffs.keys().copied().collect();
        for tree in self.repair_all(diffs).await? {
            unrepaired.remove(&tree);
        }
        Ok(partitions - &unrepaired.into_iter().map(|tree| tree.partition).collect())
    }

    /// Records that these trees were equal at time `at`, apart from keys repaired since. A
    /// partition is in sync once all its shared trees are.
    async fn confirm(&mut self, trees: Vec<TreeName>, at: Instant) -> Result<(), ExchangeError> {
        let mut partitions: Vec<Partition> = trees.iter().map(|tree| tree.partition).collect();
        partitions.dedup();
        self.equal.extend(&trees);
        let is_equal = |partition: &Partition| {
            let shared = self.repair.replica.trees.shared_of(self.peer, *partition);
            shared.iter().all(|tree| self.equal.contains(tree))
        };
        let unverified = partitions.iter().filter(|partition| self.unverified.contains(partition));
        let recovered: Vec<Partition> =
            unverified.copied().filter(|partition| is_equal(partition)).collect();
        if !recovered.is_empty() {
            threads::wait_for_steps(); // A write that made the trees equal may not be queued yet.
            let inherited = super::ranges::inherit(&self.repair.replica, self.peer, &recovered);
            if !inherited.await.map_err(failed)? {
                return Err(ExchangeError("the peer did not report its quarantined ranges".into()));
            }
        }
        let ends = recovered.iter().map(|partition| {
            self.repair.replica.unverified.record_comparison(*partition, self.peer, at)
        });
        for ended in join_all(ends).await {
            ended.map_err(|error| ExchangeError(error.to_string()))?;
        }
        let recovered = partitions
            .iter()
            .filter(|partition| self.recovering.contains(partition) && is_equal(partition));
        let recovery = &self.repair.replica.lifecycle.recovery;
        recovery.synchronized(self.peer, recovered.copied(), self.epoch);
        recovery.skip_unreachable();
        if self.has_promises {
            let equal = partitions.iter().copied().filter(|partition| is_equal(partition));
            let is_peer_verified =
                |partition: &Partition| self.repair.has_verified_strong_keys(self.peer, *partition);
            self.repair
                .replica
                .unverified
                .confirm(equal.filter(is_peer_verified).collect::<Vec<_>>(), self.peer);
        }
        self.repair.record_in_sync(self.peer, trees, at);
        Ok(())
    }

    /// Returns the shared trees that differ, with the depth of the peer's tree.
    async fn differing_trees(&mut self) -> Result<BTreeMap<TreeName, u8>, ExchangeError> {
        let trees = &self.repair.replica.trees;
        let shared = trees.shared(self.peer);
        if let [only] = &shared[..]
            && trees.depth(*only) > 0
        {
            // Pings have already compared its root.
            return Ok(BTreeMap::from([(*only, trees.depth(*only))]));
        }
        let local = MerkleTree::from_leaves(trees.roots(self.peer).into_iter());
        let mut paths = vec![0u32];
        let mut depths = Vec::new();
        for level in 0..local.depth() {
            let roots = level + 1 == local.depth();
            let mut next = Vec::new();
            for chunk in paths.chunks(CELLS_PER_CALL) {
                let children = |path: &u32| {
                    let children = local.children(CellId { level, path: *path });
                    (*path, children.expect("the cell is not a leaf"))
                };
                let mut tail = vec![level];
                CellBatch::new(self.width, chunk.iter().map(children)).encode_into(&mut tail);
                let request = Request::CompareRoots(CompareRootsRequest { roots: tail.into() });
                let Reply::Differing(response) = self.call(request).await? else {
                    return Err(invalid_response());
                };
                let response = DifferingCells::decode(&response.which, chunk.len(), roots);
                let response = response.map_err(|_| invalid_response())?;
                for (path, children) in chunk.iter().zip(&response.children) {
                    next.extend(
                        DifferingCells::indices(*children).map(|nibble| path << 4 | nibble),
                    );
                }
                depths.extend(response.depths);
            }
            paths = next;
        }
        let tree = |path: u32| shared.get(path as usize).copied().ok_or_else(invalid_response);
        paths.into_iter().zip(depths).map(|(path, depth)| Ok((tree(path)?, depth))).collect()
    }

    /// Descends into the given trees and returns their differing keys.
    async fn differing_keys(
        &mut self,
        trees: BTreeMap<TreeName, u8>,
    ) -> Result<BTreeMap<TreeName, TreeDiff>, ExchangeError> {
        let mut all = BTreeMap::new();
        let mut keys = 0;
        let trees: Vec<(TreeName, u8)> = trees.into_iter().collect();
        for chunk in trees.chunks(DESCENTS_MAX) {
            if keys >= CANDIDATES_MAX {
                all.extend(chunk.iter().map(|(tree, _)| (*tree, TreeDiff::default())));
                continue;
            }
            let capacity = CANDIDATES_MAX - keys;
            let descents = stream::iter(chunk.to_vec())
                .map(|(tree, depth)| self.descend(tree, depth, capacity))
                .buffered(DESCENTS_MAX);
            for (diff, (tree, _)) in descents.collect::<Vec<_>>().await.into_iter().zip(chunk) {
                let diff = diff?;
                keys += diff.rows.len();
                all.insert(*tree, diff);
            }
            self.throttle().await;
        }
        Ok(all)
    }

    /// Returns the differing keys of one tree, stopping at about `capacity` keys.
    async fn descend(
        &self,
        tree: TreeName,
        remote_depth: u8,
        capacity: usize,
    ) -> Result<TreeDiff, ExchangeError> {
        self.repair.replica.trees.built(tree.partition).await;
        let depth = self.repair.replica.trees.depth(tree).max(remote_depth).min(LEVEL_MAX);
        let mut width = self.width;
        let mut paths = vec![0u32];
        let mut level = 0;
        while level < depth {
            let next = self.differing_cells(tree, level, &paths, width).await?;
            if !next.is_empty() {
                (paths, level) = (next, level + 1);
            } else if width == HashWidth::Short {
                // Either the short hashes collide or the difference has disappeared.
                width = HashWidth::Full;
            } else {
                return Ok(TreeDiff { rows: Vec::new(), complete: true });
            }
        }
        let mut diff = self.differing_entries(tree, level, &paths, width, capacity).await?;
        if diff.rows.is_empty() && diff.complete && width == HashWidth::Short {
            diff = self.differing_entries(tree, level, &paths, HashWidth::Full, capacity).await?;
        }
        diff.rows.sort_unstable();
        diff.rows.dedup();
        Ok(diff)
    }

    /// Returns the differing children of the given cells.
    async fn differing_cells(
        &self,
        tree: TreeName,
        level: u8,
        paths: &[u32],
        width: HashWidth,
    ) -> Result<Vec<u32>, ExchangeError> {
        let mut next = Vec::new();
        for chunk in paths.chunks(CELLS_PER_CALL) {
            let children = self.repair.replica.trees.children_of(tree, level, chunk).await;
            let mut hashes = Vec::new();
            CellBatch::new(width, children.map_err(failed)?).encode_into(&mut hashes);
            let (partition, n) = (tree.partition.0, tree.n);
            let request = CompareRequest { partition, n, level, hashes: hashes.into() };
            let sent = request.hashes.len();
            let Reply::Differing(response) = self.call(Request::Compare(request)).await? else {
                return Err(invalid_response());
            };
            self.count_bytes(Partition(partition), sent + response.which.len());
            let response = DifferingCells::decode(&response.which, chunk.len(), false);
            for (path, children) in
                chunk.iter().zip(response.map_err(|_| invalid_response())?.children)
            {
                next.extend(DifferingCells::indices(children).map(|nibble| path << 4 | nibble));
            }
        }
        Ok(next)
    }

    /// Returns the differing keys in the given cells.
    async fn differing_entries(
        &self,
        tree: TreeName,
        level: u8,
        paths: &[u32],
        width: HashWidth,
        capacity: usize,
    ) -> Result<TreeDiff, ExchangeError> {
        let mut diff = TreeDiff { rows: Vec::new(), complete: true };
        let mut paths = paths.iter().peekable();
        while paths.peek().is_some() {
            if diff.rows.len() >= capacity {
                diff.complete = false;
                break;
            }
            let mut request = Fingerprints::new(width);
            let mut sent: Vec<Bytes> = Vec::new();
            while let Some(path) = paths.peek()
                && request.cells.len() < LEAVES_PER_CALL
                && sent.len() < KEYS_PER_CALL
            {
                let cell = CellId { level, path: **path };
                let entries =
                    self.repair.replica.trees.entries(tree, cell).await.map_err(failed)?;
                if (sent.len() + entries.len()) * width.bytes() > COMPARE_TAIL_BYTES_MAX / 2 {
                    if sent.is_empty() {
                        // The tree is about to grow, which leaves fewer keys per cell.
                        diff.complete = false;
                        paths.next();
                        continue;
                    }
                    break;
                }
                request.add(**path, entries.iter().map(|entry| entry.fingerprint));
                sent.extend(entries.into_iter().map(|entry| entry.row));
                paths.next();
            }
            let unmatched = self.compare_entries(tree, level, &request).await?;
            diff.complete &= !unmatched.truncated;
            diff.rows.extend(unmatched.missing.iter().map(|index| sent[*index as usize].clone()));
            for (bucket, key) in unmatched.keys {
                diff.rows.push(self.row(tree.partition, BucketId(bucket), &key)?);
            }
            diff.complete &= self.learn_buckets(&diff.rows).await;
            diff.rows.retain(|row| self.needs_repair(tree, row));
        }
        Ok(diff)
    }

    async fn compare_entries(
        &self,
        tree: TreeName,
        level: u8,
        request: &Fingerprints,
    ) -> Result<Keys, ExchangeError> {
        let TreeName { partition, n } = tree;
        let fingerprints = request.encode();
        let sent = fingerprints.len();
        let bucket = BucketId::default_bucket(self.repair.cluster.view().bucket_n());
        let entries = EntriesRequest { partition: partition.0, n, level, fingerprints };
        let Reply::Unmatched(response) = self.call(Request::Entries(entries)).await? else {
            return Err(invalid_response());
        };
        self.count_bytes(partition, sent + response.entries.len());
        let unmatched = Keys::decode(&response.entries, &bucket.0, request.fingerprints.len());
        unmatched.map_err(|_| invalid_response())
    }

    /// Fetches the definitions of unknown buckets from the peer. Returns true if all rows now
    /// belong to known buckets.
    async fn learn_buckets(&self, rows: &[Bytes]) -> bool {
        let is_known = |row: &Bytes| !self.repair.replica.buckets.is_unknown(bucket_of_row(row));
        if rows.iter().all(is_known) {
            return true;
        }
        gossip::pull(&self.repair.replica, self.peer, self.repair.clock.now() + CALL_TIMEOUT).await;
        rows.iter().all(is_known)
    }

    /// Returns true if a row belongs to this tree. Rows of dropped
    /// buckets are purged separately on each side.
    fn needs_repair(&self, tree: TreeName, row: &Bytes) -> bool {
        let bucket = bucket_of_row(row);
        let is_in_tree = self.repair.replica.trees.for_bucket(tree.partition, bucket) == Some(tree);
        is_in_tree && !self.repair.replica.buckets.is_dropped(bucket)
    }

    /// Validates a key reported by the peer and returns its row key.
    fn row(
        &self,
        partition: Partition,
        bucket: BucketId,
        key: &Bytes,
    ) -> Result<Bytes, ExchangeError> {
        let token = Token::for_key(&bucket.0, key);
        let fits = !key.is_empty() && key.len() <= KEY_BYTES_MAX;
        if !fits || self.repair.cluster.view().partition(token) != partition {
            return Err(invalid_response());
        }
        Ok(rows::data(partition, bucket, key))
    }

    pub(super) async fn call(&self, request: Request) -> Result<Reply, ExchangeError> {
        let bucket = BucketId::default_bucket(self.repair.cluster.view().bucket_n());
        match self.call_for_bucket(bucket, request).await? {
            Reply::Failed(failure) => Err(ExchangeError(failure.to_string())),
            reply => Ok(reply),
        }
    }

    /// Sends a request for the given bucket. A failure reply is returned as `Ok`.
    pub(super) async fn call_for_bucket(
        &self,
        bucket: BucketId,
        request: Request,
    ) -> Result<Reply, ExchangeError> {
        let envelope =
            self.repair.cluster.envelope_for(self.repair.clock.now() + CALL_TIMEOUT, 0, bucket);
        let call = self.repair.cluster.transport.call(self.peer, Channel::Bulk, envelope, request);
        let Ok(result) = tokio::time::timeout(CALL_TIMEOUT, call).await else {
            return Err(ExchangeError("the request timed out".into()));
        };
        self.repair.cluster.failure_detector.record_result(self.peer, &result);
        result.map(|(_, reply)| reply).map_err(|error| ExchangeError(error.to_string()))
    }

    pub(super) fn count_bytes(&self, partition: Partition, bytes: usize) {
        self.repair.update_stats(partition, |stats| stats.bytes += bytes as u64);
    }

    /// Yields to other tasks, and under client load sleeps in proportion to the work time. An
    /// exchange for garbage collection does not sleep, since tombstones would accumulate fastest on
    /// the busiest nodes. Neither does recovery after a start, for which quorums wait.
    pub(super) async fn throttle(&mut self) {
        let now = self.repair.clock.now();
        let is_urgent = !self.recovering.is_empty() && self.unverified.is_empty();
        if self.repair.activity.is_busy(now) && !self.for_gc && !is_urgent {
            let worked = now.saturating_duration_since(self.working_since);
            tokio::time::sleep((worked * PAUSE_PER_WORK).min(THROTTLE_PAUSE_MAX)).await;
        }
        tokio::task::yield_now().await;
        self.working_since = self.repair.clock.now();
    }
}

/// Returns true if this node or the peer is taking over a slot of the partition and copying it.
fn is_copied(cluster: &Cluster, peer: NodeId, partition: Partition) -> bool {
    match cluster.view().owners(partition) {
        PartitionOwners::One(_) => false,
        PartitionOwners::Joint { old, new } => changed_slots(&old, &new)
            .iter()
            .any(|(_, joining)| *joining == cluster.id || *joining == peer),
    }
}

fn invalid_response() -> ExchangeError {
    ExchangeError("the peer sent an invalid response".into())
}

#[expect(clippy::needless_pass_by_value, reason = "used as an argument to map_err")]
fn failed(error: crate::storage::StoreError) -> ExchangeError {
    ExchangeError(error.to_string())
}
