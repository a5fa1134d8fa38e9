//! Compares two reports.

use std::collections::BTreeMap;

use serde::Serialize;

use super::{
    batch_means::{BATCHES, holm, p_value},
    limit::{Limit, LimitAmount},
};
use crate::{BenchReport, TimelineSpan};

/// The schema name and version of a comparison.
pub const DIFF_SCHEMA: &str = "atoll.bench-diff/v1";

/// The differences between two reports.
#[derive(Clone, Debug, Serialize)]
pub struct Diff {
    /// [`DIFF_SCHEMA`].
    pub schema: &'static str,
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
    /// The p-value, adjusted for the number of metrics. `None` if one of the runs was too short.
    pub p_value: Option<f64>,
    /// The classification of the difference.
    pub finding: Finding,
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

/// The classification of a difference.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Finding {
    /// Too small to matter, or not statistically significant.
    Same,
    /// A significant and relevant improvement.
    Better,
    /// A significant and relevant regression.
    Worse,
    /// Large enough to matter, but one of the runs was too short for a significance test.
    Unknown,
}

/// A difference is significant if its p-value is below this.
pub const P_VALUE_MAX: f64 = 0.01;

/// The smallest relative change of a rate or latency that is relevant.
const RATIO_MIN: f64 = 0.05;

/// The smallest relevant change of a fraction: 0.1 percentage points.
const SHARE_MIN: f64 = 0.001;

/// A metric and the functions that compute it for a run and for one batch.
pub(super) struct MetricDefinition {
    pub name: &'static str,
    unit: Unit,
    pub for_run: fn(&BenchReport) -> Option<f64>,
    for_batch: fn(&TimelineSpan) -> Option<f64>,
}

/// Defines a metric for a latency percentile of reads or writes.
macro_rules! latency {
    ($name:literal, $operations:ident, $percentile:ident, $share:literal) => {
        MetricDefinition {
            name: $name,
            unit: Unit::Milliseconds,
            for_run: |report| report.$operations.latency_ms.map(|it| it.$percentile),
            for_batch: |span| span.$operations.quantile_ms($share),
        }
    };
}

pub(super) const METRICS: [MetricDefinition; 9] = [
    MetricDefinition {
        name: "ops",
        unit: Unit::PerSecond,
        for_run: |report| Some(report.ops_per_s),
        for_batch: |span| Some(span.ops_per_s()),
    },
    latency!("reads.p50", reads, p50, 0.5),
    latency!("reads.p99", reads, p99, 0.99),
    latency!("reads.p99_9", reads, p99_9, 0.999),
    latency!("writes.p50", writes, p50, 0.5),
    latency!("writes.p99", writes, p99, 0.99),
    latency!("writes.p99_9", writes, p99_9, 0.999),
    MetricDefinition {
        name: "stale",
        unit: Unit::Share,
        for_run: |report| report.staleness.share,
        for_batch: TimelineSpan::stale_share,
    },
    MetricDefinition {
        name: "failed",
        unit: Unit::Share,
        for_run: |report| {
            let failed = (report.reads.failed + report.writes.failed) as f64;
            let all = failed + (report.reads.count + report.writes.count) as f64;
            (all > 0.0).then(|| failed / all)
        },
        for_batch: TimelineSpan::failed_share,
    },
];

impl Diff {
    /// Compares two reports.
    pub fn new(before: &BenchReport, after: &BenchReport) -> Diff {
        let spans = [before, after].map(batches);
        let mut metrics: Vec<MetricComparison> =
            METRICS.iter().filter_map(|metric| metric.compare([before, after], &spans)).collect();
        holm(
            &mut metrics
                .iter_mut()
                .filter_map(|comparison| comparison.p_value.as_mut())
                .collect::<Vec<_>>(),
        );
        metrics.iter_mut().for_each(|comparison| comparison.finding = comparison.classify());
        Diff { schema: DIFF_SCHEMA, settings: differing_settings(before, after), metrics }
    }

    /// Returns the metrics whose change exceeds a limit and is significant. If a run was too short
    /// for a significance test, only the limit is applied.
    pub fn exceeded<'a>(&'a self, limits: &'a [Limit]) -> Vec<(&'a Limit, &'a MetricComparison)> {
        let pairs = limits
            .iter()
            .flat_map(|limit| self.metrics.iter().map(move |comparison| (limit, comparison)));
        let is_beyond = |(limit, comparison): &(&Limit, &MetricComparison)| {
            limit.applies_to(comparison.metric)
                && limit.is_exceeded(comparison.before, comparison.after)
                && comparison.p_value.is_none_or(|p| p < P_VALUE_MAX)
        };
        pairs.filter(is_beyond).collect()
    }

    /// Returns true if the limit names a metric, in full or by suffix, and has a suitable unit.
    pub fn is_valid_limit(limit: &Limit) -> bool {
        let fits = |unit| match limit.change {
            LimitAmount::Percent(_) => true,
            LimitAmount::Points(_) => unit == Unit::Share,
            LimitAmount::Milliseconds(_) => unit == Unit::Milliseconds,
        };
        METRICS.iter().any(|metric| limit.applies_to(metric.name) && fits(metric.unit))
    }

    /// Returns the metric names that a limit can use.
    pub fn names() -> Vec<&'static str> {
        METRICS.iter().map(|metric| metric.name).collect()
    }
}

/// Splits a run into equal batches, discarding a shorter remainder.
fn batches(report: &BenchReport) -> Vec<TimelineSpan> {
    let rows = (report.time_line.len() / BATCHES).max(1);
    let mut spans = report.spans(rows);
    let full = spans.first().map_or(0.0, |first| first.seconds);
    spans.retain(|span| span.seconds > 0.99 * full);
    spans
}

impl MetricDefinition {
    fn compare(
        &self,
        reports: [&BenchReport; 2],
        spans: &[Vec<TimelineSpan>; 2],
    ) -> Option<MetricComparison> {
        let [before, after] = reports.map(self.for_run);
        let [before_samples, after_samples] = spans.each_ref().map(|spans| self.samples(spans));
        Some(MetricComparison {
            metric: self.name,
            unit: self.unit,
            before: before?,
            after: after?,
            p_value: p_value(&before_samples, &after_samples),
            finding: Finding::Same,
        })
    }

    /// Returns the value of each batch. Latencies are log-transformed, so that they are compared by
    /// ratio and one slow batch does not dominate.
    fn samples(&self, spans: &[TimelineSpan]) -> Vec<f64> {
        let values = spans.iter().filter_map(self.for_batch);
        match self.unit {
            Unit::Milliseconds => values.map(|ms| ms.max(0.001).ln()).collect(),
            Unit::PerSecond | Unit::Share => values.collect(),
        }
    }
}

impl MetricComparison {
    fn classify(&self) -> Finding {
        let MetricComparison { before, after, unit, .. } = *self;
        let matters = match unit {
            Unit::Share => (after - before).abs() >= SHARE_MIN,
            Unit::PerSecond | Unit::Milliseconds => (after - before).abs() >= RATIO_MIN * before,
        };
        match self.p_value {
            _ if !matters || before == after => Finding::Same,
            None => Finding::Unknown,
            Some(p) if p >= P_VALUE_MAX => Finding::Same,
            Some(_) if (after > before) == (unit == Unit::PerSecond) => Finding::Better,
            Some(_) => Finding::Worse,
        }
    }
}

/// Describes the settings that differ between two reports.
fn differing_settings(before: &BenchReport, after: &BenchReport) -> Vec<String> {
    let (before, after) = (report_settings(before), report_settings(after));
    let value_in =
        |all: &BTreeMap<String, String>, name: &str| all.get(name).cloned().unwrap_or_default();
    let differs = before.keys().filter(|name| before.get(*name) != after.get(*name));
    differs
        .map(|name| format!("{name}: {}, {}", value_in(&before, name), value_in(&after, name)))
        .collect()
}

/// Returns the settings that comparable reports must share: the configuration, the number of nodes
/// and the CPU model. The seed and the version are excluded.
pub(super) fn report_settings(report: &BenchReport) -> BTreeMap<String, String> {
    let all = serde_json::to_value(&report.configuration).expect("plain data");
    let all = all.as_object().expect("a struct").iter();
    let chosen =
        all.filter(|(name, _)| !["seed", "concurrency_is_default"].contains(&name.as_str()));
    let mut settings: BTreeMap<String, String> =
        chosen.map(|(name, value)| (name.clone(), value.to_string())).collect();
    settings.insert("nodes".into(), report.cluster.nodes.to_string());
    settings.insert("processor".into(), report.machine.processor.clone().unwrap_or_default());
    settings
}
