//! Leadership transfer before a stop, after Ongaro, "Consensus: Bridging Theory and Practice",
//! section 3.10. openraft 0.9 has no transfer, but can be told to start an election.
//!
//! A follower refuses votes while the lease of its leader lasts, and gives up that lease only when
//! it campaigns itself. openraft orders the candidates of one term by their ID, and a candidate
//! votes for a higher one. The leader therefore makes the voters campaign in ascending order until
//! one wins: each can get the votes of those before it. An extra election never affects safety.

use std::{sync::Arc, time::Duration};

use openraft::ServerState;

use super::{Metrics, RaftInstance, RaftMember, RaftVote, network};
use crate::membership::Membership;

/// The time for which a voter waits for the result of its election before the next one is asked.
const ELECTION_TIME: Duration = Duration::from_millis(200);

/// The timeout of the request, including that time.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(700);

/// Makes another voter the leader, if this node leads and the others are a majority.
pub(super) async fn hand_over(membership: &Arc<Membership>, running: &RaftInstance) {
    let metrics = running.raft.metrics().borrow().clone();
    let mut successors: Vec<RaftMember> =
        metrics.membership_config.voter_ids().map(RaftMember).collect();
    let voter_count = successors.len();
    let detector = &membership.cluster.failure_detector;
    successors.retain(|voter| *voter != running.me && detector.is_up(voter.node()));
    if metrics.state != ServerState::Leader || 2 * successors.len() <= voter_count {
        return;
    }
    successors.sort();
    for successor in successors {
        if network::timeout_now(membership, successor, metrics.vote, REQUEST_TIMEOUT).await {
            tracing::info!("handed over the leadership of the membership log");
            return;
        }
    }
}

/// Starts an election at the request of the leader with this vote. Returns true if the group then
/// has another leader.
pub(super) async fn campaign(running: &RaftInstance, leader: RaftVote) -> bool {
    let is_replaced = |metrics: &Metrics| metrics.vote.is_committed() && metrics.vote > leader;
    let mut metrics = running.raft.metrics();
    let has_successor = is_replaced(&metrics.borrow());
    if !has_successor && running.raft.trigger().elect().await.is_err() {
        return false;
    }
    let elected = async { metrics.wait_for(is_replaced).await.is_ok() };
    tokio::time::timeout(ELECTION_TIME, elected).await.unwrap_or(false)
}
