//! `atoll bench show`: a saved report, printed again or drawn.

use std::{
    fs::File,
    io,
    path::{Path, PathBuf},
};

use atoll_bench::{ReadError, Report, Saved};
use clap::Args;

use super::{print, sheet::Sheet};
use crate::{
    exit::{Exit, Failed},
    output::Format,
};

/// What to show.
#[derive(Debug, Args)]
pub struct ShowArgs {
    /// What `atoll bench run --save FILE`, or a run or sweep with `-o json`, has written; `-` reads it from stdin
    file: PathBuf,
    /// Draw it, too: one page with everything in it
    #[arg(long, value_name = "FILE")]
    html: Option<PathBuf>,
}

pub const HELP: &str = "\
Examples:
  atoll bench show run.json
  atoll bench show run.json --html run.html      a page to look at, print or pass on
  atoll bench run -o json | atoll bench show -   as it comes
  atoll bench show sweep.json --html sweep.html  what each setting costs and gives

Exit codes: 0 shown, 2 no such file, or no report of a version that this program reads.";

/// Prints and draws it.
pub fn show(args: &ShowArgs, format: Format) -> Result<(), Failed> {
    let saved = saved(&args.file)?;
    match &saved {
        Saved::Run(report) => print::report(report, format),
        Saved::Sweep(report) => print::sweep(report, format),
    }
    let Some(path) = &args.html else { return Ok(()) };
    let page = match &saved {
        Saved::Run(report) => atoll_bench::page(report),
        Saved::Sweep(report) => atoll_bench::sweep_page(report),
    };
    Sheet::any_file(path)?.write(&page)
}

/// The saved report of a run; `-` is stdin.
pub fn read(path: &Path) -> Result<Report, Failed> {
    match saved(path)? {
        Saved::Run(report) => Ok(*report),
        Saved::Sweep(_) => {
            let told = format!("{}: it is a sweep, and this is for single runs", path.display());
            Err(Failed::new(Exit::Refused, told).hint("atoll bench show"))
        }
    }
}

fn saved(path: &Path) -> Result<Saved, Failed> {
    let saved = match path.to_str() {
        Some("-") => Saved::read(io::stdin().lock()),
        _ => File::open(path).map_err(ReadError::Io).and_then(Saved::read),
    };
    saved.map_err(|error| {
        let failed = Failed::new(Exit::Refused, format!("{}: {error}", path.display()));
        match error {
            ReadError::OtherSchema { found } if found.starts_with("atoll.bench") => {
                failed.hint("the version of atoll that wrote it")
            }
            ReadError::OtherForm(_) => {
                failed.hint("the version of atoll that wrote it, or a newer one")
            }
            ReadError::OtherSchema { .. }
            | ReadError::Io(_)
            | ReadError::TooLong
            | ReadError::NoJson(_)
            | ReadError::NoSchema => failed,
        }
    })
}
