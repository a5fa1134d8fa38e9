//! The summary of a sweep.

use super::{ReportSummary, SummaryBlock, SummaryTable, datacenters, non_empty};
use crate::{
    Latency, OverloadStep, SweepReport, SweepRow, SweepSkipped,
    format::{fresh_percent, grouped, grouped_rate, milliseconds, percent, time},
};

impl ReportSummary {
    /// Summarizes a sweep.
    pub fn from_sweep(report: &SweepReport) -> ReportSummary {
        let SweepReport { rows, work, .. } = report;
        let front: Vec<String> =
            rows.iter().filter(|row| row.on_front).map(SweepRow::name).collect();
        let mut knees = vec![SummaryBlock::Table(SummaryTable::new(
            SWEEP_HEADINGS,
            rows.iter().map(sweep_row).collect(),
        ))];
        knees.extend(sweep_marks(report).into_iter().map(|mark| SummaryBlock::Text(mark.into())));
        let skipped = |setting: &SweepSkipped| {
            let outcome = if setting.failed { "failed" } else { "skipped" };
            SummaryBlock::Text(format!("{outcome} {}: {}", setting.name(), setting.reason))
        };
        let interrupted =
            report.interrupted.then(|| "interrupted: some settings are missing".into());
        let locations = datacenters::locations(&work.from, &work.read_from);
        ReportSummary {
            headline: match &front[..] {
                [] => "No setting was measured".to_owned(),
                [best] => format!("One setting of {} is best on every metric: {best}", rows.len()),
                _ => format!("{} of {} settings are Pareto-optimal", front.len(), rows.len()),
            },
            key_metrics: Vec::new(),
            settings: vec![format!(
                "{} nodes   {} % reads   {} keys of {} bytes   {} s per rate{}",
                report.cluster.nodes,
                work.read_ratio * 100.0,
                grouped(work.keys.into()),
                grouped(work.value_bytes as u64),
                work.step_s,
                locations.map(|text| format!("   {text}")).unwrap_or_default(),
            )],
            warnings: interrupted.into_iter().collect(),
            sections: non_empty([
                ("All settings, each at its knee", knees),
                ("Latency and measured staleness", vec![staleness(rows)]),
                (
                    "Overload",
                    rows.iter().filter(|row| !row.overload.is_empty()).flat_map(overload).collect(),
                ),
                ("Not measured", report.skipped.iter().map(skipped).collect()),
            ]),
        }
    }
}

/// Returns the table of measured staleness, which is empty if all settings are plain counts.
fn staleness(rows: &[SweepRow]) -> SummaryBlock {
    let has_levels = rows.iter().any(|row| row.levels.is_some());
    let cells = |row: &SweepRow| {
        let staleness = row.staleness.filter(|_| has_levels)?;
        let or_dash = |cell: Option<String>| cell.unwrap_or_else(|| "-".into());
        Some([
            row.name(),
            row.consistency.clone(),
            or_dash(staleness.read_p50_ms.map(milliseconds)),
            or_dash(staleness.write_p50_ms.map(milliseconds)),
            percent(staleness.stale as f64 / staleness.checked.max(1) as f64),
            milliseconds(staleness.max_ms),
            or_dash(staleness.one_replica_share.map(percent)),
        ])
    };
    let headings = [
        "",
        "guarantee",
        "read p50 ms",
        "write p50 ms",
        "stale %",
        "stale by: max ms",
        "one replica %",
    ];
    SummaryBlock::Table(SummaryTable::new(headings, rows.iter().filter_map(cells).collect()))
}

/// The column headings for [`sweep_row`].
const SWEEP_HEADINGS: [&str; 12] = [
    "",
    "n",
    "r",
    "w",
    "ops/s",
    "read p99 ms",
    "write p99 ms",
    "fresh at t=0 %",
    "99.9 % fresh after",
    "may fail: read",
    "write",
    "without loss",
];

/// Returns the table row of a setting, measured at its knee.
fn sweep_row(row: &SweepRow) -> [String; 12] {
    let p99 = |p99: Option<f64>| p99.map_or("-".to_owned(), milliseconds);
    let nodes = |nodes: Option<u8>| nodes.map_or("-".to_owned(), |nodes| nodes.to_string());
    let marks = [(!row.knee_passed, "+"), (!row.knee.on_time, "!")];
    let marks: String =
        marks.iter().filter(|(applies, _)| *applies).map(|(_, mark)| *mark).collect();
    [
        if row.on_front { "*" } else { "" }.to_owned(),
        row.n.to_string(),
        row.levels.as_ref().map_or(row.r.to_string(), |levels| match levels.max_staleness_ms {
            Some(bound) => format!("within {bound}ms"),
            None => levels.read.clone(),
        }),
        row.levels.as_ref().map_or(row.w.to_string(), |levels| levels.write.clone()),
        grouped_rate(row.knee.ops_per_s) + &marks,
        p99(row.knee.read_p99_ms),
        p99(row.knee.write_p99_ms),
        match row.fresh_at_0 {
            _ if row.consistency == "strict" => "always".to_owned(),
            Some(probed) if probed.fresh == probed.reads => {
                format!("over {:.1}", probed.ceiling() * 100.0)
            }
            Some(probed) => fresh_percent(probed.reads, probed.fresh),
            None => "-".to_owned(),
        },
        match row.fresh_99_9 {
            _ if row.consistency == "strict" => "0".to_owned(),
            Some(from) if from.certain => time(from.t_us),
            Some(from) => format!("~{}", time(from.t_us)),
            None => "-".to_owned(),
        },
        nodes(row.may_fail.read),
        nodes(row.may_fail.write),
        row.may_fail.without_loss.to_string(),
    ]
}

/// Returns the legend for the marks that appear in the table.
fn sweep_marks(report: &SweepReport) -> Vec<&'static str> {
    let any = |applies: fn(&SweepRow) -> bool| report.rows.iter().any(applies);
    let marks = [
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
    marks.into_iter().filter(|(applies, _)| *applies).map(|(_, legend)| legend).collect()
}

fn overload(row: &SweepRow) -> [SummaryBlock; 2] {
    let cells = |step: &OverloadStep| {
        let or_dash = |cell: Option<String>| cell.unwrap_or_else(|| "-".into());
        let latency = |latency: Option<Latency>| {
            or_dash(latency.map(|latency| {
                format!("{}, {}", milliseconds(latency.p50), milliseconds(latency.p99))
            }))
        };
        let failed = step.failed_per_s.iter().map(|(error, rate)| format!("{rate} {error}"));
        [
            grouped(step.arriving_per_s.into()),
            grouped_rate(step.sent_per_s),
            grouped_rate(step.goodput_per_s),
            grouped_rate(step.refused_per_s),
            grouped_rate(step.throttled_per_s),
            or_dash(failed.reduce(|all, next| format!("{all}, {next}"))),
            latency(step.reads_ms),
            latency(step.writes_ms),
            or_dash(step.node_cores.map(|cores| format!("{cores:.2}"))),
            or_dash(step.resident_bytes.map(|bytes| format!("{} MiB", bytes >> 20))),
            or_dash(
                step.read_back.and_then(|result| result.settled_s).map(|s| format!("{s:.1} s")),
            ),
        ]
    };
    let headings = [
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
        "read back in",
    ];
    let table = SummaryTable::new(headings, row.overload.iter().map(cells).collect());
    [SummaryBlock::Text(format!("overload with {}", row.name())), SummaryBlock::Table(table)]
}
