//! Decides whether and when a bulk job retries: exponential backoff with jitter.

use std::time::Duration;

use atoll_wire::ErrorCode;
use tokio::time::Instant;

use crate::{RequestError, attempt::is_transient, random::Random};

/// The time without any success after which overload is reported as an error.
const OVERLOAD_PATIENCE: Duration = Duration::from_secs(60);

/// The number of retries after failures other than overload.
const FAILURE_RETRIES: u32 = 3;

/// The bounds of the mean delay, which doubles with each retry.
const DELAY_MIN: Duration = Duration::from_millis(50);
const DELAY_MAX: Duration = Duration::from_secs(1);

/// The retry state of one batch.
pub(super) struct Backoff {
    delay: Duration,
    succeeded_at: Instant,
    /// The number of retries so far that followed a failure other than overload.
    failure_retries: u32,
    /// True if the next retry follows such a failure.
    has_failure: bool,
}

impl Backoff {
    pub(super) fn new() -> Backoff {
        let succeeded_at = Instant::now();
        Backoff { delay: DELAY_MIN, succeeded_at, failure_retries: 0, has_failure: false }
    }

    /// Records that a request of the batch has succeeded.
    pub(super) fn record_success(&mut self) {
        self.succeeded_at = Instant::now();
    }

    /// Returns true if a request that failed with this error is retried after [`Backoff::wait`].
    pub(super) fn allows(&mut self, error: &RequestError) -> bool {
        if is_overload(error) {
            if let RequestError::Failed(failure) = error {
                self.delay = self.delay.max(Duration::from_millis(failure.retry_after_ms.into()));
            }
            return self.succeeded_at.elapsed() < OVERLOAD_PATIENCE;
        }
        let is_allowed = is_transient(error) && self.failure_retries < FAILURE_RETRIES;
        self.has_failure |= is_allowed;
        is_allowed
    }

    /// Waits before the next attempt.
    pub(super) async fn wait(&mut self, random: &Random) {
        self.failure_retries += u32::from(std::mem::take(&mut self.has_failure));
        tokio::time::sleep(self.delay.mul_f64(0.5 + random.value::<f64>())).await;
        self.delay = (self.delay * 2).min(DELAY_MAX);
    }
}

/// Returns true if a node or the client rejected the request in order to shed load.
pub(super) fn is_overload(error: &RequestError) -> bool {
    matches!(error, RequestError::Throttled)
        || matches!(error.code(), Some(ErrorCode::Overloaded | ErrorCode::RateLimited))
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn count_retries(backoff: &mut Backoff, error: &RequestError) -> u32 {
        let mut retries = 0;
        while backoff.allows(error) {
            backoff.wait(&Random::default()).await;
            retries += 1;
        }
        retries
    }

    #[tokio::test(start_paused = true)]
    async fn overload_is_retried_for_a_minute_and_does_not_use_up_other_retries() {
        let refused = |code| RequestError::refused(code, String::new());
        let (mut backoff, started_at) = (Backoff::new(), Instant::now());
        let retries = count_retries(&mut backoff, &refused(ErrorCode::Overloaded)).await;
        assert!((40..130).contains(&retries) && started_at.elapsed() >= OVERLOAD_PATIENCE);
        backoff.record_success();
        assert!(backoff.allows(&RequestError::Throttled));
        assert_eq!(count_retries(&mut backoff, &refused(ErrorCode::ValueTooLarge)).await, 0);
        assert_eq!(count_retries(&mut backoff, &refused(ErrorCode::DeadlinePassed)).await, 3);
    }
}
