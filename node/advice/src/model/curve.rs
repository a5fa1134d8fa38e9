//! A compact histogram of durations, with CDF and quantile queries.

/// A distribution of durations in milliseconds. Values of zero or less count as zero.
///
/// Each power of two has 256 buckets, with linear interpolation inside a bucket, so the relative
/// error of a quantile is below 0.2 %. The range is one nanosecond to 12 days; values outside it
/// are clamped.
#[derive(Clone, Debug)]
pub struct Curve {
    at_zero: u64,
    total: u64,
    sum: f64,
    counts: Vec<u64>,
}

/// The number of mantissa bits, out of 52, that select the bucket.
const BITS: u32 = 8;

/// The range of exponents. 2^-20 ms is about a nanosecond.
const EXPONENT_MIN: i32 = -20;
const EXPONENT_MAX: i32 = 30;

const BUCKETS: usize = ((EXPONENT_MAX - EXPONENT_MIN) as usize) << BITS;

/// The leading bits of the smallest value, which map to bucket 0.
const OFFSET: u64 = ((1023 + EXPONENT_MIN) as u64) << BITS;

impl Default for Curve {
    fn default() -> Self {
        Curve { at_zero: 0, total: 0, sum: 0.0, counts: vec![0; BUCKETS] }
    }
}

impl Curve {
    /// Records a duration.
    pub fn add(&mut self, ms: f64) {
        self.total += 1;
        if ms > 0.0 {
            self.counts[bucket(ms)] += 1;
            self.sum += ms;
        } else {
            self.at_zero += 1;
        }
    }

    /// Returns the number of durations.
    pub fn count(&self) -> u64 {
        self.total
    }

    /// Returns the mean duration, or 0 if the histogram is empty.
    pub fn mean(&self) -> f64 {
        self.sum / self.total.max(1) as f64
    }

    /// Returns the fraction of durations up to `ms`, or 0 if the histogram is empty.
    pub fn share_up_to(&self, ms: f64) -> f64 {
        if self.total == 0 {
            return 0.0;
        }
        let mut below = self.at_zero as f64;
        if ms > 0.0 {
            let last = bucket(ms);
            let from = lower_edge(last);
            let to = lower_edge(last + 1);
            let within = ((ms - from) / (to - from)).clamp(0.0, 1.0);
            below += self.counts[..last].iter().sum::<u64>() as f64;
            below += self.counts[last] as f64 * within;
        }
        below / self.total as f64
    }

    /// Returns the duration at a quantile, or 0 if the histogram is empty.
    pub fn quantile(&self, share: f64) -> f64 {
        let mut left = share * self.total as f64 - self.at_zero as f64;
        if left <= 0.0 {
            return 0.0;
        }
        let mut highest = 0.0;
        for (index, count) in self.counts.iter().enumerate().filter(|(_, count)| **count > 0) {
            let from = lower_edge(index);
            let to = lower_edge(index + 1);
            if left <= *count as f64 {
                return from + (to - from) * left / *count as f64;
            }
            left -= *count as f64;
            highest = to;
        }
        highest // reached only through rounding errors
    }
}

fn bucket(ms: f64) -> usize {
    let leading = ms.to_bits() >> (52 - BITS);
    (leading.saturating_sub(OFFSET) as usize).min(BUCKETS - 1)
}

fn lower_edge(bucket: usize) -> f64 {
    f64::from_bits((bucket as u64 + OFFSET) << (52 - BITS))
}
