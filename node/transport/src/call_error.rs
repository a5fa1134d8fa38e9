//! The errors of a call to a node.

use atoll_wire::FrameError;

use crate::{CloseReason, DialError, drain::DRAINING};

/// The reason why a call returned no reply.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CallError {
    /// There is no connection, for the given reason. Nothing was sent.
    #[error("{0}")]
    Down(DownReason),
    /// The send queue for the node is full. Nothing was sent.
    #[error("the send queue for the node is full")]
    Overloaded,
    /// The message exceeds a size limit or is not supported by the peer. Nothing was sent.
    #[error("cannot send the request: {0}")]
    Unsendable(#[from] FrameError),
    /// The connection failed before the reply arrived. The request may have been executed.
    #[error("connection lost: {0}")]
    Lost(DownReason),
}

impl CallError {
    /// Returns true if the peer has certainly not received the request.
    pub fn not_sent(&self) -> bool {
        match self {
            CallError::Down(_) | CallError::Overloaded | CallError::Unsendable(_) => true,
            CallError::Lost(_) => false,
        }
    }
}

/// The reason why there is no connection to a node, or why one has failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DownReason {
    /// The first dial is still in progress.
    #[error("not connected yet")]
    NotConnectedYet,
    /// The node has not responded in time.
    #[error("no response")]
    NoResponse,
    /// The node refuses requests and connections because it is stopping.
    #[error("{DRAINING}")]
    Draining,
    /// A stalled link was closed after the peer had accepted a new one. The peer is not down.
    #[error("it stalled and was replaced")]
    Replaced,
    /// The cluster has revoked the local certificate.
    #[error("{0}")]
    Revoked(String),
    /// The node's name cannot be resolved.
    #[error("{0}")]
    Unresolved(String),
    /// A cause that is only reported.
    #[error("{0}")]
    Other(String),
}

impl DownReason {
    /// Creates a reason that is only reported.
    pub fn other(description: impl ToString) -> Self {
        DownReason::Other(description.to_string())
    }
}

impl From<&'static str> for DownReason {
    fn from(description: &'static str) -> Self {
        DownReason::other(description)
    }
}

impl From<CloseReason> for DownReason {
    fn from(reason: CloseReason) -> Self {
        match reason {
            CloseReason::Draining => DownReason::Draining,
            CloseReason::Revoked => DownReason::Revoked(reason.to_string()),
            _ => DownReason::other(reason),
        }
    }
}

impl From<DialError> for DownReason {
    fn from(error: DialError) -> Self {
        match error {
            DialError::NoResponse => DownReason::NoResponse,
            DialError::Draining => DownReason::Draining,
            DialError::Revoked => DownReason::Revoked(error.to_string()),
            DialError::Unresolved(_) => DownReason::Unresolved(error.to_string()),
            _ => DownReason::other(error),
        }
    }
}

impl From<CallError> for DownReason {
    fn from(error: CallError) -> Self {
        match error {
            CallError::Down(reason) => reason,
            CallError::Lost(DownReason::Revoked(_)) => DownReason::Revoked(error.to_string()),
            _ => DownReason::other(error),
        }
    }
}
