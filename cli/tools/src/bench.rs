//! `atoll bench`: puts load on a cluster and prints how fast, how often wrong and how stale it was.
//!
//! The measuring is done by `atoll-bench`. Here each command has a file that reads its settings, and [`mod@print`] says what
//! came of it.

use std::{future::pending, io::ErrorKind};

use atoll_bench::RunError;
use clap::Subcommand;
use futures_util::FutureExt as _;

use crate::{
    exit::{Exit, Failed},
    output::Format,
    receipt::{self, Asked},
    request::cannot_connect,
};

mod diff;
pub mod model;
mod print;
mod run;
mod sheet;
mod show;
mod sweep;
mod workload;

/// Measure throughput, latency and stale reads.
#[derive(Debug, Subcommand)]
pub enum BenchCommand {
    /// Read and write as fast as so many workers can, for a while
    #[command(after_help = run::HELP)]
    Run(Box<run::RunArgs>),
    /// Print a saved report again, or draw it
    #[command(after_help = show::HELP)]
    Show(show::ShowArgs),
    /// Run a workload at increasing rates, to choose n, r and w or to test overload
    #[command(after_help = sweep::HELP)]
    Sweep(Box<sweep::SweepArgs>),
    /// Compare two saved reports, or list the figures of several
    #[command(after_help = diff::HELP)]
    Diff(diff::DiffArgs),
    /// How fresh and how fast reads would be, reckoned from how long messages take
    #[command(after_help = model::HELP)]
    Model(model::ModelArgs),
}

/// Runs one of them.
pub async fn run(
    command: BenchCommand,
    cluster: Option<&str>,
    format: Format,
) -> Result<(), Failed> {
    match command {
        BenchCommand::Run(args) => run::run(*args, cluster, format).boxed_local().await,
        BenchCommand::Show(args) => show::show(&args, format),
        BenchCommand::Sweep(args) => sweep::sweep(*args, cluster, format).boxed_local().await,
        BenchCommand::Diff(args) => diff::diff(&args, format),
        BenchCommand::Model(args) => model::model(&args, cluster, format).boxed_local().await,
    }
}

/// Done when the user presses Ctrl-C; never, if that cannot be noticed.
async fn interrupt() {
    if tokio::signal::ctrl_c().await.is_err() {
        pending::<()>().await;
    }
}

/// Why a load did not run, or not to its end.
pub fn failed(error: RunError) -> Failed {
    let what = error.to_string();
    match error {
        RunError::Settings(_) | RunError::Quorum(_) => Failed::new(Exit::Refused, what),
        RunError::Connect(error) => cannot_connect(&error, None),
        RunError::Preload { error, .. } => {
            Failed::new(receipt::failure(Asked::Write, &error).exit, what)
                .hint("atoll status; `bench run --no-preload` runs all the same")
        }
        RunError::History { ref error, .. } => match error.kind() {
            ErrorKind::AlreadyExists => Failed::new(Exit::Refused, what)
                .hint("another name; a history is evidence and is not overwritten"),
            ErrorKind::StorageFull => Failed::new(Exit::Other, what)
                .hint("a disk with more room: about 300 bytes are written per operation"),
            _ => Failed::new(Exit::Refused, what),
        },
        RunError::Verify(ref error) => Failed::new(receipt::failure(Asked::Read, error).exit, what),
        RunError::NoBucket(ref error) | RunError::Bucket { ref error, .. } => {
            Failed::new(receipt::failure(Asked::Write, error).exit, what)
        }
        RunError::NoThread(_) => Failed::new(Exit::Other, what),
        RunError::Interrupted => Failed::new(Exit::Interrupted, what),
    }
}
