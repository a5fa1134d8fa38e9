//! Limits each token's requests in progress while several tokens share a busy gateway.
//!
//! A node cannot see the time that a request spends in the gateway, where it waits behind every
//! other request in progress. That wait is also the lateness of a timer. While it is long, the
//! window is halved, like that of a node, and otherwise it grows slowly.

use std::{sync::Arc, time::Duration};

use tokio::time::{Instant, sleep_until};

use super::{Pool, Quotas, REQUEST_WEIGHT_MAX};

/// The interval at which the window is adjusted.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(50);

/// The lateness from which the gateway is busy. Timers have a resolution of one millisecond.
const LATENESS_MAX: Duration = Duration::from_millis(3);

/// The time for which the gateway counts as shared after two tokens had requests in progress.
const SHARED_TIME: Duration = Duration::from_secs(10);

/// Adjusts the window of [`Pool::Requests`]. Never returns.
pub(crate) async fn adjust_window(quotas: Arc<Quotas>) {
    let mut shared_until = Instant::now();
    loop {
        let due = Instant::now() + SAMPLE_INTERVAL;
        sleep_until(due).await;
        let mut usage = quotas.pools[Pool::Requests as usize].lock();
        if std::mem::take(&mut usage.was_shared) {
            shared_until = due + SHARED_TIME;
        }
        let capacity = Pool::Requests.capacity();
        let window = usage.window.unwrap_or(capacity);
        let window = match due.elapsed() > LATENESS_MAX {
            true => (window / 2).max(REQUEST_WEIGHT_MAX),
            false => window + window / 16,
        };
        usage.window = (due < shared_until && window < capacity).then_some(window);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use tokio::time::{advance, sleep};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn window_shrinks_only_while_the_gateway_is_both_busy_and_shared() {
        let quotas = Quotas::new(1);
        tokio::spawn(adjust_window(quotas.clone()));
        let (heavy, light) = (quotas.account("heavy"), quotas.account("light"));
        (0..50).for_each(|_| heavy.record_response(0));
        let concurrency =
            || Vec::from_iter(std::iter::from_fn(|| heavy.acquire_request().now_or_never())).len();
        let stay_busy = async || {
            for _ in 0..20 {
                advance(2 * SAMPLE_INTERVAL).await;
            }
        };
        stay_busy().await;
        assert_eq!(concurrency(), 409);
        drop((heavy.acquire_request().await, light.acquire_request().await));
        sleep(Duration::from_secs(1)).await;
        assert_eq!(concurrency(), 409);
        stay_busy().await;
        assert_eq!(concurrency(), 32);
        sleep(Duration::from_secs(4)).await;
        assert_eq!(concurrency(), 409);
    }
}
