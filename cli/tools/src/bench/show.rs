//! `atoll bench show`: prints a saved report or renders it as HTML.

use std::{
    fs::File,
    io,
    path::{Path, PathBuf},
};

use atoll_bench::{BenchReport, ReportReadError, SavedReport};
use clap::Args;

use super::{print, report_file::ReportFile};
use crate::{
    exit::{CliError, Exit},
    output::OutputFormat,
};

/// Arguments of `bench show`.
#[derive(Debug, Args)]
pub struct BenchShowArgs {
    /// A report from `atoll bench run --save`, or from a run or sweep with `-o json`; `-` for stdin
    file: PathBuf,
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

Exit codes: 0 success, 2 the file is missing or is not a report of a supported version.";

/// Prints the report and optionally writes it as HTML.
pub fn show(args: &BenchShowArgs, format: OutputFormat) -> Result<(), CliError> {
    let saved = load_saved_report(&args.file)?;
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
                "{} is a sweep report, but this command needs the report of a single run",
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
