//! The simulated cluster: real nodes, each on a machine whose components can fail.
//!
//! A [`SimMachine`] (disk, clock and disk history) outlives the node processes that run on it. This
//! module applies all faults to machines; [`crate::nemesis`] and [`crate::operator`] decide which
//! ones.
//!
//! Machines are added and removed as membership changes. The membership log is the source of truth
//! for the ring. Each node's view may lag behind it, so checks use the log's
//! [head](SimCluster::head).

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use atoll_antientropy::{ClusterSecret, CrdtState};
use atoll_node::{
    DiskHistory, HintLimits, Node, NodeParts, SCRUB_PERIOD, SimulatedClock, UnverifiedStart,
    membership::seeded::SeededLog,
    storage::{
        Keyspace, Store, StoreError,
        commit::{ColdReads, CommitQueue, SyncLatency},
        mark::DurableMark,
        memory::MemoryStore,
        meta,
        record::StoredRecord,
        rows,
        volatile_mark::VolatileMark,
    },
    testing::faulty_store::{FaultyStore, StoreFaults},
};
use atoll_ring::{
    Address, ClusterId, Datacenter, Epoch, Member, MemberState, MembershipCommand, MembershipEntry,
    NodeId, Partition, PartitionOwners, Partitions, RebalancePlan, TopologyChange, View,
};
use atoll_transport::{
    Caller, CertificateHolder, Handler as _, HandlerReply,
    memory::{Network, WireVersion},
    rng::SeededRng,
};
use atoll_wire::{
    BucketId, Envelope, NodeStatus, RepairRun, Reply, Request, Role, Roles, StatusQuery,
    bucket::Definition,
};
use atoll_workload::keys::NARROW_KEYS;
use bytes::Bytes;
use tokio::{sync::Notify, task::JoinHandle};

use crate::{
    buckets::{BucketOptions, WIDE_REPLICAS},
    clients::envelope,
    engine_disk::EngineDisk,
    profile::Layout,
};

/// The default number of replicas per key.
pub const REPLICATION_FACTOR: u8 = 3;

/// The fsync latency of a healthy disk.
pub const SYNC_LATENCY: Duration = Duration::from_millis(2);

/// The number of partitions: the minimum allowed, so that keys share partitions.
const PARTITIONS: u32 = 64;

/// The secret that all nodes use to authenticate context tokens.
const SECRET: ClusterSecret = ClusterSecret([3; 32]);

/// The wall-clock time at the start of a run: a day in 2027.
const WALL_MS: u64 = 1_800_000_000_000;

/// A cluster with one machine per node: initially n1 to nN, plus nodes that join later.
pub struct SimCluster {
    /// The simulated network.
    pub network: Arc<Network>,
    /// The membership log, which defines the ring.
    pub log: Arc<SeededLog>,
    /// The initial members, and the distance between datacenters.
    pub layout: Layout,
    /// The time at which the clocks of the initial members started.
    created_at: tokio::time::Instant,
    /// Hint limits for nodes started from now on.
    hint_limits: HintLimits,
    /// Tombstone GC period for nodes started from now on. `None` disables GC.
    pub gc_period: Option<Duration>,
    /// The `unverified_start` setting for nodes started from now on.
    pub unverified_start: UnverifiedStart,
    /// The keys that clients use. Listed here because a garbage-collected key has no row on any
    /// disk.
    pub keys: Vec<String>,
    /// The buckets, whether or not they exist yet.
    pub(crate) buckets: Vec<(BucketId, Definition)>,
    pub(crate) bucket_options: BucketOptions,
    /// Notified when a node starts serving.
    pub node_ready: Arc<Notify>,
    /// The number of node processes that have ended.
    pub terminations: u64,
    machines: BTreeMap<NodeId, SimMachine>,
    /// Generates start IDs.
    rng: SeededRng,
    /// Seeds the disk of each new machine, if the nodes use the real storage engine.
    pub engine_seeds: Option<SeededRng>,
    wrong_trees: Vec<String>,
}

/// The simulated hardware that a node runs on.
pub struct SimMachine {
    datacenter: Datacenter,
    /// The contents of the disk.
    pub store: Arc<MemoryStore>,
    /// The real storage engine, if the node uses it. `store` is then the model of its contents.
    pub engine: Option<EngineDisk>,
    /// True from the corruption of a file until the damage is repaired.
    pub is_corrupt: bool,
    /// The fsync latency of the disk.
    pub sync_latency: SyncLatency,
    /// The last commit known to be durable, stored separately from the store.
    mark: DurableMark,
    /// The volatile marks of the host that runs the node, and of the other one that can.
    hosts: [VolatileMark; 2],
    /// The wall clock.
    pub clock: Arc<SimulatedClock>,
    /// Disk faults injected since the node last started.
    pub faults: Arc<StoreFaults>,
    /// The disk history that the node is given at its next start.
    pub disk_history: DiskHistory,
    /// The view supplied by the operator, used until the node has persisted its own.
    initial_view: Arc<View>,
    /// True while a node is starting on this machine.
    pub is_starting: bool,
    /// True if the machine is permanently shut down. Its disk is then ignored.
    is_removed: bool,
    process: Option<SimNodeProcess>,
}

/// A running node, from its start to a crash or shutdown.
struct SimNodeProcess {
    node: Arc<Node>,
    writer: JoinHandle<()>,
    startup: JoinHandle<()>,
}

impl SimCluster {
    /// Creates machines for `nodes` nodes without starting any of them.
    pub fn new(nodes: u32, hint_limits: HintLimits, rng: &mut SeededRng) -> Self {
        SimCluster::with_layout(Layout::single(nodes), hint_limits, rng)
    }

    /// Creates the machines of a layout without starting any of them.
    pub fn with_layout(layout: Layout, hint_limits: HintLimits, rng: &mut SeededRng) -> Self {
        let nodes = u32::try_from(layout.nodes.len()).expect("a small cluster");
        let member = |id| Member {
            id: NodeId(id),
            incarnation: 0,
            address: node_address(NodeId(id)),
            client_address: None,
            datacenter: layout.nodes[id as usize - 1],
            zone: "z1".into(),
            weight: 1,
            state: MemberState::Active,
        };
        let members = (1..=nodes).map(member).collect();
        let (view, _) =
            View::create_with(ClusterId([7; 16]), partitions(), &layout.replicas, members)
                .expect("enough nodes for the replication factor");
        let initial_view = Arc::new(view.clone());
        let machine = |id| (NodeId(id), SimMachine::new(NodeId(id), initial_view.clone()));
        let seed = rng.next_u64();
        SimCluster {
            wrong_trees: Vec::new(),
            network: Network::with_seed(seed),
            rng: SeededRng::from_seed(seed ^ 0x57a7),
            log: SeededLog::new(view, rng.next_u64()),
            engine_seeds: None,
            buckets: BucketOptions::default().buckets(&layout),
            layout,
            created_at: tokio::time::Instant::now(),
            hint_limits,
            gc_period: None,
            unverified_start: UnverifiedStart::Serve,
            keys: Vec::new(),
            bucket_options: BucketOptions::default(),
            node_ready: Arc::new(Notify::new()),
            terminations: 0,
            machines: (1..=nodes).map(machine).collect(),
        }
    }

    /// Raises the number of owners per partition above the default replication factor, so that
    /// clients can create a wider bucket. Must be called before any node starts.
    pub fn widen(&mut self, rng: &mut SeededRng) {
        let change = TopologyChange::Replicas { replicas: WIDE_REPLICAS.into() };
        let plan = RebalancePlan::new(&self.head(), &change).expect("enough nodes for the owners");
        let mut view = View::clone(&self.head());
        let mut next = |command| {
            let entry = MembershipEntry { epoch: Epoch(view.epoch().0 + 1), at_ms: 0, command };
            view = view.apply(&entry).expect("no other move is in progress");
            view.epoch()
        };
        next(plan.command());
        let joint = next(MembershipCommand::Begin { partitions: plan.order.clone() });
        next(MembershipCommand::Finish {
            partitions: plan.order.iter().map(|partition| (*partition, joint)).collect(),
        });
        let initial_view = Arc::new(view.clone());
        self.machines.values_mut().for_each(|machine| machine.initial_view = initial_view.clone());
        self.log = SeededLog::new(view, rng.next_u64());
    }

    /// Selects the options of the buckets. Must be called before any bucket is created.
    pub fn use_bucket_options(&mut self, options: BucketOptions) {
        self.bucket_options = options;
        self.buckets = options.buckets(&self.layout);
    }

    /// Returns the node that has unrepaired file corruption. There is at most one.
    pub fn corrupt_node(&self) -> Option<NodeId> {
        self.machines.iter().find(|(_, machine)| machine.is_corrupt).map(|(id, _)| *id)
    }

    /// Returns the wrong results of all storage engines, and the wrong Merkle trees that were
    /// loaded, since the last call.
    pub fn engine_violations(&mut self) -> Vec<String> {
        let mut all = std::mem::take(&mut self.wrong_trees);
        for (id, machine) in &self.machines {
            let violations = machine.engine.iter().flat_map(EngineDisk::take_violations);
            all.extend(violations.map(|text| format!("storage engine of {id}: {text}")));
        }
        all
    }

    /// Returns the latest committed view. Nodes may not have received it yet.
    pub fn head(&self) -> Arc<View> {
        self.log.shared_head()
    }

    /// Returns all nodes whose machine has not been removed, running or not.
    pub fn nodes(&self) -> Vec<NodeId> {
        self.machines.keys().copied().filter(|id| !self.is_removed(*id)).collect()
    }

    /// Returns [`Self::nodes`] without the given node.
    pub fn other_nodes(&self, node: NodeId) -> Vec<NodeId> {
        self.nodes().into_iter().filter(|other| *other != node).collect()
    }

    /// Returns the members of the ring, including those whose machine was removed.
    pub fn members(&self) -> Vec<NodeId> {
        self.head().member_ids().collect()
    }

    /// Returns true if the node is a member of the ring.
    pub fn is_member(&self, id: NodeId) -> bool {
        self.head().member(id).is_some()
    }

    /// Returns true if the run relies on the clocks of a majority, for change feeds or expiry.
    pub fn needs_correct_clocks(&self) -> bool {
        self.bucket_options.feed_retention_ms.is_some() || self.bucket_options.ttl_ms.is_some()
    }

    /// Returns the reading of a correct wall clock.
    pub fn true_time_ms(&self) -> u64 {
        WALL_MS + self.created_at.elapsed().as_millis() as u64
    }

    /// Adds a machine for a new member, with the current view as its initial view.
    pub fn add_machine(&mut self, id: NodeId) {
        let mut machine = SimMachine::new(id, self.head());
        // By default, the new clock lags by the age of the cluster.
        if self.needs_correct_clocks() {
            machine.clock = Arc::new(SimulatedClock::starting_at(self.true_time_ms()));
        }
        let before = self.machines.insert(id, machine);
        assert!(before.is_none(), "node ID {id} is already in use");
    }

    /// Shuts a machine down permanently and discards its disk.
    pub fn remove_machine(&mut self, id: NodeId) {
        self.terminate(id);
        self.machine_mut(id).is_removed = true;
        self.network.resume(id);
    }

    /// Returns true if the machine was removed or never existed.
    pub fn is_removed(&self, id: NodeId) -> bool {
        self.machines.get(&id).is_none_or(|machine| machine.is_removed)
    }

    /// Returns true if a node is starting on the machine.
    pub fn is_starting(&self, id: NodeId) -> bool {
        self.machines[&id].is_starting
    }

    /// Makes a node the leader of the membership log. Like an elected Raft leader it has all
    /// committed entries, so it adopts the latest view.
    pub fn set_leader(&self, leader: NodeId) {
        self.log.set_leader(Some(leader));
        let Some(node) = self.node(leader) else { return };
        let head = self.log.head();
        let node_epoch = node.view().epoch();
        let missed = self.log.entries_since(node_epoch);
        if !missed.is_empty() {
            tokio::spawn(async move { node.adopt(head, &missed, Vec::new()).await });
        }
    }

    /// Returns the running nodes, including paused ones.
    pub fn running_nodes(&self) -> Vec<NodeId> {
        self.machines.keys().copied().filter(|id| self.is_up(*id)).collect()
    }

    /// Returns true if the node is running.
    pub fn is_up(&self, id: NodeId) -> bool {
        self.machines[&id].process.is_some()
    }

    /// Returns the machine of a node.
    pub fn machine(&self, id: NodeId) -> &SimMachine {
        &self.machines[&id]
    }

    /// Returns the machine of a node for modification.
    pub fn machine_mut(&mut self, id: NodeId) -> &mut SimMachine {
        self.machines.get_mut(&id).expect("a node of this cluster")
    }

    /// Prepares to start a node from the current contents of its disk. Returns `None` if the stored
    /// view shows that it is no longer a member. The start itself takes virtual time, during which
    /// the cluster must not be borrowed; see [`PendingStart::launch`].
    pub fn start(&mut self, id: NodeId) -> Option<Result<PendingStart, StoreError>> {
        let machine = self.machines.get_mut(&id).expect("a node of this cluster");
        assert!(
            !machine.is_starting && !machine.is_removed,
            "{id} is already starting or was removed"
        );
        let view =
            stored_view(&machine.store).map_or_else(|| machine.initial_view.clone(), Arc::new);
        view.member(id)?;
        machine.is_starting = true;
        machine.faults = StoreFaults::new();
        let store = match &mut self.engine_seeds {
            Some(seeds) => {
                let new = || EngineDisk::new(machine.store.clone(), seeds.split());
                machine.engine.get_or_insert_with(new).open()
            }
            None => Ok(machine.store.clone() as _),
        };
        let start_id = self.rng.next_u64();
        // Each start may upgrade or downgrade the node's protocol version.
        self.network
            .set_wire_version(id, WireVersion::ALL[start_id as usize % WireVersion::ALL.len()]);
        let start =
            store.and_then(|store| self.prepare(id, self.machine(id), store, view, start_id));
        self.machine_mut(id).disk_history = DiskHistory::Intact;
        Some(start)
    }

    /// Prepares to start a duplicate of a node from a copy of its disk, while the original may
    /// still be serving. The duplicate accepts no inbound connections.
    pub fn start_duplicate(&mut self, id: NodeId) -> Option<Result<PendingStart, StoreError>> {
        let start_id = self.rng.next_u64();
        let original = self.machine(id);
        let view = Arc::new(stored_view(&original.store)?);
        let machine = SimMachine {
            clock: original.clock.clone(),
            disk_history: DiskHistory::Intact,
            ..SimMachine::new(id, view.clone())
        };
        Some(self.prepare(id, &machine, Arc::new(original.store.copy()), view, start_id))
    }

    /// Opens the commit queue of a node on `machine` and assembles the node's parts.
    fn prepare(
        &self,
        id: NodeId,
        machine: &SimMachine,
        store: Arc<dyn Store>,
        view: Arc<View>,
        start_id: u64,
    ) -> Result<PendingStart, StoreError> {
        let store = Arc::new(FaultyStore::new(store, machine.faults.clone()));
        let (disk, writer) =
            CommitQueue::on_task(store, machine.sync_latency.clone(), Some(machine.mark.clone()))?;
        disk.keep_volatile_mark(machine.hosts[0].clone());
        if let Some(cold_reads) = cold_reads(start_id) {
            disk.simulate_cold_reads(cold_reads);
        }
        let parts = NodeParts {
            id,
            view,
            secret: SECRET,
            transport: self.network.port(id),
            log: self.log.handle_for(id),
            disk: Arc::new(disk),
            clock: machine.clock.clone(),
            disk_history: machine.disk_history.clone(),
            start_id,
            hint_limits: self.hint_limits,
            gc_period: self.gc_period,
            unverified_start: self.unverified_start,
            scrub_period: SCRUB_PERIOD,
            recovery_delay: atoll_node::RECOVERY_DELAY,
            clock_bound: atoll_node::CLOCK_BOUND,
            staleness_samples: 10,
            certificate: Arc::default(),
        };
        Ok(PendingStart { parts, writer })
    }

    /// Restores the disk of a stopped node from a copy and resets its durable mark, so that only
    /// the volatile mark of its host can reveal the rollback.
    pub fn restore_disk(&mut self, id: NodeId, copy: &MemoryStore) {
        let machine = self.machine_mut(id);
        machine.store.restore(copy);
        machine.mark = DurableMark::in_memory();
        machine.disk_history = DiskHistory::Intact;
    }

    /// Erases the volatile mark of a node's host.
    pub fn reboot_host(&mut self, id: NodeId) {
        self.machine_mut(id).hosts[0] = VolatileMark::in_memory();
    }

    /// Makes a node start on its other host from now on.
    pub fn change_host(&mut self, id: NodeId) {
        self.machine_mut(id).hosts.swap(0, 1);
    }

    /// Connects a started node to the network and marks it as running.
    pub fn register_started(&mut self, started: StartedNode) {
        let StartedNode { node, writer } = started;
        let id = node.id();
        // Reading the digests would reveal corruption that the node should find for itself.
        if self.corrupt_node() != Some(id)
            && let Ok(Some(partition)) = node.find_wrong_tree()
        {
            let violation = format!("{id} loaded a wrong Merkle tree for partition {partition}");
            self.wrong_trees.push(violation);
        }
        let machine = self.machines.get_mut(&id).expect("a node of this cluster");
        machine.is_starting = false;
        if machine.is_removed {
            node.halt();
            writer.abort();
            return;
        }
        assert!(machine.process.is_none(), "{id} is already running");
        self.network.plug(node.clone());
        let startup = node.clone();
        // Startup may wait for other nodes. Local storage failures are detected elsewhere.
        let node_ready = self.node_ready.clone();
        let startup = tokio::spawn(async move {
            if startup.start_serving().await.is_ok() {
                node_ready.notify_one();
            }
        });
        machine.process = Some(SimNodeProcess { node, writer, startup });
    }

    /// Simulates a crash in which the first `surviving_batches` unsynced batches survive.
    pub fn crash(&mut self, id: NodeId, surviving_batches: usize) {
        self.machine_mut(id).engine.iter_mut().for_each(EngineDisk::crash);
        self.terminate(id);
        self.store(id).crash(surviving_batches);
    }

    /// Terminates a node, leaving both synced and unsynced data on its disk. The node also loses
    /// leadership: after a restart it may lack the latest entries and must be elected again.
    pub fn terminate(&mut self, id: NodeId) {
        self.network.unplug(id);
        if self.log.leader() == Some(id) {
            self.log.set_leader(None);
        }
        if let Some(process) = self.machine_mut(id).process.take() {
            process.node.halt();
            process.startup.abort();
            process.writer.abort();
            self.terminations += 1;
        }
        self.machine_mut(id).engine.iter_mut().for_each(EngineDisk::close);
    }

    /// Terminates every node at the end of a run.
    pub fn terminate_all(&mut self) {
        self.nodes().into_iter().for_each(|node| self.terminate(node));
    }

    /// Returns the node if it is running.
    pub fn node(&self, id: NodeId) -> Option<Arc<Node>> {
        self.machines[&id].process.as_ref().map(|process| process.node.clone())
    }

    /// Returns the status of a node, or `None` if it is down or shutting down.
    pub fn status(&self, id: NodeId) -> Option<NodeStatus> {
        match self.call_as_operator(id, Request::Status(StatusQuery {}))? {
            Reply::Status(status) => Some(*status),
            _ => None,
        }
    }

    /// Accepts data loss as an operator: declares the node's copy of a partition complete.
    pub fn accept_loss(&self, id: NodeId, partition: Partition) {
        let run = RepairRun { partition: Some(partition.0), accept_loss: true };
        self.call_as_operator(id, Request::RepairRun(run));
    }

    fn call_as_operator(&self, id: NodeId, request: Request) -> Option<Reply> {
        let node = self.node(id)?;
        let bucket = BucketId::default_bucket(REPLICATION_FACTOR);
        let envelope = Envelope {
            epoch: node.view().epoch(),
            ..envelope(Role::Operator, bucket, Duration::from_secs(1))
        };
        let caller = Caller {
            holder: CertificateHolder::named("operator", Roles::new(&[Role::Operator])),
            node: None,
            address: None,
            protocol: atoll_wire::PROTOCOL,
        };
        match node.handle(caller, envelope, request) {
            HandlerReply::Ready(reply) => Some(reply),
            HandlerReply::Deferred(_) => None,
        }
    }

    /// Returns the owners of a key, including future owners while its partition is moving.
    pub fn owners(&self, key: &str) -> Vec<NodeId> {
        self.owner_sets(key).all()
    }

    /// Returns the owners of a key, as an old and a new set if its partition is moving.
    pub fn owner_sets(&self, key: &str) -> PartitionOwners {
        self.head().bucket_owners(self.partition(key), self.on_ring(key))
    }

    /// Returns the rows on a node's disk.
    pub fn store(&self, id: NodeId) -> &MemoryStore {
        &self.machines[&id].store
    }

    /// Returns the partition of a key.
    pub fn partition(&self, key: &str) -> Partition {
        let (bucket, key) = self.locate(key);
        partitions().for_token(bucket.token(&key))
    }

    /// Returns the data row of a key.
    pub fn row(&self, key: &str) -> Bytes {
        let (bucket, record_key) = self.locate(key);
        rows::data(self.partition(key), bucket, &record_key)
    }
}

fn partitions() -> Partitions {
    Partitions::new(PARTITIONS).expect("a power of two")
}

/// Returns a unique network address for a node.
pub fn node_address(id: NodeId) -> Address {
    Address::from(([127, 0, 0, 1], u16::try_from(id.0).expect("node ID fits in a port number")))
}

/// Returns true if the node is starting, recovering or repairing quarantined data.
pub fn is_repairing(status: &NodeStatus) -> bool {
    !status.starting_reason.is_empty()
        || status.unverified_partitions > 0
        || status.unverified_keys > 0
        || status.quarantined_ranges > 0
}

/// Returns the view that a node has persisted.
pub fn stored_view(store: &MemoryStore) -> Option<View> {
    let sealed = read_row(store, Keyspace::Meta, rows::VIEW)?;
    let bytes = meta::open(rows::VIEW, &sealed).expect("the view row is never corrupted");
    Some(postcard::from_bytes(&bytes).expect("stored view is valid"))
}

impl SimMachine {
    fn new(id: NodeId, initial_view: Arc<View>) -> Self {
        SimMachine {
            datacenter: initial_view.member(id).map_or_default(|member| member.datacenter),
            store: Arc::new(MemoryStore::new()),
            engine: None,
            is_corrupt: false,
            sync_latency: SyncLatency::from(SYNC_LATENCY),
            mark: DurableMark::in_memory(),
            hosts: std::array::from_fn(|_| VolatileMark::in_memory()),
            clock: Arc::new(SimulatedClock::starting_at(WALL_MS)),
            faults: StoreFaults::new(),
            disk_history: DiskHistory::None,
            initial_view,
            is_starting: false,
            is_removed: false,
            process: None,
        }
    }
}

/// The inputs needed to start a node.
pub struct PendingStart {
    parts: NodeParts,
    writer: JoinHandle<()>,
}

/// A started node that is not yet connected to the network.
pub struct StartedNode {
    node: Arc<Node>,
    writer: JoinHandle<()>,
}

impl StartedNode {
    /// Runs the node's startup checks against its peers, then stops it. Returns true if it would
    /// have started serving.
    pub async fn would_serve(self) -> bool {
        let outcome = self.node.start_serving().await;
        self.node.halt();
        self.writer.abort();
        outcome.is_ok()
    }
}

/// Returns the cache of one start of a node. One start in three has a store that exceeds it.
fn cold_reads(start_id: u64) -> Option<ColdReads> {
    let mut rng = SeededRng::from_seed(start_id ^ 0xc01d);
    rng.happens(333).then(|| ColdReads {
        seed: rng.next_u64(),
        misses_per_mille: if rng.happens(500) { 1000 } else { 200 },
        delay: (Duration::ZERO, Duration::from_millis(if rng.happens(250) { 20 } else { 2 })),
        cached_for: Duration::from_millis(5),
    })
}

impl PendingStart {
    /// Starts the node.
    ///
    /// # Errors
    /// Fails if the storage fails or does not contain a valid data directory.
    pub async fn launch(self) -> Result<StartedNode, StoreError> {
        Ok(StartedNode { node: Node::start(self.parts).await?, writer: self.writer })
    }
}

/// Decodes the state in a data row or a hint. Returns `None` if the record is corrupt.
pub fn decode_state(row: &Bytes, value: &Bytes) -> Option<CrdtState> {
    StoredRecord::decode(row, value).ok().map(|record| record.state)
}

/// Returns the state in a data row, or `None` if the row is missing or corrupt.
pub fn read_state(store: &MemoryStore, row: &Bytes) -> Option<CrdtState> {
    decode_state(row, &read_row(store, Keyspace::Data, row)?)
}

/// Returns the current value of a row, synced or not.
pub fn read_row(store: &MemoryStore, space: Keyspace, row: &[u8]) -> Option<Bytes> {
    store.get(space, row).expect("in-memory store cannot fail")
}

// The datacenters of the simulated machines.

impl SimCluster {
    /// Returns the datacenter of a machine.
    pub fn datacenter_of(&self, node: NodeId) -> Datacenter {
        self.machines[&node].datacenter
    }

    /// Returns the nodes of a datacenter whose machine has not been removed.
    pub fn nodes_in(&self, datacenter: Datacenter) -> Vec<NodeId> {
        self.nodes().into_iter().filter(|node| self.datacenter_of(*node) == datacenter).collect()
    }

    /// Returns the one-way delay that the distance adds to a link. Clients have none.
    pub fn distance(&self, from: NodeId, to: NodeId) -> Duration {
        match (self.machines.get(&from), self.machines.get(&to)) {
            (Some(from), Some(to)) if from.datacenter != to.datacenter => self.layout.wan_delay,
            _ => Duration::ZERO,
        }
    }

    /// Returns true if the node alone stores, or will store, the pinned bucket or an altered one in
    /// some partition. After a data loss, it cannot prove that the partition was empty and must
    /// wait for an operator.
    pub fn is_only_owner_of_partition(&self, node: NodeId) -> bool {
        let head = self.head();
        let narrow = self.on_ring(NARROW_KEYS[0]);
        let pinned = narrow.initial.is_pinned().then_some(narrow);
        let is_only_owner = |bucket| {
            let owners = |partition| head.owners(partition).of(head.replication(bucket).narrower());
            head.partitions().all().any(|at| owners(at).lists().any(|list| **list == [node]))
        };
        head.altered_buckets().chain(pinned).any(is_only_owner)
    }
}
