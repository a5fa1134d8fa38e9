//! The table of all messages, with their numbers, permitted senders, and request and reply types.
//!
//! To add a message, add a row here and a struct for each direction. The table generates
//! [`MessageKind`], [`Request`] and the codec in [`crate::frame`].

use atoll_ring::Epoch;
use bytes::Bytes;

use crate::{
    BackupRequest, BucketChange, BucketsQuery, CompareRequest, CompareRootsRequest, CopyRequest,
    CoverageRequest, DumpRequest, EntriesRequest, Envelope, ExplainRequest, FaultsRequest,
    FetchRequest, Frame, FrameError, GcRequest, GetRequest, Hello, HopLatencyQuery, InternodeBatch,
    ListRequest, ManyRequest, MovesQuery, Ping, ProposeRequest, RaftRequest, RecallRequest,
    RepairQuery, RepairRun, ReplicateRequest, Reply, ResidualQuery, Role, ScanRequest, StatusQuery,
    StrongWrite, TransactRequest, ViewQuery, WriteRequest,
    changes::{ChangesRequest, ProofRequest},
    feed::{FeedFilter, FeedRequest, FeedScan, MarkerScan},
    frame::{EncodedFrame, FLAG_FAILED, FLAG_REPLY, encode},
    history::HistoryQuery,
    limits::{
        COMPARE_TAIL_BYTES_MAX, DUMP_TAIL_BYTES_MAX, KEYS_TAIL_BYTES_MAX, MANY_TAIL_BYTES_MAX,
        OPERATION_TAIL_BYTES_MAX, PARTITIONS_TAIL_BYTES_MAX, REGISTRY_TAIL_BYTES_MAX,
        STATE_TAIL_BYTES_MAX, TRANSACTION_TAIL_BYTES_MAX, VIEW_TAIL_BYTES_MAX,
        WATERMARKS_TAIL_BYTES_MAX, WRITE_TAIL_BYTES_MAX,
    },
    range::{RangeRequest, RangeScan},
    relay::RelayRequest,
};

const ALL_ROLES: &[Role] = &Role::ALL;
const NODES: &[Role] = &[Role::Node];
const USERS: &[Role] = &[Role::Client, Role::Operator];
const OPERATORS: &[Role] = &[Role::Operator];
const NODES_AND_OPERATORS: &[Role] = &[Role::Node, Role::Operator];

/// Each row has the form `Kind = number, senders: request body { tail } => reply { tail }`. A tail
/// names the body field that is sent as raw bytes, and its size limit.
macro_rules! messages {
    ($(
        $(#[$about:meta])*
        $kind:ident = $number:literal, $from:ident:
        $body:ident $({ $($tail:ident).+ <= $cap:ident })?
        => $reply:ident $({ $($reply_tail:ident).+ <= $reply_cap:ident })?;
    )*) => {
        /// The message type of a frame. A request and its reply have the same kind.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum MessageKind {
            $(#[doc = concat!("See [`", stringify!($body), "`].")] $kind,)*
        }

        /// A request.
        #[derive(Clone, Debug, PartialEq, Eq)]
        pub enum Request {
            $($(#[$about])* $kind($body),)*
        }

        impl MessageKind {
            /// All kinds.
            pub const ALL: [MessageKind; [$($number),*].len()] = [$(MessageKind::$kind),*];

            /// Returns the number used on the wire. Numbers below 16 are cluster messages, those
            /// from 16 are client requests, and those from 32 are internode messages. 18 (formerly
            /// delete) and 35 (formerly the announcement of a new incarnation) are reserved.
            pub fn number(self) -> u8 {
                match self { $(MessageKind::$kind => $number,)* }
            }

            pub(crate) fn from_number(number: u8) -> Option<MessageKind> {
                match number { $($number => Some(MessageKind::$kind),)* _ => None }
            }

            /// Returns the roles that may send a request of this kind.
            pub(crate) fn senders(self) -> &'static [Role] {
                match self { $(MessageKind::$kind => $from,)* }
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
                    let (epoch, mut failure) = self.body::<_, Box<crate::Failure>>()?;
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
    (@cap $cap:ident) => { $cap };
    (@tail) => { &EMPTY_TAIL };
    (@tail $tail:expr) => { $tail };
}

static EMPTY_TAIL: Bytes = Bytes::new();

messages! {
    /// Identifies the sender. It is the first message on every channel, and a peer is not
    /// considered up until it replies.
    Hello = 1, ALL_ROLES: Hello => Welcome;
    /// Checks liveness and exchanges view epochs.
    Ping = 2, NODES: Ping => Pong;
    /// Requests the current view.
    View = 3, ALL_ROLES: ViewQuery => View { view <= VIEW_TAIL_BYTES_MAX };
    /// Requests the node's status.
    Status = 4, ALL_ROLES: StatusQuery => Status;
    /// Requests the anti-entropy repair status.
    RepairStatus = 5, OPERATORS: RepairQuery => RepairStatus { partitions <= PARTITIONS_TAIL_BYTES_MAX };
    /// Starts an anti-entropy repair immediately.
    RepairRun = 6, OPERATORS: RepairRun => RepairRun;
    /// Requests raw stored states.
    Dump = 7, OPERATORS: DumpRequest => Dumped { rows <= DUMP_TAIL_BYTES_MAX };
    /// Proposes a ring change.
    Propose = 8, NODES_AND_OPERATORS: ProposeRequest { command <= PARTITIONS_TAIL_BYTES_MAX } => Proposed;
    /// Requests the progress of partition moves.
    Moves = 9, NODES_AND_OPERATORS: MovesQuery => Moves { moves <= PARTITIONS_TAIL_BYTES_MAX };
    /// Creates, alters or drops a bucket, or merges the sender's registry.
    /// [`Role::may_send_request`] applies further checks depending on the change.
    BucketChange = 10, ALL_ROLES: BucketChange { registry <= REGISTRY_TAIL_BYTES_MAX } => BucketChanged;
    /// Requests the bucket registry.
    Buckets = 11, ALL_ROLES: BucketsQuery => Buckets { registry <= REGISTRY_TAIL_BYTES_MAX };
    /// Queries or replaces the injected faults.
    Faults = 12, OPERATORS: FaultsRequest => Faults;
    /// Performs one step of a backup.
    Backup = 13, OPERATORS: BackupRequest => BackedUp { data <= DUMP_TAIL_BYTES_MAX };
    /// Requests the residual records of deleted data.
    Residual = 14, OPERATORS: ResidualQuery => Residual;
    /// Writes a key. A node that is not an owner forwards the request to one.
    Write = 16, ALL_ROLES: WriteRequest { operation <= WRITE_TAIL_BYTES_MAX } => Written { returned.reading <= STATE_TAIL_BYTES_MAX };
    /// Installs a record from a backup in a staged bucket. See [`WriteRequest::is_restore`].
    Restore = 29, NODES_AND_OPERATORS: WriteRequest { operation <= STATE_TAIL_BYTES_MAX } => Written;
    /// Reads a key.
    Get = 17, ALL_ROLES: GetRequest => Found { reading <= STATE_TAIL_BYTES_MAX };
    /// Performs several independent reads and writes.
    Many = 19, USERS: ManyRequest { requests <= MANY_TAIL_BYTES_MAX } => Many { replies <= MANY_TAIL_BYTES_MAX };
    /// Lists the keys that have a value.
    List = 20, USERS: ListRequest => Listed { keys <= KEYS_TAIL_BYTES_MAX };
    /// Reads a page of the rows of a key.
    Range = 25, USERS: RangeRequest { intervals <= KEYS_TAIL_BYTES_MAX } => Range { rows <= DUMP_TAIL_BYTES_MAX };
    /// Reads a page of a change feed.
    Feed = 26, USERS: FeedRequest => Feed { rows <= DUMP_TAIL_BYTES_MAX };
    /// Requests the execution plan for a key.
    Explain = 21, USERS: ExplainRequest => Explained;
    /// Requests the response latencies of the node's peers.
    HopLatencies = 22, USERS: HopLatencyQuery => HopLatencies;
    /// Requests the node's recent statistics and events.
    History = 28, USERS: HistoryQuery => History;
    /// Writes a strong key with a fencing token or, between nodes, performs a transaction step.
    StrongWrite = 23, ALL_ROLES: StrongWrite { write.operation <= OPERATION_TAIL_BYTES_MAX } => Written;
    /// Writes several strong keys atomically.
    Transact = 24, USERS: TransactRequest { parts <= TRANSACTION_TAIL_BYTES_MAX } => Many { replies <= MANY_TAIL_BYTES_MAX };
    /// Merges a state into the receiver's replica.
    Replicate = 32, NODES: ReplicateRequest { state <= STATE_TAIL_BYTES_MAX } => Replicated;
    /// Merges a state into several replicas in the receiver's datacenter.
    Relay = 50, NODES: RelayRequest { write.state <= STATE_TAIL_BYTES_MAX } => Relayed;
    /// Requests the receiver's state of a key.
    Fetch = 33, NODES: FetchRequest => Fetched { state <= STATE_TAIL_BYTES_MAX };
    /// Announces a start of the sender and requests its last known start.
    Recall = 34, NODES: RecallRequest => Recalled;
    /// Compares the Merkle roots of the shared partitions.
    CompareRoots = 36, NODES: CompareRootsRequest { roots <= COMPARE_TAIL_BYTES_MAX } => Differing { which <= COMPARE_TAIL_BYTES_MAX };
    /// Compares the children of the given Merkle tree cells.
    Compare = 37, NODES: CompareRequest { hashes <= COMPARE_TAIL_BYTES_MAX } => Differing { which <= COMPARE_TAIL_BYTES_MAX };
    /// Compares the keys in the given Merkle tree leaves.
    Entries = 38, NODES: EntriesRequest { fingerprints <= COMPARE_TAIL_BYTES_MAX } => Unmatched { entries <= COMPARE_TAIL_BYTES_MAX };
    /// Carries a Raft message between voters.
    Raft = 39, NODES: RaftRequest { message <= VIEW_TAIL_BYTES_MAX } => Raft { message <= VIEW_TAIL_BYTES_MAX };
    /// Requests the rows of a partition that the sender is joining.
    Copy = 40, NODES: CopyRequest => Copied { rows <= DUMP_TAIL_BYTES_MAX };
    /// Checks which of the given rows the receiver has stored.
    Covered = 41, NODES: CoverageRequest { rows <= COMPARE_TAIL_BYTES_MAX } => Covering { flags <= COMPARE_TAIL_BYTES_MAX };
    /// Carries several replicate or fetch requests.
    Batch = 43, NODES: InternodeBatch { requests <= MANY_TAIL_BYTES_MAX } => Batched { replies <= MANY_TAIL_BYTES_MAX };
    /// Requests the changes that the receiver has applied since the last poll.
    Changes = 47, NODES: ChangesRequest => Changes { changes <= COMPARE_TAIL_BYTES_MAX };
    /// Asks an owner whether it can answer a read with a staleness bound alone.
    Proof = 57, NODES: ProofRequest => Proof;
    /// Scans the receiver's rows of a bucket.
    Scan = 42, NODES: ScanRequest => Scanned { rows <= KEYS_TAIL_BYTES_MAX };
    /// Scans the receiver's rows of a key.
    RangeScan = 51, NODES: RangeScan { intervals <= KEYS_TAIL_BYTES_MAX } => RangeScanned { rows <= DUMP_TAIL_BYTES_MAX };
    /// Scans the receiver's feed index of a bucket.
    FeedScan = 52, NODES: FeedScan => FeedScanned { entries <= KEYS_TAIL_BYTES_MAX };
    /// Reports a change that the receiver has subscribed to.
    FeedNotify = 53, NODES: FeedFilter => FeedNotified;
    /// Requests the delete markers and the horizon of the receiver's feed index.
    Markers = 54, NODES: MarkerScan => Markers { keys <= KEYS_TAIL_BYTES_MAX };
    /// Performs one step of tombstone garbage collection.
    Collect = 44, NODES: GcRequest { watermarks <= WATERMARKS_TAIL_BYTES_MAX } => Collected { watermarks <= WATERMARKS_TAIL_BYTES_MAX };
}

impl MessageKind {
    /// Returns the first [`PROTOCOL`](crate::PROTOCOL) version that supports this kind. It is never
    /// sent to older peers.
    pub fn since(self) -> u16 {
        // Protocol 5 is the oldest supported one. Match on `self` here when a kind is added.
        5
    }

    /// Checks that a peer with the given protocol version supports this kind.
    ///
    /// # Errors
    /// [`FrameError::TooNew`].
    pub fn check_supported(self, peer_protocol: u16) -> Result<(), FrameError> {
        match self.since() {
            since if since > peer_protocol => {
                Err(FrameError::TooNew { kind: self, since, peer_protocol })
            }
            _ => Ok(()),
        }
    }
}
