//! A cluster with several strong buckets, in which a test chooses the anchor of a transaction and
//! the steps that are lost.

use std::{cmp::Reverse, sync::Arc, time::Duration};

use atoll_client::{Client, Kind, Options, ReadValue};
use atoll_client_tests::connect;
use atoll_node::storage::{Keyspace, Store as _, record::StoredRecord, rows};
use atoll_node_backup::{
    cut::{BackupTransport, ConsistentCut},
    writer::{BackupMetadata, BackupSetWriter},
};
use atoll_node_tests::lossy::drop_requests;
use atoll_paxos::{ChangeCondition, RegisterRecord, Stamp, TransactionPhase};
use atoll_ring::{Alteration, NodeId, Replication, TopologyChange, View};
use atoll_wire::{
    BackupPage, BackupRequest, BucketId, Failure, Reply, Request, TransactRequest, TransactionPart,
    bucket::{BucketSpec, Layout, Properties, decisions},
};
use bytes::Bytes;
use tempfile::TempDir;

use crate::{bucket::once, cluster::TestCluster};

pub struct Shop {
    pub cluster: TestCluster,
    pub client: Client,
}

/// One attempt of a transaction that increments a key in each of its buckets.
#[derive(Clone)]
pub struct Attempt {
    pub operation: u128,
    pub decisions: BucketId,
    pub parts: Vec<TransactionPart>,
    pub buckets: Vec<String>,
    pub context: Bytes,
    /// The proposer of the anchor, and that of the last key. No key has the anchor's proposer, so
    /// the steps that finish the transaction cross the network.
    pub proposers: [NodeId; 2],
}

impl Attempt {
    pub fn request(&self, is_retry: bool) -> Request {
        Request::Transact(TransactRequest::new(self.context.clone(), is_retry, &self.parts))
    }
}

pub fn in_bucket(name: &str) -> Options {
    Options { bucket: Some(name.into()), ..Options::default() }
}

pub fn is_finish(request: &Request) -> bool {
    matches!(request, Request::StrongWrite(it) if matches!(it.phase, TransactionPhase::Finish { .. }))
}

impl Shop {
    /// Starts a cluster with these buckets; see [`Shop::create`].
    pub async fn start(nodes: u32, buckets: &[&str]) -> Shop {
        Shop::new(TestCluster::start(nodes).await, buckets).await
    }

    /// Starts three nodes in each of `eu` and `us`.
    pub async fn start_datacenters(buckets: &[&str]) -> Shop {
        let rtt = Duration::from_millis(10);
        Shop::new(TestCluster::start_datacenters("eu=3,us=3", "3", rtt).await, buckets).await
    }

    /// Starts two nodes in `eu` and three in `us`, all of which are owners of every partition.
    pub async fn start_with_majority_in_us(buckets: &[&str]) -> Shop {
        let (sizes, rtt) = ("eu=2,us=3", Duration::from_millis(10));
        Shop::new(TestCluster::start_datacenters(sizes, sizes, rtt).await, buckets).await
    }

    async fn new(cluster: TestCluster, buckets: &[&str]) -> Shop {
        let shop = Shop { client: connect(&cluster, 1).await, cluster };
        for bucket in buckets {
            shop.create(bucket).await;
        }
        shop
    }

    pub async fn connect(&self, number: u32) -> Client {
        connect(&self.cluster, number).await
    }

    /// Creates the strong bucket `NAME`, the sorted one `NAME[]` or the pinned one `NAME@PIN`.
    pub async fn create(&self, text: &str) {
        let (name, pin) = text.split_once('@').map_or((text, None), |(a, b)| (a, Some(b)));
        let spec = BucketSpec {
            name: name.trim_end_matches("[]").into(),
            kind: Kind::Strong,
            n: None,
            datacenters: pin.iter().map(|name| name.parse().expect("a datacenter")).collect(),
            layout: Layout { sorted: name.ends_with("[]"), ..Layout::default() },
            properties: Properties::default(),
        };
        let options = Options { via: Some(NodeId(1)), ..Options::default() };
        self.client.create_bucket(spec, &options).await.expect("n1 is up");
    }

    pub async fn id(&self, name: &str) -> BucketId {
        self.client.bucket_named(name).await.expect("the bucket exists").0
    }

    pub async fn drop_bucket(&self, name: &str) {
        self.client.drop_bucket(self.id(name).await, &Options::default()).await.expect("up");
    }

    /// Returns the change that pins the buckets to these datacenters, or to all if there are none.
    pub async fn pin(&self, buckets: &[&str], datacenters: &[&str]) -> TopologyChange {
        let mut altered = Vec::new();
        for name in buckets {
            let (_, definition) = self.client.bucket_named(name).await.expect("it exists");
            altered.push(((*name).into(), definition.on_ring()));
        }
        let names = datacenters.iter().map(|name| name.parse().expect("a datacenter")).collect();
        TopologyChange::Replication(Alteration {
            buckets: altered,
            n: None,
            datacenters: Some(names),
        })
    }

    /// Drops the requests to all running nodes that match `is_lost`, replacing any earlier filter.
    pub fn drop_requests(&self, is_lost: fn(&Request) -> bool) {
        drop_requests(&self.cluster, &self.cluster.up(), is_lost);
    }

    pub fn row(&self, bucket: BucketId, key: &[u8]) -> Bytes {
        rows::data(self.cluster.view.partition(bucket.token(key)), bucket, key)
    }

    fn proposer(&self, bucket: BucketId, replication: Replication, key: &[u8]) -> NodeId {
        let view = &self.cluster.view;
        let owners = view.owners(view.partition(bucket.token(key))).of(replication);
        let size =
            |node: &NodeId| view.datacenter_of(*node).map(|id| owners.in_datacenter(id).max_len());
        owners.all().into_iter().min_by_key(|node| Reverse(size(node))).expect("it has owners")
    }

    /// Plans an attempt whose anchor's proposer is the first node in the anchor's datacenters.
    pub async fn plan(&self, buckets: &[&str]) -> Attempt {
        let (_, replication) = self.decision_bucket(buckets).await;
        let owners = self.cluster.view.owners(atoll_ring::Partition(0)).of(replication).all();
        self.plan_at(owners[0], buckets).await
    }

    async fn decision_bucket(&self, buckets: &[&str]) -> (BucketId, Replication) {
        let mut definitions = Vec::new();
        for name in buckets {
            definitions.push(self.client.bucket_named(name).await.expect("it exists").1);
        }
        let bucket = decisions::bucket_for(&self.cluster.view, definitions.iter());
        let datacenters = bucket.decision_datacenters().expect("a decision bucket");
        (bucket, Replication { n: u8::MAX, datacenters })
    }

    /// Plans an attempt whose anchor has this proposer.
    pub async fn plan_at(&self, proposer: NodeId, buckets: &[&str]) -> Attempt {
        let (decisions, replication) = self.decision_bucket(buckets).await;
        let is_at_proposer = |operation| {
            self.proposer(decisions, replication, &decisions::anchor_key(operation)) == proposer
        };
        // `Mutation::RetryWithNewAnchor` moves the anchor to that of the neighboring ID.
        let operation = (2..).find(|it| is_at_proposer(*it) && is_at_proposer(it ^ 1));
        let (mut parts, mut used) = (Vec::new(), vec![proposer]);
        for name in buckets {
            let (id, definition) = self.client.bucket_named(name).await.expect("it exists");
            let proposer =
                |key: &Bytes| self.proposer(id, definition.replication(&self.cluster.view), key);
            let mut keys = (0..).map(|number| Bytes::from(format!("key {number} of {name}")));
            let key = keys.find(|key| !used.contains(&proposer(key))).expect("a node is left");
            used.push(proposer(&key));
            parts.push(increment(id, key));
        }
        Attempt {
            operation: operation.expect("the range is unbounded"),
            decisions,
            parts,
            buckets: buckets.iter().map(|name| (*name).into()).collect(),
            context: Bytes::new(),
            proposers: [proposer, used[buckets.len()]],
        }
    }

    pub async fn send(
        &self,
        via: NodeId,
        attempt: &Attempt,
        is_retry: bool,
    ) -> Result<Reply, Failure> {
        let client = self.cluster.client_of(attempt.decisions);
        client.call_as(attempt.operation, via, attempt.request(is_retry), 3000).await
    }

    /// Commits a transaction whose keys keep their intents, because all finishing steps are lost.
    pub async fn commit_unfinished(&self, buckets: &[&str]) -> Attempt {
        let attempt = self.plan(buckets).await;
        self.drop_requests(is_finish);
        self.send(attempt.proposers[0], &attempt, false).await.expect("all nodes are up");
        attempt
    }

    /// Commits further transactions at the anchor of `attempt`, on other keys of one bucket.
    pub async fn reuse_anchor(&self, attempt: &Attempt, bucket: &str, count: usize) {
        let (mut next, id) = (attempt.clone(), self.id(bucket).await);
        for number in 0..count {
            next.operation += 4096;
            next.parts = vec![increment(id, format!("other {number}").into())];
            let reply = self.send(attempt.proposers[0], &next, false).await.expect("up");
            let Reply::Many(replies) = reply else { panic!("{reply:?}") };
            let Some(Reply::Written(written)) = replies.decode_replies().expect("valid").pop()
            else {
                panic!("{replies:?}")
            };
            next.context = written.context;
        }
    }

    /// Returns true if a read finds the increment of one part.
    pub async fn has_increment(&self, attempt: &Attempt, part: usize) -> bool {
        let via = Some(attempt.proposers[1]).filter(|node| self.cluster.up().contains(node));
        let options = Options { via, ..in_bucket(&attempt.buckets[part]) };
        let read = self.client.read(&attempt.parts[part].key, &options).await;
        read.is_ok_and(|read| text(&read.value) == "1")
    }

    /// Returns the values of a snapshot, with an empty string for an absent key.
    pub async fn snapshot(&self, keys: &[(&str, Bytes)]) -> Vec<String> {
        let reads = self.client.snapshot_across(keys, &Options::default()).await;
        reads.expect("the keys are not changing").iter().map(|read| text(&read.value)).collect()
    }

    /// Returns the number of commit records that the anchor of `attempt` has on its proposer.
    pub fn commit_records(&self, attempt: &Attempt) -> usize {
        let row = self.row(attempt.decisions, &decisions::anchor_key(attempt.operation));
        let stored = self.cluster.store(attempt.proposers[0]).read(Keyspace::Data, &row);
        let stored = stored.expect("in memory").expect("the anchor was written");
        let state = StoredRecord::decode(&row, &stored).expect("an intact record").state;
        let history = &state.paxos_record().expect("a strong key").operations;
        let record = RegisterRecord::from_parts(Stamp::default(), 0, None, history);
        record.expect("a valid history").committed().len()
    }

    pub async fn back_up(&self, without: &[NodeId]) -> TempDir {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let id = self.cluster.client().next_operation();
        let set = BackupSetWriter::create(dir.path(), id, None).expect("the directory is empty");
        let cut = ConsistentCut::take(self, set.backup, without, Duration::from_millis(500)).await;
        let mut cut = cut.expect("the nodes cover all buckets");
        let snapshots = cut.copy(self, &set, None, |_, _| ()).await.expect("the nodes are up");
        let metadata = BackupMetadata { testnet: None, taken: ("now".into(), 1) };
        set.finish(&cut.view, &snapshots, &cut.coverage, metadata).expect("it is writable");
        dir
    }
}

impl BackupTransport for Shop {
    type Error = Failure;

    fn view(&self) -> Arc<View> {
        self.cluster.view.clone()
    }

    async fn call(
        &self,
        node: NodeId,
        request: BackupRequest,
        _: Duration,
    ) -> Result<BackupPage, Failure> {
        match self.cluster.client().call(node, Request::Backup(request), 5000).await? {
            Reply::BackedUp(page) => Ok(page),
            other => panic!("unexpected reply to a backup: {other:?}"),
        }
    }
}

fn increment(bucket: BucketId, key: Bytes) -> TransactionPart {
    let (condition, operation) = (ChangeCondition::None, once(1).encode().into());
    TransactionPart { key, condition, token: 0, ttl_ms: None, bucket: Some(bucket), operation }
}

pub fn text(value: &ReadValue) -> String {
    let ReadValue::Strong { value, .. } = value else { panic!("{value:?}") };
    String::from_utf8_lossy(value.as_deref().unwrap_or_default()).into()
}
