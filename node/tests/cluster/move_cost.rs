//! The cost of partition moves: all data of one node moves to another over QUIC, between real
//! disks, with no client load.
//!
//! By default this moves little data. To run it at full size:
//!
//! ```text
//! ATOLL_MOVE_BYTES=1073741824 cargo test --release -p atoll-node-tests move_cost:: \
//!     -- --ignored --nocapture --test-threads 1
//! ```
//!
//! Each node has its own thread, like a separate process, and uses the production allocator. The
//! time is printed but not asserted.

use std::{
    collections::BTreeMap,
    net::{SocketAddr, UdpSocket},
    path::{Path, PathBuf},
    sync::{Arc, mpsc},
    time::{Duration, Instant},
};

use atoll_antientropy::{Actor, CausalContext, ClusterSecret, CrdtState, DotEvent};
use atoll_node::{
    DiskHistory, HintLimits, Node, NodeParts, SystemClock,
    storage::{
        Keyspace, RowWrite, Store as _, commit::CommitQueue, engine::EngineStore,
        record::StoredRecord, rows, summary::RecordSummary,
    },
};
use atoll_ring::{
    ClusterId, Epoch, Member, MemberState, MembershipCommand, MembershipEntry, NodeId, Partition,
    PartitionOwners, Partitions, Token, TopologyChange, View,
};
use atoll_transport::{
    Authority, Caller, CertificateHolder, Handler as _, HandlerReply, Identity, Peers, Quic,
};
use atoll_wire::{BucketId, Envelope, MoveReport, MovesQuery, Reply, Request, Role, Roles};

use crate::cluster::frozen_log;

const DAY: Duration = Duration::from_secs(86_400);

/// Returns the total size of the values to move.
fn bytes() -> u64 {
    std::env::var("ATOLL_MOVE_BYTES").ok().map_or(2 << 20, |text| text.parse().expect("a number"))
}

/// Returns a view with two nodes and one replica.
fn first_view(addresses: [SocketAddr; 2]) -> View {
    let member = |(id, address): (u32, SocketAddr)| Member {
        id: NodeId(id),
        incarnation: 0,
        address: address.into(),
        client_address: None,
        datacenter: atoll_ring::Datacenter::default(),
        zone: "z1".into(),
        weight: 1,
        state: MemberState::Active,
    };
    let members = (1..).zip(addresses).map(member).collect();
    let partitions = Partitions::new(256).expect("a power of two");
    View::create(ClusterId([7; 16]), partitions, 1, members).expect("a valid view").0
}

/// Returns the view in which all partitions of n1 are moving to n2, and those partitions.
fn joint_view(view: &View) -> (View, Vec<Partition>) {
    let is_owned_by_n1 =
        |partition: &Partition| view.owners(*partition) == PartitionOwners::single(&[NodeId(1)]);
    let partitions: Vec<Partition> = view.partitions().all().filter(is_owned_by_n1).collect();
    let moves: BTreeMap<_, _> =
        partitions.iter().map(|partition| (*partition, vec![NodeId(2)])).collect();
    let apply = |view: &View, command| {
        let entry = MembershipEntry { epoch: Epoch(view.epoch().0 + 1), at_ms: 0, command };
        view.apply(&entry).expect("the ring change is valid")
    };
    let planned = apply(
        view,
        MembershipCommand::Change { base: view.epoch(), change: TopologyChange::Rebalance, moves },
    );
    (apply(&planned, MembershipCommand::Begin { partitions: partitions.clone() }), partitions)
}

/// Fills the store of n1 with keys that it owns. Returns their number.
fn fill(store: &EngineStore, view: &View, value_bytes: usize) -> u64 {
    let bucket = BucketId::default_bucket(1);
    let (mut keys, mut writes, mut queued) = (0, Vec::new(), 0);
    // Use incompressible values, so that neither the disk nor the network benefits from repetition.
    let mut random = blake3::Hasher::new().finalize_xof();
    for number in 0.. {
        if keys * value_bytes as u64 >= bytes() {
            break;
        }
        let key = format!("key-{number:012}");
        let token = Token::for_key(&bucket.0, key.as_bytes());
        let partition = view.partition(token);
        if view.owners(partition) != PartitionOwners::single(&[NodeId(1)]) {
            continue;
        }
        keys += 1;
        let mut value = vec![0; value_bytes];
        random.fill(&mut value);
        let event = DotEvent::single(Actor::new(1, 0), keys);
        let state = CrdtState::put(&CausalContext::new(), event, value.into());
        let row = rows::data(partition, bucket, key.as_bytes());
        let record = StoredRecord::encode(&row, None, &state.encode());
        queued += record.len();
        writes.push(RecordSummary::from_state(&state).write(&row));
        writes.push(RowWrite { space: Keyspace::Data, row, value: Some(record) });
        if queued > 8 << 20 {
            store.apply(&std::mem::take(&mut writes)).expect("disk I/O succeeds");
            queued = 0;
        }
    }
    store.apply(&writes).and_then(|()| store.sync()).expect("disk I/O succeeds");
    keys
}

/// Waits until the engine has finished compacting the loaded data, so that only the move is
/// measured.
fn wait_until_idle() {
    let cpu_time = || {
        let time = rustix::time::clock_gettime(rustix::time::ClockId::ProcessCPUTime);
        Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
    };
    let tick = Duration::from_millis(200);
    while {
        let before = cpu_time();
        std::thread::sleep(tick);
        cpu_time() - before > tick / 20
    } {}
}

/// The inputs for starting a node, prepared before its thread is spawned.
struct NodeSetup {
    id: u32,
    view: View,
    dir: PathBuf,
    disk: CommitQueue,
}

impl NodeSetup {
    async fn start(self) -> (Arc<Node>, tokio::task::JoinHandle<()>) {
        let name = format!("n{}", self.id);
        let [certificate, key] =
            ["pem", "key"].map(|extension| self.dir.join(format!("{name}.{extension}")));
        let identity =
            Identity::load(&self.dir.join("ca.pem"), &certificate, &key).expect("issued");
        let id = NodeId(self.id);
        let address = self.view.member(id).expect("a member").address.socket_addr().expect("an IP");
        let quic = Quic::bind(address, &identity).expect("a free port");
        let peers = Peers::new(quic.clone(), Role::Node, Some(id));
        let members: Vec<_> =
            self.view.members().iter().map(|member| (member.id, member.address.clone())).collect();
        peers.set(&members);
        let log = frozen_log(&self.view, id);
        let node = Node::start(NodeParts {
            gc_period: None,
            scrub_period: atoll_node::SCRUB_PERIOD,
            recovery_delay: atoll_node::RECOVERY_DELAY,
            unverified_start: atoll_node::UnverifiedStart::Serve,
            clock_bound: atoll_node::CLOCK_BOUND,
            staleness_samples: 0,
            id,
            view: Arc::new(self.view),
            secret: ClusterSecret([3; 32]),
            transport: peers,
            log,
            disk: Arc::new(self.disk),
            clock: Arc::new(SystemClock),
            disk_history: DiskHistory::None,
            start_id: u64::from(id.0),
            hint_limits: HintLimits::default(),
            certificate: Arc::default(),
        });
        let node = node.await.expect("disk I/O succeeds");
        let serving = node.clone();
        let serving = tokio::spawn(async move { quic.serve(serving).await });
        node.start_serving().await.expect("disk I/O succeeds");
        (node, serving)
    }
}

/// Runs a node on its own thread until `work` completes.
fn spawn_node_thread<T: Send + 'static>(
    setup: NodeSetup,
    work: impl AsyncFnOnce(Arc<Node>) -> T + Send + 'static,
) -> std::thread::JoinHandle<T> {
    std::thread::spawn(move || {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        runtime.enable_all().build().expect("a runtime").block_on(async {
            let (node, serving) = setup.start().await;
            let outcome = work(node.clone()).await;
            serving.abort();
            node.stop().await.expect("disk I/O succeeds");
            outcome
        })
    })
}

/// Returns a node's reports on its moves.
fn move_reports(node: &Arc<Node>) -> Vec<MoveReport> {
    let envelope = Envelope {
        epoch: Epoch(1),
        remaining_ms: 1000,
        operation: 0,
        bucket: BucketId::default_bucket(1),
        trace: false,
        role: Role::Operator,
        may_release: false,
        traceparent: None,
        definition: None,
        sent_ms: 0,
        api_token: None,
    };
    let caller = Caller {
        holder: CertificateHolder::named("operator", Roles::new(&[Role::Operator])),
        node: None,
        address: None,
        protocol: atoll_wire::PROTOCOL,
    };
    match node.clone().handle(caller, envelope, Request::Moves(MovesQuery {})) {
        HandlerReply::Ready(Reply::Moves(report)) => report.decode_moves().expect("a report"),
        _ => panic!("expected an immediate report of moves"),
    }
}

fn free_address() -> SocketAddr {
    let socket = UdpSocket::bind("127.0.0.1:0").expect("a socket");
    socket.local_addr().expect("bound")
}

fn issue_certificates(dir: &Path) {
    let authority = Authority::create("create the certificate authority").expect("made");
    authority.write_certificate(&dir.join("ca.pem")).expect("disk I/O succeeds");
    for id in 1..=2 {
        let [certificate, key] =
            ["pem", "key"].map(|extension| dir.join(format!("n{id}.{extension}")));
        authority.issue_node(NodeId(id), DAY, &certificate, &key).expect("disk I/O succeeds");
    }
}

#[test]
#[ignore = "a measurement that .ci/full runs"]
fn measure_time_to_move_all_partitions() {
    for value_bytes in [1 << 10, 4 << 10, 64 << 10] {
        let temporary = tempfile::tempdir().expect("a directory");
        let dir = temporary.path();
        issue_certificates(dir);
        let view = first_view([free_address(), free_address()]);
        let (joint, partitions) = joint_view(&view);
        let mut keys = 0;
        let mut setups = (1..=2).map(|id| {
            let store =
                EngineStore::open(&dir.join(format!("store{id}"))).expect("the store opens");
            if id == 1 {
                keys = fill(&store, &view, value_bytes);
            }
            let (disk, _writer) =
                CommitQueue::on_thread(Arc::new(store), None).expect("the store opens");
            NodeSetup { id, view: view.clone(), dir: dir.into(), disk }
        });
        let (source, target) = (
            setups.next().expect("there are two nodes"),
            setups.next().expect("there are two nodes"),
        );
        drop(setups);
        wait_until_idle();
        let (stop_tx, stop_rx) = mpsc::channel::<()>();
        let source = spawn_node_thread(source, async move |_| {
            while stop_rx.try_recv() == Err(mpsc::TryRecvError::Empty) {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        });
        let count = partitions.len();
        let target = spawn_node_thread(target, async move |node: Arc<Node>| {
            let started_at = Instant::now();
            node.adopt(joint, &[], Vec::new()).await.expect("disk I/O succeeds");
            loop {
                let moves = move_reports(&node);
                if moves.len() == count && moves.iter().all(|report| report.done) {
                    return (
                        started_at.elapsed(),
                        moves.iter().map(|report| report.keys.0).sum::<u64>(),
                    );
                }
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        });
        let (elapsed, copied) = target.join().expect("the target thread succeeds");
        stop_tx.send(()).expect("the source waits");
        source.join().expect("the node serves");
        assert_eq!(copied, keys, "each key once");
        let megabytes = (keys * value_bytes as u64) as f64 / 1e6;
        println!(
            "{value_bytes} B values: {keys} keys, {megabytes:.0} MB in {count} partitions, fsynced \
             after {elapsed:.2?}: {:.0} MB/s, {:.0} moves/s",
            megabytes / elapsed.as_secs_f64(),
            count as f64 / elapsed.as_secs_f64()
        );
    }
}
