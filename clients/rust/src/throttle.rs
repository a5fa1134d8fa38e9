//! Client-side load shedding: what a client does not even send.
//!
//! A node that has too much to do refuses at once ([`ErrorCode::Overloaded`](atoll_wire::ErrorCode)). That costs it little, but not
//! nothing, and whoever is asked for ten times what it can do would be busy with refusing. So a client that hears mostly refusals
//! refuses some of its requests itself, before they are sent: it sends about [`SENT_PER_TAKEN_ON`] times as many as the nodes take
//! on. The surplus finds out when they can do more. ("Adaptive throttling" in Google's SRE book, chapter 21.)
//!
//! Only answers count, never their absence: nodes that are merely slow get everything.

use std::time::Duration;

use parking_lot::Mutex;
use rand::Rng;
use tokio::time::Instant;

/// So many requests are sent for each one that is taken on.
const SENT_PER_TAKEN_ON: f64 = 1.5;

/// Refusals that change nothing: as many as a few dozen callers hear that come at the same moment, once.
const REFUSED_FREE: f64 = 64.0;

/// After so long an answer counts half.
const HALF_LIFE: Duration = Duration::from_millis(300);

/// How often the counts are made smaller.
const TICK: Duration = Duration::from_millis(50);

/// How the latest requests of a client have fared.
pub(crate) struct Throttle(Mutex<Fared>);

struct Fared {
    taken_on: f64,
    /// By the nodes or here.
    refused: f64,
    at: Instant,
}

impl Default for Throttle {
    fn default() -> Self {
        Throttle(Mutex::new(Fared { taken_on: 0.0, refused: 0.0, at: Instant::now() }))
    }
}

impl Throttle {
    /// Whether a request may be sent. One that may not counts as refused.
    pub(crate) fn may_send(&self, dice: &mut impl Rng) -> bool {
        let mut fared = self.0.lock();
        fared.age();
        let all = fared.taken_on + fared.refused;
        let surplus = all - SENT_PER_TAKEN_ON * fared.taken_on - REFUSED_FREE;
        let may = surplus <= 0.0 || dice.random::<f64>() * all >= surplus;
        if !may {
            fared.refused += 1.0;
        }
        may
    }

    /// A node has answered: it took the request on, whatever came of it, or had too much to do.
    pub(crate) fn answered(&self, taken_on: bool) {
        let mut fared = self.0.lock();
        let count = if taken_on { &mut fared.taken_on } else { &mut fared.refused };
        *count += 1.0;
    }
}

impl Fared {
    fn age(&mut self) {
        let time = self.at.elapsed();
        if time >= TICK {
            let left = (-time.as_secs_f64() / HALF_LIFE.as_secs_f64()).exp2();
            self.taken_on *= left;
            self.refused *= left;
            self.at += time;
        }
    }
}

#[cfg(test)]
mod tests {
    use rand::{SeedableRng as _, rngs::SmallRng};

    use super::*;

    /// Asks so often per millisecond, for so long, nodes that take on the first `most` of each millisecond. Gives how many were sent.
    async fn ask(throttle: &Throttle, ms: u32, per_ms: u32, most: u32) -> u32 {
        let mut dice = SmallRng::seed_from_u64(1);
        let mut sent_in_all = 0;
        for _ in 0..ms {
            let sent = (0..per_ms).filter(|_| throttle.may_send(&mut dice)).count() as u32;
            (0..sent).for_each(|index| throttle.answered(index < most));
            sent_in_all += sent;
            tokio::time::advance(Duration::from_millis(1)).await;
        }
        sent_in_all
    }

    /// Nodes that can do ten per millisecond and are asked for a hundred get fifteen; for fourteen, all of them. When they can do a
    /// hundred again they soon get them.
    #[tokio::test(start_paused = true)]
    async fn nodes_get_half_as_much_again_as_they_take_on() {
        let throttle = Throttle::default();
        ask(&throttle, 3000, 100, 10).await;
        let sent = ask(&throttle, 1000, 100, 10).await;
        assert!((14_500..=16_500).contains(&sent), "{sent}");
        ask(&throttle, 3000, 14, 10).await;
        assert_eq!(ask(&throttle, 1000, 14, 10).await, 14_000);
        ask(&throttle, 3000, 100, 10).await;
        ask(&throttle, 3000, 100, 100).await;
        assert_eq!(ask(&throttle, 1000, 100, 100).await, 100_000);
    }

    /// Whoever is refused a few times, or hears nothing, is not held back.
    #[tokio::test(start_paused = true)]
    async fn a_few_refusals_and_silence_change_nothing() {
        let (throttle, mut dice) = (Throttle::default(), SmallRng::seed_from_u64(1));
        assert!((0..10_000).all(|_| throttle.may_send(&mut dice)), "nobody has answered yet");
        (0..64).for_each(|_| throttle.answered(false));
        assert!((0..10_000).all(|_| throttle.may_send(&mut dice)));
        (0..1000).for_each(|_| throttle.answered(false));
        assert!(!(0..100).all(|_| throttle.may_send(&mut dice)));
    }
}
