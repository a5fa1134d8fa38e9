//! The Rust client library for Atoll.
//!
//! [`Client::connect`] takes a [`Profile`] (seed addresses and credentials), fetches the cluster
//! view from the first node that responds, and keeps connections to all members. Each request is
//! sent to a near owner of its key, which coordinates it. Every reply contains the result, a causal
//! context to pass to the next write, and a receipt that lists the replicas involved.
//!
//! ```no_run
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! use atoll_client::{Client, Options, Profile};
//!
//! let client = Client::connect(&Profile::load("profile.toml".as_ref())?).await?;
//! let read = client.get(b"cart:7", &Options::default()).await?;
//! client.put(b"cart:7", "two apples", read.context.as_ref(), &Options::default()).await?;
//! client.close().await;
//! # Ok(())
//! # }
//! ```

mod attempt;
mod buckets;
mod bulk;
mod connect;
mod contention;
mod datacenter;
mod discovery;
mod distance;
mod embedded;
mod error;
pub mod export;
mod feed;
mod find;
mod gateways;
mod history;
mod idempotency;
mod in_flight;
mod keys;
mod lock;
mod log;
mod many;
mod network;
mod operator;
mod options;
mod prewrite_read;
mod probe;
mod profile;
mod random;
mod request;
mod resend;
mod retries;
mod ring;
mod routes;
mod rows;
mod seeds;
mod send;
mod session;
mod sets;
mod stale_buckets;
mod stale_replica;
mod strong;
mod throttle;
mod time;
mod tokens;
mod transaction;
mod wan_bypass;
mod watch;

pub use atoll_antientropy::{
    Actor, CANCELLATIONS, CausalContext, ContextToken, Dot, FieldChange, Increment, Kind, MapField,
    Operation, ReadValue, Sibling,
};
pub use atoll_paxos::{ChangeCondition, LockNumber};
pub use atoll_ring::{
    Consistency, ConsistencyLevel, Datacenter, EventualReason, LossTolerance, NodeId,
    QuorumRequest, ShellWord, Tolerance, View,
};
pub use atoll_wire::{
    BucketChangeReply, BucketId, ConsensusResult, DatacenterLoss, DatacenterReceipt, DumpReply,
    DumpRequest, DumpedRow, ErrorCode, ExplainReply, Failure, GcBlocker, Guarantee,
    HopLatencyQuery, HopLatencyReport, LatencyEstimate, LatencySamples, MoveReport, MovesReport,
    NodeHopLatencies, NodeStatus, PartitionRepair, PeerStatus, PlacedLevel, ReadRepairMode,
    Receipt, ReplicaHealth, ReplicaInfo, ReplicaOutcome, ReplicaReport, ResidualReport, RowKind,
    SparseHistogram, Staleness, Trace, TraceEvent, TraceStep, WriteEffect, bucket,
    range::{Interval, RangeContent},
    row_key,
    traffic::{TrafficCounts, TrafficReport},
};
pub use attempt::Attempt;
pub use bulk::BulkClient;
pub use connect::{Client, TransportSettings};
pub use datacenter::DistantDatacenter;
pub use error::{ConnectCause, ConnectError, RequestError};
pub use export::{ExportEntry, ExportSibling, ExportValue};
pub use feed::{Change, ChangesPage, Filter, Follower};
pub use find::{FindPage, FoundRow, IndexQuery};
pub use idempotency::operation_shard_key;
pub use keys::KeysPage;
pub use lock::{Lock, LockError, LockHolder, LockRequest, LockStatus, lock_queue_key};
pub use log::{Log, LogEntry, LogPage};
pub use many::KeyChange;
pub use options::{Options, TIMEOUT, Ttl};
pub use prewrite_read::{MissedOwners, PrewriteRead};
pub use probe::{StalenessPoint, StalenessProbe};
pub use profile::{Profile, ProfileError, ProfileFile};
pub use request::{
    Explanation, GetReply, PROBING_TIMEOUT, ReadReply, SiblingValue, UpdatedValue, WriteReply,
};
pub use ring::ProposeError;
pub use rows::{BatchReply, DeletedPage, Range, RangePage, Row, RowChange, RowValue};
pub use session::{
    SESSION_KEYS_MAX, Session, SessionState,
    file::{SessionFile, SessionFileError},
};
pub use sets::{SET_READ_ELEMENTS_MAX, is_set_bucket, public_kind};
pub use stale_replica::STALE_REPLICA_FILE;
pub use time::ClusterTime;
pub use tokens::TokenLookup;
pub use transaction::Transaction;
pub use watch::Watch;

/// The examples in the manual are compiled as tests.
#[cfg(doctest)]
#[doc = include_str!("../../../docs/develop/rust.md")]
struct Manual;
