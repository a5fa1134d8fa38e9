//! Every message in one table: its number, who may ask it, what is asked and what comes back.
//!
//! A new kind of message is a new row here and a struct for each side. The table makes [`Kind`], [`Request`] and the codec of
//! [`crate::frame`].

use atoll_ring::Epoch;
use bytes::Bytes;

use crate::{
    Backup, Batch, BucketChange, BucketsQuery, Collect, Compare, CompareRoots, Copy, Covered, Dump,
    Entries, Envelope, Explain, FaultsRequest, Fetch, Frame, FrameError, Get, Hello, LegsQuery,
    List, Many, MovesQuery, Ping, Propose, Raft, Recall, RemainsQuery, RepairQuery, RepairRun,
    Replicate, Reply, Role, Scan, StatusQuery, StrongWrite, Transact, ViewQuery, Write,
    frame::{Encoded, FLAG_FAILED, FLAG_REPLY, encode},
    limits::{
        COMPARE_TAIL_BYTES_MAX, DUMP_TAIL_BYTES_MAX, FLOORS_TAIL_BYTES_MAX, KEYS_TAIL_BYTES_MAX,
        MANY_TAIL_BYTES_MAX, OPERATION_TAIL_BYTES_MAX, PARTITIONS_TAIL_BYTES_MAX,
        REGISTRY_TAIL_BYTES_MAX, STATE_TAIL_BYTES_MAX, TRANSACTION_TAIL_BYTES_MAX,
        VIEW_TAIL_BYTES_MAX,
    },
};

const ANYBODY: &[Role] = &Role::ALL;
const NODES: &[Role] = &[Role::Node];
const USERS: &[Role] = &[Role::Client, Role::Operator];
const OPERATORS: &[Role] = &[Role::Operator];
const NODES_AND_OPERATORS: &[Role] = &[Role::Node, Role::Operator];

/// One row: `Kind = number, who may ask: body of the request, its tail => reply, its tail`. A tail is the field of the body that
/// travels as raw bytes, and how many it may have.
macro_rules! messages {
    ($(
        $(#[$about:meta])*
        $kind:ident = $number:literal, $from:ident:
        $asked:ident $({ $($tail:ident).+ <= $cap:ident })?
        => $reply:ident $({ $($reply_tail:ident).+ <= $reply_cap:ident })?;
    )*) => {
        /// What a frame is about. Requests and their replies share the kind.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum Kind {
            $(#[doc = concat!("See [`crate::", stringify!($asked), "`].")] $kind,)*
        }

        /// A request.
        #[derive(Clone, Debug, PartialEq, Eq)]
        pub enum Request {
            $($(#[$about])* $kind($asked),)*
        }

        impl Kind {
            /// All kinds.
            pub const ALL: [Kind; [$($number),*].len()] = [$(Kind::$kind),*];

            /// The number on the wire: below 16 about the cluster, from 16 from clients, from 32 between nodes. 18 was a delete
            /// before it became an operation, 35 a node's new incarnation before the membership log knew it; they stay free.
            pub fn number(self) -> u8 {
                match self { $(Kind::$kind => $number,)* }
            }

            pub(crate) fn from_number(number: u8) -> Option<Kind> {
                match number { $($number => Some(Kind::$kind),)* _ => None }
            }

            /// The roles that may send a request of this kind.
            pub(crate) fn senders(self) -> &'static [Role] {
                match self { $(Kind::$kind => $from,)* }
            }

            /// Most bytes a tail of this kind may have, for a request and for a reply.
            pub(crate) fn tail_bytes_max(self, reply: bool) -> usize {
                match (self, reply) {
                    $(
                        (Kind::$kind, false) => messages!(@cap $($cap)?),
                        (Kind::$kind, true) => messages!(@cap $($reply_cap)?),
                    )*
                }
            }
        }

        impl Request {
            /// The kind it travels as.
            pub fn kind(&self) -> Kind {
                match self { $(Request::$kind(_) => Kind::$kind,)* }
            }
        }

        impl Frame {
            /// The request in this frame.
            ///
            /// # Errors
            /// It is a reply, or its header is malformed.
            pub fn request(&self) -> Result<(Envelope, Request), FrameError> {
                if self.reply || self.failed {
                    return Err(FrameError::Direction);
                }
                match self.kind {
                    $(Kind::$kind => {
                        #[allow(unused_mut, reason = "without a tail nothing is put in")]
                        let (envelope, mut body) = self.body::<_, $asked>()?;
                        $(body $(.$tail)+ = self.tail.clone();)?
                        Ok((envelope, Request::$kind(body)))
                    })*
                }
            }

            /// The reply in this frame and the epoch of its sender.
            ///
            /// # Errors
            /// It is a request, or its header is malformed.
            pub fn reply(&self) -> Result<(Epoch, Reply), FrameError> {
                if !self.reply {
                    return Err(FrameError::Direction);
                }
                if self.failed {
                    let (epoch, failure) = self.body()?;
                    return Ok((epoch, Reply::Failed(failure)));
                }
                match self.kind {
                    $(Kind::$kind => {
                        let (epoch, body) = self.body()?;
                        #[allow(unused_mut, reason = "without a tail nothing is put in")]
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
        /// [`FrameError::TooLong`] if a part is over its cap. Checked here too, so that a peer never has to cut us off.
        pub fn encode_request(
            id: u64,
            envelope: &Envelope,
            request: &Request,
        ) -> Result<Encoded, FrameError> {
            match request {
                $(Request::$kind(body) => {
                    let tail = messages!(@tail $(&body $(.$tail)+)?);
                    encode(Kind::$kind, 0, id, &(envelope, body), tail)
                })*
            }
        }

        /// Encodes a reply to a request of this kind.
        ///
        /// # Errors
        /// [`FrameError::TooLong`] if a part is over its cap, [`FrameError::Direction`] if the reply does not belong to the kind.
        pub fn encode_reply(
            kind: Kind,
            id: u64,
            epoch: Epoch,
            reply: &Reply,
        ) -> Result<Encoded, FrameError> {
            match (kind, reply) {
                (_, Reply::Failed(body)) => {
                    encode(kind, FLAG_REPLY | FLAG_FAILED, id, &(epoch, body), &NOTHING)
                }
                $((Kind::$kind, Reply::$reply(body)) => {
                    let tail = messages!(@tail $(&body $(.$reply_tail)+)?);
                    encode(kind, FLAG_REPLY, id, &(epoch, body), tail)
                })*
                (_, _) => Err(FrameError::Direction),
            }
        }
    };
    (@cap) => { 0 };
    (@cap $cap:ident) => { $cap };
    (@tail) => { &NOTHING };
    (@tail $tail:expr) => { $tail };
}

static NOTHING: Bytes = Bytes::new();

messages! {
    /// First on every lane: who I am. Until it is answered a peer does not count as up.
    Hello = 1, ANYBODY: Hello => Welcome;
    /// Are you there, and which view have you?
    Ping = 2, NODES: Ping => Pong;
    /// Give me your view.
    View = 3, ANYBODY: ViewQuery => View { view <= VIEW_TAIL_BYTES_MAX };
    /// How are you?
    Status = 4, ANYBODY: StatusQuery => Status;
    /// How does your repair stand?
    RepairStatus = 5, OPERATORS: RepairQuery => RepairStatus { partitions <= PARTITIONS_TAIL_BYTES_MAX };
    /// Compare now.
    RepairRun = 6, OPERATORS: RepairRun => RepairRun;
    /// Give me your raw states.
    Dump = 7, OPERATORS: Dump => Dumped { rows <= DUMP_TAIL_BYTES_MAX };
    /// Change the ring.
    Propose = 8, NODES_AND_OPERATORS: Propose { command <= PARTITIONS_TAIL_BYTES_MAX } => Proposed;
    /// How do your moves go?
    Moves = 9, NODES_AND_OPERATORS: MovesQuery => Moves { moves <= PARTITIONS_TAIL_BYTES_MAX };
    /// Create, alter or drop a bucket, or take over what I know of them. [`Role::may_ask`] asks for more, by what shall change.
    BucketChange = 10, ANYBODY: BucketChange { registry <= REGISTRY_TAIL_BYTES_MAX } => BucketChanged;
    /// Which buckets do you know?
    Buckets = 11, ANYBODY: BucketsQuery => Buckets { registry <= REGISTRY_TAIL_BYTES_MAX };
    /// What goes wrong on you, on purpose; or what shall?
    Faults = 12, OPERATORS: FaultsRequest => Faults;
    /// Give me your rows as they are now.
    Backup = 13, OPERATORS: Backup => BackedUp { rows <= DUMP_TAIL_BYTES_MAX };
    /// What do you still hold of deleted data?
    Remains = 14, OPERATORS: RemainsQuery => Remains;
    /// Change a key. Nodes hand it over to an owner.
    Write = 16, ANYBODY: Write { operation <= OPERATION_TAIL_BYTES_MAX } => Written { returned.reading <= STATE_TAIL_BYTES_MAX };
    /// Read what there is.
    Get = 17, ANYBODY: Get => Found { reading <= STATE_TAIL_BYTES_MAX };
    /// Several of these, each about a key of its own.
    Many = 19, USERS: Many { requests <= MANY_TAIL_BYTES_MAX } => Many { replies <= MANY_TAIL_BYTES_MAX };
    /// Which keys have a value?
    List = 20, USERS: List => Listed { keys <= KEYS_TAIL_BYTES_MAX };
    /// What would happen to a request?
    Explain = 21, USERS: Explain => Explained;
    /// How long do others take to answer you?
    Legs = 22, USERS: LegsQuery => Legs;
    /// Change a strong key, if my token is good; or, between nodes, take a step of a transaction.
    StrongWrite = 23, ANYBODY: StrongWrite { write.operation <= OPERATION_TAIL_BYTES_MAX } => Written;
    /// Change these strong keys, all or none.
    Transact = 24, USERS: Transact { parts <= TRANSACTION_TAIL_BYTES_MAX } => Many { replies <= MANY_TAIL_BYTES_MAX };
    /// Join this state into yours.
    Replicate = 32, NODES: Replicate { state <= STATE_TAIL_BYTES_MAX } => Replicated;
    /// Give me your state of a key.
    Fetch = 33, NODES: Fetch => Fetched { state <= STATE_TAIL_BYTES_MAX };
    /// What do you remember of me?
    Recall = 34, NODES: Recall => Recalled;
    /// Which of our partitions differ?
    CompareRoots = 36, NODES: CompareRoots { roots <= COMPARE_TAIL_BYTES_MAX } => Differing { which <= COMPARE_TAIL_BYTES_MAX };
    /// Which places below these differ?
    Compare = 37, NODES: Compare { hashes <= COMPARE_TAIL_BYTES_MAX } => Differing { which <= COMPARE_TAIL_BYTES_MAX };
    /// Which keys in these leaves differ?
    Entries = 38, NODES: Entries { fingerprints <= COMPARE_TAIL_BYTES_MAX } => Unmatched { entries <= COMPARE_TAIL_BYTES_MAX };
    /// A message between voters.
    Raft = 39, NODES: Raft { message <= VIEW_TAIL_BYTES_MAX } => Raft { message <= VIEW_TAIL_BYTES_MAX };
    /// Give me your rows of a partition that I join.
    Copy = 40, NODES: Copy => Copied { rows <= DUMP_TAIL_BYTES_MAX };
    /// Which of these do you hold?
    Covered = 41, NODES: Covered { rows <= COMPARE_TAIL_BYTES_MAX } => Covering { which <= COMPARE_TAIL_BYTES_MAX };
    /// Several of the two above about replicas.
    Batch = 43, NODES: Batch { requests <= MANY_TAIL_BYTES_MAX } => Batched { replies <= MANY_TAIL_BYTES_MAX };
    /// What do you hold of this bucket?
    Scan = 42, NODES: Scan => Scanned { rows <= KEYS_TAIL_BYTES_MAX };
    /// A step of tombstone collection.
    Collect = 44, NODES: Collect { floors <= FLOORS_TAIL_BYTES_MAX } => Collected { floors <= FLOORS_TAIL_BYTES_MAX };
}

impl Kind {
    /// The first [`PROTOCOL`](crate::PROTOCOL) that has this kind: whoever speaks an older one is not sent it.
    pub fn since(self) -> u16 {
        // Protocol 5 is the oldest supported one. Match on `self` here when a kind is added.
        5
    }

    /// Whether it can be sent to somebody who speaks this protocol.
    ///
    /// # Errors
    /// [`FrameError::TooNew`].
    pub fn known_to(self, speaks: u16) -> Result<(), FrameError> {
        match self.since() {
            since if since > speaks => Err(FrameError::TooNew { kind: self, since, speaks }),
            _ => Ok(()),
        }
    }
}
