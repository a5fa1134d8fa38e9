//! `atoll bench diff`: what has changed from one saved report to another.

use std::{
    path::PathBuf,
    time::{Duration, UNIX_EPOCH},
};

use atoll_bench::{
    Compared, Diff, Finding, Limit, Trend, Unit,
    format::{grouped_rate, milliseconds, percent, sparkline},
};
use clap::Args;

use super::show;
use crate::{
    exit::{Exit, Failed},
    output::{self, Format},
};

/// What to compare.
#[derive(Debug, Args)]
pub struct DiffArgs {
    /// Saved reports: two (before and after) to compare them, or more to list them by start time
    #[arg(value_name = "REPORT", required = true, num_args = 2..)]
    reports: Vec<PathBuf>,
    /// End with 9 if a figure gets worse by more, such as 'p99>+5%,stale>+0.1pp'; % of what it was, pp for shares, or ms
    #[arg(long, value_name = "LIMITS", value_delimiter = ',')]
    fail_if: Vec<Limit>,
}

pub const HELP: &str = "\
Examples:
  atoll bench diff before.json after.json
  atoll bench diff before.json after.json --fail-if 'p99>+5%,stale>+0.1pp,ops<-3%'
  atoll bench diff runs/*.json                    one row for each run, oldest first

A change is called one if it is large enough to matter (5 % of a rate or latency, 0.1 points of a share) and
chance alone would make it in less than one of a hundred comparisons. Seconds that follow each other are
alike, which is allowed for; runs of ten seconds are the shortest that can be judged, and a minute is better.

Figures: ops, reads.p50, reads.p99, reads.p99_9, writes.p50, writes.p99, writes.p99_9, stale, failed. p99 stands
for that of reads and that of writes.

Two runs differ also because they are two. Who must be certain runs both in turns, A B A B, and compares twice.

Exit codes: 0 compared, 2 no report or no limit, 9 a limit is exceeded.";

/// Prints the differences.
pub fn diff(args: &DiffArgs, format: Format) -> Result<(), Failed> {
    if let Some(unknown) = args.fail_if.iter().find(|limit| !Diff::knows(limit)) {
        let what = format!("{unknown}: there is no figure {:?} in this unit", unknown.figure);
        return Err(Failed::new(Exit::Refused, what).hint(Diff::names().join(", ")));
    }
    let [before, after] = &args.reports[..] else { return trend(args, format) };
    let diff = Diff::of(&show::read(before)?, &show::read(after)?);
    match format {
        Format::Json => output::json(&diff),
        Format::Plain => {
            output::rows(format, &[], &diff.figures.iter().map(plain).collect::<Vec<_>>())
        }
        Format::Table => table(&diff),
    }
    let is_there = |limit: &&Limit| diff.figures.iter().any(|it| limit.is_about(it.figure));
    if let Some(limit) = args.fail_if.iter().find(|limit| !is_there(limit)) {
        let what = format!("{limit}: one of the reports has no such figure");
        return Err(Failed::new(Exit::Regression, what));
    }
    let beyond = diff.beyond(&args.fail_if);
    let said = beyond.iter().map(|(limit, it)| {
        let [before, after] = [it.before, it.after].map(|value| shown(it.unit, value));
        format!("{} went from {before} to {after} ({limit})", it.figure)
    });
    match said.collect::<Vec<_>>().join("; ") {
        nothing if nothing.is_empty() => Ok(()),
        said => Err(Failed::new(Exit::Regression, said)),
    }
}

/// The columns of a trend: the figure's name, its heading and its unit.
const TREND_COLUMNS: [(&str, &str, Unit); 7] = [
    ("ops", "ops/s", Unit::PerSecond),
    ("reads.p50", "reads p50 ms", Unit::Milliseconds),
    ("reads.p99", "p99", Unit::Milliseconds),
    ("writes.p50", "writes p50 ms", Unit::Milliseconds),
    ("writes.p99", "p99", Unit::Milliseconds),
    ("stale", "stale %", Unit::Share),
    ("failed", "failed %", Unit::Share),
];

/// Prints one row for each of more than two reports.
fn trend(args: &DiffArgs, format: Format) -> Result<(), Failed> {
    if !args.fail_if.is_empty() {
        return Err(Failed::refused("--fail-if requires exactly two reports"));
    }
    let read = |path: &PathBuf| Ok((path.display().to_string(), show::read(path)?));
    let trend = Trend::of(args.reports.iter().map(read).collect::<Result<_, Failed>>()?);
    let mut rows = Vec::new();
    for run in &trend.runs {
        let began = run.began_unix_s.map(|at| UNIX_EPOCH + Duration::from_secs(at));
        let began =
            began.map_or("-".into(), |at| humantime::format_rfc3339_seconds(at).to_string());
        let mut row = vec![run.name.clone(), began, run.version.clone()];
        row.extend(TREND_COLUMNS.map(|(figure, _, unit)| {
            run.figures.get(figure).map_or("-".into(), |value| shown(unit, *value))
        }));
        row.push(run.settings.join("; "));
        rows.push(row);
    }
    if format == Format::Table {
        // Only the last twelve runs, to keep the columns narrow.
        let last = &trend.runs[trend.runs.len().saturating_sub(12)..];
        let mut row = vec![String::new(); 3];
        row.extend(TREND_COLUMNS.map(|(figure, ..)| {
            sparkline(&last.iter().map(|run| run.figures.get(figure).copied()).collect::<Vec<_>>())
        }));
        rows.push(row);
    }
    let figures = TREND_COLUMNS.map(|(_, heading, _)| heading);
    let headings = [&["", "began", "version"][..], &figures, &["other settings"]].concat();
    output::table(format, &trend, &headings, rows, "");
    Ok(())
}

fn table(diff: &Diff) {
    if !diff.settings.is_empty() {
        println!("\x1b[1;33mnot the same work\x1b[0m: {}\n", diff.settings.join("; "));
    }
    let rows: Vec<Vec<String>> = diff.figures.iter().map(row).collect();
    output::rows(Format::Table, &["", "before", "after", "change", "p-value", ""], &rows);
    let changed = diff.figures.iter().filter(|it| it.finding != Finding::Same).count();
    match changed {
        0 => println!("\nno difference that matters and is not chance"),
        1 => println!("\n1 figure differs"),
        changed => println!("\n{changed} figures differ"),
    }
}

fn row(it: &Compared) -> Vec<String> {
    let change = match it.unit {
        Unit::Share => format!("{:+.2} pp", (it.after - it.before) * 100.0),
        _ if it.before == 0.0 => "-".to_owned(),
        _ => format!("{:+.1} %", (it.after / it.before - 1.0) * 100.0),
    };
    let p = match it.p_value {
        None => "-".to_owned(),
        Some(p) if p < 0.001 => "< 0.001".to_owned(),
        Some(p) => format!("{p:.3}"),
    };
    let name = match it.unit {
        Unit::PerSecond => format!("{}/s", it.figure),
        Unit::Milliseconds => format!("{} ms", it.figure),
        Unit::Share => format!("{} %", it.figure),
    };
    let [before, after] = [it.before, it.after].map(|value| shown(it.unit, value));
    vec![name, before, after, change, p, finding(it.finding).to_owned()]
}

fn plain(it: &Compared) -> Vec<String> {
    let p = it.p_value.map_or("n/a".to_owned(), |p| p.to_string());
    let finding = match it.finding {
        Finding::Same => "same",
        Finding::Better => "better",
        Finding::Worse => "worse",
        Finding::Unknown => "unknown",
    };
    vec![it.figure.to_owned(), it.before.to_string(), it.after.to_string(), p, finding.to_owned()]
}

fn finding(finding: Finding) -> &'static str {
    match finding {
        Finding::Same => "",
        Finding::Better => "\u{25b2} better",
        Finding::Worse => "\u{25bc} worse",
        Finding::Unknown => "? too short to know",
    }
}

fn shown(unit: Unit, value: f64) -> String {
    match unit {
        Unit::PerSecond => grouped_rate(value),
        Unit::Milliseconds => milliseconds(value),
        Unit::Share => percent(value),
    }
}
