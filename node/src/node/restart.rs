//! The two halves of a restart in which no request fails: the drain, and readiness after the start.
//!
//! A drain has four steps:
//!
//! 1. The node stops coordinating. It refuses new requests of clients and forwarded writes without
//!    effect, ends the watches, and tells the clients to leave.
//! 2. It waits for the requests that it has accepted, and for their replication and hints.
//! 3. It hands over the leadership of the membership log.
//! 4. It tells its peers to leave, and waits until all connections have closed.
//!
//! The node remains a replica until the last step, because a peer may have counted on it for a
//! request in progress, and its own requests need the peers' connections for the access barrier.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use atoll_ring::NodeId;
use atoll_transport::Drain;
use atoll_wire::{ErrorCode, Failure, Request, Right, Role, StatusQuery};
use futures_util::future::join_all;
use tokio::time::{sleep, timeout_at};

use super::Node;
use crate::{
    cluster::{call::Policy, probe_schedule},
    tasks::AcceptedWork,
    threads::Scope,
};

/// The interval at which a draining node checks whether its accepted work has ended.
const WORK_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// The time limit for handing over the leadership. Without a successor, the voters elect one after
/// the election timeout, which delays only ring changes.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(2);

/// The time after the start for which a peer without a connection may be distant rather than down.
const FIRST_DIAL_TIME: Duration = Duration::from_secs(2);

/// The time limit for the peers to notice the start. A peer that cannot dial this node never does.
const SEEN_TIMEOUT: Duration = Duration::from_secs(5);

/// The interval at which a starting node checks these two conditions.
const READY_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The progress of a node's drain.
#[derive(Default)]
pub(super) struct RestartState {
    is_announced: AtomicBool,
    refuses_requests: AtomicBool,
    pub(super) connections: Arc<Drain>,
}

impl RestartState {
    /// Returns true if the node has been told to stop.
    pub(super) fn is_announced(&self) -> bool {
        self.is_announced.load(Ordering::Relaxed)
    }
}

impl Node {
    /// Reports the node as draining in its status. It continues to serve until
    /// [`Node::drain_requests`].
    pub fn announce_drain(&self) {
        if !self.restart.is_announced.swap(true, Ordering::Relaxed) {
            self.record_own_event(atoll_wire::history::HistoryEventKind::Draining, "");
        }
    }

    /// Sends the clients and peers to other nodes and finishes the accepted requests. Returns false
    /// if `timeout` has passed first. Call [`Node::stop`] afterwards.
    pub async fn drain_requests(self: &Arc<Self>, timeout: Duration) -> bool {
        // The caller may lock the entire node whenever it is polled.
        let node = self.clone();
        let steps = Scope::Background.wrap(async move { node.drain_steps(timeout).await });
        tokio::spawn(steps).await.unwrap_or(false)
    }

    async fn drain_steps(&self, timeout: Duration) -> bool {
        let began_at = self.clock.now();
        let deadline = began_at + timeout;
        self.announce_drain();
        self.restart.refuses_requests.store(true, Ordering::SeqCst);
        self.membership.log.stop_campaigning();
        self.replica.watches.drain();
        self.replica.indexes.feed.notifications.wake_all();
        self.restart.connections.dismiss_clients();
        tracing::info!(requests = self.tasks.accepted(), "draining");

        // A slow request must not use up the time that the peers need.
        while self.tasks.accepted() > 0 && self.clock.now() < deadline - timeout / 4 {
            sleep(WORK_POLL_INTERVAL).await;
        }
        let handover_deadline = self.clock.now() + HANDOVER_TIMEOUT.min(timeout / 8);
        let _ = timeout_at(handover_deadline, self.membership.log.hand_over()).await;

        self.restart.connections.dismiss_all();
        let finished = async {
            self.restart.connections.closed().await;
            while self.tasks.accepted() > 0 {
                sleep(WORK_POLL_INTERVAL).await;
            }
        };
        let is_complete = timeout_at(deadline, finished).await.is_ok();
        match is_complete {
            true => tracing::info!(elapsed = ?self.clock.now() - began_at, "drained"),
            false => tracing::warn!(
                requests = self.tasks.accepted(),
                ?timeout,
                "drain timed out; requests in progress end with an unknown outcome"
            ),
        }
        is_complete
    }

    /// Registers a request that this node would coordinate, or refuses it during a drain. Returns
    /// `None` for other requests.
    pub(super) fn accept_unless_draining(
        &self,
        role: Role,
        request: &Request,
    ) -> Result<Option<AcceptedWork>, Failure> {
        // `Draining` tells a client that nothing was started. A peer must not pass that code on,
        // because it may have started the request itself.
        let code = match (role, request) {
            (Role::Node, _) if request.kind().rules().right == Some(Right::Write) => {
                ErrorCode::Stopping
            }
            (Role::Node, _) | (_, Request::Status(_)) => return Ok(None),
            (Role::Client | Role::Operator, _) => ErrorCode::Draining,
        };
        // Register first, so that the drain cannot miss a request that passes the check.
        let accepted = self.tasks.accept();
        if self.restart.refuses_requests.load(Ordering::SeqCst) {
            let detail = format!("{} is stopping; use another node", self.cluster.id);
            return Err(Failure::refused(code, detail));
        }
        Ok(Some(accepted))
    }

    /// Waits briefly for the first connection to each peer, so that a distant peer is not mistaken
    /// for one that is down.
    pub(super) async fn wait_for_first_dials(&self) {
        let is_connecting = |peer: &NodeId| self.cluster.failure_detector.is_connecting(*peer);
        while self.clock.now() < self.started + FIRST_DIAL_TIME
            && self.cluster.others().iter().any(is_connecting)
        {
            sleep(READY_POLL_INTERVAL).await;
        }
    }

    /// Waits until every reachable peer considers this node up. Until then, a peer leaves the node
    /// out of its quorums.
    pub(super) async fn wait_until_seen_by_peers(&self) {
        let (cluster, deadline) = (&self.cluster, self.clock.now() + SEEN_TIMEOUT);
        let seen_by = |peer: NodeId| async move {
            while !cluster.failure_detector.is_unreachable(peer) {
                let call = cluster.call(peer, StatusQuery {}, Policy::CONTROL.until(deadline));
                let Ok(status) = call.await else { return };
                if !status.peers.iter().any(|seen| seen.node == cluster.id.0 && !seen.up) {
                    return;
                }
                sleep(READY_POLL_INTERVAL * probe_schedule::slowdown(&cluster.view())).await;
            }
        };
        let _ = timeout_at(deadline, join_all(cluster.others().into_iter().map(seen_by))).await;
    }
}
