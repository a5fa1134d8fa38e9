//! One node: its parts, its beginning and its end.
//!
//! A [`Node`] builds the subsystems, starts their background tasks, and passes requests
//! (`node/requests`) and new views (`node/views`) to them. No subsystem depends on it.
//! `node/heartbeat` pings the peers, and `node/status` collects the status report.
//!
//! The caller supplies everything that does I/O ([`Parts`]): transport, disk and clock. The same
//! node runs over QUIC with a thread for its disk, or in one thread over an in-memory network.

use std::{
    sync::{Arc, OnceLock, Weak},
    time::Duration,
};

use atoll_antientropy::{Actor, Secret};
use atoll_ring::{NodeId, Partition, View};
use atoll_transport::{CertificateState, Transport};
use atoll_wire::Ack;
use bytes::Bytes;
use tokio::{
    sync::{Semaphore, oneshot},
    time::Instant,
};

use crate::{
    audit::AuditLog,
    backup::Backups,
    clock::Clock,
    cluster::{Cluster, access_barrier::AccessBarrier},
    collection::{
        self, Collection,
        catch_up::{self, Compare},
    },
    config::{HintLimits, UnverifiedStart},
    coordinate::Coordinator,
    membership::{Membership, MembershipLog, startup},
    rebalance::{self, Rebalance, rebalancer},
    repair::{self, Repair, handoff, quarantine, scrub},
    replica::{
        LocalReplica, buckets,
        lifecycle::{Lifecycle, Past},
        permissions::Permissions,
        strong::revision_floor,
        trees::{self, TreeName},
    },
    request::{
        activity::Activity, fair_share::FairShares, hedge::Hedge, load_shedding::LoadShedder,
        stats::RequestStats, trace::Traces,
    },
    storage::{StoreError, commit::Disk, disk_space, meta, rows},
    strong::Strong,
    tasks::Tasks,
    testing::{faults::StandingFaults, faulty_store::Faults},
    threads::Scope,
};

mod access;
mod heartbeat;
mod requests;
mod status;
mod views;

/// What a node is made of.
pub struct Parts {
    /// Which member it is.
    pub id: NodeId,
    /// The view it starts with.
    pub view: Arc<View>,
    /// The cluster's secret.
    pub secret: Secret,
    /// Its way to the others.
    pub transport: Arc<dyn Transport>,
    /// The log of membership changes.
    pub log: Arc<dyn MembershipLog>,
    /// Its store and writer.
    pub disk: Arc<Disk>,
    /// What time it is.
    pub clock: Arc<dyn Clock>,
    /// What is known of its memory.
    pub past: Past,
    /// 64 random bits, drawn for this start. Incarnations and first counters are made of them, so no two starts may have the
    /// same.
    pub start_id: u64,
    /// How much it keeps for others.
    pub hint_limits: HintLimits,
    /// How long it takes to read everything once in the background.
    pub scrub_period: Duration,
    /// See [`Timers::recovery_delay`](crate::config::Timers::recovery_delay).
    pub recovery_delay: Duration,
    /// What the node does after a start if a replica is unreachable.
    pub unverified_start: UnverifiedStart,
    /// The pause between two rounds of tombstone collection. None, on all nodes of a cluster, keeps tombstones and expired values:
    /// for tests that look at them.
    pub collection_period: Option<Duration>,
    /// How far its wall clock may be from the others'.
    pub clock_bound: Duration,
    /// What is known of its own certificate; shown in its status.
    pub certificate: Arc<CertificateState>,
}

/// A running node: its subsystems, and the state that only request routing needs.
pub struct Node {
    cluster: Arc<Cluster>,
    replica: Arc<LocalReplica>,
    permissions: Arc<Permissions>,
    access_barrier: AccessBarrier,
    membership: Arc<Membership>,
    strong: Arc<Strong>,
    coordinator: Arc<Coordinator>,
    backups: Arc<Backups>,
    repair: Arc<Repair>,
    collection: Arc<Collection>,
    rebalance: Arc<Rebalance>,
    clock: Arc<dyn Clock>,
    tasks: Arc<Tasks>,
    traces: Arc<Traces>,
    request_stats: Arc<RequestStats>,
    activity: Arc<Activity>,
    load_shedder: Arc<LoadShedder>,
    fair_shares: Arc<FairShares>,
    /// One view is adopted after the other.
    adopting: Semaphore,
    certificate: Arc<CertificateState>,
    /// The peers to name at a clean stop.
    witnesses: OnceLock<Vec<NodeId>>,
    /// Set only if fault injection is allowed.
    standing_faults: OnceLock<Arc<StandingFaults>>,
    started: Instant,
}

impl Node {
    /// Starts a node: counts this start as unclean until it is stopped in order, and begins to watch its peers. It serves
    /// nobody before [`Node::rise`]. If it is known to have lost something, its store remembers that from here on.
    ///
    /// # Errors
    /// The storage failed.
    ///
    /// # Panics
    /// If the view does not know the node.
    pub async fn start(parts: Parts) -> Result<Arc<Node>, StoreError> {
        assert!(parts.view.member(parts.id).is_some(), "whoever builds a node has looked it up");
        let Parts { id, view, secret, transport, log, disk, clock, .. } = parts;
        let past = match (parts.past, disk.lost()) {
            (Past::Lost(why), _) => Past::Lost(why),
            (Past::None | Past::Whole, Some(why)) => Past::Lost(why.into()),
            (past @ (Past::None | Past::Whole), None) => past,
        };
        let (began, past) =
            startup::begin(&disk, &view, parts.start_id, clock.wall_ms(), past).await?;

        let tasks = Arc::new(Tasks::default());
        let traces = Arc::new(Traces::new(id, clock.clone()));
        let request_stats = Arc::new(RequestStats::default());
        let hedge = Arc::new(Hedge::default());
        let activity = Arc::new(Activity::new(clock.now()));

        // Each subsystem is built from the ones before it.
        let access_barrier = AccessBarrier::new(transport, view.bucket_n());
        let cluster = Arc::new(Cluster::open(
            id,
            began.id,
            view,
            secret,
            Arc::new(access_barrier.clone()),
            disk.clone(),
            clock.clone(),
            parts.clock_bound,
            tasks.clone(),
        )?);
        let lifecycle = Arc::new(Lifecycle::new(
            cluster.clone(),
            disk.clone(),
            began,
            past,
            parts.unverified_start,
        ));
        let replica = Arc::new(LocalReplica::open(
            cluster.clone(),
            lifecycle,
            disk.clone(),
            traces.clone(),
            parts.hint_limits,
            parts.recovery_delay,
        )?);
        let load_shedder = Arc::new(LoadShedder::new(&*clock));
        replica.buckets.attach(access_barrier.clone());
        if replica.lifecycle.knew_of_loss() && !cluster.others().is_empty() {
            replica.buckets.distrust_access();
        }
        let permissions = Arc::new(Permissions::new(replica.buckets.clone()));
        let strong = Arc::new(Strong::new(
            replica.clone(),
            traces.clone(),
            request_stats.clone(),
            hedge.clone(),
        ));
        let coordinator = Arc::new(Coordinator::new(
            replica.clone(),
            strong.clone(),
            permissions.clone(),
            traces.clone(),
            request_stats.clone(),
            hedge,
        ));
        let backups = Arc::new(Backups::new(replica.clone(), activity.clone()));
        let repair = Arc::new(Repair::new(replica.clone(), strong.clone(), activity.clone()));
        let collection = Arc::new(Collection::new(
            replica.clone(),
            coordinator.clone(),
            repair.clone(),
            activity.clone(),
            parts.collection_period,
        ));
        let rebalance = Arc::new(Rebalance::new(
            replica.clone(),
            collection.clone(),
            log.clone(),
            activity.clone(),
            load_shedder.clone(),
        ));
        let node = Arc::new_cyclic(|node: &Weak<Node>| Node {
            membership: Arc::new(Membership::new(&replica, log.clone(), node.clone())),
            started: clock.now(),
            cluster,
            replica,
            permissions,
            access_barrier,
            strong,
            coordinator,
            backups,
            repair,
            collection,
            rebalance,
            clock,
            tasks,
            traces,
            request_stats,
            activity,
            load_shedder,
            fair_shares: Arc::default(),
            adopting: Semaphore::new(1),
            certificate: parts.certificate,
            witnesses: OnceLock::new(),
            standing_faults: OnceLock::new(),
        });

        log.attach(&node.membership);
        node.tasks.spawn(node.clone().follow_views());
        node.tasks.spawn(disk_space::watch(node.replica.disk_space.clone()));
        node.tasks.spawn(scrub::watch(node.repair.clone(), parts.scrub_period));
        for other in node.cluster.others() {
            node.tasks.spawn(heartbeat::watch(node.clone(), other));
        }
        Ok(node)
    }

    /// Finds out whether it may go on under its incarnation, and begins to serve. Whoever starts a node lets its peers reach
    /// it first.
    ///
    /// # Errors
    /// The storage failed, the data of a cluster's only node are gone, or another process serves under its name.
    pub async fn rise(self: &Arc<Self>) -> Result<(), StoreError> {
        let (risen, outcome) = oneshot::channel();
        let (node, past) = (self.clone(), self.replica.lifecycle.past.clone());
        // a task of the node's: whoever ends the node ends this, wherever it waits
        self.tasks.spawn(async move {
            let actor = startup::rise(&node.replica, past).await;
            let _ = risen.send(actor.and_then(|actor| node.serve_as(actor)));
        });
        outcome.await.unwrap_or_else(|_| Err(StoreError("the node is stopping".into())))
    }

    /// Waits until the node has synchronized with every peer that it can reach.
    pub async fn synchronized(&self) {
        while !self.unsynchronized_peers().is_empty() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    /// Returns the reachable peers with which the node has not synchronized since its start. The
    /// longer repair after a known data loss is reported separately.
    fn unsynchronized_peers(&self) -> Vec<NodeId> {
        let is_repairing = self.replica.doubt.covers_any_partition();
        let mut peers = self.cluster.others();
        peers.retain(|peer| {
            let is_pending = || !self.replica.lifecycle.recovery.pending_with(*peer).is_empty();
            !self.cluster.failure_detector.is_unreachable(*peer)
                && (!self.cluster.starts.is_acknowledged_by(*peer)
                    || (!is_repairing && is_pending()))
        });
        peers
    }

    /// Begins to serve, under this name.
    fn serve_as(self: &Arc<Self>, actor: Actor) -> Result<(), StoreError> {
        assert!(self.replica.lifecycle.actor().is_none(), "a node rises once");
        self.replica.lifecycle.go_on_as(actor)?;
        self.cluster.confirm_view(); // there may be nobody to hear
        for other in self.cluster.others() {
            self.care_for(other);
            self.repair.advance_recovery(other);
        }
        for gone in
            self.replica.hints.targets().into_iter().filter(|to| self.view().member(*to).is_none())
        {
            self.tasks.spawn_in(Scope::Shared, handoff::deliver(self.repair.clone(), gone));
        }
        self.tasks.spawn(rebalancer::watch(self.rebalance.clone()));
        self.tasks.spawn(trees::grow(self.replica.clone()));
        self.tasks.spawn(revision_floor::maintain(self.replica.clone()));
        self.tasks.spawn(quarantine::watch(self.replica.clone()));
        self.tasks.spawn(repair::ranges::verify(self.replica.clone()));
        self.tasks.spawn(repair::ranges::repair(self.replica.clone()));
        self.tasks.spawn(rebalance::copy::watch(self.rebalance.clone()));
        self.tasks.spawn(rebalance::clean::watch(self.rebalance.clone()));
        self.tasks.spawn(buckets::purge::watch(self.replica.clone(), self.activity.clone()));
        if let Some(period) = self.collection.period {
            self.tasks.spawn(collection::sweep::watch(self.collection.clone(), period));
            self.tasks.spawn(collection::round::lead(self.collection.clone(), period));
        }
        Ok(())
    }

    /// Begins to bring a member what it misses. Ends by itself when it is a member no longer.
    fn care_for(self: &Arc<Self>, other: NodeId) {
        self.tasks.spawn_in(Scope::Shared, handoff::deliver(self.repair.clone(), other));
        let collection = self.collection.clone();
        let catch_up = move |doubted| {
            let collection = collection.clone();
            async move { catch_up::with(&collection, other, &doubted, Compare::IfBehind).await }
        };
        self.tasks.spawn(repair::exchange::compare_with(self.repair.clone(), other, catch_up));
    }

    /// Chooses the witnesses of a clean stop among the peers that answer now. Call it before the
    /// transport is closed; otherwise [`Node::stop`] relies on the failure detector.
    pub async fn prepare_stop(&self) {
        let candidates = self.replica.lifecycle.recovery.next_witnesses();
        let _ = self.witnesses.set(startup::answering(&self.replica, &candidates).await);
    }

    /// Stops in order: ends what runs in the background, notes that nothing is missing, and makes no event after that.
    ///
    /// # Errors
    /// The storage failed; then the next start counts as unclean.
    pub async fn stop(&self) -> Result<(), StoreError> {
        self.halt();
        let witnesses =
            self.witnesses.get_or_init(|| self.replica.lifecycle.recovery.next_witnesses());
        let witnesses = postcard::to_stdvec(witnesses).expect("node IDs are plain data");
        let write = meta::write(Bytes::from_static(rows::CLEAN), &witnesses);
        let settled = self.replica.disk.write(vec![write], Ack::Durable);
        self.replica.disk.close(); // before the await: an event made after the note would not be covered by it
        settled.done().await
    }

    /// Ends what runs in the background, and no more: what a crash does.
    pub fn halt(&self) {
        self.tasks.abort_all();
        self.cluster.halt();
    }

    /// Returns this node's ID.
    pub fn id(&self) -> NodeId {
        self.cluster.id
    }

    /// Returns the current view.
    pub fn view(&self) -> Arc<View> {
        self.cluster.view()
    }

    /// Returns the store.
    pub fn disk(&self) -> &Arc<Disk> {
        &self.replica.disk
    }

    /// Returns true if the node has announced its start to all members and has synchronized with
    /// all other owners, so that a rollback before the start no longer matters.
    pub fn is_recovered(&self) -> bool {
        let (acknowledged, all) = self.cluster.start_acknowledgements();
        let is_pending = |partition| self.replica.lifecycle.recovery.is_pending(partition);
        acknowledged == all && !self.view().partitions().all().any(is_pending)
    }

    /// Notes what operators do, and who is refused, from now on.
    pub fn audit_in(&self, log: AuditLog) {
        self.permissions.audit_in(log);
    }

    /// The root of the tree of a partition's buckets with so many copies; none if this node does not keep it. For tests: it
    /// must be what the digests on the disk say.
    pub fn root(&self, partition: Partition, n: u8) -> Option<u64> {
        self.replica.trees.root(TreeName { partition, n })
    }

    /// It may be broken on purpose, by whoever may command that. For the node's life.
    pub fn allow_faults(&self, standing: Arc<StandingFaults>) {
        let _ = self.standing_faults.set(standing);
    }

    /// Waits at some steps of moves when it is commanded to.
    pub fn obey(&self, faults: Arc<Faults>) {
        self.rebalance.obey(faults);
    }

    /// Begins no comparisons with other owners until told otherwise. For tests that look at hints or reads alone.
    /// Meanwhile recovery after a start trusts the disk and fetches nothing.
    pub fn hold_exchange(&self, held: bool) {
        self.repair.hold(held);
    }
}
