//! Backup messages.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// A request for one step of a backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupRequest {
    /// The backup ID, chosen at random. It is the same for all nodes and steps of one backup.
    pub backup: u128,
    /// The step to perform.
    pub step: BackupStep,
}

/// The steps of a backup, in order. Every step may be repeated.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum BackupStep {
    /// Checks that the node can be backed up, and returns its [`BackupStatus`].
    Prepare,
    /// Pauses the node's commits and takes a snapshot, which replaces that of an earlier attempt.
    Pause {
        /// The number of the attempt, which increases within one backup.
        attempt: u32,
        /// The time after which the node resumes by itself, in milliseconds.
        limit_ms: u32,
    },
    /// Resumes commits and returns the node's [`BackupStatus`]. Fails if the node has applied a
    /// commit since it took the snapshot.
    Resume {
        /// The attempt that paused the node.
        attempt: u32,
    },
    /// Returns the names and lengths of the snapshot's files in [`BackupPage::data`].
    List,
    /// Verifies a range of a file and returns its [`BackupPage::checksum`].
    Check {
        /// The range.
        extent: BackupExtent,
        /// The checksum of the client's copy. If the node has computed the same checksum for the
        /// range before, it does not read it again.
        expected: Option<[u8; 16]>,
    },
    /// Returns a range of a file in [`BackupPage::data`].
    Read(BackupExtent),
    /// Prevents the node from discarding the snapshot as idle.
    KeepAlive,
    /// Resumes commits and discards the snapshot.
    Cancel,
    /// Records that the backup is complete, for the metric of its age.
    Completed,
}

/// A range of one file of a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupExtent {
    /// The position of the file in the reply to [`BackupStep::List`], from 0.
    pub file: u32,
    /// The position in the file, in bytes.
    pub offset: u64,
    /// The length, at most [`BackupExtent::BYTES_MAX`].
    pub bytes: u32,
}

impl BackupExtent {
    /// The maximum length of a range.
    pub const BYTES_MAX: u32 = 8 << 20;
}

/// The state of a node, from which the client determines whether a backup is complete.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupStatus {
    /// The epoch of the node's view; 0 after the snapshot is confirmed.
    pub epoch: u64,
    /// The distinct combinations of class and "is strong" among the node's buckets.
    pub buckets: Vec<(atoll_ring::RingBucket, bool)>,
    /// The partitions in which the node may lack strong records that it once acknowledged, as a
    /// bitmap: partition `p` is bit `p % 8` of byte `p / 8`.
    pub incomplete: Vec<u8>,
}

impl BackupStatus {
    /// Adds a partition to [`BackupStatus::incomplete`].
    pub fn mark_incomplete(&mut self, partition: u16) {
        let byte = usize::from(partition / 8);
        self.incomplete.resize(self.incomplete.len().max(byte + 1), 0);
        self.incomplete[byte] |= 1 << (partition % 8);
    }

    /// Returns the partitions in [`BackupStatus::incomplete`], in ascending order.
    pub fn incomplete_partitions(&self) -> impl Iterator<Item = u16> {
        (0..=u16::MAX).take(self.incomplete.len() * 8).filter(|partition| {
            self.incomplete[usize::from(partition / 8)] & (1 << (partition % 8)) != 0
        })
    }
}

/// The reply to any step of a backup.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupPage {
    /// The state of the node. The reply to [`BackupStep::List`] reports only the partitions in
    /// which the snapshot has corrupt strong keys.
    pub status: BackupStatus,
    /// The first 16 bytes of the BLAKE3 hash of the range in [`BackupStep::Check`].
    pub checksum: [u8; 16],
    /// True if the node has returned the checksum without reading the range.
    pub is_cached: bool,
    /// In the reply to [`BackupStep::List`], the node's
    /// [minimum protocol version](crate::bucket::Registry::min_protocol).
    pub min_protocol: u16,
    /// The list of files, or a range of one.
    #[serde(skip)]
    pub data: Bytes,
}
