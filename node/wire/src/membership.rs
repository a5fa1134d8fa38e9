//! Messages for ring changes: proposals, Raft traffic and partition transfers.
//!
//! Views and membership log entries use the encoding of [`atoll_ring`]. Raft messages are defined
//! by the Raft library and are opaque here.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::parts;

/// Proposes a ring change. A node that is not the Raft leader replies with the leader's ID.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProposeRequest {
    /// Tail: the [`atoll_ring::MembershipCommand`] in postcard.
    #[serde(skip)]
    pub command: Bytes,
}

/// Confirms that the change is committed and applied to this node's view.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProposeReply {
    /// The epoch that the change created.
    pub epoch: u64,
}

/// Queries the progress of the partition moves in which the node participates.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MovesQuery {}

/// The progress of a node's partition moves and the status of its membership log.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MovesReport {
    /// The leader of the membership log, as far as the node knows.
    pub leader: Option<u32>,
    /// The number of voters that the node can reach, including itself. A leader counts its
    /// followers.
    pub voters_reachable: u8,
    /// The reason why the ring cannot be changed now; empty if it can.
    pub frozen: String,
    /// On the leader: the reason why a pending change of the voter set failed, and when it is
    /// retried. Empty if none is pending.
    pub voters_wait: String,
    /// The number of orphaned rows: rows of partitions that the node no longer owns and has not yet
    /// handed off.
    pub orphans: u64,
    /// The number of hints that the node holds for other nodes.
    pub hints: u64,
    /// The encoded [`MoveReport`]s; see [`MovesReport::decode_moves`].
    #[serde(skip)]
    pub moves: Bytes,
}

/// The progress of one partition move on a participating node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MoveReport {
    /// The partition.
    pub partition: u16,
    /// The epoch in which the partition entered joint ownership.
    pub session: u64,
    /// True if the node is the joining owner, false if it is the source.
    pub is_joining: bool,
    /// The number of keys copied so far, and the estimated total.
    pub keys: (u64, u64),
    /// Bytes copied so far.
    pub bytes: u64,
    /// True if all copied data is on stable storage on this node.
    pub done: bool,
    /// The node that is blocking the move, if any.
    pub waits_for: Option<u32>,
}

/// A message between voters of the membership log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RaftRequest {
    /// Tail: the message.
    #[serde(skip)]
    pub message: Bytes,
}

/// The reply to a [`RaftRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RaftReply {
    /// Tail: the message.
    #[serde(skip)]
    pub message: Bytes,
}

/// A joining owner's request for a page of a leaving owner's rows. The receiver rejects it unless
/// its own view contains the same move, so a reply proves that the receiver has fenced off earlier
/// epochs. The reply is a [`crate::DumpReply`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopyRequest {
    /// The partition.
    pub partition: u16,
    /// The epoch in which the partition entered joint ownership, or
    /// [`CopyRequest::REBUILD_SESSION`].
    pub session: u64,
    /// The first and last token of the range, whose rows are sent in token order.
    /// [`CopyRequest::ALL_RECORDS`] and [`CopyRequest::QUARANTINED`] select rows in key order.
    pub tokens: (u64, u64),
    /// The maximum size of the page's rows in bytes. If the first row is larger, the page is empty
    /// and not the last, unless this is at least [`CopyRequest::PAGE_BYTES_MAX`].
    pub bytes_max: u32,
    /// The data row after which to resume; empty for the first page.
    pub after: Bytes,
}

impl CopyRequest {
    /// The size in bytes of the largest page, which only a single row can exceed.
    pub const PAGE_BYTES_MAX: u32 = 1 << 20;
    /// The session of an owner that refills a partition after data loss, outside any move.
    pub const REBUILD_SESSION: u64 = u64::MAX;
    /// Selects every readable record. Lost and corrupt records are not reported.
    pub const ALL_RECORDS: (u64, u64) = (0, u64::MAX);
    /// Selects only the quarantined keys, as does every inverted range.
    pub const QUARANTINED: (u64, u64) = (u64::MAX, 0);
}

/// Sent by a former owner of a partition to check which of these rows a current owner has durably
/// stored with identical content.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CoverageRequest {
    /// The partition.
    pub partition: u16,
    /// Tail: per row its length (two bytes, big endian), the row, and the 16 bytes of its digest.
    #[serde(skip)]
    pub rows: Bytes,
}

/// The reply to a [`CoverageRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CoverageReply {
    /// Tail: one byte per requested row; 1 if the receiver has the same content on stable storage.
    #[serde(skip)]
    pub flags: Bytes,
}

impl MovesReport {
    /// Returns this report with the given moves encoded in its tail.
    pub fn with_moves(self, moves: &[MoveReport]) -> Self {
        let mut out = Vec::new();
        for report in moves {
            out = parts::write(report, out).expect("serializing to memory cannot fail");
        }
        MovesReport { moves: out.into(), ..self }
    }

    /// Decodes the moves. Returns `None` if they are malformed or not in strictly ascending
    /// partition order.
    pub fn decode_moves(&self) -> Option<Vec<MoveReport>> {
        let mut remaining = self.moves.clone();
        let mut moves: Vec<MoveReport> = Vec::new();
        while !remaining.is_empty() {
            let next: MoveReport = parts::take(&mut remaining)?;
            if moves.last().is_some_and(|last| last.partition >= next.partition) {
                return None;
            }
            moves.push(next);
        }
        Some(moves)
    }
}

impl CoverageRequest {
    /// Creates a request from storage keys and the digests of their values. Each key must be
    /// shorter than 65,536 bytes.
    pub fn new<'a>(partition: u16, rows: impl IntoIterator<Item = (&'a [u8], [u8; 16])>) -> Self {
        let mut out = Vec::new();
        for (row, digest) in rows {
            let length = u16::try_from(row.len()).expect("a storage key is shorter than 64 KiB");
            out.extend_from_slice(&length.to_be_bytes());
            out.extend_from_slice(row);
            out.extend_from_slice(&digest);
        }
        CoverageRequest { partition, rows: out.into() }
    }

    /// Decodes the storage keys, as slices of the frame, and their digests. Returns `None` if the
    /// tail is malformed.
    pub fn decode_rows(&self) -> Option<Vec<(Bytes, [u8; 16])>> {
        let mut remaining = self.rows.clone();
        let mut rows = Vec::new();
        while !remaining.is_empty() {
            let length = usize::from(u16::from_be_bytes(*remaining.first_chunk()?));
            if remaining.len() < 2 + length + 16 {
                return None;
            }
            drop(remaining.split_to(2));
            let row = remaining.split_to(length);
            let digest = remaining.split_to(16);
            rows.push((row, *digest.first_chunk().expect("sixteen bytes")));
        }
        Some(rows)
    }
}
