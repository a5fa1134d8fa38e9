//! Recovery of a voter after a start: its disk may have lost votes and acknowledged entries.
//!
//! Before it takes part, the voter queries the other voters for their vote and last log ID. It
//! adopts the highest vote, so it cannot vote twice in a term or follow a deposed leader. It
//! neither grants nor requests a vote for a log that ends before the highest log ID, so no
//! committed entry is lost.
//!
//! It waits for all other voters, which include any leader or candidate that still counts a lost
//! acknowledgement. With a proof that its disk was not rolled back, the reachable ones are enough
//! if they form a majority with it.

use atoll_raft::LogPosition;
use atoll_ring::{Epoch, NodeId};
use futures_util::future::join_all;
use itertools::Itertools;
use serde::{Deserialize, Serialize};

use super::regroup::{RegroupRequest, call_voter};
use crate::{catalog::completion::living, membership::Membership};

/// A voter's response to [`RegroupRequest::LogPosition`].
#[derive(Serialize, Deserialize)]
pub(super) struct PositionReport {
    /// The epoch of its view.
    pub(super) epoch: Epoch,
    pub(super) position: LogPosition,
}

/// Returns the highest vote and the highest log ID of the other voters.
///
/// # Errors
/// Fails if too few voters responded. The message names the missing ones.
pub(super) async fn highest_position(membership: &Membership) -> Result<LogPosition, String> {
    let cluster = &membership.cluster;
    let view = cluster.view();
    let others = living(&view, view.voters().iter().copied().filter(|voter| *voter != cluster.id));
    let position_of = |voter: NodeId| async move {
        // The reply to the start announcement may show that this node needs a new voter ID.
        if cluster.starts.is_acknowledged_by(voter) && !cluster.failure_detector.is_down(voter) {
            call_voter::<PositionReport>(cluster, voter, RegroupRequest::LogPosition)
                .await
                .map_err(|_| voter)
        } else {
            Err(voter)
        }
    };
    let mut highest = LogPosition::default();
    let mut missing = Vec::new();
    let mut is_outdated = false;
    for response in join_all(others.iter().copied().map(position_of)).await {
        match response {
            Ok(PositionReport { epoch, position }) => {
                is_outdated |= epoch > view.epoch();
                highest.vote = highest.vote.max(position.vote);
                highest.last_log_id = highest.last_log_id.max(position.last_log_id);
            }
            Err(voter) => missing.push(voter),
        }
    }
    let may_skip = membership.trust.may_rely_on_disk()
        && missing.iter().all(|voter| cluster.failure_detector.is_unreachable(*voter))
        && others.len() - missing.len() >= view.voters().len() / 2;
    if !missing.is_empty() && !may_skip {
        let missing = missing.iter().join(", ");
        return Err(format!("waiting for {missing} to verify this node's membership log"));
    }
    if is_outdated {
        return Err("this node's view is outdated, so the voters may have changed".into());
    }
    Ok(highest)
}
