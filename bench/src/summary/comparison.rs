//! The summary of several runs.

use super::{ReportSummary, SummaryTable, or_dash, settings};
use crate::{
    BenchReport, ComparisonReport, Latency, Verdict,
    format::{counted, grouped, grouped_rate, milliseconds, percent},
};
use itertools::Itertools;

impl BenchReport {
    /// Returns the name of a run in a comparison.
    pub fn name(&self) -> &str {
        self.target.as_deref().unwrap_or("atoll")
    }
}

impl ReportSummary {
    /// Summarizes a comparison.
    pub fn from_comparison(
        ComparisonReport { runs, differences, .. }: &ComparisonReport,
    ) -> ReportSummary {
        let first = &runs[0];
        let method =
            match first.rounds.filter(|_| runs.iter().all(|it| it.rounds == first.rounds)) {
                Some(rounds) => {
                    format!("the runs took turns in {}", counted(rounds.count.into(), "round"))
                }
                None => "the runs were separate; several --target options give narrower intervals"
                    .into(),
            };
        let mut settings = settings::describe_load(first);
        settings.push(format!("{method}; the intervals have a joint confidence of 95 %"));
        settings.extend(runs.iter().map(|run| format!("{}: {}", run.name(), settings::store(run))));
        let mut warnings = Vec::new();
        for run in runs {
            warnings
                .extend(run.warnings().iter().map(|warning| format!("{}: {warning}", run.name())));
        }
        let headings = [
            "workload",
            "ops/s",
            "failed",
            "read p50 ms",
            "p99",
            "write p50 ms",
            "p99",
            "stale %",
            "stale by, p99 ms",
        ];
        let mut tables =
            Vec::from_iter(SummaryTable::new(headings, runs.iter().map(row).collect()));
        let mut conclusion = Vec::new();
        for (run, diff) in runs[1..].iter().zip(differences) {
            let name = run.name();
            let baseline = first.name();
            tables.push(diff.table([baseline, name]));
            if !diff.settings.is_empty() {
                warnings
                    .push(format!("{baseline} and {name} differ in {}", diff.settings.join("; ")));
            }
            let findings =
                [(Verdict::Better, "better"), (Verdict::Worse, "worse")].map(|(verdict, word)| {
                    let metrics = diff.metrics.iter().filter(|it| it.verdict == verdict);
                    let list = metrics
                        .map(|it| format!("{} ({})", it.metric, it.change_to(it.after)))
                        .join(", ");
                    (!list.is_empty()).then(|| format!("{word} in {list}"))
                });
            let findings = findings.into_iter().flatten().reduce(|all, next| all + "; " + &next);
            let cause = if diff.metrics.iter().any(|it| it.interval.is_some()) {
                "noise can explain every difference"
            } else {
                "the runs are too short to show their noise, or have stalled"
            };
            let findings = findings.unwrap_or(format!("inconclusive, because {cause}"));
            conclusion.push(format!("{name} beside {baseline}: {findings}."));
        }
        ReportSummary { settings, warnings, tables, details: Vec::new(), conclusion }
    }
}

fn row(run: &BenchReport) -> [String; 9] {
    let median = |times: Option<Latency>| or_dash(times, |times| milliseconds(times.p50));
    let tail = |times: Option<Latency>| or_dash(times, |times| milliseconds(times.p99));
    [
        run.name().into(),
        grouped_rate(run.ops_per_s),
        grouped(run.failed()),
        median(run.reads.latency_ms),
        tail(run.reads.latency_ms),
        median(run.writes.latency_ms),
        tail(run.writes.latency_ms),
        or_dash(run.staleness.share, percent),
        tail(run.staleness.out_of_date_ms),
    ]
}
