//! Measures for how long acknowledged writes were missed by reads. Performs no I/O.
//!
//! There are two metrics, both measured from an acknowledgment to the send time of a read:
//!
//! ```text
//!   ack of w1 ───────── ack of w2 ────── read, misses both
//!       ├── out of date for ───────────────┤      the age of the oldest missed write
//!                                                 (a lower bound on replication lag)
//!   ack of w ──── missed ─── missed ─── returned
//!       ├── window of w ────────┤                 from the ack to the last read that missed it
//! ```
//!
//! The second is the inconsistency window of D. Bermbach and S. Tai (Eventual Consistency: How soon
//! is eventual?, MW4SOC 2011). Workload reads occur at arbitrary times, so the true window may be
//! longer than observed. Probes sample it systematically.

use std::{collections::BTreeMap, time::Duration};

use atoll_antientropy::Dot;

use crate::load::measure::LatencyHistogram;

/// A write that a read has missed, and how long before the read it had been acknowledged.
pub(crate) struct Miss {
    pub dot: Dot,
    pub since_ack: Duration,
}

/// Statistics on the writes that reads missed.
#[derive(Default)]
pub(crate) struct MissedWrites {
    /// For each stale read, the age of the oldest write that it missed, in microseconds.
    pub out_of_date: LatencyHistogram,
    /// By key and write: the longest time after its ack at which it was missed.
    windows: BTreeMap<(u32, Dot), Duration>,
}

impl MissedWrites {
    /// Records the writes that a read of `key` missed. The list is empty for a fresh read.
    pub fn add(&mut self, key: u32, missed: Vec<Miss>) {
        if let Some(oldest) = missed.iter().map(|miss| miss.since_ack).max() {
            self.out_of_date.observe(oldest);
        }
        for Miss { dot, since_ack } in missed {
            let write = (key, dot);
            if self.windows.len() < TRACKED_MAX || self.windows.contains_key(&write) {
                let window = self.windows.entry(write).or_default();
                *window = since_ack.max(*window);
            }
        }
    }

    /// Returns the inconsistency windows of all missed writes, in microseconds.
    pub fn windows(&self) -> LatencyHistogram {
        let mut windows = LatencyHistogram::default();
        self.windows.values().for_each(|window| windows.observe(*window));
        windows
    }
}

/// The maximum number of missed writes tracked (about 20 MiB). Later ones are omitted.
const TRACKED_MAX: usize = 1 << 18;

#[cfg(test)]
mod tests {
    use atoll_antientropy::{Actor, DotEvent};
    use hdrhistogram::Histogram;

    use super::*;

    /// Each read is (key, [(counter of the write, µs since its ack)]).
    #[test]
    fn a_window_ends_with_the_last_miss() {
        let mut missed = MissedWrites::default();
        for (key, misses) in [
            (1, vec![(1, 900), (2, 100)]),
            (1, vec![(2, 300)]),
            (1, vec![(2, 200)]), // sent earlier than the one before, answered later
            (1, vec![]),
            (2, vec![(2, 50)]), // another key's write
        ] {
            let miss = |(counter, micros)| Miss {
                dot: DotEvent::single(Actor::new(1, 0), counter).dot(),
                since_ack: Duration::from_micros(micros),
            };
            missed.add(key, misses.into_iter().map(miss).collect());
        }
        let all = |histogram: &Histogram<u64>| -> Vec<u64> {
            histogram.iter_recorded().map(|it| it.value_iterated_to()).collect()
        };
        assert_eq!(all(&missed.out_of_date), [50, 200, 300, 900]);
        assert_eq!(all(&missed.windows()), [50, 300, 900]);
    }
}
