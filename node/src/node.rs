//! A node: its subsystems, startup and shutdown.
//!
//! A [`Node`] builds the subsystems, starts their background tasks, and passes requests
//! (`node/requests`) and new views (`node/views`) to them. No subsystem depends on it.
//! `node/heartbeat` pings the peers.
//!
//! The caller supplies everything that does I/O ([`NodeParts`]): transport, disk and clock. The
//! same node runs over QUIC with a thread for its disk, or in one thread over an in-memory network.

use std::{
    sync::{Arc, OnceLock, Weak},
    time::Duration,
};

use atoll_antientropy::{Actor, ClusterSecret};
use atoll_metrics::process;
use atoll_ring::{Address, Epoch, MemberState, MembershipCommand, NodeId, Partition, View};
use atoll_transport::{BoxFuture, Caller, CertificateState, Handler as _, HandlerReply, Transport};
use atoll_wire::{AckLevel, NodeStatus};
use bytes::Bytes;
use futures_util::FutureExt as _;
use tokio::{
    sync::{Semaphore, oneshot, watch},
    time::Instant,
};

use crate::{
    audit::AuditLog,
    backup::Backups,
    catalog::permissions::Permissions,
    clock::Clock,
    cluster::{Cluster, probe_schedule},
    config::{HintLimits, UnverifiedStart},
    coordinate::{Coordinator, goals, traffic},
    flow::Pacer,
    gc::{
        self, GarbageCollector,
        catch_up::{self, CompareMode},
    },
    index::feed,
    membership::{
        Membership, MembershipLog,
        bootstrap::{self, Contact, Inquiry},
        identity, startup,
    },
    rebalance::{self, Rebalance, rebalancer},
    repair::{self, AntiEntropy, handoff, quarantine, scrub},
    replica::{
        LocalReplica,
        lifecycle::{DiskHistory, Lifecycle},
        strong::min_revision,
    },
    request::{
        admission::AdmissionControl, bucket_activity::BucketActivity, hedge::HedgePolicy,
        outcomes::RequestOutcomes, slow_log::SlowLog, stats::RequestStats,
    },
    staleness::{VoteCollector, poller},
    storage::{StoreError, commit::CommitQueue, disk_space, meta, rows},
    strong::StrongCoordinator,
    tasks::Tasks,
    testing::{faults::ActiveFaults, faulty_store::StoreFaults},
    threads::Scope,
    trees::TreeName,
};

mod access;
mod activity;
mod gateways;
mod heartbeat;
mod history;
mod measurement;
mod metrics;
mod monitor;
mod quotas;
mod requests;
mod restart;
mod shape;
mod survey;
mod views;

pub use metrics::metric_descriptions;
pub use monitor::{LocalNode, NodeMonitor, NodeState};

/// The dependencies and settings from which a node is built.
pub struct NodeParts {
    /// The node's ID.
    pub id: NodeId,
    /// The initial view.
    pub view: Arc<View>,
    /// The cluster's secret.
    pub secret: ClusterSecret,
    /// The transport to the other nodes.
    pub transport: Arc<dyn Transport>,
    /// The log of membership changes.
    pub log: Arc<dyn MembershipLog>,
    /// The store and its commit queue.
    pub disk: Arc<CommitQueue>,
    /// The time source.
    pub clock: Arc<dyn Clock>,
    /// The known history of the data directory, including any detected data loss.
    pub disk_history: DiskHistory,
    /// 64 random bits generated for this start. Incarnations and initial counters are derived from
    /// them, so they must differ between starts.
    pub start_id: u64,
    /// Limits on stored hints.
    pub hint_limits: HintLimits,
    /// Duration of one full background scan for corruption.
    pub scrub_period: Duration,
    /// The maximum number of reads per second that are checked for staleness.
    pub staleness_samples: u32,
    /// See [`RECOVERY_DELAY`](crate::RECOVERY_DELAY).
    pub recovery_delay: Duration,
    /// The behavior after a start if a replica is unreachable.
    pub unverified_start: UnverifiedStart,
    /// The interval between garbage collection rounds. Setting `None` on all nodes retains
    /// tombstones and expired values, for tests that inspect them.
    pub gc_period: Option<Duration>,
    /// Maximum offset from the peers' wall clocks.
    pub clock_bound: Duration,
    /// The state of the node's certificate, shown in its status.
    pub certificate: Arc<CertificateState>,
}

/// A running node: its subsystems, and the state that only request routing needs.
pub struct Node {
    cluster: Arc<Cluster>,
    replica: Arc<LocalReplica>,
    permissions: Arc<Permissions>,
    membership: Arc<Membership>,
    strong: Arc<StrongCoordinator>,
    coordinator: Arc<Coordinator>,
    backups: Arc<Backups>,
    repair: Arc<AntiEntropy>,
    collector: Arc<GarbageCollector>,
    rebalance: Arc<Rebalance>,
    votes: Arc<VoteCollector>,
    clock: Arc<dyn Clock>,
    tasks: Arc<Tasks>,

    request_stats: Arc<RequestStats>,
    history: parking_lot::Mutex<history::History>,
    gateways: gateways::GatewayDirectory,
    request_outcomes: RequestOutcomes,
    bucket_activity: BucketActivity,
    slow_log: SlowLog,
    surveys: Arc<survey::Surveys>,
    resource_readings: activity::ResourceReadings,
    admission: Arc<AdmissionControl>,
    /// True if scopes take locks, so that an embedded gateway may run requests on its threads.
    uses_locks: bool,
    /// Serializes the adoption of views.
    adoption_lock: Semaphore,
    certificate: Arc<CertificateState>,
    /// The peers to record as witnesses at a clean stop.
    witnesses: OnceLock<Vec<NodeId>>,
    /// Set when an older cluster expects one of its members at this node's address.
    older_cluster: tokio::sync::watch::Sender<Option<crate::membership::bootstrap::Contact>>,
    /// Set only if fault injection is allowed.
    active_faults: OnceLock<Arc<ActiveFaults>>,
    restart: restart::RestartState,
    started: Instant,
}

impl Node {
    /// Starts a node and its heartbeats. The start counts as unclean until the node is stopped
    /// cleanly, and any known data loss is persisted. The node serves no requests before
    /// [`Node::start_serving`].
    ///
    /// # Errors
    /// The storage failed.
    ///
    /// # Panics
    /// Panics if the node is not a member of the view.
    pub fn start(parts: NodeParts) -> BoxFuture<Result<Arc<Node>, StoreError>> {
        // The box keeps the code of the node's tasks in this crate, where it is optimized.
        Box::pin(Node::build(parts))
    }

    async fn build(parts: NodeParts) -> Result<Arc<Node>, StoreError> {
        assert!(parts.view.member(parts.id).is_some(), "the node must be a member of the view");
        let NodeParts { id, view, secret, transport, log, disk, clock, .. } = parts;
        let disk_history = match (parts.disk_history, disk.lost()) {
            (DiskHistory::None | DiskHistory::Intact, Some(reason)) => {
                DiskHistory::Lost(reason.into())
            }
            (known, _) => known,
        };
        #[expect(clippy::disallowed_methods, reason = "it only spreads the first counters")]
        let (boot_info, disk_history) =
            startup::record_start(&disk, &view, parts.start_id, clock.wall_ms(), disk_history)
                .await?;

        let tasks = Arc::new(Tasks::default());

        let request_stats = Arc::new(RequestStats::default());
        let hedge = Arc::new(HedgePolicy::default());
        let admission = Arc::new(AdmissionControl::new(&*clock));

        // Each subsystem is built from the ones before it.
        let cluster = Arc::new(Cluster::open(
            id,
            boot_info.id,
            view,
            secret,
            transport,
            disk.clone(),
            clock.clone(),
            parts.clock_bound,
            tasks.clone(),
        )?);
        let lifecycle =
            Arc::new(Lifecycle::new(cluster.clone(), disk.clone(), boot_info, disk_history));
        let replica = Arc::new(LocalReplica::open(
            cluster.clone(),
            lifecycle,
            disk,
            Pacer::new(admission.clone()),
            parts.hint_limits,
            parts.unverified_start,
            parts.recovery_delay,
        )?);
        if replica.lifecycle.knew_of_loss() && !cluster.others().is_empty() {
            replica.buckets.distrust_access();
        }
        let permissions = Arc::new(Permissions::new(replica.buckets.clone()));
        let strong =
            Arc::new(StrongCoordinator::new(replica.clone(), request_stats.clone(), hedge.clone()));
        let coordinator = Arc::new(Coordinator::new(
            replica.clone(),
            strong.clone(),
            permissions.clone(),
            request_stats.clone(),
            hedge,
            parts.staleness_samples,
        ));
        let backups = Arc::new(Backups::new(replica.clone()));
        let repair = Arc::new(AntiEntropy::new(replica.clone(), strong.clone()));
        let collector = Arc::new(GarbageCollector::new(
            replica.clone(),
            coordinator.clone(),
            repair.clone(),
            parts.gc_period,
        ));
        let rebalance = Arc::new(Rebalance::new(
            replica.clone(),
            strong.clone(),
            collector.clone(),
            repair.clone(),
            log.clone(),
        ));
        let votes =
            Arc::new(VoteCollector::new(replica.clone(), repair.clone(), collector.clone()));
        let node = Arc::new_cyclic(|node: &Weak<Node>| Node {
            membership: Arc::new(Membership::new(&replica, log.clone(), node.clone())),
            started: clock.now(),
            bucket_activity: BucketActivity::new(clock.now()),
            resource_readings: std::array::from_fn(|_| (clock.now(), Default::default())).into(),
            cluster,
            replica,
            permissions,
            strong,
            coordinator,
            backups,
            repair,
            collector,
            rebalance,
            votes,
            clock,
            tasks,
            request_stats,
            request_outcomes: Default::default(),
            slow_log: Default::default(),
            surveys: Arc::default(),
            admission,
            uses_locks: crate::threads::uses_locks(),
            history: Default::default(),
            gateways: Default::default(),
            adoption_lock: Semaphore::new(1),
            certificate: parts.certificate,
            witnesses: OnceLock::new(),
            older_cluster: Default::default(),
            active_faults: OnceLock::new(),
            restart: restart::RestartState::default(),
        });

        log.attach(&node.membership);
        node.tasks.spawn(node.clone().follow_views());
        let replica = node.replica.clone();
        node.tasks.spawn_in(Scope::Shared, async move { replica.trees.maintain().await });
        node.tasks.spawn_in(Scope::Shared, node.cluster.clone().monitor_isolation());
        node.tasks.spawn(disk_space::monitor(node.replica.disk_space.clone()));
        node.tasks.spawn_in(Scope::Shared, node.clone().watch_bucket_sizes());
        node.tasks.spawn(scrub::scrub_loop(node.repair.clone(), parts.scrub_period));
        let mut others = node.cluster.others();
        if node.cluster.is_large() {
            // Links are dialed in this order, so nodes that start together dial different peers.
            others.sort_by_key(|other| other.0.wrapping_sub(id.0));
        }
        for other in others {
            node.tasks.spawn(heartbeat::heartbeat_loop(node.clone(), other));
        }
        Ok(node)
    }

    /// Determines the node's incarnation and starts serving. The caller must first make the node
    /// reachable by its peers.
    ///
    /// # Errors
    /// The storage failed, the cluster's only node has lost its data, or another process uses the
    /// node's ID.
    pub fn start_serving(self: &Arc<Self>) -> BoxFuture<Result<(), StoreError>> {
        let (sender, outcome) = oneshot::channel();
        let (node, disk_history) = (self.clone(), self.replica.lifecycle.disk_history.clone());
        // Run as one of the node's tasks, so that stopping the node cancels it.
        self.tasks.spawn_in(Scope::Node, async move {
            let actor = startup::announce_start(&node.replica, disk_history).await;
            let _ = sender.send(actor.and_then(|actor| node.serve_as(actor)));
        });
        Box::pin(async {
            outcome.await.unwrap_or_else(|_| Err(StoreError("the node is stopping".into())))
        })
    }

    /// Waits until the node has synchronized with every peer that it can reach, and these peers
    /// send it requests again. Another node may then be stopped.
    pub async fn synchronized(&self) {
        self.wait_for_first_dials().await;
        while !self.replica.trust.unsynchronized_peers().is_empty() {
            let slowdown = probe_schedule::slowdown(&self.view());
            tokio::time::sleep(Duration::from_millis(10) * slowdown).await;
        }
        self.wait_until_seen_by_peers().await;
        self.replica.trust.leave_proof_if_possible(self.replica.lifecycle.start_id()).await;
    }

    /// Starts serving as the given actor and spawns the background tasks.
    fn serve_as(self: &Arc<Self>, actor: Actor) -> Result<(), StoreError> {
        assert!(self.replica.lifecycle.actor().is_none(), "a node starts serving only once");
        self.replica.lifecycle.set_actor(actor)?;
        self.replica.disk.reset_read_counts();
        self.replica.trust.confirm_view(); // There may be no peers to wait for.
        if self.cluster.is_large() {
            self.cluster.failure_detector.request_pings(); // The peers then ping this node.
        }
        gc::absent::load_reports(&self.collector)?;
        for other in self.cluster.others() {
            self.start_repair_tasks(other);
            self.repair.advance_recovery(other);
        }
        handoff::start(&self.repair);
        let start_id = self.replica.lifecycle.start_id();
        self.tasks.spawn(self.replica.trust.clone().leave_proof_when_verified(start_id));
        self.tasks.spawn(rebalancer::leader_loop(self.rebalance.clone()));
        self.tasks.spawn_in(Scope::Shared, traffic::collect_loop(self.coordinator.clone()));
        self.tasks.spawn_in(Scope::Shared, goals::watch::watch_loop(self.coordinator.clone()));
        self.tasks.spawn(min_revision::maintain(self.replica.clone()));
        self.tasks.spawn(quarantine::recovery_loop(self.replica.clone()));
        self.tasks.spawn(repair::ranges::verify(self.replica.clone()));
        self.tasks.spawn(repair::ranges::repair(self.replica.clone()));
        self.tasks.spawn(rebalance::copy::copy_loop(self.rebalance.clone()));
        self.tasks.spawn(rebalance::clean::cleanup_loop(self.rebalance.clone()));
        self.tasks.spawn(crate::replica::index_builder::build_loop(self.replica.clone()));
        let purge = crate::replica::purge::purge_loop(self.replica.clone());
        let replica = self.replica.clone();
        self.tasks.spawn(async move {
            futures_util::future::join(purge, feed::maintenance::maintain(&replica.indexes)).await;
        });
        if let Some(period) = self.collector.period {
            self.tasks.spawn(gc::sweep::sweep_loop(self.collector.clone(), period));
            self.tasks.spawn(gc::round::leader_loop(self.collector.clone(), period));
            self.tasks
                .spawn_in(Scope::Shared, gc::expiry::expiry_loop(self.collector.clone(), period));
            self.tasks.spawn(gc::reindex::reindex_loop(self.collector.clone(), period));
        }
        Ok(())
    }

    /// Starts hinted handoff, anti-entropy and polling for a member. The tasks end when it leaves
    /// the cluster.
    fn start_repair_tasks(self: &Arc<Self>, other: NodeId) {
        self.tasks.spawn_in(Scope::Shared, handoff::deliver(self.repair.clone(), other));
        self.tasks.spawn_in(Scope::Shared, poller::poll_peer(self.votes.clone(), other));
        let subsystems = (self.rebalance.clone(), self.collector.clone());
        if let Some(period) = self.collector.period {
            self.tasks.spawn(gc::absent::report_loop(self.collector.clone(), other, period));
        }
        let catch_up = move |unverified_partitions| {
            let (rebalance, collector) = subsystems.clone();
            async move {
                rebalance::rebuild::from_peer(&rebalance, other).await;
                catch_up::with_peer(
                    &collector,
                    other,
                    &unverified_partitions,
                    CompareMode::IfBehind,
                )
                .await
            }
        };
        self.tasks.spawn(repair::exchange::compare_with(self.repair.clone(), other, catch_up));
    }

    /// Chooses the witnesses of a clean stop among the peers that currently respond. Call it before
    /// the transport is closed; otherwise [`Node::stop`] relies on the failure detector.
    pub async fn prepare_stop(&self) {
        let candidates = self.replica.trust.next_witnesses();
        let _ = self.witnesses.set(startup::responsive_peers(&self.replica, &candidates).await);
    }

    /// Stops cleanly: aborts the background tasks, writes the clean-shutdown marker, and creates no
    /// further events.
    ///
    /// # Errors
    /// The storage failed. The next start then counts as unclean.
    pub async fn stop(&self) -> Result<(), StoreError> {
        self.halt();
        let witnesses = self.witnesses.get_or_init(|| self.replica.trust.next_witnesses());
        let write = meta::write_value(Bytes::from_static(rows::CLEAN), witnesses);
        let commit = Scope::Node.run(|| {
            let writes = [write].into_iter().chain(gc::absent::save_reports(&self.collector));
            let commit = self.replica.disk.write(writes.collect(), AckLevel::Durable);
            // Close before awaiting: the marker would not cover an event created after it.
            self.replica.disk.close();
            commit
        });
        commit.done().await
    }

    /// Aborts the background tasks without any cleanup, as in a crash.
    pub fn halt(&self) {
        self.tasks.abort_all();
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
    pub fn disk(&self) -> &Arc<CommitQueue> {
        &self.replica.disk
    }

    /// Returns true if the node has announced its start to all members and has synchronized with
    /// all other owners, so that a rollback before the start no longer matters.
    pub fn is_recovered(&self) -> bool {
        self.replica.trust.is_recovered()
    }

    /// Records operator actions and denied requests in the given audit log from now on.
    pub fn set_audit_log(&self, log: AuditLog) {
        self.permissions.set_audit_log(log);
    }

    /// Returns the Merkle root for a partition's buckets with replication factor `n`, or `None` if
    /// this node has no such tree. Tests compare it with the digests on disk.
    pub fn root(&self, partition: Partition, n: u8) -> Option<u64> {
        self.replica.trees.root(TreeName { partition, n, remote: None })
    }

    /// Returns a partition whose Merkle trees or counts differ from those of the stored digests, if
    /// any. It reads all digests without yielding, and is meant for tests.
    ///
    /// # Errors
    /// The storage failed.
    pub fn find_wrong_tree(&self) -> Result<Option<Partition>, StoreError> {
        self.replica.trees.find_wrong()
    }

    /// Allows authorized callers to inject faults until the node stops.
    pub fn allow_faults(&self, active: Arc<ActiveFaults>) {
        let _ = self.active_faults.set(active);
    }

    /// Lets injected faults pause certain steps of partition moves.
    pub fn set_fault_hooks(&self, faults: Arc<StoreFaults>) {
        self.rebalance.set_fault_hooks(faults);
    }

    /// Pauses or resumes anti-entropy, for tests that exercise only hints or read repair. While it
    /// is paused, recovery after a start trusts the disk and fetches nothing.
    pub fn pause_anti_entropy(&self, paused: bool) {
        self.repair.set_paused(paused);
    }
}

// Brings this node's addresses in the view up to date.

impl Node {
    /// Proposes these addresses if the view has others. The error is the reason why the view is
    /// still out of date.
    pub async fn announce_addresses(
        &self,
        address: &Address,
        for_clients: Option<&Address>,
    ) -> Result<(), String> {
        let (view, node) = (self.view(), self.id());
        let client_address = for_clients.filter(|for_clients| *for_clients != address).cloned();
        let Some(member) = view.member(node).filter(|member| member.state != MemberState::Dead)
        else {
            return Ok(());
        };
        if (&member.address, &member.client_address) == (address, &client_address) {
            return Ok(());
        }
        // A voter acknowledges a start only if it cannot reach another process with this ID, so a
        // copy of a running node never redirects the traffic of the original.
        if self.replica.lifecycle.actor().is_none()
            || !self.replica.trust.is_start_known_to_voters(&view)
        {
            return Err("a majority of the voters has not been reached yet".into());
        }
        let command =
            MembershipCommand::Announce { node, address: address.clone(), client_address };
        let epoch = identity::propose(&self.membership, command).await?;
        tracing::info!(old = %member.address, %address, %epoch, "announced this node's addresses");
        Ok(())
    }

    /// Returns true if some member does not respond at any known address.
    pub fn has_unreachable_peer(&self) -> bool {
        self.cluster.others().iter().any(|peer| self.cluster.failure_detector.is_unreachable(*peer))
    }
}

// Connects the node to the bootstrap protocol, whose senders need not be members.

impl Node {
    fn handle_inquiry(&self, caller: Caller, inquiry: Inquiry) -> HandlerReply {
        let (membership, older_cluster) = (self.membership.clone(), self.older_cluster.clone());
        let answer = bootstrap::answer(membership, older_cluster, caller, inquiry);
        HandlerReply::defer(answer.map(|response| response.to_reply()))
    }

    /// Subscribes to the report of an older cluster that expects a member at this node's address.
    pub fn older_cluster(&self) -> watch::Receiver<Option<Contact>> {
        self.older_cluster.subscribe()
    }

    /// Returns true if another member does not respond at all.
    pub fn is_unreachable(&self, member: NodeId) -> bool {
        member != self.cluster.id && self.cluster.failure_detector.is_unreachable(member)
    }

    /// Sends a command about this node to the leader. The error is a human-readable reason.
    pub async fn propose_about_itself(&self, command: MembershipCommand) -> Result<Epoch, String> {
        identity::propose(&self.membership, command).await
    }
}

// Collects the node's status report.

impl Node {
    fn status(&self) -> NodeStatus {
        let tombstones = self.replica.trees.tombstones(None);
        let trust = self.replica.trust.report();
        let gc_status = self.collector.status();
        let requests = self.request_stats.totals();
        NodeStatus {
            node: self.cluster.id.0,
            incarnation: self.replica.lifecycle.incarnation(),
            epoch: self.epoch().0,
            version: env!("CARGO_PKG_VERSION").into(),
            protocol: atoll_wire::PROTOCOL,
            uptime_ms: u64::try_from((self.clock.now() - self.started).as_millis()).unwrap_or(0),
            wall_ms: self.cluster.time.local_ms(),
            clock_ahead_ms: self.cluster.time.ahead_ms(),
            clock_problem: self.cluster.time.skew_problem(),
            resident_bytes: process::resident_bytes().unwrap_or(0),
            cpu_micros: process::cpu_time().map_or(0, |time| time.as_micros() as u64),
            keys: self.replica.trees.all_keys(),
            disk_bytes: self.replica.disk.disk_bytes(),
            free_bytes: self.replica.disk_space.free_bytes(),
            read_only: self.replica.disk_space.read_only(),
            certificate_expires_ms: self.certificate.expires_ms(),
            certificate_problem: self.certificate.problem(),
            trust: self.certificate.trust(),
            durable_sequence: self.replica.disk.commit(),
            starting_reason: self.replica.lifecycle.startup_status(),
            recovery_reason: trust.reason,
            unverified_partitions: u32::try_from(trust.unverified_partitions).unwrap_or(u32::MAX),
            unverified_keys: trust.quarantined_keys as u64,
            quarantined_ranges: trust.quarantined_ranges as u64,
            is_draining: self.restart.is_announced(),
            tombstones: tombstones.to_collect + tombstones.permanent,
            scrubbed: self.repair.scrubbed.rows(),
            scrubs: self.repair.scrubbed.scrubs(),
            hints: self.replica.hints.total(),
            hint_bytes: self.replica.hints.bytes(),
            hints_refused: self.replica.hints.refused(),
            disk_reads: self.replica.disk.read_counts().pooled,
            blocking_reads: self.replica.disk.read_counts().blocking,
            corrupt_records: self.replica.trust.corrupt_count(),
            repaired: self.coordinator.repair_count(),
            exchanged: self.repair.exchanged(),
            compared_ms_ago: self.repair.compared_ms_ago(),
            writes: requests.writes,
            reads: requests.reads,
            hedges: self.coordinator.hedge.sent(),
            write_times: requests.write_times,
            read_times: requests.read_times,
            unmet: requests.errors,
            reads_behind: self.request_stats.reads_behind(),
            peers: self.cluster.failure_detector.status(|peer| self.replica.hints.count(peer)),
            peer_diagnoses: self.cluster.failure_detector.diagnoses(),
            missed_goals: self.coordinator.goals.missed(),
            datacenters: self.cluster.datacenter_traffic(|target| self.replica.hints.count(target)),
            unconfirmed: self
                .replica
                .trust
                .unsynchronized_peers()
                .iter()
                .map(|peer| peer.0)
                .collect(),
            waits_for: trust.waits_for.iter().map(|peer| peer.0).collect(),
            collected: gc_status.collected,
            expired: gc_status.expired,
            gc_lag_ms: gc_status.lag_ms,
            gc_blocked_reason: gc_status.blocker,
            gc_blockers: gc_status.blockers,
        }
    }
}
