//! Compares the metrics of two reports.
//!
//! The comparison does not say whether noise explains a difference. Results vary from run to run,
//! which one pair of runs cannot measure, so repeat both runs alternately: A B A B.

pub(crate) mod limit;

use std::collections::BTreeMap;

use serde::Serialize;

use self::limit::{Limit, LimitAmount};
use crate::{
    BenchReport, SummaryTable,
    format::{grouped_rate, milliseconds, percent},
};

/// The differences between two reports.
#[derive(Clone, Debug, Serialize)]
pub struct Diff {
    schema: &'static str,
    /// The settings that differ, such as "r: 1, 2".
    pub settings: Vec<String>,
    /// The metrics that both reports contain.
    pub metrics: Vec<MetricComparison>,
}

/// The values of one metric in two reports.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct MetricComparison {
    /// The name of the metric, such as "reads.p99" or "stale".
    pub metric: &'static str,
    /// Its unit.
    pub unit: Unit,
    /// The value in the first report.
    pub before: f64,
    /// The value in the second report.
    pub after: f64,
}

/// The unit of a metric.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Unit {
    /// Operations per second; higher is better.
    PerSecond,
    /// Milliseconds; lower is better.
    Milliseconds,
    /// A fraction from 0 to 1; lower is better.
    Share,
}

/// Returns the value of a metric, if the run measured it.
type Measure = fn(&BenchReport) -> Option<f64>;

const METRICS: [(&str, Unit, Measure); 9] = [
    ("ops", Unit::PerSecond, |report| Some(report.ops_per_s)),
    ("reads.p50", Unit::Milliseconds, |report| Some(report.reads.latency_ms?.p50)),
    ("reads.p99", Unit::Milliseconds, |report| Some(report.reads.latency_ms?.p99)),
    ("reads.p99_9", Unit::Milliseconds, |report| Some(report.reads.latency_ms?.p99_9)),
    ("writes.p50", Unit::Milliseconds, |report| Some(report.writes.latency_ms?.p50)),
    ("writes.p99", Unit::Milliseconds, |report| Some(report.writes.latency_ms?.p99)),
    ("writes.p99_9", Unit::Milliseconds, |report| Some(report.writes.latency_ms?.p99_9)),
    ("stale", Unit::Share, |report| report.staleness.share),
    ("failed", Unit::Share, BenchReport::failed_share),
];

impl Diff {
    /// Compares two reports.
    pub fn new(before: &BenchReport, after: &BenchReport) -> Diff {
        let compare = |(metric, unit, measure): (_, _, Measure)| {
            Some(MetricComparison {
                metric,
                unit,
                before: measure(before)?,
                after: measure(after)?,
            })
        };
        Diff {
            schema: "atoll.bench-diff/v2",
            settings: differing_settings(before, after),
            metrics: METRICS.into_iter().filter_map(compare).collect(),
        }
    }

    /// The headings of [`Diff::table`].
    pub const HEADINGS: [&str; 4] = ["", "before", "after", "change"];

    /// Returns one row per metric, with both values and the change.
    pub fn table(&self) -> SummaryTable {
        let row = |&MetricComparison { metric, unit, before, after }: &MetricComparison| {
            let change = match unit {
                Unit::Share => format!("{:+.2} pp", (after - before) * 100.0),
                _ if before == 0.0 => "-".to_owned(),
                _ => format!("{:+.1} %", (after / before - 1.0) * 100.0),
            };
            vec![metric.to_owned(), unit.format(before), unit.format(after), change]
        };
        let rows = self.metrics.iter().map(row).collect();
        SummaryTable { headings: Diff::HEADINGS.map(String::from).into(), rows }
    }

    /// Describes each metric whose change exceeds the limit, or says that none could be compared.
    pub fn violations(&self, limit: &Limit) -> Vec<String> {
        let compared: Vec<_> =
            self.metrics.iter().filter(|it| limit.applies_to(it.metric)).collect();
        if compared.is_empty() {
            return vec![format!(
                "cannot check limit {limit}: the metric is missing from one of the reports"
            )];
        }
        let describe = |&MetricComparison { metric, unit, before, after }: &MetricComparison| {
            format!(
                "{metric} went from {} to {} ({limit})",
                unit.format(before),
                unit.format(after)
            )
        };
        let exceeded = compared.into_iter().filter(|it| limit.is_exceeded(it.before, it.after));
        exceeded.map(describe).collect()
    }

    /// Returns true if the limit names a metric, in full or by suffix, and has a suitable unit.
    pub fn is_valid_limit(limit: &Limit) -> bool {
        let fits = |unit| match limit.change {
            LimitAmount::Percent(_) => true,
            LimitAmount::Points(_) => unit == Unit::Share,
            LimitAmount::Milliseconds(_) => unit == Unit::Milliseconds,
        };
        METRICS.iter().any(|(name, unit, _)| limit.applies_to(name) && fits(*unit))
    }

    /// Returns the metric names that a limit can use.
    pub fn names() -> Vec<&'static str> {
        METRICS.iter().map(|(name, ..)| *name).collect()
    }
}

impl Unit {
    fn format(self, value: f64) -> String {
        match self {
            Unit::PerSecond => format!("{}/s", grouped_rate(value)),
            Unit::Milliseconds => format!("{} ms", milliseconds(value)),
            Unit::Share => format!("{} %", percent(value)),
        }
    }
}

/// Describes the settings that differ between two reports.
fn differing_settings(before: &BenchReport, after: &BenchReport) -> Vec<String> {
    let mut values: BTreeMap<String, [String; 2]> = BTreeMap::new();
    for (index, report) in [before, after].into_iter().enumerate() {
        let mut settings = serde_json::to_value(&report.configuration).expect("plain data");
        settings["nodes"] = report.cluster.nodes.into();
        settings["processor"] = report.machine.processor.clone().into();
        for (name, value) in settings.as_object().expect("a struct") {
            values.entry(name.clone()).or_default()[index] = value.to_string();
        }
    }
    values.retain(|name, [before, after]| {
        let are_temporary = [&before, &after].iter().all(|value| value.starts_with("\"bench-"));
        before != after
            && !are_temporary
            && !["seed", "concurrency_is_default"].contains(&name.as_str())
    });
    values.iter().map(|(name, [before, after])| format!("{name}: {before}, {after}")).collect()
}
