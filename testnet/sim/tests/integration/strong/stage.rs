//! A cluster with a strong bucket, in which a story decides which requests are lost and who hears of a new view.

use std::{collections::BTreeMap, sync::Arc};

use atoll_antientropy::{Kind, Operation, Reading};
use atoll_node::{Node, storage::rows};
use atoll_paxos::{Ballot, Condition};
use atoll_ring::{ClusterId, Command, Entry, Epoch, NodeId, Partition, QuorumRequest, Wish};
use atoll_transport::{Answer, Caller, Handler};
use atoll_wire::{Envelope, Failure, Fetch, Get, Lane, Repair, Reply, Request, Role, Write};
use bytes::Bytes;

use crate::{
    bucket::{Bucket, put},
    cluster::Cluster,
};

pub const KEY: &str = "seat";

pub struct Stage {
    pub cluster: Cluster,
    pub bucket: Bucket,
    pub partition: Partition,
}

impl Stage {
    /// Also gives the nodes: the three owners of [`KEY`], its home first, and then the others.
    pub async fn start<const NODES: usize>() -> (Stage, [NodeId; NODES]) {
        let cluster = Cluster::start(NODES as u32).await;
        let bucket = Bucket::create(&cluster, Kind::Strong).await;
        let partition = rows::partition_of_data(&bucket.row(KEY)).expect("a row");
        let mut nodes = bucket.owners(KEY);
        nodes.extend(cluster.up().into_iter().filter(|node| !bucket.owners(KEY).contains(node)));
        (Stage { cluster, bucket, partition }, nodes.try_into().expect("all are up"))
    }

    pub async fn ask(&self, via: NodeId, request: Request) -> Result<Reply, Failure> {
        self.bucket.client().call(via, request, 2000).await
    }

    pub async fn put(&self, via: NodeId, value: &str, condition: Condition) -> Result<(), Failure> {
        self.ask(via, Request::Write(Write { condition, ..write(&put(value)) })).await.map(drop)
    }

    /// The value of a key; empty if it has none.
    pub async fn get(&self, via: NodeId, key: &str) -> Result<Bytes, Failure> {
        let (key, quorum) = (Bytes::copy_from_slice(key.as_bytes()), QuorumRequest::default());
        let get = Get { key, session: None, quorum, repair: Repair::Async, newer_than: None };
        let reply = self.ask(via, Request::Get(get)).await?;
        let Reply::Found(found) = reply else { panic!("{reply:?}") };
        let reading = Reading::decode(&found.reading).expect("a reading");
        let Reading::Strong { value, .. } = reading else { panic!("{reading:?}") };
        Ok(value.unwrap_or_default())
    }

    /// Sends a request in the name of a node, planned with the last view that the story has made.
    pub async fn as_peer(&self, from: NodeId, to: NodeId, request: Request) -> Reply {
        let (epoch, bucket) = (self.cluster.view.epoch(), self.bucket.id);
        let envelope =
            Envelope { epoch, left_ms: 1000, operation: 0, bucket, trace: false, role: Role::Node };
        let call = self.cluster.network.port(from).call(to, Lane::Request, envelope, request);
        call.await.expect("it is up").1
    }

    /// These owners promise a high ballot to a home that goes no further.
    pub async fn prepare(&self, home: NodeId, owners: &[NodeId]) -> Ballot {
        let era = self.cluster.view.last_changed(self.partition);
        let ballot = Ballot { era, round: 100, node: home, start: 0 };
        for owner in owners {
            let fetch = Fetch {
                key: KEY.into(),
                durable: true,
                hints: false,
                bytes_max: 0,
                held: None,
                ballot: Some(ballot),
            };
            let reply = self.as_peer(home, *owner, Request::Fetch(fetch)).await;
            assert!(matches!(&reply, Reply::Fetched(it) if it.promised.is_none()), "{reply:?}");
        }
        ballot
    }

    /// The partition of [`KEY`] begins to move. Its first new owner hears of it, and tells whom it reaches.
    pub async fn begin_move(&mut self, owners: [NodeId; 3]) {
        let moves = BTreeMap::from([(self.partition, owners.to_vec())]);
        let base = self.cluster.view.epoch();
        self.change_ring(owners[0], Command::Change { base, wish: Wish::Rebalance, moves }).await;
        self.change_ring(owners[0], Command::Begin { partitions: vec![self.partition] }).await;
    }

    pub async fn change_ring(&mut self, via: NodeId, command: Command) {
        let entry = Entry { epoch: Epoch(self.cluster.view.epoch().0 + 1), at_ms: 0, command };
        let next = self.cluster.view.apply(&entry).expect("it fits");
        self.cluster.view = Arc::new(next.clone());
        self.cluster.node(via).adopt(next, &[], Vec::new()).await.expect("memory");
        self.cluster.settle().await;
    }

    /// From now on such requests to these nodes are lost, and no others.
    pub fn lose(&self, nodes: &[NodeId], is_lost: fn(&Request) -> bool) {
        for node in nodes {
            let node = self.cluster.node(*node).clone();
            self.cluster.network.plug(Arc::new(Lossy { node, is_lost }));
        }
    }
}

/// A change of [`KEY`].
pub fn write(operation: &Operation) -> Write {
    Write::new(KEY.into(), QuorumRequest::default(), operation)
}

struct Lossy {
    node: Arc<Node>,
    is_lost: fn(&Request) -> bool,
}

impl Handler for Lossy {
    fn node(&self) -> NodeId {
        Handler::node(&*self.node)
    }

    fn cluster(&self) -> ClusterId {
        Handler::cluster(&*self.node)
    }

    fn epoch(&self) -> Epoch {
        Handler::epoch(&*self.node)
    }

    fn handle(self: Arc<Self>, caller: Caller, envelope: Envelope, request: Request) -> Answer {
        match (self.is_lost)(&request) {
            true => Answer::Later(Box::pin(std::future::pending())),
            false => self.node.clone().handle(caller, envelope, request),
        }
    }
}
