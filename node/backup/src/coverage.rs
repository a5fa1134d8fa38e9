//! Determines which nodes a backup must include.
//!
//! A decided record of a strong key is stored on a majority of the key's owners, so a backup
//! contains it if the owners that are missing from the backup do not form a majority. An owner that
//! may have lost records counts as missing. For other buckets, one owner per partition is enough.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use atoll_node::mutation::{self, Mutation};
use atoll_ring::{NodeId, Partition, Replication, RingBucket, View};
use atoll_wire::BackupStatus;
use itertools::Itertools;

/// The nodes and buckets of a backup.
#[derive(Clone, Debug, Default)]
pub struct BackupCoverage {
    /// The included nodes, each with the partitions in which it may have lost strong records.
    pub nodes: BTreeMap<NodeId, BTreeSet<Partition>>,
    /// The distinct combinations of class and "is strong" among the buckets.
    pub buckets: BTreeSet<(RingBucket, bool)>,
}

/// Partitions for which a backup has too few replicas.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CoverageGap {
    /// The N of the affected buckets.
    pub n: u8,
    /// The datacenters to which the affected buckets are pinned, separated by commas, or empty.
    pub datacenters: String,
    /// True if the affected buckets are strong.
    pub is_strong: bool,
    /// The affected partitions.
    pub partitions: BTreeSet<Partition>,
    /// Their owners that are not in the backup.
    pub absent: BTreeSet<NodeId>,
    /// Their owners that are in the backup but may have lost records.
    pub incomplete: BTreeSet<NodeId>,
}

impl BackupCoverage {
    /// Adds a node to the backup, or merges a further status into its entry.
    pub fn add(&mut self, node: NodeId, status: &BackupStatus) {
        self.nodes.entry(node).or_default().extend(status.incomplete_partitions().map(Partition));
        self.buckets.extend(&status.buckets);
    }

    /// Checks that every partition of every bucket has enough replicas in the backup.
    ///
    /// # Errors
    /// Returns the uncovered partitions of the buckets with the smallest affected N.
    pub fn check(&self, view: &View) -> Result<(), CoverageGap> {
        if mutation::is_on(Mutation::BackupIgnoresCoverage) {
            return Ok(());
        }
        for (bucket, is_strong) in self.buckets.iter().copied() {
            let replication = view.replication(bucket).narrower();
            let Replication { n, datacenters } = replication;
            // A decision bucket has the highest N, so that it follows the ring's.
            let n = n.min(view.max_replicas_in(datacenters));
            let datacenters = if replication.is_pinned() {
                view.datacenter_names(datacenters)
            } else {
                String::new()
            };
            let mut uncovered = CoverageGap { n, datacenters, is_strong, ..CoverageGap::default() };
            for partition in view.partitions().all() {
                for owners in view.bucket_owners(partition, bucket).lists() {
                    self.check_owners(partition, owners, &mut uncovered);
                }
            }
            if !uncovered.partitions.is_empty() {
                return Err(uncovered);
            }
        }
        Ok(())
    }

    fn check_owners(&self, partition: Partition, owners: &[NodeId], uncovered: &mut CoverageGap) {
        let is_missing = |owner: &&NodeId| {
            let incomplete = self.nodes.get(*owner);
            incomplete.is_none_or(|set| uncovered.is_strong && set.contains(&partition))
        };
        let missing = owners.iter().filter(is_missing).copied().collect_vec();
        let limit = if uncovered.is_strong { owners.len() / 2 + 1 } else { owners.len() };
        // A bucket that is pinned to a datacenter that is being added has no owners and no data.
        if !owners.is_empty() && missing.len() >= limit {
            uncovered.partitions.insert(partition);
            for owner in missing {
                if self.nodes.contains_key(&owner) {
                    uncovered.incomplete.insert(owner)
                } else {
                    uncovered.absent.insert(owner)
                };
            }
        }
    }
}

impl fmt::Display for CoverageGap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let count = self.partitions.len();
        let n = self.n;
        let (kind, lack) = if self.is_strong {
            ("strong buckets", "lack a majority of their owners")
        } else {
            ("buckets", "lack all of their owners")
        };
        write!(f, "{count} partitions of {kind} with n={n} ")?;
        if !self.datacenters.is_empty() {
            write!(f, "in {} ", self.datacenters)?;
        }
        f.write_str(lack)?;
        let causes = [("not included", &self.absent), ("recovering or corrupt", &self.incomplete)];
        for (cause, nodes) in causes.into_iter().filter(|(_, nodes)| !nodes.is_empty()) {
            let names = nodes.iter().join(", ");
            write!(f, "; {cause}: {names}")?;
        }
        Ok(())
    }
}

impl std::error::Error for CoverageGap {}
