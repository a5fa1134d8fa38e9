//! Automatic recovery when all voters are up but most have lost their votes, e.g. after a restore
//! from backups.
//!
//! A voter that has lost its vote needs a new voter ID (`identity`), but the log that assigns IDs
//! needs a majority. If too few voters still have votes, none can be assigned. When **every** voter
//! is reachable, no vote can exist elsewhere, so the group can be re-formed without an operator:
//!
//! 1. The voter with the newest view (lowest node ID on a tie) queries the status of all others.
//! 2. If fewer than a majority have votes, it makes them discard their votes and voter IDs.
//! 3. Once all have done so, no earlier group can commit anything. The log restarts with that voter
//!    alone, as after `atoll cluster recover`. The others obtain new IDs through it and become
//!    voters.
//!
//! ```text
//!   version u8 = 2 | postcard(request)          response: postcard
//! ```

use std::{sync::Arc, time::Duration};

use atoll_ring::{Epoch, NodeId};
use atoll_wire::{RaftRequest, to_postcard};
use bytes::Bytes;
use futures_util::future::join_all;
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use super::{RaftShared, identity, recover, rejoin::PositionReport};
use crate::{
    cluster::{
        Cluster,
        call::{CallFailure, Policy},
    },
    membership::Membership,
};

/// The first byte of these messages.
pub(super) const VERSION: u8 = 2;

/// Time without a leader after which a voter considers regrouping. It allows for one failed
/// election.
pub(super) const LEADERLESS_TIMEOUT: Duration = Duration::from_secs(10);

/// Timeout for a voter's response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// A request between voters that does not depend on a running Raft group.
#[derive(Serialize, Deserialize)]
pub(super) enum RegroupRequest {
    /// Requests the voter's epoch and whether it has a vote.
    Status,
    /// Requests that the voter discard its vote. Contains the sender's epoch.
    DiscardVote(Epoch),
    /// Requests the stored vote and last log ID. See [`super::rejoin`].
    LogPosition,
}

/// A voter's response to [`RegroupRequest::Status`].
#[derive(Serialize, Deserialize)]
struct VoterStatus {
    has_vote: bool,
    epoch: Epoch,
}

/// Re-forms the group if too few voters have votes. Every voter calls this after
/// [`LEADERLESS_TIMEOUT`] without a leader.
pub(super) async fn regroup_if_needed(
    shared: &RaftShared,
    membership: &Arc<Membership>,
) -> Result<(), String> {
    let cluster = &membership.cluster;
    let me = cluster.id;
    let view = cluster.view();
    let others: Vec<NodeId> = view.voters().iter().copied().filter(|voter| *voter != me).collect();
    let all_up = others.iter().all(|voter| cluster.failure_detector.is_up(*voter));
    if others.len() == view.voters().len() || others.is_empty() || !all_up {
        return Ok(());
    }
    let calls = others
        .iter()
        .map(|voter| call_voter::<VoterStatus>(cluster, *voter, RegroupRequest::Status));
    let responses: Vec<VoterStatus> =
        join_all(calls).await.into_iter().collect::<Result<_, _>>()?;
    let votes = responses.iter().filter(|status| status.has_vote).count()
        + usize::from(membership.raft_member()?.is_some());
    let is_best = others
        .iter()
        .zip(&responses)
        .all(|(voter, status)| is_better((view.epoch(), me), (status.epoch, *voter)));
    if votes > view.voters().len() / 2 || !is_best {
        return Ok(());
    }
    tracing::warn!(
        votes,
        voters = view.voters().len(),
        "too few voters have a vote; re-forming the Raft group"
    );
    let calls = others
        .iter()
        .map(|voter| call_voter::<()>(cluster, *voter, RegroupRequest::DiscardVote(view.epoch())));
    join_all(calls).await.into_iter().collect::<Result<(), _>>()?;
    discard_vote(shared, membership).await?;
    let new_log =
        recover::single_voter_log(&membership.disk, &view, me, cluster.time.estimate_ms())
            .map_err(|error| error.to_string())?;
    Ok(membership.adopt(new_log.view, new_log.history, new_log.writes).await?)
}

/// Handles a request from another voter.
pub(super) async fn handle_message(
    shared: &RaftShared,
    membership: &Membership,
    from: NodeId,
    message: &[u8],
) -> Result<Bytes, String> {
    let cluster = &membership.cluster;
    let request = postcard::from_bytes(message).map_err(|_| "malformed Raft message")?;
    // A member that is about to become a voter must be able to verify its log first.
    let view = cluster.view();
    if !matches!(request, RegroupRequest::LogPosition) && !shared.is_voter(&view, from) {
        return Err(format!("{from} is not a voter of the membership log"));
    }
    let response = match request {
        RegroupRequest::LogPosition => {
            let stored = membership.read_log().await?;
            let member = membership.raft_member()?;
            let position = member.map_or_default(|member| stored.position(member));
            to_postcard(&PositionReport { epoch: view.epoch(), position })
        }
        RegroupRequest::Status => to_postcard(&VoterStatus {
            has_vote: membership.raft_member()?.is_some(),
            epoch: cluster.view().epoch(),
        }),
        RegroupRequest::DiscardVote(epoch) => {
            if !view.voters().contains(&from)
                || !is_better((epoch, from), (view.epoch(), cluster.id))
            {
                return Err(format!(
                    "{} has a newer view or takes precedence for re-forming the Raft group",
                    cluster.id
                ));
            }
            if shared.status(membership).is_leader {
                return Err("the Raft group still has a leader".into());
            }
            discard_vote(shared, membership).await?;
            to_postcard(&())
        }
    };
    Ok(response.into())
}

/// Returns true if the first voter takes precedence: the newest view wins, then the lowest node ID.
fn is_better((epoch, node): (Epoch, NodeId), (other_epoch, other): (Epoch, NodeId)) -> bool {
    epoch > other_epoch || (epoch == other_epoch && node < other)
}

/// Stops Raft and deletes the stored voter ID, so that this node never votes under it again.
async fn discard_vote(shared: &RaftShared, membership: &Membership) -> Result<(), String> {
    shared.stop().await;
    Ok(membership.disk.write_durably(vec![identity::discard()]).await?)
}

pub(super) async fn call_voter<T: DeserializeOwned>(
    cluster: &Arc<Cluster>,
    voter: NodeId,
    request: RegroupRequest,
) -> Result<T, String> {
    let message = [&[VERSION][..], &to_postcard(&request)].concat().into();
    let terms = Policy::CONTROL.within(RESPONSE_TIMEOUT);
    match cluster.call(voter, RaftRequest { message }, terms).await {
        Ok(response) => postcard::from_bytes(&response.message)
            .map_err(|_| "malformed Raft response".to_owned()),
        Err(CallFailure::Refused(failure)) => Err(format!("{voter}: {}", failure.detail)),
        Err(CallFailure::TimedOut) => Err(format!("{voter} did not respond in time")),
        Err(error) => Err(format!("{voter}: {error}")),
    }
}
