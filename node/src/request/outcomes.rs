//! Counts the requests of clients by operation and outcome, and measures their latency.
//!
//! A request is counted by the node that received it from the client, including one that the node
//! rejects or forwards. The sum over all nodes therefore counts each attempt once.

use std::{
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use atoll_metrics::{Histogram, Samples};
use atoll_wire::{ErrorCode, Reply, messages::ClientOperation};

/// The values of the label `op`, in the order of [`ClientOperation`].
pub(crate) const OPERATIONS: [&str; 9] =
    ["read", "write", "strong_write", "transaction", "list", "range", "batch", "watch", "find"];

/// The values of the label `outcome`, in the order of [`Outcome`].
const OUTCOMES: [&str; 8] =
    ["ok", "conflict", "invalid", "denied", "overloaded", "redirected", "unavailable", "error"];

/// The class of a reply, in the order of severity.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Outcome {
    Ok,
    Conflict,
    Invalid,
    Denied,
    Overloaded,
    Redirected,
    Unavailable,
    Error,
}

impl Outcome {
    pub(crate) fn of_reply(reply: &Reply) -> Outcome {
        match reply {
            Reply::Failed(failure) => Outcome::of_failure(failure.code),
            _ => Outcome::Ok,
        }
    }

    /// Returns true if the cluster has failed to serve a valid request.
    pub(crate) fn is_error(self) -> bool {
        matches!(self, Outcome::Overloaded | Outcome::Unavailable | Outcome::Error)
    }

    fn of_failure(code: ErrorCode) -> Outcome {
        match code {
            ErrorCode::NotPermitted | ErrorCode::Removed => Outcome::Denied,
            ErrorCode::Overloaded | ErrorCode::RateLimited => Outcome::Overloaded,
            ErrorCode::Starting
            | ErrorCode::Stopping
            | ErrorCode::Draining
            | ErrorCode::Isolated
            | ErrorCode::StaleView => Outcome::Redirected,
            _ if code.is_outcome() || code == ErrorCode::NothingToDelete => Outcome::Conflict,
            // The numbers are grouped by cause: the request, the cluster, this node.
            _ => match code.number() {
                ..100 => Outcome::Invalid,
                100..200 => Outcome::Unavailable,
                200.. => Outcome::Error,
            },
        }
    }
}

/// The counters and histograms of all operations.
#[derive(Default)]
pub(crate) struct RequestOutcomes {
    counts: [[AtomicU64; OUTCOMES.len()]; OPERATIONS.len()],
    latencies: [Histogram; OPERATIONS.len()],
}

impl RequestOutcomes {
    /// Counts a request whose reply is ready.
    pub(crate) fn record(&self, operation: ClientOperation, outcome: Outcome, latency: Duration) {
        self.counts[operation as usize][outcome as usize].fetch_add(1, Relaxed);
        self.latencies[operation as usize].record(latency);
    }

    /// Adds one sample for each operation and outcome.
    pub(crate) fn export_counts(&self, out: &mut Samples) {
        for (operation, counts) in OPERATIONS.into_iter().zip(&self.counts) {
            for (outcome, count) in OUTCOMES.into_iter().zip(counts) {
                out.add(&[("op", operation), ("outcome", outcome)], count.load(Relaxed));
            }
        }
    }

    /// Adds one histogram for each operation.
    pub(crate) fn export_latencies(&self, out: &mut Samples) {
        for (operation, latencies) in OPERATIONS.into_iter().zip(&self.latencies) {
            out.histogram(&[("op", operation)], latencies);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_failures_of_the_cluster_count_as_unavailable_or_error() {
        for (code, expected) in [
            (ErrorCode::ConditionNotMet, "conflict"),
            (ErrorCode::ValueTooLarge, "invalid"),
            (ErrorCode::NotPermitted, "denied"),
            (ErrorCode::Overloaded, "overloaded"),
            (ErrorCode::Draining, "redirected"),
            (ErrorCode::WriteQuorumNotMet, "unavailable"),
            (ErrorCode::DeadlinePassed, "unavailable"),
            (ErrorCode::ReadOnly, "error"),
        ] {
            assert_eq!(OUTCOMES[Outcome::of_failure(code) as usize], expected, "{code}");
        }
    }
}
