//! Offline verification of a backup.
//!
//! [`BackupSet::open`] verifies the manifest and the view. [`verify`] then reads the nodes' files
//! and checks every checksum, that all files belong to the same cut, that every partition is
//! covered, and that no transaction is partial. It writes nothing.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::PathBuf,
};

use atoll_antientropy::Kind;
use atoll_paxos::{RegisterRecord, Stamped as _};
use atoll_ring::{NodeId, Partition, Token, View};
use atoll_wire::{BucketId, bucket::RegistryEntry};
use bytes::Bytes;

use super::{
    coverage::{BackupCoverage, CoverageGap},
    file::{BackupFileError, decode_view},
    set::{BackupSet, VerifiedRow},
};
use crate::{
    replica::strong::StrongState,
    storage::{Keyspace, meta, rows},
};

/// The files to verify.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileSelection {
    /// All files. A missing file or an additional `.rows` file is a problem.
    All,
    /// The file of this node, and the files of other nodes that are present.
    Present(NodeId),
    /// Only the file of this node.
    Only(NodeId),
}

/// A reason why a backup cannot be trusted.
#[derive(Debug, thiserror::Error)]
pub enum BackupProblem {
    /// A node's file is missing, corrupt or from another backup.
    #[error(transparent)]
    File(#[from] BackupFileError),
    /// A file of rows is not listed in the manifest.
    #[error("{} is not listed in backup.toml and does not belong to this backup", .0.display())]
    Unlisted(PathBuf),
    /// A node's file has a different view than the manifest.
    #[error("{} belongs to another cut: its view differs from view.json", .0.display())]
    OtherCut(PathBuf),
    /// Some partitions have too few replicas.
    #[error("the backup is incomplete: {0}")]
    Uncovered(CoverageGap),
    /// A transaction is only partly contained.
    #[error(transparent)]
    Partial(PartialTransaction),
}

/// A transaction that is committed at its first key but is not in the record of another key.
#[derive(Debug, thiserror::Error)]
#[error(
    "transaction {id:032x} in bucket `{bucket}` is partial: it is committed at key `{}`, but the \
     record of key `{}` is older", anchor.escape_ascii(), key.escape_ascii()
)]
pub struct PartialTransaction {
    id: u128,
    bucket: String,
    anchor: Bytes,
    key: Bytes,
}

/// The result of a verification.
#[derive(Debug, Default)]
pub struct VerifyReport {
    /// The number of rows that were read.
    pub rows: u64,
    /// The number of rows and key ranges that were already corrupt on their node. A restored node
    /// repairs them from other replicas.
    pub damaged_rows: u64,
    /// The problems found; empty if the backup passed.
    pub problems: Vec<BackupProblem>,
}

/// Verifies a backup. Transactions are checked only if the files of all nodes are read, which may
/// take a second pass. `progress` receives the number of rows read and the expected total.
pub fn verify(
    set: &BackupSet,
    files: FileSelection,
    mut progress: impl FnMut(u64, u64),
) -> VerifyReport {
    let is_selected = |node: &NodeId| match files {
        FileSelection::All => true,
        FileSelection::Present(selected) => *node == selected || set.file(*node).exists(),
        FileSelection::Only(selected) => *node == selected,
    };
    let nodes: Vec<NodeId> = set.nodes().filter(is_selected).collect();
    let total: u64 = nodes.iter().filter_map(|node| set.node(*node)).map(|node| node.rows).sum();
    let (mut report, mut contents) = (VerifyReport::default(), BackupContents::new(set.view()));
    for node in &nodes {
        let mut epoch = None;
        let read = set.read(*node, |page| {
            for row in &page {
                if row.space == Keyspace::Meta && row.name == rows::VIEW {
                    epoch = decode_view(&row.value).map(|view| view.epoch());
                }
                report.damaged_rows += u64::from(match row.space {
                    Keyspace::Meta => row.name.starts_with(rows::RANGE),
                    _ => row.record.is_none(),
                });
                contents.first_pass(row);
            }
            report.rows += page.len() as u64;
            progress(report.rows, total);
            Ok(())
        });
        match read {
            Err(problem) => report.problems.push(problem),
            Ok(_) if epoch == Some(set.view().epoch()) => {}
            Ok(_) => report.problems.push(BackupProblem::OtherCut(set.file(*node))),
        }
    }
    if report.problems.is_empty() {
        report
            .problems
            .extend(contents.coverage(set).check(set.view()).err().map(BackupProblem::Uncovered));
    }
    let is_complete = report.problems.is_empty() && nodes.len() == set.nodes().count();
    if is_complete && !contents.newest.is_empty() {
        let mut done = total;
        let read = nodes.iter().try_for_each(|node| {
            let on_page = |page: Vec<VerifiedRow>| {
                page.iter().for_each(|row| contents.second_pass(*node, row));
                done += page.len() as u64;
                progress(done, 2 * total);
                Ok(())
            };
            set.read(*node, on_page).map(drop)
        });
        match read {
            Ok(()) => {
                report.problems.extend(contents.partial().into_iter().map(BackupProblem::Partial))
            }
            Err(problem) => report.problems.push(problem),
        }
    }
    if files == FileSelection::All {
        let entries = fs::read_dir(set.dir()).into_iter().flatten().flatten();
        let paths: BTreeSet<PathBuf> = entries.map(|entry| entry.path()).collect();
        let is_unlisted = |path: &PathBuf| {
            path.extension().is_some_and(|extension| extension == "rows")
                && nodes.iter().all(|node| set.file(*node) != *path)
        };
        report.problems.extend(paths.into_iter().filter(is_unlisted).map(BackupProblem::Unlisted));
    }
    report
}

/// The buckets and unfinished transactions of a backup.
///
/// The first pass over all rows finds the keys of unfinished transactions, and the second pass
/// finds the newest record of each, which is the one that a restored cluster adopts. Memory use is
/// proportional to the number of unfinished transactions, not to the number of keys.
pub struct BackupContents<'a> {
    view: &'a View,
    buckets: BTreeMap<BucketId, RegistryEntry>,
    dropped: BTreeSet<BucketId>,
    /// The newest record of each key of interest, by the name of its row.
    newest: BTreeMap<Bytes, RegisterRecord>,
}

impl<'a> BackupContents<'a> {
    /// Creates an empty summary for a backup with this view.
    pub fn new(view: &'a View) -> Self {
        let (buckets, dropped, newest) = Default::default();
        BackupContents { view, buckets, dropped, newest }
    }

    /// Records the bucket or the unfinished transactions in a row.
    pub fn first_pass(&mut self, row: &VerifiedRow) {
        if row.space == Keyspace::Meta {
            let id = BucketId(row.name.last_chunk().copied().unwrap_or_default());
            if row.name.starts_with(rows::RETIRED) {
                self.dropped.insert(id);
            } else if row.name.starts_with(rows::BUCKET)
                && let Ok(value) = meta::open(&row.name, &row.value)
                && let Ok(entry) = RegistryEntry::decode(&value)
            {
                self.dropped.extend(entry.dropped.then_some(id));
                self.buckets.insert(id, entry);
            }
        }
        let Some(Ok(record)) = strong_state(row).map(|state| state.record()) else { return };
        let Some((bucket, row_key)) = rows::bucket_and_key(&row.name) else { return };
        let others = record.committed().iter().flat_map(|committed| &committed.others);
        for key in others.chain(record.intent().map(|intent| &intent.anchor)) {
            self.newest.entry(self.row_of(bucket, key)).or_default();
            self.newest.entry(self.row_of(bucket, &row_key)).or_default();
        }
    }

    /// Keeps a row of `node` if it is the newest record of a key found in the first pass.
    pub fn second_pass(&mut self, node: NodeId, row: &VerifiedRow) {
        if self.newest.contains_key(&row.name)
            && let Some(state) = strong_state(row)
            && let Some((bucket, _)) = rows::bucket_and_key(&row.name)
            && let Some(partition) = rows::partition_of_data(&row.name)
            && let Some(entry) = self.buckets.get(&bucket)
            && self.view.owners(partition).first(entry.definition.n).contains(node)
            && let Some(newest) = self.newest.get_mut(&row.name)
            && state.stamp() > newest.stamp
            && let Ok(record) = state.record()
        {
            *newest = record;
        }
    }

    /// Returns the partial transactions, after both passes.
    pub fn partial(&self) -> Vec<PartialTransaction> {
        let mut partial = Vec::new();
        for (row, record) in &self.newest {
            let Some((bucket, row_key)) = rows::bucket_and_key(row) else { continue };
            let entry = self.buckets.get(&bucket).filter(|_| !self.dropped.contains(&bucket));
            let Some(entry) = entry else { continue };
            let record_of = |key: &Bytes| self.newest.get(&self.row_of(bucket, key));
            let mut report = |id, anchor: &Bytes, key: &Bytes| {
                let bucket = entry.definition.name.as_str().to_owned();
                let (anchor, key) = (anchor.clone(), key.clone());
                partial.push(PartialTransaction { id, bucket, anchor, key });
            };
            for committed in record.committed() {
                for key in &committed.others {
                    if record_of(key).is_some_and(|other| other.lacks(committed)) {
                        report(committed.id, &row_key, key);
                    }
                }
            }
            if let Some(intent) = record.intent()
                && record_of(&intent.anchor).is_some_and(|anchor| anchor.has_completed(intent.id))
            {
                report(intent.id, &intent.anchor, &row_key);
            }
        }
        partial
    }

    fn coverage(&self, set: &BackupSet) -> BackupCoverage {
        let live = self.buckets.iter().filter(|(id, _)| !self.dropped.contains(*id));
        let buckets =
            live.map(|(_, entry)| (entry.definition.n, entry.definition.kind == Kind::Strong));
        let incomplete = |node| {
            let partitions = set.node(node).into_iter().flat_map(|node| &node.incomplete);
            (node, partitions.copied().map(Partition).collect())
        };
        BackupCoverage {
            nodes: set.nodes().map(incomplete).collect(),
            buckets: buckets.chain([(self.view.bucket_n(), false)]).collect(),
        }
    }

    fn row_of(&self, bucket: BucketId, key: &[u8]) -> Bytes {
        let token = Token::for_key(&bucket.0, key);
        rows::data(self.view.partition(token), bucket, key)
    }
}

/// Returns the state in a row if it is the record of a strong key.
fn strong_state(row: &VerifiedRow) -> Option<StrongState> {
    let state = &row.record.as_ref().filter(|_| row.space == Keyspace::Data)?.state;
    state.paxos_record().is_some().then(|| StrongState(state.clone()))
}
