//! The report of a sweep, with one row per setting. Like the report of a run, it is plain data.

use atoll_ring::Datacenter;
use serde::{Deserialize, Serialize};

use crate::{
    Advice, Assessment, ClusterSummary, Distribution, MachineInfo, Measurement, OverloadStep,
    Setting,
};

/// The schema name and version. Within one version, fields may be added but are never removed or
/// redefined.
pub const SWEEP_SCHEMA: &str = "atoll.bench-sweep/v3";

/// The results of a sweep.
#[derive(Debug, Serialize, Deserialize)]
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
    /// The faults of the testnet. Omitted if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub conditions: Vec<String>,
    /// The workload, which is the same for all settings.
    pub work: SweepWork,
    /// The measured settings, ordered by n, r and w.
    pub rows: Vec<SweepRow>,
    /// The requested settings that were invalid or failed.
    pub skipped: Vec<SweepSkipped>,
    /// The recommendation for the highest rate; `None` if no setting was compared.
    pub advice: Option<Advice>,
    /// The temporary buckets that could not be dropped. Omitted if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub remaining_buckets: Vec<String>,
}

impl SweepReport {
    /// Returns all measurements.
    pub(crate) fn steps(&self) -> impl Iterator<Item = &Measurement> {
        self.rows.iter().flat_map(|row| &row.steps)
    }

    /// Returns the results of the settings at the highest rate.
    pub(crate) fn compared(&self) -> Vec<Assessment> {
        let highest = self.steps().map(|step| step.rate).max();
        self.steps().filter(|step| Some(step.rate) == highest).map(|it| it.result.clone()).collect()
    }
}

/// The workload of a sweep.
#[derive(Debug, Serialize, Deserialize)]
pub struct SweepWork {
    /// True for a workload file, whose buckets may have other keys and sizes. Omitted if false.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_file: bool,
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
#[derive(Debug, Serialize, Deserialize)]
pub struct SweepRow {
    /// The setting.
    #[serde(flatten)]
    pub setting: Setting,
    /// The throughput of a closed loop of 64 workers; `None` if the rates were given.
    pub peak_ops_per_s: Option<f64>,
    /// The results at each rate, in ascending order. Empty in an overload sweep.
    pub steps: Vec<Measurement>,
    /// The details of each step of an overload sweep; omitted for other sweeps.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub overload: Vec<OverloadStep>,
}

/// A setting that is invalid or could not be measured.
#[derive(Debug, Serialize, Deserialize)]
pub struct SweepSkipped {
    /// The setting.
    #[serde(flatten)]
    pub setting: Setting,
    /// The reason.
    pub reason: String,
    /// True if the setting is valid but its load failed.
    pub failed: bool,
}
