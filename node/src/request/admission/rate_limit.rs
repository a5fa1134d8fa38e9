//! Rate limits, as in the generic cell rate algorithm: each unit of cost moves a point in time
//! forward, and requests are refused while that point is more than [`BURST`] ahead.

use std::{sync::Arc, time::Duration};

use atoll_wire::{ErrorCode, Failure, Tenant, millis_u32};
use parking_lot::Mutex;
use tokio::time::Instant;

/// The time for which an unused rate is saved up.
const BURST: Duration = Duration::from_secs(1);

/// One node's part of a tenant's rate limit.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Rate {
    pub(crate) tenant: Tenant,
    /// The time that one unit of cost takes at this rate.
    pub(crate) unit_time: Duration,
}

/// The use of a [`Rate`], which all threads share.
pub(super) struct RateLimit {
    rate: Rate,
    /// The time at which the rate covers all that was charged.
    covered_at: Mutex<Instant>,
}

impl RateLimit {
    pub(super) fn new(rate: Rate, now: Instant) -> Arc<RateLimit> {
        Arc::new(RateLimit { rate, covered_at: Mutex::new(now) })
    }

    /// Charges a request unless the rate is used up. A single one may exceed the burst.
    pub(super) fn admit(&self, cost: usize, now: Instant) -> Result<(), Failure> {
        let mut covered_at = self.covered_at.lock();
        if let Some(wait) = covered_at.checked_duration_since(now + BURST) {
            let retry_after_ms = millis_u32(wait).saturating_add(1);
            let tenant = &self.rate.tenant;
            let detail = format!("{tenant} has used up its rate limit for {retry_after_ms} ms");
            let failure = Failure::refused(ErrorCode::RateLimited, detail);
            return Err(Failure { retry_after_ms, ..failure });
        }
        *covered_at = covered_at.max(now) + self.rate.unit_time * cost as u32;
        Ok(())
    }

    /// Charges the cost that a reply has shown.
    pub(super) fn charge(&self, cost: usize) {
        *self.covered_at.lock() += self.rate.unit_time * cost as u32;
    }
}
