//! Backup messages.
//!
//! Backup files store rows in the same encoding, so this format must never change.

use bytes::{Buf as _, BufMut as _, Bytes};
use serde::{Deserialize, Serialize};

use crate::{limits::DUMP_ROWS_MAX, tails::take_bytes};

/// A request for one step of a backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupRequest {
    /// The backup ID, chosen at random. It is the same for all nodes and pages of one backup.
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
    /// The approximate total number of rows, for progress reporting.
    pub total_rows: u64,
    /// True if this is the last page. The node has then discarded its snapshot.
    pub is_last: bool,
    /// The state of the node. A page of rows reports only the corruption that was found in it.
    pub status: BackupStatus,
    /// The encoded [`BackupRow`]s; see [`BackupPage::decode_rows`].
    #[serde(skip)]
    pub rows: Bytes,
}

/// One raw row of a node's store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackupRow {
    /// The number of the keyspace, as assigned by the storage layer.
    pub keyspace: u8,
    /// The storage key, 1 to 65,535 bytes.
    pub key: Bytes,
    /// The stored value.
    pub value: Bytes,
}

impl BackupRow {
    /// The size of the row header that precedes the storage key.
    pub const HEADER_BYTES: usize = 7;
}

impl BackupPage {
    /// Returns this page with the given rows, at most [`DUMP_ROWS_MAX`].
    #[must_use]
    pub fn with_rows(self, rows: &[BackupRow]) -> Self {
        assert!(rows.len() <= DUMP_ROWS_MAX, "a page has at most {DUMP_ROWS_MAX} rows");
        let bytes = |row: &BackupRow| BackupRow::HEADER_BYTES + row.key.len() + row.value.len();
        let mut out = Vec::with_capacity(rows.iter().map(bytes).sum());
        for BackupRow { keyspace, key, value } in rows {
            out.put_u8(*keyspace);
            out.put_u16(u16::try_from(key.len()).expect("a storage key is shorter than 64 KiB"));
            out.put_u32(u32::try_from(value.len()).expect("a frame is below 4 GiB"));
            out.put_slice(key);
            out.put_slice(value);
        }
        BackupPage { rows: out.into(), ..self }
    }

    /// Decodes the rows as slices of the frame, without copying. Returns `None` if the tail is
    /// malformed or has too many rows.
    pub fn decode_rows(&self) -> Option<Vec<BackupRow>> {
        let mut remaining = self.rows.clone();
        let mut rows = Vec::new();
        while !remaining.is_empty() {
            if rows.len() == DUMP_ROWS_MAX || remaining.len() < BackupRow::HEADER_BYTES {
                return None;
            }
            let (keyspace, key_len, value_len) =
                (remaining.get_u8(), remaining.get_u16(), remaining.get_u32());
            if key_len == 0 {
                return None;
            }
            let key = take_bytes(&mut remaining, key_len.into())?;
            rows.push(BackupRow { keyspace, key, value: take_bytes(&mut remaining, value_len)? });
        }
        Some(rows)
    }
}
