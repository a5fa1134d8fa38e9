//! The production membership log: a Raft group of up to five voters, built on openraft.
//!
//! The voters are ring members designated by the view. Other nodes do not run Raft: they send
//! proposals to a voter and pull views from any peer. Data requests never wait for the log. A node
//! serves from the view on its disk while the group starts in the background.
//!
//! ```text
//!   propose ─▶ leader appends ─▶ majority fsyncs ─▶ voters apply ─▶ Node::adopt ─▶ peers pull
//! ```
//!
//! **Voter identity.** A group member (`RaftMember`) is a node plus a voter ID, which the view
//! stores as the node's incarnation. A forgotten vote could be cast twice, so a node that has lost
//! data must never vote under its old ID. It obtains the next ID through this log (`identity`), and
//! the leader adds the new member and removes the old one (`voters`). Undetected data loss is
//! covered by `rejoin`, which runs after every start.
//!
//! **Bootstrap.** The voters of the initial view, each with an empty log and its first voter ID,
//! all initialize the same group. The first leader appends the view (`LogPayload::InitialView`),
//! which makes the log self-contained.
//!
//! `storage` persists a voter's state, `network` carries Raft messages, and `voters` changes the
//! voter set. `regroup` recovers when most voters have lost their votes, and `recover` when
//! most voters are permanently lost. `handover` passes the leadership on before a stop.

use std::{
    collections::BTreeSet,
    sync::{Arc, OnceLock, Weak},
    time::Duration,
};

use atoll_ring::{Epoch, MembershipCommand, NodeId, Rejected, View};
use atoll_transport::BoxFuture;
use bytes::Bytes;
use openraft::{Config, EmptyNode, Raft, ServerState, SnapshotPolicy};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::{sync::Semaphore, time::Instant};

use super::{LogStatus, Membership, MembershipLog, MembershipProposeError, identity};
use crate::{
    cluster::Cluster,
    storage::{StoreError, commit::CommitQueue},
};

mod handover;
mod network;
mod recover;
mod regroup;
mod rejoin;
mod runtime;
mod storage;
mod voters;

use network::{RaftRpc, VoterClientFactory};
pub use recover::{RecoverError, recover};
pub(crate) use recover::{SingleVoterLog, single_voter_log};
use storage::{DurableLog, LogStore, ViewStateMachine};

/// The leader's heartbeat interval, which is also the timeout for a response. A voter does not
/// respond while it syncs a vote or an entry, which can be slow on a busy machine. With 250 ms and
/// an election timeout of 1.5 to 3 s, no leader was ever elected once a sync took 1.2 s. The
/// current values tolerate syncs of up to 2 s.
const HEARTBEAT_MS: u64 = 600;

/// The minimum and maximum election timeout. Both are well above the time that QUIC needs to detect
/// a lost packet or a path change, so brief network problems do not trigger an election.
const ELECTION_MS: (u64, u64) = (2000, 4000);

/// Timeout for installing a snapshot of the largest possible view.
const SNAPSHOT_MS: u64 = 5000;

/// Number of entries after which the log is compacted. The view serves as the snapshot.
const SNAPSHOT_INTERVAL_ENTRIES: u64 = 128;

/// Entries retained after compaction, for voters that lag slightly.
const RETAINED_ENTRIES: u64 = 32;

/// Maximum entries per message. The largest command fills a quarter of a frame.
const ENTRIES_MAX: u64 = 4;

/// Time that a proposal waits for a leader. It allows for one failed election.
const LEADER_TIMEOUT: Duration = Duration::from_secs(8);

/// Time that the leader waits to confirm a majority before it rejects a proposal without effect.
const MAJORITY_TIMEOUT: Duration = Duration::from_secs(3);

/// Delay between attempts to confirm a majority.
const MAJORITY_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Time that the leader waits for an entry to commit. After that, the outcome is unknown.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(5);

/// Interval at which a node checks whether it should vote and the leader checks the voter set.
const SUPERVISOR_INTERVAL: Duration = Duration::from_millis(250);

/// A node that is not a voter in the view leaves the group after this long without a message.
const LEAVE_AFTER_IDLE: Duration = Duration::from_secs(10);

openraft::declare_raft_types!(
    /// The openraft type configuration of the membership log.
    pub(super) Group:
        D = LogPayload,
        R = ApplyResult,
        NodeId = u64,
        Node = EmptyNode,
        Entry = openraft::Entry<Group>,
        SnapshotData = Vec<u8>,
        AsyncRuntime = runtime::ScopedRuntime,
);

type LogId = openraft::LogId<u64>;
type RaftVote = openraft::Vote<u64>;
type RaftEntry = openraft::Entry<Group>;
type StoredMembership = openraft::StoredMembership<u64, EmptyNode>;
type Metrics = openraft::RaftMetrics<u64, EmptyNode>;

/// The result of applying an entry: the new epoch, or the reason that it was rejected.
type ApplyResult = Result<Epoch, Rejected>;

/// The payload of a log entry.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum LogPayload {
    /// The encoded view that all changes build on. Only the first such entry takes effect.
    InitialView(Vec<u8>),
    /// A change of the ring.
    Change {
        /// The proposal time, used for display.
        at_ms: u64,
        /// The change to apply.
        command: MembershipCommand,
    },
}

/// A member of the Raft group: a node ID and a voter ID packed into 64 bits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct RaftMember(u64);

impl RaftMember {
    fn new(node: NodeId, voter_id: u32) -> Self {
        RaftMember(u64::from(voter_id) << 32 | u64::from(node.0))
    }

    fn voter_id(self) -> u32 {
        u32::try_from(self.0 >> 32).expect("the upper half fits in u32")
    }

    fn node(self) -> NodeId {
        NodeId(u32::try_from(self.0 & u64::from(u32::MAX)).expect("the lower half fits in u32"))
    }

    /// Returns the group member for a node, using its voter ID in the view.
    fn in_view(view: &View, node: NodeId) -> Option<Self> {
        Some(RaftMember::new(node, view.member(node)?.incarnation))
    }
}

/// The membership log of one node.
pub struct RaftLog(Arc<RaftShared>);

struct RaftShared {
    disk: Arc<CommitQueue>,
    membership: OnceLock<Weak<Membership>>,
    state: Mutex<RaftLogState>,
    /// Serializes starting and stopping the Raft instance.
    lifecycle_lock: Semaphore,
    /// Serializes changes of the voter set.
    voter_change_lock: Semaphore,
}

#[derive(Default)]
struct RaftLogState {
    running: Option<RaftInstance>,
    /// The time of the last message from another voter.
    last_message_at: Option<Instant>,
    /// True if the node is draining and must not become the leader.
    is_leaving: bool,
    closed: bool,
}

/// This node's running Raft instance.
#[derive(Clone)]
struct RaftInstance {
    me: RaftMember,
    raft: Raft<Group>,
    /// Set once the initial view has been applied locally.
    initialized: Arc<OnceLock<()>>,
    /// No vote is granted to a log that ends before this; see [`rejoin`].
    min_log_id: Option<LogId>,
    /// Set once the own log has reached `min_log_id`.
    caught_up: Arc<OnceLock<()>>,
}

impl RaftInstance {
    /// Returns true if this member is a voter of the group. A leader that has removed itself
    /// remains leader for up to one heartbeat, and appending during that time would violate
    /// openraft's invariants.
    fn is_voter(&self) -> bool {
        self.raft.metrics().borrow().membership_config.voter_ids().any(|voter| voter == self.me.0)
    }

    /// Returns the current term.
    fn term(&self) -> u64 {
        self.raft.metrics().borrow().current_term
    }
}

impl RaftLog {
    /// Creates the log on a node's store. Raft does not start until the node is serving.
    pub fn new(disk: Arc<CommitQueue>) -> Self {
        RaftLog(Arc::new(RaftShared {
            disk,
            membership: OnceLock::new(),
            state: Mutex::default(),
            lifecycle_lock: Semaphore::new(1),
            voter_change_lock: Semaphore::new(1),
        }))
    }
}

impl MembershipLog for RaftLog {
    fn attach(&self, membership: &Arc<Membership>) {
        let first = self.0.membership.set(Arc::downgrade(membership)).is_ok();
        assert!(first, "a log can be attached to only one node");
        membership.tasks.spawn(supervise(membership.clone(), self.0.clone()));
    }

    fn propose(
        &self,
        command: MembershipCommand,
    ) -> BoxFuture<Result<Epoch, MembershipProposeError>> {
        let shared = self.0.clone();
        Box::pin(async move {
            let Some(membership) = shared.membership() else { return Err(stopping()) };
            shared.propose(&membership, command).await
        })
    }

    fn handle_message(&self, from: NodeId, message: Bytes) -> BoxFuture<Result<Bytes, String>> {
        let shared = self.0.clone();
        Box::pin(async move { shared.handle_message(from, &message).await })
    }

    fn status(&self) -> LogStatus {
        self.0.membership().map(|membership| self.0.status(&membership)).unwrap_or_default()
    }

    fn set_voters(&self, voters: Vec<NodeId>) -> BoxFuture<Result<(), MembershipProposeError>> {
        let shared = self.0.clone();
        Box::pin(async move {
            let Some(membership) = shared.membership() else { return Err(stopping()) };
            voters::set(&shared, &membership, voters).await
        })
    }

    fn stop_campaigning(&self) {
        self.0.state.lock().is_leaving = true;
        if let Some(running) = self.0.running() {
            running.raft.runtime_config().elect(false);
        }
    }

    fn hand_over(&self) -> BoxFuture<()> {
        let shared = self.0.clone();
        Box::pin(async move {
            if let (Some(membership), Some(running)) = (shared.membership(), shared.running()) {
                handover::hand_over(&membership, &running).await;
            }
        })
    }

    fn close(&self) -> BoxFuture<()> {
        let shared = self.0.clone();
        Box::pin(async move {
            shared.state.lock().closed = true;
            shared.stop().await;
        })
    }
}

impl RaftShared {
    fn membership(&self) -> Option<Arc<Membership>> {
        self.membership.get().and_then(Weak::upgrade)
    }

    /// Returns this node's group member, or `None` if it has lost its votes and needs a new voter
    /// ID.
    fn member(&self, cluster: &Cluster) -> Result<Option<RaftMember>, StoreError> {
        let number = identity::voter_id(&self.disk, &cluster.view(), cluster.id)?;
        Ok(number.map(|number| RaftMember::new(cluster.id, number)))
    }

    fn running(&self) -> Option<RaftInstance> {
        self.state.lock().running.clone()
    }

    /// Appends a command and waits for it to commit. Fails unless this node is the leader.
    async fn propose(
        &self,
        membership: &Membership,
        command: MembershipCommand,
    ) -> Result<Epoch, MembershipProposeError> {
        let Some(running) = self.running() else { return Err(redirect_to_voter(membership)) };
        self.ensure_leadership(membership, &running).await?;
        let at_ms = membership.cluster.time.estimate_ms();
        let applied_result = append(&running.raft, LogPayload::Change { at_ms, command }).await?;
        Ok(applied_result?)
    }

    /// Checks that this node is the leader, confirms it with a majority, and initializes the log if
    /// necessary. The ring is unchanged on failure.
    async fn ensure_leadership(
        &self,
        membership: &Membership,
        running: &RaftInstance,
    ) -> Result<(), MembershipProposeError> {
        let leader = self.leader(membership, running).await?;
        if leader != running.me {
            return Err(MembershipProposeError::NotLeader(leader.node()));
        }
        if !running.is_voter() {
            return Err(MembershipProposeError::Frozen(
                "the leader is no longer a voter; a new leader is being elected".into(),
            ));
        }
        let until = membership.clock.now() + MAJORITY_TIMEOUT;
        loop {
            match tokio::time::timeout_at(until, running.raft.ensure_linearizable()).await {
                Ok(Ok(_)) => break,
                Ok(Err(error)) => {
                    let leader = error.forward_to_leader::<EmptyNode>().and_then(|to| to.leader_id);
                    if let Some(leader) = leader.map(|leader| RaftMember(leader).node())
                        && leader != membership.cluster.id
                    {
                        return Err(MembershipProposeError::NotLeader(leader));
                    }
                    // The reachable voters may just have been slow.
                    if !voter_reachability(membership).is_majority()
                        || membership.clock.now() >= until
                    {
                        return Err(MembershipProposeError::Frozen(
                            voter_reachability(membership).summary(),
                        ));
                    }
                    tokio::time::sleep(MAJORITY_RETRY_DELAY).await;
                }
                Err(_) => {
                    let summary = voter_reachability(membership).summary();
                    return Err(MembershipProposeError::Frozen(format!(
                        "a majority did not respond in time; {summary}"
                    )));
                }
            }
        }
        if running.initialized.get().is_none() {
            append(&running.raft, LogPayload::InitialView(membership.cluster.view().encode()))
                .await?
                .ok();
        }
        Ok(())
    }

    /// Returns the leader, waiting for an election if a majority is reachable.
    async fn leader(
        &self,
        membership: &Membership,
        running: &RaftInstance,
    ) -> Result<RaftMember, MembershipProposeError> {
        let mut metrics = running.raft.metrics();
        let until = membership.clock.now() + LEADER_TIMEOUT;
        loop {
            let current = metrics.borrow_and_update().current_leader.map(RaftMember);
            if let Some(leader) = current
                && (leader == running.me
                    || !membership.cluster.failure_detector.is_down(leader.node()))
            {
                return Ok(leader);
            }
            if !voter_reachability(membership).is_majority() {
                return Err(MembershipProposeError::Frozen(
                    voter_reachability(membership).summary(),
                ));
            }
            match tokio::time::timeout_at(until, metrics.changed()).await {
                Ok(Ok(())) => {}
                Ok(Err(_)) => return Err(stopping()),
                Err(_) => {
                    let summary = voter_reachability(membership).summary();
                    return Err(MembershipProposeError::Frozen(format!(
                        "no leader was elected; {summary}"
                    )));
                }
            }
        }
    }

    /// Validates and handles a Raft message from another voter.
    async fn handle_message(&self, from: NodeId, message: &[u8]) -> Result<Bytes, String> {
        let membership = self.membership().ok_or("the node has stopped")?;
        if let Some((&regroup::VERSION, rest)) = message.split_first() {
            return regroup::handle_message(self, from, rest).await;
        }
        if !self.is_voter(&membership.cluster.view(), from) {
            return Err(format!("{from} is not a voter of the membership log"));
        }
        let (to, rest) = network::split_recipient(message)?;
        if self.member(&membership.cluster).map_err(|e| e.to_string())? != Some(to) {
            return Err(format!(
                "the message from {from} is addressed to another voter ID of {}",
                membership.cluster.id
            ));
        }
        let request = network::decode_request(rest)?;
        let running = self.start(&membership).await?;
        request.check(from, running.term())?;
        self.state.lock().last_message_at = Some(membership.clock.now());
        let response = match request {
            RaftRpc::Append(rpc) => {
                let response = running.raft.append_entries(rpc).await.map_err(|e| e.to_string())?;
                postcard::to_vec(&response)
            }
            RaftRpc::Vote(rpc) if rpc.last_log_id < running.min_log_id => {
                let (vote, last_log_id) =
                    (running.raft.metrics().borrow().vote, running.min_log_id);
                let refusal =
                    openraft::raft::VoteResponse { vote, vote_granted: false, last_log_id };
                postcard::to_vec(&refusal)
            }
            RaftRpc::Vote(rpc) => {
                let response = running.raft.vote(rpc).await.map_err(|e| e.to_string())?;
                postcard::to_vec(&response)
            }
            RaftRpc::TimeoutNow(vote) => {
                let is_leaving = self.state.lock().is_leaving;
                postcard::to_vec(&(!is_leaving && handover::campaign(&running, vote).await))
            }
            RaftRpc::Snapshot(vote, meta, bytes) => {
                let snapshot = openraft::Snapshot { meta, snapshot: Box::new(bytes) };
                let response = running.raft.install_full_snapshot(vote, snapshot).await;
                postcard::to_vec(&response.map_err(|e| e.to_string())?.vote)
            }
        };
        Ok(response.expect("serialization cannot fail").into())
    }

    /// Returns true if a node is a voter in the view or in the Raft group, which learns of new
    /// voters first.
    fn is_voter(&self, view: &View, node: NodeId) -> bool {
        let is_in_group = |running: RaftInstance| {
            let metrics = running.raft.metrics();
            metrics
                .borrow()
                .membership_config
                .voter_ids()
                .any(|voter| RaftMember(voter).node() == node)
        };
        view.voters().contains(&node) || self.running().is_some_and(is_in_group)
    }

    fn status(&self, membership: &Membership) -> LogStatus {
        let reachability = voter_reachability(membership);
        let metrics = self.running().map(|running| running.raft.metrics().borrow().clone());
        let leader = metrics.as_ref().and_then(|metrics| metrics.current_leader).map(RaftMember);
        let is_leader = metrics.as_ref().is_some_and(|metrics| {
            let alone = metrics.membership_config.voter_ids().count() == 1;
            let has_recent_quorum =
                metrics.millis_since_quorum_ack.is_some_and(|ago| ago <= ELECTION_MS.1);
            let is_voter = self.running().is_some_and(|running| running.is_voter());
            metrics.state == ServerState::Leader
                && is_voter
                && (alone || has_recent_quorum)
                && reachability.is_majority()
        });
        let leader = leader.map(RaftMember::node).filter(|_| reachability.is_majority());
        let frozen = match (reachability.is_majority(), &metrics) {
            (false, _) => reachability.summary(),
            (true, Some(_)) if leader.is_none() => {
                format!("no Raft leader yet; {}", reachability.summary())
            }
            (true, _) => String::new(),
        };
        let voters_reachable = u8::try_from(reachability.voters.len()).unwrap_or(u8::MAX);
        LogStatus { leader, is_leader, voters_reachable, frozen }
    }

    /// Returns true if there is a leader that can commit. A leader still considers itself leader
    /// after its followers have lost their votes, so the Raft state alone is not enough.
    fn has_leader(&self, membership: &Membership) -> bool {
        let status = self.status(membership);
        status.is_leader || status.leader.is_some_and(|leader| leader != membership.cluster.id)
    }

    /// Returns the running Raft instance, starting it if necessary.
    async fn start(&self, membership: &Arc<Membership>) -> Result<RaftInstance, String> {
        let _permit = self.lifecycle_lock.acquire().await.expect("the semaphore is never closed");
        if self.state.lock().closed {
            return Err("the node is stopping".into());
        }
        if let Some(running) = self.running() {
            return Ok(running);
        }
        if membership.lifecycle.actor().is_none() {
            return Err("the node is not serving yet".into());
        }
        let view = membership.cluster.view();
        let me = self.member(&membership.cluster).map_err(|error| error.to_string())?;
        let me = me.ok_or("the node has lost its votes and needs a new voter ID")?;
        // A voter ID obtained since startup has no earlier votes that could be lost.
        let highest = match membership.lifecycle.boot_info.voter == Some(me.voter_id().into()) {
            true => rejoin::highest_position(membership).await?,
            false => rejoin::LogPosition::default(),
        };
        let (durable_log, applied) =
            DurableLog::open(self.disk.clone(), me).await.map_err(|error| error.to_string())?;
        if let Some(vote) = highest.vote {
            durable_log.rejoin(me, vote).await.map_err(|error| error.to_string())?;
        }
        if let Some(view) = &applied.view
            && view.epoch() > membership.cluster.view().epoch()
        {
            let adopted = membership.adopt(View::clone(view), &[], Vec::new()).await;
            adopted.map_err(|error| error.to_string())?;
        }
        let blank = durable_log.is_blank();
        let machine = ViewStateMachine::new(self.disk.clone(), Arc::downgrade(membership), applied);
        let initialized = machine.initialized();
        let network_factory = VoterClientFactory {
            membership: Arc::downgrade(membership),
            min_log_id: highest.last_log_id,
        };
        let raft =
            Raft::new(me.0, Arc::new(config()), network_factory, LogStore(durable_log), machine);
        let raft = raft.await.map_err(|error| error.to_string())?;
        let running = RaftInstance {
            me,
            raft,
            initialized,
            min_log_id: highest.last_log_id,
            caught_up: Arc::default(),
        };
        if blank && is_founder(&membership.cluster, me) {
            let founders: BTreeSet<u64> = view
                .voters()
                .iter()
                .filter_map(|voter| RaftMember::in_view(&view, *voter))
                .map(|member| member.0)
                .collect();
            if let Err(error) = running.raft.initialize(founders).await {
                tracing::warn!(%error, "the Raft group was initialized without this node");
            }
        }
        tracing::info!(node = %me.node(), voter_id = me.voter_id(), "started voting on the membership log");
        self.state.lock().running = Some(running.clone());
        self.update_campaigning(&running);
        Ok(running)
    }

    /// Permits elections only once the log has reached `min_log_id`. Before that, the node cannot
    /// win. Its term would keep increasing and depose every leader that tries to send it entries.
    fn update_campaigning(&self, running: &RaftInstance) {
        if running.caught_up.get().is_some() {
            return;
        }
        let position = storage::position(&self.disk, running.me);
        let has_caught_up = position.is_ok_and(|own| own.last_log_id >= running.min_log_id);
        if has_caught_up {
            let _ = running.caught_up.set(());
        }
        running.raft.runtime_config().elect(has_caught_up && !self.state.lock().is_leaving);
    }

    /// Shuts down the Raft instance, if it is running.
    async fn stop(&self) {
        let _permit = self.lifecycle_lock.acquire().await.expect("the semaphore is never closed");
        let running = self.state.lock().running.take();
        if let Some(running) = running
            && let Err(error) = running.raft.shutdown().await
        {
            tracing::warn!(%error, "the membership log did not shut down cleanly");
        }
    }
}

/// Returns true if this node may bootstrap the group from an empty log. Only the voters of the
/// initial view may do so, under their first voter ID.
fn is_founder(cluster: &Cluster, me: RaftMember) -> bool {
    let view = cluster.view();
    view.epoch() == Epoch(1) && me.voter_id() == 0 && view.voters().contains(&cluster.id)
}

/// Appends an entry and waits for it to be applied. Only the leader can do this.
async fn append(
    raft: &Raft<Group>,
    payload: LogPayload,
) -> Result<ApplyResult, MembershipProposeError> {
    match tokio::time::timeout(COMMIT_TIMEOUT, raft.client_write(payload)).await {
        Ok(Ok(written)) => Ok(written.data),
        // This includes an entry that another leader overwrote locally but that may survive
        // elsewhere.
        Ok(Err(error)) => Err(MembershipProposeError::Unknown(error.to_string())),
        Err(_) => Err(MembershipProposeError::Unknown(
            "a majority did not commit the entry in time".into(),
        )),
    }
}

/// The reachable voters and the total number of voters.
struct VoterReachability {
    voters: Vec<NodeId>,
    total: usize,
}

fn voter_reachability(membership: &Membership) -> VoterReachability {
    let view = membership.cluster.view();
    let is_reachable = |voter: &NodeId| match *voter == membership.cluster.id {
        true => membership.lifecycle.actor().is_some(),
        false => membership.cluster.failure_detector.is_up(*voter),
    };
    let voters = view.voters().iter().copied().filter(is_reachable).collect();
    VoterReachability { voters, total: view.voters().len() }
}

impl VoterReachability {
    fn is_majority(&self) -> bool {
        self.voters.len() > self.total / 2
    }

    fn summary(&self) -> String {
        let names: Vec<String> = self.voters.iter().map(NodeId::to_string).collect();
        let (reachable, total, names) = (self.voters.len(), self.total, names.join(", "));
        let only = if self.is_majority() { "" } else { "only " };
        match reachable {
            0 => format!("0 of {total} Raft voters are reachable"),
            1 => format!("{only}1 of {total} Raft voters ({names}) is reachable"),
            _ => format!("{only}{reachable} of {total} Raft voters ({names}) are reachable"),
        }
    }
}

/// Returns the error with which a non-voter redirects a proposal to the nearest voter.
fn redirect_to_voter(membership: &Membership) -> MembershipProposeError {
    let reachability = voter_reachability(membership);
    let nearest = reachability.voters.iter().filter(|voter| **voter != membership.cluster.id);
    match nearest.min_by_key(|voter| membership.cluster.failure_detector.rank(**voter)) {
        Some(voter) if reachability.is_majority() => MembershipProposeError::NotLeader(*voter),
        Some(_) | None => MembershipProposeError::Frozen(reachability.summary()),
    }
}

fn stopping() -> MembershipProposeError {
    MembershipProposeError::Frozen("the node is stopping".into())
}

fn config() -> Config {
    let config = Config {
        cluster_name: "atoll".into(),
        heartbeat_interval: HEARTBEAT_MS,
        election_timeout_min: ELECTION_MS.0,
        election_timeout_max: ELECTION_MS.1,
        install_snapshot_timeout: SNAPSHOT_MS,
        max_payload_entries: ENTRIES_MAX,
        snapshot_policy: SnapshotPolicy::LogsSinceLast(SNAPSHOT_INTERVAL_ENTRIES),
        max_in_snapshot_log_to_keep: RETAINED_ENTRIES,
        replication_lag_threshold: 2 * SNAPSHOT_INTERVAL_ENTRIES,
        ..Config::default()
    };
    config.validate().expect("the Raft settings are consistent")
}

/// Starts and stops the Raft instance according to the view. On the leader, also maintains the
/// voter set.
async fn supervise(membership: Arc<Membership>, shared: Arc<RaftShared>) {
    let mut last_reason = String::new();
    let mut leader_seen_at = membership.clock.now();
    loop {
        tokio::time::sleep(SUPERVISOR_INTERVAL).await;
        let should_vote = membership.cluster.view().voters().contains(&membership.cluster.id);
        let now = membership.clock.now();
        let running = shared.running().inspect(|running| shared.update_campaigning(running));
        // A voter that does not campaign never notices that its leader is gone.
        let is_behind = running.is_some_and(|running| running.caught_up.get().is_none());
        if !should_vote || (shared.has_leader(&membership) && !is_behind) {
            leader_seen_at = now;
        } else if now - leader_seen_at > regroup::LEADERLESS_TIMEOUT {
            leader_seen_at = now; // Wait for the same timeout before the next attempt.
            if let Err(reason) = regroup::regroup_if_needed(&shared, &membership).await {
                tracing::info!(reason, "cannot re-form the Raft group");
            }
        }
        match shared.running() {
            None if membership.lifecycle.actor().is_some() => {
                let outcome = match shared.member(&membership.cluster) {
                    Ok(None) => identity::renew(&membership).await,
                    Ok(Some(_)) if should_vote => shared.start(&membership).await.map(drop),
                    Ok(Some(_)) => Ok(()),
                    Err(_) => return, // Storage failed; the node is stopping.
                };
                if let Err(reason) = outcome
                    && reason != last_reason
                {
                    tracing::info!(reason, "not voting on the membership log yet");
                    last_reason = reason;
                }
            }
            None => {}
            Some(running)
                if !matches!(
                    shared.member(&membership.cluster),
                    Ok(Some(me)) if me == running.me
                ) =>
            {
                shared.stop().await
            } // The node lost data, possibly including a vote.
            Some(running) => {
                let last_message_at = shared.state.lock().last_message_at;
                let now = membership.clock.now();
                let is_idle = last_message_at
                    .is_none_or(|last_message_at| now - last_message_at > LEAVE_AFTER_IDLE);
                let is_leader = running.raft.metrics().borrow().state == ServerState::Leader;
                if !should_vote && is_idle && !is_leader {
                    tracing::info!("stopped voting on the membership log");
                    shared.stop().await;
                } else {
                    voters::reconcile(&shared, &membership, &running).await;
                }
            }
        }
    }
}
