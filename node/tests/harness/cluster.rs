//! An in-memory cluster and client for tests.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use atoll_antientropy::{ClusterSecret, CrdtState, Kind, Operation, ReadValue, Sibling};
use atoll_node::{
    DiskHistory, HintLimits, Node, NodeParts, SCRUB_PERIOD, SimulatedClock, UnverifiedStart,
    membership::seeded::SeededLog,
    storage::{
        Keyspace, RowWrite, Store as _, StoreError, commit::CommitQueue, mark::DurableMark,
        memory::MemoryStore, meta, record::StoredRecord, rows, volatile_mark::VolatileMark,
    },
    testing::faulty_store::{FaultyStore, StoreFaults},
};
use atoll_ring::{
    ClusterId, ConsistencyLevel, Datacenter, Epoch, Member, MemberState, NodeId, Partitions,
    QuorumRequest, ReplicaCounts, Token, View,
};
use atoll_transport::memory::Network;
use atoll_wire::{
    BucketId, Channel, DumpRequest, DumpedRow, Envelope, ErrorCode, ExplainReply, ExplainRequest,
    Failure, GetRequest, NodeStatus, PartitionRepair, ReadRepairMode, ReadResponse, Receipt,
    RepairQuery, RepairRun, ReplicaOutcome, ReplicaReport, Reply, Request, Role, StatusQuery,
    WriteEffect, WriteResponse,
};
use bytes::Bytes;
use futures_util::future::join_all;
use tokio::task::JoinHandle;

mod datacenters;

pub use datacenters::{at, datacenter};

/// A simulated cluster of nodes n1 to nN, with three replicas by default.
pub struct TestCluster {
    pub network: Arc<Network>,
    /// The initial view, or the one after the last [`TestCluster::wait_for_moves`].
    pub view: Arc<View>,
    /// The membership log. It has a majority unless a test takes it away.
    pub log: Arc<SeededLog>,
    stores: BTreeMap<NodeId, Arc<MemoryStore>>,
    marks: BTreeMap<NodeId, DurableMark>,
    volatile_marks: BTreeMap<NodeId, VolatileMark>,
    /// The disk faults of each running node.
    faults: BTreeMap<NodeId, Arc<StoreFaults>>,
    /// Nodes whose sync takes longer than [`SYNC_TIME`].
    slow_disks: BTreeMap<NodeId, Duration>,
    /// Stores that nodes use instead of their `MemoryStore`, from their next start.
    pub other_stores: BTreeMap<NodeId, Arc<dyn atoll_node::storage::Store>>,
    /// Applies to nodes that are started afterwards.
    pub hint_limits: HintLimits,
    /// Applies to nodes that are started afterwards.
    pub scrub_period: Duration,
    /// Applies to nodes that are started afterwards.
    pub unverified_start: UnverifiedStart,
    /// Applies to nodes that are started afterwards. Most tests use `None`, so that tombstones and
    /// expired values remain for inspection.
    pub gc_period: Option<Duration>,
    /// The reads per second that a node checks for staleness. Default 0, which sends no messages.
    pub staleness_samples: u32,
    /// True while anti-entropy is paused; see [`TestCluster::enable_anti_entropy`].
    anti_entropy_paused: bool,
    /// The N of each bucket that a test has created with fewer replicas than the cluster default.
    pub bucket_replicas: BTreeMap<BucketId, u8>,
    /// Nodes whose disk was wiped since they last ran.
    wiped: BTreeSet<NodeId>,
    /// The wall clock of each machine. They agree unless a test changes them.
    clocks: BTreeMap<NodeId, Arc<SimulatedClock>>,
    running: BTreeMap<NodeId, (Arc<Node>, JoinHandle<()>)>,
    /// The number of node starts so far, from which a node's new incarnation is derived.
    starts: u64,
    /// The round-trip time between datacenters.
    wan_rtt: Duration,
    operations: Arc<AtomicU64>,
}

/// The settings with which a [`TestCluster`] starts.
pub struct ClusterSpec {
    /// The datacenter of each node.
    pub datacenters: Vec<Datacenter>,
    pub replicas: ReplicaCounts,
    pub partitions: u32,
    /// The round-trip time between datacenters.
    pub wan_rtt: Duration,
    pub hint_limits: HintLimits,
    /// See [`TestCluster::gc_period`].
    pub gc_period: Option<Duration>,
    /// The time on all wall clocks, in milliseconds since 1970.
    pub wall_ms: u64,
}

impl ClusterSpec {
    /// Returns the settings of most tests, for one datacenter.
    pub fn new(nodes: u32, replicas: u8) -> ClusterSpec {
        ClusterSpec {
            datacenters: vec![Datacenter::default(); nodes as usize],
            replicas: replicas.into(),
            partitions: 64,
            wan_rtt: Duration::ZERO,
            hint_limits: HintLimits::default(),
            gc_period: None,
            wall_ms: 1_000_000,
        }
    }
}

/// The client's ID on the network, which no node uses.
pub const CLIENT: NodeId = NodeId(99);

/// The duration of a disk sync.
pub const SYNC_TIME: Duration = Duration::from_millis(2);

/// A client of the cluster. It borrows nothing, so it can wait for a reply while nodes are stopped
/// and started.
#[derive(Clone)]
pub struct TestClient {
    network: Arc<Network>,
    bucket: BucketId,
    /// The epoch of the client's view.
    epoch: Epoch,
    /// The cluster-wide counter for unique operation IDs.
    operations: Arc<AtomicU64>,
    /// Whether requests are traced.
    trace: bool,
    /// Whether an isolated node may release requests.
    may_release: bool,
    /// Whether a missing reply is returned as a failure instead of panicking. Used when messages
    /// are lost or nodes are paused.
    tolerates_timeouts: bool,
}

/// The time that a client waits past its request's timeout. It should never be needed.
const REPLY_GRACE: Duration = Duration::from_secs(5);

/// Settings of one request.
#[derive(Clone, Debug)]
pub struct RequestOptions {
    pub n: Option<u8>,
    pub r: Option<u8>,
    pub w: Option<u8>,
    pub pr: Option<u8>,
    pub pw: Option<u8>,
    pub dw: Option<u8>,
    /// The level of reads and writes, unless `r` or `w` is set.
    pub level: Option<ConsistencyLevel>,
    pub datacenter: Option<Datacenter>,
    pub sloppy: bool,
    pub repair: ReadRepairMode,
    pub timeout_ms: u32,
}

/// Strict majority quorums and a timeout of one second.
pub const DEFAULT: RequestOptions = RequestOptions {
    n: None,
    r: None,
    w: None,
    pr: None,
    pw: None,
    dw: None,
    level: None,
    datacenter: None,
    sloppy: false,
    repair: ReadRepairMode::Async,
    timeout_ms: 1000,
};

/// The defaults that users get: fallbacks may substitute for owners.
pub const SLOPPY: RequestOptions = RequestOptions { sloppy: true, ..DEFAULT };

impl RequestOptions {
    pub fn quorum(&self) -> QuorumRequest {
        let level = |count: Option<u8>| count.map(ConsistencyLevel::Count);
        QuorumRequest {
            n: self.n,
            r: level(self.r).or(self.level),
            w: level(self.w).or(self.level),
            pr: level(self.pr),
            pw: level(self.pw),
            dw: level(self.dw),
            sloppy: Some(self.sloppy),
            datacenter: self.datacenter,
        }
    }
}

pub fn r(r: u8) -> RequestOptions {
    RequestOptions { r: Some(r), ..DEFAULT }
}

pub fn w(w: u8) -> RequestOptions {
    RequestOptions { w: Some(w), ..DEFAULT }
}

pub fn sloppy_r(r: u8) -> RequestOptions {
    RequestOptions { r: Some(r), ..SLOPPY }
}

pub fn sloppy_w(w: u8) -> RequestOptions {
    RequestOptions { w: Some(w), ..SLOPPY }
}

impl TestCluster {
    pub async fn start(nodes: u32) -> TestCluster {
        TestCluster::start_with(nodes, HintLimits::default()).await
    }

    /// Starts a cluster with the given limits on hints.
    pub async fn start_with(nodes: u32, hint_limits: HintLimits) -> TestCluster {
        TestCluster::start_with_replicas(nodes, 3, hint_limits).await
    }

    /// Starts a cluster with the given number of replicas.
    pub async fn start_with_replicas(
        nodes: u32,
        copies: u8,
        hint_limits: HintLimits,
    ) -> TestCluster {
        TestCluster::start_as(ClusterSpec { hint_limits, ..ClusterSpec::new(nodes, copies) }).await
    }

    /// Starts a cluster with any settings.
    pub async fn start_as(spec: ClusterSpec) -> TestCluster {
        let ClusterSpec { datacenters, replicas, wan_rtt, hint_limits, gc_period, .. } = spec;
        let address: SocketAddr = "127.0.0.1:1".parse().expect("an address");
        let nodes = u32::try_from(datacenters.len()).expect("a small cluster");
        let members: Vec<Member> = (1..=nodes)
            .map(|id| Member {
                id: NodeId(id),
                incarnation: 0,
                address: address.into(),
                client_address: None,
                datacenter: datacenters[id as usize - 1],
                zone: "z1".into(),
                weight: 1,
                state: MemberState::Active,
            })
            .collect();
        let partitions = Partitions::new(spec.partitions).expect("a power of two");
        let replicas = replicas.for_new_cluster(&members).expect("a count for each datacenter");
        let (view, _) = View::create_with(ClusterId([7; 16]), partitions, &replicas, members)
            .expect("a valid view");
        let mut cluster = TestCluster {
            network: Network::new(),
            log: SeededLog::new(view.clone(), 1),
            view: Arc::new(view),
            stores: BTreeMap::new(),
            marks: BTreeMap::new(),
            volatile_marks: BTreeMap::new(),
            faults: BTreeMap::new(),
            slow_disks: BTreeMap::new(),
            other_stores: BTreeMap::new(),
            anti_entropy_paused: true,
            bucket_replicas: BTreeMap::new(),
            wiped: BTreeSet::new(),
            clocks: (1..=nodes)
                .map(|id| (NodeId(id), Arc::new(SimulatedClock::starting_at(spec.wall_ms))))
                .collect(),
            running: BTreeMap::new(),
            starts: 0,
            wan_rtt,
            operations: Arc::default(),
            hint_limits,
            scrub_period: SCRUB_PERIOD,
            unverified_start: UnverifiedStart::Serve,
            gc_period,
            staleness_samples: 0,
        };
        for id in 1..=nodes {
            cluster.stores.insert(NodeId(id), Arc::new(MemoryStore::new()));
            cluster.marks.insert(NodeId(id), DurableMark::in_memory());
        }
        let nodes: Vec<NodeId> = (1..=nodes).map(NodeId).collect();
        cluster.delay_wan_links();
        cluster.boot_all(&nodes).await;
        cluster.settle().await;
        cluster
    }

    /// Enables anti-entropy. It is initially paused so that read repair and hints can be tested in
    /// isolation.
    pub fn enable_anti_entropy(&mut self) {
        self.anti_entropy_paused = false;
        self.running.values().for_each(|(node, _)| node.pause_anti_entropy(false));
    }

    /// Starts a node from its current disk contents.
    pub async fn boot(&mut self, id: NodeId) {
        self.boot_with(id, StoreFaults::new()).await.expect("the in-memory store does not fail");
    }

    /// Starts a node with a disk that has these faults.
    pub async fn boot_with(
        &mut self,
        id: NodeId,
        faults: Arc<StoreFaults>,
    ) -> Result<(), StoreError> {
        self.start_without_serving(id, faults).await?;
        self.node(id).clone().start_serving().await
    }

    /// Starts a second instance of a running node from a copy of its disk. The instance can reach
    /// the others but receives no requests. Returns the result of its startup.
    pub async fn start_duplicate(
        &mut self,
        id: NodeId,
        copy: &[RowWrite],
    ) -> Result<(), StoreError> {
        let store = MemoryStore::new();
        store.apply(copy).and_then(|()| store.sync()).expect("the in-memory store does not fail");
        let (disk, _writer) = CommitQueue::on_task(Arc::new(store), SYNC_TIME, None)?;
        let node = Node::start(self.parts(id, disk, DiskHistory::Intact)).await?;
        let outcome = node.start_serving().await;
        node.halt();
        outcome
    }

    async fn start_without_serving(
        &mut self,
        id: NodeId,
        faults: Arc<StoreFaults>,
    ) -> Result<(), StoreError> {
        let store = self.other_stores.get(&id).cloned().unwrap_or(self.stores[&id].clone());
        let store = Arc::new(FaultyStore::new(store, faults.clone()));
        let sync = self.slow_disks.get(&id).copied().unwrap_or(SYNC_TIME);
        let (disk, writer) = CommitQueue::on_task(store, sync, Some(self.marks[&id].clone()))?;
        let host = self.volatile_marks.entry(id).or_insert_with(VolatileMark::in_memory);
        disk.keep_volatile_mark(host.clone());
        let history = if self.wiped.remove(&id) {
            DiskHistory::Lost("the data directory is empty".into())
        } else if self.faults.contains_key(&id) {
            DiskHistory::Intact
        } else {
            DiskHistory::None
        };
        let node = Node::start(self.parts(id, disk, history)).await?;
        node.pause_anti_entropy(self.anti_entropy_paused);
        node.set_fault_hooks(faults.clone());
        self.network.plug(node.clone());
        self.running.insert(id, (node, writer));
        self.faults.insert(id, faults);
        Ok(())
    }

    fn parts(&mut self, id: NodeId, disk: CommitQueue, history: DiskHistory) -> NodeParts {
        self.starts += 1;
        NodeParts {
            disk_history: history,
            start_id: self.starts << 32,
            hint_limits: self.hint_limits,
            scrub_period: self.scrub_period,
            recovery_delay: atoll_node::RECOVERY_DELAY,
            unverified_start: self.unverified_start,
            gc_period: self.gc_period,
            clock_bound: atoll_node::CLOCK_BOUND,
            staleness_samples: self.staleness_samples,
            id,
            view: self.stored_view(id).unwrap_or_else(|| self.view.clone()),
            secret: ClusterSecret([3; 32]),
            transport: self.network.port(id),
            log: self.log.handle_for(id),
            disk: Arc::new(disk),
            clock: self.clocks[&id].clone(),
            certificate: Arc::default(),
        }
    }

    /// Returns the view stored on a node's disk.
    fn stored_view(&self, id: NodeId) -> Option<Arc<View>> {
        let sealed = self.stores[&id]
            .get(Keyspace::Meta, rows::VIEW)
            .expect("the in-memory store does not fail")?;
        let bytes = meta::open(rows::VIEW, &sealed).ok()?; // The node reports corruption itself.
        Some(Arc::new(postcard::from_bytes(&bytes).expect("a view")))
    }

    /// Starts a node without waiting for it to serve, which may depend on other nodes.
    pub async fn boot_in_background(&mut self, id: NodeId) {
        self.start_without_serving(id, StoreFaults::new())
            .await
            .expect("the in-memory store does not fail");
        let node = self.node(id).clone();
        tokio::spawn(async move { node.start_serving().await });
    }

    /// Kills a node, which loses all unsynced data. Its host keeps the volatile mark.
    pub fn crash(&mut self, id: NodeId) {
        self.crash_keeping(id, 0);
    }

    /// Like [`TestCluster::crash`], but preserves the first `batches` unsynced batches.
    pub fn crash_keeping(&mut self, id: NodeId, batches: usize) {
        self.network.unplug(id);
        if self.log.leader() == Some(id) {
            self.log.set_leader(None); // The next node to propose becomes the leader.
        }
        if let Some((node, writer)) = self.running.remove(&id) {
            node.halt();
            writer.abort();
        }
        self.stores[&id].crash(batches);
    }

    /// Kills the nodes together with their hosts, which lose the volatile marks.
    pub fn lose_power(&mut self, nodes: &[NodeId]) {
        self.crash_all(nodes);
        self.volatile_marks.retain(|node, _| !nodes.contains(node));
    }

    /// Moves a stopped node to the host with this mark, and returns the mark of its previous host.
    pub fn change_host(&mut self, id: NodeId, host: VolatileMark) -> VolatileMark {
        self.volatile_marks.insert(id, host).unwrap_or_else(VolatileMark::in_memory)
    }

    /// Kills several nodes.
    pub fn crash_all(&mut self, nodes: &[NodeId]) {
        nodes.iter().for_each(|node| self.crash(*node));
    }

    /// Starts several nodes at the same time.
    pub async fn boot_all(&mut self, nodes: &[NodeId]) {
        for node in nodes {
            self.start_without_serving(*node, StoreFaults::new())
                .await
                .expect("the in-memory store does not fail");
        }
        let startups = nodes.iter().map(|node| self.node(*node).start_serving());
        for result in join_all(startups).await {
            result.expect("the in-memory store does not fail");
        }
    }

    /// Returns the running nodes.
    pub fn up(&self) -> Vec<NodeId> {
        self.running.keys().copied().collect()
    }

    /// Starts a node whose sync takes this long.
    pub async fn boot_slow(&mut self, id: NodeId, sync: Duration) {
        self.slow_disks.insert(id, sync);
        self.boot(id).await;
    }

    /// Stops a node gracefully. It stays connected, as if its peers had not noticed yet.
    pub async fn stop(&self, id: NodeId) {
        self.running[&id].0.stop().await.expect("the in-memory store does not fail");
    }

    /// Returns all rows on a node's disk, as a file-level backup would.
    pub fn backup(&self, id: NodeId) -> Vec<RowWrite> {
        let rows = |space| {
            self.stores[&id]
                .scan(space, b"", None, usize::MAX)
                .expect("the in-memory store does not fail")
        };
        let write = |space| {
            rows(space).into_iter().map(move |(row, value)| RowWrite {
                space,
                row,
                value: Some(value),
            })
        };
        Keyspace::ALL.into_iter().flat_map(write).collect()
    }

    /// Replaces a node's disk with an older copy, including the durable mark, and reboots its host.
    pub fn restore(&mut self, id: NodeId, backup: &[RowWrite]) {
        self.volatile_marks.remove(&id);
        self.marks.insert(id, DurableMark::in_memory());
        self.lose_tail(id, backup);
    }

    /// Simulates the loss of the WAL tail after this copy. The durable mark is unchanged.
    pub fn lose_tail(&mut self, id: NodeId, copy: &[RowWrite]) {
        let store = MemoryStore::new();
        store.apply(copy).and_then(|()| store.sync()).expect("the in-memory store does not fail");
        self.stores.insert(id, Arc::new(store));
    }

    /// Deletes a node's stored Merkle trees, so that its next start builds them from the digests.
    pub fn delete_trees(&self, id: NodeId) {
        let (store, space) = (self.store(id), Keyspace::Trees);
        let rows = store.scan(space, b"", None, usize::MAX).expect("the store does not fail");
        let removals: Vec<_> =
            rows.into_iter().map(|(row, _)| RowWrite { space, row, value: None }).collect();
        store.apply(&removals).and_then(|()| store.sync()).expect("the store does not fail");
    }

    /// Kills a node and empties its disk.
    pub fn wipe(&mut self, id: NodeId) {
        self.crash(id);
        self.restore(id, &[]);
        self.wiped.insert(id);
    }

    /// Declares that a wiped disk has never been used.
    pub fn mark_as_new(&mut self, id: NodeId) {
        self.wiped.remove(&id);
        self.faults.remove(&id);
    }

    /// Lets pings, hints and repairs run.
    pub async fn settle(&self) {
        tokio::time::sleep(Duration::from_secs(3)).await;
    }

    /// Cuts all links between this node and the other nodes. Clients can still reach it.
    pub fn isolate(&self, id: NodeId) {
        for other in self.others(id) {
            self.network.cut(id, other);
            self.network.cut(other, id);
        }
    }

    pub fn rejoin(&self, id: NodeId) {
        for other in self.others(id) {
            self.network.heal(id, other);
            self.network.heal(other, id);
        }
    }

    /// Partitions the network between these nodes and the others. Clients can still reach all
    /// nodes.
    pub fn split(&self, side: &[NodeId]) {
        for (near, far) in self.links(side) {
            self.network.cut(near, far);
            self.network.cut(far, near);
        }
    }

    /// Restores all links and removes their delays, except for the delay between datacenters.
    pub fn heal(&self) {
        for near in self.stores.keys() {
            for far in self.stores.keys() {
                self.network.heal(*near, *far);
                self.network.set_delay(*near, *far, Duration::ZERO);
            }
        }
        self.delay_wan_links();
    }

    fn links(&self, side: &[NodeId]) -> Vec<(NodeId, NodeId)> {
        let far = self.stores.keys().filter(|node| !side.contains(node));
        far.flat_map(|far| side.iter().map(|near| (*near, *far))).collect()
    }

    fn others(&self, id: NodeId) -> Vec<NodeId> {
        self.stores.keys().copied().filter(|other| *other != id).collect()
    }

    /// Returns a running node.
    pub fn node(&self, id: NodeId) -> &Arc<Node> {
        &self.running[&id].0
    }

    /// Returns a machine's clock, which keeps running while its node is down.
    pub fn clock(&self, id: NodeId) -> &SimulatedClock {
        &self.clocks[&id]
    }

    /// Returns the faults of a running node's disk.
    pub fn faults(&self, id: NodeId) -> &StoreFaults {
        &self.faults[&id]
    }

    /// Returns a node's store. The caller may change it, so the node forgets its cached records.
    pub fn store(&self, id: NodeId) -> &MemoryStore {
        if self.up().contains(&id) {
            self.node(id).disk().clear_caches();
        }
        &self.stores[&id]
    }

    pub fn bucket(&self) -> BucketId {
        BucketId::default_bucket(self.view.bucket_n())
    }

    /// Returns the N of a bucket.
    pub fn copies(&self, bucket: BucketId) -> u8 {
        self.bucket_replicas.get(&bucket).copied().unwrap_or(self.view.bucket_n())
    }

    pub fn owners(&self, key: &str) -> Vec<NodeId> {
        let token = Token::for_key(&self.bucket().0, key.as_bytes());
        self.view.owners(self.view.partition(token)).all()
    }

    pub fn non_owner(&self, key: &str) -> NodeId {
        let owners = self.owners(key);
        *self.stores.keys().find(|node| !owners.contains(node)).expect("more nodes than copies")
    }

    /// Returns the fallbacks of a key in preference order.
    pub fn fallbacks(&self, key: &str) -> Vec<NodeId> {
        let token = Token::for_key(&self.bucket().0, key.as_bytes());
        let order = self.view.preference(self.view.partition(token));
        let owners = self.owners(key);
        order.filter(|node| !owners.contains(node)).collect()
    }

    /// Returns keys with the same owners and fallbacks as `key`, starting with `key` itself.
    pub fn keys_in_same_partition(&self, key: &str, count: usize) -> Vec<String> {
        let others = (0..).map(|number| format!("{key}{number}"));
        let near = others.filter(|other| self.row(other)[..2] == self.row(key)[..2]);
        std::iter::once(key.to_owned()).chain(near).take(count).collect()
    }

    /// Returns the row key of a key.
    pub fn row(&self, key: &str) -> Bytes {
        let token = Token::for_key(&self.bucket().0, key.as_bytes());
        rows::data(self.view.partition(token), self.bucket(), key.as_bytes())
    }

    /// Returns the raw record of a key on a node's disk.
    pub fn on_disk(&self, id: NodeId, key: &str) -> Option<Bytes> {
        self.stores[&id]
            .get(Keyspace::Data, &self.row(key))
            .expect("the in-memory store does not fail")
    }

    /// Returns the state of a key on a node's disk, without its dot note.
    pub fn state(&self, id: NodeId, key: &str) -> Option<CrdtState> {
        let record = StoredRecord::decode(&self.row(key), &self.on_disk(id, key)?);
        Some(record.expect("the record is intact").state)
    }

    /// Returns the hint that a node stores for a key on behalf of `target`.
    pub fn hint(&self, id: NodeId, target: NodeId, key: &str) -> Option<CrdtState> {
        let row = rows::hint(target, &self.row(key));
        let value = self.stores[&id]
            .get(Keyspace::Hints, &row)
            .expect("the in-memory store does not fail")?;
        let record = StoredRecord::decode(&row, &value);
        Some(record.expect("the record is intact").state)
    }

    /// Asserts that all owners store the same state with the expected values, and that no hints
    /// remain.
    pub async fn assert_converged(&self, key: &str, expected: &[&str]) {
        for owner in self.owners(key) {
            let state = self.state(owner, key).unwrap_or_else(empty_state);
            assert_eq!(texts(&state), expected, "{key} at {owner}");
            let first = self.state(self.owners(key)[0], key).unwrap_or_else(empty_state);
            assert_eq!(state, first, "{key} at {owner}");
        }
        assert_eq!(self.hints().await, 0, "hints");
    }

    /// Returns the total number of hints on the running nodes.
    pub async fn hints(&self) -> u64 {
        let mut hints = 0;
        for node in self.up() {
            hints += self.status(node).await.hints;
        }
        hints
    }

    /// Accepts data loss in a key's partition on one node, as an operator would.
    pub async fn accept_loss(&self, via: NodeId, key: &str) {
        let token = Token::for_key(&self.bucket().0, key.as_bytes());
        let partition = Some(self.view.partition(token).0);
        let run = Request::RepairRun(RepairRun { partition, accept_loss: true });
        self.client().call(via, run, 1000).await.expect("the node is up");
    }

    /// Accepts data loss in all partitions on all running nodes.
    pub async fn accept_all_losses(&self) {
        for node in self.up() {
            let run = Request::RepairRun(RepairRun { partition: None, accept_loss: true });
            self.client().call(node, run, 5000).await.expect("the node is up");
        }
    }

    pub fn client(&self) -> TestClient {
        self.client_of(self.bucket())
    }

    /// Returns a client for the given bucket.
    pub fn client_of(&self, bucket: BucketId) -> TestClient {
        let (epoch, operations) = (self.view.epoch(), self.operations.clone());
        TestClient {
            network: self.network.clone(),
            bucket,
            epoch,
            operations,
            trace: false,
            may_release: false,
            tolerates_timeouts: false,
        }
    }

    pub async fn put(
        &self,
        via: NodeId,
        key: &str,
        value: &str,
        context: &Bytes,
        options: &RequestOptions,
    ) -> Result<WriteResponse, Failure> {
        self.client().put(via, key, value, context, options).await
    }

    pub async fn delete(
        &self,
        via: NodeId,
        key: &str,
        context: &Bytes,
        options: &RequestOptions,
    ) -> Result<WriteResponse, Failure> {
        self.client().delete(via, key, context, options).await
    }

    pub async fn get(
        &self,
        via: NodeId,
        key: &str,
        options: &RequestOptions,
    ) -> Result<ReadResponse, Failure> {
        self.client().get(via, key, options).await
    }

    /// Returns all raw states of a partition on a node, and the number of pages.
    pub async fn dump(&self, node: NodeId, partition: u16, hints: bool) -> (Vec<DumpedRow>, usize) {
        let (mut all, mut pages): (Vec<DumpedRow>, _) = (Vec::new(), 0);
        loop {
            let after = all.last().map(|last| last.row.clone()).unwrap_or_default();
            let dump = Request::Dump(DumpRequest { partition, hints, after });
            let reply = self.client().call(node, dump, 1000).await.expect("the node is up");
            let Reply::Dumped(page) = reply else {
                panic!("unexpected reply to a dump: {reply:?}")
            };
            all.extend(page.decode_rows().expect("a page"));
            pages += 1;
            if !page.more {
                return (all, pages);
            }
        }
    }

    pub async fn status(&self, via: NodeId) -> NodeStatus {
        self.try_status(via).await.expect("the node is not stopping")
    }

    /// Returns the repair status of each partition on a node.
    pub async fn repair_status(&self, via: NodeId) -> Vec<PartitionRepair> {
        match self.client().call(via, Request::RepairStatus(RepairQuery {}), 1000).await {
            Ok(Reply::RepairStatus(report)) => report.decode_partitions().expect("a report"),
            other => panic!("unexpected reply to a repair status query: {other:?}"),
        }
    }

    /// Starts anti-entropy on a node and returns the number of partitions that it will compare.
    pub async fn repair_run(&self, via: NodeId, partition: Option<u16>) -> u32 {
        match self
            .client()
            .call(via, Request::RepairRun(RepairRun { partition, accept_loss: false }), 1000)
            .await
        {
            Ok(Reply::RepairRun(started)) => started.partitions,
            other => panic!("unexpected reply to a repair request: {other:?}"),
        }
    }

    /// Like [`TestCluster::status`], for a node that may be stopping.
    pub async fn try_status(&self, via: NodeId) -> Result<NodeStatus, Failure> {
        match self.client().call(via, Request::Status(StatusQuery {}), 1000).await? {
            Reply::Status(status) => Ok(*status),
            other => panic!("unexpected reply to a status query: {other:?}"),
        }
    }
}

impl TestClient {
    /// Enables tracing.
    pub fn traced(self) -> TestClient {
        TestClient { trace: true, ..self }
    }

    /// Returns a copy of this client whose requests an isolated node may release.
    pub fn allowing_release(&self) -> TestClient {
        TestClient { may_release: true, ..self.clone() }
    }

    /// Returns a node's explanation of how a request would be executed.
    pub async fn explain(
        &self,
        via: NodeId,
        key: &str,
        options: &RequestOptions,
    ) -> Result<ExplainReply, Failure> {
        let key = Bytes::copy_from_slice(key.as_bytes());
        let request = Request::Explain(ExplainRequest {
            key,
            quorum: options.quorum(),
            max_staleness_ms: None,
        });
        match self.call(via, request, options.timeout_ms).await? {
            Reply::Explained(explained) => Ok(*explained),
            other => panic!("unexpected reply to an explain request: {other:?}"),
        }
    }

    /// Returns a copy of this client for another bucket.
    pub fn in_bucket(&self, bucket: BucketId) -> TestClient {
        TestClient { bucket, ..self.clone() }
    }

    /// Returns a copy of this client that tolerates missing replies.
    pub fn tolerating_timeouts(&self) -> TestClient {
        TestClient { tolerates_timeouts: true, ..self.clone() }
    }

    /// Returns a unique operation ID.
    pub fn next_operation(&self) -> u128 {
        u128::from(self.operations.fetch_add(1, Ordering::Relaxed)) + 1
    }

    pub async fn call(
        &self,
        via: NodeId,
        request: Request,
        timeout_ms: u32,
    ) -> Result<Reply, Failure> {
        self.call_as(self.next_operation(), via, request, timeout_ms).await
    }

    /// Sends a request with the given operation ID. A retry passes the original ID.
    pub async fn call_as(
        &self,
        operation: u128,
        via: NodeId,
        request: Request,
        timeout_ms: u32,
    ) -> Result<Reply, Failure> {
        let envelope = Envelope {
            epoch: self.epoch,
            remaining_ms: timeout_ms,
            operation,
            bucket: self.bucket,
            trace: self.trace,
            role: Role::Client,
            may_release: self.may_release,
            traceparent: None,
            definition: None,
            sent_ms: 0,
            api_token: None,
        };
        let call = self.network.port(CLIENT).call(via, Channel::Request, envelope, request);
        let timeout = Duration::from_millis(timeout_ms.into());
        let wait_limit = if self.tolerates_timeouts { timeout } else { timeout + REPLY_GRACE };
        let answer = match tokio::time::timeout(wait_limit, call).await {
            Ok(answer) => answer,
            Err(_) if self.tolerates_timeouts => {
                let failure = Failure::refused(ErrorCode::DeadlinePassed, "no reply");
                return Err(Failure { effect: WriteEffect::Unknown, ..failure });
            }
            Err(_) => panic!("timed out waiting for a reply"),
        };
        match answer {
            Ok((_, Reply::Failed(failure))) => Err(*failure),
            Ok((_, reply)) => Ok(reply),
            Err(error) => {
                let effect =
                    if error.not_sent() { WriteEffect::NotApplied } else { WriteEffect::Unknown };
                let failure = Failure::refused(ErrorCode::NoOwnerReachable, error.to_string());
                Err(Failure { effect, ..failure })
            }
        }
    }

    pub async fn put(
        &self,
        via: NodeId,
        key: &str,
        value: &str,
        context: &Bytes,
        options: &RequestOptions,
    ) -> Result<WriteResponse, Failure> {
        let value = Bytes::copy_from_slice(value.as_bytes());
        let put = Operation::Put { value, expires_ms: None };
        self.change(via, key, &put, context, options).await
    }

    pub async fn delete(
        &self,
        via: NodeId,
        key: &str,
        context: &Bytes,
        options: &RequestOptions,
    ) -> Result<WriteResponse, Failure> {
        self.change(via, key, &Operation::Clear, context, options).await
    }

    pub async fn change(
        &self,
        via: NodeId,
        key: &str,
        operation: &Operation,
        context: &Bytes,
        options: &RequestOptions,
    ) -> Result<WriteResponse, Failure> {
        let key = Bytes::copy_from_slice(key.as_bytes());
        let write = atoll_wire::WriteRequest::new(key, options.quorum(), operation);
        let write = atoll_wire::WriteRequest { context: context.clone(), ..write };
        match self.call(via, Request::Write(write), options.timeout_ms).await? {
            Reply::Written(stored) => Ok(stored),
            other => panic!("unexpected reply to a write: {other:?}"),
        }
    }

    pub async fn get(
        &self,
        via: NodeId,
        key: &str,
        options: &RequestOptions,
    ) -> Result<ReadResponse, Failure> {
        let get = GetRequest {
            key: Bytes::copy_from_slice(key.as_bytes()),
            session: None,
            quorum: options.quorum(),
            repair: options.repair,
            newer_than: None,
            max_staleness_ms: None,
            downgrade_after_ms: None,
        };
        match self.call(via, Request::Get(get), options.timeout_ms).await? {
            Reply::Found(found) => Ok(found),
            other => panic!("unexpected reply to a get: {other:?}"),
        }
    }
}

/// Returns the state of a key that was never written.
pub fn empty_state() -> CrdtState {
    CrdtState::unknown(Kind::Register)
}

/// Returns an empty context, which makes a write concurrent with all others.
pub fn blind() -> Bytes {
    Bytes::new()
}

/// Returns the values of a read as sorted strings.
pub fn values(found: &ReadResponse) -> Vec<String> {
    sorted_texts(ReadValue::decode(&found.reading).expect("a valid read value"))
}

/// Returns the values in a state as sorted strings.
pub fn texts(state: &CrdtState) -> Vec<String> {
    sorted_texts(state.read(0))
}

fn sorted_texts(read_value: ReadValue) -> Vec<String> {
    let ReadValue::Register(siblings) = read_value else {
        panic!("not a register: {read_value:?}")
    };
    let text = |sibling: &Sibling| String::from_utf8_lossy(&sibling.value).into_owned();
    let mut texts: Vec<String> = siblings.iter().map(text).collect();
    texts.sort();
    texts
}

/// Returns each replica in a receipt as (node, owner that it substitutes for, outcome).
pub fn replica_outcomes(receipt: &Receipt) -> Vec<(NodeId, Option<NodeId>, ReplicaOutcome)> {
    let to_tuple = |report: &ReplicaReport| {
        (NodeId(report.node), report.fallback_for.map(NodeId), report.outcome)
    };
    receipt.replicas.iter().map(to_tuple).collect()
}

/// Returns a value that takes its full size in the commit queue and on disk.
pub fn incompressible_text(bytes: usize) -> String {
    let mut noise = vec![0; bytes];
    blake3::Hasher::new().finalize_xof().fill(&mut noise);
    noise.into_iter().map(|byte| char::from(byte % 128)).collect()
}

/// Returns a membership log that rejects every change, for a cluster whose members are fixed.
pub fn frozen_log(view: &View, me: NodeId) -> Arc<dyn atoll_node::MembershipLog> {
    let log = SeededLog::new(view.clone(), 1);
    log.set_majority(false);
    log.handle_for(me)
}
