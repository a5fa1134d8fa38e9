//! The keys of a workload. Each has an ID, such as `counter/up`, which determines its use. A prefix
//! names the bucket, and a key without one is a register.

use std::{cell::RefCell, time::Duration};

use atoll_check::Op;
use atoll_client::{ContextToken, Dot, NodeId, Options, Row, View, bucket::Definition};
use atoll_ring::Token;

/// The registers that receive most requests. A workload has at least the first.
pub const HOT_KEYS: [&str; 4] = ["a", "b", "c", "d"];

/// Registers that are rarely written, so that a lost write is not soon masked by a new one.
pub const COLD_KEYS: [&str; 3] = ["x", "y", "z"];

/// Registers in a bucket with two replicas, so that the third owner of a partition stores none.
pub const NARROW_KEYS: [&str; 3] = ["p", "q", "r"];

/// Optional registers in a bucket with five replicas.
pub const WIDE_KEYS: [&str; 3] = ["s", "t", "u"];

/// Registers that are written, read and deleted in turn, so that they often have no value.
pub const QUEUE_KEYS: [&str; 6] = ["q1", "q2", "q3", "q4", "q5", "q6"];

/// The keys of the other convergent kinds. The first counter receives only positive increments,
/// which allows stricter checks on its reads. The second map has only fields that can be cleared.
pub const TYPED_KEYS: [&str; 9] =
    ["counter/up", "counter/a", "set/a", "set/b", "flag/a", "max/a", "lww/a", "map/a", "map/b"];

/// An optional second flag. If both flags are rows, they are also used as the elements of a set.
pub const SECOND_FLAG: &str = "flag/b";

/// The strong keys. The last one is only incremented.
pub const STRONG_KEYS: [&str; 3] = ["strong/a", "strong/b", "strong/n"];

/// A strong key that is written, deleted and then only read until its tombstone is collected.
pub const COLLECTED_KEY: &str = "strong/c";

/// The strong key that the lock protects.
pub const GUARDED_KEY: &str = "strong/guarded";

/// The lock, in a strong bucket that is not sorted. The history does not contain it.
pub const LOCK_KEY: &str = "locks/lock";

/// A row of the log, in a sorted strong bucket. The history does not contain it.
pub const LOG_KEY: &str = "logs/end";

/// The reserved key that records all operation IDs of strong writes; see [`operation_shard`]. The
/// history does not contain it. It requires a correct cluster time.
pub const OPERATION_SHARD: &str = "strong/operations";

/// Returns the record key of [`OPERATION_SHARD`]. Workers use only IDs that belong to this shard,
/// so that they contend for it and a simulator knows where they are stored.
pub fn operation_shard() -> bytes::Bytes {
    atoll_client::operation_shard_key(0, &[])
}

/// A key or row, and the replies that the workers have received about it.
pub struct Key {
    pub(crate) id: String,
    /// The name in the history.
    pub(crate) name: String,
    pub(crate) bucket: Definition,
    pub(crate) on_ring: atoll_ring::RingBucket,
    pub(crate) key: String,
    /// Empty unless the bucket is sorted.
    pub(crate) sort_key: String,
    pub(crate) row: Row,
    pub(crate) token: Token,
    /// The contexts that were returned, in the order received.
    pub(crate) issued: RefCell<Vec<IssuedContext>>,
    /// The acknowledged puts of a register that no later one has superseded.
    pub(crate) acknowledged: RefCell<Vec<Dot>>,
}

/// A context that a worker has received, and that any worker may send with a write.
#[derive(Clone)]
pub(crate) struct IssuedContext {
    /// The operation that returned it.
    pub op: Op,
    /// The worker that received it.
    pub worker: u32,
    pub token: ContextToken,
}

impl Key {
    /// Describes the key that has this ID, and this name in the history. All rows of a sorted
    /// bucket must belong to one key; in other buckets, `sort_key` is ignored.
    pub fn new(id: &str, name: &str, bucket: &Definition, key: &str, sort_key: &str) -> Key {
        let row = if bucket.layout.sorted { Row::new(key, sort_key) } else { Row::from(key) };
        Key {
            id: id.into(),
            name: name.into(),
            bucket: bucket.clone(),
            on_ring: bucket.on_ring(),
            key: key.into(),
            sort_key: if bucket.layout.sorted { sort_key.into() } else { String::new() },
            token: bucket.id().token(&row),
            row,
            issued: RefCell::default(),
            acknowledged: RefCell::default(),
        }
    }

    pub(crate) fn options(&self, timeout_ms: u64) -> Options {
        let timeout = Some(Duration::from_millis(timeout_ms));
        Options { timeout, ..Options::in_bucket(self.bucket.name.as_str()) }
    }

    pub(crate) fn owners(&self, view: &View) -> Vec<NodeId> {
        view.bucket_owners(view.partition(self.token), self.on_ring).all()
    }

    /// Records a returned context, unless it is empty.
    pub(crate) fn issue(&self, op: Op, worker: u32, token: Option<&ContextToken>) {
        let token = token.filter(|token| !token.as_bytes().is_empty()).cloned();
        self.issued.borrow_mut().extend(token.map(|token| IssuedContext { op, worker, token }));
    }
}
