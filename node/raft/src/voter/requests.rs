//! The handling of the messages of other voters.

use atoll_ring::NodeId;
use bytes::Bytes;
use openraft::{
    Snapshot, SnapshotMeta,
    raft::{self, AppendError},
};
use serde::Serialize;

use super::Voter;
use crate::{
    BoxFuture, Group, LogId, Message, Vote,
    encoding::Entry,
    messages::{
        AppendRequest, AppendResponse, Request, SnapshotRequest, VoteRequest, VoteResponse,
    },
};

/// The three kinds of vote request.
enum Election {
    PreVote,
    Ordinary,
    /// The candidate is the successor that the leader with this vote has chosen.
    Transfer(Vote),
}

impl Voter {
    /// Handles a message and returns the encoded response. The caller must have checked that `from`
    /// is a voter, and that the message is addressed to this member.
    pub fn handle(&self, from: NodeId, message: Message) -> BoxFuture<Result<Bytes, String>> {
        let voter = self.clone();
        Box::pin(async move {
            message.request.check(from, voter.metrics().current_term)?;
            match message.request {
                Request::Append(append) => encode(voter.handle_append(append).await),
                Request::Snapshot(snapshot) => encode(voter.handle_snapshot(snapshot).await),
                Request::PreVote(request) => {
                    encode(voter.handle_vote(request, Election::PreVote).await)
                }
                Request::Vote(request) => {
                    encode(voter.handle_vote(request, Election::Ordinary).await)
                }
                Request::SuccessorVote { request, leader } => {
                    encode(voter.handle_vote(request, Election::Transfer(leader)).await)
                }
                Request::Transfer(transfer) => encode(voter.handle_transfer(transfer).await),
                Request::TimeoutNow(leader) => encode(voter.handle_timeout_now(leader).await),
            }
        })
    }

    async fn handle_append(&self, append: AppendRequest) -> Result<AppendResponse, String> {
        let rpc = raft::AppendEntriesRequest::<Group> {
            vote: append.vote.into(),
            prev_log_id: append.previous.map(LogId::into),
            entries: append.entries.into_iter().map(Entry::into).collect(),
            leader_commit: append.committed.map(LogId::into),
        };
        let last = rpc.last_log_id();
        Ok(match self.raft.append_entries(rpc).await.map_err(|error| error.to_string())? {
            Ok(accepted) if accepted == last => AppendResponse::Accepted,
            Ok(accepted) => AppendResponse::AcceptedUpTo(accepted.map(LogId::from)),
            Err(AppendError::Conflict { .. }) => AppendResponse::Conflict,
            Err(AppendError::HigherVote(vote)) => AppendResponse::HigherVote(vote.into()),
        })
    }

    async fn handle_snapshot(&self, request: SnapshotRequest) -> Result<Vote, String> {
        let meta = SnapshotMeta {
            last_log_id: request.last_log_id.map(LogId::into),
            last_membership: request.configuration.into(),
        };
        let snapshot = Snapshot { meta, snapshot: request.view };
        Ok(self
            .raft
            .install_full_snapshot(request.vote.into(), snapshot)
            .await
            .map_err(|error| error.to_string())?
            .vote
            .into())
    }

    async fn handle_vote(
        &self,
        request: VoteRequest,
        election: Election,
    ) -> Result<VoteResponse, String> {
        if request.last_log_id < self.min_log_id {
            let vote = self.metrics().vote.into();
            return Ok(VoteResponse { vote, is_granted: false, last_log_id: self.min_log_id });
        }
        let mut rpc =
            raft::VoteRequest::new(request.vote.into(), request.last_log_id.map(LogId::into));
        let response = match election {
            Election::PreVote => self.raft.pre_vote(rpc).await,
            Election::Ordinary => self.raft.vote(rpc).await,
            Election::Transfer(leader) => {
                rpc.leadership_transfer_from = Some(leader.into());
                self.raft.vote(rpc).await
            }
        };
        let response = response.map_err(|error| error.to_string())?;
        Ok(VoteResponse {
            vote: response.vote.into(),
            is_granted: response.vote_granted,
            last_log_id: response.last_log_id.map(LogId::from),
        })
    }
}

fn encode(response: Result<impl Serialize, String>) -> Result<Bytes, String> {
    Ok(postcard::to_vec(&response?).expect("serializing to memory cannot fail").into())
}
