//! The cost of anti-entropy: the bytes sent to identify the differing keys, and the time until the
//! replicas converge.
//!
//! By default this runs with few keys. To run it at full size and compare with the 16-ary trie from
//! the literature:
//!
//! ```text
//! ATOLL_EXCHANGE_KEYS=1000000 cargo test --release -p atoll-node-tests exchange_cost:: \
//!     -- --ignored --nocapture --test-threads 1
//! ```
//!
//! Sizes are those of complete frames in both directions, excluding QUIC overhead.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use atoll_antientropy::{Actor, CausalContext, ClusterSecret, CrdtState, DotEvent, Kind};
use atoll_node::{
    DiskHistory, HintLimits, Node, NodeParts, SimulatedClock, SystemClock,
    storage::{
        Keyspace, RowWrite, Store, commit::CommitQueue, engine::EngineStore, memory::MemoryStore,
        record::StoredRecord, rows, summary::RecordSummary,
    },
};
use atoll_ring::{ClusterId, Epoch, Member, MemberState, NodeId, Partitions, Token, View};
use atoll_transport::{BoxFuture, CallError, Transport, memory::Network};
use atoll_wire::{
    BucketChange, BucketId, Channel, Envelope, MessageKind, RegistryChange, Reply, Request, Role,
    bucket::{BucketSpec, Layout},
    frame::{encode_reply, encode_request},
    row_key,
};
use bytes::Bytes;

use crate::cluster::frozen_log;

/// The bytes that a 16-ary trie with a million keys needs, by number of differing keys, from the
/// simulation on which the design is based.
const TRIE: [(u64, u64); 5] =
    [(1, 764), (10, 6_000), (100, 50_000), (1_000, 391_000), (10_000, 2_800_000)];

/// Returns the number of keys on each node.
fn keys() -> u64 {
    std::env::var("ATOLL_EXCHANGE_KEYS").ok().map_or(2_000, |text| text.parse().expect("a number"))
}

/// Returns a view of two nodes that both own every partition.
fn view(partitions: u32) -> Arc<View> {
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
    let partitions = Partitions::new(partitions).expect("a power of two");
    let members = vec![member(1), member(2)];
    Arc::new(View::create(ClusterId([7; 16]), partitions, 2, members).expect("a valid view").0)
}

fn row(view: &View, number: u64) -> Bytes {
    let bucket = BucketId::default_bucket(2);
    let key = format!("key-{number:012}");
    let token = Token::for_key(&bucket.0, key.as_bytes());
    rows::data(view.partition(token), bucket, key.as_bytes())
}

/// Like [`row`], for the rows of a single key in a sorted bucket.
fn sorted_row(view: &View, number: u64) -> Bytes {
    let bucket =
        BucketId::new("rows", Kind::Register.as_str(), 2, 0).with_layout(&Layout::sorted());
    let key = row_key::encode(b"key", format!("{number:012}").as_bytes());
    rows::data(view.partition(bucket.token(&key)), bucket, &key)
}

/// Creates the bucket of [`sorted_row`]. Nodes do not compare the rows of an unknown bucket.
async fn create_sorted_bucket(view: &Arc<View>, stores: &[Arc<MemoryStore>]) {
    let network = Network::new();
    let nodes = start_in_memory(view, stores, &network, &Arc::default()).await;
    let (name, (n, datacenters, properties)) = ("rows".into(), Default::default());
    let (kind, layout) = (Kind::Register, Layout::sorted());
    let change =
        RegistryChange::Create(BucketSpec { name, kind, n, datacenters, layout, properties });
    let request =
        Request::BucketChange(BucketChange { change, requested_ms: 0, registry: Bytes::new() });
    let envelope = Envelope {
        epoch: Epoch(1),
        remaining_ms: 1000,
        operation: 0,
        bucket: BucketId::default_bucket(2),
        trace: false,
        role: Role::Operator,
        may_release: false,
        traceparent: None,
        definition: None,
        sent_ms: 0,
        api_token: None,
    };
    let reply =
        network.port(NodeId(1000)).call(NodeId(1), Channel::Request, envelope, request).await;
    assert!(matches!(reply, Ok((_, Reply::BucketChanged(_)))), "{reply:?}");
    tokio::time::sleep(Duration::from_secs(10)).await; // The nodes now rebuild their trees.
    for (node, writer) in nodes {
        node.halt();
        writer.abort();
    }
}

/// A transport that counts comparison frames until the first key is fetched, at which point the
/// differing keys are known.
struct CountingTransport {
    inner: Arc<dyn Transport>,
    counters: Arc<TrafficCounters>,
}

#[derive(Default)]
struct TrafficCounters {
    bytes: AtomicU64,
    frames: AtomicU64,
    fetched: AtomicU64,
}

impl Transport for CountingTransport {
    fn set_members(&self, members: &[(NodeId, atoll_ring::Address)]) {
        self.inner.set_members(members);
    }

    fn call(
        &self,
        to: NodeId,
        channel: Channel,
        envelope: Envelope,
        request: Request,
    ) -> BoxFuture<Result<(Epoch, Reply), CallError>> {
        let kind = request.kind();
        let counters = self.counters.clone();
        let kinds = match &request {
            Request::Batch(batch) => {
                let requests = batch.requests().expect("a valid batch");
                requests.into_iter().map(|it| Request::from(it).kind()).collect()
            }
            _ => vec![kind],
        };
        let fetches = kinds.iter().filter(|kind| **kind == MessageKind::Fetch).count();
        counters.fetched.fetch_add(fetches as u64, Ordering::Relaxed);
        let is_counted =
            matches!(kind, MessageKind::CompareRoots | MessageKind::Compare | MessageKind::Entries)
                && counters.fetched.load(Ordering::Relaxed) == 0;
        let count = move |frame: [Bytes; 2]| {
            let bytes: usize = frame.iter().map(Bytes::len).sum();
            counters.bytes.fetch_add(bytes as u64, Ordering::Relaxed);
            counters.frames.fetch_add(1, Ordering::Relaxed);
        };
        if is_counted {
            count(encode_request(1, &envelope, &request).expect("within the frame limit"));
        }
        let call = self.inner.call(to, channel, envelope, request);
        Box::pin(async move {
            let answer = call.await;
            if let (true, Ok((epoch, reply))) = (is_counted, &answer) {
                count(encode_reply(kind, 1, *epoch, reply).expect("within the frame limit"));
            }
            answer
        })
    }

    fn on_peer_activity(&self, node: NodeId) {
        self.inner.on_peer_activity(node);
    }

    fn add_provisional_peer(&self, node: NodeId, address: SocketAddr) {
        self.inner.add_provisional_peer(node, address);
    }
}

async fn start(
    id: u32,
    view: &Arc<View>,
    network: &Arc<Network>,
    disk: CommitQueue,
    counters: &Arc<TrafficCounters>,
    virtual_time: bool,
) -> Arc<Node> {
    let inner = network.port(NodeId(id));
    let node = Node::start(NodeParts {
        gc_period: None,
        scrub_period: atoll_node::SCRUB_PERIOD,
        recovery_delay: atoll_node::RECOVERY_DELAY,
        unverified_start: atoll_node::UnverifiedStart::Serve,
        clock_bound: atoll_node::CLOCK_BOUND,
        staleness_samples: 0,
        id: NodeId(id),
        view: view.clone(),
        secret: ClusterSecret([3; 32]),
        transport: Arc::new(CountingTransport { inner, counters: counters.clone() }),
        log: frozen_log(view, NodeId(id)),
        disk: Arc::new(disk),
        clock: match virtual_time {
            true => Arc::new(SimulatedClock::starting_at(1_000_000)),
            false => Arc::new(SystemClock),
        },
        disk_history: DiskHistory::None,
        start_id: u64::from(id),
        hint_limits: HintLimits::default(),
        certificate: Arc::default(),
    });
    let node = node.await.expect("the disk works");
    network.plug(node.clone());
    node
}

/// Starts a node and its disk writer on each store, with anti-entropy paused.
async fn start_in_memory(
    view: &Arc<View>,
    stores: &[Arc<MemoryStore>],
    network: &Arc<Network>,
    counters: &Arc<TrafficCounters>,
) -> Vec<(Arc<Node>, tokio::task::JoinHandle<()>)> {
    let mut nodes = Vec::new();
    for (id, store) in (1..).zip(stores) {
        let sync = Duration::from_millis(2);
        let (disk, writer) =
            CommitQueue::on_task(store.clone(), sync, None).expect("the store opens");
        nodes.push((start(id, view, network, disk, counters, true).await, writer));
    }
    // Startup recovery, during which both nodes fetch keys, is not measured.
    nodes.iter().for_each(|(node, _)| node.pause_anti_entropy(true));
    for (node, _) in &nodes {
        node.start_serving().await.expect("the in-memory store does not fail");
    }
    nodes
}

/// The comparison finds exactly the differing keys and costs no more than the trie.
#[tokio::test(start_paused = true)]
#[ignore = "a measurement that .ci/full runs"]
async fn measure_bytes_to_identify_differing_keys() {
    let keys = keys();
    println!("{keys} keys on each of two nodes; bytes needed to identify d differing keys");
    println!(
        "{:>7} {:>11} {:>9} {:>7} {:>9} {:>6}",
        "d", "partitions", "bytes", "frames", "per key", "trie"
    );
    let mut bytes_for_keys = BTreeMap::new();
    for (partitions, is_sorted) in [(1, false), (64, false), (1024, false), (1024, true)] {
        let row = if is_sorted { sorted_row } else { row };
        if is_sorted {
            println!("the same for the rows of one key");
        }
        let view = view(partitions);
        let row_keys: Vec<Bytes> = (0..keys).map(|number| row(&view, number)).collect();
        // Builds a key's record and digest. Each later version replaces the first.
        let build_writes = |number: u64, version: u64| {
            let row = &row_keys[number as usize];
            let event = |version| DotEvent::single(Actor::new(1, 0), version * keys + number + 1);
            let mut state = CrdtState::put(&CausalContext::new(), event(0), Bytes::new());
            if version > 0 {
                let context = state.context().clone();
                state.join(CrdtState::put(&context, event(version), Bytes::new()));
            }
            let value = Some(StoredRecord::encode(row, None, &state.encode()));
            let record = RowWrite { space: Keyspace::Data, row: row.clone(), value };
            [record, RecordSummary::from_state(&state).write(row)]
        };
        let stores = [Arc::new(MemoryStore::new()), Arc::new(MemoryStore::new())];
        for store in &stores {
            let writes: Vec<RowWrite> =
                (0..keys).flat_map(|number| build_writes(number, 0)).collect();
            store
                .apply(&writes)
                .and_then(|()| store.sync())
                .expect("the in-memory store does not fail");
        }
        if is_sorted {
            create_sorted_bucket(&view, &stores).await;
        }
        for ((d, trie), version) in TRIE.into_iter().filter(|(d, _)| *d * 20 <= keys).zip(1..) {
            let changed = (0..d).map(|index| index * (keys / d));
            let writes = changed.flat_map(|number| build_writes(number, version));
            // The stored Merkle trees do not reflect rows that are written directly.
            let trees = stores[1].synced(Keyspace::Trees).into_iter();
            let trees = trees.map(|(row, _)| RowWrite { space: Keyspace::Trees, row, value: None });
            stores[1]
                .apply(&writes.chain(trees).collect::<Vec<_>>())
                .expect("the in-memory store does not fail");
            let (network, counters) = (Network::new(), Arc::new(TrafficCounters::default()));
            let nodes = start_in_memory(&view, &stores, &network, &counters).await;
            nodes.iter().for_each(|(node, _)| node.pause_anti_entropy(false));
            let started_at = tokio::time::Instant::now();
            while counters.fetched.load(Ordering::Relaxed) == 0 {
                assert!(started_at.elapsed().as_secs() < 600, "the nodes found no difference");
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
            let bytes = counters.bytes.load(Ordering::Relaxed);
            let frames = counters.frames.load(Ordering::Relaxed);
            println!("{d:>7} {partitions:>11} {bytes:>9} {frames:>7} {:>9} {trie:>6}", bytes / d);
            if is_sorted {
                assert!(bytes <= 2 * bytes_for_keys[&d], "rows cost over twice as much as keys");
            } else {
                assert!(bytes <= trie || keys != 1_000_000, "more than the trie");
                bytes_for_keys.insert(d, bytes);
            }
            tokio::time::sleep(Duration::from_secs(20)).await;
            assert_eq!(counters.fetched.load(Ordering::Relaxed), d, "exactly the keys that differ");
            for (node, writer) in nodes {
                node.halt();
                writer.abort();
            }
        }
    }
}

/// One in a thousand keys differs between two nodes with real disks: half are missing on one node,
/// and half were overwritten on the other. Uses the real clock; the time is printed but not
/// asserted.
#[tokio::test]
#[ignore = "a measurement that .ci/full runs"]
async fn measure_time_to_converge() {
    let keys = keys();
    let view = view(1024);
    let event = |counter: u64| DotEvent::single(Actor::new(1, 0), counter);
    let value = Bytes::from(vec![7; 100]);
    let temporary = tempfile::tempdir().expect("a directory");
    let (network, counters) = (Network::new(), Arc::new(TrafficCounters::default()));
    let mut nodes = Vec::new();
    for id in 1..=2u32 {
        let store =
            EngineStore::open(&temporary.path().join(id.to_string())).expect("the store opens");
        let mut writes = Vec::new();
        for number in 0..keys {
            if id == 1 && number % 2000 == 0 {
                continue;
            }
            let mut state = CrdtState::put(&CausalContext::new(), event(number + 1), value.clone());
            if id == 2 && number % 2000 == 1000 {
                let context = state.context().clone();
                state.join(CrdtState::put(&context, event(keys + number), value.clone()));
            }
            let row = row(&view, number);
            let record = StoredRecord::encode(&row, None, &state.encode());
            writes.push(RecordSummary::from_state(&state).write(&row));
            writes.push(RowWrite { space: Keyspace::Data, row, value: Some(record) });
            if writes.len() > 10_000 {
                store.apply(&std::mem::take(&mut writes)).expect("disk I/O succeeds");
            }
        }
        store.apply(&writes).and_then(|()| store.sync()).expect("disk I/O succeeds");
        let (disk, _writer) =
            CommitQueue::on_thread(Arc::new(store), None).expect("the store opens");
        let started_at = Instant::now();
        nodes.push(start(id, &view, &network, disk, &counters, false).await);
        let node = &nodes[nodes.len() - 1];
        while view.partitions().all().any(|partition| node.root(partition, 2).is_none()) {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        println!("n{id}: built trees of {keys} keys in {:?}", started_at.elapsed());
    }
    let started_at = Instant::now();
    for node in &nodes {
        node.start_serving().await.expect("disk I/O succeeds");
    }
    let roots = |node: &Arc<Node>| -> BTreeMap<_, _> {
        view.partitions().all().map(|partition| (partition, node.root(partition, 2))).collect()
    };
    assert_ne!(roots(&nodes[0]), roots(&nodes[1]));
    while roots(&nodes[0]) != roots(&nodes[1]) {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    let fetched = counters.fetched.load(Ordering::Relaxed);
    println!("{keys} keys, {fetched} fetched: converged after {:?}", started_at.elapsed());
    for node in nodes {
        node.stop().await.expect("disk I/O succeeds");
    }
}
