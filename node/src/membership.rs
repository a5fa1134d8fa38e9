//! Cluster membership: the log that decides on changes of the ring, and the views that follow from it.
//!
//! Only [`MembershipLog`] knows how a change is agreed on. Everybody else sees views: immutable, one epoch after the other,
//! on stable storage before they are spoken of (`node/views`), pulled from whoever is ahead (`cluster/catch_up`). No request for
//! data ever waits for the log.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use atoll_ring::{Command, Entry, Epoch, NodeId, Rejected, View, Wish};
use atoll_transport::{Boxed, Caller};
use atoll_wire::{Effect, ErrorCode, Failure, Lane, Propose, Proposed, Reply, Request, Role};
use bytes::Bytes;

use crate::{
    clock::Clock,
    cluster::Cluster,
    replica::{LocalReplica, lifecycle::Lifecycle},
    request::failed,
    storage::{StoreError, Write, commit::Disk},
    tasks::Tasks,
};

pub(crate) mod identity;
pub mod raft;
pub(crate) mod readdress;
pub mod seeded;
pub(crate) mod startup;

/// The log of membership changes, seen from one node. The third seam beside transport and store: a Raft group in a real
/// cluster, a seeded stand-in that loses leaders and majorities in the simulator.
pub trait MembershipLog: Send + Sync {
    /// The node that this log serves has started. Entries are given to it by [`Node::adopt`](crate::Node::adopt) from now on.
    fn attach(&self, membership: &Arc<Membership>);

    /// Puts a command at the end of the log. Resolves when it is agreed on and this node's view has it.
    fn propose(&self, command: Command) -> Boxed<Result<Epoch, NotProposed>>;

    /// Answers a message of another voter.
    fn hear(&self, from: NodeId, message: Bytes) -> Boxed<Result<Bytes, String>>;

    /// How the log stands, as far as this node knows.
    fn standing(&self) -> LogStanding;

    /// Makes exactly these members the voters. Only who leads can.
    fn set_voters(&self, voters: Vec<NodeId>) -> Boxed<Result<(), NotProposed>>;

    /// Ends what runs for it. The node stops.
    fn close(&self) -> Boxed<()>;
}

/// Installs a new view in all subsystems. The node implements it, because only the node has access
/// to all of them.
pub(crate) trait ViewAdopter: Send + Sync {
    /// See [`Node::adopt`](crate::Node::adopt).
    fn adopt_view(
        self: Arc<Self>,
        next: View,
        passed: Vec<Entry>,
        riders: Vec<Write>,
    ) -> Boxed<Result<(), StoreError>>;
}

/// The parts of a node that its [`MembershipLog`] works with.
pub struct Membership {
    cluster: Arc<Cluster>,
    clock: Arc<dyn Clock>,
    disk: Arc<Disk>,
    tasks: Arc<Tasks>,
    lifecycle: Arc<Lifecycle>,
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
            tasks: replica.cluster.tasks.clone(),
            lifecycle: replica.lifecycle.clone(),
            log,
            adopter,
        }
    }

    /// Stores a view that the log has agreed on, and installs it in all subsystems.
    async fn adopt(
        &self,
        next: View,
        passed: &[Entry],
        riders: Vec<Write>,
    ) -> Result<(), StoreError> {
        let adopter =
            self.adopter.upgrade().ok_or_else(|| StoreError("the node is stopping".into()))?;
        adopter.adopt_view(next, passed.to_vec(), riders).await
    }
}

/// How a log stands.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LogStanding {
    /// Who leads, if anybody is known to.
    pub leader: Option<NodeId>,
    /// This node leads, and has heard so from a majority lately.
    pub leads: bool,
    /// Voters within reach, this node included if it votes.
    pub voters_reachable: u8,
    /// Why nothing can be changed now; empty = it can.
    pub frozen: String,
}

/// Why a command is not in the log.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NotProposed {
    /// It does not fit the ring as it is. Nothing changed.
    #[error(transparent)]
    Rejected(#[from] Rejected),
    /// Another node leads; it was not asked.
    #[error("{0} leads the membership log")]
    LedBy(NodeId),
    /// No majority of the voters is within reach. Nothing changed.
    #[error("ring frozen: {0}")]
    Frozen(String),
    /// It may or may not have been agreed on.
    #[error("unknown: {0}")]
    Unknown(String),
}

/// Answers a proposal: puts it in the log, if this node leads. Whoever leads must see for itself who asks, so nobody asks it for others:
/// one member that was taken over could change the ring. A node speaks of itself alone, and an operator finds the leader.
pub(crate) async fn propose(membership: Arc<Membership>, caller: Caller, asked: Propose) -> Reply {
    let Ok(command) = postcard::from_bytes::<Command>(&asked.command) else {
        return failed(Failure::refused(ErrorCode::Malformed, "these bytes are no command"));
    };
    if !caller.holder.roles.contains(Role::Operator) && !is_of(&caller, &command) {
        let detail =
            "only an operator changes the ring; a node may register, join and renew itself";
        return failed(Failure::refused(ErrorCode::NotPermitted, detail));
    }
    match membership.log.propose(command).await {
        Ok(epoch) => {
            membership.cluster.failure_detector.tell_all(); // once; whoever does not hear it now hears it with the next message
            Reply::Proposed(Proposed { epoch: epoch.0 })
        }
        // this node speaks of itself
        Err(NotProposed::LedBy(leader)) if caller.node == Some(membership.cluster.id) => {
            ask_voters(&membership.cluster, leader, &asked).await
        }
        Err(NotProposed::LedBy(leader)) => frozen(format!(
            "{} does not lead the membership log; ask {leader}",
            membership.cluster.id
        )),
        Err(NotProposed::Rejected(why)) => {
            failed(Failure::refused(ErrorCode::RingRejected, why.to_string()))
        }
        Err(NotProposed::Frozen(why)) => frozen(why),
        Err(NotProposed::Unknown(why)) => unknown(why),
    }
}

/// Asks the voters about this node, first the one that is said to lead, until one does.
async fn ask_voters(cluster: &Cluster, leader: NodeId, asked: &Propose) -> Reply {
    let view = cluster.view();
    let others = view.voters().iter().copied().filter(|voter| *voter != leader);
    let mut heard = frozen("no voter was asked".into());
    for voter in [leader].into_iter().chain(others).filter(|voter| *voter != cluster.id) {
        let (envelope, request) = (
            cluster.envelope(cluster.clock.now() + PASSED_ON_LIMIT, 0),
            Request::Propose(asked.clone()),
        );
        let call = cluster.transport.call(voter, Lane::Control, envelope, request);
        heard = match tokio::time::timeout(PASSED_ON_LIMIT, call).await {
            Ok(Ok((epoch, reply))) => {
                cluster.heard_epoch(voter, epoch);
                reply
            }
            Ok(Err(error)) if error.not_sent() => {
                frozen(format!("{voter} cannot be asked: {error}"))
            }
            Ok(Err(error)) => unknown(format!("{voter} did not answer: {error}")),
            Err(_) => unknown(format!("{voter} did not answer")),
        };
        let goes_on = matches!(&heard, Reply::Failed(why) if why.code == ErrorCode::RingFrozen);
        if !goes_on {
            break;
        }
    }
    heard
}

/// How long whoever leads may take: to find a majority and to have it take the entry.
const PASSED_ON_LIMIT: Duration = Duration::from_secs(10);

/// Whether a command is about the node that sends it, and one that a node may send.
fn is_of(caller: &Caller, command: &Command) -> bool {
    let about = match command {
        Command::Register { node, .. }
        | Command::Incarnation { node, .. }
        | Command::Change { wish: Wish::Join { node }, .. } => *node,
        _ => return false,
    };
    caller.node == Some(about)
}

fn frozen(why: String) -> Reply {
    failed(Failure { retry_after_ms: 1000, ..Failure::refused(ErrorCode::RingFrozen, why) })
}

fn unknown(why: String) -> Reply {
    failed(Failure { effect: Effect::Unknown, ..Failure::refused(ErrorCode::DeadlinePassed, why) })
}

/// The log of a cluster whose members never change.
pub struct FixedMembers;

impl MembershipLog for FixedMembers {
    fn attach(&self, _: &Arc<Membership>) {}

    fn propose(&self, _: Command) -> Boxed<Result<Epoch, NotProposed>> {
        Box::pin(async { Err(NotProposed::Frozen("the members of this cluster are fixed".into())) })
    }

    fn hear(&self, _: NodeId, _: Bytes) -> Boxed<Result<Bytes, String>> {
        Box::pin(async { Err("there is no log".into()) })
    }

    fn standing(&self) -> LogStanding {
        let frozen = "the members of this cluster are fixed".into();
        LogStanding { frozen, ..LogStanding::default() }
    }

    fn set_voters(&self, _: Vec<NodeId>) -> Boxed<Result<(), NotProposed>> {
        Box::pin(async { Err(NotProposed::Frozen("the members of this cluster are fixed".into())) })
    }

    fn close(&self) -> Boxed<()> {
        Box::pin(async {})
    }
}
