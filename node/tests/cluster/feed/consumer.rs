//! A bucket with a change feed, and a consumer that keeps a copy of it.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use atoll_antientropy::{Kind, Operation, ReadValue};
use atoll_node::{
    GC_PERIOD, HintLimits,
    storage::{Keyspace, Store as _, rows},
};
use atoll_paxos::TransactionPhase;
use atoll_ring::{Epoch, MembershipCommand, MembershipEntry, NodeId, Partition, TopologyChange};
use atoll_wire::{
    BucketChange, BucketId, Channel, Envelope, ErrorCode, Failure, RegistryChange, Reply, Request,
    Role, StrongWrite, WriteRequest,
    bucket::{BucketSpec, Layout, Properties},
    feed::{FeedRequest, FeedRow},
};
use bytes::Bytes;
use tokio::time::sleep;

use crate::{
    bucket::{VisibleValue, put},
    cluster::{DEFAULT, RequestOptions, TestClient, TestCluster, blind},
};

/// Long enough for two GC rounds and their sweeps.
pub const GC_TIME: Duration = Duration::from_secs(20);

/// The retention of the bucket.
pub const RETENTION: Duration = Duration::from_secs(100);

/// A cluster with garbage collection and one bucket that has a feed. Anti-entropy is paused.
pub struct FeedCluster {
    pub cluster: TestCluster,
    pub bucket: BucketId,
}

impl FeedCluster {
    /// Starts three nodes with an `lww` bucket.
    pub async fn start() -> FeedCluster {
        FeedCluster::with(3, 3, Kind::Lww, false).await
    }

    pub async fn with(nodes: u32, copies: u8, kind: Kind, sorted: bool) -> FeedCluster {
        let mut cluster =
            TestCluster::start_with_replicas(nodes, copies, HintLimits::default()).await;
        cluster.gc_period = Some(GC_PERIOD);
        let all = cluster.up();
        cluster.crash_all(&all);
        cluster.boot_all(&all).await;
        cluster.settle().await;
        FeedCluster { bucket: create_bucket(&cluster, "followed", kind, sorted).await, cluster }
    }

    pub fn client(&self) -> TestClient {
        self.cluster.client_of(self.bucket)
    }

    pub fn partition(&self, key: &str) -> Partition {
        self.cluster.view.partition(self.bucket.token(key.as_bytes()))
    }

    pub fn owners(&self, key: &str) -> Vec<NodeId> {
        self.cluster.view.owners(self.partition(key)).all()
    }

    pub fn row(&self, key: &str) -> Bytes {
        rows::data(self.partition(key), self.bucket, key.as_bytes())
    }

    /// Returns the number of rows of a keyspace on all running nodes.
    pub fn rows(&self, space: Keyspace) -> u64 {
        self.cluster.up().into_iter().map(|node| self.cluster.store(node).rows(space)).sum()
    }

    /// Applies an operation with the default quorum, and lets it reach all owners.
    pub async fn write(&self, key: &str, operation: &Operation, ttl_ms: Option<u64>) {
        let write = WriteRequest::new(key.to_owned().into(), Default::default(), operation);
        let request = Request::Write(WriteRequest { ttl_ms, ..write });
        self.client().call(self.cluster.up()[0], request, 1000).await.expect("a majority is up");
        sleep(Duration::from_millis(10)).await;
    }

    pub async fn put(&self, key: &str, value: &str) {
        self.write(key, &put(value), None).await;
    }

    /// Writes a value to the first `n` owners only, through the first one.
    pub async fn put_on(&self, n: u8, key: &str, value: &str) {
        let options = RequestOptions { n: Some(n), w: Some(n), ..DEFAULT };
        let written = self.client().put(self.owners(key)[0], key, value, &blind(), &options).await;
        written.expect("the owners are up");
    }

    pub async fn delete(&self, key: &str) {
        self.write(key, &Operation::Clear, None).await;
    }

    /// Runs one phase of a transaction that writes `v` to a strong key.
    pub async fn transaction_step(&self, operation: u128, key: &str, phase: TransactionPhase) {
        let write = WriteRequest::put(key.to_owned().into(), Default::default(), "v".into());
        let request = Request::StrongWrite(StrongWrite { phase, ..write.into() });
        let envelope = Envelope {
            epoch: self.cluster.view.epoch(),
            remaining_ms: 1000,
            operation,
            bucket: self.bucket,
            trace: false,
            role: Role::Node,
            may_release: false,
            traceparent: None,
            definition: None,
            sent_ms: 0,
            api_token: None,
        };
        let port = self.cluster.network.port(NodeId(2));
        let reply = port.call(NodeId(1), Channel::Request, envelope, request).await;
        assert!(matches!(reply, Ok((_, Reply::Written(_)))), "{reply:?}");
    }

    /// Deletes a key and waits until no owner has its tombstone.
    pub async fn delete_and_collect(&self, key: &str) {
        self.delete(key).await;
        sleep(GC_TIME).await;
        for owner in self.owners(key) {
            assert_eq!(self.cluster.store(owner).get(Keyspace::Data, &self.row(key)), Ok(None));
        }
    }

    /// Moves the partition of a key with one replica to another node.
    pub async fn move_away(&mut self, key: &str) {
        let (partition, base) = (self.partition(key), self.cluster.view.epoch());
        let moves = BTreeMap::from([(partition, vec![NodeId(self.owners(key)[0].0 % 3 + 1)])]);
        let change = TopologyChange::Rebalance;
        self.change_ring(MembershipCommand::Change { base, change, moves }).await;
        self.change_ring(MembershipCommand::Begin { partitions: vec![partition] }).await;
        let partitions = vec![(partition, self.cluster.view.epoch())];
        self.change_ring(MembershipCommand::Finish { partitions }).await;
    }

    pub async fn change_ring(&mut self, command: MembershipCommand) {
        let cluster = &mut self.cluster;
        let entry = MembershipEntry { epoch: Epoch(cluster.view.epoch().0 + 1), at_ms: 0, command };
        cluster.view = Arc::new(cluster.view.apply(&entry).expect("the ring change is valid"));
        for node in cluster.up() {
            let adopted = cluster.node(node).adopt((*cluster.view).clone(), &[], Vec::new()).await;
            adopted.expect("the in-memory store does not fail");
        }
        sleep(Duration::from_secs(10)).await;
    }

    /// Returns a consumer that has read the entire bucket.
    pub async fn follow(&self) -> Consumer {
        self.follow_with(all_rows()).await
    }

    pub async fn follow_with(&self, request: FeedRequest) -> Consumer {
        let mut consumer = Consumer::new(request);
        consumer.catch_up(self).await;
        consumer
    }
}

pub async fn change_bucket(cluster: &TestCluster, change: RegistryChange) -> BucketId {
    let change = BucketChange { change, requested_ms: 0, registry: Bytes::new() };
    match cluster.client().call(NodeId(1), Request::BucketChange(change), 1000).await {
        Ok(Reply::BucketChanged(changed)) => changed.bucket,
        other => panic!("unexpected reply to a bucket change: {other:?}"),
    }
}

pub async fn create_bucket(
    cluster: &TestCluster,
    name: &str,
    kind: Kind,
    sorted: bool,
) -> BucketId {
    let feed_retention_ms = Some(RETENTION.as_secs() * 1000);
    let spec = BucketSpec {
        name: name.into(),
        kind,
        n: None,
        datacenters: Vec::new(),
        layout: Layout { sorted, feed: true, ..Layout::default() },
        properties: Properties { feed_retention_ms, ..Properties::default() },
    };
    change_bucket(cluster, RegistryChange::Create(spec)).await
}

pub fn all_rows() -> FeedRequest {
    FeedRequest { limit: 7, ..FeedRequest::default() }
}

pub fn one_key(key: &str) -> FeedRequest {
    FeedRequest { key: Some(key.to_owned().into()), ..all_rows() }
}

#[derive(Clone)]
pub struct Consumer {
    pub request: FeedRequest,
    copy: BTreeMap<String, String>,
    /// The number of changes that were delivered, including repeated ones.
    pub delivered: usize,
    pages: usize,
}

impl Consumer {
    pub fn new(request: FeedRequest) -> Consumer {
        Consumer { request, copy: BTreeMap::new(), delivered: 0, pages: 0 }
    }

    /// Returns the copy as `key=value`, with a slash before a sort key.
    pub fn rows(&self) -> Vec<String> {
        let row = |(key, value)| format!("{key}={value}").replace("\0\u{1}", "/");
        self.copy.iter().map(row).collect()
    }

    /// Applies one page, each from another coordinator. Returns true if it has caught up.
    pub async fn page(&mut self, feed: &FeedCluster) -> Result<bool, Failure> {
        let nodes = feed.cluster.up();
        self.pages += 1;
        let (via, request) = (nodes[self.pages % nodes.len()], Request::Feed(self.request.clone()));
        let reply = feed.client().call(via, request, 5000 + self.request.wait_ms).await?;
        let Reply::Feed(page) = reply else { panic!("unexpected reply: {reply:?}") };
        for row in FeedRow::decode_all(&page.rows).expect("the rows are well formed") {
            let key = String::from_utf8_lossy(&row.key).into_owned();
            let value = ReadValue::decode(&row.reading).expect("the value is well formed");
            match VisibleValue::from_read_value(&value) {
                _ if row.deleted => self.copy.remove(&key),
                VisibleValue::Values(values) => self.copy.insert(key, values.join("|")),
                other => self.copy.insert(key, format!("{other:?}")),
            };
            self.delivered += 1;
        }
        self.request.cursor = page.cursor;
        Ok(page.caught_up)
    }

    /// Applies pages until one has caught up, and returns the copy.
    pub async fn catch_up(&mut self, feed: &FeedCluster) -> Vec<String> {
        for _ in 0..200 {
            if self.page(feed).await.expect("the feed is available") {
                return self.rows();
            }
        }
        panic!("the consumer never caught up");
    }

    /// Returns the error with which the next page fails.
    pub async fn refusal(&mut self, feed: &FeedCluster) -> ErrorCode {
        self.page(feed).await.expect_err("the page is refused").code
    }
}
