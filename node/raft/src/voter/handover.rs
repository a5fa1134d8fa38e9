//! Leadership transfer before a stop, after Ongaro, "Consensus: Bridging Theory and Practice",
//! section 3.10.
//!
//! The leader names a successor. That voter waits until it has the whole log and then starts an
//! election, in which the others disregard the leader's lease.

use std::{cmp::Reverse, time::Duration};

use openraft::{RaftMetrics, ServerState, raft::TransferLeaderRequest};

use super::{Candidacy, Voter};
use crate::{BoxFuture, Group, LogId, RaftMember, Vote, messages::TransferRequest};

/// The time for which the leader waits for a successor before it names the next one. A transfer
/// takes two round trips and two syncs.
const TRANSFER_TIME: Duration = Duration::from_millis(700);

/// The time for which a voter waits for the result of the election that `TimeoutNow` has started.
const ELECTION_TIME: Duration = Duration::from_millis(200);

/// The outcome of [`Voter::hand_over`].
#[derive(Clone, Copy, Debug)]
pub enum Handover {
    /// This voter was not the leader.
    NotLeader,
    /// The group has another leader.
    Done,
    /// The group will have to elect a leader after a timeout, for this reason.
    Failed(&'static str),
}

impl Voter {
    /// Makes one of the `reachable` voters the leader, if this voter leads and they are a majority
    /// without it.
    pub fn hand_over(&self, mut reachable: Vec<RaftMember>) -> BoxFuture<Handover> {
        let voter = self.clone();
        Box::pin(async move {
            let metrics = voter.metrics();
            reachable.retain(|member| *member != voter.me);
            if metrics.state != ServerState::Leader {
                return Handover::NotLeader;
            }
            if 2 * reachable.len() <= metrics.membership_config.voter_ids().count() {
                return Handover::Failed("the other reachable voters are not a majority");
            }
            if !voter.host.members_support_transfers() {
                return Handover::Failed("a member has not been upgraded yet");
            }
            let progress = metrics.replication.unwrap_or_default();
            reachable.sort_by_key(|member| Reverse(progress.get(&member.0).copied().flatten()));
            for successor in reachable {
                if voter.raft.trigger().transfer_leader(successor.0).await.is_err() {
                    return Handover::NotLeader; // Raft has stopped.
                }
                if voter.wait_for_successor(metrics.vote.into(), TRANSFER_TIME).await {
                    return Handover::Done;
                }
            }
            Handover::Failed("no voter has won the election in time")
        })
    }

    pub(super) async fn handle_transfer(&self, transfer: TransferRequest) -> Result<(), String> {
        // openraft makes the successor campaign even if its elections are disabled.
        if transfer.successor == self.me && self.has_withdrawn() {
            return Err(format!("{} is stopping and cannot become the leader", self.me.node()));
        }
        let last_log_id = transfer.last_log_id.map(LogId::into);
        let rpc =
            TransferLeaderRequest::new(transfer.vote.into(), transfer.successor.0, last_log_id);
        self.raft
            .handle_transfer_leader(rpc)
            .await
            .map_err(|error| error.to_string())?
            .map_err(|refusal| refusal.to_string())
    }

    /// Takes over from a leader of Atoll 0.2.0 during a rolling upgrade. That leader asks one voter
    /// after another to campaign, until one returns true because the group has another leader.
    pub(super) async fn handle_timeout_now(&self, leader: Vote) -> Result<bool, String> {
        if self.has_withdrawn() {
            return Ok(false);
        }
        if !has_successor(&self.metrics(), leader) {
            let with_pre_vote = false;
            self.raft.trigger().elect(with_pre_vote).await.map_err(|error| error.to_string())?;
        }
        Ok(self.wait_for_successor(leader, ELECTION_TIME).await)
    }

    fn has_withdrawn(&self) -> bool {
        *self.candidacy.lock() == Candidacy::Withdrawn
    }

    /// Returns true if this voter learns of a later leader within `limit`.
    async fn wait_for_successor(&self, leader: Vote, limit: Duration) -> bool {
        self.raft
            .wait(Some(limit))
            .metrics(|metrics| has_successor(metrics, leader), "a new leader")
            .await
            .is_ok()
    }
}

fn has_successor(metrics: &RaftMetrics<Group>, leader: Vote) -> bool {
    let vote = Vote::from(metrics.vote);
    vote.is_committed && vote > leader
}
