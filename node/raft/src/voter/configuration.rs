//! Changes of the group's voters.
//!
//! A new voter is added as a learner, catches up, and is then promoted. If a majority of the old
//! voters and one of the new voters could be disjoint, the change passes through Raft's joint
//! configuration, which requires both.

use std::{collections::BTreeSet, time::Duration};

use atoll_ring::NodeId;
use openraft::{ChangeMembers, EmptyNode, RaftMetrics, ServerState};
use tokio::time::Instant;

use super::{COMMIT_TIMEOUT, Voter, commit};
use crate::{BoxFuture, Group, RaftMember};

/// Timeout for the new voters to catch up.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum number of entries by which a learner may lag when it is promoted.
const LAG_ENTRIES_MAX: u64 = 8;

/// The reason that a change of the voters failed.
#[derive(Debug)]
pub enum ChangeError {
    /// This new voter has not caught up with the log. The voters are unchanged.
    Lagging(NodeId),
    /// The change may or may not have been committed.
    Unknown(String),
}

impl Voter {
    /// Replaces the voters of the group. Only the leader can do this.
    pub fn change_voters(
        &self,
        voters: &BTreeSet<RaftMember>,
    ) -> BoxFuture<Result<(), ChangeError>> {
        let voter = self.clone();
        let voters: BTreeSet<u64> = voters.iter().map(|member| member.0).collect();
        Box::pin(async move {
            voter.prepare_new_voters(&voters).await?;
            let change = voter.raft.change_membership(voters, false);
            commit(2 * COMMIT_TIMEOUT, change).await.map(drop).map_err(ChangeError::Unknown)
        })
    }

    /// Adds those of `voters` that do not vote yet as learners, and waits until they have caught
    /// up. Removes them again if one does not.
    async fn prepare_new_voters(&self, voters: &BTreeSet<u64>) -> Result<(), ChangeError> {
        let present = self.metrics().membership_config;
        let new = voters - &present.voter_ids().collect();
        for member in new.iter().filter(|member| present.get_node(member).is_none()) {
            let addition = self.raft.add_learner(*member, EmptyNode {}, false);
            commit(COMMIT_TIMEOUT, addition).await.map_err(ChangeError::Unknown)?;
        }
        let until = Instant::now() + CATCH_UP_TIMEOUT;
        for member in new.iter().copied().map(RaftMember) {
            if !self.wait_for_catch_up(member, until).await {
                let removal = self.raft.change_membership(ChangeMembers::RemoveNodes(new), true);
                commit(COMMIT_TIMEOUT, removal).await.map_err(ChangeError::Unknown)?;
                return Err(ChangeError::Lagging(member.node()));
            }
        }
        Ok(())
    }

    /// Waits until a member has nearly the entire log. Returns false on timeout or loss of
    /// leadership.
    async fn wait_for_catch_up(&self, member: RaftMember, until: Instant) -> bool {
        let has_caught_up = |metrics: &RaftMetrics<Group>| {
            let matched = metrics.replication.as_ref().and_then(|all| *all.get(&member.0)?);
            let is_near = |(matched, last): (u64, u64)| matched + LAG_ENTRIES_MAX >= last;
            member == self.me
                || matched.map(|id| id.index).zip(metrics.last_log_index).is_some_and(is_near)
        };
        let is_decided = |metrics: &RaftMetrics<Group>| {
            has_caught_up(metrics) || metrics.state != ServerState::Leader
        };
        self.raft
            .wait(Some(until - Instant::now()))
            .metrics(is_decided, "a new voter")
            .await
            .is_ok_and(|metrics| has_caught_up(&metrics))
    }
}
