//! The report of a sweep, with one row per setting. Like the report of a run, it is plain data.

use serde::{Deserialize, Serialize};

use crate::{ClusterSummary, Distribution, FreshFrom, MachineInfo, OverloadStep, ProbeDelayStats};

/// The schema name and version. Within one version, fields may be added but are never removed or
/// redefined.
pub const SWEEP_SCHEMA: &str = "atoll.bench-sweep/v1";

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
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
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
    /// "strict" if every read is guaranteed to see all earlier acknowledged writes, otherwise
    /// "eventual". Derived from the quorums, not measured.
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
        format!("n={} r={} w={}", self.n, self.r, self.w)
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
    /// The reason.
    pub reason: String,
    /// True if the combination is valid but its load failed.
    pub failed: bool,
}
