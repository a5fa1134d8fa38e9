//! Exponential backoff.

use std::time::Duration;

use tokio::time::Instant;

/// The delays between the attempts at one piece of work. The default is the state before the first
/// failure. The limits are arguments, because some depend on the peer or on its distance.
#[derive(Default)]
pub struct Backoff {
    /// The previous delay.
    delay: Duration,
    /// The earliest time of the next attempt, or `None` if it need not wait.
    pub retry_at: Option<Instant>,
}

impl Backoff {
    /// Returns `min` at first, and then twice the previous delay, up to `max`.
    pub fn next_delay(&mut self, min: Duration, max: Duration) -> Duration {
        self.delay = (self.delay * 2).clamp(min, max);
        self.delay
    }

    /// Schedules the next attempt after the [next delay](Self::next_delay), which it returns.
    pub fn postpone(&mut self, now: Instant, min: Duration, max: Duration) -> Duration {
        self.retry_at = Some(now + self.next_delay(min, max));
        self.delay
    }

    /// Returns true if the next attempt may start.
    pub fn is_due(&self, now: Instant) -> bool {
        self.retry_at.is_none_or(|at| at <= now)
    }

    /// Starts again from the shortest delay. An attempt that is already scheduled keeps its time.
    pub fn reset(&mut self) {
        self.delay = Duration::ZERO;
    }

    /// Like [`Backoff::reset`], but also brings the next attempt forward to `latest`.
    pub fn hasten(&mut self, latest: Instant) {
        self.reset();
        self.retry_at = self.retry_at.min(Some(latest));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIN: Duration = Duration::from_secs(5);
    const MAX: Duration = Duration::from_secs(120);

    #[test]
    fn delay_doubles_up_to_the_maximum_until_it_is_reset() {
        let (mut backoff, now) = (Backoff::default(), Instant::now());
        assert!(backoff.is_due(now));
        let delays = [(); 7].map(|()| backoff.postpone(now, MIN, MAX).as_secs());
        assert_eq!(delays, [5, 10, 20, 40, 80, 120, 120]);
        backoff.reset();
        assert!(!backoff.is_due(now + Duration::from_secs(119)) && backoff.is_due(now + MAX));
        assert_eq!(backoff.next_delay(MIN, MAX), MIN);
    }

    #[test]
    fn hastening_never_delays_an_attempt() {
        let (mut backoff, now) = (Backoff::default(), Instant::now());
        backoff.hasten(now + MIN);
        assert!(backoff.is_due(now));
        backoff.postpone(now, MAX, MAX);
        backoff.hasten(now + MIN);
        backoff.hasten(now + 2 * MIN);
        assert_eq!(backoff.retry_at, Some(now + MIN));
    }
}
