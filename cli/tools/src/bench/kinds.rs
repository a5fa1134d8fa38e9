//! `atoll bench kinds`: what values that merge cost, beside a plain put.

use std::time::Duration;

use atoll_bench::KindsRun;
use clap::Args;

use super::{failed, interrupt, print, units::count};
use crate::{
    exit::{Exit, Failed},
    output::{self, Format},
    request::QuorumFlags,
};

/// What to compare.
#[derive(Debug, Args)]
pub struct KindsArgs {
    /// How long each kind of change has in a round
    #[arg(long = "for", value_name = "TIME", default_value = "3s", value_parser = humantime::parse_duration)]
    slice: Duration,
    /// How many rounds
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    rounds: u32,
    /// Changes in flight
    #[arg(long, short = 'c', value_name = "N", default_value_t = 64, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    concurrency: u32,
    /// How many keys of each kind; 100k is understood
    #[arg(long, value_name = "K", default_value = "1000", value_parser = count)]
    keys: u32,
    #[command(flatten)]
    quorum: QuorumFlags,
    /// Draw the same keys as another run with this seed
    #[arg(long, value_name = "NUMBER", default_value_t = 1)]
    seed: u64,
}

pub const HELP: &str = "\
Examples:
  atoll bench kinds                          three rounds of 3 s each
  atoll bench kinds --for 10s --rounds 5
  atoll bench kinds -c 16 -o json

The kinds of change take turns, so a machine that drifts does not favour one. The buckets bench-register, bench-counter
and bench-set are created if they are not there; they stay.";

/// Compares them and prints how.
pub async fn kinds(args: KindsArgs, cluster: Option<&str>, format: Format) -> Result<(), Failed> {
    let KindsArgs { slice, rounds, concurrency, keys, quorum, seed } = args;
    if slice.is_zero() || keys == 0 {
        return Err(Failed::new(Exit::Refused, "--for and --keys must be above 0"));
    }
    let run = KindsRun { slice, rounds, concurrency, keys, quorum: quorum.request(), seed };
    let profile = crate::request::profile(cluster)?;
    let say = |what| eprintln!("\x1b[2m{what}\x1b[0m");
    let report = tokio::select! { biased;
        () = interrupt() => return Err(Failed::silent(Exit::Interrupted)),
        report = atoll_bench::kinds(&run, &profile, say) => report.map_err(failed)?,
    };
    match format {
        Format::Json => output::json(&report),
        Format::Table | Format::Plain => print::kinds(&report, format),
    }
    // the slowest slice of each
    match report.changes.iter().chain(&report.reads).find(|line| line.range.0 == 0.0) {
        Some(dead) => {
            let what = format!("nothing succeeded in a slice of `{}`", dead.what);
            Err(Failed::new(Exit::Degraded, what).hint("atoll status"))
        }
        None => Ok(()),
    }
}
