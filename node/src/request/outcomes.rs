//! Counts the requests of clients by operation and outcome, and measures their latency.
//!
//! A request is counted by the node that received it from the client, including one that the node
//! rejects or forwards. The sum over all nodes therefore counts each attempt once.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering::Relaxed},
};

use atoll_metrics::{Histogram, Samples};
use atoll_wire::{
    Envelope, ErrorCode, Reply, Request, Role,
    messages::{Admission, ClientOperation},
};
use tokio::time::Instant;

/// The values of the label `op`, in the order of [`ClientOperation`].
const OPERATIONS: [&str; 8] =
    ["read", "write", "strong_write", "transaction", "list", "range", "batch", "watch"];

/// The values of the label `outcome`, in the order of [`Outcome`].
const OUTCOMES: [&str; 8] =
    ["ok", "conflict", "invalid", "denied", "overloaded", "redirected", "unavailable", "error"];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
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
    fn of_failure(code: ErrorCode) -> Outcome {
        match code {
            ErrorCode::NotPermitted | ErrorCode::Removed => Outcome::Denied,
            ErrorCode::Overloaded => Outcome::Overloaded,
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

/// A client request that has arrived and has no reply yet.
pub(crate) struct PendingOutcome {
    outcomes: Arc<RequestOutcomes>,
    operation: ClientOperation,
    arrived: Instant,
}

impl RequestOutcomes {
    /// Starts measuring a request. Returns `None` unless it is a client's request for data.
    pub(crate) fn begin(
        self: &Arc<Self>,
        envelope: &Envelope,
        request: &Request,
    ) -> Option<PendingOutcome> {
        let Admission::Client(operation) = request.admission() else { return None };
        if envelope.role == Role::Node || matches!(request, Request::Restore(_)) {
            return None;
        }
        Some(PendingOutcome { outcomes: self.clone(), operation, arrived: Instant::now() })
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

impl PendingOutcome {
    /// Counts the request, whose reply is ready.
    pub(crate) fn record(self, reply: &Reply) {
        let outcome = match reply {
            Reply::Failed(failure) => Outcome::of_failure(failure.code),
            _ => Outcome::Ok,
        };
        self.outcomes.counts[self.operation as usize][outcome as usize].fetch_add(1, Relaxed);
        self.outcomes.latencies[self.operation as usize].record(self.arrived.elapsed());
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
