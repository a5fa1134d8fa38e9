//! A cluster with a strong bucket, in which a test controls which requests are lost and which nodes
//! receive a new view.

use std::{collections::BTreeMap, sync::Arc};

use atoll_antientropy::{Kind, Operation, ReadValue};
use atoll_node::storage::rows;
use atoll_node_tests::lossy::drop_requests;
use atoll_paxos::{Ballot, ChangeCondition};
use atoll_ring::{
    Epoch, MembershipCommand, MembershipEntry, NodeId, Partition, QuorumRequest, TopologyChange,
};
use atoll_wire::{
    Channel, Envelope, Failure, FetchRequest, GetRequest, ReadRepairMode, Reply, Request, Role,
    WriteRequest,
};
use bytes::Bytes;

use crate::{
    bucket::{TestBucket, put},
    cluster::TestCluster,
};

pub const KEY: &str = "seat";

pub struct StrongFixture {
    pub cluster: TestCluster,
    pub bucket: TestBucket,
    pub partition: Partition,
}

impl StrongFixture {
    /// Starts a cluster. Also returns its nodes: the three owners of [`KEY`], proposer first, then
    /// the others.
    pub async fn start<const NODES: usize>() -> (StrongFixture, [NodeId; NODES]) {
        let cluster = TestCluster::start(NODES as u32).await;
        let bucket = TestBucket::create(&cluster, Kind::Strong).await;
        let partition = rows::partition_of_data(&bucket.row(KEY)).expect("a row");
        let mut nodes = bucket.owners(KEY);
        nodes.extend(cluster.up().into_iter().filter(|node| !bucket.owners(KEY).contains(node)));
        (StrongFixture { cluster, bucket, partition }, nodes.try_into().expect("all are up"))
    }

    pub async fn call(&self, via: NodeId, request: Request) -> Result<Reply, Failure> {
        self.bucket.client().call(via, request, 2000).await
    }

    pub async fn put(
        &self,
        via: NodeId,
        value: &str,
        condition: ChangeCondition,
    ) -> Result<(), Failure> {
        self.call(via, Request::Write(WriteRequest { condition, ..write(&put(value)) }))
            .await
            .map(drop)
    }

    /// Returns the value of a key, or empty bytes if it has none.
    pub async fn get(&self, via: NodeId, key: &str) -> Result<Bytes, Failure> {
        let (key, quorum) = (Bytes::copy_from_slice(key.as_bytes()), QuorumRequest::default());
        let get = GetRequest {
            key,
            session: None,
            quorum,
            repair: ReadRepairMode::Async,
            newer_than: None,
            max_staleness_ms: None,
            downgrade_after_ms: None,
        };
        let reply = self.call(via, Request::Get(get)).await?;
        let Reply::Found(response) = reply else { panic!("{reply:?}") };
        let read_value = ReadValue::decode(&response.reading).expect("a valid read value");
        let ReadValue::Strong { value, .. } = read_value else { panic!("{read_value:?}") };
        Ok(value.unwrap_or_default())
    }

    /// Sends a request as a node, using the latest view that the test has created.
    pub async fn as_peer(&self, from: NodeId, to: NodeId, request: Request) -> Reply {
        let (epoch, bucket) = (self.cluster.view.epoch(), self.bucket.id);
        let envelope = Envelope {
            epoch,
            remaining_ms: 1000,
            operation: 0,
            bucket,
            trace: false,
            role: Role::Node,
            may_release: false,
            traceparent: None,
            definition: None,
            sent_ms: 0,
            api_token: None,
        };
        let call = self.cluster.network.port(from).call(to, Channel::Request, envelope, request);
        call.await.expect("the peer is up").1
    }

    /// Makes `owners` promise a high ballot to a proposer that then stops.
    pub async fn prepare(&self, proposer: NodeId, owners: &[NodeId]) -> Ballot {
        let partition_epoch = self.cluster.view.last_changed(self.partition);
        let ballot = Ballot { partition_epoch, round: 100, node: proposer, start: 0 };
        for owner in owners {
            let fetch = FetchRequest {
                key: KEY.into(),
                durable: true,
                hints: false,
                bytes_max: 0,
                known_digest: None,
                ballot: Some(ballot),
            };
            let reply = self.as_peer(proposer, *owner, Request::Fetch(fetch)).await;
            assert!(matches!(&reply, Reply::Fetched(it) if it.promised.is_none()), "{reply:?}");
        }
        ballot
    }

    /// Starts moving the partition of [`KEY`]. The first new owner receives the view and spreads it
    /// to the nodes it can reach.
    pub async fn begin_move(&mut self, owners: [NodeId; 3]) {
        let moves = BTreeMap::from([(self.partition, owners.to_vec())]);
        let base = self.cluster.view.epoch();
        self.change_ring(
            owners[0],
            MembershipCommand::Change { base, change: TopologyChange::Rebalance, moves },
        )
        .await;
        self.change_ring(owners[0], MembershipCommand::Begin { partitions: vec![self.partition] })
            .await;
    }

    pub async fn change_ring(&mut self, via: NodeId, command: MembershipCommand) {
        let entry =
            MembershipEntry { epoch: Epoch(self.cluster.view.epoch().0 + 1), at_ms: 0, command };
        let next = self.cluster.view.apply(&entry).expect("valid command");
        self.cluster.view = Arc::new(next.clone());
        self.cluster.node(via).adopt(next, &[], Vec::new()).await.expect("the view is stored");
        self.cluster.settle().await;
    }

    /// Drops the requests to `nodes` that match `is_lost`, replacing any earlier filter.
    pub fn drop_requests(&self, nodes: &[NodeId], is_lost: fn(&Request) -> bool) {
        drop_requests(&self.cluster, nodes, is_lost);
    }
}

/// Returns a write to [`KEY`].
pub fn write(operation: &Operation) -> WriteRequest {
    WriteRequest::new(KEY.into(), QuorumRequest::default(), operation)
}
