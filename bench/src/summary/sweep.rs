//! The summary of a sweep.

use super::{Block, Summary, Table, non_empty};
use crate::{
    Latency, OverloadStep, SweepReport, SweepRow, SweepSkipped,
    format::{fresh_percent, grouped, grouped_rate, milliseconds, time},
};

impl Summary {
    /// Summarizes a sweep.
    pub fn of_sweep(report: &SweepReport) -> Summary {
        let SweepReport { rows, work, .. } = report;
        let front: Vec<String> =
            rows.iter().filter(|row| row.on_front).map(SweepRow::name).collect();
        let mut knees = vec![Block::Table(Table::new(SWEEP, rows.iter().map(sweep_row).collect()))];
        knees.extend(sweep_marks(report).into_iter().map(|mark| Block::Text(mark.into())));
        let skipped = |SweepSkipped { n, r, w, why, failed }: &SweepSkipped| {
            let outcome = if *failed { "failed" } else { "skipped" };
            Block::Text(format!("{outcome} n={n} r={r} w={w}: {why}"))
        };
        let interrupted =
            report.interrupted.then(|| "interrupted: some settings are missing".into());
        Summary {
            headline: match &front[..] {
                [] => "No setting was measured".to_owned(),
                [best] => format!("One setting of {} is best in everything: {best}", rows.len()),
                _ => format!("{} of {} settings are worth choosing from", front.len(), rows.len()),
            },
            key_figures: Vec::new(),
            settings: vec![format!(
                "{} nodes   {} % reads   {} keys of {} bytes   {} s per rate",
                report.cluster.nodes,
                work.read_ratio * 100.0,
                grouped(work.keys.into()),
                grouped(work.value_bytes as u64),
                work.step_s,
            )],
            warnings: interrupted.into_iter().collect(),
            sections: non_empty([
                ("All settings, each at its knee", knees),
                (
                    "Overload",
                    rows.iter().filter(|row| !row.overload.is_empty()).flat_map(overload).collect(),
                ),
                ("Not measured", report.skipped.iter().map(skipped).collect()),
            ]),
        }
    }
}

/// What stands above the columns of [`sweep_row`].
const SWEEP: [&str; 12] = [
    "",
    "n",
    "r",
    "w",
    "ops/s",
    "read p99 ms",
    "write p99 ms",
    "fresh at once %",
    "99.9 % fresh after",
    "may fail: read",
    "write",
    "without loss",
];

/// What a setting costs and gives, at its knee.
fn sweep_row(row: &SweepRow) -> [String; 12] {
    let p99 = |p99: Option<f64>| p99.map_or("-".to_owned(), milliseconds);
    let nodes = |nodes: Option<u8>| nodes.map_or("-".to_owned(), |nodes| nodes.to_string());
    let marks = [(!row.knee_passed, "+"), (!row.knee.on_time, "!")];
    let marks: String = marks.iter().filter(|(is, _)| *is).map(|(_, mark)| *mark).collect();
    [
        if row.on_front { "*" } else { "" }.to_owned(),
        row.n.to_string(),
        row.r.to_string(),
        row.w.to_string(),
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

/// What the marks in the rows of a sweep mean, if there are any.
fn sweep_marks(report: &SweepReport) -> Vec<&'static str> {
    let any = |is: fn(&SweepRow) -> bool| report.rows.iter().any(is);
    let marks = [
        (any(|row| !row.knee_passed), "+: no higher rate was tried, so this setting may do more"),
        (
            any(|row| !row.knee.on_time),
            "!: the load generator was late by more than a millisecond, so latencies are partly its own",
        ),
    ];
    marks.into_iter().filter(|(is, _)| *is).map(|(_, says)| says).collect()
}

fn overload(row: &SweepRow) -> [Block; 2] {
    let cells = |step: &OverloadStep| {
        let or_dash = |cell: Option<String>| cell.unwrap_or_else(|| "-".into());
        let latency = |latency: Option<Latency>| {
            or_dash(latency.map(|it| format!("{}, {}", milliseconds(it.p50), milliseconds(it.p99))))
        };
        let failed = step.failed_per_s.iter().map(|(error, rate)| format!("{rate} {error}"));
        [
            grouped(step.arriving_per_s.into()),
            grouped_rate(step.sent_per_s),
            grouped_rate(step.goodput_per_s),
            grouped_rate(step.refused_per_s),
            grouped_rate(step.held_back_per_s),
            or_dash(failed.reduce(|all, next| format!("{all}, {next}"))),
            latency(step.reads_ms),
            latency(step.writes_ms),
            or_dash(step.node_cores.map(|cores| format!("{cores:.2}"))),
            or_dash(step.resident_bytes.map(|bytes| format!("{} MiB", bytes >> 20))),
            or_dash(step.read_back.and_then(|it| it.settled_s).map(|s| format!("{s:.1} s"))),
        ]
    };
    let headings = [
        "arriving/s",
        "sent/s",
        "goodput/s",
        "refused/s",
        "held back/s",
        "failed/s",
        "reads p50, p99 ms",
        "writes p50, p99 ms",
        "node cores",
        "memory",
        "read back in",
    ];
    let table = Table::new(headings, row.overload.iter().map(cells).collect());
    [Block::Text(format!("overload with {}", row.name())), Block::Table(table)]
}
