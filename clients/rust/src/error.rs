//! What can go wrong between a caller and a cluster.

use std::fmt;

use atoll_antientropy::Kind;
use atoll_ring::QuorumError;
use atoll_wire::{Effect, ErrorCode, Failure, bucket::Unresolved};

use crate::ProfileError;

/// Why there is no client.
#[derive(Debug, thiserror::Error)]
pub enum ConnectError {
    /// The profile cannot be used.
    #[error(transparent)]
    Profile(#[from] ProfileError),
    /// Our certificate or key cannot be used.
    #[error(transparent)]
    Identity(#[from] atoll_transport::IdentityError),
    /// No socket.
    #[error("cannot open a socket: {0}")]
    Socket(#[from] std::io::Error),
    /// The profile names no seeds.
    #[error("the profile names no seeds")]
    NoSeeds,
    /// No seed answered as it should.
    #[error("cannot reach the cluster; tried {}", List(.tried))]
    Unreachable {
        /// Each address and why it was of no use.
        tried: Vec<(String, String)>,
        /// What to look at first.
        obstacle: Obstacle,
    },
}

/// What keeps a client from its cluster. Of several, the last here says most.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Obstacle {
    /// Nobody answers.
    Silence,
    /// Somebody answers, and does not let us in.
    Refusal,
    /// The nodes run a version whose protocol this client does not support.
    Version,
    /// Somebody answers, and has too much to do to let us in.
    Crowd,
    /// The nodes' certificates are good at another time than our clock shows.
    Clock,
    /// The cluster takes this certificate no longer.
    Revocation,
}

/// Why a request has no answer, or a bad one.
#[derive(Debug, Clone, thiserror::Error)]
pub enum RequestError {
    /// The settings contradict each other. Nothing was sent.
    #[error(transparent)]
    Quorum(#[from] QuorumError),
    /// The key or value is over its limit. Nothing was sent.
    #[error("{0}")]
    Limit(String),
    /// The bucket's values are of another kind than plain bytes.
    #[error("the bucket holds values of the kind `{0}`; read them as such")]
    OtherKind(Kind),
    /// There is no snapshot: the keys were changed while they were read, again and again.
    #[error("the keys were changed while they were read, again and again")]
    Unsteady,
    /// The session cannot go on. Nothing was sent.
    #[error("{0}")]
    Session(String),
    /// The bucket's name leads to no bucket, or not to one alone. Nothing was sent.
    #[error(transparent)]
    Bucket(#[from] Unresolved),
    /// The node that shall coordinate is no member. Nothing was sent.
    #[error("there is no {node} in this cluster; its nodes are {members}")]
    NoSuchNode {
        /// Who was named.
        node: String,
        /// Who there is.
        members: String,
    },
    /// The nodes refuse most of what this client asks for, so it has not even sent this. See [`Options::insist`](crate::Options::insist).
    #[error("not sent: the nodes have too much to do and refuse most of what this client asks for")]
    HeldBack,
    /// No node that could coordinate can be reached. Nothing was sent.
    #[error("cannot reach {}", List(.tried))]
    Unreachable {
        /// Each node and why it was of no use.
        tried: Vec<(String, String)>,
    },
    /// The coordinator did not answer in time. A write may have been applied, or may still be.
    #[error("{node} did not answer within {ms} ms")]
    TimedOut {
        /// Who was asked.
        node: String,
        /// How long we waited.
        ms: u32,
    },
    /// The connection broke while we waited. A write may have been applied, or may still be.
    #[error("the connection to {node} was lost: {reason}")]
    Lost {
        /// Who was asked.
        node: String,
        /// Why.
        reason: String,
    },
    /// The cluster answered with a failure.
    #[error("{0}")]
    Failed(Box<Failure>),
    /// The answer makes no sense.
    #[error("{node} answered nonsense: {reason}")]
    Nonsense {
        /// Who was asked.
        node: String,
        /// What was wrong.
        reason: String,
    },
}

impl RequestError {
    /// Builds a refusal that the client has determined itself, under one of the cluster's codes.
    pub(crate) fn refused(code: ErrorCode, detail: String) -> Self {
        RequestError::Failed(Box::new(Failure::refused(code, detail)))
    }

    /// Returns the error code, if the request was rejected with one.
    pub fn code(&self) -> Option<ErrorCode> {
        match self {
            RequestError::Failed(failure) => Some(failure.code),
            _ => None,
        }
    }

    /// Returns true if the user lacks a grant or the certificate was revoked. A retry cannot succeed.
    pub fn is_access_denied(&self) -> bool {
        use atoll_transport::{CloseReason, DialError};
        let revocations = [DialError::Revoked.to_string(), CloseReason::Revoked.to_string()];
        match self {
            RequestError::Unreachable { tried } => {
                tried.iter().any(|(_, why)| revocations.iter().any(|text| why.contains(text)))
            }
            other => other.code() == Some(ErrorCode::NotPermitted),
        }
    }

    /// The kind of the error in one or two words: the cluster's own word if it answered.
    pub fn word(&self) -> &'static str {
        match self {
            RequestError::Quorum(_) => "bad quorum",
            RequestError::Limit(_) => "over a limit",
            RequestError::OtherKind(_) => "another kind",
            RequestError::Unsteady => "changes too fast",
            RequestError::Bucket(_) => "unknown bucket",
            RequestError::Session(_) => "session cannot go on",
            RequestError::NoSuchNode { .. } => "no such node",
            RequestError::HeldBack => "held back",
            RequestError::Unreachable { .. } => "unreachable",
            RequestError::TimedOut { .. } => "timed out",
            RequestError::Lost { .. } => "connection lost",
            RequestError::Failed(failure) => failure.code.word(),
            RequestError::Nonsense { .. } => "nonsense answered",
        }
    }

    /// The revision that is there, if a condition on a strong key was not met.
    pub fn revision(&self) -> Option<u64> {
        match self {
            RequestError::Failed(failure) if failure.code == ErrorCode::ConditionNotMet => {
                Some(failure.receipt.as_ref()?.agreed.as_ref()?.revision)
            }
            _ => None,
        }
    }

    /// What a write that ended so has left behind.
    pub fn effect(&self) -> Effect {
        match self {
            RequestError::Quorum(_)
            | RequestError::Limit(_)
            | RequestError::OtherKind(_)
            | RequestError::Unsteady
            | RequestError::Session(_)
            | RequestError::Bucket(_)
            | RequestError::NoSuchNode { .. }
            | RequestError::HeldBack
            | RequestError::Unreachable { .. } => Effect::NotApplied,
            RequestError::TimedOut { .. }
            | RequestError::Lost { .. }
            | RequestError::Nonsense { .. } => Effect::Unknown,
            RequestError::Failed(failure) => failure.effect,
        }
    }
}

/// Who was tried, those with the same reason together.
struct List<'a>(&'a [(String, String)]);

impl fmt::Display for List<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut by_reason: Vec<(&str, Vec<&str>)> = Vec::new();
        for (who, why) in self.0 {
            match by_reason.iter_mut().find(|(reason, _)| reason == why) {
                Some((_, together)) => together.push(who),
                None => by_reason.push((why, vec![who])),
            }
        }
        for (index, (reason, who)) in by_reason.iter().enumerate() {
            write!(f, "{}{} ({reason})", if index == 0 { "" } else { ", " }, who.join(", "))?;
        }
        Ok(())
    }
}
