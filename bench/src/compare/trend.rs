//! The metrics of several reports in chronological order.

use std::collections::BTreeMap;

use serde::Serialize;

use super::diff::{METRICS, report_settings};
use crate::BenchReport;

/// The metrics of several reports.
#[derive(Clone, Debug, Serialize)]
pub struct Trend {
    /// `atoll.bench-trend/v1`.
    pub schema: &'static str,
    /// The runs, oldest first.
    pub runs: Vec<TrendRun>,
}

/// One run of a trend.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct TrendRun {
    /// The name of its file.
    pub name: String,
    /// Its start time in seconds since 1970, if it was recorded.
    pub started_unix_s: Option<u64>,
    /// The version of the load generator.
    pub version: String,
    /// The settings that differ from those of the oldest run, such as "r: 1".
    pub settings: Vec<String>,
    /// The same metrics as in a [`Diff`](crate::Diff), by name. Missing metrics are omitted.
    pub metrics: BTreeMap<&'static str, f64>,
}

impl Trend {
    /// Orders named reports by start time. Reports without one come first, in the given order.
    pub fn from_reports(mut reports: Vec<(String, BenchReport)>) -> Trend {
        reports.sort_by_key(|(_, report)| report.started_unix_s);
        let first = reports.first().map(|(_, report)| report_settings(report)).unwrap_or_default();
        let run = |(name, report): (String, BenchReport)| TrendRun {
            name,
            started_unix_s: report.started_unix_s,
            settings: (report_settings(&report).into_iter())
                .filter(|(name, value)| first.get(name) != Some(value))
                .map(|(name, value)| format!("{name}: {value}"))
                .collect(),
            metrics: METRICS
                .iter()
                .filter_map(|metric| Some((metric.name, (metric.for_run)(&report)?)))
                .collect(),
            version: report.version,
        };
        Trend { schema: "atoll.bench-trend/v1", runs: reports.into_iter().map(run).collect() }
    }
}
