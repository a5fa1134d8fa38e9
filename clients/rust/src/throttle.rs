//! Client-side load shedding.
//!
//! An overloaded node rejects requests immediately
//! ([`ErrorCode::Overloaded`](atoll_wire::ErrorCode)). Rejecting is cheap but not free, and a node
//! that receives ten times its capacity would spend its time on rejections. A client that receives
//! mostly rejections therefore fails some requests locally, and sends about [`SENT_PER_ACCEPTED`]
//! times as many as the nodes accept. The surplus detects when capacity returns. (See "adaptive
//! throttling" in Google's SRE book, chapter 21.)
//!
//! Only replies are counted, never timeouts, so nodes that are merely slow are not throttled.

use std::time::Duration;

use parking_lot::Mutex;
use rand::RngExt;
use tokio::time::Instant;

/// The number of requests sent for each one that is accepted.
const SENT_PER_ACCEPTED: f64 = 1.5;

/// The number of rejections that cause no throttling: about one burst from a few dozen concurrent
/// callers.
const TOLERATED_REJECTIONS: f64 = 64.0;

/// The time after which a reply has half its weight.
const DECAY_HALVING_TIME: Duration = Duration::from_millis(300);

/// The interval at which the counts decay.
const DECAY_INTERVAL: Duration = Duration::from_millis(50);

/// An adaptive throttle based on the outcomes of a client's recent requests.
pub(crate) struct Throttle(Mutex<ThrottleCounts>);

struct ThrottleCounts {
    accepted: f64,
    /// Requests rejected by the nodes or by this throttle.
    refused: f64,
    decayed_at: Instant,
}

impl Default for Throttle {
    fn default() -> Self {
        Throttle(Mutex::new(ThrottleCounts {
            accepted: 0.0,
            refused: 0.0,
            decayed_at: Instant::now(),
        }))
    }
}

impl Throttle {
    /// Returns true if a request may be sent. A throttled request counts as rejected.
    pub(crate) fn may_send(&self, rng: &mut impl RngExt) -> bool {
        let mut counts = self.0.lock();
        counts.decay();
        let total = counts.accepted + counts.refused;
        let surplus = total - SENT_PER_ACCEPTED * counts.accepted - TOLERATED_REJECTIONS;
        let is_allowed = surplus <= 0.0 || rng.random::<f64>() * total >= surplus;
        if !is_allowed {
            counts.refused += 1.0;
        }
        is_allowed
    }

    /// Records a reply. `accepted` is false only if the node rejected the request as overloaded.
    pub(crate) fn record_reply(&self, accepted: bool) {
        let mut counts = self.0.lock();
        let count = if accepted { &mut counts.accepted } else { &mut counts.refused };
        *count += 1.0;
    }
}

impl ThrottleCounts {
    fn decay(&mut self) {
        let elapsed = self.decayed_at.elapsed();
        if elapsed >= DECAY_INTERVAL {
            let factor = (-elapsed.as_secs_f64() / DECAY_HALVING_TIME.as_secs_f64()).exp2();
            self.accepted *= factor;
            self.refused *= factor;
            self.decayed_at += elapsed;
        }
    }
}

#[cfg(test)]
mod tests {
    use rand::{SeedableRng as _, rngs::SmallRng};

    use super::*;

    /// Offers `per_ms` requests per millisecond for `ms` milliseconds to nodes that accept
    /// `capacity` per millisecond. Returns the number sent.
    async fn offer_load(throttle: &Throttle, ms: u32, per_ms: u32, capacity: u32) -> u32 {
        let mut rng = SmallRng::seed_from_u64(1);
        let mut total_sent = 0;
        for _ in 0..ms {
            let sent = (0..per_ms).filter(|_| throttle.may_send(&mut rng)).count() as u32;
            (0..sent).for_each(|index| throttle.record_reply(index < capacity));
            total_sent += sent;
            tokio::time::advance(Duration::from_millis(1)).await;
        }
        total_sent
    }

    /// Nodes with a capacity of 10 requests per millisecond receive 15 of 100 offered, and all
    /// of 14. When their capacity rises to 100, they soon receive the full load.
    #[tokio::test(start_paused = true)]
    async fn client_sends_one_and_a_half_times_the_accepted_rate() {
        let throttle = Throttle::default();
        offer_load(&throttle, 3000, 100, 10).await;
        let sent = offer_load(&throttle, 1000, 100, 10).await;
        assert!((14_500..=16_500).contains(&sent), "{sent}");
        offer_load(&throttle, 3000, 14, 10).await;
        assert_eq!(offer_load(&throttle, 1000, 14, 10).await, 14_000);
        offer_load(&throttle, 3000, 100, 10).await;
        offer_load(&throttle, 3000, 100, 100).await;
        assert_eq!(offer_load(&throttle, 1000, 100, 100).await, 100_000);
    }

    #[tokio::test(start_paused = true)]
    async fn few_rejections_or_missing_replies_do_not_throttle() {
        let (throttle, mut rng) = (Throttle::default(), SmallRng::seed_from_u64(1));
        assert!((0..10_000).all(|_| throttle.may_send(&mut rng)), "no replies yet");
        (0..64).for_each(|_| throttle.record_reply(false));
        assert!((0..10_000).all(|_| throttle.may_send(&mut rng)));
        (0..1000).for_each(|_| throttle.record_reply(false));
        assert!(!(0..100).all(|_| throttle.may_send(&mut rng)));
    }
}
