//! The buckets of a run, and the mapping of key names to them.
//!
//! A key has its ID in the workload ([`atoll_workload::keys`]) as its name. A prefix before a slash
//! names its bucket. In a sorted bucket, all names are rows of one key.

use std::time::Duration;

use atoll_antientropy::Kind;
use atoll_node::storage::rows;
use atoll_ring::{DatacenterId, NodeId, Replication, RingBucket};
use atoll_wire::{
    BucketChange, BucketId, RESERVED_KEY_PREFIX, RegistryChange, Reply, Request,
    bucket::{BucketSpec, DEFAULT_BUCKET, Definition, Layout, PinnedDatacenters, Properties},
    row_key,
};
use atoll_workload::{
    Environment as _,
    keys::{Key, NARROW_KEYS, OPERATION_SHARD, WIDE_KEYS, operation_shard},
};
use bytes::Bytes;

use crate::{
    clients::send_raw,
    cluster::{REPLICATION_FACTOR, SimCluster},
    profile,
    world::SharedWorld,
};

/// The replication factor of [`WIDE_KEYS`]. It equals the initial number of owners per partition,
/// which may later be lowered and raised again.
pub const WIDE_REPLICAS: u8 = REPLICATION_FACTOR + 2;

/// The buckets of [`NARROW_KEYS`] and of [`WIDE_KEYS`].
const NARROW_BUCKET: &str = "second";
const WIDE_BUCKET: &str = "third";

/// The bucket that replaces the default one in a run with rows, feeds or TTLs.
const REGISTER_BUCKET: &str = "followed";

/// The strong buckets that the lock and the log have to themselves.
const LOCK_BUCKET: &str = "locks";
const LOG_BUCKET: &str = "logs";

/// The keys that are not in the bucket of their prefix if a run spreads them. The suffix of a
/// bucket's name says whether it is sorted or pinned.
const SPREAD_KEYS: [(&str, &str); 5] = [
    ("strong/b", "strong-rows"),
    ("strong/n", "strong-pinned"),
    ("ledger/b", "ledger-rows"),
    ("ledger/c", "ledger-pinned"),
    ("ledger/d", "ledger-pinned"),
];

/// The strong bucket of the first account of [`crate::transfers`].
const LEDGER_BUCKET: &str = "ledger";

/// The key whose rows a sorted bucket holds.
pub(crate) const SORTED_KEY: &str = "k\0";

/// The options that the buckets of a run share.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub struct BucketOptions {
    /// True if most registers, the flags and the strong keys are rows.
    pub has_rows: bool,
    /// The retention of the change feeds, if there are any.
    pub feed_retention_ms: Option<u64>,
    /// The TTL, if there is one.
    pub ttl_ms: Option<u64>,
    /// True if indexes are altered. The maps are then rows, and only the bucket of most registers
    /// begins with a feed.
    pub alters_indexes: bool,
    /// True if the strong keys are spread over several buckets.
    pub is_spread: bool,
}

impl BucketOptions {
    /// Returns every bucket that a run may use, starting with that of most registers.
    pub(crate) fn buckets(self, cluster: &profile::Layout) -> Vec<(BucketId, Definition)> {
        let BucketOptions { has_rows, feed_retention_ms, ttl_ms, alters_indexes, .. } = self;
        let first = if self == BucketOptions::default() { DEFAULT_BUCKET } else { REGISTER_BUCKET };
        let registers = [first, NARROW_BUCKET, WIDE_BUCKET].map(|name| (name, Kind::Register));
        let others = Kind::ALL
            .into_iter()
            .filter(|kind| *kind != Kind::Register)
            .map(|kind| (kind.as_str(), kind));
        let define = |(name, kind): (&str, Kind)| {
            let is_indexed = has_rows && name == REGISTER_BUCKET;
            let feed_retention_ms = feed_retention_ms.filter(|_| !alters_indexes || name == first);
            let is_pinned =
                (name == NARROW_BUCKET && cluster.pins_narrow_bucket) || name.ends_with("-pinned");
            let pinned = is_pinned.then_some((DatacenterId(0), cluster.nodes[0]));
            let definition = Definition {
                name: name.to_owned().try_into().expect("a valid name"),
                kind,
                initial_n: match name {
                    NARROW_BUCKET => 2,
                    WIDE_BUCKET => WIDE_REPLICAS,
                    _ => REPLICATION_FACTOR,
                },
                initial_pin: PinnedDatacenters(pinned.into_iter().collect()),
                generation: 0,
                layout: Layout {
                    sorted: is_indexed
                        || name == LOG_BUCKET
                        || (alters_indexes && kind == Kind::Map)
                        || name.ends_with("-rows")
                        || (has_rows && matches!(name, "strong" | "flag")),
                    index: is_indexed.then(|| Layout::WHOLE_VALUE.into()),
                    indexes: Default::default(),
                    feed: feed_retention_ms.is_some(),
                },
                properties: Properties { feed_retention_ms, ttl_ms, ..Properties::default() },
            };
            (definition.id(), definition)
        };
        let spread = SPREAD_KEYS.map(|(_, bucket)| bucket);
        let strong = [LOCK_BUCKET, LOG_BUCKET, LEDGER_BUCKET]
            .into_iter()
            .chain(spread)
            .map(|name| (name, Kind::Strong));
        registers.into_iter().chain(others).chain(strong).map(define).collect()
    }
}

impl SimCluster {
    fn find_bucket(&self, key: &str) -> &(BucketId, Definition) {
        let spread =
            SPREAD_KEYS.iter().find(|(name, _)| self.bucket_options.is_spread && *name == key);
        let name = match key.split_once('/') {
            _ if let Some((_, bucket)) = spread => *bucket,
            Some((bucket, _)) => bucket,
            None if NARROW_KEYS.contains(&key) => NARROW_BUCKET,
            None if WIDE_KEYS.contains(&key) => WIDE_BUCKET,
            None => return &self.buckets[0],
        };
        self.buckets
            .iter()
            .find(|(_, bucket)| bucket.name.as_str() == name)
            .expect("a bucket of this run")
    }

    /// Returns the bucket of a key.
    pub fn bucket(&self, key: &str) -> BucketId {
        self.find_bucket(key).0
    }

    /// Returns the definition of a key's bucket.
    pub fn definition(&self, key: &str) -> &Definition {
        &self.find_bucket(key).1
    }

    /// Returns the value from which a view derives the owners of a key.
    pub fn on_ring(&self, key: &str) -> RingBucket {
        let (id, definition) = self.find_bucket(key);
        id.on_ring(definition)
    }

    /// Like [`SimCluster::on_ring`], for a data row. It may also belong to a decision bucket or to
    /// the journal of [`crate::transfers`].
    pub fn on_ring_of_row(&self, data_row: &Bytes) -> RingBucket {
        let (id, _) = rows::bucket_and_key(data_row).expect("a data row");
        match self.buckets.iter().find(|(other, _)| *other == id) {
            Some((_, definition)) => id.on_ring(definition),
            None if id.holds_decisions() => Definition::for_decisions(id, &self.head()).on_ring(),
            None => Replication::everywhere(REPLICATION_FACTOR).into(),
        }
    }

    /// Returns the bucket and the record key of a name.
    pub fn locate(&self, name: &str) -> (BucketId, Bytes) {
        let bucket = self.bucket(name);
        let key = without_bucket(name).as_bytes();
        match name {
            OPERATION_SHARD => (bucket, operation_shard()),
            _ if bucket.is_sorted() => (bucket, row_key::encode(SORTED_KEY.as_bytes(), key)),
            _ => (bucket, Bytes::copy_from_slice(key)),
        }
    }

    /// Describes a key to the workload.
    pub fn workload_key(&self, name: &str) -> Key {
        let bucket = self.definition(name);
        let key = without_bucket(name);
        Key::new(name, name, bucket, if bucket.layout.sorted { SORTED_KEY } else { key }, key)
    }

    /// Returns the name of the key of a data row. Reserved keys, and the keys of the buckets that
    /// [`crate::transfers`] creates and drops, all count as [`OPERATION_SHARD`].
    pub fn key_name(&self, data_row: &Bytes) -> String {
        let (id, key) = rows::bucket_and_key(data_row).expect("a data row");
        match self.buckets.iter().find(|(other, _)| *other == id) {
            _ if key.starts_with(RESERVED_KEY_PREFIX) => OPERATION_SHARD.into(),
            Some((_, bucket)) if bucket.kind != Kind::Register => {
                let prefix = bucket.name.as_str().split('-').next().unwrap_or_default();
                format!("{prefix}/{}", key_text(&key))
            }
            None if self.bucket_options.is_spread => OPERATION_SHARD.into(),
            _ => key_text(&key),
        }
    }
}

fn without_bucket(name: &str) -> &str {
    name.split_once('/').map_or(name, |(_, key)| key)
}

/// Returns a plain key, or the sort key of a row, as text.
fn key_text(key: &Bytes) -> String {
    let sort_key = row_key::decode(key).map(|(_, sort_key)| sort_key);
    String::from_utf8_lossy(sort_key.as_ref().unwrap_or(key)).into_owned()
}

/// Returns false for the keys in which the client library stores its locks, logs and operation IDs,
/// and for accounts. Their clients check them, and the history does not contain them.
pub fn is_recorded(key: &str) -> bool {
    key != OPERATION_SHARD
        && !matches!(key.split_once('/'), Some((LOCK_BUCKET | LOG_BUCKET | LEDGER_BUCKET, _)))
}

/// Returns the request for a change of the registry.
pub fn change_request(change: RegistryChange, registry: Bytes) -> Request {
    Request::BucketChange(BucketChange { change, requested_ms: 0, registry })
}

/// Creates the buckets of these keys, trying the nodes in turn until one is serving.
pub async fn create<K: AsRef<str>>(world: &SharedWorld, from: NodeId, keys: &[K]) {
    let mut created = vec![BucketId::default_bucket(REPLICATION_FACTOR)];
    let mut nodes = world.nodes().into_iter().cycle();
    for key in keys.iter().map(K::as_ref) {
        let (id, bucket) = world.cluster().find_bucket(key).clone();
        let change = RegistryChange::Create(BucketSpec {
            name: bucket.name.as_str().into(),
            kind: bucket.kind,
            n: Some(bucket.initial_n),
            datacenters: bucket.initial_pin.names(),
            layout: bucket.layout,
            properties: bucket.properties,
        });
        let request = change_request(change, Bytes::new());
        while !created.contains(&id) {
            let via = nodes.next().expect("a node");
            let limit = Duration::from_secs(1);
            match send_raw(world, (from, via), "", limit, |_| request.clone()).await {
                Some(Reply::BucketChanged(reply)) => {
                    assert_eq!(reply.bucket, id, "the ID of the bucket of {key}");
                    created.push(id);
                }
                _ => tokio::time::sleep(Duration::from_millis(100)).await,
            }
        }
    }
}
