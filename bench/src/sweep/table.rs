//! The report of a sweep, with one row per setting. Like the report of a run, it is plain data.

use atoll_ring::Datacenter;
use serde::{Deserialize, Serialize};

use crate::{
    BenchReport, ClusterSummary, Distribution, FreshFrom, MachineInfo, OverloadStep,
    ProbeDelayStats,
};

/// The schema name and version. Within one version, fields may be added but are never removed or
/// redefined.
pub const SWEEP_SCHEMA: &str = "atoll.bench-sweep/v2";

/// The results of a sweep.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SweepReport {
    /// [`SWEEP_SCHEMA`].
    pub schema: String,
    /// The version of the load generator.
    pub version: String,
    /// True if the sweep was interrupted. `rows` then contains only the finished settings.
    pub interrupted: bool,
    /// The cluster under test.
    pub cluster: ClusterSummary,
    /// The machine of the load generator.
    pub machine: MachineInfo,
    /// The workload, which is the same for all settings.
    pub work: SweepWork,
    /// The measured settings, ordered by n, r and w.
    pub rows: Vec<SweepRow>,
    /// The requested settings that were invalid or failed.
    pub skipped: Vec<SweepSkipped>,
}

/// The workload of a sweep.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct SweepWork {
    /// The number of keys.
    pub keys: u32,
    /// The value size in bytes.
    pub value_bytes: usize,
    /// The fraction of operations that are reads.
    pub read_ratio: f64,
    /// The key distribution.
    pub distribution: Distribution,
    /// The duration of the measurement at each rate.
    pub step_s: f64,
    /// The datacenters that wrote. Omitted if the cluster has only one.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub from: Vec<Datacenter>,
    /// The datacenters that read. Omitted if each session read where it wrote.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub read_from: Vec<Datacenter>,
}

/// The results of one setting.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct SweepRow {
    /// The number of replicas used.
    pub n: u8,
    /// The read quorum.
    pub r: u8,
    /// The write quorum.
    pub w: u8,
    /// The named levels and the bound. Omitted if `r` and `w` describe the setting.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub levels: Option<SweepLevels>,
    /// The measured staleness. Omitted if no read was checked.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub staleness: Option<SweepStaleness>,
    /// "strict" if every read is guaranteed to see all earlier acknowledged writes, "bounded" if it
    /// sees those older than its bound, otherwise "eventual". Derived from the quorums, not
    /// measured.
    pub consistency: String,
    /// The step with the highest throughput per latency, from which the row's results are taken.
    pub knee: SweepStep,
    /// Whether a higher rate was tried and was worse; if not, the knee may be higher.
    pub knee_passed: bool,
    /// The probes sent immediately after the acknowledgment. `None` if none completed.
    pub fresh_at_0: Option<ProbeDelayStats>,
    /// The delay from which 99.9 % of the reads were fresh. `None` if it was never reached.
    pub fresh_99_9: Option<FreshFrom>,
    /// The number of arbitrary node failures tolerated.
    pub may_fail: MayFail,
    /// True if the row is on the Pareto front.
    pub on_front: bool,
    /// All rates that were tried, in order; the knee is among them.
    pub steps: Vec<SweepStep>,
    /// The details of each step of an overload sweep; omitted for other sweeps.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub overload: Vec<OverloadStep>,
}

impl SweepRow {
    /// Returns the setting as text: `n=3 r=2 w=2`.
    pub(crate) fn name(&self) -> String {
        name([self.n, self.r, self.w], self.levels.as_ref())
    }

    /// Returns the staleness that is guaranteed not to be exceeded, or `u32::MAX` if there is none.
    pub(crate) fn guaranteed_ms(&self) -> u32 {
        let bound = self.levels.as_ref().and_then(|levels| levels.max_staleness_ms);
        match (self.consistency.as_str(), bound) {
            ("strict", _) => 0,
            ("bounded", Some(bound)) => bound,
            _ => u32::MAX,
        }
    }
}

impl SweepSkipped {
    /// Returns the setting as text: `n=3 r=2 w=2`.
    pub fn name(&self) -> String {
        name([self.n, self.r, self.w], self.levels.as_ref())
    }
}

fn name([n, r, w]: [u8; 3], levels: Option<&SweepLevels>) -> String {
    match levels {
        None => format!("n={n} r={r} w={w}"),
        Some(SweepLevels { read, write, max_staleness_ms: None }) => format!("r={read} w={write}"),
        Some(SweepLevels { write, max_staleness_ms: Some(bound), .. }) => {
            format!("max-staleness={bound}ms w={write}")
        }
    }
}

/// The levels of a setting by name, and its staleness bound.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SweepLevels {
    /// The level of reads, such as "local-quorum".
    pub read: String,
    /// The level of writes.
    pub write: String,
    /// The staleness bound of reads.
    pub max_staleness_ms: Option<u32>,
}

/// The staleness that a setting showed at its knee, and the median latencies there.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct SweepStaleness {
    /// The number of checked reads.
    pub checked: u64,
    /// Checked reads that missed an acknowledged write.
    pub stale: u64,
    /// The age of the oldest write that a read or a probe missed, at any rate up to the knee. 0 if
    /// none was missed.
    pub max_ms: f64,
    /// The share of bounded reads that one replica served. `None` without a bound.
    pub one_replica_share: Option<f64>,
    /// The median latency of reads.
    pub read_p50_ms: Option<f64>,
    /// The median latency of writes.
    pub write_p50_ms: Option<f64>,
}

impl SweepStaleness {
    pub(crate) fn from_report(report: &BenchReport) -> SweepStaleness {
        let probes = report.probes.iter().flat_map(|probes| &probes.after);
        let missed = probes.filter(|probed| probed.fresh < probed.reads);
        let by_load = report.staleness.out_of_date_ms.map_or(0.0, |age| age.max);
        SweepStaleness {
            checked: report.staleness.checked,
            stale: report.staleness.stale,
            max_ms: missed.map(|probed| probed.t_us as f64 / 1e3).fold(by_load, f64::max),
            one_replica_share: report.bounded.and_then(|bounded| bounded.one_replica_share),
            read_p50_ms: report.reads.latency_ms.map(|latency| latency.p50),
            write_p50_ms: report.writes.latency_ms.map(|latency| latency.p50),
        }
    }
}

/// The results of one rate for one setting.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct SweepStep {
    /// The target rate in operations per second.
    pub rate: u32,
    /// Successful operations per second.
    pub ops_per_s: f64,
    /// The mean latency of reads and writes, measured from the scheduled send time.
    pub mean_ms: f64,
    /// p99 of reads; `None` if there were none.
    pub read_p99_ms: Option<f64>,
    /// p99 of writes; `None` if there were none.
    pub write_p99_ms: Option<f64>,
    /// True if the load generator stayed on schedule. Otherwise it caused part of the latency.
    pub on_time: bool,
}

/// The number of arbitrary node failures that a setting tolerates.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MayFail {
    /// Failures after which all reads still succeed. `None` if reads fail even with all nodes up.
    pub read: Option<u8>,
    /// Failures after which all writes still succeed. `None` if writes fail even with all nodes up.
    pub write: Option<u8>,
    /// Permanent failures, including the disks, that lose no acknowledged write.
    pub without_loss: u8,
}

/// A combination of n, r and w that is invalid or could not be measured.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SweepSkipped {
    /// The number of replicas used.
    pub n: u8,
    /// The read quorum.
    pub r: u8,
    /// The write quorum.
    pub w: u8,
    /// The named levels and the bound. If the combination is invalid, `r` and `w` are then 0 for a
    /// named level. Omitted if they describe the setting.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub levels: Option<SweepLevels>,
    /// The reason.
    pub reason: String,
    /// True if the combination is valid but its load failed.
    pub failed: bool,
}
