//! P(fresh | t): the probability that a read covers all acknowledged writes, by the time since the
//! latest acknowledgment.
//!
//! For each checked read, t is the time from the **latest** acknowledgment of its key to the read's
//! send time, both on the load generator's monotonic clock. The read is **fresh** if it misses no
//! write acknowledged before it was sent (see [`AckHistory`](crate::AckHistory)). Reads are counted
//! in logarithmic buckets of t, so one small table covers milliseconds to minutes.
//!
//! **Keys with several writes.** Bailis et al. (Probabilistically Bounded Staleness, VLDB 2012,
//! section 2.2) define t-visibility for a single write. Let C be all writes of the key acknowledged
//! before the read. Here t is measured from the latest acknowledgment in C, and the read is fresh
//! only if it misses *none* of C. With one writer per key (the default), this is equivalent to
//! checking the latest write, whose context covers all earlier ones. With shared keys it is
//! stricter: a read that returns the latest write but misses an older concurrent one is stale, at
//! the latest write's t. Each checked read is thus in exactly one bucket, and the buckets add up to
//! the run's totals. P is never overestimated at small t, but may be underestimated for contended
//! keys.
//!
//! A read that overlaps a write is not checked against it, because the write was not acknowledged
//! when the read started.
//!
//! **Cost.** One binary search per read, among a fixed 50 buckets.

use std::time::Duration;

use atoll_wire::micros_u64;
use serde::{Deserialize, Serialize};

use crate::ProbeDelayStats;

/// Checked reads by the time since the latest acknowledgment of their key.
pub struct Visibility {
    /// Contiguous and in ascending order, from zero on.
    buckets: Vec<FreshAfter>,
}

/// One bucket of the grid: reads that were sent `t_from_us <= t < t_to_us` after the newest
/// acknowledgement of their key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FreshAfter {
    /// The inclusive lower bound in microseconds.
    pub t_from_us: u64,
    /// The exclusive upper bound in microseconds, or `None` for the last bucket.
    pub t_to_us: Option<u64>,
    /// The number of checked reads.
    pub reads: u64,
    /// The number of fresh reads.
    pub fresh: u64,
}

/// Buckets from one power of ten to the next.
pub const BUCKETS_PER_DECADE: u32 = 8;

/// The first bound. One bucket holds all smaller values.
const FIRST_BOUND_US: f64 = 100.0;

/// The grid spans 100 µs to 100 s. One bucket holds all larger values.
const DECADES: u32 = 6;

impl Default for Visibility {
    fn default() -> Visibility {
        Visibility::with_stride(1)
    }
}

impl Visibility {
    /// Creates empty buckets, each of which spans `stride` buckets of the grid.
    fn with_stride(stride: usize) -> Visibility {
        let bounds = (0..=DECADES * BUCKETS_PER_DECADE)
            .step_by(stride)
            .map(|step| f64::from(step) / f64::from(BUCKETS_PER_DECADE))
            .map(|decade| (FIRST_BOUND_US * 10f64.powf(decade)).round() as u64);
        let froms = std::iter::once(0).chain(bounds.clone());
        let tos = bounds.map(Some).chain([None]);
        let empty = |(t_from_us, t_to_us)| FreshAfter { t_from_us, t_to_us, reads: 0, fresh: 0 };
        Visibility { buckets: froms.zip(tos).map(empty).collect() }
    }

    /// Records a checked read.
    pub fn add(&mut self, since_ack: Duration, fresh: bool) {
        self.add_counts(micros_u64(since_ack), 1, fresh.into());
    }

    fn add_counts(&mut self, t_us: u64, reads: u64, fresh: u64) {
        let index = self.buckets.partition_point(|bucket| bucket.t_from_us <= t_us) - 1;
        self.buckets[index].reads += reads;
        self.buckets[index].fresh += fresh;
    }

    /// Returns the non-empty buckets in ascending order of t.
    pub fn buckets(&self) -> Vec<FreshAfter> {
        self.buckets.iter().copied().filter(|bucket| bucket.reads > 0).collect()
    }
}

impl FreshAfter {
    /// Returns four points per decade, for display. Each is at the geometric midpoint of its
    /// buckets, except that the first and last buckets use their lower bound.
    pub(crate) fn points(buckets: &[FreshAfter]) -> Vec<ProbeDelayStats> {
        let point = |FreshAfter { t_from_us, t_to_us, reads, fresh }| {
            let t_us = (t_from_us as f64 * t_to_us.unwrap_or(t_from_us) as f64).sqrt() as u64;
            ProbeDelayStats::new(t_us, t_us, reads, fresh)
        };
        FreshAfter::merge_pairs(buckets).into_iter().map(point).collect()
    }

    /// Merges adjacent buckets into four per decade.
    fn merge_pairs(buckets: &[FreshAfter]) -> Vec<FreshAfter> {
        let mut wide = Visibility::with_stride(2);
        for bucket in buckets {
            wide.add_counts(bucket.t_from_us, bucket.reads, bucket.fresh);
        }
        wide.buckets()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A merged bucket has the outer bounds of both, even if one is empty. The first and last
    /// buckets are not merged.
    #[test]
    fn adjacent_buckets_are_merged_in_pairs() {
        let mut visibility = Visibility::default();
        for (micros, fresh) in
            [(0, true), (100, false), (140, true), (1500, false), (200_000_000, true)]
        {
            visibility.add(Duration::from_micros(micros), fresh);
        }
        let wide: Vec<_> = FreshAfter::merge_pairs(&visibility.buckets())
            .into_iter()
            .map(|bucket| (bucket.t_from_us, bucket.t_to_us, bucket.reads, bucket.fresh))
            .collect();
        let expected = [
            (0, Some(100), 1, 1),
            (100, Some(178), 2, 1),
            (1000, Some(1778), 1, 0),
            (100_000_000, None, 1, 1),
        ];
        assert_eq!(wide, expected);
    }

    /// A bucket includes its lower bound.
    #[test]
    fn a_read_falls_into_its_bucket() {
        let check = |micros: u64, from: u64, to: Option<u64>| {
            let mut visibility = Visibility::default();
            visibility.add(Duration::from_micros(micros), true);
            let expected = FreshAfter { t_from_us: from, t_to_us: to, reads: 1, fresh: 1 };
            assert_eq!(visibility.buckets(), [expected], "{micros} µs");
        };
        check(0, 0, Some(100));
        check(99, 0, Some(100));
        check(100, 100, Some(133));
        check(132, 100, Some(133));
        check(133, 133, Some(178));
        check(999, 750, Some(1000));
        check(1000, 1000, Some(1334));
        check(99_999_999, 74_989_421, Some(100_000_000));
        check(100_000_000, 100_000_000, None);
        check(u64::MAX, 100_000_000, None);
    }

    /// Buckets are in ascending order, and empty ones are omitted.
    #[test]
    fn reads_are_counted_by_bucket() {
        let mut visibility = Visibility::default();
        assert_eq!(visibility.buckets(), []);
        for (millis, fresh) in [(20, true), (1, false), (1, true), (1, true), (20, true)] {
            visibility.add(Duration::from_millis(millis), fresh);
        }
        let counts: Vec<(u64, u64)> =
            visibility.buckets().iter().map(|b| (b.reads, b.fresh)).collect();
        assert_eq!(counts, [(3, 2), (2, 2)]);
    }

    /// Buckets are contiguous, and eight of them span a factor of ten.
    #[test]
    fn the_grid_has_no_gaps() {
        let mut visibility = Visibility::default();
        let bounds = Vec::from_iter(visibility.buckets.iter().filter_map(|it| it.t_to_us));
        std::iter::once(0).chain(bounds.clone()).for_each(|micros| {
            visibility.add(Duration::from_micros(micros), true);
        });
        let buckets = visibility.buckets();
        assert_eq!(buckets.len(), 50);
        for pair in buckets.windows(2) {
            assert_eq!(pair[0].t_to_us, Some(pair[1].t_from_us));
        }
        for (low, high) in bounds.iter().zip(&bounds[BUCKETS_PER_DECADE as usize..]) {
            assert!(high.abs_diff(low * 10) <= 10, "{low} {high}");
        }
    }
}
