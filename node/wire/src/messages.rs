//! The table of all messages, with everything that the transport, a node and a client must know
//! about a message before it reaches its handler.
//!
//! The table generates [`MessageKind`], [`Request`], [`Reply`], the implementations of [`Message`]
//! and the codec in [`crate::frame`]. Every column is mandatory, so a new message cannot inherit a
//! rule by accident. ARCHITECTURE.md describes how to add one.

use atoll_ring::Epoch;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::{
    Envelope, Failure, Feature, Frame, FrameError, Right, Role, activity, backup, batch, changes,
    explain, faults, feature, feed, find,
    frame::{EncodedFrame, FLAG_FAILED, FLAG_REPLY, encode},
    gateways, gc, history, hop_latencies, keys, limits, many, membership, range, relay, reply,
    request, strong, tails, traffic,
};

/// The body of a request, which determines the type of its reply.
pub trait Message {
    /// The body of a successful reply.
    type Reply;

    /// Wraps the body in its message kind.
    fn wrap(self) -> Request;

    /// Returns the body of a reply, or `None` if the reply belongs to another kind.
    fn unwrap_reply(reply: Reply) -> Option<Self::Reply>;
}

/// The state that a handler accesses, which the node locks for it (`node/src/threads.rs`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MessageScope<'a> {
    /// The partition of this key.
    Key(&'a Bytes),
    /// None. The handler only reads, or enters the scope of each key by itself.
    Shared,
    /// The state of repair, rebalancing, collection and membership.
    Background,
}

/// The conditions under which a node starts to handle a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Admission {
    /// Sent by a process that does not serve as a member yet. The handler checks the sender, and
    /// the node learns nothing about its peers from the request.
    Startup,
    /// Handled even while the node is starting. It does not count as load.
    Control,
    /// An operator's request, which does not count as load.
    Operator,
    /// Handled at once by a node that serves. It counts as load if it has an operation ID.
    Direct,
    /// Like `Direct`, but the node first learns the bucket and the view that the request needs.
    Replica,
    /// Like `Replica`, and subject to admission control. The node coordinates it.
    Client(ClientOperation),
}

/// The kind of a client's request in the metrics.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClientOperation {
    /// A get.
    Read,
    /// A put, a delete or an update.
    Write,
    /// A write with a fencing token.
    StrongWrite,
    /// A transaction.
    Transaction,
    /// A listing of keys.
    List,
    /// A range read.
    Range,
    /// Several independent reads and writes.
    Batch,
    /// A read that waits for a change.
    Watch,
    /// A query of a secondary index.
    Find,
}

/// The consequence of executing a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    /// It changes nothing that its sender must know about.
    Reads,
    /// It makes a change, and a repetition is harmless.
    Repeatable,
    /// It makes a change, and must not be repeated if it may have been executed.
    Once,
}

/// The columns of the table that do not depend on the body of a request.
#[derive(Clone, Copy, Debug)]
pub struct MessageRules {
    /// The roles that may send the request.
    pub senders: &'static [Role],
    /// The conditions under which a node starts to handle it.
    pub admission: Admission,
    /// The right that a user needs to the envelope's bucket.
    pub right: Option<Right>,
    /// True if the request or its reply may contain keys or values. Between nodes, it then waits
    /// until the receiver has the sender's grants and revocations.
    pub carries_data: bool,
    /// The consequence of executing it.
    pub effect: Effect,
}

const ALL_ROLES: &[Role] = &Role::ALL;
const NODES: &[Role] = &[Role::Node];
const USERS: &[Role] = &[Role::Client, Role::Operator];
const OPERATORS: &[Role] = &[Role::Operator];
const NODES_AND_OPERATORS: &[Role] = &[Role::Node, Role::Operator];

const NO_RIGHT: Option<Right> = None;
const READ: Option<Right> = Some(Right::Read);
const WRITE: Option<Right> = Some(Right::Write);

const DATA: bool = true;
const NO_DATA: bool = false;

/// Generates the types and the codec from rows of this form:
///
/// ```text
/// Kind = number: request body { tail } => ReplyVariant(reply body) { tail };
///     senders, admission, scope, right, carries data, effect;
/// ```
///
/// A tail names the field that is sent as raw bytes, and its size limit. A row that shares its
/// reply variant with another omits the reply body, and gets no implementation of [`Message`].
macro_rules! messages {
    ($(
        $(#[$about:meta])*
        $kind:ident = $number:literal: $body:ty $({ $($tail:ident).+ <= $cap:ident })?
        => $reply:ident $(($reply_body:ty))? $({ $($reply_tail:ident).+ <= $reply_cap:ident })?;
        $senders:ident, $admission:ident $(($operation:ident))?, $scope:ident $(($($key:ident).+))?,
        $right:ident, $data:ident, $effect:ident;
    )*) => {
        /// The message type of a frame. A request and its reply have the same kind.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum MessageKind {
            $($(#[$about])* $kind,)*
        }

        /// A request.
        #[derive(Clone, Debug, PartialEq, Eq)]
        pub enum Request {
            $($(#[$about])* $kind($body),)*
        }

        /// A reply to a request.
        #[derive(Clone, Debug, PartialEq, Eq)]
        pub enum Reply {
            $($(
                #[doc = concat!("The reply to [`Request::", stringify!($kind), "`].")]
                $reply($reply_body),
            )?)*
            /// A failure, which can be the reply to any request.
            Failed(Box<Failure>),
        }

        $($(impl Message for $body {
            type Reply = $reply_body;

            fn wrap(self) -> Request {
                Request::$kind(self)
            }

            fn unwrap_reply(reply: Reply) -> Option<Self::Reply> {
                if let Reply::$reply(body) = reply { Some(body) } else { None }
            }
        })?)*

        impl MessageKind {
            /// All kinds.
            pub const ALL: [MessageKind; [$($number),*].len()] = [$(MessageKind::$kind),*];

            /// Returns the number used on the wire. Numbers below 16 are cluster messages, those
            /// from 16 are client requests, and those from 32 are internode messages.
            /// Numbers from 240 are for experiments that are never released.
            pub fn number(self) -> u8 {
                match self { $(MessageKind::$kind => $number,)* }
            }

            pub(crate) fn from_number(number: u8) -> Option<MessageKind> {
                match number { $($number => Some(MessageKind::$kind),)* _ => None }
            }

            /// Returns the rules for a request of this kind.
            pub fn rules(self) -> &'static MessageRules {
                match self {
                    $(MessageKind::$kind => &MessageRules {
                        senders: $senders,
                        admission: Admission::$admission $((ClientOperation::$operation))?,
                        right: $right,
                        carries_data: $data,
                        effect: Effect::$effect,
                    },)*
                }
            }

            /// Returns the maximum tail size of a request or reply of this kind.
            pub(crate) fn tail_bytes_max(self, reply: bool) -> usize {
                match (self, reply) {
                    $(
                        (MessageKind::$kind, false) => messages!(@cap $($cap)?),
                        (MessageKind::$kind, true) => messages!(@cap $($reply_cap)?),
                    )*
                }
            }
        }

        impl Request {
            /// Returns the message kind of the request.
            pub fn kind(&self) -> MessageKind {
                match self { $(Request::$kind(_) => MessageKind::$kind,)* }
            }

            /// Returns the state that the request's handler accesses.
            pub fn scope(&self) -> MessageScope<'_> {
                match self {
                    $(Request::$kind(_body) => MessageScope::$scope $((&_body $(.$key)+))?,)*
                }
            }
        }

        impl Frame {
            /// Decodes the request in this frame.
            ///
            /// # Errors
            /// Fails if the frame is a reply or its header is malformed.
            pub fn request(&self) -> Result<(Envelope, Request), FrameError> {
                if self.reply || self.failed {
                    return Err(FrameError::Direction);
                }
                match self.kind {
                    $(MessageKind::$kind => {
                        #[allow(unused_mut, reason = "messages without a tail are not modified")]
                        let (envelope, mut body) = self.body::<_, $body>()?;
                        $(body $(.$tail)+ = self.tail.clone();)?
                        Ok((envelope, Request::$kind(body)))
                    })*
                }
            }

            /// Decodes the reply in this frame and the sender's epoch.
            ///
            /// # Errors
            /// Fails if the frame is a request or its header is malformed.
            pub fn reply(&self) -> Result<(Epoch, Reply), FrameError> {
                if !self.reply {
                    return Err(FrameError::Direction);
                }
                if self.failed {
                    let (epoch, mut failure) = self.body::<_, Box<Failure>>()?;
                    failure.released_write = self.tail.clone();
                    return Ok((epoch, Reply::Failed(failure)));
                }
                match self.kind {
                    $(MessageKind::$kind => {
                        let (epoch, body) = self.body()?;
                        #[allow(unused_mut, reason = "messages without a tail are not modified")]
                        let mut reply = Reply::$reply(body);
                        $(if let Reply::$reply(body) = &mut reply {
                            body $(.$reply_tail)+ = self.tail.clone();
                        })?
                        Ok((epoch, reply))
                    })*
                }
            }
        }

        /// Encodes a request.
        ///
        /// # Errors
        /// [`FrameError::TooLong`] if a part exceeds its limit. The sender checks this so that the
        /// peer does not have to close the connection.
        pub fn encode_request(
            id: u64,
            envelope: &Envelope,
            request: &Request,
        ) -> Result<EncodedFrame, FrameError> {
            match request {
                $(Request::$kind(body) => {
                    let tail = messages!(@tail $(&body $(.$tail)+)?);
                    encode(MessageKind::$kind, 0, id, &(envelope, body), tail)
                })*
            }
        }

        /// Encodes a reply to a request of this kind.
        ///
        /// # Errors
        /// [`FrameError::TooLong`] if a part exceeds its limit, or [`FrameError::Direction`] if the
        /// reply does not match the kind.
        pub fn encode_reply(
            kind: MessageKind,
            id: u64,
            epoch: Epoch,
            reply: &Reply,
        ) -> Result<EncodedFrame, FrameError> {
            match (kind, reply) {
                (_, Reply::Failed(body)) => {
                    encode(kind, FLAG_REPLY | FLAG_FAILED, id, &(epoch, body), &body.released_write)
                }
                $((MessageKind::$kind, Reply::$reply(body)) => {
                    let tail = messages!(@tail $(&body $(.$reply_tail)+)?);
                    encode(kind, FLAG_REPLY, id, &(epoch, body), tail)
                })*
                (_, _) => Err(FrameError::Direction),
            }
        }
    };
    (@cap) => { 0 };
    (@cap $cap:ident) => { limits::$cap };
    (@tail) => { &EMPTY_TAIL };
    (@tail $tail:expr) => { $tail };
}

static EMPTY_TAIL: Bytes = Bytes::new();

messages! {
    /// Identifies the sender. It is the first message on every channel, and a peer is not
    /// considered up until it replies.
    Hello = 1: request::Hello => Welcome(reply::HelloReply);
        ALL_ROLES, Control, Background, NO_RIGHT, NO_DATA, Reads;
    /// Checks liveness and exchanges view epochs.
    Ping = 2: request::Ping => Pong(reply::Pong);
        NODES, Control, Background, NO_RIGHT, NO_DATA, Reads;
    /// Requests the current view.
    View = 3: request::ViewQuery => View(reply::ViewReply) { view <= VIEW_TAIL_BYTES_MAX };
        ALL_ROLES, Control, Shared, NO_RIGHT, NO_DATA, Reads;
    /// Requests the node's status.
    Status = 4: request::StatusQuery => Status(Box<reply::NodeStatus>);
        ALL_ROLES, Control, Shared, NO_RIGHT, NO_DATA, Reads;
    /// Requests the anti-entropy repair status.
    RepairStatus = 5: request::RepairQuery => RepairStatus(tails::RepairReport) { partitions <= PARTITIONS_TAIL_BYTES_MAX };
        OPERATORS, Operator, Background, NO_RIGHT, NO_DATA, Reads;
    /// Starts an anti-entropy repair immediately.
    RepairRun = 6: request::RepairRun => RepairRun(reply::RepairStarted);
        OPERATORS, Operator, Background, NO_RIGHT, NO_DATA, Reads;
    /// Requests raw stored states.
    Dump = 7: request::DumpRequest => Dumped(tails::DumpReply) { rows <= DUMP_TAIL_BYTES_MAX };
        OPERATORS, Operator, Shared, NO_RIGHT, DATA, Reads;
    /// Proposes a ring change.
    Propose = 8: membership::ProposeRequest { command <= PARTITIONS_TAIL_BYTES_MAX } => Proposed(membership::ProposeReply);
        NODES_AND_OPERATORS, Control, Background, NO_RIGHT, NO_DATA, Once;
    /// Requests the progress of partition moves.
    Moves = 9: membership::MovesQuery => Moves(membership::MovesReport) { moves <= PARTITIONS_TAIL_BYTES_MAX };
        NODES_AND_OPERATORS, Control, Background, NO_RIGHT, NO_DATA, Reads;
    /// Creates, alters or drops a bucket, or merges the sender's registry.
    /// [`Role::may_send_request`] applies further checks depending on the change.
    BucketChange = 10: request::BucketChange { registry <= REGISTRY_TAIL_BYTES_MAX } => BucketChanged(reply::BucketChangeReply);
        ALL_ROLES, Direct, Background, NO_RIGHT, NO_DATA, Repeatable;
    /// Requests the bucket registry.
    Buckets = 11: request::BucketsQuery => Buckets(reply::BucketsReply) { registry <= REGISTRY_TAIL_BYTES_MAX };
        ALL_ROLES, Control, Background, NO_RIGHT, NO_DATA, Reads;
    /// Queries or replaces the injected faults.
    Faults = 12: faults::FaultsRequest => Faults(Box<faults::FaultsReport>);
        OPERATORS, Control, Background, NO_RIGHT, NO_DATA, Repeatable;
    /// Performs one step of a backup.
    Backup = 13: backup::BackupRequest => BackedUp(backup::BackupPage) { data <= DUMP_TAIL_BYTES_MAX };
        OPERATORS, Operator, Background, NO_RIGHT, DATA, Reads;
    /// Requests the residual records of deleted data.
    Residual = 14: gc::ResidualQuery => Residual(gc::ResidualReport);
        OPERATORS, Operator, Background, NO_RIGHT, DATA, Reads;
    /// Writes a key. A node that is not an owner forwards the request to one. The body alone does
    /// not determine the kind; see [`request::WriteRequest::into_request`].
    Write = 16: request::WriteRequest { operation <= WRITE_TAIL_BYTES_MAX } => Written { returned.reading <= STATE_TAIL_BYTES_MAX };
        ALL_ROLES, Client(Write), Key(key), WRITE, DATA, Once;
    /// Completes a put into a register whose first coordinator has stopped responding.
    Resend = 65: request::WriteRequest { operation <= WRITE_TAIL_BYTES_MAX } => Written { returned.reading <= STATE_TAIL_BYTES_MAX };
        ALL_ROLES, Client(Write), Key(key), WRITE, DATA, Once;
    /// Installs a record from a backup in a staged bucket.
    Restore = 29: request::WriteRequest { operation <= STATE_TAIL_BYTES_MAX } => Written;
        NODES_AND_OPERATORS, Client(Write), Key(key), WRITE, DATA, Repeatable;
    /// Reads a key.
    Get = 17: request::GetRequest => Found(reply::ReadResponse) { reading <= STATE_TAIL_BYTES_MAX };
        ALL_ROLES, Client(Read), Key(key), READ, DATA, Reads;
    /// Performs several independent reads and writes. The handler checks the right for each.
    Many = 19: many::ManyRequest { requests <= MANY_TAIL_BYTES_MAX } => Many(many::ManyReply) { replies <= MANY_TAIL_BYTES_MAX };
        USERS, Client(Batch), Shared, NO_RIGHT, DATA, Once;
    /// Lists the keys that have a value.
    List = 20: keys::ListRequest => Listed(keys::ListReply) { keys <= KEYS_TAIL_BYTES_MAX };
        USERS, Client(List), Shared, READ, DATA, Reads;
    /// Reads a page of the rows of a key.
    Range = 25: range::RangeRequest { intervals <= KEYS_TAIL_BYTES_MAX } => Range(range::RangeReply) { rows <= DUMP_TAIL_BYTES_MAX };
        USERS, Client(Range), Key(key), READ, DATA, Reads;
    /// Reads a page of a query of a secondary index.
    Find = 27: find::FindRequest => Range { rows <= DUMP_TAIL_BYTES_MAX };
        USERS, Client(Find), Shared, READ, DATA, Reads;
    /// Reads a page of a change feed.
    Feed = 26: feed::FeedRequest => Feed(feed::FeedReply) { rows <= DUMP_TAIL_BYTES_MAX };
        USERS, Client(Watch), Shared, READ, DATA, Reads;
    /// Requests the execution plan for a key.
    Explain = 21: explain::ExplainRequest => Explained(Box<explain::ExplainReply>);
        USERS, Replica, Background, READ, DATA, Reads;
    /// Requests the response latencies of the node's peers.
    HopLatencies = 22: hop_latencies::HopLatencyQuery => HopLatencies(hop_latencies::HopLatencyReport);
        ALL_ROLES, Control, Shared, NO_RIGHT, NO_DATA, Reads;
    /// Requests the counts of the requests to a bucket, and the staleness of its reads.
    Traffic = 30: traffic::TrafficQuery => Traffic(Box<traffic::TrafficReport>);
        ALL_ROLES, Direct, Shared, READ, NO_DATA, Reads;
    /// Requests the node's recent statistics and events.
    History = 28: history::HistoryQuery => History(history::HistoryReport);
        USERS, Control, Shared, NO_RIGHT, NO_DATA, Reads;
    /// Announces an HTTP gateway, and requests those that the node knows.
    Gateways = 31: gateways::GatewaysQuery => Gateways(gateways::GatewaysReply);
        USERS, Control, Shared, NO_RIGHT, NO_DATA, Reads;
    /// Requests the node's recent activity, and may change the threshold of its slow-request log.
    Activity = 63: activity::ActivityQuery { buckets <= REGISTRY_TAIL_BYTES_MAX } => Activity(activity::ActivityReply) { report <= REGISTRY_TAIL_BYTES_MAX };
        USERS, Control, Shared, NO_RIGHT, DATA, Repeatable;
    /// Writes a strong key with a fencing token or, between nodes, performs a transaction step.
    StrongWrite = 23: strong::StrongWrite { write.operation <= OPERATION_TAIL_BYTES_MAX } => Written(reply::WriteResponse);
        ALL_ROLES, Client(StrongWrite), Key(write.key), WRITE, DATA, Once;
    /// Writes several strong keys atomically.
    Transact = 24: strong::TransactRequest { parts <= TRANSACTION_TAIL_BYTES_MAX } => Many { replies <= MANY_TAIL_BYTES_MAX };
        USERS, Client(Transaction), Shared, WRITE, DATA, Once;
    /// Merges a state into the receiver's replica.
    Replicate = 32: request::ReplicateRequest { state <= STATE_TAIL_BYTES_MAX } => Replicated(reply::ReplicateReply);
        NODES, Replica, Key(key), NO_RIGHT, DATA, Repeatable;
    /// Merges a state into several replicas in the receiver's datacenter.
    Relay = 50: relay::RelayRequest { write.state <= STATE_TAIL_BYTES_MAX } => Relayed(relay::RelayReply);
        NODES, Replica, Key(write.key), NO_RIGHT, DATA, Repeatable;
    /// Requests the receiver's state of a key.
    Fetch = 33: request::FetchRequest => Fetched(reply::FetchReply) { state <= STATE_TAIL_BYTES_MAX };
        NODES, Replica, Key(key), NO_RIGHT, DATA, Reads;
    /// Announces a start of the sender and requests its last known start.
    Recall = 34: request::RecallRequest => Recalled(reply::RecallReply);
        NODES, Control, Background, NO_RIGHT, NO_DATA, Reads;
    /// Compares the Merkle roots of the shared partitions.
    CompareRoots = 36: request::CompareRootsRequest { roots <= COMPARE_TAIL_BYTES_MAX } => Differing { which <= COMPARE_TAIL_BYTES_MAX };
        NODES, Direct, Background, NO_RIGHT, DATA, Reads;
    /// Compares the children of the given Merkle tree cells.
    Compare = 37: request::CompareRequest { hashes <= COMPARE_TAIL_BYTES_MAX } => Differing(reply::CompareReply) { which <= COMPARE_TAIL_BYTES_MAX };
        NODES, Direct, Background, NO_RIGHT, DATA, Reads;
    /// Compares the keys in the given Merkle tree leaves.
    Entries = 38: request::EntriesRequest { fingerprints <= COMPARE_TAIL_BYTES_MAX } => Unmatched(reply::EntriesReply) { entries <= COMPARE_TAIL_BYTES_MAX };
        NODES, Direct, Background, NO_RIGHT, DATA, Reads;
    /// Carries a Raft message between voters.
    Raft = 39: membership::RaftRequest { message <= VIEW_TAIL_BYTES_MAX } => Raft(membership::RaftReply) { message <= VIEW_TAIL_BYTES_MAX };
        NODES, Control, Background, NO_RIGHT, NO_DATA, Once;
    /// Requests the rows of a partition that the sender is joining.
    Copy = 40: membership::CopyRequest => Copied(tails::DumpReply) { rows <= DUMP_TAIL_BYTES_MAX };
        NODES, Direct, Background, NO_RIGHT, DATA, Reads;
    /// Checks which of the given rows the receiver has stored.
    Covered = 41: membership::CoverageRequest { rows <= COMPARE_TAIL_BYTES_MAX } => Covering(membership::CoverageReply) { flags <= COMPARE_TAIL_BYTES_MAX };
        NODES, Direct, Background, NO_RIGHT, DATA, Reads;
    /// Carries several replicate or fetch requests.
    Batch = 66: batch::InternodeBatch { items <= MANY_TAIL_BYTES_MAX } => Batched(batch::InternodeBatch) { items <= MANY_TAIL_BYTES_MAX };
        NODES, Direct, Shared, NO_RIGHT, DATA, Repeatable;
    /// Carries several requests of a node that runs Atoll 0.2.0.
    Frames = 43: batch::FrameBatch { frames <= MANY_TAIL_BYTES_MAX } => Frames(batch::FrameBatch) { frames <= MANY_TAIL_BYTES_MAX };
        NODES, Direct, Shared, NO_RIGHT, DATA, Repeatable;
    /// Requests the changes that the receiver has applied since the last poll.
    Changes = 47: changes::ChangesRequest => Changes(changes::ChangesReply) { changes <= COMPARE_TAIL_BYTES_MAX };
        NODES, Direct, Shared, NO_RIGHT, DATA, Reads;
    /// Asks an owner whether it can answer a read with a staleness bound alone.
    Proof = 57: changes::ProofRequest => Proof(changes::ProofReply);
        NODES, Direct, Shared, NO_RIGHT, DATA, Reads;
    /// Scans the receiver's rows of a bucket.
    Scan = 42: keys::ScanRequest => Scanned(keys::ScanReply) { rows <= KEYS_TAIL_BYTES_MAX };
        NODES, Direct, Shared, NO_RIGHT, DATA, Reads;
    /// Scans the receiver's rows of a key.
    RangeScan = 51: range::RangeScan { intervals <= KEYS_TAIL_BYTES_MAX } => RangeScanned(range::RangeScanReply) { rows <= DUMP_TAIL_BYTES_MAX };
        NODES, Replica, Key(key), NO_RIGHT, DATA, Reads;
    /// Scans the receiver's entries of a secondary index.
    IndexScan = 64: find::IndexScan { positions <= KEYS_TAIL_BYTES_MAX } => IndexScanned(find::IndexScanReply) { entries <= DUMP_TAIL_BYTES_MAX };
        NODES, Replica, Shared, NO_RIGHT, DATA, Reads;
    /// Scans the receiver's feed index of a bucket.
    FeedScan = 52: feed::FeedScan => FeedScanned(feed::FeedScanReply) { entries <= KEYS_TAIL_BYTES_MAX };
        NODES, Direct, Shared, NO_RIGHT, DATA, Reads;
    /// Reports a change that the receiver has subscribed to.
    FeedNotify = 53: feed::FeedFilter => FeedNotified(feed::FeedNotified);
        NODES, Direct, Shared, NO_RIGHT, DATA, Reads;
    /// Requests the delete markers and the horizon of the receiver's feed index.
    Markers = 54: feed::MarkerScan => Markers(feed::MarkerScanReply) { keys <= KEYS_TAIL_BYTES_MAX };
        NODES, Direct, Shared, NO_RIGHT, DATA, Reads;
    /// Performs one step of tombstone garbage collection.
    Collect = 44: gc::GcRequest { watermarks <= WATERMARKS_TAIL_BYTES_MAX } => Collected(gc::GcReply) { watermarks <= WATERMARKS_TAIL_BYTES_MAX };
        NODES, Direct, Background, NO_RIGHT, DATA, Repeatable;
    /// Scans the receiver's rows of all buckets in a range that the sender has quarantined.
    RepairScan = 58: keys::RepairScan => RepairScanned(keys::RepairScanReply) { rows <= KEYS_TAIL_BYTES_MAX };
        NODES, Direct, Shared, NO_RIGHT, DATA, Reads;
    /// Carries a step of the bootstrap protocol, with which a host founds or enters a cluster.
    Inquire = 59: membership::InquiryMessage { message <= PARTITIONS_TAIL_BYTES_MAX } => Inquired(membership::InquiryMessage) { message <= VIEW_TAIL_BYTES_MAX };
        NODES, Startup, Background, NO_RIGHT, NO_DATA, Once;
    /// Asks whether the receiver reaches another process with the ID of the starting sender.
    Duplicate = 60: DuplicateQuery => Duplicate(DuplicateReply);
        NODES, Startup, Background, NO_RIGHT, NO_DATA, Reads;
    /// Measures the latency of a round trip, with or without a commit.
    Probe = 61: hop_latencies::LatencyProbe => Probed(hop_latencies::LatencyProbeReply);
        NODES, Direct, Shared, NO_RIGHT, NO_DATA, Reads;
    /// Asks which writes some completed reads have missed.
    CheckReads = 62: traffic::CheckReads { reads <= KEYS_TAIL_BYTES_MAX } => CheckedReads(traffic::CheckedReads);
        NODES, Direct, Shared, NO_RIGHT, DATA, Reads;
}

/// A request of any kind, whose caller matches the reply.
impl Message for Request {
    type Reply = Reply;

    fn wrap(self) -> Request {
        self
    }

    fn unwrap_reply(reply: Reply) -> Option<Reply> {
        Some(reply)
    }
}

/// Both comparisons have the same reply.
impl Message for request::CompareRootsRequest {
    type Reply = reply::CompareReply;

    fn wrap(self) -> Request {
        Request::CompareRoots(self)
    }

    fn unwrap_reply(reply: Reply) -> Option<Self::Reply> {
        request::CompareRequest::unwrap_reply(reply)
    }
}

impl Reply {
    /// Returns the sender's [fence token](reply::ReplicateReply::fence), if the reply has one.
    pub fn fence(&self) -> Option<u64> {
        match self {
            Reply::Replicated(reply::ReplicateReply { fence, .. })
            | Reply::Fetched(reply::FetchReply { fence, .. })
            | Reply::RangeScanned(range::RangeScanReply { fence, .. })
            | Reply::Pong(reply::Pong { fence, .. }) => Some(*fence),
            _ => None,
        }
    }
}

impl Request {
    /// Returns the conditions under which a node starts to handle the request.
    pub fn admission(&self) -> Admission {
        match self {
            // A starting node must learn the grants and revocations.
            Request::BucketChange(body) if body.change == request::RegistryChange::Join => {
                Admission::Control
            }
            Request::Get(get) if get.newer_than.is_some() => {
                Admission::Client(ClientOperation::Watch)
            }
            _ => self.kind().rules().admission,
        }
    }

    /// Checks that a peer with the given protocol version understands the whole request. An older
    /// peer would skip the fields of a feature that it lacks, and report success.
    ///
    /// # Errors
    /// [`FrameError::TooNew`].
    pub fn check_supported(&self, peer_protocol: u16) -> Result<(), FrameError> {
        let since = match self {
            Request::BucketChange(body) if let Some(used) = body.change.feature() => used.protocol,
            _ => self.kind().since(),
        };
        match since > peer_protocol {
            true => Err(FrameError::TooNew { kind: self.kind(), since, peer_protocol }),
            false => Ok(()),
        }
    }
}

impl MessageKind {
    /// Returns the first [`PROTOCOL`](crate::PROTOCOL) version that supports this kind. It is never
    /// sent to older peers.
    pub fn since(self) -> u16 {
        match self {
            MessageKind::Find | MessageKind::IndexScan => Feature::SECONDARY_INDEXES.protocol,
            MessageKind::Resend | MessageKind::Batch => 7,
            _ => feature::FIRST_PROTOCOL,
        }
    }
}

// The bodies of messages that belong to no other module.

/// Asks a member to ping the sender's node ID. The sender does not listen yet, so any process that
/// responds is another one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DuplicateQuery {}

/// The reply to a [`DuplicateQuery`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DuplicateReply {
    /// True if another process with the sender's node ID has responded.
    pub is_duplicate: bool,
}
