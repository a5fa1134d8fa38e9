//! The statistics that a sweep records for each rate with `--overload`.
//!
//! An overloaded cluster should keep its peak throughput and reject the excess at once, instead of
//! accepting requests that it completes too late.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::{BenchReport, Latency, report::round};

/// One rate of an overload sweep. All rates are per second of wall-clock time.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct OverloadStep {
    /// The planned rate.
    pub arriving_per_s: u32,
    /// Operations passed to the client. Below the planned rate if the load generator fell behind.
    pub sent_per_s: f64,
    /// Operations that succeeded within their timeout.
    pub goodput_per_s: f64,
    /// Operations that a node rejected as `overloaded`.
    pub refused_per_s: f64,
    /// Operations that the client's throttling did not send.
    pub throttled_per_s: f64,
    /// All other failures, by error.
    pub failed_per_s: BTreeMap<String, f64>,
    /// The service time of successful reads.
    pub reads_ms: Option<Latency>,
    /// The service time of successful writes.
    pub writes_ms: Option<Latency>,
    /// The cores that all nodes used; `None` if a node did not respond.
    pub node_cores: Option<f64>,
    /// The resident memory of all nodes; `None` if a node did not respond.
    pub resident_bytes: Option<u64>,
}

impl OverloadStep {
    /// Extracts the statistics from the report of an open-loop run.
    pub fn from_report(report: &BenchReport) -> OverloadStep {
        let schedule = report.schedule.as_ref();
        // A load generator that fell behind sent its last operation this long after the end.
        let late_ms = schedule.and_then(|it| it.slip_ms).map_or(0.0, |slip| slip.max);
        let per_s = |count: u64| round(count as f64 / (report.seconds + late_ms / 1000.0), 1);
        let mut failed = report.reads.errors.clone();
        for (error, count) in &report.writes.errors {
            *failed.entry(error.clone()).or_default() += count;
        }
        let nodes = report.nodes.unreachable.is_empty().then_some(&report.nodes.each);
        OverloadStep {
            arriving_per_s: report.configuration.rate.unwrap_or_default(),
            sent_per_s: per_s(schedule.map_or(0, |it| it.arrivals - it.skipped)),
            goodput_per_s: per_s(report.reads.count + report.writes.count),
            refused_per_s: per_s(failed.remove("overloaded").unwrap_or_default()),
            throttled_per_s: per_s(failed.remove("throttled").unwrap_or_default()),
            failed_per_s: failed.into_iter().map(|(error, count)| (error, per_s(count))).collect(),
            reads_ms: report.reads.service_ms,
            writes_ms: report.writes.service_ms,
            node_cores: nodes.and_then(|nodes| nodes.iter().map(|node| node.cpu_cores).sum()),
            resident_bytes: nodes.map(|nodes| nodes.iter().map(|node| node.resident_bytes).sum()),
        }
    }
}
