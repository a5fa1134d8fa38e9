//! Compares the saved benchmark reports that `atoll bench show` receives.

use std::{
    path::PathBuf,
    time::{Duration, UNIX_EPOCH},
};

use atoll_bench::{
    Diff, Finding, Limit, MetricComparison, Trend, Unit,
    format::{grouped_rate, milliseconds, percent, sparkline},
};

use super::show::{self, BenchShowArgs};
use crate::{
    exit::{CliError, Exit},
    output::{self, OutputFormat},
};

/// Prints the differences.
pub fn diff(args: &BenchShowArgs, format: OutputFormat) -> Result<(), CliError> {
    if let Some(unknown) = args.fail_if.iter().find(|limit| !Diff::is_valid_limit(limit)) {
        let message =
            format!("invalid limit {unknown}: no metric {:?} has this unit", unknown.metric);
        return Err(CliError::new(Exit::Refused, message).hint(Diff::names().join(", ")));
    }
    let [before, after] = &args.reports[..] else { return trend(args, format) };
    let diff = Diff::new(&show::read(before)?, &show::read(after)?);
    match format {
        OutputFormat::Json => output::json(&diff),
        OutputFormat::Plain => {
            output::rows(format, &[], &diff.metrics.iter().map(plain).collect::<Vec<_>>())
        }
        OutputFormat::Table => table(&diff),
    }
    let is_present =
        |limit: &&Limit| diff.metrics.iter().any(|comparison| limit.applies_to(comparison.metric));
    if let Some(limit) = args.fail_if.iter().find(|limit| !is_present(limit)) {
        let message =
            format!("cannot check limit {limit}: the metric is missing from one of the reports");
        return Err(CliError::new(Exit::Regression, message));
    }
    let exceeded = diff.exceeded(&args.fail_if);
    let messages = exceeded.iter().map(|(limit, comparison)| {
        let [before, after] =
            [comparison.before, comparison.after].map(|value| format_value(comparison.unit, value));
        format!("{} went from {before} to {after} ({limit})", comparison.metric)
    });
    match messages.collect::<Vec<_>>().join("; ") {
        empty if empty.is_empty() => Ok(()),
        joined => Err(CliError::new(Exit::Regression, joined)),
    }
}

/// The columns of a trend: metric name, heading and unit.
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
fn trend(args: &BenchShowArgs, format: OutputFormat) -> Result<(), CliError> {
    if !args.fail_if.is_empty() {
        return Err(CliError::refused("--fail-if requires exactly two reports"));
    }
    let read = |path: &PathBuf| Ok((path.display().to_string(), show::read(path)?));
    let trend =
        Trend::from_reports(args.reports.iter().map(read).collect::<Result<_, CliError>>()?);
    let mut rows = Vec::new();
    for run in &trend.runs {
        let started = run.started_unix_s.map(|time| UNIX_EPOCH + Duration::from_secs(time));
        let started =
            started.map_or("-".into(), |time| humantime::format_rfc3339_seconds(time).to_string());
        let mut row = vec![run.name.clone(), started, run.version.clone()];
        row.extend(TREND_COLUMNS.map(|(metric, _, unit)| {
            run.metrics.get(metric).map_or("-".into(), |value| format_value(unit, *value))
        }));
        row.push(run.settings.join("; "));
        rows.push(row);
    }
    if format == OutputFormat::Table {
        // Only the last twelve runs, to keep the columns narrow.
        let last = &trend.runs[trend.runs.len().saturating_sub(12)..];
        let mut row = vec![String::new(); 3];
        row.extend(TREND_COLUMNS.map(|(metric, ..)| {
            sparkline(&last.iter().map(|run| run.metrics.get(metric).copied()).collect::<Vec<_>>())
        }));
        rows.push(row);
    }
    let metric_headings = TREND_COLUMNS.map(|(_, heading, _)| heading);
    let headings =
        [&["", "started", "version"][..], &metric_headings, &["other settings"]].concat();
    output::table(format, &trend, &headings, rows, "");
    Ok(())
}

fn table(diff: &Diff) {
    if !diff.settings.is_empty() {
        println!("\x1b[1;33mworkloads differ\x1b[0m: {}\n", diff.settings.join("; "));
    }
    let rows: Vec<Vec<String>> = diff.metrics.iter().map(row).collect();
    output::rows(OutputFormat::Table, &["", "before", "after", "change", "p-value", ""], &rows);
    let changed =
        diff.metrics.iter().filter(|comparison| comparison.finding != Finding::Same).count();
    match changed {
        0 => println!("\nno significant difference"),
        1 => println!("\n1 metric differs"),
        changed => println!("\n{changed} metrics differ"),
    }
}

fn row(comparison: &MetricComparison) -> Vec<String> {
    let change = match comparison.unit {
        Unit::Share => format!("{:+.2} pp", (comparison.after - comparison.before) * 100.0),
        _ if comparison.before == 0.0 => "-".to_owned(),
        _ => format!("{:+.1} %", (comparison.after / comparison.before - 1.0) * 100.0),
    };
    let p = match comparison.p_value {
        None => "-".to_owned(),
        Some(p) if p < 0.001 => "< 0.001".to_owned(),
        Some(p) => format!("{p:.3}"),
    };
    let name = match comparison.unit {
        Unit::PerSecond => format!("{}/s", comparison.metric),
        Unit::Milliseconds => format!("{} ms", comparison.metric),
        Unit::Share => format!("{} %", comparison.metric),
    };
    let [before, after] =
        [comparison.before, comparison.after].map(|value| format_value(comparison.unit, value));
    vec![name, before, after, change, p, finding(comparison.finding).to_owned()]
}

fn plain(comparison: &MetricComparison) -> Vec<String> {
    let p = comparison.p_value.map_or("n/a".to_owned(), |p| p.to_string());
    let finding = match comparison.finding {
        Finding::Same => "same",
        Finding::Better => "better",
        Finding::Worse => "worse",
        Finding::Unknown => "unknown",
    };
    vec![
        comparison.metric.to_owned(),
        comparison.before.to_string(),
        comparison.after.to_string(),
        p,
        finding.to_owned(),
    ]
}

fn finding(finding: Finding) -> &'static str {
    match finding {
        Finding::Same => "",
        Finding::Better => "\u{25b2} better",
        Finding::Worse => "\u{25bc} worse",
        Finding::Unknown => "? run too short",
    }
}

fn format_value(unit: Unit, value: f64) -> String {
    match unit {
        Unit::PerSecond => grouped_rate(value),
        Unit::Milliseconds => milliseconds(value),
        Unit::Share => percent(value),
    }
}
