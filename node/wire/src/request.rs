//! What may be asked.
//!
//! Every request travels with an [`Envelope`]: what is true of all of them. Fields marked "tail" are the raw bytes
//! behind the header and are never copied by the codec.

use atoll_antientropy::Floor;
use atoll_antientropy::Operation;
use atoll_paxos::{Ballot, Condition};
use atoll_ring::{Epoch, QuorumRequest};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::{
    AccessChange, BucketId, DotParts, Role,
    bucket::{Alteration, Creation},
};

/// What every request carries, whatever it asks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Envelope {
    /// The view the sender planned with.
    pub epoch: Epoch,
    /// Milliseconds left of the whole request when it was sent. The receiver drops the work when they are over.
    pub left_ms: u32,
    /// The same for every hop and repetition of one operation; drawn at random by the client.
    pub operation: u128,
    /// The bucket spoken about.
    pub bucket: BucketId,
    /// Whoever works on it notes its steps, see [`crate::Trace`].
    pub trace: bool,
    /// The role the sender speaks in; must be in its certificate.
    pub role: Role,
}

/// Which of the streams to a peer: traffic of one class does not hold up another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Lane {
    /// Pings, views, status: small and never late.
    Control,
    /// What a client is waiting for.
    Request,
    /// Hints and repair: may wait.
    Bulk,
}

impl Lane {
    /// All lanes, in the order of their index.
    pub const ALL: [Lane; 3] = [Lane::Control, Lane::Request, Lane::Bulk];
}

/// Who opens this lane.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hello {
    /// Which lane the stream shall be.
    pub lane: Lane,
    /// The node that speaks, if it is one. Its certificate must name it.
    pub node: Option<u32>,
    /// The cluster the speaker belongs to, if it knows.
    pub cluster: Option<[u8; 16]>,
    /// Which messages it understands: its [`PROTOCOL`](crate::PROTOCOL).
    pub speaks: u16,
}

/// A sign of life.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ping {
    /// The sender.
    pub node: u32,
    /// The sender's current start; the default until the receiver has answered its [`Recall`].
    pub start: Start,
    /// What the sender holds of the partitions that both own.
    pub roots: Roots,
    /// The digest of the buckets that the sender knows.
    pub buckets: u64,
}

/// Identifies one start of a node. The default value means "no start".
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Start {
    /// Counts the starts of the data directory, from 1. It repeats after a rollback.
    pub number: u64,
    /// Drawn at random for each start.
    pub id: u64,
}

/// The trees of all partitions that two nodes share, in one number. Equal numbers under the same epoch: equal states, so
/// that equality costs nothing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Roots {
    /// The combination of the roots.
    pub sum: u64,
    /// Whether the sender may say so: a node in doubt confirms no equality.
    pub vouched: bool,
    /// Bit i: the sender has lost its memory, and does not know again what was agreed on about strong keys of all partitions whose number
    /// modulo 64 is i.
    pub forgotten: u64,
}

/// Asks for the current view.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ViewQuery {
    /// The epoch of the view that the asker has; 0 = none. Whoever is a little behind gets what has changed since.
    pub have: u64,
}

/// Asks a node about itself.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StatusQuery {}

/// Changes what is known of buckets, or who may use them. Whoever is asked does it alone, tells all it can reach, and says who has heard.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BucketChange {
    /// What shall change.
    pub change: Change,
    /// When that was asked, in milliseconds since 1970, by the client's clock; 0 = unknown. For display only.
    pub asked_ms: u64,
    /// Tail: the sender's registry, if it is to be taken over.
    #[serde(skip)]
    pub registry: Bytes,
}

/// What shall change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Change {
    /// There shall be such a bucket.
    Create(Creation),
    /// Its properties shall be others.
    Alter(BucketId, Alteration),
    /// It shall be gone, with all its data.
    Drop(BucketId),
    /// Whatever the sender knows, which is a node.
    Join,
    /// Who may do what.
    Access(AccessChange),
}

/// Asks for all buckets that the receiver knows.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BucketsQuery {
    /// The digest of what the asker knows; 0 = nothing. Whoever knows the same answers with nothing.
    pub have: u64,
}

/// Changes a key: a put, a delete, or whatever its kind of value allows.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Write {
    /// The key, 1 to [`crate::limits::KEY_BYTES_MAX`] bytes.
    pub key: Bytes,
    /// The context token of what the writer has seen; empty = it says nothing, so a value becomes a sibling of whatever is
    /// there, and what takes something away is preceded by a strict read.
    pub context: Bytes,
    /// The context token of what the writer's session has seen of the key, empty = nothing yet: the change comes after all of
    /// that. None = no session.
    pub session: Option<Bytes>,
    /// n, w, pw, dw, sloppy; r for the read that precedes what takes something away.
    pub quorum: QuorumRequest,
    /// How long the value shall be shown, in milliseconds from its coordinator's receipt; none = as the bucket says,
    /// [`Write::FOR_EVER`] = without an end whatever the bucket says.
    pub ttl_ms: Option<u64>,
    /// How often the request was handed from node to node.
    pub hops: u8,
    /// Whose request it is: what stands for the name in the certificate. Nodes say it when they hand a request on; of
    /// everybody else it is known.
    pub user: u128,
    /// What must be so for the change to be made; in strong buckets only.
    pub condition: Condition,
    /// The same was asked for before, by whoever, and may have been done. Of strong buckets only.
    pub tried: bool,
    /// The answer shall have the reading after the change, like `RETURNING` in SQL: see [`Stored::returned`](crate::Stored::returned).
    pub returning: bool,
    /// Tail: the canonical bytes of an operation; `antientropy` says how.
    #[serde(skip)]
    pub operation: Bytes,
}

impl Write {
    /// A value that is shown without an end.
    pub const FOR_EVER: u64 = u64::MAX;

    /// A change by somebody who says nothing of what was seen.
    pub fn new(key: Bytes, quorum: QuorumRequest, operation: &Operation) -> Self {
        Write {
            key,
            context: Bytes::new(),
            session: None,
            quorum,
            ttl_ms: None,
            hops: 0,
            user: 0,
            condition: Condition::None,
            tried: false,
            returning: false,
            operation: operation.encode().into(),
        }
    }

    /// A put by somebody who says nothing of what was seen.
    pub fn put(key: Bytes, quorum: QuorumRequest, value: Bytes) -> Self {
        Self::new(key, quorum, &Operation::Put { value, expires_ms: None })
    }
}

/// Reads a key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Get {
    /// The key.
    pub key: Bytes,
    /// The context token of what the reader's session has seen of the key, empty = nothing yet: the answer knows all of that,
    /// and no crash takes it back. None = no session.
    pub session: Option<Bytes>,
    /// n, r, pr, sloppy.
    pub quorum: QuorumRequest,
    /// What happens to owners that turn out to be behind.
    pub repair: Repair,
    /// Of a strong key: the answer waits until there is a newer revision than this, or until time is nearly over. None = it does not wait.
    pub newer_than: Option<u64>,
}

/// What a read does for owners that hold less than it found.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub enum Repair {
    /// They get the joined state after the client has its answer.
    #[default]
    Async,
    /// The client has its answer when so many replicas hold, fsynced, what it found, that any later read of as many meets
    /// one of them: n - r + 1, and not fewer than r. Such reads never go back.
    Blocking,
    /// Nothing.
    None,
}

impl Repair {
    /// All of them.
    pub const ALL: [Repair; 3] = [Repair::Async, Repair::Blocking, Repair::None];

    /// The word for settings.
    pub fn word(self) -> &'static str {
        match self {
            Repair::Async => "async",
            Repair::Blocking => "blocking",
            Repair::None => "none",
        }
    }
}

/// When a replica shall acknowledge. The later one is greater.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Ack {
    /// As soon as reads would see it.
    Written,
    /// When it is fsynced.
    Durable,
}

/// Joins a state into the receiver's own.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replicate {
    /// The key.
    pub key: Bytes,
    /// When to answer.
    pub ack: Ack,
    /// The receiver is no owner: it shall keep the state as a hint for this one.
    pub hint_for: Option<u32>,
    /// The event of the change that waits for this acknowledgement; none for repairs and for hints that are delivered.
    pub event: Option<DotParts>,
    /// The floor that the state was held under, if it is a replica's whole state.
    pub floor: Floor,
    /// Tail: the canonical bytes of a state or delta.
    #[serde(skip)]
    pub state: Bytes,
}

impl Replicate {
    /// A state for an owner, to be acknowledged when it is fsynced.
    pub fn durably(key: Bytes, state: Bytes) -> Replicate {
        Replicate { key, ack: Ack::Durable, hint_for: None, event: None, floor: Floor::NONE, state }
    }
}

/// Asks for the receiver's own state of a key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fetch {
    /// The key.
    pub key: Bytes,
    /// Answer after the commit that holds what is answered: no crash takes it back.
    pub durable: bool,
    /// The receiver is no owner: it shall answer with the hints it holds for the key.
    pub hints: bool,
    /// Of a longer state only the length is wanted; 0 = whatever there is.
    pub bytes_max: u32,
    /// The digest of the state that the asker holds. Whoever holds the same says so instead of sending it.
    pub held: Option<[u8; 16]>,
    /// Of a strong key: the receiver shall promise to accept nothing below this ballot, from its answer on.
    pub ballot: Option<Ballot>,
}

/// Asks for the state of repair, partition by partition.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RepairQuery {}

/// Asks the receiver to compare with every other owner, at once.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RepairRun {
    /// One partition; none = all that the receiver owns.
    pub partition: Option<u16>,
    /// Somebody has decided that keys which are damaged or in doubt on every owner are what is left of them.
    pub accept_loss: bool,
}

/// Asks for raw states of one partition as they lie on the receiver's disk, a page at a time.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Dump {
    /// The partition.
    pub partition: u16,
    /// What is kept for others instead of the own records.
    pub hints: bool,
    /// The row after which to go on; empty = from the beginning.
    pub after: Bytes,
}

/// Announces a start of the sender. The receiver changes its fence token, and returns the last start
/// that it knew and the highest ballot round that it may have promised.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Recall {
    /// The sender.
    pub node: u32,
    /// The sender's current start.
    pub start: Start,
}

/// The roots of the partitions that both own, as the leaves of a tree in the order of the partitions: the hashes of the
/// children of some of its places, so that many equal partitions cost little.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CompareRoots {
    /// Tail: how deep the places lie (one byte), then per place its path and the hashes of its children; `antientropy` says
    /// how.
    #[serde(skip)]
    pub roots: Bytes,
}

/// The hashes of the children of some places of a partition's tree.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Compare {
    /// The partition.
    pub partition: u16,
    /// Which tree of the partition: that of buckets with so many copies.
    pub n: u8,
    /// How deep the places lie; 0 = the root.
    pub level: u8,
    /// Tail: per place its path and the hashes of its children; `antientropy` says how.
    #[serde(skip)]
    pub hashes: Bytes,
}

/// The fingerprints of all keys in some places of a partition's tree.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entries {
    /// The partition.
    pub partition: u16,
    /// Which tree of the partition.
    pub n: u8,
    /// How deep the places lie.
    pub level: u8,
    /// Tail: per place its path and the fingerprints; `antientropy` says how.
    #[serde(skip)]
    pub fingerprints: Bytes,
}
