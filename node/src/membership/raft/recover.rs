//! Offline recovery from the permanent loss of the Raft quorum:
//! `atoll cluster recover --from HIGHEST`.
//!
//! The operator stops the surviving node with the highest epoch, and this module restarts the
//! log from its view with that node as the only voter. This has two risks, which the command's
//! confirmation prompt must state. First, a change committed only by the lost voters is discarded.
//! Second, if former voters return with their disks and form a majority of the old group, they
//! continue as that group alongside the new one, so they must be wiped first. The recovery is
//! recorded as a log entry ([`MembershipCommand::Recovered`]) and remains visible in
//! `ring history`.
//!
//! The new log starts with a higher term than any that the node has seen, at the index after its
//! last entry. Its vote and its unapplied entries are discarded. Other nodes may have longer logs,
//! so the recovery invalidates their voter IDs, and they rejoin with empty logs.

use atoll_raft::RaftMember;
use atoll_ring::{ClusterId, Epoch, MembershipCommand, MembershipEntry, NodeId, View};

use super::{host, identity};
use crate::storage::{RowWrite, StoreError, commit::CommitQueue, meta, rows};

/// The reason that recovery failed. Nothing was changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RecoverError {
    /// The data belongs to another cluster.
    #[error("the data directory belongs to cluster {found}, not {wanted}")]
    OtherCluster {
        /// The cluster that the data belongs to.
        found: ClusterId,
        /// The expected cluster.
        wanted: ClusterId,
    },
    /// There is no view.
    #[error("the data directory contains no view: the node has never run")]
    NoView,
    /// The node is not in its own view.
    #[error("{0} is no longer a member of the ring")]
    NotMember(NodeId),
    /// The storage failed.
    #[error(transparent)]
    Storage(#[from] StoreError),
}

/// A log that restarts from one view with a single voter.
pub struct SingleVoterLog {
    /// The view in which this node is the only voter.
    pub view: View,
    /// The entries that lead from the previous view to `view`.
    pub history: Vec<MembershipEntry>,
    /// The writes that store the log and the vote.
    pub writes: Vec<RowWrite>,
}

/// Builds a log that restarts from `view` with this node as its only voter.
pub fn single_voter_log(
    disk: &CommitQueue,
    view: &View,
    me: NodeId,
    at_ms: u64,
) -> Result<SingleVoterLog, RecoverError> {
    let member = RaftMember::in_view(view, me).ok_or(RecoverError::NotMember(me))?;
    let mut history = Vec::new();
    let mut next = view.clone();
    for command in
        [MembershipCommand::Recovered { by: me }, MembershipCommand::Voters { voters: vec![me] }]
    {
        let entry = MembershipEntry { epoch: Epoch(next.epoch().0 + 1), at_ms, command };
        next = next.apply(&entry).map_err(|_| RecoverError::NotMember(me))?;
        history.push(entry);
    }
    let mut writes =
        host::row_writes(host::read_log(disk)?.restart_with_single_voter(member, &next));
    writes.push(identity::write(member.voter_id()));
    Ok(SingleVoterLog { view: next, history, writes })
}

/// Restarts the log from this node's stored view, with this node as its only voter. The node must
/// be stopped; it becomes leader at its next start. Returns the epoch of the resulting view.
///
/// # Errors
/// See [`RecoverError`].
pub async fn recover(
    disk: &CommitQueue,
    cluster: ClusterId,
    me: NodeId,
    at_ms: u64,
) -> Result<Epoch, RecoverError> {
    let view: View = disk.read_meta(rows::VIEW, meta::open_value)?.ok_or(RecoverError::NoView)?;
    if view.cluster() != cluster {
        return Err(RecoverError::OtherCluster { found: view.cluster(), wanted: cluster });
    }
    let SingleVoterLog { view, history, mut writes } = single_voter_log(disk, &view, me, at_ms)?;
    writes.push(meta::write_value(rows::VIEW, &view));
    for entry in &history {
        writes.push(meta::write_value(rows::history_entry(entry.epoch), entry));
    }
    disk.write_durably(writes).await?;
    Ok(view.epoch())
}
