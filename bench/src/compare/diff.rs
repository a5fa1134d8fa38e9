//! Two reports beside each other.

use std::collections::BTreeMap;

use serde::Serialize;

use super::{
    limit::{Change, Limit},
    pieces::{PIECES, holm, p_value},
};
use crate::{Report, Span};

/// Name and version of the document's form.
pub const DIFF_SCHEMA: &str = "atoll.bench-diff/v1";

/// What has changed from one report to the other.
#[derive(Clone, Debug, Serialize)]
pub struct Diff {
    /// [`DIFF_SCHEMA`].
    pub schema: &'static str,
    /// What was different before anything was measured: "r: 1, 2".
    pub settings: Vec<String>,
    /// Each figure that both have.
    pub figures: Vec<Compared>,
}

/// One figure before and after.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Compared {
    /// "reads.p99", "stale".
    pub figure: &'static str,
    /// Its unit.
    pub unit: Unit,
    /// Of the first report.
    pub before: f64,
    /// Of the second.
    pub after: f64,
    /// How likely chance alone makes such a difference, corrected for the number of figures; `None` if one of the runs was too
    /// short to know.
    pub p_value: Option<f64>,
    /// What that amounts to.
    pub finding: Finding,
}

/// What a figure counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Unit {
    /// Operations per second: more is better.
    PerSecond,
    /// Less is better.
    Milliseconds,
    /// A share of bad things, 0 to 1: less is better.
    Share,
}

/// What a difference amounts to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Finding {
    /// Too small to matter, or nothing that chance does not do.
    Same,
    /// Certain and large enough to matter.
    Better,
    /// Certain and large enough to matter.
    Worse,
    /// Large enough to matter, but one of the runs was too short to be certain.
    Unknown,
}

/// Below it a difference is called chance's.
pub const P_VALUE_MAX: f64 = 0.01;

/// Rates and latencies that differ by less are the same to whoever uses them.
const RATIO_MIN: f64 = 0.05;

/// And shares: a tenth of a point of a hundred.
const SHARE_MIN: f64 = 0.001;

/// A figure of a run, and the same of a piece of it.
pub(super) struct Figure {
    pub name: &'static str,
    unit: Unit,
    pub whole: fn(&Report) -> Option<f64>,
    piece: fn(&Span) -> Option<f64>,
}

/// The latency of reads or writes that so many of them did not exceed.
macro_rules! latency {
    ($name:literal, $operations:ident, $percentile:ident, $share:literal) => {
        Figure {
            name: $name,
            unit: Unit::Milliseconds,
            whole: |report| report.$operations.latency_ms.map(|it| it.$percentile),
            piece: |span| span.$operations.quantile_ms($share),
        }
    };
}

pub(super) const FIGURES: [Figure; 9] = [
    Figure {
        name: "ops",
        unit: Unit::PerSecond,
        whole: |report| Some(report.ops_per_s),
        piece: |span| Some(span.ops_per_s()),
    },
    latency!("reads.p50", reads, p50, 0.5),
    latency!("reads.p99", reads, p99, 0.99),
    latency!("reads.p99_9", reads, p99_9, 0.999),
    latency!("writes.p50", writes, p50, 0.5),
    latency!("writes.p99", writes, p99, 0.99),
    latency!("writes.p99_9", writes, p99_9, 0.999),
    Figure {
        name: "stale",
        unit: Unit::Share,
        whole: |report| report.staleness.share,
        piece: Span::stale_share,
    },
    Figure {
        name: "failed",
        unit: Unit::Share,
        whole: |report| {
            let failed = (report.reads.failed + report.writes.failed) as f64;
            let all = failed + (report.reads.count + report.writes.count) as f64;
            (all > 0.0).then(|| failed / all)
        },
        piece: Span::failed_share,
    },
];

impl Diff {
    /// Compares them.
    pub fn of(before: &Report, after: &Report) -> Diff {
        let spans = [before, after].map(pieces);
        let mut figures: Vec<Compared> =
            FIGURES.iter().filter_map(|figure| figure.compare([before, after], &spans)).collect();
        holm(&mut figures.iter_mut().filter_map(|it| it.p_value.as_mut()).collect::<Vec<_>>());
        figures.iter_mut().for_each(|it| it.finding = it.find());
        Diff { schema: DIFF_SCHEMA, settings: settings(before, after), figures }
    }

    /// The figures that exceed a limit: by their values, and not by chance. Where a run was too short to know the latter, the
    /// values decide alone.
    pub fn beyond<'a>(&'a self, limits: &'a [Limit]) -> Vec<(&'a Limit, &'a Compared)> {
        let pairs = limits.iter().flat_map(|limit| self.figures.iter().map(move |it| (limit, it)));
        let is_beyond = |(limit, it): &(&Limit, &Compared)| {
            limit.is_about(it.figure)
                && limit.is_exceeded(it.before, it.after)
                && it.p_value.is_none_or(|p| p < P_VALUE_MAX)
        };
        pairs.filter(is_beyond).collect()
    }

    /// Whether any figure has this name, in full or in short, and changes in this unit.
    pub fn knows(limit: &Limit) -> bool {
        let fits = |unit| match limit.change {
            Change::Percent(_) => true,
            Change::Points(_) => unit == Unit::Share,
            Change::Milliseconds(_) => unit == Unit::Milliseconds,
        };
        FIGURES.iter().any(|figure| limit.is_about(figure.name) && fits(figure.unit))
    }

    /// All names that a limit can speak of.
    pub fn names() -> Vec<&'static str> {
        FIGURES.iter().map(|figure| figure.name).collect()
    }
}

/// The run in equal pieces; what is left at its end, shorter than a piece, is no sample.
fn pieces(report: &Report) -> Vec<Span> {
    let rows = (report.time_line.len() / PIECES).max(1);
    let mut spans = report.spans(rows);
    let full = spans.first().map_or(0.0, |first| first.seconds);
    spans.retain(|span| span.seconds > 0.99 * full);
    spans
}

impl Figure {
    fn compare(&self, reports: [&Report; 2], spans: &[Vec<Span>; 2]) -> Option<Compared> {
        let [before, after] = reports.map(self.whole);
        let [one, other] = spans.each_ref().map(|spans| self.samples(spans));
        Some(Compared {
            figure: self.name,
            unit: self.unit,
            before: before?,
            after: after?,
            p_value: p_value(&one, &other),
            finding: Finding::Same,
        })
    }

    /// Latencies as logarithms: they are compared by their ratio, and one slow piece does not outweigh all others.
    fn samples(&self, spans: &[Span]) -> Vec<f64> {
        let values = spans.iter().filter_map(self.piece);
        match self.unit {
            Unit::Milliseconds => values.map(|ms| ms.max(0.001).ln()).collect(),
            Unit::PerSecond | Unit::Share => values.collect(),
        }
    }
}

impl Compared {
    fn find(&self) -> Finding {
        let Compared { before, after, unit, .. } = *self;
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

/// What was chosen differently.
fn settings(before: &Report, after: &Report) -> Vec<String> {
    let (before, after) = (settings_of(before), settings_of(after));
    let of =
        |all: &BTreeMap<String, String>, name: &str| all.get(name).cloned().unwrap_or_default();
    let differs = before.keys().filter(|name| before.get(*name) != after.get(*name));
    differs.map(|name| format!("{name}: {}, {}", of(&before, name), of(&after, name))).collect()
}

/// What a report must share with another for a comparison: whatever the configuration holds, also what is new there, the
/// number of nodes and the processor. The seed is chance, and the version is what one compares.
pub(super) fn settings_of(report: &Report) -> BTreeMap<String, String> {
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
