//! Wire protocol: the messages that nodes and clients exchange. This crate performs no I/O.
//!
//! Suggested reading order:
//! - [`messages`]: the table of all messages
//! - [`frame`]: the framing format
//! - [`request`], [`reply`]: request and reply bodies
//! - [`failure`]: error codes
//! - [`strong`]: requests that apply only to strong keys
//! - [`role`]: which role may send which request
//! - [`limits`]: size limits
//! - [`bucket`]: bucket definitions and their registry
//! - [`row_key`], [`range`], [`row_batch`]: the rows of sorted buckets
//! - [`find`]: queries of secondary indexes
//! - [`feature`]: features that every member must support
//! - [`membership`]: ring changes
//! - [`changes`]: polls of a change log, for reads with a staleness bound
//! - [`explain`], [`trace`]: the plan of a request and the trace of its execution
//! - [`hop_latencies`], [`histogram`]: latency measurements
//! - [`traffic`]: the requests to a bucket and the staleness of its reads
//! - [`activity`]: the recent requests and the largest keys of a node
//! - [`tails`]: repair reports and pages of raw states
//! - [`faults`]: fault injection
//!
//! Adjacent versions are compatible. A message may gain fields at its end (`parts.rs`). A new
//! message kind is sent only to peers that support it ([`MessageKind::since`], [`PROTOCOL`]). The
//! numbers of error codes, enum variants and message kinds never change their meaning.
//! CONTRIBUTING.md explains how to change a message.

pub mod access;
pub mod activity;
pub mod backup;
mod batch;
pub mod bucket;
pub mod changes;
pub mod datacenters;
mod exit;
pub mod explain;
pub mod failure;
pub mod faults;
pub mod feature;
pub mod feed;
pub mod find;
pub mod frame;
pub mod gateways;
pub mod gc;
pub mod histogram;
pub mod history;
pub mod hop_latencies;
pub mod keys;
pub mod limits;
mod list;
pub mod many;
pub mod membership;
pub mod messages;
mod parts;
mod plain;
pub mod range;
mod receipt;
pub mod relay;
pub mod reply;
pub mod request;
pub mod role;
pub mod row_batch;
pub mod row_key;
pub mod strong;
pub mod tails;
mod time;
pub mod trace;
pub mod traffic;
pub mod trust;

pub use access::{
    AccessChange, AccessControl, ApiToken, BucketPattern, CertificateSelector, Grant, GrantError,
    Principal, Privilege, Quota, Revocation, RevocationId, Right, Serial, Tenant, TokenChange,
    TokenCreator, TokenError, TokenHash, TokenSpec,
};
pub use backup::{BackupExtent, BackupPage, BackupRequest, BackupStatus, BackupStep};
pub use batch::{BatchedReply, BatchedRequest, FrameBatch, InternodeBatch, ReplyRun};
pub use bucket::BucketId;
pub use datacenters::{DatacenterNodes, DatacenterReceipt, NodeDatacenters, PlacedLevel};
pub use exit::Exit;
pub use explain::{
    DatacenterLoss, ExplainReply, ExplainRequest, LatencyEstimate, ReplicaHealth, ReplicaInfo,
};
pub use failure::{ErrorCode, Failure, FailureReason, RetryClass, WriteEffect};
pub use faults::{FaultList, FaultListError, FaultsReport, FaultsRequest};
pub use feature::Feature;
pub use frame::{Frame, FrameError};
pub use gc::{
    GcBlocker, GcReply, GcRequest, GcStep, ResidualQuery, ResidualReport, RowKind, Shard,
    ShardWatermarks,
};
pub use histogram::SparseHistogram;
pub use hop_latencies::{
    HOP_REPORT_NODES_MAX, HopLatencyQuery, HopLatencyReport, LatencySamples, NodeHopLatencies,
};
pub use keys::{ListReply, ListRequest, PageError, PageToken, ScanReply, ScanRequest, ScannedRow};
pub use many::{KeyRequest, ManyItem, ManyReply, ManyRequest};
pub use membership::{
    CopyRequest, CopyRows, CoverageReply, CoverageRequest, MoveReport, MovesQuery, MovesReport,
    ProposeReply, ProposeRequest, RaftReply, RaftRequest,
};
pub use messages::{Message, MessageKind, Reply, Request};
use plain::hash_prefix;
pub use plain::to_postcard;
pub use receipt::Shortfall;
pub use relay::{DatacenterTraffic, RelayReply, RelayRequest, RelayedVote};
pub use reply::{
    BucketChangeReply, BucketsReply, CompareReply, ConsensusResult, DotParts, EntriesReply,
    FetchReply, Guarantee, HelloReply, NodeStatus, PeerDiagnoses, PeerStatus, Pong, ReadResponse,
    RecallReply, Receipt, RecoveryStatus, RepairStarted, ReplicaOutcome, ReplicaReport,
    ReplicateReply, ReturnedValue, Staleness, ViewReply, WriteResponse,
};
pub use request::{
    AckLevel, BucketChange, BucketsQuery, Channel, CompareRequest, CompareRootsRequest,
    DumpRequest, EntriesRequest, Envelope, FetchRequest, GetRequest, Hello, LivenessNews,
    NodeStart, Ping, ReadRepairMode, RecallRequest, RegistryChange, RepairQuery, RepairRun,
    ReplicateRequest, RootsDigest, StatusQuery, ViewQuery, WritePurpose, WriteRequest,
};
pub use role::{Role, Roles};
pub use strong::{
    KeyAddress, OPERATION_SHARD_PREFIX, RESERVED_KEY_PREFIX, StrongWrite, TransactRequest,
    TransactionPart,
};
pub use tails::{DumpReply, DumpedRow, PartitionRepair, RepairReport};
pub use time::{micros_u32, micros_u64, millis_i64, millis_u32, millis_u64, unix_ms};
pub use trace::{Trace, TraceEvent, TraceStep};
pub use trust::{CaId, ConnectionTrust, TrustStatus};

/// The protocol version. It is incremented by each release that adds a message kind, an enum
/// variant to an existing message, or a [`Feature`]. Both sides send it in the handshake.
pub const PROTOCOL: u16 = 7;

/// The ALPN protocol name. It changes only when adjacent versions become incompatible. The TLS
/// handshake rejects a peer that offers no common name.
pub const ALPN: &[u8] = b"atoll/17";
