//! `atoll bench show`: prints a saved report, renders it as HTML, or compares several.

use std::{
    fs::File,
    io,
    path::{Path, PathBuf},
};

use atoll_bench::{BenchReport, Limit, ReportReadError, SavedReport};
use clap::Args;

use super::{diff, print, report_file::ReportFile};
use crate::{
    exit::{CliError, Exit},
    output::OutputFormat,
};

/// Arguments of `bench show`.
#[derive(Debug, Args)]
pub struct BenchShowArgs {
    /// A report from `atoll bench run --save`, or from a run or sweep with `-o json`; `-` for
    /// stdin. Two reports (before and after) are compared, and more are listed by start time
    #[arg(value_name = "REPORT", required = true)]
    pub(super) reports: Vec<PathBuf>,
    /// Exit with code 9 if a metric of the second report regresses beyond a limit, e.g.
    /// 'p99>+5%,stale>+0.1pp'. Units: % (relative), pp (percentage points) or ms
    #[arg(long, value_name = "LIMITS", value_delimiter = ',')]
    pub(super) fail_if: Vec<Limit>,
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
  atoll bench show runs/*.json                   one row for each run, oldest first

A difference is reported if it is large enough (5 % of a rate or latency, 0.1 percentage points of
a ratio) and statistically significant (p < 0.01). The test accounts for autocorrelation between
consecutive seconds. Runs must last at least 10 seconds; one minute is recommended.

Metrics: ops, reads.p50, reads.p99, reads.p99_9, writes.p50, writes.p99, writes.p99_9, stale,
failed. p99 matches both reads.p99 and writes.p99.

Results also vary from run to run. To confirm a difference, alternate the runs (A B A B) and
compare both pairs.

Exit codes: 0 success, 2 a missing or invalid report or limit, 9 a limit was exceeded.";

/// Prints the report and optionally writes it as HTML, or compares several reports.
pub fn show(args: &BenchShowArgs, format: OutputFormat) -> Result<(), CliError> {
    let file = match &args.reports[..] {
        [file] if args.fail_if.is_empty() => file,
        [_] => return Err(CliError::new(Exit::Refused, "--fail-if needs two reports to compare")),
        _ if args.html.is_some() => {
            return Err(CliError::new(Exit::Refused, "--html needs exactly one report"));
        }
        _ => return diff::diff(args, format),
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

/// Reads the saved report of a single run. `-` means stdin.
pub fn read(path: &Path) -> Result<BenchReport, CliError> {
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
