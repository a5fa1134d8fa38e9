//! Compares the metrics of reports, and says whether noise explains a difference.
//!
//! Runs that took turns are compared round by round. Of separate runs, only the variation within
//! each is known, which gives much wider intervals.

pub(crate) mod limit;
pub(crate) mod noise;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use self::noise::Spread;
use crate::{
    BenchReport, SummaryTable, TimelineRow,
    format::{grouped_rate, milliseconds, percent},
};

/// The schema name and version of a [`ComparisonReport`].
pub const COMPARISON_SCHEMA: &str = "atoll.bench-comparison/v1";

/// The number of periods into which a run without rounds is divided.
const PERIODS: usize = 10;

/// The least relative uncertainty of separate runs. A machine's speed drifts by this much.
const DRIFT: f64 = 0.1;

/// Several runs, and the difference of each from the first.
#[derive(Serialize, Deserialize)]
pub struct ComparisonReport {
    /// [`COMPARISON_SCHEMA`].
    pub schema: String,
    /// The runs. Each has a [`BenchReport::target`].
    pub runs: Vec<BenchReport>,
    /// One for each run after the first.
    #[serde(skip_deserializing)]
    pub differences: Vec<Diff>,
}

impl ComparisonReport {
    /// Compares at least one run.
    pub fn new(runs: Vec<BenchReport>) -> ComparisonReport {
        let differences = runs[1..].iter().map(|run| Diff::new(&runs[0], run)).collect();
        ComparisonReport { schema: COMPARISON_SCHEMA.into(), runs, differences }
    }
}

/// The differences between two reports.
#[derive(Debug, Serialize)]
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
    /// The confidence interval of `after`, if `before` is taken as exact. `None` if a run was too
    /// short to show its noise, or stalled.
    pub interval: Option<[f64; 2]>,
    /// The meaning of the difference.
    pub verdict: Verdict,
}

/// The result of comparing a metric.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Verdict {
    /// The second run is better, beyond the noise.
    Better,
    /// The second run is worse, beyond the noise.
    Worse,
    /// Noise can explain the difference.
    Inconclusive,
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

/// A figure of a run.
pub(crate) struct Metric {
    name: &'static str,
    unit: Unit,
    /// Returns its value, if the run measured it.
    overall: fn(&BenchReport) -> Option<f64>,
    in_span: fn(&TimelineRow) -> Option<f64>,
}

macro_rules! latency {
    ($operations:ident.$percentile:ident, $quantile:literal) => {
        Metric {
            name: concat!(stringify!($operations), ".", stringify!($percentile)),
            unit: Unit::Milliseconds,
            overall: |report| Some(report.$operations.latency_ms?.$percentile),
            in_span: |span| span.$operations.quantile_ms($quantile),
        }
    };
}

const METRICS: [Metric; 9] = [
    Metric {
        name: "ops",
        unit: Unit::PerSecond,
        overall: |report| Some(report.ops_per_s),
        in_span: |span| Some(span.ops_per_s()),
    },
    latency!(reads.p50, 0.5),
    latency!(reads.p99, 0.99),
    latency!(reads.p99_9, 0.999),
    latency!(writes.p50, 0.5),
    latency!(writes.p99, 0.99),
    latency!(writes.p99_9, 0.999),
    Metric {
        name: "stale",
        unit: Unit::Share,
        overall: |report| report.staleness.share,
        in_span: TimelineRow::stale_share,
    },
    Metric {
        name: "failed",
        unit: Unit::Share,
        overall: BenchReport::failed_share,
        in_span: TimelineRow::failed_share,
    },
];

impl BenchReport {
    /// Returns the rounds of a run, or else up to ten periods. A short remainder is omitted.
    pub(crate) fn periods(&self) -> Vec<TimelineRow> {
        let mut spans = self.spans_at_most(self.rounds.map_or(PERIODS, |it| it.count as usize));
        let full = spans.first().map_or(0.0, |span| span.duration_s);
        spans.retain(|span| span.duration_s >= full / 2.0);
        spans
    }
}

impl Metric {
    fn compare(
        &self,
        reports: [&BenchReport; 2],
        periods: &[Vec<TimelineRow>; 2],
    ) -> Option<MetricComparison> {
        let Metric { name: metric, unit, overall, in_span } = *self;
        let before = overall(reports[0])?;
        let after = overall(reports[1])?;
        // Rates and latencies vary by factors, and so are compared by their logarithms.
        let scale = |value: f64| if unit == Unit::Share { value } else { value.max(1e-3).ln() };
        let observe = |span| in_span(span).map(scale);
        let change = scale(after) - scale(before);
        let estimate = || {
            // With fewer rounds, the interval of a share would be 0 to 100 %.
            let has_enough = unit != Unit::Share || periods[0].len() > 3;
            if has_enough && reports[0].rounds.is_some() && reports[0].rounds == reports[1].rounds {
                let pairs = periods[0].iter().zip(&periods[1]);
                let rounds =
                    Spread::new(pairs.filter_map(|(a, b)| Some(observe(b)? - observe(a)?)))?;
                let mean = rounds.mean;
                let margin = rounds.margin();
                return Some([change.min(mean - margin), change.max(mean + margin)]);
            }
            // The variation of a run that stalled is not noise.
            if periods.iter().flatten().any(|span| span.ops_per_s() == 0.0) {
                return None;
            }
            let [one, other] =
                periods.each_ref().map(|it| Spread::new(it.iter().filter_map(observe)));
            let drift = if unit == Unit::Share { DRIFT * before } else { DRIFT };
            let margin = one?.margin_beside(other?).max(drift);
            Some([change - margin, change + margin])
        };
        let changes = estimate();
        let verdict = match changes {
            Some([low, high]) if low > 0.0 || high < 0.0 => {
                if (low > 0.0) == (unit == Unit::PerSecond) {
                    Verdict::Better
                } else {
                    Verdict::Worse
                }
            }
            _ => Verdict::Inconclusive,
        };
        let unscale = |change: f64| match unit {
            Unit::Share => (before + change).clamp(0.0, 1.0),
            _ => before * change.min(100.0).exp(),
        };
        let interval = changes.map(|changes| changes.map(unscale));
        Some(MetricComparison { metric, unit, before, after, interval, verdict })
    }
}

impl Diff {
    /// Compares two reports.
    pub fn new(before: &BenchReport, after: &BenchReport) -> Diff {
        let periods = [before, after].map(BenchReport::periods);
        Diff {
            schema: "atoll.bench-diff/v2",
            settings: differing_settings(before, after),
            metrics: METRICS
                .iter()
                .filter_map(|it| it.compare([before, after], &periods))
                .collect(),
        }
    }

    /// Returns one row per metric, with both values and the change. `names` are those of the runs.
    pub(crate) fn table(&self, names: [&str; 2]) -> SummaryTable {
        let row = |it: &MetricComparison| {
            vec![
                it.metric.into(),
                it.unit.format(it.before),
                it.unit.format(it.after),
                it.change_to(it.after),
                it.describe_interval(),
                format!("{:?}", it.verdict).to_lowercase(),
            ]
        };
        let headings = ["", names[0], names[1], "change", "interval", "verdict"];
        SummaryTable {
            headings: headings.map(String::from).into(),
            rows: self.metrics.iter().map(row).collect(),
        }
    }
}

impl MetricComparison {
    /// Formats the change from the first value to another.
    pub(crate) fn change_to(&self, value: f64) -> String {
        match self.unit {
            Unit::Share => format!("{:+.2} pp", (value - self.before) * 100.0),
            _ if self.before == 0.0 => "-".to_owned(),
            _ if value > self.before * 100.0 => "over +9,900 %".to_owned(),
            _ => format!("{:+.1} %", (value / self.before - 1.0) * 100.0),
        }
    }

    fn describe_interval(&self) -> String {
        self.interval
            .map_or("unknown".into(), |ends| ends.map(|it| self.change_to(it)).join(" to "))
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
        settings["operations of a file"] = report.operations.len().into();
        settings["processor"] = report.machine.processor.clone().into();
        for (name, value) in settings.as_object().expect("a struct") {
            values.entry(name.clone()).or_default()[index] = value.to_string();
        }
    }
    // Another store has no bucket and no fallbacks, and a gateway does not report its levels.
    let mut ignored = vec!["seed", "concurrency_is_default"];
    if before.server.is_some() || after.server.is_some() {
        ignored.extend(["bucket", "nodes", "kind", "strong", "sloppy", "pr", "pw"]);
    }
    if before.configuration.n == 0 || after.configuration.n == 0 {
        ignored.extend(["n", "r", "w", "dw"]);
    }
    if before.operations.is_empty() != after.operations.is_empty() {
        ignored.extend(["keys", "value_bytes"]);
    }
    values.retain(|name, [before, after]| {
        let are_temporary = [&before, &after].iter().all(|value| value.starts_with("\"bench-"));
        before != after && !are_temporary && !ignored.contains(&name.as_str())
    });
    values.iter().map(|(name, [before, after])| format!("{name}: {before}, {after}")).collect()
}
