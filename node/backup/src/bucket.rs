//! Reads one bucket from a backup, as a read of all replicas would have returned it.
//!
//! Each partition of a bucket is one range of rows on every node, plus one range for each set of
//! hints. [`BackupBucket`] merges these ranges key by key, and reads no other records.
//!
//! - States are joined together with their GC watermarks, so a value that a stale replica still has
//!   stays deleted after the other replicas have collected its tombstone.
//! - A strong key has the newest record among its owners, which is the one that a restored cluster
//!   adopts. Its transactions are settled: an intent is applied if its anchor has committed. That
//!   anchor may be in a decision bucket.
//! - A replica that had lost a key to corruption does not count for that key.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use atoll_antientropy::{CrdtState, GcWatermark, Kind, WatermarkedState};
use atoll_node::{
    mutation::{self, Mutation},
    storage::{
        Keyspace, Store as _, StoreError, engine::EngineStore, guard::RowRange,
        record::StoredRecord, rows, scan_rows, strong_state::StrongState,
    },
};
use atoll_paxos::{RegisterRecord, TransactionStatus};
use atoll_ring::{NodeId, Partition};
use atoll_wire::{
    BucketId, KeyAddress, Shard,
    bucket::{Definition, Registry},
};
use bytes::Bytes;
use itertools::Itertools;

use crate::{
    coverage::{BackupCoverage, CoverageGap},
    file::BackupFileError,
    set::BackupSet,
    stored::StoredMetadata,
};

/// The reason why a bucket cannot be read from a backup.
#[derive(Debug, thiserror::Error)]
pub enum BackupBucketError {
    /// The backup has no such bucket.
    #[error("`{name}` does not name exactly one bucket in the backup")]
    NotFound {
        /// The requested name.
        name: String,
        /// The names of the buckets in the backup.
        buckets: Vec<String>,
    },
    /// The nodes whose files are present do not have all of the bucket's keys.
    #[error("the backup has too few replicas of the bucket: {0}")]
    Uncovered(CoverageGap),
    /// A node's files are corrupt.
    #[error(transparent)]
    File(#[from] BackupFileError),
}

/// A result of reading a bucket.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(clippy::large_enum_variant, reason = "short-lived, and nearly always the large variant")]
pub enum BackupEntry {
    /// A key and its state. It is a tombstone only if it still orders or deduplicates writes.
    Key(Bytes, CrdtState),
    /// A key that was corrupt on too many replicas.
    CorruptKey(Bytes),
    /// A partition of which unknown keys may be missing, because they were corrupt on too many
    /// replicas.
    CorruptPartition(Partition),
}

/// One bucket of a backup.
pub struct BackupBucket {
    set: BackupSet,
    id: BucketId,
    definition: Definition,
    highest_revision: u64,
    /// True if the bucket is restored under another name, which renames the locks in it.
    pub is_renamed: bool,
    nodes: Arc<BTreeMap<NodeId, BackupNode>>,
}

/// The store of one node.
struct BackupNode {
    store: EngineStore,
    metadata: StoredMetadata,
    /// The owners for which it has hints.
    hint_targets: Vec<NodeId>,
}

/// The stored value of one key in one range.
struct RangeRow {
    node: NodeId,
    is_hint: bool,
    /// `None` if the record is corrupt.
    state: Option<CrdtState>,
}

/// The keys of one range in order.
type RangeRows<'a> = Box<dyn Iterator<Item = Result<(Bytes, RangeRow), BackupFileError>> + 'a>;

impl BackupBucket {
    /// Opens the bucket with this `name` or `name@id`. Nodes whose directory is absent are treated
    /// as excluded from the backup.
    ///
    /// # Errors
    /// See [`BackupBucketError`].
    pub fn open(set: &BackupSet, name: &str) -> Result<BackupBucket, BackupBucketError> {
        let mut registry = Registry::new(set.view().bucket_n());
        let mut nodes = BTreeMap::new();
        let mut coverage = BackupCoverage::default();
        for node in set.nodes().filter(|node| set.has_node_dir(*node)) {
            let store = set.open_store(node)?;
            let failed = set.store_error(node);
            let metadata = StoredMetadata::read(&store, set.view()).map_err(&failed)?;
            let hint_targets = hint_targets(&store).map_err(&failed)?;
            registry.join(&metadata.registry);
            nodes.insert(node, BackupNode { store, metadata, hint_targets });
            coverage.nodes.insert(node, set.incomplete_partitions(node));
        }
        let found = registry.resolve(name).ok().filter(|(_, entry)| !entry.is_staged);
        let (id, entry) = found.ok_or_else(|| {
            let live =
                registry.user_entries().filter(|(_, entry)| !entry.dropped && !entry.is_staged);
            let buckets = live.map(|(_, entry)| entry.definition.name.as_str().into()).collect();
            BackupBucketError::NotFound { name: name.into(), buckets }
        })?;
        let definition = entry.definition.clone();
        coverage.buckets.insert((id.on_ring(&definition), definition.kind == Kind::Strong));
        coverage.check(set.view()).map_err(BackupBucketError::Uncovered)?;
        let highest_revision = registry.min_revision().highest();
        Ok(BackupBucket {
            set: set.clone(),
            id,
            definition,
            highest_revision,
            is_renamed: false,
            nodes: Arc::new(nodes),
        })
    }

    /// Returns the highest revision that the cluster had recorded as used or skipped.
    pub fn highest_revision(&self) -> u64 {
        self.highest_revision
    }

    /// Returns the bucket's definition at the time of the backup.
    pub fn definition(&self) -> &Definition {
        &self.definition
    }

    /// Calls `visit` for the keys of a partition, in order.
    ///
    /// # Errors
    /// Returns a [`BackupFileError`] or the error of `visit`.
    pub fn read_partition<E: From<BackupFileError>>(
        &self,
        partition: Partition,
        mut visit: impl FnMut(BackupEntry) -> Result<(), E>,
    ) -> Result<(), E> {
        let prefix = rows::data(partition, self.id, b"");
        let whole = RowRange::for_bucket(partition, self.id);
        let is_whole = |node: &BackupNode| {
            !self.lost_ranges(node).any(|range| range.intersection(&whole).is_some())
        };
        if !self.has_quorum(partition, |owner| self.nodes.get(&owner).is_some_and(is_whole)) {
            visit(BackupEntry::CorruptPartition(partition))?;
        }
        let watermarks = self.watermarks(partition)?;
        let mut ranges = self.ranges(&prefix);
        let mut heads: Vec<_> =
            ranges.iter_mut().map(|range| range.next().transpose()).try_collect()?;
        while let Some(row) = heads.iter().flatten().map(|(row, _)| row).min().cloned() {
            let mut copies = Vec::new();
            for (head, range) in heads.iter_mut().zip(&mut ranges) {
                if let Some((_, copy)) = head.take_if(|(next, _)| *next == row) {
                    copies.push(copy);
                    *head = range.next().transpose()?;
                }
            }
            let key = row.slice(prefix.len()..);
            let state = self.join(partition, &row, copies, &watermarks);
            let state = match state {
                Some(state) if state.is_unknown() => continue,
                Some(state) if self.is_strong() => self.settle(state)?,
                Some(state) if state.is_tombstone() && state.latest_stamp_ms().is_none() => {
                    continue;
                }
                state => state,
            };
            visit(
                state.map_or(BackupEntry::CorruptKey(key.clone()), |s| BackupEntry::Key(key, s)),
            )?;
        }
        Ok(())
    }

    /// Returns the ranges of records, hints and quarantined keys with a prefix. Records on former
    /// owners are included, because they may not have been handed off yet.
    fn ranges<'a>(&'a self, prefix: &'a Bytes) -> Vec<RangeRows<'a>> {
        let mut ranges: Vec<RangeRows> = Vec::new();
        for (&node, BackupNode { store, metadata, hint_targets }) in &*self.nodes {
            let hints = hint_targets.iter().map(|target| (true, rows::hint(*target, prefix)));
            for (is_hint, start) in [(false, prefix.clone())].into_iter().chain(hints) {
                let space = if is_hint { Keyspace::Hints } else { Keyspace::Data };
                ranges.push(Box::new(crate::stored::scan(store, space, &start).map(move |row| {
                    let (row, value) = row.map_err(self.set.store_error(node))?;
                    let copy = RangeRow { node, is_hint, state: self.decode(&row, &value) };
                    Ok((if is_hint { rows::data_of_hint(&row) } else { row }, copy))
                })));
            }
            let quarantined = metadata
                .quarantined
                .range(prefix.clone()..)
                .take_while(move |row| row.starts_with(prefix));
            let lost = move || RangeRow { node, is_hint: false, state: None };
            ranges.push(Box::new(quarantined.map(move |row| Ok((row.clone(), lost())))));
        }
        ranges
    }

    fn decode(&self, row: &[u8], value: &Bytes) -> Option<CrdtState> {
        let state = StoredRecord::decode(row, value).ok()?.state;
        (state.kind() == self.definition.kind).then_some(state)
    }

    /// Joins the copies of a key. Returns `None` if too few of its owners can be trusted.
    fn join(
        &self,
        partition: Partition,
        row: &Bytes,
        mut copies: Vec<RangeRow>,
        watermarks: &BTreeMap<NodeId, GcWatermark>,
    ) -> Option<CrdtState> {
        let corrupt: BTreeSet<NodeId> = copies
            .iter()
            .filter(|copy| !copy.is_hint && copy.state.is_none())
            .map(|copy| copy.node)
            .collect();
        let is_trusted = |owner: NodeId| {
            let is_intact = |node: &BackupNode| {
                !node.metadata.quarantined.contains(row)
                    && !self.lost_ranges(node).any(|range| range.contains(row))
            };
            !corrupt.contains(&owner) && self.nodes.get(&owner).is_some_and(is_intact)
        };
        if !self.has_quorum(partition, is_trusted) {
            return None;
        }
        let unknown = || CrdtState::unknown(self.definition.kind);
        let mut joined = WatermarkedState::from(unknown());
        // An owner's watermark also applies to the keys for which it has no record.
        for (owner, watermark) in watermarks {
            let mut own = copies.iter_mut().filter(|copy| copy.node == *owner && !copy.is_hint);
            let state = own.find_map(|copy| copy.state.take()).unwrap_or_else(unknown);
            let watermark = if is_trusted(*owner) { watermark.clone() } else { GcWatermark::NONE };
            joined.join(WatermarkedState { state, watermark });
        }
        if !self.is_strong() {
            copies.into_iter().filter_map(|copy| copy.state).for_each(|s| joined.join(s.into()));
        }
        Some(joined.state)
    }

    /// Ends the transactions of a strong key as their anchors have decided. Returns `None` if the
    /// key or the anchor of its intent is corrupt.
    fn settle(&self, state: CrdtState) -> Result<Option<CrdtState>, BackupFileError> {
        let Ok(mut record) = StrongState(state).record() else { return Ok(None) };
        record.may_change_lock |= self.is_renamed && record.token != 0;
        let mut commit = false;
        if let Some(intent) = record.intent() {
            let Some(anchor) = self.anchor_record(&intent.anchor)? else { return Ok(None) };
            commit =
                anchor.transaction_status(intent.id, intent.since) == TransactionStatus::Committed;
        }
        Ok(Some(StrongState::from_record(&record.settled(commit)).0))
    }

    /// Looks up the anchor with this address, which is in this bucket or in a decision bucket.
    fn anchor_record(&self, address: &Bytes) -> Result<Option<RegisterRecord>, BackupFileError> {
        let Ok(KeyAddress { bucket, key }) = KeyAddress::decode(address) else { return Ok(None) };
        if bucket == self.id || mutation::is_on(Mutation::RestoreIgnoresForeignAnchor) {
            return self.strong_record(&key);
        }
        let set = self.set.clone();
        let nodes = self.nodes.clone();
        let definition = Definition::for_decisions(bucket, set.view());
        BackupBucket { set, id: bucket, definition, nodes, ..*self }.strong_record(&key)
    }

    /// Looks up the newest record of a strong key. Returns `None` if it is corrupt.
    fn strong_record(&self, key: &[u8]) -> Result<Option<RegisterRecord>, BackupFileError> {
        let partition = self.set.view().partition(self.id.token(key));
        let row = rows::data(partition, self.id, key);
        let watermarks = self.watermarks(partition)?;
        let mut copies = Vec::new();
        for &node in watermarks.keys() {
            let value = self.nodes[&node].store.read(Keyspace::Data, &row);
            if let Some(value) = value.map_err(self.set.store_error(node))? {
                copies.push(RangeRow { node, is_hint: false, state: self.decode(&row, &value) });
            }
        }
        let state = self.join(partition, &row, copies, &watermarks);
        Ok(state.and_then(|state| StrongState(state).record().ok()))
    }

    /// Returns the GC watermark of each owner of a partition that is in the backup.
    fn watermarks(
        &self,
        partition: Partition,
    ) -> Result<BTreeMap<NodeId, GcWatermark>, BackupFileError> {
        let view = self.set.view();
        let bucket = self.id.on_ring(&self.definition);
        let row = rows::watermark(Shard::new(view, partition, bucket, self.definition.kind));
        let owners = view.bucket_owners(partition, bucket);
        let read = |(id, node): (&NodeId, &BackupNode)| {
            let sealed =
                node.store.read(Keyspace::Meta, &row).map_err(self.set.store_error(*id))?;
            let stored = sealed.and_then(|sealed| rows::read_watermark(&row, &sealed));
            Ok((*id, stored.map_or(GcWatermark::NONE, |(_, watermark)| watermark)))
        };
        self.nodes.iter().filter(|(id, _)| owners.contains(**id)).map(read).collect()
    }

    /// Returns the ranges in which a node may have lost records of this bucket.
    fn lost_ranges<'a>(&self, node: &'a BackupNode) -> impl Iterator<Item = &'a RowRange> {
        let n = self.set.view().replication(self.id.on_ring(&self.definition)).narrower().n;
        let lost = node
            .metadata
            .ranges
            .iter()
            .filter(move |(_, loss)| loss.copies().is_some_and(|copies| n <= copies));
        lost.map(|(range, _)| range)
    }

    /// Returns true if enough owners count, by the rule of [`crate::coverage`].
    fn has_quorum(&self, partition: Partition, counts: impl Fn(NodeId) -> bool) -> bool {
        let is_enough = |owners: &[NodeId]| {
            let missing = owners.iter().filter(|owner| !counts(**owner)).count();
            let limit = if self.is_strong() { owners.len() / 2 + 1 } else { owners.len() };
            owners.is_empty() || missing < limit
        };
        let owners = self.set.view().bucket_owners(partition, self.id.on_ring(&self.definition));
        owners.lists().all(|list| is_enough(list))
    }

    fn is_strong(&self) -> bool {
        self.definition.kind == Kind::Strong
    }
}

/// Returns the owners for which a store has hints, with one seek for each.
fn hint_targets(store: &EngineStore) -> Result<Vec<NodeId>, StoreError> {
    let mut targets = Vec::new();
    let mut after = None;
    while let Some((row, _)) = scan_rows(store, Keyspace::Hints, b"", after.as_deref(), 1)?.pop() {
        let Some(target) = rows::target_of_hint(&row) else { break };
        targets.push(target);
        let Some(next) = target.0.checked_add(1) else { break };
        after = Some(rows::hints_for(NodeId(next)).to_vec());
    }
    Ok(targets)
}
