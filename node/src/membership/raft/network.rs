//! The Raft transport. Each RPC is one request and one reply on the control channel.
//!
//! ```text
//!   version u8 = 1 | to u64 | postcard(request)          response: postcard
//! ```
//!
//! A message identifies its recipient by node and voter ID. A node that has lost data is a
//! different group member and rejects messages addressed to its old ID.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use atoll_ring::{NodeId, View};
use atoll_transport::CallError;
use atoll_wire::RaftRequest as Message;
use bytes::{BufMut as _, Bytes, BytesMut};
use openraft::{
    EmptyNode, OptionalSend, RaftNetwork, RaftNetworkFactory, Snapshot, SnapshotMeta,
    error::{
        Fatal, NetworkError, RPCError, RaftError, ReplicationClosed, StreamingError, Unreachable,
    },
    network::RPCOption,
    raft::{
        AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, VoteRequest, VoteResponse,
    },
};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use super::{Group, LogId, RaftMember, RaftVote};
use crate::{
    cluster::call::{CallFailure, Policy},
    membership::Membership,
};

const VERSION: u8 = 1;

/// Maximum number of terms by which a peer may be ahead. An isolated voter starts an election every
/// few seconds and never gets this far. A term near the maximum would leave none for later
/// elections.
const TERMS_AHEAD_MAX: u64 = 1 << 32;

/// Maximum log index: enough for one entry per millisecond for 8,900 years.
const INDEX_MAX: u64 = 1 << 48;

/// A Raft RPC request.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum RaftRpc {
    /// Appends entries. An empty request is a heartbeat.
    Append(AppendEntriesRequest<Group>),
    /// Requests a vote.
    Vote(VoteRequest<u64>),
    /// Installs a view as a snapshot, replacing the entries that produced it.
    Snapshot(RaftVote, SnapshotMeta<u64, EmptyNode>, Vec<u8>),
    /// Asks the voter to start an election at once. The response is true if it has a new leader.
    TimeoutNow(RaftVote),
}

impl RaftRpc {
    /// Rejects requests that no correct voter could send. openraft trusts all messages and aborts
    /// the process if a term or index overflows.
    pub(super) fn check(&self, from: NodeId, local_term: u64) -> Result<(), String> {
        let (vote, mut log_ids): (RaftVote, Vec<LogId>) = match self {
            RaftRpc::Append(rpc) => {
                let entries = rpc.entries.iter().map(|entry| entry.log_id);
                (rpc.vote, entries.chain(rpc.prev_log_id).chain(rpc.leader_commit).collect())
            }
            RaftRpc::Vote(rpc) => (rpc.vote, Vec::from_iter(rpc.last_log_id)),
            RaftRpc::TimeoutNow(vote) => (*vote, Vec::new()),
            RaftRpc::Snapshot(vote, meta, view) => {
                View::decode(view).map_err(|error| error.to_string())?;
                (*vote, Vec::from_iter(meta.last_log_id))
            }
        };
        if RaftMember(vote.leader_id.node_id).node() != from {
            return Err(format!("{from} sent a Raft message on behalf of another node"));
        }
        log_ids.retain(|log_id| {
            log_id.index > INDEX_MAX || log_id.leader_id.term > vote.leader_id.term
        });
        match log_ids.first() {
            Some(log_id) => Err(format!("{from} sent the invalid log ID {log_id}")),
            None => check_term(&vote, local_term),
        }
    }
}

/// Rejects a term that is implausibly far ahead.
fn check_term(vote: &RaftVote, local_term: u64) -> Result<(), String> {
    match vote.leader_id.term.saturating_sub(local_term) {
        ahead if ahead > TERMS_AHEAD_MAX => {
            Err(format!("invalid Raft term {}: too far ahead", vote.leader_id.term))
        }
        _ => Ok(()),
    }
}

/// Splits a message into its recipient and its body.
pub(super) fn split_recipient(message: &[u8]) -> Result<(RaftMember, &[u8]), String> {
    let (version, rest) = message.split_first().ok_or("empty Raft message")?;
    if *version != VERSION {
        return Err(format!(
            "unsupported Raft message version {version}; this node supports version {VERSION}"
        ));
    }
    let (to, rest) = rest.split_first_chunk().ok_or("truncated Raft message")?;
    Ok((RaftMember(u64::from_be_bytes(*to)), rest))
}

/// Decodes the body of a message.
pub(super) fn decode_request(rest: &[u8]) -> Result<RaftRpc, String> {
    postcard::from_bytes(rest).map_err(|_| "malformed Raft message".to_owned())
}

fn encode_request(to: RaftMember, request: &RaftRpc) -> Bytes {
    let mut message = BytesMut::new();
    message.put_u8(VERSION);
    message.put_u64(to.0);
    message.put_slice(&postcard::to_vec(request).expect("serialization cannot fail"));
    message.freeze()
}

/// Creates RPC clients for the other members of the group.
pub(super) struct VoterClientFactory {
    pub(super) membership: Weak<Membership>,
    /// No vote is requested for a log that ends before this; see [`super::rejoin`].
    pub(super) min_log_id: Option<LogId>,
}

impl RaftNetworkFactory<Group> for VoterClientFactory {
    type Network = VoterClient;

    async fn new_client(&mut self, target: u64, _: &EmptyNode) -> VoterClient {
        VoterClient {
            membership: self.membership.clone(),
            min_log_id: self.min_log_id,
            to: RaftMember(target),
        }
    }
}

/// An RPC client for one group member.
pub(super) struct VoterClient {
    membership: Weak<Membership>,
    min_log_id: Option<LogId>,
    to: RaftMember,
}

/// The reason that an RPC failed.
#[derive(Debug, thiserror::Error)]
enum RaftRpcError {
    /// The peer is unreachable. openraft retries after a backoff.
    #[error("{0}")]
    Unreachable(String),
    /// The peer is reachable but overloaded or slow.
    #[error("{0}")]
    Busy(String),
}

/// Sends [`RaftRpc::TimeoutNow`]. Returns true if the voter reports a new leader within `limit`.
pub(super) async fn timeout_now(
    membership: &Arc<Membership>,
    to: RaftMember,
    vote: RaftVote,
    limit: Duration,
) -> bool {
    let client = VoterClient { membership: Arc::downgrade(membership), min_log_id: None, to };
    client.call(RaftRpc::TimeoutNow(vote), limit).await.unwrap_or(false)
}

impl VoterClient {
    async fn call<T: DeserializeOwned>(
        &self,
        request: RaftRpc,
        limit: Duration,
    ) -> Result<T, RaftRpcError> {
        let unreachable = |reason: String| Err(RaftRpcError::Unreachable(reason));
        let Some(membership) = self.membership.upgrade() else {
            return unreachable("the node has stopped".into());
        };
        let peer = self.to.node();
        let message = encode_request(self.to, &request);
        match membership
            .cluster
            .call(peer, Message { message }, Policy::CONTROL.within(limit))
            .await
        {
            Ok(response) => postcard::from_bytes(&response.message)
                .or_else(|_| unreachable("malformed Raft response".into())),
            Err(CallFailure::Refused(failure)) => unreachable(failure.detail),
            Err(
                error @ (CallFailure::Unreachable(CallError::Overloaded) | CallFailure::TimedOut),
            ) => Err(RaftRpcError::Busy(format!("{peer}: {error}"))),
            Err(error) => unreachable(error.to_string()),
        }
    }
}

type Rpc<T> = Result<T, RPCError<u64, EmptyNode, RaftError<u64>>>;

impl From<RaftRpcError> for RPCError<u64, EmptyNode, RaftError<u64>> {
    fn from(error: RaftRpcError) -> Self {
        match &error {
            RaftRpcError::Unreachable(_) => RPCError::Unreachable(Unreachable::new(&error)),
            RaftRpcError::Busy(_) => RPCError::Network(NetworkError::new(&error)),
        }
    }
}

impl RaftNetwork<Group> for VoterClient {
    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<Group>,
        option: RPCOption,
    ) -> Rpc<AppendEntriesResponse<u64>> {
        let term = rpc.vote.leader_id.term;
        let response = self.call(RaftRpc::Append(rpc), option.hard_ttl()).await?;
        if let AppendEntriesResponse::HigherVote(vote) = &response {
            check_term(vote, term).map_err(RaftRpcError::Unreachable)?;
        }
        Ok(response)
    }

    async fn vote(&mut self, rpc: VoteRequest<u64>, option: RPCOption) -> Rpc<VoteResponse<u64>> {
        if rpc.last_log_id < self.min_log_id {
            return Err(RaftRpcError::Unreachable(
                "this node's log may lack committed entries".into(),
            )
            .into());
        }
        let term = rpc.vote.leader_id.term;
        let response: VoteResponse<u64> = self.call(RaftRpc::Vote(rpc), option.hard_ttl()).await?;
        check_term(&response.vote, term).map_err(RaftRpcError::Unreachable)?;
        Ok(response)
    }

    async fn full_snapshot(
        &mut self,
        vote: RaftVote,
        snapshot: Snapshot<Group>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<u64>, StreamingError<Group, Fatal<u64>>> {
        let request = RaftRpc::Snapshot(vote, snapshot.meta, *snapshot.snapshot);
        tokio::select! { biased;
            closed = cancel => Err(StreamingError::Closed(closed)),
            response = self.call::<RaftVote>(request, option.hard_ttl()) => match response {
                Ok(peer_vote) if check_term(&peer_vote, vote.leader_id.term).is_ok() => {
                    Ok(SnapshotResponse::new(peer_vote))
                }
                Ok(peer_vote) => {
                    let error = RaftRpcError::Unreachable(format!("invalid Raft term {}: too far ahead", peer_vote.leader_id.term));
                    Err(StreamingError::Unreachable(Unreachable::new(&error)))
                }
                Err(error) => Err(StreamingError::Unreachable(Unreachable::new(&error))),
            },
        }
    }
}
