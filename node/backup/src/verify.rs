//! Offline verification of a backup.
//!
//! [`BackupSet::open`] verifies the manifest and the view. [`verify`] then checks the checksum of
//! every piece, and opens one node's store at a time to check that all belong to the same cut, that
//! every partition is covered, and that no transaction is partial. It writes nothing.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
};

use atoll_antientropy::Kind;
use atoll_node::{
    is_key_list,
    storage::{Keyspace, Store, StoreError, record::StoredRecord, rows, strong_state::StrongState},
};
use atoll_paxos::RegisterRecord;
use atoll_ring::{Epoch, NodeId, Partition, View};
use atoll_wire::{KeyAddress, bucket::Registry};
use bytes::Bytes;
use itertools::Itertools;

use crate::{
    coverage::{BackupCoverage, CoverageGap},
    file::BackupFileError,
    set::BackupSet,
    stored::StoredMetadata,
};

/// The files to verify.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileSelection {
    /// All files. A missing file or the directory of another node is a problem.
    All,
    /// The files of this node, and those of other nodes that are present.
    Present(NodeId),
    /// Only the files of this node.
    Only(NodeId),
}

/// The records that a verification reads, after it has checked all pieces.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RecordSelection {
    /// All records and hints, whose end-to-end checksums are checked.
    All,
    /// The records that can belong to a transaction. This suffices before a restore, because a node
    /// checks every record that it reads.
    Strong,
}

/// A reason why a backup cannot be trusted.
#[derive(Debug, thiserror::Error)]
pub enum BackupProblem {
    /// A node's file is missing, corrupt or from another backup.
    #[error(transparent)]
    File(#[from] BackupFileError),
    /// The directory of a node is not listed in the manifest.
    #[error("{} is not listed in backup.toml and does not belong to this backup", .0.display())]
    Unlisted(PathBuf),
    /// A node's store has a different view than the manifest.
    #[error("{} belongs to another cut: its view differs from view.json", .0.display())]
    OtherCut(PathBuf),
    /// Some partitions have too few replicas.
    #[error("the backup is incomplete: {0}")]
    Uncovered(CoverageGap),
    /// A transaction is only partly contained.
    #[error(transparent)]
    Partial(PartialTransaction),
}

/// A transaction that is committed at its anchor but is not in the record of another key.
#[derive(Debug, thiserror::Error)]
#[error(
    "transaction {id:032x} in bucket `{bucket}` is partial: it is committed at key `{}`, but the \
     record of key `{}` is older", anchor.escape_ascii(), key.escape_ascii()
)]
pub struct PartialTransaction {
    id: u128,
    /// The bucket of `key`.
    bucket: String,
    anchor: Bytes,
    key: Bytes,
}

/// The result of a verification.
#[derive(Debug, Default)]
pub struct VerifyReport {
    /// The number of rows and key ranges that were already corrupt on their node. A restored node
    /// repairs them from other replicas.
    pub damaged_rows: u64,
    /// The problems found; empty if the backup passed.
    pub problems: Vec<BackupProblem>,
}

/// Verifies a backup. Transactions are checked only if the files of all nodes are read. `progress`
/// receives the amount of work done and the total, in arbitrary units.
pub fn verify(
    set: &BackupSet,
    files: FileSelection,
    records: RecordSelection,
    mut progress: impl FnMut(u64, u64),
) -> VerifyReport {
    let is_selected = |node: &NodeId| match files {
        FileSelection::All => true,
        FileSelection::Present(selected) => *node == selected || set.has_node_dir(*node),
        FileSelection::Only(selected) => *node == selected,
    };
    let nodes = set.nodes().filter(is_selected).collect_vec();
    let bytes_of = |node: &NodeId| set.node(*node).map_or(0, |entry| entry.bytes);
    let mut done = 0;
    let total = 2 * nodes.iter().map(bytes_of).sum::<u64>();
    let mut advance = |bytes: u64| {
        done += bytes;
        progress(done, total);
    };
    let mut problems = Vec::new();
    let mut contents = BackupContents::new(set.view());
    for node in &nodes {
        let dir = set.node_dir(*node);
        let before = problems.len();
        let files = set.files(*node).map_err(|problem| problems.push(problem.into()));
        for piece in files.iter().flatten().flat_map(|file| &file.pieces) {
            match piece.read(set.dir(), *node) {
                // Every further read would wait for its retries too.
                Err(problem) if problem.is_storage_unavailable() => {
                    return VerifyReport { damaged_rows: 0, problems: vec![problem.into()] };
                }
                read => problems.extend(read.err().map(BackupProblem::File)),
            }
            advance(piece.bytes.into());
        }
        if problems.len() > before {
            continue;
        }
        let share = bytes_of(node) / set.view().partitions().all().count() as u64;
        let epoch = set.open_store(*node).and_then(|store| {
            contents.first_pass(&store, records, || advance(share)).map_err(set.store_error(*node))
        });
        match epoch {
            Err(problem) => problems.push(problem.into()),
            Ok(epoch) if epoch == Some(set.view().epoch()) => {}
            Ok(_) => problems.push(BackupProblem::OtherCut(dir)),
        }
    }
    if problems.is_empty() {
        let covered = contents.coverage(set).check(set.view());
        problems.extend(covered.err().map(BackupProblem::Uncovered));
    }
    if problems.is_empty() && nodes.len() == set.nodes().count() && !contents.newest.is_empty() {
        let read = nodes.iter().try_for_each(|node| {
            contents.second_pass(*node, &set.open_store(*node)?).map_err(set.store_error(*node))
        });
        match read {
            Ok(()) => problems.extend(contents.partial().into_iter().map(BackupProblem::Partial)),
            Err(problem) => problems.push(problem.into()),
        }
    }
    if files == FileSelection::All {
        let present = set.dir().list().into_iter().flatten().filter_map(|name| name.parse().ok());
        let unlisted: BTreeSet<NodeId> = present.filter(|node| !nodes.contains(node)).collect();
        problems.extend(unlisted.iter().map(|node| BackupProblem::Unlisted(set.node_dir(*node))));
    }
    VerifyReport { damaged_rows: contents.damaged_rows, problems }
}

/// The buckets and unfinished transactions of a backup.
///
/// The first pass over all stores finds the keys of unfinished transactions, and the second pass
/// finds the newest record of each, which is the one that a restored cluster adopts. Memory use is
/// proportional to the number of unfinished transactions, not to the number of keys.
pub struct BackupContents<'a> {
    view: &'a View,
    registry: Registry,
    damaged_rows: u64,
    /// The newest record of each key of interest, by the name of its row.
    newest: BTreeMap<Bytes, RegisterRecord>,
    /// The highest step of a strong key's tombstone that was collected, by partition.
    collected_steps: BTreeMap<Partition, u64>,
}

impl<'a> BackupContents<'a> {
    /// Creates an empty summary for a backup with this view.
    pub fn new(view: &'a View) -> Self {
        let registry = Registry::new(view.bucket_n());
        let (newest, collected_steps) = Default::default();
        BackupContents { view, registry, damaged_rows: 0, newest, collected_steps }
    }

    /// Records the buckets, the corrupt rows and the unfinished transactions in a node's store, and
    /// calls `on_partition` after each partition. Returns the epoch of the node's view.
    ///
    /// # Errors
    /// The store cannot be read, or its metadata is corrupt.
    pub fn first_pass(
        &mut self,
        store: &dyn Store,
        records: RecordSelection,
        mut on_partition: impl FnMut(),
    ) -> Result<Option<Epoch>, StoreError> {
        let metadata = StoredMetadata::read(store, self.view)?;
        self.registry.join(&metadata.registry);
        self.damaged_rows += (metadata.ranges.len() + metadata.quarantined.len()) as u64;
        for row in crate::stored::scan(store, Keyspace::Meta, rows::WATERMARK) {
            let (row, value) = row?;
            if let Some((shard, watermark)) = rows::read_watermark(&row, &value)
                && let Some(horizon) = watermark.paxos_horizon()
            {
                let step = self.collected_steps.entry(shard.partition).or_default();
                *step = horizon.step.max(*step);
            }
        }
        let buckets = metadata.registry.entries().filter(|(_, entry)| {
            !entry.dropped
                && (records == RecordSelection::All || entry.definition.kind == Kind::Strong)
        });
        let buckets = buckets.map(|(id, _)| id).collect_vec();
        for partition in self.view.partitions().all() {
            for bucket in &buckets {
                let prefix = rows::data(partition, *bucket, b"");
                for row in crate::stored::scan(store, Keyspace::Data, &prefix) {
                    let (row, value) = row?;
                    match StoredRecord::decode(&row, &value) {
                        Ok(record) => self.add_transactions(&row, record),
                        Err(_) => self.damaged_rows += 1,
                    }
                }
            }
            on_partition();
        }
        if records == RecordSelection::All {
            for hint in crate::stored::scan(store, Keyspace::Hints, b"") {
                let (row, value) = hint?;
                self.damaged_rows += u64::from(StoredRecord::decode(&row, &value).is_err());
            }
        }
        Ok(metadata.epoch)
    }

    fn add_transactions(&mut self, row: &Bytes, record: StoredRecord) {
        let Some(record) = strong_record(record) else { return };
        let others = record.committed().iter().flat_map(|committed| &committed.others);
        let named = others.chain(record.intent().map(|intent| &intent.anchor));
        for address in named.flat_map(KeyAddress::decode) {
            self.newest.entry(self.row_of(&address)).or_default();
            self.newest.entry(row.clone()).or_default();
        }
    }

    /// Looks up the keys of the first pass in the store of `node`, and keeps the newer records.
    ///
    /// # Errors
    /// The store cannot be read.
    pub fn second_pass(&mut self, node: NodeId, store: &dyn Store) -> Result<(), StoreError> {
        for (row, newest) in &mut self.newest {
            if let Some((bucket, _)) = rows::bucket_and_key(row)
                && let Some(partition) = rows::partition_of_data(row)
                && let Some(entry) = self.registry.entry(bucket)
                && self
                    .view
                    .bucket_owners(partition, bucket.on_ring(&entry.definition))
                    .contains(node)
                && let Some(value) = store.read(Keyspace::Data, row)?
                && let Some(record) = StoredRecord::decode(row, &value).ok().and_then(strong_record)
                && record.stamp > newest.stamp
            {
                *newest = record;
            }
        }
        Ok(())
    }

    /// Returns the partial transactions, after both passes.
    pub fn partial(&self) -> Vec<PartialTransaction> {
        let mut partial = Vec::new();
        for (row, record) in &self.newest {
            let Some((bucket, key)) = rows::bucket_and_key(row) else { continue };
            let own = KeyAddress { bucket, key };
            let record_of = |address: &KeyAddress| self.newest.get(&self.row_of(address));
            // A dropped bucket needs no part of a transaction.
            let mut report = |id, anchor: &KeyAddress, other: &KeyAddress| {
                if let Some(entry) = self.registry.entry(other.bucket).filter(|it| !it.dropped) {
                    let bucket = entry.definition.name.to_string();
                    let anchor = anchor.key.clone();
                    let key = other.key.clone();
                    partial.push(PartialTransaction { id, bucket, anchor, key });
                }
            };
            for committed in record.committed() {
                for key in committed.others.iter().flat_map(KeyAddress::decode) {
                    // A key may have finished the transaction and then been collected.
                    let collected_step = rows::partition_of_data(&self.row_of(&key))
                        .and_then(|partition| self.collected_steps.get(&partition));
                    let may_be_collected = |other: &RegisterRecord| {
                        other.revision == 0 && collected_step > Some(&committed.revision())
                    };
                    if record_of(&key)
                        .is_some_and(|other| other.lacks(committed) && !may_be_collected(other))
                    {
                        report(committed.id, &own, &key);
                    }
                }
            }
            // A retry under another view can add a key list that the commit record does not name.
            if let Some(intent) = record.intent().filter(|_| !is_key_list(&own.key))
                && let Ok(anchor) = KeyAddress::decode(&intent.anchor)
                && record_of(&anchor).is_some_and(|anchor| anchor.has_completed(intent.id))
            {
                report(intent.id, &anchor, &own);
            }
        }
        partial
    }

    fn coverage(&self, set: &BackupSet) -> BackupCoverage {
        let live = self.registry.in_use(self.view);
        let buckets = live.map(|(id, entry)| {
            (
                self.view.class_of(id.on_ring(&entry.definition)),
                entry.definition.kind == Kind::Strong,
            )
        });
        let incomplete = |node| (node, set.incomplete_partitions(node));
        BackupCoverage { nodes: set.nodes().map(incomplete).collect(), buckets: buckets.collect() }
    }

    fn row_of(&self, KeyAddress { bucket, key }: &KeyAddress) -> Bytes {
        rows::data(self.view.partition(bucket.token(key)), *bucket, key)
    }
}

/// Returns the Paxos record in a stored record, if it is that of a strong key.
fn strong_record(StoredRecord { state, .. }: StoredRecord) -> Option<RegisterRecord> {
    state.paxos_record()?;
    StrongState(state).record().ok()
}
