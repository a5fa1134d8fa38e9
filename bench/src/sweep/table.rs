//! The document that a sweep leaves behind: one row per setting. Plain data, like the report of a single run.

use serde::{Deserialize, Serialize};

use crate::{Cluster, Distribution, FreshFrom, Machine, OverloadStep, Probed};

/// Name and version of the document's form. Fields may be added under it, and none is removed or changes its meaning.
pub const SWEEP_SCHEMA: &str = "atoll.bench-sweep/v1";

/// What came of a sweep.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SweepReport {
    /// [`SWEEP_SCHEMA`].
    pub schema: String,
    /// The version of the load generator.
    pub version: String,
    /// Whether it was stopped before the last setting; `rows` are those that were finished.
    pub interrupted: bool,
    /// Who was asked.
    pub cluster: Cluster,
    /// What the load generator ran on.
    pub machine: Machine,
    /// The same for all settings.
    pub work: SweepWork,
    /// What was measured, in the order of n, r and w.
    pub rows: Vec<SweepRow>,
    /// What was asked for and cannot be.
    pub skipped: Vec<SweepSkipped>,
}

/// The load that all settings had to bear.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct SweepWork {
    /// Keys there were.
    pub keys: u32,
    /// Bytes of a value.
    pub value_bytes: usize,
    /// Share of operations that were reads.
    pub read_ratio: f64,
    /// How keys were drawn.
    pub distribution: Distribution,
    /// How long each rate was measured.
    pub step_s: f64,
}

/// One setting, measured.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct SweepRow {
    /// Owners taking part.
    pub n: u8,
    /// Answers a read needs.
    pub r: u8,
    /// Acks a write needs.
    pub w: u8,
    /// "strict" if every read is certain to see what was acknowledged before it, "eventual" if not: by arithmetic and not
    /// by measurement.
    pub consistency: String,
    /// The rate with the most throughput for the latency: the step that the figures of this row are from.
    pub knee: SweepStep,
    /// Whether a higher rate was tried and was worse; if not, the knee may be higher.
    pub knee_passed: bool,
    /// Reads sent at once after the acknowledgement; `None` if no probe came back.
    pub fresh_at_0: Option<Probed>,
    /// From when on 99.9 % of the reads were fresh; `None` if that never came.
    pub fresh_99_9: Option<FreshFrom>,
    /// How many nodes may fail, whichever they are.
    pub may_fail: MayFail,
    /// Whether no other row is better in one respect and as good in all others.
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

/// One rate under one setting.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct SweepStep {
    /// Operations per second that arrived.
    pub rate: u32,
    /// That succeeded.
    pub ops_per_s: f64,
    /// Mean latency of reads and writes, from the moment when each should have been sent.
    pub mean_ms: f64,
    /// p99 of reads; `None` if there were none.
    pub read_p99_ms: Option<f64>,
    /// p99 of writes; `None` if there were none.
    pub write_p99_ms: Option<f64>,
    /// Whether the load generator kept its own plan. If not, the latencies are partly its own.
    pub on_time: bool,
}

/// How many nodes may fail, whichever they are.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MayFail {
    /// And every read is answered. `None`: none can be even now.
    pub read: Option<u8>,
    /// And every write is acknowledged. `None`: none can be even now.
    pub write: Option<u8>,
    /// For good, disks and all, and no acknowledged write is lost.
    pub without_loss: u8,
}

/// A combination that makes no setting, or one that could not be measured.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SweepSkipped {
    /// Owners taking part.
    pub n: u8,
    /// Answers a read needs.
    pub r: u8,
    /// Acks a write needs.
    pub w: u8,
    /// Why not.
    pub why: String,
    /// Whether it could be, and its load has failed.
    pub failed: bool,
}
