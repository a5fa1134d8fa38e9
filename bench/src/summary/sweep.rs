//! The summary of a sweep.

use super::{ReportSummary, SummaryTable, or_dash, settings::locations};
use crate::{
    Latency, OverloadStep, SweepReport, SweepRow,
    format::{fresh_percent, grouped, grouped_rate, milliseconds, time},
};

impl ReportSummary {
    /// Summarizes a sweep.
    pub fn from_sweep(report: &SweepReport) -> ReportSummary {
        let SweepReport { rows, work, .. } = report;
        let mut settings = vec![format!(
            "{} nodes   {} % reads   {} keys of {} bytes   {} s per rate",
            report.cluster.nodes,
            work.read_ratio * 100.0,
            grouped(work.keys.into()),
            grouped(work.value_bytes as u64),
            work.step_s,
        )];
        settings.extend(locations(&work.from, &work.read_from));
        settings.push("each setting is shown at its knee; * marks the Pareto-optimal ones".into());
        let steps = rows.iter().flat_map(|row| row.overload.iter().map(|it| overload_row(row, it)));
        let tables = [
            SummaryTable::new(KNEE_HEADINGS, rows.iter().map(knee_row).collect()),
            SummaryTable::new(OVERLOAD_HEADINGS, steps.collect()),
        ];
        let tables = tables.into_iter().flatten().collect();
        ReportSummary { settings, warnings: warnings(report), tables, details: Vec::new() }
    }
}

/// Explains the marks that appear in the table, and lists the settings that it lacks.
fn warnings(report: &SweepReport) -> Vec<String> {
    let any = |applies: fn(&SweepRow) -> bool| report.rows.iter().any(applies);
    let conditions = [
        (report.interrupted, "interrupted: some settings are missing"),
        (
            any(|row| !row.knee_passed),
            "+: no higher rate was tried, so this setting may sustain more",
        ),
        (
            any(|row| !row.knee.on_time),
            "!: the load generator was more than 1 ms behind schedule, which inflates the \
             latencies",
        ),
    ];
    let applying = conditions.into_iter().filter(|(applies, _)| *applies);
    let skipped = report.skipped.iter().map(|setting| {
        let outcome = if setting.failed { "failed" } else { "skipped" };
        format!("{outcome} {}: {}", setting.name(), setting.reason)
    });
    applying.map(|(_, text)| text.to_owned()).chain(skipped).collect()
}

const KNEE_HEADINGS: [&str; 12] = [
    "",
    "setting",
    "guarantee",
    "ops/s",
    "read p99 ms",
    "write p99 ms",
    "fresh at t=0 %",
    "99.9 % fresh after",
    "stale by: max ms",
    "may fail: read",
    "write",
    "without loss",
];

/// Returns the table row of a setting, measured at its knee. The guarantee and the staleness are
/// shown only for settings with named levels or a bound.
fn knee_row(row: &SweepRow) -> [String; 12] {
    let mark = |applies: bool, mark| if applies { mark } else { "" };
    let has_levels = row.levels.is_some();
    let staleness = row.staleness.filter(|_| has_levels);
    [
        mark(row.on_front, "*").to_owned(),
        row.name(),
        mark(has_levels, &row.consistency).to_owned(),
        grouped_rate(row.knee.ops_per_s)
            + mark(!row.knee_passed, "+")
            + mark(!row.knee.on_time, "!"),
        or_dash(row.knee.read_p99_ms, milliseconds),
        or_dash(row.knee.write_p99_ms, milliseconds),
        match row.fresh_at_0 {
            _ if row.consistency == "strict" => "always".to_owned(),
            Some(probed) if probed.fresh == probed.reads => {
                format!("over {:.1}", probed.ceiling() * 100.0)
            }
            probed => or_dash(probed, |probed| fresh_percent(probed.reads, probed.fresh)),
        },
        match row.fresh_99_9 {
            _ if row.consistency == "strict" => "0".to_owned(),
            from => or_dash(from, |from| mark(!from.certain, "~").to_owned() + &time(from.t_us)),
        },
        staleness.map(|measured| milliseconds(measured.max_ms)).unwrap_or_default(),
        or_dash(row.may_fail.read, |nodes| nodes.to_string()),
        or_dash(row.may_fail.write, |nodes| nodes.to_string()),
        row.may_fail.without_loss.to_string(),
    ]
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
        row.name(),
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
