//! The Zipf distribution: the k-th most popular key is selected with a probability proportional to
//! 1 / k^0.99.
//!
//! Sampling is exact and needs no tables. YCSB uses the formula by Gray et al., an approximation
//! whose setup time is linear in the number of keys.
//!
//! YCSB also scrambles the ranks so that popular keys are not adjacent. Atoll hashes keys onto the
//! ring, which already spreads them over all partitions. But scrambling has a second effect: YCSB
//! draws one of [`YCSB_RANKS`] ranks, regardless of the number of keys, and hashes it to a key. The
//! most popular keys thus get less traffic than under Zipf's law, and the rest is spread evenly.
//! For results comparable to YCSB, use `Distribution::Scrambled`.

use rand::RngExt;
use rand_distr::Distribution as _;

/// A Zipf distribution over the ranks 0 to count - 1. Rank 0 is the most popular.
#[derive(Clone, Copy)]
pub struct Zipf {
    count: f64,
    law: rand_distr::Zipf<f64>,
}

/// YCSB's constant: web-like skew. With 100,000 keys the first one gets 8 % of the traffic.
const EXPONENT: f64 = 0.99;

/// `ITEM_COUNT` of YCSB's `ScrambledZipfianGenerator`.
pub(crate) const YCSB_RANKS: u64 = 10_000_000_000;

impl Zipf {
    /// Creates a distribution over `count` ranks, at least one. It is exact up to 2^53.
    pub fn new(count: u64) -> Zipf {
        let count = count as f64;
        let law = rand_distr::Zipf::new(count, EXPONENT).expect("at least one rank");
        Zipf { count, law }
    }

    /// Samples a rank.
    pub fn draw(&self, rng: &mut impl RngExt) -> u64 {
        // Samples start at 1, and rounding may exceed the last rank by one (rand_distr issue 54).
        self.law.sample(rng).min(self.count) as u64 - 1
    }
}

#[cfg(test)]
mod tests {
    use rand::{SeedableRng as _, rngs::SmallRng};

    use super::*;

    /// The chi-square statistic must be within five standard deviations.
    #[test]
    fn rank_frequencies_follow_zipfs_law() {
        for count in [1, 2, 3, 10, 100, 1000] {
            let (zipf, mut rng) = (Zipf::new(count.into()), SmallRng::seed_from_u64(7));
            let mut observed = vec![0u32; count as usize];
            for _ in 0..DRAWS {
                observed[zipf.draw(&mut rng) as usize] += 1;
            }
            let law = law(count);
            let distance: f64 = (observed.iter().zip(&law))
                .map(|(observed, share)| {
                    let expected = share * f64::from(DRAWS);
                    (f64::from(*observed) - expected).powi(2) / expected
                })
                .sum();
            let freedom = f64::from(count - 1);
            let bound = freedom + 5.0 * (2.0 * freedom).sqrt();
            assert!(distance <= bound, "{count} ranks: {distance} above {bound}");
        }
    }

    /// With many keys no single rank can be checked, but the head, the middle and the tail can.
    #[test]
    fn head_and_tail_frequencies_are_correct_for_100_000_keys() {
        let count = 100_000;
        let (zipf, mut rng) = (Zipf::new(count.into()), SmallRng::seed_from_u64(7));
        let bounds = [1, 2, 10, 64, 1000, 10_000, count];
        let mut observed = [0u32; 7];
        for _ in 0..DRAWS {
            let rank = u32::try_from(zipf.draw(&mut rng)).expect("the rank is in range");
            assert!(rank < count);
            for (bound, observed) in bounds.iter().zip(&mut observed) {
                *observed += u32::from(rank < *bound);
            }
        }
        let law = law(count);
        for (bound, observed) in bounds.into_iter().zip(observed) {
            let expected: f64 = law[..bound as usize].iter().sum();
            let share = f64::from(observed) / f64::from(DRAWS);
            let sigma = (expected * (1.0 - expected) / f64::from(DRAWS)).sqrt();
            assert!((share - expected).abs() <= 5.0 * sigma + 1e-9, "first {bound}: {share}");
        }
        assert!(
            (law[0] - 0.08).abs() < 0.005,
            "must match the documentation of EXPONENT: {}",
            law[0]
        );
    }

    #[test]
    fn the_same_seed_draws_the_same_ranks() {
        let draw = |seed| {
            let (zipf, mut rng) = (Zipf::new(1000), SmallRng::seed_from_u64(seed));
            (0..100).map(|_| zipf.draw(&mut rng)).collect::<Vec<_>>()
        };
        assert_eq!(draw(1), draw(1));
        assert_ne!(draw(1), draw(2));
    }

    const DRAWS: u32 = 200_000;

    /// Returns the probability of each rank, computed directly as a reference.
    fn law(count: u32) -> Vec<f64> {
        let weights: Vec<f64> =
            (1..=count).map(|rank| 1.0 / f64::from(rank).powf(EXPONENT)).collect();
        let all: f64 = weights.iter().sum();
        weights.into_iter().map(|weight| weight / all).collect()
    }
}
