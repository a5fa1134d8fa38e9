//! Runs a workload with a setting, and compares the result with the goals.

use std::time::Duration;

use atoll_advice::{Assessment, Behavior, Goal, Goals, Setting, Times};
use serde::{Deserialize, Serialize};

use crate::{
    BenchReport, Operations, ProbeDelayStats, Probing, RunSettings, TimelineRow,
    compare::noise::Spread, report::round,
};

impl RunSettings {
    /// Returns this workload with the quorum options of a setting.
    pub(crate) fn with_setting(&self, setting: Setting) -> RunSettings {
        let max_staleness = setting.max_staleness_ms.map(|ms| Duration::from_millis(ms.into()));
        RunSettings { quorum: setting.request(), max_staleness, ..self.clone() }
    }
}

/// The results of a setting at one offered rate.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Measurement {
    /// The offered rate in operations per second.
    pub rate: u32,
    /// Successful operations per second.
    pub ops_per_s: f64,
    /// The number of probes behind the fraction of fresh reads.
    pub probes: u64,
    /// The measured behavior. Latencies count from the scheduled send time.
    #[serde(flatten)]
    pub result: Assessment,
}

impl Measurement {
    /// Returns true if the goal for freshness is not guaranteed, and the probes cannot confirm it.
    pub(crate) fn lacks_probes(&self, goals: &Goals) -> bool {
        self.probes < probes_needed(goals) && !self.result.guarantees(goals.within_ms)
    }
}

/// Returns probes that measure both fractions of an [`Assessment`] in a run of this length. A
/// goal that allows more than half of the run is checked at that time.
pub(crate) fn probing(goals: &Goals, length: Duration, bucket: Option<String>) -> Probing {
    let within = Duration::from_secs_f64(goals.within_ms / 1e3).min(length / 2);
    let after = vec![Duration::ZERO, within, within];
    Probing { after, bucket, ..Probing::default() }
}

/// Returns the number of fresh probes from which the goal holds with a confidence of 95 %.
pub(crate) fn probes_needed(goals: &Goals) -> u64 {
    if goals.fresh < 1.0 { (3.0 / (1.0 - goals.fresh)).round() as u64 } else { 0 }
}

impl Measurement {
    /// Evaluates an open-loop run with the probes of [`probing`]. `derived` has the properties that
    /// follow from the quorums of its setting.
    pub(crate) fn new(derived: &Assessment, report: &BenchReport, goals: &Goals) -> Measurement {
        let times = |operations: &Operations| {
            operations.latency_ms.map(|it| Times {
                p50_ms: it.p50,
                p99_ms: it.p99,
                mean_ms: it.mean,
            })
        };
        let probes = report.probes.as_ref().map_or_default(|probes| probes.after.as_slice());
        let combine = |points: &[ProbeDelayStats]| {
            let (reads, fresh) =
                points.iter().fold((0, 0), |sum, it| (sum.0 + it.reads, sum.1 + it.fresh));
            ProbeDelayStats::new(0, 0, reads, fresh)
        };
        let (immediate, later) = probes.split_at(probes.len().min(1));
        let mean =
            |span: TimelineRow| span.reads.latencies_us.merged(&span.writes.latencies_us).mean();
        let means = report.periods().into_iter().filter_map(mean).map(f64::ln);
        let without_probes = derived.overlaps.then_some(1.0);
        let mut result = Assessment {
            noise: report.rounds.and(Spread::new(means)).map(|it| round(it.margin().min(100.0), 3)),
            behavior: Behavior {
                read: times(&report.reads),
                write: times(&report.writes),
                fresh_immediately: combine(immediate).share().or(without_probes),
                fresh: combine(later).share().or(without_probes),
                fresh_after_ms: None,
            },
            conditions: Default::default(),
            ..derived.clone()
        }
        .judged(goals);
        let skipped = report.schedule.as_ref().map_or(0, |schedule| schedule.skipped);
        let failed = report.failed() + skipped;
        if failed * 99 > report.succeeded() {
            result.misses.push(Goal::Throughput);
        }
        let rate = report.configuration.rate.unwrap_or_default();
        Measurement { rate, ops_per_s: report.ops_per_s, probes: combine(later).reads, result }
    }
}
