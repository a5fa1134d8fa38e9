//! Cluster membership: the log that orders ring changes, and the views that result from it.
//!
//! Only [`MembershipLog`] knows how a change is agreed on. All other code sees immutable views with
//! consecutive epochs. A view is persisted before it is announced (`node/views`), and nodes pull
//! views from peers that are ahead (`cluster/catch_up`). Data requests never wait for the log.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use atoll_ring::{
    Epoch, MembershipCommand, MembershipEntry, NodeId, Rejected, TopologyChange, View,
};
use atoll_transport::{BoxFuture, Caller};
use atoll_wire::{ErrorCode, Failure, ProposeReply, ProposeRequest, Reply, Role};
use bytes::Bytes;

use crate::{
    catalog::BucketCatalog,
    clock::Clock,
    cluster::{
        Cluster,
        call::{CallFailure, Policy},
        catch_up,
    },
    replica::{LocalReplica, lifecycle::Lifecycle},
    request::{failed, indeterminate},
    storage::{RowWrite, StoreError, commit::CommitQueue},
    trust::Trust,
};

#[expect(missing_docs, reason = "the comments of the messages describe their fields")]
pub mod bootstrap;
pub mod duplicate;
pub(crate) mod identity;
pub mod raft;
pub mod seeded;
pub mod startup;

pub use bootstrap::registration_request;

/// One node's interface to the log of membership changes. A real cluster uses a Raft group. The
/// simulator uses a seeded fake that injects the loss of leaders and majorities.
pub trait MembershipLog: Send + Sync {
    /// Connects the log to its started node. From then on, entries are delivered through
    /// [`Node::adopt`](crate::Node::adopt).
    fn attach(&self, membership: &Arc<Membership>);

    /// Appends a command to the log. Resolves once it is committed and applied to this node's view.
    fn propose(
        &self,
        command: MembershipCommand,
    ) -> BoxFuture<Result<Epoch, MembershipProposeError>>;

    /// Handles a message from another voter.
    fn handle_message(&self, from: NodeId, message: Bytes) -> BoxFuture<Result<Bytes, String>>;

    /// Returns the status of the log as known to this node.
    fn status(&self) -> LogStatus;

    /// Replaces the set of voters. Only the leader can do this.
    fn set_voters(&self, voters: Vec<NodeId>) -> BoxFuture<Result<(), MembershipProposeError>>;

    /// Keeps this node from becoming the leader, because it is about to stop.
    fn stop_campaigning(&self) {}

    /// Asks another voter to take over if this node is the leader. The caller must apply a timeout.
    fn hand_over(&self) -> BoxFuture<()> {
        Box::pin(async {})
    }

    /// Stops the log's background tasks during node shutdown.
    fn close(&self) -> BoxFuture<()>;
}

/// Installs a new view in all subsystems. The node implements it, because only the node has access
/// to all of them.
pub(crate) trait ViewAdopter: Send + Sync {
    /// See [`Node::adopt`](crate::Node::adopt).
    fn adopt_view(
        self: Arc<Self>,
        next: View,
        history: Vec<MembershipEntry>,
        extra_writes: Vec<RowWrite>,
    ) -> BoxFuture<Result<(), StoreError>>;
}

/// The parts of a node that its [`MembershipLog`] works with.
pub struct Membership {
    cluster: Arc<Cluster>,
    clock: Arc<dyn Clock>,
    disk: Arc<CommitQueue>,
    lifecycle: Arc<Lifecycle>,
    trust: Arc<Trust>,
    buckets: Arc<BucketCatalog>,
    pub(crate) log: Arc<dyn MembershipLog>,
    adopter: Weak<dyn ViewAdopter>,
}

impl Membership {
    pub(crate) fn new(
        replica: &LocalReplica,
        log: Arc<dyn MembershipLog>,
        adopter: Weak<dyn ViewAdopter>,
    ) -> Self {
        Membership {
            cluster: replica.cluster.clone(),
            clock: replica.clock.clone(),
            disk: replica.disk.clone(),
            lifecycle: replica.lifecycle.clone(),
            trust: replica.trust.clone(),
            buckets: replica.buckets.clone(),
            log,
            adopter,
        }
    }

    /// Stores a view that the log has agreed on, and installs it in all subsystems.
    async fn adopt(
        &self,
        next: View,
        history: Vec<MembershipEntry>,
        extra_writes: Vec<RowWrite>,
    ) -> Result<(), StoreError> {
        self.adopter
            .upgrade()
            .ok_or_else(|| StoreError("the node is stopping".into()))?
            .adopt_view(next, history, extra_writes)
            .await
    }
}

/// The status of the membership log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LogStatus {
    /// The current leader, if known.
    pub leader: Option<NodeId>,
    /// True if this node is the leader and a majority has recently confirmed it.
    pub is_leader: bool,
    /// The number of reachable voters, including this node if it is one.
    pub voters_reachable: u8,
    /// The reason that the ring cannot be changed now, or empty if it can.
    pub frozen: String,
}

/// The reason that a proposal failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MembershipProposeError {
    /// The command is not valid for the current ring. Nothing changed.
    #[error(transparent)]
    Rejected(#[from] Rejected),
    /// Another node is the leader. The command was not forwarded to it.
    #[error("{0} is the leader of the membership log")]
    NotLeader(NodeId),
    /// A majority of the voters is unreachable. Nothing changed.
    #[error("ring frozen: {0}")]
    Frozen(String),
    /// The command may or may not have been committed.
    #[error("outcome unknown: {0}")]
    Unknown(String),
}

/// Handles a proposal by appending it to the log if this node is the leader.
///
/// The leader must authenticate the proposer itself, so proposals are never forwarded on behalf of
/// others; otherwise one compromised member could change the ring. A node forwards only proposals
/// about itself, and an operator's client must find the leader.
pub(crate) async fn propose(
    membership: Arc<Membership>,
    caller: Caller,
    proposal: ProposeRequest,
) -> Reply {
    let Ok(command) = postcard::from_bytes::<MembershipCommand>(&proposal.command) else {
        return failed(Failure::refused(
            ErrorCode::Malformed,
            "cannot decode the membership command",
        ));
    };
    if !caller.holder.roles.contains(Role::Operator) && !is_about_caller(&caller, &command) {
        let detail =
            "only an operator can change the ring; a node may only register, join or update itself";
        return failed(Failure::refused(ErrorCode::NotPermitted, detail));
    }
    if let MembershipCommand::Change { base, change, .. } = &command
        && let Err(refusal) = check_buckets(&membership, *base, change).await
    {
        return failed(refusal);
    }
    match membership.log.propose(command).await {
        Ok(epoch) => {
            // Best effort: peers that miss this learn the epoch from the next message.
            membership.cluster.failure_detector.request_pings();
            Reply::Proposed(ProposeReply { epoch: epoch.0 })
        }
        // This node's own proposal may be forwarded.
        Err(MembershipProposeError::NotLeader(leader))
            if caller.node == Some(membership.cluster.id) =>
        {
            forward_to_voters(&membership.cluster, leader, &proposal).await
        }
        Err(MembershipProposeError::NotLeader(leader)) => frozen_reply(format!(
            "{} is not the leader of the membership log; send the request to {leader}",
            membership.cluster.id
        )),
        Err(MembershipProposeError::Rejected(Rejected::BadAlteration { reason })) => {
            failed(Failure::refused(ErrorCode::BadBucket, reason))
        }
        Err(MembershipProposeError::Rejected(reason)) => {
            failed(Failure::refused(ErrorCode::RingRejected, reason.to_string()))
        }
        Err(MembershipProposeError::Frozen(reason)) => frozen_reply(reason),
        Err(MembershipProposeError::Unknown(reason)) => unknown_outcome_reply(reason),
    }
}

/// Checks a change against the buckets. The log applies it only to the view of epoch `base`, so a
/// check in an older view would prove nothing.
async fn check_buckets(
    membership: &Membership,
    base: Epoch,
    change: &TopologyChange,
) -> Result<(), Failure> {
    use TopologyChange::{RemoveDeadDatacenter, Replicas, Replication};
    let cluster = &membership.cluster;
    if matches!(change, RemoveDeadDatacenter { .. } | Replicas { .. } | Replication(_))
        && !catch_up::wait_briefly(cluster, base, membership.clock.now() + FORWARD_TIMEOUT).await
    {
        let detail = format!("{} has not received the ring of epoch {base} yet", cluster.id);
        return Err(Failure::refused(ErrorCode::RingFrozen, detail));
    }
    membership.buckets.registry().check_ring_change(&cluster.view(), change)
}

/// Sends this node's own proposal to each voter, starting with the reported leader, until one
/// handles it.
async fn forward_to_voters(
    cluster: &Arc<Cluster>,
    leader: NodeId,
    proposal: &ProposeRequest,
) -> Reply {
    let view = cluster.view();
    let others = view.voters().iter().copied().filter(|voter| *voter != leader);
    let mut last_reply = frozen_reply("no other voter is available".into());
    for voter in [leader].into_iter().chain(others).filter(|voter| *voter != cluster.id) {
        let terms = Policy::CONTROL.within(FORWARD_TIMEOUT);
        last_reply = match cluster.call(voter, proposal.clone(), terms).await {
            Ok(reply) => Reply::Proposed(reply),
            Err(CallFailure::Refused(failure) | CallFailure::Outdated(_, failure)) => {
                Reply::Failed(failure)
            }
            Err(CallFailure::Unreachable(error)) if error.not_sent() => {
                frozen_reply(format!("cannot reach {voter}: {error}"))
            }
            Err(error) => unknown_outcome_reply(format!("{voter} did not respond: {error}")),
        };
        let should_continue =
            matches!(&last_reply, Reply::Failed(reason) if reason.code == ErrorCode::RingFrozen);
        if !should_continue {
            break;
        }
    }
    last_reply
}

/// Timeout for a forwarded proposal. The leader must confirm a majority and commit the entry.
const FORWARD_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns true if a node may send this command and it concerns the calling node.
fn is_about_caller(caller: &Caller, command: &MembershipCommand) -> bool {
    let subject = match command {
        MembershipCommand::Incarnation { node, .. }
        | MembershipCommand::Announce { node, .. }
        | MembershipCommand::Change { change: TopologyChange::Join { node }, .. } => *node,
        _ => return false,
    };
    caller.node == Some(subject)
}

fn frozen_reply(reason: String) -> Reply {
    failed(Failure { retry_after_ms: 1000, ..Failure::refused(ErrorCode::RingFrozen, reason) })
}

fn unknown_outcome_reply(reason: String) -> Reply {
    failed(indeterminate(ErrorCode::DeadlinePassed, reason))
}
