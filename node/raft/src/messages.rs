//! The messages between voters. Each is one request and one response.
//!
//! ```text
//!   version u8 = 1 | to u64 | postcard(request)          response: postcard
//! ```
//!
//! A message identifies its recipient by node and voter ID. A node that has lost data is a
//! different group member and rejects messages addressed to its old ID.
//!
//! A variant may be appended to [`Request`], and is sent only if all members understand it. Nothing
//! else may change.

use atoll_ring::{NodeId, View};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::{
    RaftMember,
    encoding::{AppliedConfiguration, Entry, LogId, Vote},
};

const VERSION: u8 = 1;

/// Maximum number of terms by which a peer may be ahead. A voter that starts an election every few
/// seconds never gets this far. A term near the maximum would leave none for later elections.
const TERMS_AHEAD_MAX: u64 = 1 << 32;

/// Maximum log index: enough for one entry per millisecond for 8,900 years.
const INDEX_MAX: u64 = 1 << 48;

/// A request and its recipient.
#[derive(Debug)]
pub struct Message {
    /// The member for which the request is meant.
    pub to: RaftMember,
    pub(crate) request: Request,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Request {
    /// Appends entries; a heartbeat has none. The response is an [`AppendResponse`].
    Append(AppendRequest),
    /// Requests a vote. The response is a [`VoteResponse`].
    Vote(VoteRequest),
    /// Installs a view in place of the entries that produced it. The response is a [`Vote`].
    Snapshot(SnapshotRequest),
    /// Asks the voter to start an election. Only a draining leader of Atoll 0.2.0 sends it. The
    /// response is true if the voter has a new leader.
    TimeoutNow(Vote),
    /// Asks whether the voter would grant a vote. The response is a [`VoteResponse`].
    PreVote(VoteRequest),
    /// Announces the leader's successor, which then starts an election. The response is empty.
    Transfer(TransferRequest),
    /// Requests a vote for the successor of `leader`, whose lease therefore does not apply. The
    /// response is a [`VoteResponse`].
    SuccessorVote { request: VoteRequest, leader: Vote },
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct AppendRequest {
    pub(crate) vote: Vote,
    /// The entry before the first one in `entries`.
    pub(crate) previous: Option<LogId>,
    pub(crate) entries: Vec<Entry>,
    /// The last entry that the leader knows to be committed.
    pub(crate) committed: Option<LogId>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum AppendResponse {
    /// The voter has all the entries.
    Accepted,
    /// The voter has the entries up to this one.
    AcceptedUpTo(Option<LogId>),
    /// The voter lacks the previous entry.
    Conflict,
    /// The voter has a greater vote than the sender.
    HigherVote(Vote),
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct VoteRequest {
    pub(crate) vote: Vote,
    pub(crate) last_log_id: Option<LogId>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct VoteResponse {
    /// The vote that the voter has after the request.
    pub(crate) vote: Vote,
    pub(crate) is_granted: bool,
    pub(crate) last_log_id: Option<LogId>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct SnapshotRequest {
    pub(crate) vote: Vote,
    /// The last entry that the snapshot replaces.
    pub(crate) last_log_id: Option<LogId>,
    pub(crate) configuration: AppliedConfiguration,
    /// Sent empty and ignored.
    pub(crate) reserved: String,
    pub(crate) view: Vec<u8>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct TransferRequest {
    pub(crate) vote: Vote,
    pub(crate) successor: RaftMember,
    /// The entry that the successor must have before it starts the election.
    pub(crate) last_log_id: Option<LogId>,
}

impl Message {
    /// Decodes a message.
    ///
    /// # Errors
    /// The message is malformed or has another version.
    pub fn decode(message: &[u8]) -> Result<Message, String> {
        let (version, rest) = message.split_first().ok_or("empty Raft message")?;
        if *version != VERSION {
            return Err(format!(
                "unsupported Raft message version {version}; this node supports version {VERSION}"
            ));
        }
        let (to, rest) = rest.split_first_chunk().ok_or("truncated Raft message")?;
        let request = postcard::from_bytes(rest).map_err(|_| "malformed Raft message")?;
        Ok(Message { to: RaftMember(u64::from_be_bytes(*to)), request })
    }

    pub(crate) fn encode(&self) -> Bytes {
        let header = [&[VERSION][..], &self.to.0.to_be_bytes()].concat();
        postcard::serialize_with_flavor(&self.request, header)
            .expect("serializing to memory cannot fail")
            .into()
    }
}

impl Request {
    /// Rejects requests that no correct voter could send. openraft trusts all messages and aborts
    /// the process if a term or index overflows.
    pub(crate) fn check(&self, from: NodeId, local_term: u64) -> Result<(), String> {
        let (vote, log_ids) = match self {
            Request::Append(append) => {
                let entries = append.entries.iter().map(|entry| entry.id);
                (append.vote, entries.chain(append.previous).chain(append.committed).collect())
            }
            Request::Vote(request)
            | Request::PreVote(request)
            | Request::SuccessorVote { request, .. } => {
                (request.vote, Vec::from_iter(request.last_log_id))
            }
            Request::Snapshot(snapshot) => {
                View::decode(&snapshot.view).map_err(|error| error.to_string())?;
                (snapshot.vote, Vec::from_iter(snapshot.last_log_id))
            }
            Request::TimeoutNow(vote) => (*vote, Vec::new()),
            Request::Transfer(transfer) => (transfer.vote, Vec::from_iter(transfer.last_log_id)),
        };
        if vote.leader.member.node() != from {
            return Err(format!("{from} sent a Raft message on behalf of another node"));
        }
        match log_ids.iter().find(|id| id.index > INDEX_MAX || id.leader.term > vote.leader.term) {
            Some(LogId { leader, index }) => {
                Err(format!("{from} sent the invalid log index {index} of term {}", leader.term))
            }
            None => check_term(vote, local_term),
        }
    }
}

/// Rejects a term that is implausibly far ahead.
pub(crate) fn check_term(vote: Vote, local_term: u64) -> Result<(), String> {
    if vote.leader.term.saturating_sub(local_term) > TERMS_AHEAD_MAX {
        return Err(format!("invalid Raft term {}: too far ahead", vote.leader.term));
    }
    Ok(())
}

#[cfg(test)]
mod tests;
