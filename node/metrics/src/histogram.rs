//! A lock-free histogram of durations with fixed buckets.

use std::{
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::Duration,
};

/// The inclusive upper bounds of the buckets, in microseconds. The last one is the longest timeout
/// of a request. All histograms share them, so that they can be added across processes.
const BOUNDS_MICROS: [u64; 18] = [
    100, 250, 500, 1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000,
    1_000_000, 2_500_000, 5_000_000, 10_000_000, 30_000_000, 60_000_000,
];

/// Counts durations in buckets from 100 µs to 60 s, and keeps their sum.
#[derive(Debug, Default)]
pub struct Histogram {
    /// The last bucket has no upper bound.
    counts: [AtomicU64; BOUNDS_MICROS.len() + 1],
    sum_micros: AtomicU64,
}

impl Histogram {
    /// Creates an empty histogram.
    pub const fn new() -> Histogram {
        let counts = [const { AtomicU64::new(0) }; BOUNDS_MICROS.len() + 1];
        Histogram { counts, sum_micros: AtomicU64::new(0) }
    }

    /// Counts one duration.
    pub fn record(&self, duration: Duration) {
        let index = BOUNDS_MICROS.partition_point(|bound| Duration::from_micros(*bound) < duration);
        self.counts[index].fetch_add(1, Relaxed);
        self.sum_micros.fetch_add(u64::try_from(duration.as_micros()).unwrap_or(0), Relaxed);
    }

    /// Returns the upper bound of each bucket and the number of durations in that bucket alone.
    pub(crate) fn buckets(&self) -> impl Iterator<Item = (Option<Duration>, u64)> {
        let bounds = BOUNDS_MICROS.into_iter().map(|bound| Some(Duration::from_micros(bound)));
        bounds.chain([None]).zip(self.counts.iter().map(|count| count.load(Relaxed)))
    }

    /// Returns the number of durations.
    pub fn count(&self) -> u64 {
        self.buckets().map(|(_, count)| count).sum()
    }

    /// Returns the sum of the durations.
    pub fn sum(&self) -> Duration {
        Duration::from_micros(self.sum_micros.load(Relaxed))
    }
}
