//! `atoll bench`: generates load and reports throughput, latency, errors and staleness.
//!
//! The library does the measuring. Each subcommand has a module that parses its options, and
//! [`mod@print`] formats the results.

use std::io::ErrorKind;

use atoll_bench::{BenchError, target::Connector};
use clap::Subcommand;
use futures_util::FutureExt as _;

use crate::{
    Context,
    exit::{CliError, CliResult, Exit},
    output,
    receipt::{self, RequestClass},
    request::cannot_connect,
};

mod capture;
pub mod print;
mod report_file;
mod run;
mod show;
mod sweep;
mod targets;
pub mod timed_faults;
pub mod workload;

pub use timed_faults::active_faults;

/// Measure throughput, latency and stale reads.
#[derive(Subcommand)]
pub enum BenchCommand {
    /// Run a workload on the cluster, a gateway or another store, or compare several
    #[command(after_help = run::HELP)]
    Run(Box<run::BenchRunArgs>),
    /// Print a saved report, render it as a chart, or compare or merge several
    #[command(after_help = show::HELP)]
    Show(show::BenchShowArgs),
    /// Compare quorum settings at the same rate and recommend one, or test overload
    #[command(after_help = sweep::HELP)]
    Sweep(Box<sweep::SweepArgs>),
    /// Write a workload file from the cluster's current traffic
    #[command(after_help = capture::HELP)]
    Capture(capture::CaptureArgs),
}

/// Runs a `bench` subcommand.
pub async fn run(command: BenchCommand, cx: &Context, stores: &[(&str, Connector)]) -> CliResult {
    match command {
        BenchCommand::Capture(args) => capture::capture(args, cx).boxed_local().await,
        BenchCommand::Run(args) => run::run(*args, cx, stores).boxed_local().await,
        BenchCommand::Show(args) => show::show(&args, cx.format),
        BenchCommand::Sweep(args) => sweep::sweep(*args, cx).boxed_local().await,
    }
}

/// Warns of each temporary bucket that could not be dropped, and fails if there is one.
pub fn check_dropped(remaining: &[String]) -> CliResult {
    for name in remaining {
        output::warn(format!("a temporary bucket remains; to remove it: atoll bucket drop {name}"));
    }
    remaining.is_empty().ok_or(CliError::silent(Exit::Degraded))
}

/// Converts a benchmark error into a CLI error with an exit code and a hint.
pub fn to_cli_error(error: BenchError) -> CliError {
    let message = error.to_string();
    let failed = |class, cause: &_| CliError::new(receipt::failure(class, cause).exit, &message);
    match error {
        BenchError::Settings(_) | BenchError::Quorum(_) | BenchError::Late => {
            CliError::refused(message)
        }
        BenchError::Connect(error) => cannot_connect(&error, None),
        BenchError::Preload { error, .. } => failed(RequestClass::Write, &error).hint(
            "check the health of the store, or skip preloading with `bench run --no-preload`",
        ),
        BenchError::History { ref error, .. } => match error.kind() {
            ErrorKind::AlreadyExists => CliError::refused(message).hint(
                "choose another file name; an existing history is evidence and is never \
                 overwritten",
            ),
            ErrorKind::StorageFull => CliError::other(message).hint(
                "use a disk with more free space; the history takes about 300 bytes per operation",
            ),
            _ => CliError::refused(message),
        },
        BenchError::Verify(ref error) => failed(RequestClass::Read, error),
        BenchError::NoBucket(ref error) => failed(RequestClass::Write, error),
        BenchError::Bucket(ref error) => failed(RequestClass::Write, error).hint(
            "this needs the right to manage `bench-*`; a benchmark can also use --bucket default",
        ),
        BenchError::NoSamples(_) => CliError::new(Exit::QuorumNotMet, message).hint("atoll status"),
        BenchError::NoThread(_) => CliError::other(message),
        BenchError::Interrupted => CliError::new(Exit::Interrupted, message),
        BenchError::BucketsRemain { cause, remaining } => {
            drop(check_dropped(&remaining)); // The exit code is that of the cause.
            to_cli_error(*cause)
        }
    }
}
