//! The figures of several reports in chronological order.

use std::collections::BTreeMap;

use serde::Serialize;

use super::diff::{FIGURES, settings_of};
use crate::Report;

/// The figures of several reports.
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
    pub began_unix_s: Option<u64>,
    /// The version of the load generator.
    pub version: String,
    /// The settings that differ from those of the oldest run, such as "r: 1".
    pub settings: Vec<String>,
    /// The same figures as in a [`Diff`](crate::Diff), by name. Missing figures are omitted.
    pub figures: BTreeMap<&'static str, f64>,
}

impl Trend {
    /// Orders named reports by start time. Reports without one come first, in the given order.
    pub fn of(mut reports: Vec<(String, Report)>) -> Trend {
        reports.sort_by_key(|(_, report)| report.began_unix_s);
        let first = reports.first().map(|(_, report)| settings_of(report)).unwrap_or_default();
        let run = |(name, report): (String, Report)| TrendRun {
            name,
            began_unix_s: report.began_unix_s,
            settings: (settings_of(&report).into_iter())
                .filter(|(name, value)| first.get(name) != Some(value))
                .map(|(name, value)| format!("{name}: {value}"))
                .collect(),
            figures: FIGURES
                .iter()
                .filter_map(|it| Some((it.name, (it.whole)(&report)?)))
                .collect(),
            version: report.version,
        };
        Trend { schema: "atoll.bench-trend/v1", runs: reports.into_iter().map(run).collect() }
    }
}
