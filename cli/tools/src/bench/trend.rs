//! `atoll bench trend`: how the figures of many saved reports went over time.

use std::{
    fs,
    path::{Path, PathBuf},
};

use atoll_bench::{
    Trend, Trends,
    format::{grouped_rate, milliseconds, percent, sparkline},
};
use clap::Args;

use super::show;
use crate::{
    exit::{Exit, Failed},
    output::{self, Format},
};

/// Where to look.
#[derive(Debug, Args)]
pub struct TrendArgs {
    /// A folder of reports, as `atoll bench run --save FILE` writes them
    folder: PathBuf,
}

pub const HELP: &str = "\
Examples:
  atoll bench trend runs/
  atoll bench trend runs/ -o json

Runs are ordered by when they began. Runs with other settings cannot be compared and get a table of their own.
Files that are no reports are named and left out.

Exit codes: 0 shown, 2 no such folder, or no report in it.";

/// Prints a table for each group of runs that can be compared.
pub fn trend(args: &TrendArgs, format: Format) -> Result<(), Failed> {
    let failed = |error| Failed::new(Exit::Refused, format!("{}: {error}", args.folder.display()));
    let mut paths = Vec::new();
    for entry in fs::read_dir(&args.folder).map_err(failed)? {
        let path = entry.map_err(failed)?.path();
        if path.extension().is_some_and(|it| it == "json") {
            paths.push(path);
        }
    }
    paths.sort();
    let mut reports = Vec::new();
    for path in paths {
        match show::read(&path) {
            Ok(report) => reports.push((name(&path), report)),
            Err(error) => eprintln!("left out: {}", error.what),
        }
    }
    if reports.is_empty() {
        return Err(Failed::new(Exit::Refused, format!("no report in {}", args.folder.display()))
            .hint("atoll bench run --save FILE.json"));
    }
    let trends = Trends::of(&reports);
    match format {
        Format::Json => output::json(&trends),
        Format::Table | Format::Plain => {
            trends.trends.iter().for_each(|trend| table(trend, format));
        }
    }
    Ok(())
}

fn name(path: &Path) -> String {
    path.file_stem().unwrap_or_default().to_string_lossy().into_owned()
}

/// What stands in a column: a figure's name, its heading, and how it is written.
type Column = (&'static str, &'static str, fn(f64) -> String);

const COLUMNS: [Column; 7] = [
    ("ops", "ops/s", grouped_rate),
    ("reads.p50", "reads p50 ms", milliseconds),
    ("reads.p99", "p99", milliseconds),
    ("writes.p50", "writes p50 ms", milliseconds),
    ("writes.p99", "p99", milliseconds),
    ("stale", "stale %", percent),
    ("failed", "failed %", percent),
];

fn table(trend: &Trend, format: Format) {
    if format == Format::Table && !trend.settings.is_empty() {
        println!("\n\x1b[1mother settings\x1b[0m: {}", trend.settings.join("; "));
    }
    let began = |at: Option<u64>| {
        let at = at.map(|at| std::time::UNIX_EPOCH + std::time::Duration::from_secs(at));
        at.map_or("-".to_owned(), |at| humantime::format_rfc3339_seconds(at).to_string())
    };
    let mut rows: Vec<Vec<String>> = Vec::new();
    for run in &trend.runs {
        let mut row = vec![run.name.clone(), began(run.began_unix_s), run.version.clone()];
        row.extend(COLUMNS.iter().map(|(figure, _, shown)| {
            run.figures.get(figure).map_or("-".to_owned(), |value| shown(*value))
        }));
        rows.push(row);
    }
    if format == Format::Table && trend.runs.len() > 1 {
        // the last twelve runs: a wider column would push the others out of sight
        let last = &trend.runs[trend.runs.len().saturating_sub(12)..];
        let mut row = vec![String::new(); 3];
        row.extend(COLUMNS.iter().map(|(figure, ..)| {
            sparkline(&last.iter().map(|run| run.figures.get(figure).copied()).collect::<Vec<_>>())
        }));
        rows.push(row);
    }
    let headings = ["", "began", "version"].into_iter().chain(COLUMNS.iter().map(|it| it.1));
    output::rows(format, &headings.collect::<Vec<_>>(), &rows);
}
