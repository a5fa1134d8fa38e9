//! The production membership log: a Raft group of up to five voters.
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
//! The voter itself is in `atoll-raft`, to which `host` lends the node's disk and network. `voters`
//! changes the voter set. `regroup` recovers when most voters have lost their votes, and `recover`
//! when most voters are permanently lost.

use std::{
    collections::BTreeSet,
    sync::{Arc, OnceLock, Weak},
    time::Duration,
};

use atoll_raft::{
    Handover, LogPayload, LogPosition, Message, NotConfirmed, RaftMember, StoredLog, Voter,
};
use atoll_ring::{Epoch, MembershipCommand, NodeId, View};
use atoll_transport::BoxFuture;
use bytes::Bytes;
use itertools::Itertools;
use parking_lot::Mutex;
use tokio::{time::Instant, time::sleep};

use super::{LogStatus, Membership, MembershipLog, MembershipProposeError, identity};
use crate::cluster::Cluster;

mod host;
mod recover;
mod regroup;
mod rejoin;
mod voters;

use host::NodeHost;
pub use recover::{RecoverError, SingleVoterLog, recover, single_voter_log};

/// Time that a proposal waits for a leader. It allows for one failed election.
const LEADER_TIMEOUT: Duration = Duration::from_secs(8);

/// Interval at which a waiting proposal looks for a leader.
const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Time that the leader waits to confirm a majority before it rejects a proposal without effect.
const MAJORITY_TIMEOUT: Duration = Duration::from_secs(3);

/// Delay between attempts to confirm a majority.
const MAJORITY_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Interval at which a node checks whether it should vote and the leader checks the voter set.
const SUPERVISOR_INTERVAL: Duration = Duration::from_millis(250);

/// A node that is not a voter in the view leaves the group after this long without a message.
const LEAVE_AFTER_IDLE: Duration = Duration::from_secs(10);

/// The membership log of one node. Raft does not start until the node is serving.
#[derive(Default)]
pub struct RaftLog(Arc<RaftShared>);

#[derive(Default)]
struct RaftShared {
    membership: OnceLock<Weak<Membership>>,
    state: Mutex<RaftLogState>,
    /// Serializes starting and stopping the Raft instance.
    lifecycle_lock: tokio::sync::Mutex<()>,
    /// Serializes changes of the voter set.
    voter_change_lock: tokio::sync::Mutex<()>,
}

#[derive(Default)]
struct RaftLogState {
    running: Option<Voter>,
    /// The time of the last message from another voter.
    last_message_at: Option<Instant>,
    /// True if the node is draining and must not become the leader.
    is_leaving: bool,
    closed: bool,
}

impl Membership {
    /// Returns this node's group member, or `None` if it has lost its votes and needs a new voter
    /// ID. The stored ID is valid only if it matches the view.
    fn raft_member(&self) -> Result<Option<RaftMember>, String> {
        let view = self.cluster.view();
        let stored = identity::stored_voter_id(&self.disk)?;
        let member = RaftMember::in_view(&view, self.cluster.id);
        Ok(member.filter(|member| stored == Some(member.voter_id().into())))
    }

    /// Reads the voter's rows, including those that are still queued.
    async fn read_log(&self) -> Result<StoredLog, String> {
        self.disk.synced().done().await?;
        Ok(host::read_log(&self.disk)?)
    }
}

impl MembershipLog for RaftLog {
    fn attach(&self, membership: &Arc<Membership>) {
        let first = self.0.membership.set(Arc::downgrade(membership)).is_ok();
        assert!(first, "a log can be attached to only one node");
        membership.trust.set_log_verified(false);
        membership.cluster.tasks.spawn(supervise(membership.clone(), self.0.clone()));
    }

    fn propose(
        &self,
        command: MembershipCommand,
    ) -> BoxFuture<Result<Epoch, MembershipProposeError>> {
        let shared = self.0.clone();
        Box::pin(async move {
            let membership = shared.membership().ok_or_else(stopping)?;
            let running = shared.running().ok_or_else(|| redirect_to_voter(&membership))?;
            shared.ensure_leadership(&membership, &running).await?;
            append_change(&membership.cluster, &running, command).await
        })
    }

    fn handle_message(&self, from: NodeId, message: Bytes) -> BoxFuture<Result<Bytes, String>> {
        let shared = self.0.clone();
        Box::pin(async move { shared.handle_message(from, &message).await })
    }

    fn status(&self) -> LogStatus {
        self.0.membership().map_or_default(|membership| self.0.status(&membership))
    }

    fn set_voters(&self, voters: Vec<NodeId>) -> BoxFuture<Result<(), MembershipProposeError>> {
        let shared = self.0.clone();
        Box::pin(async move {
            let membership = shared.membership().ok_or_else(stopping)?;
            voters::set(&shared, &membership, voters).await
        })
    }

    fn stop_campaigning(&self) {
        self.0.state.lock().is_leaving = true;
        if let Some(running) = self.0.running() {
            running.stop_campaigning();
        }
    }

    fn hand_over(&self) -> BoxFuture<()> {
        let shared = self.0.clone();
        Box::pin(async move {
            let Some(membership) = shared.membership() else { return };
            let Some(running) = shared.running() else { return };
            let is_up =
                |voter: &RaftMember| membership.cluster.failure_detector.is_up(voter.node());
            let reachable = running.status().voters.into_iter().filter(is_up).collect();
            match running.hand_over(reachable).await {
                Handover::NotLeader => {}
                Handover::Done => {
                    tracing::info!("handed over the leadership of the membership log")
                }
                Handover::Failed(reason) => {
                    tracing::info!(reason, "cannot hand over the leadership of the membership log");
                }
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

    fn running(&self) -> Option<Voter> {
        self.state.lock().running.clone()
    }

    /// Checks that this node is the leader, confirms it with a majority, and initializes the log if
    /// necessary. The ring is unchanged on failure.
    async fn ensure_leadership(
        &self,
        membership: &Membership,
        running: &Voter,
    ) -> Result<(), MembershipProposeError> {
        let leader = self.leader(membership, running).await?;
        if leader != running.member() {
            return Err(MembershipProposeError::NotLeader(leader.node()));
        }
        // A leader that has removed itself remains leader for a moment, and must not append.
        if !running.status().voters.contains(&leader) {
            return Err(MembershipProposeError::Frozen(
                "the leader is no longer a voter; a new leader is being elected".into(),
            ));
        }
        confirm_leadership(membership, running).await?;
        if !running.is_initialized() {
            let initial_view = LogPayload::InitialView(membership.cluster.view().encode());
            running.append(initial_view).await.map_err(MembershipProposeError::Unknown)?.ok();
        }
        Ok(())
    }

    /// Returns the leader, waiting for an election if a majority is reachable.
    async fn leader(
        &self,
        membership: &Membership,
        running: &Voter,
    ) -> Result<RaftMember, MembershipProposeError> {
        let until = membership.clock.now() + LEADER_TIMEOUT;
        loop {
            if let Some(leader) = running.status().leader
                && (leader == running.member()
                    || !membership.cluster.failure_detector.is_down(leader.node()))
            {
                return Ok(leader);
            }
            let reachability = voter_reachability(membership);
            if !reachability.is_majority() {
                return Err(MembershipProposeError::Frozen(reachability.summary()));
            }
            if self.state.lock().closed {
                return Err(stopping());
            }
            if membership.clock.now() >= until {
                let summary = reachability.summary();
                return Err(MembershipProposeError::Frozen(format!(
                    "no leader was elected; {summary}"
                )));
            }
            sleep(LEADER_POLL_INTERVAL).await;
        }
    }

    /// Validates and handles a Raft message from another voter.
    async fn handle_message(&self, from: NodeId, message: &[u8]) -> Result<Bytes, String> {
        let membership = self.membership().ok_or("the node has stopped")?;
        if let Some((&regroup::VERSION, rest)) = message.split_first() {
            return regroup::handle_message(self, &membership, from, rest).await;
        }
        if !self.is_voter(&membership.cluster.view(), from) {
            return Err(format!("{from} is not a voter of the membership log"));
        }
        let message = Message::decode(message)?;
        if membership.raft_member()? != Some(message.to) {
            return Err(format!(
                "the message from {from} is addressed to another voter ID of {}",
                membership.cluster.id
            ));
        }
        let running = self.start(&membership).await?;
        self.state.lock().last_message_at = Some(membership.clock.now());
        running.handle(from, message).await
    }

    /// Returns true if a node is a voter in the view or in the Raft group, which learns of new
    /// voters first.
    fn is_voter(&self, view: &View, node: NodeId) -> bool {
        let is_in_group =
            |running: Voter| running.status().voters.iter().any(|voter| voter.node() == node);
        view.voters().contains(&node) || self.running().is_some_and(is_in_group)
    }

    fn status(&self, membership: &Membership) -> LogStatus {
        let reachability = voter_reachability(membership);
        let running = self.running();
        let is_leader = running.as_ref().is_some_and(|running| {
            let status = running.status();
            status.is_leader
                && status.voters.contains(&running.member())
                && status.has_recent_majority
                && reachability.is_majority()
        });
        let leader = running
            .as_ref()
            .and_then(|running| running.status().leader)
            .map(RaftMember::node)
            .filter(|_| reachability.is_majority());
        let frozen = match (reachability.is_majority(), &running) {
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
    async fn start(&self, membership: &Arc<Membership>) -> Result<Voter, String> {
        let _lock = self.lifecycle_lock.lock().await;
        if self.state.lock().closed {
            return Err("the node is stopping".into());
        }
        if let Some(running) = self.running() {
            return Ok(running);
        }
        if membership.lifecycle.actor().is_none() {
            return Err("the node is not serving yet".into());
        }
        let me = membership
            .raft_member()?
            .ok_or("the node has lost its votes and needs a new voter ID")?;
        // A voter ID obtained since startup has no earlier votes that could be lost.
        let highest = if membership.lifecycle.boot_info.voter == Some(me.voter_id().into()) {
            rejoin::highest_position(membership).await?
        } else {
            LogPosition::default()
        };
        let stored = membership.read_log().await?;
        let host =
            NodeHost { disk: membership.disk.clone(), membership: Arc::downgrade(membership) };
        let founders = founders(&membership.cluster.view());
        let running = Voter::start(Arc::new(host), me, stored, highest, founders)
            .await
            .map_err(|error| error.to_string())?;
        tracing::info!(node = %me.node(), voter_id = me.voter_id(), "started voting on the membership log");
        let mut state = self.state.lock();
        state.running = Some(running.clone());
        if state.is_leaving {
            running.stop_campaigning();
        }
        if running.campaign_if_caught_up() && !state.is_leaving {
            membership.trust.set_log_verified(true);
        }
        Ok(running)
    }

    /// Shuts down the Raft instance, if it is running.
    async fn stop(&self) {
        let _lock = self.lifecycle_lock.lock().await;
        let running = self.state.lock().running.take();
        if let Some(running) = running {
            running.stop().await;
        }
    }
}

/// Returns the members that may bootstrap the group from an empty log. Only the voters of the
/// initial view may do so, under their first voter ID.
fn founders(view: &View) -> BTreeSet<RaftMember> {
    if view.epoch() != Epoch(1) {
        return BTreeSet::new();
    }
    view.voters().iter().filter_map(|voter| RaftMember::in_view(view, *voter)).collect()
}

/// Waits until a majority has confirmed this node as the leader. Fails as soon as the failure
/// detector shows that none can.
async fn confirm_leadership(
    membership: &Membership,
    running: &Voter,
) -> Result<(), MembershipProposeError> {
    let confirmed = async {
        // The reachable voters may just have been slow.
        while let Err(NotConfirmed { leader }) = running.confirm_leadership().await {
            if let Some(leader) = leader.map(RaftMember::node)
                && leader != membership.cluster.id
            {
                return Err(MembershipProposeError::NotLeader(leader));
            }
            sleep(MAJORITY_RETRY_DELAY).await;
        }
        Ok(())
    };
    let frozen = async {
        let until = membership.clock.now() + MAJORITY_TIMEOUT;
        loop {
            sleep(MAJORITY_RETRY_DELAY).await;
            let reachability = voter_reachability(membership);
            if !reachability.is_majority() {
                return reachability.summary();
            }
            if membership.clock.now() >= until {
                return format!("a majority did not respond in time; {}", reachability.summary());
            }
        }
    };
    tokio::select! { biased;
        outcome = confirmed => outcome,
        reason = frozen => Err(MembershipProposeError::Frozen(reason)),
    }
}

/// Appends a command and waits for it to be applied. Only the leader can do this.
async fn append_change(
    cluster: &Cluster,
    running: &Voter,
    command: MembershipCommand,
) -> Result<Epoch, MembershipProposeError> {
    let at_ms = cluster.time.estimate_ms();
    let applied = running.append(LogPayload::Change { at_ms, command }).await;
    Ok(applied.map_err(MembershipProposeError::Unknown)??)
}

/// The reachable voters and the total number of voters.
struct VoterReachability {
    voters: Vec<NodeId>,
    total: usize,
}

fn voter_reachability(membership: &Membership) -> VoterReachability {
    let view = membership.cluster.view();
    let is_reachable = |voter: &NodeId| {
        if *voter == membership.cluster.id {
            membership.lifecycle.actor().is_some()
        } else {
            membership.cluster.failure_detector.is_up(*voter)
        }
    };
    let voters = view.voters().iter().copied().filter(is_reachable).collect();
    VoterReachability { voters, total: view.voters().len() }
}

impl VoterReachability {
    fn is_majority(&self) -> bool {
        self.voters.len() > self.total / 2
    }

    fn summary(&self) -> String {
        let reachable = self.voters.len();
        let total = self.total;
        let names = self.voters.iter().join(", ");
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

/// Starts and stops the Raft instance according to the view. On the leader, also maintains the
/// voter set.
async fn supervise(membership: Arc<Membership>, shared: Arc<RaftShared>) {
    let mut last_reason = String::new();
    let mut leader_seen_at = membership.clock.now();
    loop {
        sleep(SUPERVISOR_INTERVAL).await;
        if shared.state.lock().closed {
            return;
        }
        let should_vote = membership.cluster.view().voters().contains(&membership.cluster.id);
        let now = membership.clock.now();
        // A voter that does not campaign never notices that its leader is gone.
        let is_behind = shared.running().is_some_and(|running| !running.campaign_if_caught_up());
        if !is_behind && shared.running().is_some() && !shared.state.lock().is_leaving {
            membership.trust.set_log_verified(true);
        }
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
                let outcome = match membership.raft_member() {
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
            Some(running) if membership.raft_member() != Ok(Some(running.member())) => {
                shared.stop().await
            } // The node lost data, possibly including a vote.
            Some(running) => {
                let last_message_at = shared.state.lock().last_message_at;
                let now = membership.clock.now();
                let is_idle = last_message_at
                    .is_none_or(|last_message_at| now - last_message_at > LEAVE_AFTER_IDLE);
                let is_leader = running.status().is_leader;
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
