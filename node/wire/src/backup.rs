//! Messages with which a client backs up a running node.
//!
//! The client takes all nodes through the steps of [`BackupStep`]; `atoll_node::backup::cut`
//! explains why the result is consistent.
//!
//! ```text
//!  a page, per row
//!  +-------+------------+--------------+-----------+-----------+
//!  | space | row length | value length | row       | value     |
//!  | u8    | u16        | u32          | raw bytes | raw bytes |      big endian
//!  +-------+------------+--------------+-----------+-----------+
//! ```
//!
//! These bytes are also what a file of a backup holds, so they never change their meaning.

use bytes::{Buf as _, BufMut as _, Bytes};
use serde::{Deserialize, Serialize};

use crate::{limits::DUMP_ROWS_MAX, tails::cut};

/// A request for one step of a backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backup {
    /// The same for all nodes and pages of one backup; drawn at random.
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
    /// Returns a page of the snapshot. Pages are numbered from 1 and must be read in order.
    Page(u32),
    /// Resumes commits and discards the snapshot.
    Cancel,
}

/// The state of a node, from which the client determines whether a backup is complete.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupStatus {
    /// The epoch of the node's view; 0 in a page of rows.
    pub epoch: u64,
    /// The distinct combinations of N and "is strong" among the node's buckets.
    pub buckets: Vec<(u8, bool)>,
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

/// The reply to any step of a backup. Only the reply to [`BackupStep::Page`] has rows.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupPage {
    /// About how many rows there are in all, for whoever shows how far it is.
    pub rows_in_all: u64,
    /// There is no page behind this one, and the node has forgotten the backup.
    pub ends: bool,
    /// The state of the node. A page of rows reports only the damage that was found in it.
    pub status: BackupStatus,
    /// Tail: [`BackupRow`]s; see [`BackupPage::read`].
    #[serde(skip)]
    pub rows: Bytes,
}

/// One row of a node's store, as it is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackupRow {
    /// In which of the ordered maps it lies; the storage numbers them.
    pub space: u8,
    /// Its name, 1 to 65,535 bytes.
    pub row: Bytes,
    /// What it holds.
    pub value: Bytes,
}

impl BackupRow {
    /// Bytes before the name.
    pub const HEAD_BYTES: usize = 7;
}

impl BackupPage {
    /// The same page with these rows, at most [`DUMP_ROWS_MAX`].
    #[must_use]
    pub fn with(self, rows: &[BackupRow]) -> Self {
        assert!(rows.len() <= DUMP_ROWS_MAX, "a page of at most {DUMP_ROWS_MAX} rows");
        let bytes = |row: &BackupRow| BackupRow::HEAD_BYTES + row.row.len() + row.value.len();
        let mut out = Vec::with_capacity(rows.iter().map(bytes).sum());
        for BackupRow { space, row, value } in rows {
            out.put_u8(*space);
            out.put_u16(u16::try_from(row.len()).expect("the name of a row is below 64 KiB"));
            out.put_u32(u32::try_from(value.len()).expect("a frame is below 4 GiB"));
            out.put_slice(row);
            out.put_slice(value);
        }
        BackupPage { rows: out.into(), ..self }
    }

    /// The rows; `None` if the bytes are no page, or have more rows than a page may have. All bytes are slices of the
    /// frame.
    pub fn read(&self) -> Option<Vec<BackupRow>> {
        let mut left = self.rows.clone();
        let mut rows = Vec::new();
        while !left.is_empty() {
            if rows.len() == DUMP_ROWS_MAX || left.len() < BackupRow::HEAD_BYTES {
                return None;
            }
            let (space, row, value) = (left.get_u8(), left.get_u16(), left.get_u32());
            if row == 0 {
                return None;
            }
            let row = cut(&mut left, row.into())?;
            rows.push(BackupRow { space, row, value: cut(&mut left, value)? });
        }
        Some(rows)
    }
}
