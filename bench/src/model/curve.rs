//! How many of many times lie below a given one, and below which so many lie; in little memory.

/// Shares of times in milliseconds. What is zero or less counts as zero.
///
/// Buckets are a 256th of a doubling wide and times are spread evenly within one, so that a quantile is off by less than
/// 0.2 %, whatever its size. From a nanosecond to 12 days; what lies outside counts as the nearest of the two.
#[derive(Clone, Debug)]
pub struct Curve {
    at_zero: u64,
    total: u64,
    counts: Vec<u64>,
}

/// Of a number's 52 fractional bits so many make the bucket.
const BITS: u32 = 8;

/// The exponents that are told apart: 2^-20 ms is a nanosecond.
const EXPONENT_MIN: i32 = -20;
const EXPONENT_MAX: i32 = 30;

const BUCKETS: usize = ((EXPONENT_MAX - EXPONENT_MIN) as usize) << BITS;

/// What stands before the buckets in the bits of a number.
const OFFSET: u64 = ((1023 + EXPONENT_MIN) as u64) << BITS;

impl Default for Curve {
    fn default() -> Self {
        Curve { at_zero: 0, total: 0, counts: vec![0; BUCKETS] }
    }
}

impl Curve {
    /// One more.
    pub fn add(&mut self, ms: f64) {
        self.total += 1;
        if ms > 0.0 {
            self.counts[bucket(ms)] += 1;
        } else {
            self.at_zero += 1;
        }
    }

    /// The share of times up to this one; 0 of none.
    pub fn share_up_to(&self, ms: f64) -> f64 {
        if self.total == 0 {
            return 0.0;
        }
        let mut below = self.at_zero as f64;
        if ms > 0.0 {
            let last = bucket(ms);
            let (from, to) = (lower_edge(last), lower_edge(last + 1));
            let within = ((ms - from) / (to - from)).clamp(0.0, 1.0);
            below += self.counts[..last].iter().sum::<u64>() as f64;
            below += self.counts[last] as f64 * within;
        }
        below / self.total as f64
    }

    /// The time that this share of them does not exceed; 0 of none.
    pub fn quantile(&self, share: f64) -> f64 {
        let mut left = share * self.total as f64 - self.at_zero as f64;
        if left <= 0.0 {
            return 0.0;
        }
        let mut highest = 0.0;
        for (index, count) in self.counts.iter().enumerate().filter(|(_, count)| **count > 0) {
            let (from, to) = (lower_edge(index), lower_edge(index + 1));
            if left <= *count as f64 {
                return from + (to - from) * left / *count as f64;
            }
            left -= *count as f64;
            highest = to;
        }
        highest // all of them, but for the rounding above
    }
}

fn bucket(ms: f64) -> usize {
    let leading = ms.to_bits() >> (52 - BITS);
    (leading.saturating_sub(OFFSET) as usize).min(BUCKETS - 1)
}

fn lower_edge(bucket: usize) -> f64 {
    f64::from_bits((bucket as u64 + OFFSET) << (52 - BITS))
}
