//! `atoll bench show`: prints a saved report, renders it as HTML, or compares two.

use std::{
    fs::File,
    io,
    path::{Path, PathBuf},
};

use atoll_bench::{BenchReport, Diff, Limit, MetricComparison, ReportReadError, SavedReport};
use clap::Args;

use super::{print, report_file::ReportFile};
use crate::{
    Report,
    exit::{CliError, Exit},
    output::OutputFormat,
};

/// Arguments of `bench show`.
#[derive(Debug, Args)]
pub struct BenchShowArgs {
    /// A report from `atoll bench run --save`, or from a run or sweep with `-o json`; `-` for
    /// stdin. Two reports (before and after) are compared
    #[arg(value_name = "REPORT", required = true)]
    reports: Vec<PathBuf>,
    /// Exit with code 9 if a metric of the second report regresses beyond a limit, e.g.
    /// 'p99>+5%,stale>+0.1pp'. Units: % (relative), pp (percentage points) or ms
    #[arg(long, value_name = "LIMITS", value_delimiter = ',')]
    fail_if: Vec<Limit>,
    /// Also write the report as a self-contained HTML page
    #[arg(long, value_name = "FILE")]
    html: Option<PathBuf>,
}

pub const HELP: &str = "\
Examples:
  atoll bench show run.json
  atoll bench show run.json --html run.html      also write an HTML page
  atoll bench run -o json | atoll bench show -   read the report from stdin
  atoll bench show sweep.json --html sweep.html  chart the trade-offs of each setting
  atoll bench show before.json after.json --fail-if 'p99>+5%,stale>+0.1pp,ops<-3%'

Metrics: ops, reads.p50, reads.p99, reads.p99_9, writes.p50, writes.p99, writes.p99_9, stale,
failed. p99 matches both reads.p99 and writes.p99.

Results vary from run to run, and a comparison does not account for that. To confirm a difference,
alternate the runs (A B A B) and compare both pairs.

Exit codes: 0 success, 2 a missing or invalid report or limit, 9 a limit was exceeded.";

/// Prints the report and optionally writes it as HTML, or compares two reports.
pub fn show(args: &BenchShowArgs, format: OutputFormat) -> Result<(), CliError> {
    let file = match &args.reports[..] {
        [file] if args.fail_if.is_empty() => file,
        [_] => return Err(CliError::new(Exit::Refused, "--fail-if needs two reports to compare")),
        _ if args.html.is_some() => {
            return Err(CliError::new(Exit::Refused, "--html needs exactly one report"));
        }
        [before, after] => return compare(before, after, &args.fail_if, format),
        _ => return Err(CliError::refused("at most two reports can be compared")),
    };
    let saved = load_saved_report(file)?;
    match &saved {
        SavedReport::Run(report) => print::report(report, format),
        SavedReport::Sweep(report) => print::sweep(report, format),
    }
    let Some(path) = &args.html else { return Ok(()) };
    let page = match &saved {
        SavedReport::Run(report) => atoll_bench::page(report),
        SavedReport::Sweep(report) => atoll_bench::sweep_page(report),
    };
    ReportFile::create_or_overwrite(path)?.write(&page)
}

/// Prints the differences between two runs, and fails if one exceeds a limit.
fn compare(
    before: &Path,
    after: &Path,
    limits: &[Limit],
    format: OutputFormat,
) -> Result<(), CliError> {
    if let Some(unknown) = limits.iter().find(|limit| !Diff::is_valid_limit(limit)) {
        let message =
            format!("invalid limit {unknown}: no metric {:?} has this unit", unknown.metric);
        return Err(CliError::new(Exit::Refused, message).hint(Diff::names().join(", ")));
    }
    let diff = Diff::new(&read(before)?, &read(after)?);
    if format == OutputFormat::Table && !diff.settings.is_empty() {
        println!("\x1b[1;33mworkloads differ\x1b[0m: {}\n", diff.settings.join("; "));
    }
    let mut table = diff.table();
    if format == OutputFormat::Plain {
        let row = |it: &MetricComparison| {
            vec![it.metric.to_owned(), it.before.to_string(), it.after.to_string()]
        };
        table.rows = diff.metrics.iter().map(row).collect();
    }
    Report::table(&diff, &Diff::HEADINGS, table.rows, "").print(format);
    let violations: Vec<String> = limits.iter().flat_map(|limit| diff.violations(limit)).collect();
    match violations.is_empty() {
        true => Ok(()),
        false => Err(CliError::new(Exit::Regression, violations.join("; "))),
    }
}

/// Reads the saved report of a single run. `-` means stdin.
fn read(path: &Path) -> Result<BenchReport, CliError> {
    match load_saved_report(path)? {
        SavedReport::Run(report) => Ok(*report),
        SavedReport::Sweep(_) => {
            let message = format!(
                "{} is a sweep report, but a comparison needs reports of single runs",
                path.display()
            );
            Err(CliError::new(Exit::Refused, message).hint("atoll bench show"))
        }
    }
}

fn load_saved_report(path: &Path) -> Result<SavedReport, CliError> {
    let saved = match path.to_str() {
        Some("-") => SavedReport::read(io::stdin().lock()),
        _ => File::open(path).map_err(ReportReadError::Io).and_then(SavedReport::read),
    };
    saved.map_err(|error| {
        let failed = CliError::new(Exit::Refused, format!("{}: {error}", path.display()));
        match error {
            ReportReadError::UnsupportedSchema { found } if found.starts_with("atoll.bench") => {
                failed.hint("use the version of atoll that wrote the report")
            }
            ReportReadError::Malformed(_) => {
                failed.hint("use the version of atoll that wrote the report, or a newer one")
            }
            ReportReadError::UnsupportedSchema { .. }
            | ReportReadError::Io(_)
            | ReportReadError::TooLong
            | ReportReadError::InvalidJson(_)
            | ReportReadError::NoSchema => failed,
        }
    })
}
