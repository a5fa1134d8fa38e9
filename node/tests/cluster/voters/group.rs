//! A cluster of nodes n1 to nN that uses the real membership log, in virtual time over an in-memory
//! network.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use atoll_antientropy::{ClusterSecret, ReadValue};
use atoll_node::{
    DiskHistory, HintLimits, LogStatus, MembershipLog as _, MembershipProposeError, Node,
    NodeParts, SCRUB_PERIOD, SimulatedClock,
    membership::raft::{RaftLog, RecoverError, recover},
    storage::{
        commit::CommitQueue, mark::DurableMark, memory::MemoryStore, volatile_mark::VolatileMark,
    },
};
use atoll_ring::{
    Address, ClusterId, Epoch, Member, MemberState, MembershipCommand, NodeId, Partitions,
    QuorumRequest, View,
};
use atoll_transport::memory::Network;
use atoll_wire::{
    BucketId, Channel, Envelope, ErrorCode, Failure, GetRequest, ProposeReply, ProposeRequest,
    ReadRepairMode, Reply, Request, Role, WriteRequest,
};
use bytes::Bytes;
use tokio::task::JoinHandle;

pub const CLUSTER: ClusterId = ClusterId([7; 16]);

/// The client's ID on the network, which no node uses.
const CLIENT: NodeId = NodeId(99);

/// The default duration of a disk sync.
const SYNC_TIME: Duration = Duration::from_millis(2);

pub struct RaftGroup {
    pub network: Arc<Network>,
    sync_time: Duration,
    initial_view: Arc<View>,
    stores: BTreeMap<NodeId, Arc<MemoryStore>>,
    marks: BTreeMap<NodeId, DurableMark>,
    volatile_marks: BTreeMap<NodeId, VolatileMark>,
    /// Nodes that have run and have not been wiped since.
    used: BTreeSet<NodeId>,
    wiped: BTreeSet<NodeId>,
    running: BTreeMap<NodeId, RunningVoter>,
    starts: u64,
    /// Applies to nodes that are started afterwards.
    pub unverified_start: atoll_node::UnverifiedStart,
}

struct RunningVoter {
    node: Arc<Node>,
    log: Arc<RaftLog>,
    writer: JoinHandle<()>,
}

impl RaftGroup {
    /// Starts the given number of nodes.
    pub async fn start(nodes: u32) -> RaftGroup {
        RaftGroup::start_with_sync_time(nodes, SYNC_TIME).await
    }

    /// Like `start`, with the given duration for disk syncs.
    pub async fn start_with_sync_time(nodes: u32, sync_time: Duration) -> RaftGroup {
        let address = |id: u32| {
            Address::from(([127, 0, 0, 1], u16::try_from(id).expect("the number is small")))
        };
        let members = (1..=nodes).map(|id| Member {
            id: NodeId(id),
            incarnation: 0,
            address: address(id),
            client_address: None,
            datacenter: atoll_ring::Datacenter::default(),
            zone: "z1".into(),
            weight: 1,
            state: MemberState::Active,
        });
        let partitions = Partitions::new(64).expect("a power of two");
        let copies = u8::try_from(nodes.min(3)).expect("the number is small");
        let (view, _) =
            View::create(CLUSTER, partitions, copies, members.collect()).expect("a valid view");
        let mut group = RaftGroup {
            network: Network::new(),
            sync_time,
            initial_view: Arc::new(view),
            stores: BTreeMap::new(),
            marks: BTreeMap::new(),
            volatile_marks: BTreeMap::new(),
            used: BTreeSet::new(),
            wiped: BTreeSet::new(),
            running: BTreeMap::new(),
            starts: 0,
            unverified_start: atoll_node::UnverifiedStart::Serve,
        };
        for id in (1..=nodes).map(NodeId) {
            group.stores.insert(id, Arc::new(MemoryStore::new()));
            group.marks.insert(id, DurableMark::in_memory());
            group.boot(id).await;
        }
        group
    }

    /// Starts a node from its current disk contents and waits until it serves.
    pub async fn boot(&mut self, id: NodeId) {
        let node = self.start_node(id).await;
        node.start_serving().await.expect("the in-memory store does not fail");
    }

    /// Starts a node without waiting for it to serve.
    pub async fn start_node(&mut self, id: NodeId) -> Arc<Node> {
        let (disk, writer) = CommitQueue::on_task(
            self.stores[&id].clone(),
            self.sync_time,
            Some(self.marks[&id].clone()),
        )
        .expect("the in-memory store does not fail");
        let host = self.volatile_marks.entry(id).or_insert_with(VolatileMark::in_memory);
        disk.keep_volatile_mark(host.clone());
        let disk = Arc::new(disk);
        let log = Arc::new(RaftLog::default());
        let history = match (self.wiped.remove(&id), self.used.insert(id)) {
            (true, _) => DiskHistory::Lost("the data directory is empty".into()),
            (false, true) => DiskHistory::None,
            (false, false) => DiskHistory::Intact,
        };
        self.starts += 1;
        let parts = NodeParts {
            id,
            view: self.stored_view(id).map_or_else(|| self.initial_view.clone(), Arc::new),
            secret: ClusterSecret([3; 32]),
            transport: self.network.port(id),
            log: log.clone(),
            disk,
            clock: Arc::new(SimulatedClock::starting_at(1_000_000)),
            disk_history: history,
            start_id: self.starts << 32,
            hint_limits: HintLimits::default(),
            gc_period: None,
            scrub_period: SCRUB_PERIOD,
            recovery_delay: atoll_node::RECOVERY_DELAY,
            unverified_start: self.unverified_start,
            clock_bound: atoll_node::CLOCK_BOUND,
            staleness_samples: 0,
            certificate: Arc::default(),
        };
        let node = Node::start(parts).await.expect("the in-memory store does not fail");
        self.network.plug(node.clone());
        self.running.insert(id, RunningVoter { node: node.clone(), log, writer });
        node
    }

    fn stored_view(&self, id: NodeId) -> Option<View> {
        use atoll_node::storage::{Keyspace, meta, rows};
        let sealed = self.stores[&id]
            .get(Keyspace::Meta, rows::VIEW)
            .expect("the in-memory store does not fail")?;
        let bytes = meta::open(rows::VIEW, &sealed).expect("not damaged");
        Some(postcard::from_bytes(&bytes).expect("a view"))
    }

    /// Kills a node, which loses all unsynced data.
    pub async fn crash(&mut self, id: NodeId) {
        self.network.unplug(id);
        if let Some(RunningVoter { node, log, writer }) = self.running.remove(&id) {
            node.halt();
            writer.abort();
            // The log's tasks are separate from the node's. The writer is stopped, so nothing more
            // is written.
            log.close().await;
        }
        self.stores[&id].crash(0);
    }

    /// Simulates a power loss and an undetectable rollback of the disk to `copy`.
    pub async fn roll_back(&mut self, id: NodeId, copy: MemoryStore) {
        self.crash(id).await;
        self.stores.insert(id, Arc::new(copy));
        self.volatile_marks.remove(&id);
        self.marks.insert(id, DurableMark::in_memory());
    }

    /// Simulates a power loss and replaces the disk with an empty one.
    pub async fn wipe(&mut self, id: NodeId) {
        self.crash(id).await;
        self.stores.insert(id, Arc::new(MemoryStore::new()));
        self.marks.insert(id, DurableMark::in_memory());
        self.wiped.insert(id);
    }

    /// Performs `atoll cluster recover` on a stopped node.
    pub async fn recover(&self, id: NodeId, cluster: ClusterId) -> Result<Epoch, RecoverError> {
        let (disk, writer) = CommitQueue::on_task(
            self.stores[&id].clone(),
            SYNC_TIME,
            Some(self.marks[&id].clone()),
        )
        .expect("the in-memory store does not fail");
        let recovered = recover(&disk, cluster, id, 5).await;
        disk.close();
        writer.await.expect("the task completes");
        recovered
    }

    /// Cuts all links between this node and the others. Clients can still reach it.
    pub fn isolate(&self, id: NodeId) {
        for other in self.stores.keys() {
            self.network.cut(id, *other);
            self.network.cut(*other, id);
        }
    }

    pub fn node(&self, id: NodeId) -> &Arc<Node> {
        &self.running[&id].node
    }

    pub fn log(&self, id: NodeId) -> &RaftLog {
        &self.running[&id].log
    }

    pub fn store(&self, id: NodeId) -> &MemoryStore {
        &self.stores[&id]
    }

    pub fn log_status(&self, id: NodeId) -> LogStatus {
        self.log(id).status()
    }

    pub fn epoch(&self, id: NodeId) -> u64 {
        self.node(id).view().epoch().0
    }

    pub fn up(&self) -> Vec<NodeId> {
        self.running.keys().copied().collect()
    }

    /// Waits for a leader with a majority and returns it.
    pub async fn leader(&self) -> NodeId {
        self.until("a leader is elected", |group| {
            group.up().into_iter().find(|id| group.log_status(*id).is_leader)
        })
        .await
    }

    /// Waits until `condition` returns a value.
    pub async fn until<T>(
        &self,
        description: &str,
        mut condition: impl FnMut(&RaftGroup) -> Option<T>,
    ) -> T {
        for _ in 0..1200 {
            if let Some(value) = condition(self) {
                return value;
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        panic!("timed out after one minute waiting until {description}");
    }

    /// Waits until all running nodes have this epoch.
    pub async fn until_epoch(&self, epoch: Epoch) {
        self.until(&format!("all have epoch {epoch}"), |group| {
            group.up().iter().all(|id| group.epoch(*id) >= epoch.0).then_some(())
        })
        .await;
    }

    /// Proposes a command at one node without retrying elsewhere.
    pub async fn propose_at(
        &self,
        id: NodeId,
        command: MembershipCommand,
    ) -> Result<Epoch, MembershipProposeError> {
        self.log(id).propose(command).await
    }

    /// Proposes a command as an operator would: first to this node, then to the others until one is
    /// the leader.
    pub async fn propose(&self, id: NodeId, command: &MembershipCommand) -> Result<Epoch, Failure> {
        let command: Bytes = postcard::to_vec(command).expect("plain data").into();
        let others = self.up().into_iter().filter(|other| *other != id);
        let mut last_failure = None;
        for target in [id].into_iter().chain(others) {
            let request = Request::Propose(ProposeRequest { command: command.clone() });
            match self.call(target, Role::Operator, request).await {
                Reply::Proposed(ProposeReply { epoch }) => return Ok(Epoch(epoch)),
                Reply::Failed(failure) if failure.code == ErrorCode::RingFrozen => {
                    last_failure = Some(*failure);
                }
                Reply::Failed(failure) => return Err(*failure),
                other => panic!("unexpected reply to a proposal: {other:?}"),
            }
        }
        Err(last_failure.expect("at least one node was tried"))
    }

    /// Stores a value on one owner, and reads it from one.
    pub async fn put_and_get(&self, id: NodeId, key: &'static str) -> Result<(), Failure> {
        let one = Some(atoll_ring::ConsistencyLevel::Count(1));
        let quorum =
            QuorumRequest { w: one, r: one, sloppy: Some(true), ..QuorumRequest::default() };
        let (key, value) = (Bytes::from_static(key.as_bytes()), Bytes::from_static(b"value"));
        let put = Request::Write(WriteRequest::put(key.clone(), quorum, value));
        if let Reply::Failed(failure) = self.call(id, Role::Client, put).await {
            return Err(*failure);
        }
        let get = Request::Get(GetRequest {
            key,
            session: None,
            quorum,
            repair: ReadRepairMode::None,
            newer_than: None,
            max_staleness_ms: None,
            downgrade_after_ms: None,
        });
        match self.call(id, Role::Client, get).await {
            Reply::Found(found) => {
                let read_value = ReadValue::decode(&found.reading).expect("a valid read value");
                assert!(!read_value.is_absent());
                Ok(())
            }
            Reply::Failed(failure) => Err(*failure),
            other => panic!("unexpected reply to a get: {other:?}"),
        }
    }

    /// Proposes with the certificate of a node.
    pub async fn propose_as_node(
        &self,
        from: NodeId,
        id: NodeId,
        command: &MembershipCommand,
    ) -> Reply {
        let command = postcard::to_vec(command).expect("plain data").into();
        self.call_from(from, id, Role::Node, Request::Propose(ProposeRequest { command })).await
    }

    async fn call(&self, id: NodeId, role: Role, request: Request) -> Reply {
        self.call_from(CLIENT, id, role, request).await
    }

    async fn call_from(&self, from: NodeId, id: NodeId, role: Role, request: Request) -> Reply {
        let envelope = Envelope {
            epoch: Epoch(0),
            remaining_ms: 20_000,
            operation: u128::from(role != Role::Node),
            bucket: BucketId::default_bucket(self.initial_view.bucket_n()),
            trace: false,
            role,
            may_release: false,
            traceparent: None,
            definition: None,
            sent_ms: 0,
            api_token: None,
        };
        let call = self.network.port(from).call(id, Channel::Control, envelope, request);
        let answered = tokio::time::timeout(Duration::from_secs(30), call).await;
        answered.expect("an answer in time").expect("the node is up").1
    }
}

/// Returns a ring change that moves no data and can be applied only once.
pub fn register(number: u8) -> MembershipCommand {
    let (node, address) = (NodeId(100 + u32::from(number)), ([127, 0, 9, number], 1).into());
    let (datacenter, zone) = (Default::default(), "z1".into());
    MembershipCommand::Register { node, address, datacenter, zone, weight: 1 }
}

impl RaftGroup {
    /// Proposes a command until it is accepted. No other caller may propose the same command.
    pub async fn propose_until_accepted(&self, id: NodeId, command: &MembershipCommand) -> Epoch {
        for _ in 0..100 {
            match self.propose(id, command).await {
                Ok(epoch) => return epoch,
                Err(failure) => {
                    assert_eq!(failure.effect, atoll_wire::WriteEffect::NotApplied, "{failure:?}");
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
            }
        }
        panic!("the command was never accepted");
    }
}
