//! `atoll bench show`: prints saved reports, renders them as HTML, and compares or merges them.

use std::{
    fs::File,
    io,
    path::{Path, PathBuf},
};

use atoll_bench::{BenchReport, ComparisonReport, Limit, LimitCheck, ReportReadError, SavedReport};
use clap::Args;

use super::{print, report_file::ReportFile};
use crate::{
    exit::{CliError, CliResult, Exit},
    output::{self, OutputFormat},
};

/// Arguments of `bench show`.
#[derive(Args)]
pub struct BenchShowArgs {
    /// A report from `atoll bench run --save`, or from a run or sweep with `-o json`; `-` for
    /// stdin. Several runs are compared with the first, and the parts of one load are merged
    #[arg(value_name = "REPORT", required = true)]
    reports: Vec<PathBuf>,
    #[command(flatten)]
    limits: LimitArgs,
    /// Also write the report as a self-contained HTML page
    #[arg(long, value_name = "FILE")]
    html: Option<PathBuf>,
}

/// The limits of `bench run` and `bench show`.
#[derive(Clone, Args)]
pub struct LimitArgs {
    /// Exit with code 9 if a metric passes a limit, e.g. 'p99>20ms,fresh@10ms<99%', or changes from
    /// the first run by more than a limit and the noise, e.g. 'p99>+5%,stale>+0.1pp,ops<-3%'
    #[arg(long, value_name = "LIMITS", value_delimiter = ',', hide_short_help = true)]
    fail_if: Vec<Limit>,
}

pub const HELP: &str = "\
Examples:
  atoll bench show run.json
  atoll bench show run.json --html run.html      also write an HTML page
  atoll bench run -o json | atoll bench show -   read the report from stdin
  atoll bench show sweep.json --html sweep.html  chart the trade-offs of each setting
  atoll bench show a.json b.json c.json --html all.html
  atoll bench show run.json --fail-if 'p99>20ms,ops<5000,fresh@10ms<99%'
  atoll bench show before.json after.json --fail-if 'p99>+5%,stale>+0.1pp,ops<-3%'

Metrics: ops, reads.p50, reads.p99, reads.p99_9, writes.p50, writes.p99, writes.p99_9, stale,
failed, and fresh@TIME. p99 matches both reads.p99 and writes.p99. A change is in % (relative), pp
(percentage points) or ms. With several runs, the limits apply to all but the first.

Each difference has a confidence interval, and is inconclusive if noise can explain it. Separate
runs show only large differences; `atoll bench run` with several targets shows small ones.

Exit codes: 0 success, 2 a missing or invalid report or limit, 9 a limit was exceeded or could not
be checked.";

/// Prints the reports, and optionally writes them as HTML.
pub fn show(args: &BenchShowArgs, format: OutputFormat) -> CliResult {
    let page = args.html.as_deref().map(ReportFile::create_or_overwrite).transpose()?;
    let mut runs = Vec::new();
    for path in &args.reports {
        match load_saved_report(path)? {
            SavedReport::Run(mut report) => {
                if args.reports.len() > 1 && report.part.is_none() {
                    report.target = Some(path.display().to_string());
                }
                runs.push(*report);
            }
            SavedReport::Comparison(reports) => runs.extend(reports),
            SavedReport::Sweep(report)
                if args.reports.len() == 1 && args.limits.fail_if.is_empty() =>
            {
                print::sweep(&report, format);
                return page.map_or(Ok(()), |file| file.write(&atoll_bench::sweep_page(&report)));
            }
            SavedReport::Sweep(_) => {
                let message = format!(
                    "{} is a sweep report, but comparisons and limits need reports of runs",
                    path.display()
                );
                return Err(CliError::refused(message));
            }
        }
    }
    if runs.len() > 1 && runs.iter().any(|run| run.part.is_some()) {
        runs = vec![BenchReport::merge(runs).map_err(CliError::refused)?];
    }
    args.limits.require(runs.len())?;
    let report = ComparisonReport::new(runs);
    match (&report.differences[..], args.reports.len(), format) {
        ([diff], 2, OutputFormat::Json) => output::json(diff),
        ([diff], 2, OutputFormat::Plain) => {
            diff.metrics
                .iter()
                .for_each(|it| println!("{}\t{}\t{}", it.metric, it.before, it.after));
        }
        _ => print::runs(&report, format),
    }
    page.map_or(Ok(()), |file| file.write(&atoll_bench::comparison_page(&report)))?;
    args.limits.check(&report.runs)
}

impl LimitArgs {
    /// Refuses limits that cannot apply to this number of runs.
    pub fn require(&self, runs: usize) -> CliResult {
        match self.fail_if.iter().find(|limit| limit.is_relative() && runs < 2) {
            Some(limit) => {
                Err(CliError::refused(format!("--fail-if {limit} needs two reports to compare")))
            }
            None if runs == 0 => Err(CliError::refused("the report has no run")),
            None => Ok(()),
        }
    }

    /// Checks the only run, or each run after the first.
    pub fn check(&self, runs: &[BenchReport]) -> CliResult {
        let mut violations = Vec::new();
        for run in &runs[usize::from(runs.len() > 1)..] {
            let mut results = LimitCheck::default();
            self.fail_if.iter().for_each(|limit| limit.check(&runs[0], run, &mut results));
            let is_complete =
                !run.interrupted && run.ended_early.is_none() && run.failed_part().is_none();
            if !is_complete && !self.fail_if.is_empty() {
                results.violations.push("cannot check the limits: the run broke down".into());
            }
            for change in results.inconclusive {
                output::warn(format!("{}: {change}, but noise can explain that", run.name()));
            }
            violations.extend(results.violations.iter().map(|it| format!("{}: {it}", run.name())));
        }
        violations.is_empty().ok_or(CliError::new(Exit::Regression, violations.join("; ")))
    }
}

fn load_saved_report(path: &Path) -> CliResult<SavedReport> {
    let saved = match path.to_str() {
        Some("-") => SavedReport::read(io::stdin().lock()),
        _ => File::open(path).map_err(ReportReadError::Io).and_then(SavedReport::read),
    };
    saved.map_err(|error| {
        let failed = CliError::refused(format!("{}: {error}", path.display()));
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
