//! The rebalancer, which runs on the leader of the membership log. It starts moves, finishes those
//! that are copied, retires members that no longer own anything, and maintains the voter set.
//!
//! It keeps no state between rounds: the next step follows from the view and the nodes' reports. A
//! new leader continues where the old one stopped. If two nodes both act as leader, they propose
//! the same commands and the log accepts only one.
//!
//! ```text
//!   wanted ──Begin──▶ joint ──(every joining owner reports: copied)──Finish──▶ new
//! ```
//!
//! A joining owner can copy only from an owner whose view contains the same move, so its report
//! also serves as the barrier (see `rebalance`). A partition whose leaving owner is down is skipped
//! until that owner returns or is declared dead.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use atoll_ring::{
    Epoch, MemberState, MembershipCommand, MoveLimits, NodeId, Partition, next_moves, voters,
};
use atoll_wire::{MovesQuery, MovesReport, Reply, Request};
use futures_util::future::join_all;
use itertools::Itertools;
use tokio::time::Instant;

use crate::{
    cluster::{Cluster, call::Policy},
    flow::Backoff,
    membership::MembershipProposeError,
    rebalance::{self, Rebalance, distance, job},
};

/// The interval between rounds: during moves, during moves under client load, and when idle. A
/// round creates up to two views, and every node must validate, store, sync and apply each one.
/// Many small views cost clients more than the copying does.
const ROUND_INTERVAL: Duration = Duration::from_millis(100);
const ROUND_INTERVAL_BUSY: Duration = Duration::from_secs(1);
const ROUND_INTERVAL_IDLE: Duration = Duration::from_millis(500);

/// Timeout for a node's move report.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum number of concurrent moves per node. More finish sooner, but every request to a moving
/// partition waits for one additional node.
const LIMITS: MoveLimits = MoveLimits { per_node: 32 };

/// The limits if members are distant, where a move takes many long round trips however small it is.
const LIMITS_DISTANT: MoveLimits = MoveLimits { per_node: 128 };

/// Maximum number of partitions per `Begin` or `Finish` command. This keeps a command well below 1
/// KB, so a node that is one epoch behind catches up with one small message.
const PARTITIONS_PER_COMMAND: usize = 64;

/// Time after which an unreachable voter is replaced.
const VOTER_REPLACEMENT_DELAY: Duration = Duration::from_secs(30);

/// The initial and maximum delay before retrying a failed voter change. Each attempt blocks the
/// rebalancer for up to ten seconds.
const VOTER_RETRY_DELAY: Duration = Duration::from_secs(5);
const VOTER_RETRY_DELAY_MAX: Duration = Duration::from_secs(120);

/// The backoff for changing to a particular voter set.
#[derive(Default)]
struct VoterChange {
    target: Vec<NodeId>,
    backoff: Backoff,
}

impl VoterChange {
    /// Returns true if this voter set may be tried now. A different set resets the backoff.
    fn may_try(&mut self, target: &[NodeId], now: Instant) -> bool {
        if self.target != target {
            *self = VoterChange { target: target.to_vec(), backoff: Backoff::default() };
        }
        self.backoff.is_due(now)
    }
}

/// Runs rebalancer rounds while this node is the leader. Never returns.
pub(crate) async fn leader_loop(rebalance: Arc<Rebalance>) {
    let cluster = &rebalance.cluster;
    let mut down_since = BTreeMap::new();
    let mut change = VoterChange::default();
    loop {
        let pause = match (cluster.view().has_moves(), rebalance.replica.pacer.is_busy()) {
            (true, true) => ROUND_INTERVAL_BUSY,
            (true, false) => ROUND_INTERVAL,
            (false, _) => ROUND_INTERVAL_IDLE,
        };
        tokio::time::sleep(pause).await;
        track_down_members(cluster, &mut down_since);
        if !rebalance.log.status().is_leader {
            continue;
        }
        for outcome in [finish(&rebalance).await, begin(&rebalance).await, retire(&rebalance).await]
        {
            match outcome {
                // The view changed concurrently; the next round sees it.
                Ok(()) | Err(MembershipProposeError::Rejected(_)) => {}
                Err(reason) => tracing::debug!(%reason, "cannot change the ring"),
            }
        }
        let now = cluster.clock.now();
        let is_eligible = |member| {
            down_since.get(&member).is_none_or(|since| now < *since + VOTER_REPLACEMENT_DELAY)
        };
        let target = voters(&cluster.view(), is_eligible);
        if target == cluster.view().voters() {
            change = VoterChange::default();
            rebalance.set_voter_change_blocker(String::new());
        } else if change.may_try(&target, now)
            && let Err(reason) = rebalance.log.set_voters(target.clone()).await
        {
            let now = cluster.clock.now();
            let pause = change.backoff.postpone(now, VOTER_RETRY_DELAY, VOTER_RETRY_DELAY_MAX);
            tracing::info!(%reason, ?pause, "cannot change the voters; will retry");
            let names = target.iter().join(", ");
            rebalance.set_voter_change_blocker(format!(
                "cannot change the voters to {names}: {reason}; retrying every {} s",
                pause.as_secs()
            ));
        }
    }
}

/// Updates the time since which each member has been unreachable.
fn track_down_members(cluster: &Cluster, down_since: &mut BTreeMap<NodeId, Instant>) {
    let now = cluster.clock.now();
    let down = cluster.others().into_iter().filter(|member| !is_up(cluster, *member));
    *down_since = down.map(|member| (member, *down_since.get(&member).unwrap_or(&now))).collect();
}

fn is_up(cluster: &Cluster, member: NodeId) -> bool {
    member == cluster.id || cluster.failure_detector.is_up(member)
}

async fn propose(
    rebalance: &Rebalance,
    command: MembershipCommand,
) -> Result<(), MembershipProposeError> {
    rebalance.log.propose(command).await?;
    // Best effort: peers that miss this learn the epoch from the next message.
    rebalance.cluster.failure_detector.request_pings();
    Ok(())
}

/// Starts the moves that are ready.
async fn begin(rebalance: &Rebalance) -> Result<(), MembershipProposeError> {
    let is_distant = distance::has_distant_members(&rebalance.cluster);
    let limits = if is_distant { LIMITS_DISTANT } else { LIMITS };
    let (partitions, skipped) =
        next_moves(&rebalance.cluster.view(), limits, |member| is_up(&rebalance.cluster, member));
    if let Some((partition, missing)) = skipped.first() {
        tracing::debug!(%partition, %missing, count = skipped.len(), "moves are waiting for a node");
    }
    for partitions in partitions.chunks(PARTITIONS_PER_COMMAND) {
        propose(rebalance, MembershipCommand::Begin { partitions: partitions.to_vec() }).await?;
    }
    Ok(())
}

/// Finishes the moves that all joining owners report as copied.
async fn finish(rebalance: &Rebalance) -> Result<(), MembershipProposeError> {
    let view = rebalance.cluster.view();
    if view.moves().is_empty() {
        return Ok(());
    }
    let mut done = Vec::new();
    // The sessions that each joining node must report as copied.
    let mut waiting: BTreeMap<NodeId, BTreeSet<_>> = BTreeMap::new();
    for &partition in view.moves().keys() {
        let session = (partition, view.last_changed(partition));
        done.push(session);
        for (_, node) in job::required_copies(&view, partition) {
            waiting.entry(node).or_default().insert(session);
        }
    }
    let reports = join_all(waiting.keys().map(|node| fetch_report(rebalance, *node))).await;
    for (mut pending, report) in waiting.into_values().zip(reports) {
        for progress in report.as_ref().and_then(MovesReport::decode_moves).unwrap_or_default() {
            if progress.done && progress.is_joining {
                pending.remove(&(Partition(progress.partition), Epoch(progress.session)));
            }
        }
        done.retain(|session| !pending.contains(session));
    }
    super::pinned::retain_safe_moves(rebalance, &view, &mut done).await;
    for done in done.chunks(PARTITIONS_PER_COMMAND) {
        propose(rebalance, MembershipCommand::Finish { partitions: done.to_vec() }).await?;
    }
    Ok(())
}

/// Retires members that no longer own anything. A member that leaves gracefully must first hand off
/// its hints and orphaned rows.
async fn retire(rebalance: &Rebalance) -> Result<(), MembershipProposeError> {
    let view = rebalance.cluster.view();
    for member in view.members() {
        let is_dead = match member.state {
            MemberState::Active | MemberState::Joining => continue,
            MemberState::Leaving => false,
            MemberState::Dead => true,
        };
        let is_owner =
            view.partitions().all().any(|partition| view.owners(partition).contains(member.id));
        if is_owner || !view.scheduled_moves().is_empty() || view.voters().contains(&member.id) {
            continue; // A voter must first be replaced by the voter selection.
        }
        let is_empty = is_dead
            || fetch_report(rebalance, member.id)
                .await
                .is_some_and(|report| report.orphans == 0 && report.hints == 0);
        if is_empty {
            propose(rebalance, MembershipCommand::Retire { node: member.id }).await?;
        }
    }
    Ok(())
}

/// Returns a member's move report, provided that its view is at least as new as this node's was
/// when the request was sent. A member with an older view does not know that it is leaving and may
/// still accept data after reporting none.
async fn fetch_report(rebalance: &Rebalance, member: NodeId) -> Option<MovesReport> {
    if member == rebalance.cluster.id {
        return Some(rebalance::report(rebalance));
    }
    let newest = rebalance.cluster.view().epoch();
    let query = Request::Moves(MovesQuery {});
    let terms = Policy::CONTROL.within(RESPONSE_TIMEOUT);
    match rebalance.cluster.call_with_epoch(member, query, terms).await {
        Ok((epoch, Reply::Moves(report))) if epoch >= newest => Some(report),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_voter_change_backs_off_until_the_voter_set_changes() {
        let (mut change, start) = (VoterChange::default(), Instant::now());
        let (first_voters, other_voters) = ([1, 2, 3].map(NodeId), [1, 2, 4].map(NodeId));
        assert!(change.may_try(&first_voters, start));
        change.backoff.postpone(start, VOTER_RETRY_DELAY, VOTER_RETRY_DELAY_MAX);
        assert!(!change.may_try(&first_voters, start + VOTER_RETRY_DELAY / 2));
        assert!(change.may_try(&first_voters, start + VOTER_RETRY_DELAY));
        assert!(change.may_try(&other_voters, start));
    }
}
