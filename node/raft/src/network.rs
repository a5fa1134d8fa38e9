//! The calls that openraft makes to other voters, translated to [`crate::messages`].

use std::{sync::Arc, time::Duration};

use openraft::{
    EmptyNode, OptionalSend, RaftNetworkFactory,
    errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable},
    network::{RPCOption, v2::RaftNetworkV2},
    raft::{self, AppendError, AppendResult},
    type_config::alias::{SnapshotOf, VoteOf},
};
use serde::de::DeserializeOwned;

use crate::{
    CallError, Group, Host, RaftMember,
    encoding::{Entry, LogId, Vote},
    messages::{
        AppendRequest, AppendResponse, Message, Request, SnapshotRequest, TransferRequest,
        VoteRequest, VoteResponse, check_term,
    },
};

/// The timeout of entries and heartbeats, which is as long as that of a ping. openraft suggests its
/// heartbeat interval, with which no entry would commit over a link with a longer round trip.
const APPEND_TIMEOUT: Duration = Duration::from_secs(2);

/// The factory of the clients for the other members of the group.
#[derive(Clone)]
pub(crate) struct Network {
    pub(crate) host: Arc<dyn Host>,
    /// No vote is requested for a log that ends before this.
    pub(crate) min_log_id: Option<LogId>,
}

impl RaftNetworkFactory<Group> for Network {
    type Network = Peer;

    async fn new_client(&mut self, target: u64, _: &EmptyNode) -> Peer {
        Peer { network: self.clone(), to: RaftMember(target) }
    }
}

/// The client for one member.
pub(crate) struct Peer {
    network: Network,
    to: RaftMember,
}

impl Peer {
    async fn call<T: DeserializeOwned>(
        &self,
        request: Request,
        option: RPCOption,
    ) -> Result<T, CallError> {
        let message = Message { to: self.to, request }.encode();
        let response = self.network.host.call(self.to.node(), message, option.hard_ttl()).await?;
        postcard::from_bytes(&response).map_err(|_| malformed_response())
    }

    /// Sends a vote request in the form that `wrap` gives it.
    async fn request_vote(
        &self,
        rpc: &raft::VoteRequest<Group>,
        option: RPCOption,
        wrap: impl FnOnce(VoteRequest) -> Request,
    ) -> Result<raft::VoteResponse<Group>, CallError> {
        let vote = Vote::from(rpc.vote);
        let last_log_id = rpc.last_log_id.map(LogId::from);
        if last_log_id < self.network.min_log_id {
            return Err(CallError::Unreachable(
                "this node's log may lack committed entries".into(),
            ));
        }
        let response: VoteResponse =
            self.call(wrap(VoteRequest { vote, last_log_id }), option).await?;
        check_term(response.vote, vote.leader.term).map_err(CallError::Unreachable)?;
        Ok(raft::VoteResponse {
            vote: response.vote.into(),
            vote_granted: response.is_granted,
            last_log_id: response.last_log_id.map(LogId::into),
        })
    }
}

impl RaftNetworkV2<Group> for Peer {
    type SnapshotData = Vec<u8>;

    async fn append_entries(
        &mut self,
        rpc: raft::AppendEntriesRequest<Group>,
        _: RPCOption,
    ) -> Result<AppendResult<Group>, RPCError<Group>> {
        let vote = Vote::from(rpc.vote);
        let previous = rpc.prev_log_id;
        let last = rpc.last_log_id();
        let request = AppendRequest {
            vote,
            previous: previous.map(LogId::from),
            entries: rpc.entries.into_iter().map(Entry::from).collect(),
            committed: rpc.leader_commit.map(LogId::from),
        };
        Ok(match self.call(Request::Append(request), RPCOption::new(APPEND_TIMEOUT)).await? {
            AppendResponse::Accepted => Ok(last),
            AppendResponse::AcceptedUpTo(accepted) => {
                let accepted = accepted.map(LogId::into);
                if !(previous..=last).contains(&accepted) {
                    return Err(malformed_response().into());
                }
                Ok(accepted)
            }
            AppendResponse::Conflict => {
                let log_id = previous.ok_or_else(malformed_response)?;
                Err(AppendError::Conflict { log_id, hint: None })
            }
            AppendResponse::HigherVote(higher) => {
                check_term(higher, vote.leader.term).map_err(CallError::Unreachable)?;
                Err(AppendError::HigherVote(higher.into()))
            }
        })
    }

    async fn vote(
        &mut self,
        rpc: raft::VoteRequest<Group>,
        option: RPCOption,
    ) -> Result<raft::VoteResponse<Group>, RPCError<Group>> {
        let supports_transfers = self.network.host.members_support_transfers();
        let wrap = |request| match rpc.leadership_transfer_from {
            Some(leader) if supports_transfers => {
                Request::SuccessorVote { request, leader: leader.into() }
            }
            Some(_) | None => Request::Vote(request),
        };
        Ok(self.request_vote(&rpc, option, wrap).await?)
    }

    /// While a member is too old, every pre-vote counts as granted, and the election follows.
    async fn pre_vote(
        &mut self,
        rpc: raft::VoteRequest<Group>,
        option: RPCOption,
    ) -> Result<raft::VoteResponse<Group>, RPCError<Group>> {
        if !self.network.host.members_support_transfers() {
            return Ok(raft::VoteResponse::new(rpc.vote, None, true));
        }
        Ok(self.request_vote(&rpc, option, Request::PreVote).await?)
    }

    /// openraft only logs the outcome, so a successor's refusal is an error like any other.
    async fn transfer_leader(
        &mut self,
        rpc: raft::TransferLeaderRequest<Group>,
        option: RPCOption,
    ) -> Result<raft::TransferLeaderResponse<Group>, RPCError<Group>> {
        if !self.network.host.members_support_transfers() {
            let reason = "a member does not support leadership transfers";
            return Err(CallError::Unreachable(reason.into()).into());
        }
        let request = TransferRequest {
            vote: Vote::from(*rpc.from_leader()),
            successor: RaftMember(*rpc.to_node_id()),
            last_log_id: rpc.last_log_id().copied().map(LogId::from),
        };
        self.call::<()>(Request::Transfer(request), option).await?;
        Ok(Ok(()))
    }

    async fn full_snapshot(
        &mut self,
        vote: VoteOf<Group>,
        snapshot: SnapshotOf<Group, Vec<u8>>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        option: RPCOption,
    ) -> Result<raft::SnapshotResponse<Group>, StreamingError<Group>> {
        let vote = Vote::from(vote);
        let request = SnapshotRequest {
            vote,
            last_log_id: snapshot.meta.last_log_id.map(LogId::from),
            configuration: (&snapshot.meta.last_membership).into(),
            reserved: String::new(),
            view: snapshot.snapshot,
        };
        let installed = async {
            let peer_vote: Vote = self.call(Request::Snapshot(request), option).await?;
            check_term(peer_vote, vote.leader.term).map_err(CallError::Unreachable)?;
            Ok::<_, CallError>(raft::SnapshotResponse::new(peer_vote.into()))
        };
        tokio::select! { biased;
            closed = cancel => Err(StreamingError::Closed(closed)),
            response = installed => {
                response.map_err(|error| StreamingError::Unreachable(Unreachable::new(&error)))
            }
        }
    }
}

fn malformed_response() -> CallError {
    CallError::Unreachable("malformed Raft response".into())
}

impl From<CallError> for RPCError<Group> {
    fn from(error: CallError) -> Self {
        match &error {
            CallError::Unreachable(_) => RPCError::Unreachable(Unreachable::new(&error)),
            CallError::Busy(_) => RPCError::Network(NetworkError::new(&error)),
        }
    }
}
