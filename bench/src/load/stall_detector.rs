//! Detects a cluster that has stopped responding.
//!
//! If the cluster fails during a run, every operation fails. The run then ends early and reports
//! when the stall began, because the stall would otherwise be silently averaged into the results.

use std::time::Duration;

use crate::load::{measure::LoadStats, probe::Prober};

/// The number of successful and failed operations so far.
#[derive(Clone, Copy, Default)]
pub(crate) struct Outcomes {
    pub successes: u64,
    pub failures: u64,
}

impl Outcomes {
    /// Sums the outcomes of the load and the probes.
    pub fn from_stats(stats: &LoadStats, prober: Option<&Prober>) -> Outcomes {
        let probes = prober.map_or_default(Prober::outcomes);
        let LoadStats { reads, writes, .. } = stats;
        Outcomes {
            successes: reads.latency.len() + writes.latency.len() + probes.successes,
            failures: reads.failures() + writes.failures() + probes.failures,
        }
    }
}

/// Tracks the time of the last successful operation.
#[derive(Default)]
pub(crate) struct StallDetector {
    /// The time of the last success, relative to the start of the measurement.
    last: Duration,
    /// The counts at that time.
    outcomes: Outcomes,
}

impl StallDetector {
    /// Records whether any operation has succeeded since the last call.
    pub fn observe(&mut self, now: Duration, outcomes: Outcomes) {
        if outcomes.successes > self.outcomes.successes {
            *self = StallDetector { last: now, outcomes };
        }
    }

    /// Returns the time since which all operations have failed. Returns `None` if that is less than
    /// `limit` ago or nothing was attempted.
    pub fn stalled_since(
        &self,
        now: Duration,
        limit: Duration,
        outcomes: Outcomes,
    ) -> Option<Duration> {
        let has_failed = outcomes.failures > self.outcomes.failures;
        (has_failed && now.saturating_sub(self.last) >= limit).then_some(self.last)
    }
}

/// A stall of this length at the end of a run is reported. A short run uses a quarter of its
/// duration.
pub(crate) const REPORT_AFTER: Duration = Duration::from_secs(2);

/// A stall of this length ends the run, unless an injected fault is active. It is longer than a
/// manual node restart.
pub(crate) const ABORT_AFTER: Duration = Duration::from_secs(30);

#[cfg(test)]
mod tests {
    use super::*;

    /// Each character is one second: `s` a success, `f` a failure and `.` no operation.
    #[test]
    fn stall_requires_failures_and_no_success() {
        let check = |script: &str, expected: Option<u64>| {
            let (mut detector, mut outcomes) = (StallDetector::default(), Outcomes::default());
            let second = Duration::from_secs(1);
            let mut now = Duration::ZERO;
            for step in script.chars() {
                now += second;
                match step {
                    's' => outcomes.successes += 1,
                    'f' => outcomes.failures += 1,
                    _ => {}
                }
                detector.observe(now, outcomes);
            }
            let since = detector.stalled_since(now, 2 * second, outcomes);
            assert_eq!(since.map(|since| since.as_secs()), expected, "{script}");
        };
        check("", None);
        check("sss", None);
        check("s....", None); // no attempts
        check("sf", None); // too short
        check("sff", Some(1));
        check("s.f", Some(1));
        check("fff", Some(0));
        check("fffs", None);
        check("sfffsf", None);
    }
}
