//! A latency histogram with four buckets per power of two.
//!
//! Unlike percentiles, histograms can be subtracted to cover an interval and added to combine
//! nodes.
//!
//! ```text
//!   bucket   0   1   2   3 │ 4    5    6    7   │ 8   …
//!   up to    1¼  1½  1¾  2 │ 2½   3    3½   4   │ 5 µs …   the last: beyond a minute
//! ```

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// The number of buckets: four per power of two, from 1 µs to over a minute.
pub const HISTOGRAM_BUCKETS: usize = 4 * 27;

/// A histogram of request latencies.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SparseHistogram {
    /// The index and count of each nonempty bucket, in order.
    counts: Vec<(u8, u64)>,
}

impl SparseHistogram {
    /// Creates a histogram from the counts of all buckets.
    pub fn from_counts(counts: [u64; HISTOGRAM_BUCKETS]) -> SparseHistogram {
        let all = (0u8..).zip(counts);
        SparseHistogram { counts: all.filter(|(_, count)| *count > 0).collect() }
    }

    /// Creates a histogram with one sample.
    pub fn of(time: Duration) -> SparseHistogram {
        SparseHistogram::from_counts(std::array::from_fn(|index| u64::from(index == bucket(time))))
    }

    /// Returns the number of samples.
    pub fn total(&self) -> u64 {
        self.dense_counts().iter().fold(0, |total, count| total.saturating_add(*count))
    }

    /// Returns the samples recorded since an earlier snapshot from the same node. If any count has
    /// decreased, the node has restarted, and all samples are returned.
    #[must_use]
    pub fn since(&self, earlier: &SparseHistogram) -> SparseHistogram {
        let (now, before) = (self.dense_counts(), earlier.dense_counts());
        if now.iter().zip(&before).any(|(now, before)| now < before) {
            return self.clone();
        }
        SparseHistogram::from_counts(std::array::from_fn(|index| now[index] - before[index]))
    }

    /// Returns the sum of two histograms.
    #[must_use]
    pub fn merged(&self, other: &SparseHistogram) -> SparseHistogram {
        let (left, right) = (self.dense_counts(), other.dense_counts());
        SparseHistogram::from_counts(std::array::from_fn(|index| {
            left[index].saturating_add(right[index])
        }))
    }

    /// Returns the latency that at most one in `one_in` samples exceeds (2 gives p50, 100 gives
    /// p99), overestimated by at most 25%. Returns `None` if the histogram is empty.
    pub fn tail_quantile(&self, one_in: u64) -> Option<Duration> {
        let counts = self.dense_counts();
        let may_exceed = self.total() / one_in;
        let mut slower: u64 = 0;
        for index in (0..HISTOGRAM_BUCKETS).rev() {
            slower = slower.saturating_add(counts[index]);
            if slower > may_exceed {
                return Some(upper_bound(index));
            }
        }
        None
    }

    /// Returns the nonempty buckets in order, as (exclusive lower bound, inclusive upper bound,
    /// count).
    pub fn buckets(&self) -> impl Iterator<Item = (Duration, Duration, u64)> {
        let edges = |(index, count): (usize, u64)| {
            let from = index.checked_sub(1).map_or(Duration::ZERO, upper_bound);
            (from, upper_bound(index), count)
        };
        self.dense_counts().into_iter().enumerate().filter(|(_, count)| *count > 0).map(edges)
    }

    /// Returns the counts of all buckets. Duplicate or out-of-range indexes from the wire are
    /// tolerated.
    fn dense_counts(&self) -> [u64; HISTOGRAM_BUCKETS] {
        let mut all = [0u64; HISTOGRAM_BUCKETS];
        for (index, count) in &self.counts {
            if let Some(sum) = all.get_mut(usize::from(*index)) {
                *sum = sum.saturating_add(*count);
            }
        }
        all
    }
}

/// Returns the index of the bucket for a latency.
pub fn bucket(time: Duration) -> usize {
    let micros = time.as_micros().max(1);
    let octave = micros.ilog2() as usize;
    let quarter = (micros * 4) >> octave & 3; // the two bits below the leading one
    (octave * 4 + quarter as usize).min(HISTOGRAM_BUCKETS - 1)
}

/// Returns the upper bound of a bucket. The last bucket also holds larger samples.
pub fn upper_bound(bucket: usize) -> Duration {
    let (octave, quarter) = (bucket / 4, bucket as u64 % 4);
    Duration::from_nanos((1000 << octave) + (1000 << octave) / 4 * (quarter + 1))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn histogram(micros: impl IntoIterator<Item = u64>) -> SparseHistogram {
        let mut counts = [0; HISTOGRAM_BUCKETS];
        micros.into_iter().for_each(|micros| counts[bucket(Duration::from_micros(micros))] += 1);
        SparseHistogram::from_counts(counts)
    }

    #[test]
    fn every_latency_is_within_the_bounds_of_its_bucket() {
        for micros in (0..20_000).chain((0..60).map(|second| second * 1_000_000)) {
            let time = Duration::from_micros(micros);
            assert!(time <= upper_bound(bucket(time)), "{micros}");
            assert!(bucket(time) == 0 || upper_bound(bucket(time) - 1) <= time, "{micros}");
        }
    }

    /// The difference of two snapshots covers the interval between them, except after a restart.
    #[test]
    fn histograms_can_be_subtracted_and_merged() {
        let (before, after) =
            (histogram([100; 90]), histogram([100; 90].into_iter().chain([5_000; 10])));
        let between = after.since(&before);
        assert_eq!(between, histogram([5_000; 10]));
        assert_eq!(before.since(&after), before, "lower counts indicate a restart");
        assert_eq!(before.merged(&between), after);
        assert_eq!((after.total(), after.since(&after)), (100, SparseHistogram::default()));
    }

    /// An empty histogram has no quantiles.
    #[test]
    fn quantiles_are_accurate_within_25_percent() {
        let times = histogram([100; 98].into_iter().chain([5_000, 70_000]));
        let assert_close = |actual: Option<Duration>, micros: u64| {
            let (actual, exact) = (actual.expect("100 samples"), Duration::from_micros(micros));
            assert!(exact <= actual && actual <= exact * 5 / 4, "{actual:?} {exact:?}");
        };
        assert_close(times.tail_quantile(2), 100);
        assert_close(times.tail_quantile(100), 5_000);
        assert_close(times.tail_quantile(1000), 70_000);
        assert_eq!(SparseHistogram::default().tail_quantile(2), None);
        let buckets: Vec<(Duration, Duration, u64)> = times.buckets().collect();
        assert_eq!(buckets.iter().map(|(.., count)| *count).collect::<Vec<_>>(), [98, 1, 1]);
        for ((from, to, _), micros) in buckets.into_iter().zip([100, 5_000, 70_000]) {
            let time = Duration::from_micros(micros);
            assert!(from < time && time <= to, "{from:?} {time:?} {to:?}");
        }
    }

    /// Covers duplicate, unordered and out-of-range buckets, and overflowing counts.
    #[test]
    fn invalid_histogram_from_wire_does_not_panic() {
        let odd = SparseHistogram { counts: vec![(200, 1), (7, u64::MAX), (7, 5), (3, u64::MAX)] };
        assert_eq!(odd.total(), u64::MAX);
        assert!(odd.tail_quantile(2).is_some());
        assert_eq!(odd.merged(&odd).total(), u64::MAX);
        assert_eq!(odd.since(&odd), SparseHistogram::default());
    }
}
