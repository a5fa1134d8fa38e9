//! How long many operations took, in a form that can be added up.
//!
//! A percentile cannot be merged with another run's, counts can. In JSON it is a list of pairs, ascending:
//!
//! ```text
//!   [[1500, 12], [1502, 3], …]      12 operations took up to 1500 µs, 3 took up to 1502 µs
//! ```
//!
//! The times are the upper edges of an HDR histogram's buckets, so that they are the right ones to a part in a hundred or a
//! thousand, as the histogram was made; putting them into a histogram of as many digits gives the same histogram again.

use hdrhistogram::{Counter, Histogram};
use serde::{Deserialize, Serialize};

/// Counts of operations by how long they took, in microseconds.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Latencies {
    counts: Vec<(u64, u64)>,
}

impl Latencies {
    /// What a histogram of microseconds holds.
    pub fn of<C: Counter>(micros: &Histogram<C>) -> Latencies {
        let recorded = micros.iter_recorded();
        let counts =
            recorded.map(|it| (it.value_iterated_to(), it.count_at_value().as_u64())).collect();
        Latencies { counts }
    }

    /// How many operations.
    pub fn total(&self) -> u64 {
        self.counts.iter().map(|(_, count)| count).sum()
    }

    /// The time that this share of the operations did not exceed, in microseconds; `None` of nothing.
    pub fn quantile(&self, share: f64) -> Option<u64> {
        let rank = ((self.total() as f64 * share).ceil() as u64).max(1);
        let mut up_to = 0;
        let found = self.counts.iter().find(|(_, count)| {
            up_to += count;
            up_to >= rank
        });
        found.or(self.counts.last()).map(|(micros, _)| *micros)
    }

    /// These and those.
    #[must_use]
    pub fn and(&self, other: &Latencies) -> Latencies {
        let mut sum = std::collections::BTreeMap::new();
        for (micros, count) in self.counts.iter().chain(&other.counts) {
            *sum.entry(*micros).or_default() += count;
        }
        Latencies { counts: sum.into_iter().collect() }
    }
}
