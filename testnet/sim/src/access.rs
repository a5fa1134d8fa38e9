//! A short scenario that removes users' access, and its checker.
//!
//! In each round a new user reads and watches keys through every node. An operator revokes or
//! ungrants the user while one node may be cut off, and the keys are then written. Two rules are
//! checked: the user never receives one of those values, and a node that has acknowledged the
//! removal never serves a later request of the user, even after it has lost its disk. A
//! first step checks the suspension that follows a restore.

use std::{cell::RefCell, convert::Infallible, time::Duration};

use atoll_antientropy::Operation;
use atoll_node::{HintLimits, Past, storage::memory::MemoryStore};
use atoll_ring::{Epoch, NodeId, QuorumRequest};
use atoll_transport::{Holder, rng::SeededRng};
use atoll_wire::{
    Access, AccessChange, BucketChange, BucketPattern, Certificates, Change, Envelope, Explain,
    Get, Grant, Granted, Lane, Principal, Repair, Reply, Request, Revocation, RevocationId, Right,
    Role, Roles, Write, bucket::Registry,
};
use bytes::Bytes;
use futures_util::future::join_all;
use tokio::time::{sleep, timeout};

use crate::{
    buckets,
    cluster::{COPIES, Cluster},
    nemesis::Nemesis,
    recorder::Recorder,
    run::Verdict,
    session::CLIENTS_FROM,
    world::{World, boot},
};

const ROUNDS: u32 = 3;
const OPERATOR: NodeId = NodeId(CLIENTS_FROM);
const TIMEOUT: Duration = Duration::from_secs(4);
const POLL_PAUSE: Duration = Duration::from_millis(100);

/// The value of every write. All writes follow the removal of their round's user.
const SECRET: &[u8] = b"written after the removal";

/// Runs the scenario for a seed.
pub async fn story(seed: u64, aloud: bool) -> Verdict {
    let mut chance = SeededRng::of_seed(SeededRng::of_seed(seed ^ 0xacce).draw());
    let cluster = Cluster::new(chance.of(&[3, 4, 5]), HintLimits::default(), &mut chance);
    let recorder = Recorder::new(cluster.network.clone(), aloud);
    let world = RefCell::new(World::new(cluster, recorder, Vec::new()));
    Nemesis::new(chance.split(), Vec::new(), 1000, 1 + ROUNDS).begin(&world).await;
    buckets::make_strong(&world, OPERATOR).await;
    check_suspension(&world).await;
    let everything = Granted::Right(Right::Write, BucketPattern::all());
    let open = Grant { to: Principal::everybody(), what: everything };
    change(&world, NodeId(1), AccessChange::Ungrant(open)).await;
    for number in 1..=ROUNDS {
        Round { world: &world, number, informed: RefCell::default() }.run(&mut chance).await;
    }
    let World { recorder, figures, broken, mut cluster, .. } = world.into_inner();
    cluster.nodes().into_iter().for_each(|node| cluster.end(node));
    Verdict { seed, broken, figures, record: recorder.finish() }
}

/// Suspends access on one node as a restore does, and checks that a user is served there only after
/// the operator's confirmation.
async fn check_suspension(world: &RefCell<World>) {
    let (via, user) = (NodeId(1), NodeId(CLIENTS_FROM + 1));
    let holder = Holder::named("user", Roles::of(&[Role::Client]));
    world.borrow().cluster.network.set_user(user, holder);
    let (mut registry, mut access) = (Registry::new(COPIES), Access::default());
    access.suspend(1);
    registry.set_access(access);
    let registry = registry.encode().into();
    let join = Request::BucketChange(BucketChange { change: Change::Join, asked_ms: 0, registry });
    call(world, OPERATOR, via, "key", |_| join).await;
    let before = is_served(world, user, via).await;
    change(world, via, AccessChange::ConfirmRestore).await;
    let after = is_served(world, user, via).await;
    if before || !after {
        let what =
            format!("user served before confirmation of a restore: {before}, after: {after}");
        world.borrow_mut().breaks(what);
    }
}

/// Returns true if a node answers a request that needs the right to read, but no other node.
async fn is_served(world: &RefCell<World>, user: NodeId, via: NodeId) -> bool {
    let explain = |key| Request::Explain(Explain { key, quorum: QuorumRequest::default() });
    matches!(call(world, user, via, "key", explain).await, Some(Reply::Explained(_)))
}

struct Round<'a> {
    world: &'a RefCell<World>,
    number: u32,
    /// The nodes that have acknowledged the removal.
    informed: RefCell<Vec<u32>>,
}

impl Round<'_> {
    fn port(&self) -> NodeId {
        NodeId(CLIENTS_FROM + self.number)
    }

    /// Returns the round's register and its strong key.
    fn keys(&self) -> [String; 2] {
        [format!("key{}", self.number), format!("strong/key{}", self.number)]
    }

    async fn run(&self, chance: &mut SeededRng) {
        let (world, name) = (self.world, format!("user{}", self.number));
        let nodes = world.borrow().cluster.nodes();
        let holder = Holder::named(&name, Roles::of(&[Role::Client]));
        world.borrow().cluster.network.set_user(self.port(), holder);
        let user: Principal = name.parse().expect("the name is valid");
        let what = Granted::Right(Right::Read, BucketPattern::all());
        let grant = Grant { to: user.clone(), what };
        change(world, chance.of(&nodes), AccessChange::Grant(grant.clone())).await;
        let (certificates, id) = (Certificates::Of(user), RevocationId(chance.draw()));
        let removal = match chance.happens(500) {
            true => AccessChange::Ungrant(grant),
            false => AccessChange::Revoke(Revocation { certificates, id, only_if_known: false }),
        };
        let [register, strong] = self.keys();
        let reads = nodes
            .iter()
            .flat_map(|via| [self.read(*via, &register, None), self.read(*via, &strong, Some(0))]);
        tokio::select! { biased;
            () = self.remove(&nodes, removal, chance) => {}
            _ = join_all(reads) => {}
        }
    }

    async fn remove(&self, nodes: &[NodeId], removal: AccessChange, chance: &mut SeededRng) {
        let (world, victim) = (self.world, chance.of(nodes));
        let others: Vec<NodeId> = nodes.iter().copied().filter(|node| *node != victim).collect();
        let network = world.borrow().cluster.network.clone();
        let isolate = || {
            world.borrow_mut().recorder.say(format_args!("{victim} is cut off"));
            for other in &others {
                network.cut(victim, *other);
                network.cut(*other, victim);
            }
        };
        sleep(Duration::from_millis(chance.between(100, 600))).await;
        if chance.happens(600) {
            isolate();
        }
        let via = chance.of(&others);
        *self.informed.borrow_mut() = change(world, via, removal).await;
        network.mend_all();
        for key in self.keys() {
            let put = Operation::Put { value: Bytes::from_static(SECRET), expires_ms: None };
            let write = |key| Request::Write(Write::new(key, QuorumRequest::default(), &put));
            call(world, OPERATOR, via, &key, write).await;
        }
        sleep(Duration::from_secs(3)).await;
        if self.number == ROUNDS {
            isolate();
            {
                let cluster = &mut world.borrow_mut().cluster;
                cluster.crash(victim, 0);
                cluster.put_back(victim, &MemoryStore::default());
                cluster.machine_mut(victim).past = Past::Lost("its disk is empty".into());
            }
            boot(world, victim).await;
            sleep(TIMEOUT).await;
        }
        for via in self.informed.take().into_iter().map(NodeId) {
            if is_served(world, self.port(), via).await {
                let what =
                    format!("{via} served user{} after it acknowledged the removal", self.number);
                world.borrow_mut().breaks(what);
            }
        }
    }

    /// Reads or watches a key through one node for ever.
    async fn read(&self, via: NodeId, key: &str, newer_than: Option<u64>) -> Infallible {
        let (quorum, repair) = (QuorumRequest::default(), Repair::Async);
        let get = |key| Request::Get(Get { key, session: None, quorum, repair, newer_than });
        loop {
            if let Some(Reply::Found(found)) = call(self.world, self.port(), via, key, get).await
                && found.reading.windows(SECRET.len()).any(|bytes| bytes == SECRET)
            {
                let what = format!(
                    "{via} sent user{} a value of {key} written after the removal",
                    self.number
                );
                self.world.borrow_mut().breaks(what);
                return std::future::pending().await;
            }
            sleep(POLL_PAUSE).await;
        }
    }
}

/// Changes access as the operator, and returns the nodes that have applied the change.
async fn change(world: &RefCell<World>, via: NodeId, change: AccessChange) -> Vec<u32> {
    world.borrow_mut().recorder.say(format_args!("{change}, through {via}"));
    let (change, registry) = (Change::Access(change), Bytes::new());
    let request = Request::BucketChange(BucketChange { change, asked_ms: 0, registry });
    for _ in 0..20 {
        if let Some(Reply::BucketChanged(changed)) =
            call(world, OPERATOR, via, "key", |_| request.clone()).await
        {
            return changed.known;
        }
        sleep(POLL_PAUSE).await; // the node may still be starting
    }
    world.borrow_mut().breaks(format!("{via} does not accept a change of access"));
    Vec::new()
}

/// Sends the request that `request` builds for a key. Returns `None` if there is no reply.
async fn call(
    world: &RefCell<World>,
    from: NodeId,
    via: NodeId,
    name: &str,
    request: impl FnOnce(Bytes) -> Request,
) -> Option<Reply> {
    let call = {
        let world = &mut world.borrow_mut();
        let (bucket, key) = world.cluster.locate(name);
        let envelope = Envelope {
            epoch: Epoch(0),
            left_ms: TIMEOUT.as_millis() as u32,
            operation: world.next_op().into(),
            bucket,
            trace: false,
            role: Role::Client,
        };
        let request = request(Bytes::copy_from_slice(key.as_bytes()));
        world.cluster.network.port(from).call(via, Lane::Request, envelope, request)
    };
    Some(timeout(TIMEOUT, call).await.ok()?.ok()?.1)
}
