//! What nodes and clients say to each other.
//!
//! Read in this order: [`messages`] is the table of all messages, [`frame`] the envelope of bytes, [`request`] what may be asked,
//! [`reply`] what may be answered, [`failure`] the numbers of everything that can go wrong, [`strong`] what only strong keys are asked, [`role`] who may ask what, [`limits`] how large
//! anything may be, [`bucket`] what names stand for, [`membership`] changes of the ring, [`explain`] what would
//! happen to a request, [`trace`] what did, [`legs`] how long nodes wait for each other, [`tails`] the long lists, [`times`] how long things took, [`faults`] what shall go
//! wrong on purpose. Nothing here waits or touches a socket.
//!
//! Nodes of neighbouring versions understand each other. A message may get new fields at its end (`parts.rs`); a new kind of
//! message is sent only to those who know it ([`Kind::since`], [`PROTOCOL`]); the numbers of errors, words and kinds keep their
//! meaning for ever. CONTRIBUTING.md says how to change a message.

pub mod access;
pub mod backup;
mod batch;
pub mod bucket;
pub mod collection;
pub mod explain;
pub mod failure;
pub mod faults;
pub mod frame;
pub mod keys;
pub mod legs;
pub mod limits;
pub mod many;
pub mod membership;
pub mod messages;
mod parts;
mod receipt;
pub mod reply;
pub mod request;
pub mod role;
pub mod strong;
pub mod tails;
pub mod times;
pub mod trace;

pub use access::{
    Access, AccessChange, BadGrant, BucketPattern, Certificates, Grant, Granted, Principal,
    Revocation, RevocationId, Right, Serial,
};
pub use backup::{Backup, BackupPage, BackupRow, BackupStatus, BackupStep};
pub use batch::{Batch, Batched};
pub use bucket::BucketId;
pub use collection::{
    Collect, CollectStep, Collected, Remains, RemainsQuery, RowKind, Shard, ShardFloors,
};
pub use explain::{Expected, Explain, Explained, Health, Measured, Replica};
pub use failure::{Effect, ErrorCode, Failure};
pub use faults::{FaultList, FaultListError, FaultsReport, FaultsRequest};
pub use frame::{Frame, FrameError};
pub use keys::{List, Listed, PageError, PageToken, Scan, Scanned, ScannedRow};
pub use legs::{LEGS_NODES_MAX, LegsQuery, LegsReport, NodeLegs};
pub use many::{Ask, Many, ManyReply, One};
pub use membership::{
    Copy, Covered, Covering, MoveReport, MovesQuery, MovesReport, Propose, Proposed, Raft,
    RaftReply,
};
pub use messages::{Kind, Request};
pub use reply::{
    Agreement, BucketChanged, Buckets, Differing, DotParts, Doubt, Fetched, Found, NodeStatus,
    Outcome, PeerStatus, Pong, Promise, Recalled, Receipt, RepairStarted, ReplicaReport,
    Replicated, Reply, Returned, Stored, Unmatched, ViewReply, Welcome,
};
pub use request::{
    Ack, BucketChange, BucketsQuery, Change, Compare, CompareRoots, Dump, Entries, Envelope, Fetch,
    Get, Hello, Lane, Ping, Recall, Repair, RepairQuery, RepairRun, Replicate, Roots, Start,
    StatusQuery, ViewQuery, Write,
};
pub use role::{Role, Roles};
pub use strong::{Part, StrongWrite, Transact};
pub use tails::{Dumped, DumpedRow, PartitionRepair, RepairReport};
pub use times::Times;
pub use trace::{Deed, Step, Trace};

/// Which messages this version understands. Counts up with each release that brings a new kind of message, or a new word in an
/// old one. Both sides say theirs in the handshake.
pub const PROTOCOL: u16 = 5;

/// The protocol's name in the TLS handshake. It changes only when neighbours cannot understand each other any more; a peer that
/// offers no common one is refused there.
pub const ALPN: &[u8] = b"atoll/4";
