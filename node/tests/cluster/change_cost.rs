//! The cost of one change to a large value: bytes sent to each replica, and CPU time on the
//! coordinator.
//!
//! By default this runs only a few iterations. To measure the coordinator, including decoding and
//! encoding the entire record:
//!
//! ```text
//! ATOLL_CHANGES=20000 cargo test --release -p atoll-node-tests change_cost:: \
//!     -- --nocapture --test-threads 1
//! ```
//!
//! Sizes are those of complete frames, excluding QUIC overhead.

use std::{
    net::SocketAddr,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use atoll_antientropy::{ClusterSecret, ELEMENTS_MAX, Increment, Kind, Operation};
use atoll_node::{
    DiskHistory, HintLimits, Node, NodeParts, SimulatedClock,
    storage::{commit::CommitQueue, memory::MemoryStore},
};
use atoll_ring::{
    Address, ClusterId, Epoch, Member, MemberState, NodeId, Partitions, QuorumRequest, View,
};
use atoll_transport::{BoxFuture, CallError, Transport, memory::Network};
use atoll_wire::{
    BucketChange, BucketId, Channel, Envelope, RegistryChange, Reply, Request, Role, WriteRequest,
    bucket::{BucketSpec, Properties},
    frame::encode_request,
};
use bytes::Bytes;

use crate::cluster::frozen_log;

/// The client's ID on the network.
const CLIENT: NodeId = NodeId(99);

/// The maximum size of the frame that replicates a change of one element.
const FRAME_BYTES_MAX: usize = 1024;

/// A transport that records the size of each replication frame.
struct MeasuringTransport {
    inner: Arc<dyn Transport>,
    frames: Arc<Mutex<Vec<usize>>>,
}

impl Transport for MeasuringTransport {
    fn set_members(&self, members: &[(NodeId, Address)]) {
        self.inner.set_members(members);
    }

    fn call(
        &self,
        to: NodeId,
        channel: Channel,
        envelope: Envelope,
        request: Request,
    ) -> BoxFuture<Result<(Epoch, Reply), CallError>> {
        if matches!(request, Request::Replicate(_)) {
            let frame = encode_request(1, &envelope, &request).expect("within the frame limit");
            let bytes = frame.iter().map(Bytes::len).sum();
            self.frames.lock().expect("the mutex is not poisoned").push(bytes);
        }
        self.inner.call(to, channel, envelope, request)
    }

    fn on_peer_activity(&self, node: NodeId) {
        self.inner.on_peer_activity(node);
    }

    fn add_provisional_peer(&self, node: NodeId, address: SocketAddr) {
        self.inner.add_provisional_peer(node, address);
    }
}

/// A cluster in which every node owns every key.
struct MeasuredCluster {
    network: Arc<Network>,
    nodes: Vec<Arc<Node>>,
    frames: Arc<Mutex<Vec<usize>>>,
    operations: AtomicU64,
}

impl MeasuredCluster {
    async fn start(nodes: u32) -> MeasuredCluster {
        let address: SocketAddr = "127.0.0.1:1".parse().expect("an address");
        let member = |id| Member {
            id: NodeId(id),
            incarnation: 0,
            address: address.into(),
            client_address: None,
            datacenter: atoll_ring::Datacenter::default(),
            zone: "z1".into(),
            weight: 1,
            state: MemberState::Active,
        };
        let partitions = Partitions::new(64).expect("a power of two");
        let copies = u8::try_from(nodes).expect("the number is small");
        let members = (1..=nodes).map(member).collect();
        let view = View::create(ClusterId([7; 16]), partitions, copies, members);
        let view = Arc::new(view.expect("a valid view").0);
        let (network, frames) = (Network::new(), Arc::default());
        let mut cluster = MeasuredCluster {
            network,
            nodes: Vec::new(),
            frames,
            operations: AtomicU64::default(),
        };
        for id in 1..=nodes {
            let (disk, _writer) =
                CommitQueue::on_task(Arc::new(MemoryStore::new()), Duration::ZERO, None)
                    .expect("the store opens");
            let transport = MeasuringTransport {
                inner: cluster.network.port(NodeId(id)),
                frames: cluster.frames.clone(),
            };
            let node = Node::start(NodeParts {
                id: NodeId(id),
                view: view.clone(),
                secret: ClusterSecret([3; 32]),
                transport: Arc::new(transport),
                log: frozen_log(&view, NodeId(id)),
                disk: Arc::new(disk),
                clock: Arc::new(SimulatedClock::starting_at(1_000_000)),
                disk_history: DiskHistory::None,
                start_id: u64::from(id),
                hint_limits: HintLimits::default(),
                gc_period: None,
                scrub_period: atoll_node::SCRUB_PERIOD,
                recovery_delay: atoll_node::RECOVERY_DELAY,
                unverified_start: atoll_node::UnverifiedStart::Serve,
                clock_bound: atoll_node::CLOCK_BOUND,
                staleness_samples: 0,
                certificate: Arc::default(),
            });
            let node = node.await.expect("the in-memory store does not fail");
            cluster.network.plug(node.clone());
            cluster.nodes.push(node);
        }
        for node in &cluster.nodes {
            node.start_serving().await.expect("the in-memory store does not fail");
        }
        tokio::time::sleep(Duration::from_secs(3)).await;
        cluster
    }

    async fn call(&self, bucket: BucketId, request: Request) -> Reply {
        let operation = u128::from(self.operations.fetch_add(1, Ordering::Relaxed)) + 1;
        let epoch = self.nodes[0].view().epoch();
        let envelope = Envelope {
            epoch,
            remaining_ms: 5000,
            operation,
            bucket,
            trace: false,
            role: Role::Client,
            may_release: false,
            traceparent: None,
            definition: None,
            sent_ms: 0,
            api_token: None,
        };
        let call = self.network.port(CLIENT).call(NodeId(1), Channel::Request, envelope, request);
        call.await.expect("the node is up").1
    }

    async fn bucket(&self, kind: Kind) -> BucketId {
        let (name, properties) = (format!("of {kind}"), Properties::default());
        let change = RegistryChange::Create(BucketSpec {
            name,
            kind,
            n: None,
            datacenters: Vec::new(),
            layout: Default::default(),
            properties,
        });
        let request =
            Request::BucketChange(BucketChange { change, requested_ms: 0, registry: Bytes::new() });
        match self.call(BucketId([0; 16]), request).await {
            Reply::BucketChanged(created) => created.bucket,
            other => panic!("unexpected reply to a creation: {other:?}"),
        }
    }

    async fn change(&self, bucket: BucketId, operation: &Operation) {
        let write =
            WriteRequest::new(Bytes::from_static(b"k"), QuorumRequest::default(), operation);
        match self.call(bucket, Request::Write(write)).await {
            Reply::Written(_) => {}
            other => panic!("unexpected reply to a write: {other:?}"),
        }
    }

    /// Returns the sizes of the frames sent since the last call.
    fn frames(&self) -> Vec<usize> {
        std::mem::take(&mut self.frames.lock().expect("the mutex is not poisoned"))
    }
}

fn element(number: usize) -> Bytes {
    format!("element {number:05}").into()
}

/// Adding a new or existing element to a set of nearly a thousand sends only the delta. The same
/// holds for incrementing a counter with many sessions.
#[tokio::test(start_paused = true)]
async fn one_more_element_takes_less_than_a_kibibyte_per_replica() {
    let cluster = MeasuredCluster::start(3).await;
    let set = cluster.bucket(Kind::Set).await;
    let batches: Vec<usize> = (0..ELEMENTS_MAX - 1).collect();
    for batch in batches.chunks(37) {
        let elements = batch.iter().map(|number| element(*number)).collect();
        cluster.change(set, &Operation::Add(elements)).await;
    }
    let counter = cluster.bucket(Kind::Counter).await;
    let increment = |session| Increment::Session { session, sequence: 1, total: 1 };
    for session in 1..=1000 {
        cluster.change(counter, &Operation::Increment(increment(session))).await;
    }
    cluster.frames();
    let changes = [
        (set, Operation::Add(vec![element(ELEMENTS_MAX)])),
        (set, Operation::Add(vec![element(500)])),
        (set, Operation::Remove(vec![element(500)])),
        (counter, Operation::Increment(increment(2000))),
    ];
    for (bucket, change) in changes {
        cluster.change(bucket, &change).await;
        tokio::time::sleep(Duration::from_secs(1)).await;
        let frames = cluster.frames();
        println!("{change:?}: frames of {frames:?} bytes");
        assert_eq!(frames.len(), 2, "one to each other owner, and nothing afterwards");
        assert!(frames.iter().all(|bytes| *bytes < FRAME_BYTES_MAX), "{change:?}: {frames:?}");
    }
}

/// Uses a single node, so that only the coordinator's local work is measured.
#[tokio::test(start_paused = true)]
async fn measure_coordinator_cpu_time_per_change() {
    let changes = std::env::var("ATOLL_CHANGES").map_or(10, |text| text.parse().expect("a number"));
    let cluster = MeasuredCluster::start(1).await;
    let set = cluster.bucket(Kind::Set).await;
    println!("{:>9} {:>14}", "elements", "us per change");
    for elements in [1, 100, ELEMENTS_MAX] {
        let all_elements = (0..elements).map(element).collect::<Vec<_>>();
        for batch in all_elements.chunks(37) {
            cluster.change(set, &Operation::Add(batch.to_vec())).await;
        }
        let started_at = Instant::now(); // Real time, which here consists only of CPU work.
        for number in 0..changes {
            cluster.change(set, &Operation::Add(vec![element(number % elements)])).await;
        }
        let each_us = started_at.elapsed().as_secs_f64() * 1e6 / changes as f64;
        println!("{elements:>9} {each_us:>14.1}");
    }
}
