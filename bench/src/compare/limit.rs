//! Limits on the metrics of a run: changes such as `p99>+5%`, and values such as `p99>20ms`.

use std::{str::FromStr, time::Duration};

use derive_more::Display;

use super::{Diff, METRICS, MetricComparison, Unit, Verdict};
use crate::{BenchReport, ProbeDelayStats, format, summary::fresh};

/// A condition under which a run fails.
#[derive(Clone, Debug, PartialEq, Display)]
#[display("{text}")]
pub struct Limit {
    text: String,
    subject: Subject,
    /// True if the run fails above the amount, and false if below.
    is_maximum: bool,
    amount: LimitAmount,
}

#[derive(Clone, Debug, PartialEq)]
enum Subject {
    /// The indexes of the metrics: `p99` stands for those of both reads and writes.
    Metrics(Vec<usize>),
    /// The share of fresh reads at this time after a write.
    Fresh(Duration),
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum LimitAmount {
    /// The value itself, in the unit of the metric.
    Value(f64),
    /// Its change, in the same unit.
    Difference(f64),
    /// Its change, as a fraction of the previous value.
    Fraction(f64),
}

/// The results of checking limits.
#[derive(Debug, Default)]
pub struct LimitCheck {
    /// The limits that were exceeded or could not be checked.
    pub violations: Vec<String>,
    /// The limits that were exceeded by a change that noise can explain.
    pub inconclusive: Vec<String>,
}

impl Limit {
    /// Returns true if the limit applies to the change from another run.
    pub fn is_relative(&self) -> bool {
        !matches!(self.amount, LimitAmount::Value(_))
    }

    fn is_exceeded(&self, before: f64, after: f64) -> bool {
        let limit = match self.amount {
            LimitAmount::Value(value) => value,
            LimitAmount::Difference(difference) => before + difference,
            LimitAmount::Fraction(fraction) => before * (1.0 + fraction),
        };
        if self.is_maximum { after > limit } else { after < limit }
    }

    /// Checks a run. A [relative](Self::is_relative) limit applies to its change from `baseline`.
    pub fn check(&self, baseline: &BenchReport, run: &BenchReport, results: &mut LimitCheck) {
        let baseline = if self.is_relative() { baseline } else { run };
        let Diff { metrics, .. } = Diff::new(baseline, run);
        let mut delay = String::new();
        let compared = match &self.subject {
            Subject::Fresh(time) => {
                // A later read can only be fresher, so the last delay within the time decides.
                let (points, _) = fresh::points(run);
                let point = points.iter().rfind(|it| u128::from(it.t_us) <= time.as_micros());
                delay.extend(point.map(|it| format!("@{}", format::time(it.t_us))));
                vec![point.and_then(freshness)]
            }
            Subject::Metrics(indexes) => {
                // A workload without writes has no latency of writes to check.
                let is_attempted = |name: &&str| {
                    [baseline, run].iter().any(|report| {
                        let kind =
                            if name.starts_with("reads") { &report.reads } else { &report.writes };
                        indexes.len() == 1 || kind.count + kind.failed > 0
                    })
                };
                let names = indexes.iter().map(|index| METRICS[*index].name).filter(is_attempted);
                names.map(|name| metrics.iter().find(|it| it.metric == name).cloned()).collect()
            }
        };
        if compared.is_empty() || compared.contains(&None) {
            results
                .violations
                .push(format!("cannot check limit {self}: the metric is missing from a report"));
        }
        for it in compared.iter().flatten().filter(|it| self.is_exceeded(it.before, it.after)) {
            let metric = it.metric;
            let [before, after] = [it.before, it.after].map(|value| it.unit.format(value));
            let change = format!("{metric} went from {before} to {after} ({self})");
            match (self.is_relative(), it.interval, it.verdict) {
                (false, ..) => {
                    results.violations.push(format!("{metric}{delay} is {after} ({self})"))
                }
                (true, Some(_), Verdict::Inconclusive) => results.inconclusive.push(change),
                (true, None, _) => results
                    .violations
                    .push(format!("{change}, and the runs are too short to show their noise")),
                (true, ..) => results.violations.push(change),
            }
        }
    }
}

/// Returns the share of fresh reads at one delay.
fn freshness(point: &ProbeDelayStats) -> Option<MetricComparison> {
    let share = point.share()?;
    Some(MetricComparison {
        metric: "fresh",
        unit: Unit::Share,
        before: share,
        after: share,
        interval: None,
        verdict: Verdict::Inconclusive,
    })
}

impl FromStr for Limit {
    type Err = String;

    fn from_str(text: &str) -> Result<Limit, String> {
        let text = text.replace(' ', "");
        let names = METRICS.map(|metric| metric.name).join(", ");
        parse(&text).ok_or(format!(
            "expected a form such as p99>+5%, stale>+0.1pp, ops<-3%, p99>20ms, ops<5000 or \
             fresh@10ms<99%; the metrics are {names}"
        ))
    }
}

fn parse(text: &str) -> Option<Limit> {
    let (name, amount) = text.split_once(['<', '>'])?;
    let is_maximum = text.contains('>');
    let digits = amount.trim_end_matches(|it: char| it == '%' || it.is_ascii_alphabetic());
    let number = digits.parse::<f64>().ok().filter(|number| number.is_finite())?;
    let is_change = digits.starts_with(['+', '-']);
    let (subject, unit) = match name.strip_prefix("fresh") {
        _ if is_change && is_maximum != digits.starts_with('+') => return None,
        Some(_) if is_change => return None,
        Some("") => (Subject::Fresh(Duration::ZERO), Unit::Share),
        Some(time) => {
            (Subject::Fresh(humantime::parse_duration(time.strip_prefix('@')?).ok()?), Unit::Share)
        }
        None => {
            let matches =
                |index: &usize| format!(".{}", METRICS[*index].name).ends_with(&format!(".{name}"));
            let indexes = Vec::from_iter((0..METRICS.len()).filter(matches));
            let unit = METRICS[*indexes.first()?].unit;
            (Subject::Metrics(indexes), unit)
        }
    };
    let amount = match (is_change, &amount[digits.len()..], unit) {
        (true, "%", _) => LimitAmount::Fraction(number / 100.0),
        (true, "pp", Unit::Share) => LimitAmount::Difference(number / 100.0),
        (true, "ms", Unit::Milliseconds) => LimitAmount::Difference(number),
        (false, "%", Unit::Share) => LimitAmount::Value(number / 100.0),
        (false, "ms", Unit::Milliseconds) | (false, "", Unit::PerSecond) => {
            LimitAmount::Value(number)
        }
        (false, "s", Unit::Milliseconds) | (false, "k", Unit::PerSecond) => {
            LimitAmount::Value(number * 1000.0)
        }
        _ => return None,
    };
    Some(Limit { text: text.into(), subject, is_maximum, amount })
}
