//! A pure model of one faulty link, which decides the delivery of each datagram in sequence.
//!
//! Faults apply in this order: cut, drop, bandwidth queueing, delay and jitter, reordering,
//! duplication. Every datagram consumes the same number of random values regardless of the faults,
//! so for a given seed, its random decisions do not depend on the outcomes of earlier datagrams.

use atoll_wire::faults::{self, LinkFault};

use crate::rng::SeededRng;

/// The outcome for one datagram.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DatagramOutcome {
    /// The datagram is dropped.
    Lost,
    /// The datagram is delivered.
    Arrives {
        /// The delivery time in microseconds.
        at_micros: u64,
        /// True if it is delivered twice.
        duplicated: bool,
    },
}

/// One link, in one direction.
#[derive(Debug)]
pub(crate) struct LinkModel {
    rules: Vec<LinkFault>,
    rng: SeededRng,
    /// The time at which the last datagram finishes transmission under the bandwidth limit.
    free_at: u64,
    /// The latest arrival time among datagrams that are not reordered.
    last_arrival: u64,
}

/// The combined effect of the rules that are active at one time.
#[derive(Debug, Default)]
struct CombinedFaults {
    has_rules: bool,
    cut: bool,
    drop: Millionths,
    delay_ms: u64,
    jitter_ms: u64,
    duplicate: Millionths,
    reorder: Millionths,
    bandwidth_bits: Option<u64>,
}

/// A probability in millionths.
#[derive(Clone, Copy, Debug, Default)]
struct Millionths(u64);

impl Millionths {
    /// Combines this with the probability of an independent event, giving the probability of
    /// either.
    fn or(&mut self, probability: Option<faults::Probability>) {
        let more = probability.map_or(0, |probability| u64::from(probability.millionths()));
        self.0 = MILLION - (MILLION - self.0) * (MILLION - more) / MILLION;
    }

    fn occurs(self, random: u64) -> bool {
        random % MILLION < self.0
    }
}

impl LinkModel {
    /// Creates the model of a link. Links with different numbers get different random sequences
    /// from the same seed.
    pub(crate) fn new(seed: u32, link: u64, rules: Vec<LinkFault>) -> LinkModel {
        // Hash the link number and seed, so that the sequences of adjacent links do not overlap.
        let link_seed = SeededRng::from_seed(link).next_u64()
            ^ SeededRng::from_seed(u64::from(seed)).next_u64();
        let mut rng = SeededRng::from_seed(link_seed);
        LinkModel { rules, rng: rng.split(), free_at: 0, last_arrival: 0 }
    }

    pub(crate) fn has_rules_at(&self, wall_ms: u64) -> bool {
        self.combined_at(wall_ms).has_rules
    }

    pub(crate) fn is_cut_at(&self, wall_ms: u64) -> bool {
        self.combined_at(wall_ms).cut
    }

    /// Decides the outcome for the next datagram, which has the given size and is sent at `now`.
    pub(crate) fn decide_outcome(
        &mut self,
        bytes: usize,
        now: u64,
        wall_ms: u64,
    ) -> DatagramOutcome {
        let random = [(); DRAWS].map(|()| self.rng.next_u64());
        let [drop_draw, jitter_draw, reorder_draw, duplicate_draw] = random;
        let combined = self.combined_at(wall_ms);
        if combined.cut || combined.drop.occurs(drop_draw) {
            return DatagramOutcome::Lost;
        }
        let Some(leaves_at) = self.leaves_at(bytes, now, combined.bandwidth_bits) else {
            return DatagramOutcome::Lost;
        };
        let shortest = (combined.delay_ms - combined.jitter_ms.min(combined.delay_ms)) * 1000;
        let spread = 2 * combined.jitter_ms.min(combined.delay_ms) * 1000 + 1;
        let arrives_at = leaves_at + shortest + jitter_draw % spread;
        let at_micros = if combined.reorder.occurs(reorder_draw) {
            arrives_at + REORDER_DELAY_MICROS
        } else {
            self.last_arrival = self.last_arrival.max(arrives_at);
            self.last_arrival
        };
        DatagramOutcome::Arrives {
            at_micros,
            duplicated: combined.duplicate.occurs(duplicate_draw),
        }
    }

    /// Returns the time at which a datagram finishes transmission, or `None` if it would be queued
    /// for too long.
    fn leaves_at(&mut self, bytes: usize, now: u64, bandwidth_bits: Option<u64>) -> Option<u64> {
        let Some(bits_per_second) = bandwidth_bits else { return Some(now) };
        let starts_at = self.free_at.max(now);
        if starts_at - now > QUEUE_DELAY_MICROS_MAX {
            return None;
        }
        let bits = bytes as u64 * 8;
        self.free_at = starts_at + (bits * MILLION).div_ceil(bits_per_second);
        Some(self.free_at)
    }

    fn combined_at(&self, wall_ms: u64) -> CombinedFaults {
        let mut combined = CombinedFaults::default();
        let is_active = |rule: &&LinkFault| rule.when.is_none_or(|when| when.is_active_at(wall_ms));
        for rule in self.rules.iter().filter(is_active) {
            combined.has_rules = true;
            combined.cut |= rule.cut;
            combined.drop.or(rule.drop);
            combined.delay_ms += u64::from(rule.delay_ms.unwrap_or(0));
            combined.jitter_ms += u64::from(rule.jitter_ms.unwrap_or(0));
            combined.duplicate.or(rule.duplicate);
            combined.reorder.or(rule.reorder);
            let narrower = combined.bandwidth_bits.into_iter().chain(rule.bandwidth_bits).min();
            combined.bandwidth_bits = narrower;
        }
        combined
    }
}

const MILLION: u64 = 1_000_000;

/// The number of random values that each datagram consumes.
const DRAWS: usize = 4;

/// The extra delay of a reordered datagram in microseconds. A few dozen datagrams overtake it on a
/// busy link, and none on an idle one.
const REORDER_DELAY_MICROS: u64 = 10_000;

/// The maximum queueing time under a bandwidth limit, in microseconds. It models a router's buffer.
const QUEUE_DELAY_MICROS_MAX: u64 = 200_000;

#[cfg(test)]
mod tests {
    use atoll_ring::NodeId;
    use atoll_wire::faults::FaultWindow;

    use super::*;

    fn no_fault() -> LinkFault {
        LinkFault::new(NodeId(2), "test")
    }

    fn probability(millionths: u32) -> Option<faults::Probability> {
        faults::Probability::from_millionths(millionths)
    }

    fn model(rules: &[LinkFault]) -> LinkModel {
        LinkModel::new(7, 1, rules.to_vec())
    }

    /// Returns the deliveries of `count` datagrams of 1250 bytes, sent one per millisecond.
    fn deliveries(model: &mut LinkModel, count: u64) -> Vec<DatagramOutcome> {
        (0..count).map(|number| model.decide_outcome(1250, number * 1000, 0)).collect()
    }

    /// Returns the latency of each delivered datagram in microseconds.
    fn latencies(deliveries: &[DatagramOutcome]) -> Vec<u64> {
        let sent = (0..).step_by(1000);
        let arrived = sent.zip(deliveries).filter_map(|(sent, delivery)| match delivery {
            DatagramOutcome::Lost => None,
            DatagramOutcome::Arrives { at_micros, .. } => Some(at_micros - sent),
        });
        arrived.collect()
    }

    /// The tolerance is five standard deviations. Two rules act as independent events.
    #[test]
    fn observed_rates_match_configured_probabilities() {
        const COUNT: u64 = 40_000;
        let check =
            |rules: &[LinkFault], millionths: f64, happened: fn(&DatagramOutcome) -> bool| {
                let observed = deliveries(&mut model(rules), COUNT)
                    .iter()
                    .filter(|delivery| happened(delivery))
                    .count();
                let p = millionths / 1e6;
                let expected = p * COUNT as f64;
                let deviation = (expected * (1.0 - p)).sqrt();
                let error = (observed as f64 - expected).abs();
                assert!(error <= 5.0 * deviation, "{rules:?}: {observed} of {COUNT}");
            };
        let is_lost = |delivery: &DatagramOutcome| *delivery == DatagramOutcome::Lost;
        let is_double = |delivery: &DatagramOutcome| {
            matches!(delivery, DatagramOutcome::Arrives { duplicated: true, .. })
        };
        for millionths in [1_000, 50_000, 500_000, 1_000_000] {
            let dropping = LinkFault { drop: probability(millionths), ..no_fault() };
            check(&[dropping], f64::from(millionths), is_lost);
            let doubling = LinkFault { duplicate: probability(millionths), ..no_fault() };
            check(&[doubling], f64::from(millionths), is_double);
        }
        let half = LinkFault { drop: probability(500_000), ..no_fault() };
        check(&[half.clone(), half], 750_000.0, is_lost);
        let reordering = LinkFault { reorder: probability(100_000), ..no_fault() };
        let overtaken = deliveries(&mut model(&[reordering]), COUNT);
        let late = latencies(&overtaken)
            .iter()
            .filter(|latency| **latency >= REORDER_DELAY_MICROS)
            .count();
        assert!((3_600..4_400).contains(&late), "{late}");
    }

    /// Adding other faults does not change the drops, but another seed or link does.
    #[test]
    fn same_seed_drops_same_datagrams() {
        let flaky = LinkFault { drop: probability(300_000), ..no_fault() };
        let lost = |mut model: LinkModel| -> Vec<bool> {
            deliveries(&mut model, 500)
                .iter()
                .map(|delivery| *delivery == DatagramOutcome::Lost)
                .collect()
        };
        let first = lost(model(std::slice::from_ref(&flaky)));
        assert_eq!(lost(model(std::slice::from_ref(&flaky))), first);
        let slow = LinkFault { delay_ms: Some(40), jitter_ms: Some(10), ..no_fault() };
        assert_eq!(lost(model(&[slow, flaky.clone()])), first);
        assert_ne!(lost(LinkModel::new(8, 1, vec![flaky.clone()])), first);
        assert_ne!(lost(LinkModel::new(7, 2, vec![flaky])), first);
    }

    /// Jitter varies the delay in both directions. Order is preserved even if datagrams are spaced
    /// more closely than the jitter.
    #[test]
    fn jitter_stays_in_range_and_preserves_order() {
        let slow = LinkFault { delay_ms: Some(40), ..no_fault() };
        assert!(
            latencies(&deliveries(&mut model(&[slow]), 100))
                .iter()
                .all(|latency| *latency == 40_000)
        );
        let jittering = LinkFault { delay_ms: Some(40), jitter_ms: Some(10), ..no_fault() };
        let deliveries = deliveries(&mut model(&[jittering]), 2000);
        let latencies_micros = latencies(&deliveries);
        let (least, most) = (
            latencies_micros.iter().min().expect("some"),
            latencies_micros.iter().max().expect("some"),
        );
        assert!(*least >= 30_000 && *most <= 50_000, "{least} to {most}");
        assert!(*least < 40_000 && *most > 49_000, "{least} to {most}");
        let arrivals = deliveries.iter().map(|delivery| match delivery {
            DatagramOutcome::Arrives { at_micros, .. } => *at_micros,
            DatagramOutcome::Lost => unreachable!("nothing is dropped"),
        });
        assert!(arrivals.is_sorted());
    }

    #[test]
    fn reordered_datagrams_are_overtaken() {
        let reordering =
            LinkFault { delay_ms: Some(5), reorder: probability(200_000), ..no_fault() };
        let latencies_micros = latencies(&deliveries(&mut model(&[reordering]), 500));
        assert!(
            latencies_micros
                .iter()
                .all(|latency| [5_000, 5_000 + REORDER_DELAY_MICROS].contains(latency))
        );
        let late = latencies_micros.iter().filter(|latency| **latency > 5_000).count();
        assert!((50..150).contains(&late), "{late}");
    }

    /// At 1 Mbit/s, a 1250-byte datagram takes 10 ms. At one datagram per millisecond, the queue
    /// grows to its limit, after which nine in ten are dropped. The rest leave at the link's rate.
    #[test]
    fn bandwidth_spaces_datagrams() {
        let narrow = LinkFault { bandwidth_bits: Some(1_000_000), ..no_fault() };
        let deliveries = deliveries(&mut model(std::slice::from_ref(&narrow)), 2000);
        let arrivals: Vec<u64> = deliveries
            .iter()
            .filter_map(|delivery| match delivery {
                DatagramOutcome::Arrives { at_micros, .. } => Some(*at_micros),
                DatagramOutcome::Lost => None,
            })
            .collect();
        assert_eq!(arrivals[0], 10_000);
        assert!(arrivals.windows(2).all(|two| two[1] - two[0] == 10_000));
        assert!((200..=222).contains(&arrivals.len()), "{}", arrivals.len());
        let max_latency = latencies(&deliveries).into_iter().max().expect("some");
        assert!(max_latency <= QUEUE_DELAY_MICROS_MAX + 10_000, "{max_latency}");
        // The lower of two bandwidth limits applies.
        let wide = LinkFault { bandwidth_bits: Some(100_000_000), ..no_fault() };
        let both = self::deliveries(&mut model(&[wide, narrow]), 2000);
        assert_eq!(both, deliveries);
    }

    #[test]
    fn rules_apply_within_their_windows_and_delays_add_up() {
        let when = Some(FaultWindow { from_ms: 10, until_ms: Some(20), every_ms: None });
        let slow = LinkFault { delay_ms: Some(3), ..no_fault() };
        let cut = LinkFault { cut: true, when, ..no_fault() };
        let slower = LinkFault { delay_ms: Some(4), when, ..no_fault() };
        let mut link = model(&[slow.clone(), cut]);
        assert_eq!(
            link.decide_outcome(9, 0, 9),
            DatagramOutcome::Arrives { at_micros: 3000, duplicated: false }
        );
        assert_eq!(link.decide_outcome(9, 0, 10), DatagramOutcome::Lost);
        assert!(link.is_cut_at(19) && !link.is_cut_at(20));
        assert_eq!(
            link.decide_outcome(9, 9, 20),
            DatagramOutcome::Arrives { at_micros: 3009, duplicated: false }
        );
        let mut link = model(&[slow, slower.clone()]);
        assert_eq!(
            link.decide_outcome(9, 0, 15),
            DatagramOutcome::Arrives { at_micros: 7000, duplicated: false }
        );
        assert!(!model(&[slower]).has_rules_at(25));
    }
}
