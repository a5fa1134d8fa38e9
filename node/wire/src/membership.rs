//! Messages for ring changes: proposals, Raft traffic and partition transfers.
//!
//! Views and membership log entries use the encoding of [`atoll_ring`]. Raft messages are defined
//! by the Raft library and are opaque here.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::{
    limits::COMPARE_TAIL_BYTES_MAX,
    list::{self, Reader, Writer},
};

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

/// A request or a response of the bootstrap protocol, which `node/src/membership/bootstrap.rs`
/// defines.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InquiryMessage {
    /// Tail: the inquiry or the response in postcard.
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
    /// The rows to send.
    pub rows: CopyRows,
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
}

/// The rows that a [`CopyRequest`] selects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CopyRows {
    /// Every readable record, in key order. Lost and corrupt records are not reported.
    AllRecords,
    /// The rows from the first to the last of these tokens, in token order.
    Tokens(u64, u64),
    /// The quarantined keys, in key order.
    Quarantined,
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
        MovesReport { moves: list::encode(moves, Writer::part), ..self }
    }

    /// Decodes the moves. Returns `None` if they are malformed or not in strictly ascending
    /// partition order.
    pub fn decode_moves(&self) -> Option<Vec<MoveReport>> {
        let precedes = |a: &MoveReport, b: &MoveReport| a.partition < b.partition;
        list::decode_sorted(&self.moves, list::PARTITIONS_MAX, Reader::part, precedes)
    }
}

impl CoverageRequest {
    /// Creates a request from storage keys and the digests of their values. Each key must be
    /// shorter than 65,536 bytes.
    pub fn new<'a>(partition: u16, rows: impl IntoIterator<Item = (&'a [u8], [u8; 16])>) -> Self {
        let rows = list::encode(rows, |out, (row, digest)| {
            let length = u16::try_from(row.len()).expect("a storage key is shorter than 64 KiB");
            out.raw(&length.to_be_bytes()).raw(row).raw(&digest)
        });
        CoverageRequest { partition, rows }
    }

    /// Decodes the storage keys, as slices of the frame, and their digests. Returns `None` if the
    /// tail is malformed.
    pub fn decode_rows(&self) -> Option<Vec<(Bytes, [u8; 16])>> {
        // A row takes at least 18 bytes.
        list::decode(&self.rows, COMPARE_TAIL_BYTES_MAX / 18, |item| {
            let length = u16::from_be_bytes(item.array()?);
            Some((item.raw(length.into())?, item.array()?))
        })
    }
}
