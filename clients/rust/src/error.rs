//! The error types of the client.

use atoll_antientropy::Kind;
use atoll_ring::QuorumError;
use atoll_transport::{CallError, DownReason};
use atoll_wire::{ErrorCode, Failure, WriteEffect, bucket::ResolveBucketError};
use itertools::Itertools;

use crate::ProfileError;

/// An error while connecting to a cluster.
#[derive(Debug, thiserror::Error)]
pub enum ConnectError {
    /// The profile is unreadable or invalid.
    #[error(transparent)]
    Profile(#[from] ProfileError),
    /// The client's certificate or private key is unreadable or invalid.
    #[error(transparent)]
    Identity(#[from] atoll_transport::IdentityError),
    /// A socket could not be opened.
    #[error("cannot open a socket: {0}")]
    Socket(#[from] std::io::Error),
    /// The profile lists no seeds.
    #[error("the profile lists no seeds")]
    NoSeeds,
    /// No seed could be used.
    #[error("cannot reach the cluster; tried {}", list_attempts(.tried))]
    Unreachable {
        /// Each address and the reason why it failed.
        tried: Vec<(String, DownReason)>,
        /// The most informative cause among the failures.
        cause: ConnectCause,
    },
}

/// The cause of a failed connection, ordered from least to most informative.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ConnectCause {
    /// No node responded.
    NoResponse,
    /// A node responded but rejected the connection.
    Refused,
    /// The nodes run a version whose protocol this client does not support.
    Version,
    /// A node responded but is too busy to accept the connection.
    Busy,
    /// The nodes' certificates are not valid at the time that the local clock shows.
    Clock,
    /// The cluster has revoked the client's certificate.
    Revoked,
}

/// An error from a request.
#[derive(Debug, Clone, thiserror::Error)]
pub enum RequestError {
    /// The quorum settings are inconsistent. Nothing was sent.
    #[error(transparent)]
    Quorum(#[from] QuorumError),
    /// The key or value exceeds a limit. Nothing was sent.
    #[error("{0}")]
    Limit(String),
    /// The bucket's values are not plain bytes.
    #[error("the bucket holds values of kind `{0}`, which cannot be read as plain bytes")]
    OtherKind(Kind),
    /// A snapshot read failed because several of its keys kept changing until the timeout.
    #[error("cannot read a consistent snapshot: the keys kept changing until the timeout")]
    SnapshotConflict,
    /// The session cannot serve this request. Nothing was sent.
    #[error("{0}")]
    Session(String),
    /// The bucket name is unknown or ambiguous. Nothing was sent.
    #[error(transparent)]
    Bucket(#[from] ResolveBucketError),
    /// The requested coordinator is not a member of the cluster. Nothing was sent.
    #[error("{node} is not a member of this cluster; its nodes are {members}")]
    NoSuchNode {
        /// The requested node.
        node: String,
        /// The members of the cluster.
        members: String,
    },
    /// The client throttled the request because the nodes are rejecting requests as
    /// overloaded. Nothing was sent. See
    /// [`Options::bypass_throttle`](crate::Options::bypass_throttle).
    #[error(
        "request not sent: the client is throttling because the nodes are overloaded and reject \
         its requests"
    )]
    Throttled,
    /// No possible coordinator is reachable. Nothing was sent.
    #[error("cannot reach {}", list_attempts(.tried))]
    Unreachable {
        /// Each node and the reason why it failed.
        tried: Vec<(String, DownReason)>,
    },
    /// The coordinator did not reply in time. A write may have been applied, or may still be
    /// applied.
    #[error("{node} did not respond within {ms} ms")]
    TimedOut {
        /// The coordinator.
        node: String,
        /// The timeout in milliseconds.
        ms: u32,
    },
    /// The connection was lost before the reply arrived. A write may have been applied, or may
    /// still be applied.
    #[error("the connection to {node} was lost: {reason}")]
    Lost {
        /// The coordinator.
        node: String,
        /// The reason why the connection was lost.
        reason: String,
    },
    /// The cluster replied with a failure.
    #[error("{0}")]
    Failed(Box<Failure>),
    /// The reply was malformed or of an unexpected type.
    #[error("invalid reply from {node}: {reason}")]
    InvalidReply {
        /// The node that sent the reply.
        node: String,
        /// A description of the problem.
        reason: String,
    },
}

impl From<Failure> for RequestError {
    fn from(failure: Failure) -> Self {
        RequestError::Failed(Box::new(failure))
    }
}

impl RequestError {
    /// Builds a failure that the client detected itself, using one of the cluster's error codes.
    pub(crate) fn refused(code: ErrorCode, detail: impl Into<String>) -> Self {
        Failure::refused(code, detail).into()
    }

    /// Converts the error of one step of a range delete whose other steps have deleted `rows` rows.
    /// Unless that number is 0, the effect becomes unknown.
    #[must_use]
    pub fn after_deleting(self, rows: u64) -> Self {
        if rows == 0 {
            return self;
        }
        let plural = if rows == 1 { "" } else { "s" };
        self.after_partial_write(&format!("the range delete has deleted {rows} other row{plural}"))
    }

    /// Converts the error of one step of an operation whose other steps have changed data, as
    /// described by `progress`. The effect becomes unknown.
    pub(crate) fn after_partial_write(self, progress: &str) -> Self {
        match self {
            RequestError::Failed(mut failure) => {
                let cause = failure.detail.replace("nothing was changed", "the row was kept");
                failure.detail = format!("{cause}; {progress}");
                failure.effect = WriteEffect::Unknown;
                RequestError::Failed(failure)
            }
            other if other.is_unapplied() => RequestError::Lost {
                node: "the cluster".into(),
                reason: format!("{other}; {progress}"),
            },
            other => other,
        }
    }

    /// Returns the failure, if a node reported one.
    pub fn failure(&self) -> Option<&Failure> {
        match self {
            RequestError::Failed(failure) => Some(failure),
            _ => None,
        }
    }

    /// Returns the error code, if the request was rejected with one.
    pub fn code(&self) -> Option<ErrorCode> {
        self.failure().map(|failure| failure.code)
    }

    /// Returns the time to wait if the request was refused because of a rate limit.
    pub fn rate_limit_wait(&self) -> Option<std::time::Duration> {
        let failure = self.failure().filter(|failure| failure.code == ErrorCode::RateLimited)?;
        Some(std::time::Duration::from_millis(failure.retry_after_ms.into()))
    }

    /// Describes a failed request to a single node without naming the node.
    pub fn reason(&self) -> String {
        match self {
            RequestError::Unreachable { tried } if tried.len() == 1 => tried[0].1.to_string(),
            RequestError::TimedOut { ms, .. } => format!("no response within {ms} ms"),
            RequestError::Lost { reason, .. } => format!("connection lost: {reason}"),
            other => other.to_string(),
        }
    }

    /// Returns true if the user lacks a grant or the certificate was revoked. A retry cannot
    /// succeed.
    pub fn is_access_denied(&self) -> bool {
        match self {
            RequestError::Unreachable { tried } => {
                tried.iter().any(|(_, reason)| matches!(reason, DownReason::Revoked(_)))
            }
            other => other.code() == Some(ErrorCode::NotPermitted),
        }
    }

    /// Returns true if the request was not sent to a node because that node is draining.
    pub fn is_draining(&self) -> bool {
        matches!(self, RequestError::Unreachable { tried }
            if tried.iter().any(|(_, reason)| *reason == DownReason::Draining))
    }

    /// Returns true if the request had no effect, and a node refused it because it is draining or
    /// starting.
    pub(crate) fn is_restarting(&self) -> bool {
        self.is_draining() || (self.code() == Some(ErrorCode::Starting) && self.is_unapplied())
    }

    /// Returns the failure if an isolated node has released the request with it.
    pub(crate) fn as_release(&self) -> Option<&Failure> {
        self.failure().filter(|failure| failure.code == ErrorCode::Isolated)
    }

    /// Returns a short label for the type of error. For a failure from the cluster, this is the
    /// label of its error code.
    pub fn label(&self) -> &'static str {
        match self {
            RequestError::Quorum(error) if error.is_about_datacenter() => {
                ErrorCode::BadDatacenter.as_str()
            }
            RequestError::Quorum(_) => ErrorCode::BadQuorum.as_str(),
            RequestError::Limit(_) => "limit exceeded",
            RequestError::OtherKind(_) => "wrong value kind",
            RequestError::SnapshotConflict => "snapshot conflict",
            RequestError::Bucket(_) => "unknown bucket",
            RequestError::Session(_) => "session full",
            RequestError::NoSuchNode { .. } => "no such node",
            RequestError::Throttled => "throttled",
            RequestError::Unreachable { .. } => "unreachable",
            RequestError::TimedOut { .. } => "timed out",
            RequestError::Lost { .. } => "connection lost",
            RequestError::Failed(failure) => failure.code.as_str(),
            RequestError::InvalidReply { .. } => "invalid reply",
        }
    }

    /// Returns the index of the entry of a transaction that has failed, counted from 0 in the order
    /// in which the entries were added. Returns `None` if the failure does not concern one entry.
    pub fn entry(&self) -> Option<usize> {
        self.failure()?.entry.map(usize::from)
    }

    /// Returns the key's current revision if a condition on a strong key was not met.
    pub fn revision(&self) -> Option<u64> {
        let failure =
            self.failure().filter(|failure| failure.code == ErrorCode::ConditionNotMet)?;
        Some(failure.receipt.as_ref()?.consensus.as_ref()?.revision)
    }

    /// Returns true if the request has certainly had no effect.
    pub(crate) fn is_unapplied(&self) -> bool {
        self.effect() == WriteEffect::NotApplied
    }

    /// Returns whether a write that failed with this error was applied.
    pub fn effect(&self) -> WriteEffect {
        match self {
            RequestError::Quorum(_)
            | RequestError::Limit(_)
            | RequestError::OtherKind(_)
            | RequestError::SnapshotConflict
            | RequestError::Session(_)
            | RequestError::Bucket(_)
            | RequestError::NoSuchNode { .. }
            | RequestError::Throttled
            | RequestError::Unreachable { .. } => WriteEffect::NotApplied,
            RequestError::TimedOut { .. }
            | RequestError::Lost { .. }
            | RequestError::InvalidReply { .. } => WriteEffect::Unknown,
            RequestError::Failed(failure) => failure.effect,
        }
    }
}

/// Describes why a call to a node failed. While the first connection attempt is in progress, a node
/// that is down cannot be distinguished from a busy one, so both get the same reason.
pub(crate) fn attempt_reason(error: CallError) -> DownReason {
    match error {
        CallError::Down(DownReason::NotConnectedYet) => DownReason::NoResponse,
        other => other.into(),
    }
}

/// Formats failed attempts, grouping the nodes that failed for the same reason.
fn list_attempts(tried: &[(String, DownReason)]) -> String {
    let mut by_reason: Vec<(&DownReason, Vec<&str>)> = Vec::new();
    for (node, cause) in tried {
        match by_reason.iter_mut().find(|(reason, _)| *reason == cause) {
            Some((_, nodes)) => nodes.push(node),
            None => by_reason.push((cause, vec![node])),
        }
    }
    by_reason.iter().map(|(reason, nodes)| format!("{} ({reason})", nodes.join(", "))).join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reason_does_not_repeat_the_node_name() {
        let node = || "n2".to_owned();
        let down = |reason| RequestError::Unreachable {
            tried: vec![(node(), attempt_reason(CallError::Down(reason)))],
        };
        assert_eq!(down(DownReason::NotConnectedYet).to_string(), "cannot reach n2 (no response)");
        assert_eq!(down(DownReason::NotConnectedYet).reason(), "no response");
        assert_eq!(down("closed locally".into()).reason(), "closed locally");
        let timed_out = RequestError::TimedOut { node: node(), ms: 1000 };
        assert_eq!(timed_out.reason(), "no response within 1000 ms");
        let lost = RequestError::Lost { node: node(), reason: "reset".into() };
        assert_eq!(lost.reason(), "connection lost: reset");
    }

    #[test]
    fn access_is_denied_by_the_type_of_the_reason_and_not_by_its_text() {
        let error = |reason| RequestError::Unreachable { tried: vec![("n2".into(), reason)] };
        let revoked = DownReason::from(atoll_transport::CloseReason::Revoked);
        assert!(!error(DownReason::other(&revoked)).is_access_denied());
        assert!(error(attempt_reason(CallError::Lost(revoked.clone()))).is_access_denied());
        assert!(error(revoked).is_access_denied());
    }
}
