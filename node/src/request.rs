//! Per-request state and accounting: deadlines, tracing, statistics, hedging and load shedding.
//!
//! Nothing here reads or writes data, so every other layer may use it.

use std::time::Duration;

use atoll_wire::{BucketId, Envelope, Failure, Reply, limits::TIMEOUT_MS_MAX};
use tokio::time::Instant;

pub(crate) mod activity;
pub(crate) mod fair_share;
pub(crate) mod hedge;
pub(crate) mod load_shedding;
pub(crate) mod peer_latency;
pub(crate) mod stats;
pub(crate) mod trace;

use trace::Traced;

/// Share of a request's time after which an owner that has not answered is treated as out of reach: a quarter. A fallback
/// then still has most of the time.
pub(crate) const SILENCE_SHARE: u32 = 4;

/// The longest a single hop may wait: an idle connection is given up a second later.
pub(crate) const HOP_LIMIT: Duration = Duration::from_secs(4);

/// Until when an answer is of use, and what it belongs to.
#[derive(Clone, Copy)]
pub(crate) struct Due {
    pub(crate) deadline: Instant,
    pub(crate) operation: u128,
    pub(crate) bucket: BucketId,
    /// Whether its steps are noted.
    pub(crate) traced: Traced,
}

impl Due {
    /// Returns the deadline and identity of a request that arrived at `now`.
    pub(crate) fn of(envelope: &Envelope, now: Instant) -> Due {
        Due {
            deadline: now + time_left(envelope),
            operation: envelope.operation,
            bucket: envelope.bucket,
            traced: Traced::No,
        }
    }
}

/// Returns the time that the sender allows for the request, capped at the maximum timeout.
pub(crate) fn time_left(envelope: &Envelope) -> Duration {
    Duration::from_millis(u64::from(envelope.left_ms.min(TIMEOUT_MS_MAX)))
}

/// A failure as a reply.
pub(crate) fn failed(failure: Failure) -> Reply {
    Reply::Failed(Box::new(failure))
}

/// Microseconds since the start of a request, as they stand in a receipt.
pub(crate) fn micros(started: Instant, now: Instant) -> u32 {
    u32::try_from(now.saturating_duration_since(started).as_micros()).unwrap_or(u32::MAX)
}
