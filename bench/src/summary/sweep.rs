//! The summary of a sweep.

use atoll_output::conditions::describe;

use super::{ReportSummary, SummaryTable, advice, or_dash, settings::locations};
use crate::{
    Latency, OverloadStep, SweepReport, SweepRow,
    format::{counted, grouped, grouped_rate, milliseconds},
    report::round,
};

impl ReportSummary {
    /// Summarizes a sweep.
    pub fn from_sweep(report: &SweepReport) -> ReportSummary {
        let SweepReport { rows, work, .. } = report;
        let [keys, bytes] = [work.keys.into(), work.value_bytes as u64].map(grouped);
        let data = if work.is_file {
            "a workload file".into()
        } else {
            format!("{keys} keys of {bytes} bytes")
        };
        let mut settings = vec![format!(
            "{}   {} % reads   {data}   {} s per measurement",
            counted(report.cluster.nodes as u64, "node"),
            round(work.read_ratio * 100.0, 2),
            work.step_s,
        )];
        settings.extend(locations(&work.from, &work.read_from));
        let interrupted = "interrupted: some settings are missing".to_owned();
        let mut warnings = report.conditions.clone();
        warnings.extend(report.interrupted.then_some(interrupted));
        warnings.extend(report.skipped.iter().map(|it| {
            format!(
                "{} {}: {}",
                if it.failed { "failed" } else { "skipped" },
                it.setting,
                it.reason
            )
        }));
        let steps = rows.iter().flat_map(|row| row.overload.iter().map(|it| overload_row(row, it)));
        let mut tables = Vec::from_iter(SummaryTable::new(OVERLOAD_HEADINGS, steps.collect()));
        let mut conclusion = Vec::new();
        if let Some(advised) = &report.advice {
            let mut steps: Vec<_> =
                rows.iter().flat_map(|row| row.steps.iter().map(move |it| (row, it))).collect();
            steps.sort_by_key(|(_, step)| step.rate);
            let cells = steps.iter().map(|(row, step)| {
                let rates =
                    [row.peak_ops_per_s.map_or_default(grouped_rate), grouped(step.rate.into())];
                advice::row(row.setting.to_string(), rates, &step.result, advised)
            });
            tables.extend(advice::table(&advised.goals, cells.collect()));
            settings.push(format!("goals: {}", describe(&advised.goals)));
            conclusion = advice::conclusion(advised);
            if let Some(best) = report.steps().find(|it| Some(&it.result) == advised.best.as_ref())
            {
                let too_few = advice::too_few_probes(best, &advised.goals);
                warnings.extend(
                    too_few.filter(|_| best.probes > 0).map(|warning| warning + "; raise --for"),
                );
                let setting = best.result.setting;
                let options = setting.options();
                let command =
                    if setting.n.is_some() { "create NAME --kind register" } else { "alter NAME" };
                conclusion.insert(1, format!("To use it: atoll bucket {command} {options}"));
            }
        }
        ReportSummary { settings, warnings, tables, details: Vec::new(), conclusion }
    }
}

const OVERLOAD_HEADINGS: [&str; 11] = [
    "overload",
    "arriving/s",
    "sent/s",
    "goodput/s",
    "refused/s",
    "throttled/s",
    "failed/s",
    "reads p50, p99 ms",
    "writes p50, p99 ms",
    "node cores",
    "memory",
];

fn overload_row(row: &SweepRow, step: &OverloadStep) -> [String; 11] {
    let latency = |it: Latency| format!("{}, {}", milliseconds(it.p50), milliseconds(it.p99));
    let failed = step.failed_per_s.iter().map(|(error, rate)| format!("{rate} {error}"));
    [
        row.setting.to_string(),
        grouped(step.arriving_per_s.into()),
        grouped_rate(step.sent_per_s),
        grouped_rate(step.goodput_per_s),
        grouped_rate(step.refused_per_s),
        grouped_rate(step.throttled_per_s),
        or_dash(failed.reduce(|all, next| format!("{all}, {next}")), String::from),
        or_dash(step.reads_ms, latency),
        or_dash(step.writes_ms, latency),
        or_dash(step.node_cores, |cores| format!("{cores:.2}")),
        or_dash(step.resident_bytes, |bytes| format!("{} MiB", bytes >> 20)),
    ]
}
