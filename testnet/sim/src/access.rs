//! A short scenario that removes users' access, and its checker.
//!
//! In each round a new user reads and watches keys through every node. An operator revokes or
//! ungrants the user while one node may be cut off, and the keys are then written. Two rules are
//! checked: the user never receives one of those values, and a node that has acknowledged the
//! removal never serves a later request of the user, even after it has lost its disk. A
//! first step checks the suspension that follows a restore.

use std::{cell::RefCell, convert::Infallible, time::Duration};

use atoll_antientropy::Operation;
use atoll_node::{DiskHistory, HintLimits, storage::memory::MemoryStore};
use atoll_ring::{NodeId, QuorumRequest};
use atoll_transport::{CertificateHolder, rng::SeededRng};
use atoll_wire::{
    AccessChange, AccessControl, BucketPattern, CertificateSelector, ExplainRequest, GetRequest,
    Grant, Principal, Privilege, RegistryChange, Reply, Request, Revocation, RevocationId, Right,
    Role, Roles, WriteRequest, bucket::Registry,
};
use atoll_workload::Environment as _;
use bytes::Bytes;
use futures_util::future::join_all;
use tokio::time::sleep;

use crate::{
    buckets,
    clients::{FIRST_CLIENT_ID, send_raw},
    cluster::{REPLICATION_FACTOR, SimCluster},
    nemesis::Nemesis,
    run::{SimResult, stream},
    world::{SharedWorld, SimWorld, boot},
};

const ROUNDS: u32 = 3;
const OPERATOR: NodeId = NodeId(FIRST_CLIENT_ID);
const TIMEOUT: Duration = Duration::from_secs(4);
const POLL_PAUSE: Duration = Duration::from_millis(100);

/// The value of every write. All writes follow the removal of their round's user.
const SECRET: &[u8] = b"written after the removal";

/// Runs the scenario for a seed.
pub async fn run_scenario(seed: u64) -> SimResult {
    let mut rng = stream(seed, 0xacce);
    let cluster = SimCluster::new(rng.choose(&[3, 4, 5]), HintLimits::default(), &mut rng);

    let world = SharedWorld(SimWorld::new(cluster).into());
    Nemesis::new(rng.split(), Vec::new(), 1000, 1 + ROUNDS).begin(&world).await;
    buckets::create(&world, OPERATOR, &["strong/"]).await;
    check_suspension(&world).await;
    let everything = Privilege::Right(Right::Write, BucketPattern::all());
    let open = Grant { grantee: Principal::all_users(), privilege: everything };
    change_access(&world, NodeId(1), AccessChange::Ungrant(open)).await;
    for number in 1..=ROUNDS {
        AccessRound { world: &world, number, acknowledged_by: RefCell::default() }
            .run(&mut rng)
            .await;
    }
    let SimWorld { recorder, stats, violations, mut cluster, .. } = world.0.into_inner();
    cluster.terminate_all();
    SimResult { seed, violations, stats, record: recorder.finish() }
}

/// Suspends access on one node as a restore does, and checks that a user is served there only after
/// the operator's confirmation.
async fn check_suspension(world: &SharedWorld) {
    let via = NodeId(1);
    let user = NodeId(FIRST_CLIENT_ID + 1);
    add_user(world, user, "user");
    let mut registry = Registry::new(REPLICATION_FACTOR);
    let mut access = AccessControl::default();
    access.suspend(1);
    registry.set_access(access);
    let join = buckets::change_request(RegistryChange::Join, registry.encode().into());
    send_raw(world, (OPERATOR, via), "key", TIMEOUT, |_| join).await;
    let before = is_served(world, user, via).await;
    change_access(world, via, AccessChange::ConfirmRestore).await;
    let after = is_served(world, user, via).await;
    if before || !after {
        let message =
            format!("user served before confirmation of a restore: {before}, after: {after}");
        world.report_violation(message);
    }
}

/// Gives the client at `port` the certificate of a user.
fn add_user(world: &SharedWorld, port: NodeId, name: &str) {
    let holder = CertificateHolder::named(name, Roles::new(&[Role::Client]));
    world.cluster().network.set_user(port, holder);
}

/// Returns true if the node serves the user a request that needs read access and involves no other
/// node.
async fn is_served(world: &SharedWorld, user: NodeId, via: NodeId) -> bool {
    let explain = |key| {
        Request::Explain(ExplainRequest {
            key,
            quorum: QuorumRequest::default(),
            max_staleness_ms: None,
        })
    };
    matches!(send_raw(world, (user, via), "key", TIMEOUT, explain).await, Some(Reply::Explained(_)))
}

struct AccessRound<'a> {
    world: &'a SharedWorld,
    number: u32,
    /// The nodes that have acknowledged the removal.
    acknowledged_by: RefCell<Vec<u32>>,
}

impl AccessRound<'_> {
    fn port(&self) -> NodeId {
        NodeId(FIRST_CLIENT_ID + self.number)
    }

    /// Returns the round's register and its strong key.
    fn keys(&self) -> [String; 2] {
        [format!("key{}", self.number), format!("strong/key{}", self.number)]
    }

    async fn run(&self, rng: &mut SeededRng) {
        let world = self.world;
        let name = format!("user{}", self.number);
        let nodes = world.nodes();
        add_user(world, self.port(), &name);
        let user: Principal = name.parse().expect("the name is valid");
        let permission = Privilege::Right(Right::Read, BucketPattern::all());
        let grant = Grant { grantee: user.clone(), privilege: permission };
        change_access(world, rng.choose(&nodes), AccessChange::Grant(grant.clone())).await;
        let certificates = CertificateSelector::ByName(user);
        let id = RevocationId(rng.next_u64());
        let removal = if rng.happens(500) {
            AccessChange::Ungrant(grant)
        } else {
            AccessChange::Revoke(Revocation { certificates, id, only_if_known: false })
        };
        let [register, strong] = self.keys();
        let reads = nodes
            .iter()
            .flat_map(|via| [self.read(*via, &register, None), self.read(*via, &strong, Some(0))]);
        tokio::select! { biased;
            () = self.remove(&nodes, removal, rng) => {}
            _ = join_all(reads) => {}
        }
    }

    async fn remove(&self, nodes: &[NodeId], removal: AccessChange, rng: &mut SeededRng) {
        let world = self.world;
        let victim = rng.choose(nodes);
        let others = world.cluster().other_nodes(victim);
        let network = world.cluster().network.clone();
        let isolate = || {
            world.log(format_args!("{victim} is cut off"));
            for other in &others {
                network.cut(victim, *other);
                network.cut(*other, victim);
            }
        };
        sleep(Duration::from_millis(rng.between(100, 600))).await;
        if rng.happens(600) {
            isolate();
        }
        let via = rng.choose(&others);
        *self.acknowledged_by.borrow_mut() = change_access(world, via, removal).await;
        network.heal_all();
        for key in self.keys() {
            let put = Operation::Put { value: Bytes::from_static(SECRET), expires_ms: None };
            let write =
                |key| Request::Write(WriteRequest::new(key, QuorumRequest::default(), &put));
            send_raw(world, (OPERATOR, via), &key, TIMEOUT, write).await;
        }
        sleep(Duration::from_secs(3)).await;
        if self.number == ROUNDS {
            isolate();
            {
                let cluster = &mut world.borrow_mut().cluster;
                cluster.crash(victim, 0);
                cluster.restore_disk(victim, &MemoryStore::default());
                cluster.machine_mut(victim).disk_history =
                    DiskHistory::Lost("its disk is empty".into());
            }
            boot(world, victim).await;
            sleep(TIMEOUT).await;
        }
        for via in self.acknowledged_by.take().into_iter().map(NodeId) {
            if is_served(world, self.port(), via).await {
                let message =
                    format!("{via} served user{} after it acknowledged the removal", self.number);
                world.report_violation(message);
            }
        }
    }

    /// Reads or watches a key through one node until the future is dropped.
    async fn read(&self, via: NodeId, key: &str, newer_than: Option<u64>) -> Infallible {
        let get = |key| Request::Get(GetRequest { key, newer_than, ..GetRequest::default() });
        loop {
            if let Some(Reply::Found(found)) =
                send_raw(self.world, (self.port(), via), key, TIMEOUT, get).await
                && found.reading.windows(SECRET.len()).any(|bytes| bytes == SECRET)
            {
                let message = format!(
                    "{via} sent user{} a value of {key} written after the removal",
                    self.number
                );
                self.world.report_violation(message);
                std::future::pending::<()>().await;
            }
            sleep(POLL_PAUSE).await;
        }
    }
}

/// Changes access as the operator, and returns the nodes that have applied the change.
async fn change_access(world: &SharedWorld, via: NodeId, change: AccessChange) -> Vec<u32> {
    world.log(format_args!("{change}, through {via}"));
    let request = buckets::change_request(RegistryChange::Access(change), Bytes::new());
    for _ in 0..20 {
        if let Some(Reply::BucketChanged(changed)) =
            send_raw(world, (OPERATOR, via), "key", TIMEOUT, |_| request.clone()).await
        {
            return changed.acknowledged;
        }
        sleep(POLL_PAUSE).await; // the node may still be starting
    }
    world.report_violation(format!("{via} does not accept a change of access"));
    Vec::new()
}
