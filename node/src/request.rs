//! Per-request state and accounting: deadlines, tracing, statistics, hedging and admission.
//!
//! Nothing here reads or writes data, so every other layer may use it.

use std::time::Duration;

use atoll_ring::NodeId;
use atoll_wire::{
    BucketId, Envelope, ErrorCode, Failure, ReplicaOutcome, ReplicaReport, Reply, WriteEffect,
    limits::{TIMEOUT_MS_MAX, TTL_MS_MAX},
    micros_u32,
};
use tokio::time::Instant;

pub(crate) mod admission;
pub(crate) mod bucket_activity;
pub(crate) mod cost;
pub(crate) mod hedge;
pub(crate) mod in_flight;
pub(crate) mod outcomes;
pub(crate) mod peer_latency;
pub(crate) mod slow_log;
pub(crate) mod stats;
pub(crate) mod trace;

use trace::TraceHandle;

/// An owner that has not responded within 1/N of a request's time is treated as unreachable. With a
/// quarter, a fallback still has most of the time.
pub(crate) const RESPONSE_TIMEOUT_DIVISOR: u32 = 4;

/// A read with a long timeout queries another owner after this time at the latest.
pub(crate) const READ_RESPONSE_TIMEOUT_MAX: Duration = Duration::from_secs(1);

/// Maximum wait for a single hop. An idle connection times out one second later.
pub(crate) const HOP_TIMEOUT: Duration = Duration::from_secs(4);

/// Per-request state passed to every handler: deadline, operation ID, bucket and trace handle.
#[derive(Clone, Copy)]
pub(crate) struct RequestContext {
    pub(crate) deadline: Instant,
    pub(crate) operation: u128,
    pub(crate) bucket: BucketId,
    /// The handle under which the request's steps are traced, if any.
    pub(crate) traced: TraceHandle,
    /// See [`Envelope::may_release`].
    pub(crate) may_release: bool,
}

impl RequestContext {
    /// Returns the deadline and identity of a request that arrived at `now`.
    pub(crate) fn new(envelope: &Envelope, now: Instant) -> RequestContext {
        RequestContext {
            deadline: now + time_left(envelope),
            operation: envelope.operation,
            bucket: envelope.bucket,
            traced: TraceHandle::Off,
            may_release: envelope.may_release,
        }
    }

    /// Returns the time at which half of the time from `now` to the deadline has passed.
    pub(crate) fn halfway(self, now: Instant) -> Instant {
        now + self.deadline.saturating_duration_since(now) / 2
    }

    /// Returns the context of work that the node starts itself at `now`.
    pub(crate) fn background(bucket: BucketId, now: Instant) -> RequestContext {
        let (deadline, traced) = (now + HOP_TIMEOUT, TraceHandle::Off);
        RequestContext { deadline, operation: 0, bucket, traced, may_release: false }
    }
}

/// Returns the time that the sender allows for the request, capped at the maximum timeout.
pub(crate) fn time_left(envelope: &Envelope) -> Duration {
    Duration::from_millis(u64::from(envelope.remaining_ms.min(TIMEOUT_MS_MAX)))
}

/// Returns a time to live in milliseconds if it is within the limits.
pub(crate) fn checked_ttl(ttl_ms: u64) -> Result<u64, Failure> {
    if (1..=TTL_MS_MAX).contains(&ttl_ms) {
        return Ok(ttl_ms);
    }
    let detail = "the TTL must be greater than 0 and at most 100 years";
    Err(Failure::refused(ErrorCode::BadOperation, detail))
}

/// Returns the failure of a write that may have been applied.
pub(crate) fn indeterminate(code: ErrorCode, detail: impl Into<String>) -> Failure {
    Failure { effect: WriteEffect::Unknown, ..Failure::refused(code, detail) }
}

/// Wraps a failure in a reply.
pub(crate) fn failed(failure: Failure) -> Reply {
    Reply::Failed(Box::new(failure))
}

/// Returns the report of an owner that a request has not contacted.
pub(crate) fn not_contacted(owner: NodeId) -> ReplicaReport {
    let outcome = ReplicaOutcome::NotContacted;
    ReplicaReport { node: owner.0, fallback_for: None, outcome, micros: 0 }
}

/// Returns the microseconds since the start of a request, as reported in receipts.
pub(crate) fn micros(started: Instant, now: Instant) -> u32 {
    micros_u32(now.saturating_duration_since(started))
}
