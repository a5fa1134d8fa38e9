//! Estimates one-way latencies from measured round trips.
//!
//! The two directions are assumed to be independent and identically distributed, so the one-way
//! distribution is the one whose sum of two samples matches the measurements. It is found by
//! expectation maximization (Dempster, Laird and Rubin 1977): split each round trip according to
//! the current estimate, and use the result as the next estimate.
//!
//! Halving each round trip would ignore that one direction alone can be slow. Splitting it
//! uniformly at random would turn a one-way time of 10 ± 5 ms into one of up to 25 ms.

use rand::RngExt;

/// The number of bins. A node reports 64 quantiles, so more would add nothing.
const BINS: usize = 64;

/// The number of EM iterations. More would start to fit the edges of the measured buckets.
const ITERATIONS: usize = 100;

/// Splits round-trip times into their two directions.
#[derive(Clone, Debug)]
pub(super) struct OneWaySplitter {
    /// The shortest round trip.
    minimum: f64,
    /// The width of a bin, or 0 if all round trips are equal.
    width: f64,
    /// For each round-trip bin, the cumulative distribution of the first direction.
    firsts: Vec<Vec<f64>>,
}

impl OneWaySplitter {
    /// Fits the distribution to round-trip times, which must be sorted and not empty.
    pub fn fit(round_trips: &[f64]) -> OneWaySplitter {
        // Exclude the slowest 2 %, so that outliers do not use up the bins.
        let minimum = round_trips[0];
        let maximum = round_trips[round_trips.len() * 49 / 50];
        let width = (maximum - minimum) / BINS as f64;
        if width <= 0.0 {
            return OneWaySplitter { minimum, width: 0.0, firsts: Vec::new() };
        }
        let mut counts = [0.0; BINS];
        for time in round_trips.iter().filter(|time| **time <= maximum) {
            counts[(((time - minimum) / width) as usize).min(BINS - 1)] += 1.0;
        }
        let all: f64 = counts.iter().sum();
        let mut distribution = [1.0 / BINS as f64; BINS];
        for _ in 0..ITERATIONS {
            let mut next = [0.0; BINS];
            for (sum, count) in counts.iter().enumerate() {
                let probability: f64 = pairs(&distribution, sum).sum();
                if probability > 0.0 {
                    let weight = count / all / probability;
                    let cut = pairs(&distribution, sum).map(|pair| pair * weight);
                    next.iter_mut().zip(cut).for_each(|(next, cut)| *next += cut);
                }
            }
            distribution = next;
        }
        let up_to = |sum| {
            let add = |so_far: &mut f64, pair| {
                *so_far += pair;
                Some(*so_far)
            };
            pairs(&distribution, sum).scan(0.0, add).collect()
        };
        OneWaySplitter { minimum, width, firsts: (0..BINS).map(up_to).collect() }
    }

    /// Samples the time of one direction, given the round-trip time.
    pub fn split(&self, round_trip: f64, rng: &mut impl RngExt) -> f64 {
        let excess = round_trip - self.minimum;
        if excess <= 0.0 || self.width == 0.0 {
            return round_trip / 2.0;
        }
        let part = (excess / self.width) as usize;
        let uniform: f64 = rng.random();
        let share = match self.firsts.get(part).map(|up_to| (up_to, up_to[part])) {
            Some((up_to, all)) if all > 0.0 => {
                let roll = rng.random::<f64>() * all;
                let first = up_to.partition_point(|so_far| *so_far < roll);
                (first as f64 + uniform) / (part + 1) as f64
            }
            _ => uniform, // an outlier may be due to either direction
        };
        self.minimum / 2.0 + excess * share
    }
}

/// Returns the probability of each pair of bins that adds up to `sum`, ordered by the first bin.
fn pairs(distribution: &[f64; BINS], sum: usize) -> impl Iterator<Item = f64> {
    (0..=sum).map(move |first| distribution[first] * distribution[sum - first])
}

#[cfg(test)]
mod tests {
    use rand::{SeedableRng as _, rngs::SmallRng};

    use super::*;

    /// Samples known one-way distributions, fits only their sums, and compares the deciles relative
    /// to the range between the first and the last decile.
    #[test]
    fn one_way_distribution_is_recovered_from_round_trips() {
        let mut rng = SmallRng::seed_from_u64(1);
        let even = |rng: &mut SmallRng| 5.0 + 10.0 * rng.random::<f64>();
        let exponential = |rng: &mut SmallRng| 1.0 - 3.0 * (1.0 - rng.random::<f64>()).ln();
        let bell = |rng: &mut SmallRng| 10.0 + (0..12).map(|_| rng.random::<f64>()).sum::<f64>();
        let kinds: [&dyn Fn(&mut SmallRng) -> f64; 3] = [&even, &exponential, &bell];
        for (kind, draw) in kinds.iter().enumerate() {
            let mut one_way: Vec<f64> = (0..20_000).map(|_| draw(&mut rng)).collect();
            let mut round_trips: Vec<f64> =
                one_way.iter().map(|first| first + draw(&mut rng)).collect();
            round_trips.sort_unstable_by(f64::total_cmp);
            let splitter = OneWaySplitter::fit(&round_trips);
            let mut estimated: Vec<f64> = round_trips
                .iter()
                .map(|round_trip| splitter.split(*round_trip, &mut rng))
                .collect();
            for times in [&mut one_way, &mut estimated] {
                times.sort_unstable_by(f64::total_cmp);
            }
            let range = one_way[18_000] - one_way[2_000];
            for tenth in 1..10 {
                let (actual, estimate) = (one_way[tenth * 2_000], estimated[tenth * 2_000]);
                let off = (estimate - actual) / range;
                assert!(off.abs() < 0.05, "kind {kind}, decile {tenth}: {actual} {estimate}");
            }
        }
    }

    #[test]
    fn constant_round_trips_are_split_in_half() {
        let mut rng = SmallRng::seed_from_u64(1);
        assert_eq!(OneWaySplitter::fit(&[8.0; 100]).split(8.0, &mut rng), 4.0);
        assert_eq!(OneWaySplitter::fit(&[0.0; 100]).split(0.0, &mut rng), 0.0);
    }
}
