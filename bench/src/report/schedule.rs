//! Schedule adherence of an open loop. It shows whether the load generator distorted the latencies.

use serde::{Deserialize, Serialize};

use crate::{Latency, OpenLoop, load::measure::LoadStats};

/// Statistics on how closely an open loop followed its schedule.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ScheduleStats {
    /// Operations that should have been sent in the measured time.
    pub arrivals: u64,
    /// Operations that were not sent because too many were outstanding. They are in no other
    /// statistic.
    pub skipped: u64,
    /// The peak number of outstanding operations.
    pub outstanding_max: usize,
    /// The delay between the scheduled and the actual send time.
    pub slip_ms: Option<Latency>,
    /// True if the p99 of that delay exceeds [`SLIP_P99_MS_MAX`]. The load generator then caused
    /// part of the latency.
    pub slipped: bool,
    /// Warnings that affect how the results should be interpreted.
    pub warnings: Vec<String>,
}

/// The p99 send delay above which the load generator counts as behind schedule.
pub const SLIP_P99_MS_MAX: f64 = 1.0;

impl ScheduleStats {
    pub(crate) fn new(settings: OpenLoop, stats: &LoadStats) -> ScheduleStats {
        let LoadStats { arrivals, skipped, outstanding_max, .. } = *stats;
        let slip_ms = Latency::from_histogram(&stats.slip);
        let slipped = slip_ms.is_some_and(|slip| slip.p99 > SLIP_P99_MS_MAX);
        let mut warnings = Vec::new();
        if skipped > 0 {
            warnings.push(format!(
                "{skipped} of {arrivals} arrivals were skipped because {} operations were \
                 outstanding; the cluster did not keep up, and the latencies cover only the \
                 operations that were sent",
                settings.outstanding_max,
            ));
        }
        if let Some(slip) = slip_ms.filter(|_| slipped) {
            warnings.push(format!(
                "the load generator sent operations late, by {} ms at p99; that part of the \
                 latency is not caused by the cluster",
                slip.p99,
            ));
        }
        ScheduleStats { arrivals, skipped, outstanding_max, slip_ms, slipped, warnings }
    }
}
