//! Request messages.
//!
//! Every request has an [`Envelope`] with the common fields. Fields marked "Tail" are sent as raw
//! bytes after the header and are never copied by the codec.

use std::collections::BTreeMap;

use atoll_antientropy::{GcWatermark, Operation};
use atoll_paxos::{Ballot, ChangeCondition};
use atoll_ring::{Address, Epoch, QuorumRequest};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::{
    AccessChange, BucketId, DotParts, Feature, Request, Role,
    bucket::{BucketSpec, Goals, PropertyUpdate},
};

/// The fields common to all requests.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Envelope {
    /// The epoch of the view that the sender used for planning.
    pub epoch: Epoch,
    /// The time remaining until the deadline when the request was sent, in milliseconds. The
    /// receiver abandons the request when it has elapsed.
    pub remaining_ms: u32,
    /// The operation ID, chosen at random by the client. It is the same for every hop and retry.
    pub operation: u128,
    /// The target bucket.
    pub bucket: BucketId,
    /// If true, every node records its steps; see [`crate::Trace`].
    pub trace: bool,
    /// The role in which the sender acts. Its certificate must contain this role.
    pub role: Role,
    /// If true, the sender can use another coordinator. A node that finds itself isolated while the
    /// request waits then replies with [`ErrorCode::Isolated`](crate::ErrorCode::Isolated).
    pub may_release: bool,
    /// The client's trace context, for the slow-request log.
    pub traceparent: Option<crate::activity::TraceParent>,
    /// The [version number](crate::bucket::PropertiesVersion::number) of the bucket's definition
    /// that the sender has used. `None` if the request does not depend on one.
    pub definition: Option<u64>,
    /// The age of the connection when a client's request was sent, in milliseconds plus one, or 0
    /// for other requests. The transport sets it, and deducts any delay from `remaining_ms`.
    pub sent_ms: u64,
    /// The API token on whose behalf a gateway sends the request. It is the request's
    /// [tenant](crate::Tenant), and gives no rights.
    pub api_token: Option<crate::TokenHash>,
}

impl Envelope {
    /// Returns an envelope without an epoch, a timeout, an operation ID or any option.
    pub fn plain(role: Role, bucket: BucketId) -> Envelope {
        Envelope {
            epoch: Epoch(0),
            remaining_ms: 0,
            operation: 0,
            bucket,
            trace: false,
            role,
            may_release: false,
            traceparent: None,
            definition: None,
            sent_ms: 0,
            api_token: None,
        }
    }
}

/// A traffic class with its own stream to each peer, so that one class does not block another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Channel {
    /// Small, latency-sensitive messages: pings, views and status.
    Control,
    /// Traffic that a client is waiting for.
    Request,
    /// Background traffic: hints and repair.
    Bulk,
}

impl Channel {
    /// All channels, in index order.
    pub const ALL: [Channel; 3] = [Channel::Control, Channel::Request, Channel::Bulk];
}

/// Opens a channel and identifies the caller.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hello {
    /// The channel that this stream carries.
    pub channel: Channel,
    /// The caller's node ID, if it is a node. It must match the certificate.
    pub node: Option<u32>,
    /// The caller's cluster ID, if known.
    pub cluster: Option<[u8; 16]>,
    /// The caller's [`PROTOCOL`](crate::PROTOCOL) version.
    pub protocol: u16,
    /// The address that the calling node advertises, which may be newer than the one in the view.
    /// `None` if the caller accepts no connections.
    pub address: Option<Address>,
    /// The CAs that the caller trusts; see [`crate::TrustStatus`].
    pub trusted: Vec<crate::CaId>,
    /// True if the connection is an additional one, which does not replace the caller's others.
    pub is_pooled: bool,
}

/// A heartbeat.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ping {
    /// The sender.
    pub node: u32,
    /// The sender's current start; the default until the receiver has answered its
    /// [`RecallRequest`].
    pub start: NodeStart,
    /// A digest of the sender's data in the partitions that both nodes own.
    pub roots: RootsDigest,
    /// The digest of the sender's bucket registry.
    pub buckets: u64,
    /// True if the sender has tombstones that wait for a garbage collection round.
    pub needs_gc: bool,
    /// The sender's recent observations of other nodes.
    pub news: LivenessNews,
}

/// Changes that a node has recently observed itself, piggybacked on the heartbeats of a large
/// cluster. The receiver does not adopt them, but pings the nodes about which it disagrees.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LivenessNews {
    /// The nodes that have stopped responding.
    pub suspected: Vec<u32>,
    /// The nodes that were down and respond again.
    pub returned: Vec<u32>,
}

/// Identifies one start of a node. The default value means "no start".
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeStart {
    /// Counts the starts of the data directory, from 1. It repeats after a rollback.
    pub number: u64,
    /// Drawn at random for each start.
    pub id: u64,
}

/// A digest of the Merkle trees of all partitions that two nodes share. Equal digests in the same
/// epoch imply equal data, so replicas that are in sync need no further comparison.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RootsDigest {
    /// The combination of the roots.
    pub sum: u64,
    /// False if the sender is recovering, in which case equal digests do not prove that the data is
    /// in sync.
    pub is_verified: bool,
    /// Bit i is set if the sender has lost data and has not yet recovered the strong keys of all
    /// partitions whose number modulo 64 is i.
    pub recovering_mask: u64,
    /// True if the sender is delivering hints to another datacenter.
    pub has_remote_hints: bool,
    /// True if the sender is repairing many keys, in a cluster with several datacenters.
    pub is_repairing: bool,
}

/// Requests the current view.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ViewQuery {
    /// The epoch of the caller's view; 0 = none. A caller that is slightly behind receives only the
    /// changes.
    pub known_epoch: u64,
}

/// Requests a node's status.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StatusQuery {}

/// Changes a bucket or the access control state. The receiver applies the change locally, sends it
/// to all reachable nodes, and reports which of them acknowledged it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "BucketChangeFields", into = "BucketChangeFields")]
pub struct BucketChange {
    /// The change to apply.
    pub change: RegistryChange,
    /// The time of the request on the client's clock, in milliseconds since 1970; 0 = unknown. For
    /// display only.
    pub requested_ms: u64,
    /// Tail: the sender's registry, for [`RegistryChange::Join`].
    pub registry: Bytes,
}

/// The header of a [`BucketChange`]. The fields that nested structs have gained are at its end.
#[derive(Serialize, Deserialize)]
struct BucketChangeFields {
    change: RegistryChange,
    requested_ms: u64,
    indexes: BTreeMap<String, Option<String>>,
    goals: Option<String>,
}

impl From<BucketChange> for BucketChangeFields {
    fn from(BucketChange { change, requested_ms, .. }: BucketChange) -> Self {
        let goals = change.goals().as_ref().map(Goals::encode);
        BucketChangeFields { indexes: change.indexes(), goals, change, requested_ms }
    }
}

impl TryFrom<BucketChangeFields> for BucketChange {
    type Error = serde_json::Error;

    fn try_from(fields: BucketChangeFields) -> Result<Self, Self::Error> {
        let BucketChangeFields { mut change, requested_ms, indexes, goals } = fields;
        let goals = goals.as_deref().map(serde_json::from_str).transpose()?;
        match &mut change {
            RegistryChange::Create(spec) | RegistryChange::Stage(spec) => {
                let added = indexes.into_iter().filter_map(|(name, parts)| Some((name, parts?)));
                spec.layout.indexes.extend(added);
                spec.properties.goals = goals;
            }
            RegistryChange::Alter(_, update) => {
                (update.indexes, update.set.goals) = (indexes, goals);
            }
            _ => {}
        }
        Ok(BucketChange { change, requested_ms, registry: Bytes::new() })
    }
}

impl RegistryChange {
    /// Returns the newest feature that the change uses, unless every release supports the change.
    pub fn feature(&self) -> Option<Feature> {
        match self {
            RegistryChange::Access(AccessChange::Quota(..)) => Some(Feature::QUOTAS),
            _ if self.goals().is_some() => Some(Feature::GOALS),
            _ => (!self.indexes().is_empty()).then_some(Feature::SECONDARY_INDEXES),
        }
    }

    /// Returns the goals that the change sets.
    fn goals(&self) -> Option<Goals> {
        match self {
            RegistryChange::Create(spec) | RegistryChange::Stage(spec) => spec.properties.goals,
            RegistryChange::Alter(_, update) => update.set.goals,
            _ => None,
        }
    }

    /// Returns the secondary indexes that the change adds or drops.
    fn indexes(&self) -> BTreeMap<String, Option<String>> {
        match self {
            RegistryChange::Create(spec) | RegistryChange::Stage(spec) => {
                let added = spec.layout.indexes.clone().into_iter();
                added.map(|(name, parts)| (name, Some(parts))).collect()
            }
            RegistryChange::Alter(_, update) => update.indexes.clone(),
            _ => BTreeMap::new(),
        }
    }
}

/// A change to the bucket registry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RegistryChange {
    /// Create a bucket.
    Create(BucketSpec),
    /// Alter a bucket's properties.
    Alter(BucketId, PropertyUpdate),
    /// Drop a bucket and all its data.
    Drop(BucketId),
    /// Merge the registry of the sending node.
    Join,
    /// Change the access control state.
    Access(AccessChange),
    /// Change the API tokens.
    Token(crate::TokenChange),
    /// Create a [staged](crate::bucket::RegistryEntry::is_staged) bucket for a restore.
    Stage(BucketSpec),
    /// Give a staged bucket its name.
    Publish {
        /// The staged bucket.
        bucket: BucketId,
        /// If true, the buckets that have the name are dropped; otherwise none may have it.
        overwrite: bool,
        /// A revision that the bucket may have reached after its backup. New ones are greater.
        used_revision: u64,
    },
}

/// Requests the receiver's bucket registry.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BucketsQuery {
    /// The digest of the caller's registry; 0 = none. If it matches, the reply omits the registry.
    pub known_digest: u64,
    /// If set, the registry in the reply holds only what a gateway needs to check these tokens.
    pub tokens: Option<Vec<crate::TokenHash>>,
    /// The name of a bucket that the caller wants to use. The query is refused if the caller has no
    /// right on that name, whether or not the bucket exists.
    pub name: Option<String>,
}

/// Writes a key: a put, a delete or any other operation that its kind supports.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WriteRequest {
    /// The key, 1 to [`crate::limits::KEY_BYTES_MAX`] bytes. In a sorted bucket, it is the
    /// [record key](crate::row_key) of a row or the address of a [batch](crate::row_batch).
    pub key: Bytes,
    /// The context token of the versions that the writer has seen. If it is empty, a new value
    /// becomes a sibling of the existing ones, and a removal is preceded by a strict read. See also
    /// [`ContextToken::CURRENT`](atoll_antientropy::ContextToken::CURRENT).
    pub context: Bytes,
    /// The session's context token for the key, which the write is ordered after. Empty if the
    /// session has not seen the key; `None` without a session.
    pub session: Option<Bytes>,
    /// n, w, pw, dw and sloppy, plus r for the read that precedes a removal.
    pub quorum: QuorumRequest,
    /// The time to live in milliseconds, counted from arrival at the coordinator. `None` selects
    /// the bucket's TTL, and [`WriteRequest::NO_EXPIRY`] overrides it.
    pub ttl_ms: Option<u64>,
    /// The expiry time in milliseconds since the Unix epoch. It takes precedence over `ttl_ms`.
    pub expires_ms: Option<u64>,
    /// If true, a counter, set, flag, max or map that already has an expiry time keeps it.
    pub keep_ttl: bool,
    /// The number of times the request has been forwarded.
    pub hops: u8,
    /// The user ID, derived from the name in the certificate. Nodes set it when forwarding. For
    /// other senders, it is taken from the connection.
    pub user: u128,
    /// The precondition of the write. Strong buckets only.
    pub condition: ChangeCondition,
    /// True if this is a retry of a request that may already have been applied. Unless the bucket
    /// is strong, `operation` then holds a [released write](crate::Failure::released_write).
    pub is_retry: bool,
    /// If true, the reply contains the value after the write, like `RETURNING` in SQL. See
    /// [`WriteResponse::returned`](crate::WriteResponse::returned).
    pub returning: bool,
    /// The purpose of the write, which the message kind conveys.
    #[serde(skip)]
    pub purpose: WritePurpose,
    /// Tail: the canonical encoding of the operation, as defined by `antientropy`.
    #[serde(skip)]
    pub operation: Bytes,
}

/// The purpose of a [`WriteRequest`]. Each has its own message kind, because only some roles may
/// restore a record, and a node of 0.2.0 must not mistake a resent put for a new one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum WritePurpose {
    /// A change by a client.
    #[default]
    Change,
    /// A put that another coordinator may have applied.
    Resend,
    /// A record from a backup. The operation is its encoded state, to which no limit applies.
    Restore,
}

impl WriteRequest {
    /// The `ttl_ms` value that disables expiry.
    pub const NO_EXPIRY: u64 = u64::MAX;

    /// Returns the request that completes this write on another node, if `failure` has released it.
    pub fn resumed_after(&self, failure: &crate::Failure) -> Option<Self> {
        let operation = failure.released_write.clone();
        (!operation.is_empty()).then(|| WriteRequest { operation, is_retry: true, ..self.clone() })
    }

    /// Creates a write without a causal context.
    pub fn new(key: Bytes, quorum: QuorumRequest, operation: &Operation) -> Self {
        WriteRequest { key, quorum, operation: operation.encode().into(), ..Default::default() }
    }

    /// Wraps the write in the message kind that carries it.
    pub fn into_request(self) -> Request {
        match self.purpose {
            WritePurpose::Change => Request::Write(self),
            WritePurpose::Resend => Request::Resend(self),
            WritePurpose::Restore => Request::Restore(self),
        }
    }

    /// Returns true if the write installs a record from a backup.
    pub fn is_restore(&self) -> bool {
        self.purpose == WritePurpose::Restore
    }

    /// Creates a put without a causal context.
    pub fn put(key: Bytes, quorum: QuorumRequest, value: Bytes) -> Self {
        Self::new(key, quorum, &Operation::Put { value, expires_ms: None })
    }
}

/// Reads a key.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GetRequest {
    /// The key.
    pub key: Bytes,
    /// The session's context token for the key. The result includes everything that it covers and
    /// is durable. Empty if the session has not seen the key; `None` without a session.
    pub session: Option<Bytes>,
    /// n, r, pr, sloppy.
    pub quorum: QuorumRequest,
    /// The read repair mode.
    pub repair: ReadRepairMode,
    /// For a strong key: wait until the revision exceeds this value or the deadline is near. `None`
    /// does not wait.
    pub newer_than: Option<u64>,
    /// The staleness bound in milliseconds. If it is set, one replica may answer alone when it can
    /// prove that its copy is at most this much older than the result of a strict read.
    pub max_staleness_ms: Option<u32>,
    /// The time in milliseconds after which the read returns the responses that it has, even if
    /// they do not meet its level. Strong keys, sessions and blocking repair do not allow it.
    pub downgrade_after_ms: Option<u32>,
}

/// The way in which a read repairs stale owners.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub enum ReadRepairMode {
    /// Send the merged state to stale owners after replying to the client.
    #[default]
    Async,
    /// Reply only after the result is fsynced on enough replicas to overlap with any later read of
    /// the same r: n - r + 1, and at least r. Such reads are monotonic.
    Blocking,
    /// Do not repair.
    None,
}

impl ReadRepairMode {
    /// All modes.
    pub const ALL: [ReadRepairMode; 3] =
        [ReadRepairMode::Async, ReadRepairMode::Blocking, ReadRepairMode::None];

    /// Returns the name used in settings.
    pub fn as_str(self) -> &'static str {
        match self {
            ReadRepairMode::Async => "async",
            ReadRepairMode::Blocking => "blocking",
            ReadRepairMode::None => "none",
        }
    }
}

/// The point at which a replica acknowledges a write. Later points compare greater.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum AckLevel {
    /// As soon as the write is visible to reads.
    Written,
    /// After the write is fsynced.
    Durable,
}

/// Merges a state into the receiver's replica.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicateRequest {
    /// The key.
    pub key: Bytes,
    /// The point at which to acknowledge.
    pub ack: AckLevel,
    /// If set, the receiver is a fallback and stores the state as a hint for this owner.
    pub hint_for: Option<u32>,
    /// The dot of the write that awaits this acknowledgement; `None` for repair and hinted handoff.
    pub event: Option<DotParts>,
    /// The sender's GC watermark for the state, if this is a replica's full state.
    pub watermark: GcWatermark,
    /// Tail: the canonical encoding of a state or delta.
    #[serde(skip)]
    pub state: Bytes,
}

impl ReplicateRequest {
    /// Creates a request to an owner that is acknowledged after fsync.
    pub fn durable(key: Bytes, state: Bytes) -> ReplicateRequest {
        ReplicateRequest {
            key,
            ack: AckLevel::Durable,
            hint_for: None,
            event: None,
            watermark: GcWatermark::NONE,
            state,
        }
    }
}

/// Requests the receiver's local state of a key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FetchRequest {
    /// The key.
    pub key: Bytes,
    /// If true, the receiver replies only after the returned state is durable.
    pub durable: bool,
    /// If true, the receiver is a fallback and returns its hints for the key.
    pub hints: bool,
    /// For a state larger than this, only the size is returned; 0 = no limit.
    pub bytes_max: u32,
    /// The digest of the caller's state. If it matches, the receiver omits the state.
    pub known_digest: Option<[u8; 16]>,
    /// For a strong key: a Paxos prepare. The receiver promises not to accept any lower ballot.
    pub ballot: Option<Ballot>,
}

impl FetchRequest {
    /// Creates a request for an owner's durable state, unless that has the given digest.
    pub fn durable(key: Bytes, known_digest: Option<[u8; 16]>) -> FetchRequest {
        FetchRequest { key, durable: true, hints: false, bytes_max: 0, known_digest, ballot: None }
    }
}

/// Requests the repair status of each partition.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RepairQuery {}

/// Starts an immediate anti-entropy repair with every other owner.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RepairRun {
    /// The partition to repair; `None` selects all that the receiver owns.
    pub partition: Option<u16>,
    /// If true, the operator accepts the remaining state of keys that are corrupt or unverified on
    /// every owner.
    pub accept_loss: bool,
}

/// Requests a page of the raw stored states of one partition.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DumpRequest {
    /// The partition.
    pub partition: u16,
    /// If true, returns hints instead of the receiver's own records.
    pub hints: bool,
    /// The row after which to resume; empty to start at the beginning.
    pub after: Bytes,
}

/// Announces a start of the sender. The receiver changes its fence token, and returns the last
/// start that it knew and the highest ballot round that it may have promised.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecallRequest {
    /// The sender.
    pub node: u32,
    /// The sender's current start.
    pub start: NodeStart,
}

/// Compares the Merkle roots of all shared partitions. The roots form the leaves of another tree,
/// in partition order, so that matching partitions are cheap to skip. The request carries the child
/// hashes of some cells of that tree.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CompareRootsRequest {
    /// Tail: the level of the cells (one byte), then each cell's path and child hashes.
    /// `antientropy` defines the encoding.
    #[serde(skip)]
    pub roots: Bytes,
}

/// Compares the child hashes of some cells of a partition's Merkle tree.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CompareRequest {
    /// The partition.
    pub partition: u16,
    /// The replication factor that selects one of the partition's trees.
    pub n: u8,
    /// The level of the cells; 0 = the root.
    pub level: u8,
    /// Tail: each cell's path and child hashes. `antientropy` defines the encoding.
    #[serde(skip)]
    pub hashes: Bytes,
}

/// Compares the fingerprints of all keys in some cells of a partition's Merkle tree.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EntriesRequest {
    /// The partition.
    pub partition: u16,
    /// The replication factor that selects one of the partition's trees.
    pub n: u8,
    /// The level of the cells.
    pub level: u8,
    /// Tail: each cell's path and fingerprints. `antientropy` defines the encoding.
    #[serde(skip)]
    pub fingerprints: Bytes,
}
