//! Changes the voter set, first in the Raft group and then in the view.
//!
//! A new voter is added as a learner, catches up, and is promoted through Raft's joint
//! configuration, which requires majorities of both sets. Only then does a log entry record the
//! voters in the view. The view therefore never lists a voter that the group lacks, and a member
//! that still votes cannot be retired.
//!
//! The leader completes any change that a previous leader left unfinished ([`reconcile`]): a joint
//! configuration, a voter with an outdated voter ID, or a view that does not list the current
//! voters.

use std::{collections::BTreeSet, time::Duration};

use atoll_ring::{MembershipCommand, NodeId, VOTERS_MAX};
use openraft::{ChangeMembers, EmptyNode, ServerState};
use tokio::time::Instant;

use super::{
    COMMIT_TIMEOUT, LogPayload, Metrics, RaftInstance, RaftMember, RaftShared, append,
    voter_reachability,
};
use crate::{
    cluster::Cluster,
    membership::{Membership, MembershipProposeError},
};

/// Timeout for a new voter to catch up.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum number of entries by which a learner may lag when it is promoted.
const LAG_ENTRIES_MAX: u64 = 8;

/// Replaces the set of voters.
pub(super) async fn set(
    shared: &RaftShared,
    membership: &Membership,
    mut voters: Vec<NodeId>,
) -> Result<(), MembershipProposeError> {
    voters.sort_unstable();
    voters.dedup();
    let view = membership.cluster.view();
    let members: BTreeSet<RaftMember> =
        voters.iter().filter_map(|voter| RaftMember::in_view(&view, *voter)).collect();
    if members.len() != voters.len() || voters.is_empty() || voters.len() > VOTERS_MAX {
        let reason = format!("{} requested, of which {} are members", voters.len(), members.len());
        return Err(atoll_ring::Rejected::BadVoters { reason }.into());
    }
    let Some(running) = shared.running() else { return Err(super::redirect_to_voter(membership)) };
    let _permit = shared.voter_change_lock.acquire().await.expect("the semaphore is never closed");
    shared.ensure_leadership(membership, &running).await?;
    change_voters(&membership.cluster, &running, &members).await?;
    // A leader that just removed itself cannot append; the next leader updates the view.
    if members.contains(&running.me) {
        publish_voters(&membership.cluster, &running).await
    } else {
        Ok(())
    }
}

/// On the leader, brings the Raft configuration and the view into agreement.
pub(super) async fn reconcile(
    shared: &RaftShared,
    membership: &Membership,
    running: &RaftInstance,
) {
    let metrics = running.raft.metrics().borrow().clone();
    if metrics.state != ServerState::Leader
        || !running.is_voter()
        || !voter_reachability(membership).is_majority()
    {
        return;
    }
    let Ok(_permit) = shared.voter_change_lock.try_acquire() else { return };
    let reconciliation = async {
        let view = membership.cluster.view();
        let (voters, is_joint) = voters_of(&metrics);
        let node_ids = |members: &BTreeSet<RaftMember>| -> Vec<NodeId> {
            let mut nodes: Vec<_> = members.iter().map(|member| member.node()).collect();
            nodes.sort_unstable();
            nodes.dedup();
            nodes
        };
        // The same nodes with their current voter IDs.
        let current: BTreeSet<RaftMember> = node_ids(&voters)
            .iter()
            .filter_map(|voter| RaftMember::in_view(&view, *voter))
            .collect();
        let can_change = current.iter().all(|member| {
            voters.contains(member) || membership.cluster.failure_detector.is_up(member.node())
        });
        if is_joint || (current != voters && !current.is_empty() && can_change) {
            shared.ensure_leadership(membership, running).await?;
            change_voters(&membership.cluster, running, if is_joint { &voters } else { &current })
                .await?;
        }
        if node_ids(&voters_of(&running.raft.metrics().borrow().clone()).0)
            != membership.cluster.view().voters()
        {
            shared.ensure_leadership(membership, running).await?;
            publish_voters(&membership.cluster, running).await?;
        }
        Ok::<(), MembershipProposeError>(())
    };
    if let Err(reason) = reconciliation.await {
        tracing::info!(%reason, "cannot reconcile the voter set yet");
    }
}

/// Returns the group's voters (the target set during a change) and whether the configuration is
/// joint.
fn voters_of(metrics: &Metrics) -> (BTreeSet<RaftMember>, bool) {
    let sets = metrics.membership_config.membership().get_joint_config();
    let last = sets.last().into_iter().flatten().map(|member| RaftMember(*member)).collect();
    (last, sets.len() > 1)
}

/// Records the group's voters in the view if they differ.
async fn publish_voters(
    cluster: &Cluster,
    running: &RaftInstance,
) -> Result<(), MembershipProposeError> {
    let (members, _) = voters_of(&running.raft.metrics().borrow().clone());
    let mut voters: Vec<NodeId> = members.iter().map(|member| member.node()).collect();
    voters.sort_unstable();
    voters.dedup();
    if cluster.view().voters() == voters {
        return Ok(());
    }
    let (at_ms, command) = (cluster.time.estimate_ms(), MembershipCommand::Voters { voters });
    append(&running.raft, LogPayload::Change { at_ms, command }).await??;
    Ok(())
}

/// Changes the Raft configuration to the given voters.
async fn change_voters(
    cluster: &Cluster,
    running: &RaftInstance,
    members: &BTreeSet<RaftMember>,
) -> Result<(), MembershipProposeError> {
    let raft = &running.raft;
    let present = raft.metrics().borrow().membership_config.membership().clone();
    let voting: BTreeSet<u64> = present.voter_ids().collect();
    let new: BTreeSet<u64> =
        members.iter().map(|member| member.0).filter(|member| !voting.contains(member)).collect();
    for member in new.iter().filter(|member| present.get_node(member).is_none()) {
        let added = raft.add_learner(*member, EmptyNode {}, false);
        commit_result(tokio::time::timeout(COMMIT_TIMEOUT, added).await)?;
    }
    let until = cluster.clock.now() + CATCH_UP_TIMEOUT;
    for member in new.iter().map(|member| RaftMember(*member)) {
        if !wait_for_catch_up(running, member, until).await {
            let change = ChangeMembers::RemoveNodes(new);
            let rollback = raft.change_membership(change, true);
            commit_result(tokio::time::timeout(COMMIT_TIMEOUT, rollback).await)?;
            let node = member.node();
            return Err(MembershipProposeError::Frozen(format!(
                "{node} has not caught up with the membership log yet"
            )));
        }
    }
    let voters: BTreeSet<u64> = members.iter().map(|member| member.0).collect();
    commit_result(
        tokio::time::timeout(2 * COMMIT_TIMEOUT, raft.change_membership(voters, false)).await,
    )?;
    Ok(())
}

/// Waits until a member has nearly the entire log. Returns false on timeout or loss of leadership.
async fn wait_for_catch_up(running: &RaftInstance, member: RaftMember, until: Instant) -> bool {
    if member == running.me {
        return true;
    }
    let mut metrics = running.raft.metrics();
    loop {
        let current = metrics.borrow_and_update().clone();
        let matched = current.replication.as_ref().and_then(|all| all.get(&member.0).copied());
        if let (Some(Some(matched)), Some(last)) = (matched, current.last_log_index)
            && matched.index + LAG_ENTRIES_MAX >= last
        {
            return true;
        }
        if current.state != ServerState::Leader
            || !matches!(tokio::time::timeout_at(until, metrics.changed()).await, Ok(Ok(())))
        {
            return false;
        }
    }
}

fn commit_result<T, E: ToString, L>(
    outcome: Result<Result<T, E>, L>,
) -> Result<T, MembershipProposeError> {
    match outcome {
        Ok(Ok(done)) => Ok(done),
        Ok(Err(error)) => Err(MembershipProposeError::Unknown(error.to_string())),
        Err(_) => Err(MembershipProposeError::Unknown(
            "a majority did not commit the change in time".into(),
        )),
    }
}
