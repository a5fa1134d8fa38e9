//! `atoll bench transfers`: transactions between accounts, and whether any money is lost or made.

use std::time::Duration;

use atoll_bench::TransfersRun;
use clap::Args;

use super::{failed, interrupt, units::count};
use crate::{
    exit::{Exit, Failed},
    output::{self, Format},
    request::profile,
};

/// How much, and where.
#[derive(Debug, Args)]
pub struct TransfersArgs {
    /// The bucket, a strong one
    #[arg(long, value_name = "NAME")]
    bucket: String,
    /// For how long
    #[arg(long = "for", value_name = "TIME", default_value = "10s", value_parser = humantime::parse_duration)]
    time: Duration,
    /// Clients that transfer one after the other
    #[arg(long, short = 'c', value_name = "N", default_value_t = 32, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    clients: u32,
    /// How many accounts, in groups of ten; 100k is understood
    #[arg(long, value_name = "K", default_value = "1000", value_parser = count)]
    accounts: u32,
    /// How many accounts a transfer changes
    #[arg(long, value_name = "N", default_value_t = 2, value_parser = clap::value_parser!(u8).range(2..=10))]
    at_once: u8,
    /// Draw the same accounts as another run with this seed
    #[arg(long, value_name = "NUMBER", default_value_t = 1)]
    seed: u64,
}

pub const HELP: &str = "\
Examples:
  atoll bench transfers --bucket bank
  atoll bench transfers --bucket bank --at-once 3 --for 1m -o json

Each transfer is one transaction, and is counted in a key of its client, too. Money stays in its group of ten accounts. Each tenth request reads a group as it was at one moment, and finds all of it there, whatever
fails meanwhile: kill nodes and cut links while it runs. The accounts begin with 100 each; their keys are account/0000000 and so on.
Exits 11 if money was lost or made, or a transfer was made twice.";

/// Transfers, and says what came of it.
pub async fn transfers(
    args: TransfersArgs,
    cluster: Option<&str>,
    format: Format,
) -> Result<(), Failed> {
    let TransfersArgs { bucket, time, clients, accounts, at_once, seed } = args;
    if time.is_zero() || accounts == 0 || !accounts.is_multiple_of(10) {
        return Err(Failed::refused("--for is above 0, and --accounts a multiple of ten"));
    }
    let run = TransfersRun { bucket, time, clients, accounts, at_once: at_once.into(), seed };
    let profile = profile(cluster)?;
    let say = |what| eprintln!("\x1b[2m{what}\x1b[0m");
    let report = tokio::select! { biased;
        () = interrupt() => return Err(Failed::silent(Exit::Interrupted)),
        report = atoll_bench::transfers(&run, &profile, say) => report.map_err(failed)?,
    };
    let failures: u64 = report.failed.values().sum();
    let reasons: Vec<String> =
        report.failed.iter().map(|(word, count)| format!("{word} {count}")).collect();
    let reasons =
        if reasons.is_empty() { String::new() } else { format!(" ({})", reasons.join(", ")) };
    let text = format!(
        "{} transfers between {at_once} accounts, {:.0} per second: p50 {:.1} ms, p99 {:.1} ms, {:.0} µs of the nodes' processors each\n\
         {failures} requests failed{reasons}, {} of them with an unknown outcome\n\
         {} snapshots of ten accounts, money missing or too much in {}\n\
         in the end there is {}, and there should be {}; {} transfers are counted",
        report.transfers,
        report.per_second,
        report.p50_ms,
        report.p99_ms,
        report.cpu_us_per_transfer,
        report.unknown,
        report.snapshots,
        report.wrong.len(),
        report.sum,
        report.expected,
        report.counted,
    );
    let plain = format!("{}\t{}\t{}", report.transfers, report.sum, report.expected);
    output::answer(format, &report, plain, text);
    match report.is_right() {
        true => Ok(()),
        false if report.counts_once() => Err(Failed::new(Exit::Violated, "money was lost or made")),
        false => Err(Failed::new(Exit::Violated, "a transfer was made twice, or is gone")),
    }
}
