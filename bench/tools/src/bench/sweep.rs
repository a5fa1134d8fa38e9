//! `atoll bench sweep`: measures combinations of N, R and W.

use std::{path::PathBuf, time::Duration};

use atoll_bench::{RunSettings, SweepSettings, SweepSkipped, parse::count};
use atoll_cli::terminal::interrupt::Interrupt;
use atoll_client::{ConsistencyLevel, QuorumRequest};
use atoll_output::options::parse_max_staleness;
use clap::Args;

use super::{
    active_faults, check_dropped, print, report_file::ReportFile, to_cli_error,
    workload::WorkloadArgs,
};
use crate::{
    Context,
    exit::{CliError, CliResult, Exit},
    goals::GoalArgs,
};

/// Arguments of `bench sweep`.
#[derive(Args)]
pub struct SweepArgs {
    /// Replica counts to test, e.g. 3 or 2,3 or 1..3 [default: the replication factor]
    #[arg(short, value_parser = parse_counts, hide_short_help = true)]
    n: Option<CountList>,
    /// Read levels to test, e.g. 1..2 or local-one,each-quorum [default: 1 to N, or the datacenter
    /// levels]
    #[arg(short, value_parser = parse_levels)]
    r: Option<LevelList>,
    /// Write levels to test [default: 1 to N, or the datacenter levels]
    #[arg(short, value_parser = parse_levels)]
    w: Option<LevelList>,
    /// Staleness bounds to test in addition, e.g. 100ms,1s [default: no bounds, or 200ms with
    /// several datacenters and no levels]
    #[arg(long, value_name = "TIMES", value_delimiter = ',', value_parser = parse_max_staleness)]
    max_staleness: Vec<Duration>,
    /// Use strict quorums (owners only) in all settings [default: only for the levels that -r or -w
    /// names, such as quorum]
    #[arg(long)]
    strict: bool,
    /// Use sloppy quorums (with fallbacks) in all settings
    #[arg(long, overrides_with = "strict")]
    sloppy: bool,
    /// Operations per second for all settings, e.g. 2k or 1k,2k,4k [default: a third of the peak
    /// throughput of the slowest setting]
    #[arg(long = "rate", value_delimiter = ',', value_parser = count)]
    rates: Vec<u32>,
    /// Measurement duration for each rate
    #[arg(long = "for", value_name = "TIME", default_value = "5s", value_parser = humantime::parse_duration)]
    length: Duration,
    /// Exceed the peak throughput and report goodput, rejections, CPU and memory for each rate
    #[arg(long, hide_short_help = true)]
    overload: bool,
    #[command(flatten)]
    workload: WorkloadArgs,
    /// Write the results as a self-contained HTML page
    #[arg(long, value_name = "FILE")]
    html: Option<PathBuf>,
    #[command(flatten)]
    goals: GoalArgs,
}

pub const HELP: &str = "\
Examples:
  atoll bench sweep                          all R and W at the cluster's replication factor
  atoll bench sweep --strict -r 1,2 -w 2..3  four settings with strict quorums
  atoll bench sweep --workload b --for 10s   a read-heavy workload
  atoll bench sweep --workload shop.toml     your own workload, with each setting's levels
  atoll bench sweep --rate 150 --keys 50     a small run
  atoll bench sweep --strict --fresh 100%    the fastest setting with a guarantee
  atoll bench sweep --from eu --read-from us --max-staleness 50ms,200ms --html sweep.html
  atoll bench sweep --overload --for 10s     up to four times the load that the cluster can serve
  atoll bench sweep --html sweep.html        also write an HTML page
  atoll bench sweep -o json > sweep.json     for scripts and for `atoll bench show`

Each setting first runs at full speed, unless --rate is given, and then at the same offered rate as
the others. The settings take turns of one second. The recommendation is the fastest setting that
meets the goals at the highest rate, or the safest of those whose speeds differ only by noise. A
read is fresh if it returns the write before it. Invalid combinations, such as R > N, are skipped
and listed.

With several datacenters, the default settings combine local-one, local-quorum, each-quorum, quorum
and a staleness bound. On a testnet the workers are spread over all datacenters unless --from or
--read-from is given.

--overload runs 0.5, 1, 2, 4 and again 0.5 times the peak throughput, or the rates in the given
order; R and W default to a majority. Client-side throttling is off at the highest rate. Do not
use it on a cluster that serves other clients.

Exit codes: 0 success, 1 no setting could be measured, 2 invalid arguments, 4 cannot connect, 5 some
settings failed, 130 interrupted. With the last two, the results collected so far are printed.";

/// A list of integers: `2`, `1,3` or the inclusive range `1..3`.
type CountList = Vec<u8>;

fn parse_counts(text: &str) -> Result<CountList, String> {
    let number = |text: &str| {
        text.parse::<u8>()
            .map_err(|_| "expected a number, a list or a range, e.g. 2 or 1,3 or 1..3")
    };
    let mut all = Vec::new();
    for part in text.split(',') {
        match part.split_once("..") {
            Some((first, last)) => all.extend(number(first)?..=number(last)?),
            None => all.push(number(part)?),
        }
    }
    if all.is_empty() {
        Err("the start of the range is greater than its end".into())
    } else {
        Ok(all)
    }
}

/// A list of levels, in which numbers may be ranges: `1..2,local-quorum`.
type LevelList = Vec<ConsistencyLevel>;

fn parse_levels(text: &str) -> Result<LevelList, String> {
    let mut all = Vec::new();
    for part in text.split(',') {
        if part.contains("..") {
            all.extend(parse_counts(part)?.into_iter().map(ConsistencyLevel::Count))
        } else {
            all.push(part.parse::<ConsistencyLevel>().map_err(|error| error.to_string())?)
        }
    }
    Ok(all)
}

/// Measures all settings and prints them.
pub async fn sweep(args: SweepArgs, cx: &Context) -> CliResult {
    let html = args.html.clone();
    let sweep = args.into_settings()?;
    let profile = crate::request::profile(cx.cluster())?;
    let page = html.as_deref().map(ReportFile::create_or_overwrite).transpose()?;
    let print_progress = |message| eprintln!("\x1b[2m{message}\x1b[0m");
    let mut report =
        atoll_bench::sweep(&sweep, &profile, Interrupt::install()?.wait(), print_progress)
            .await
            .map_err(to_cli_error)?;
    report.conditions = active_faults(cx.cluster()).await;
    print::sweep(&report, cx.format);
    if let Some(file) = page {
        file.write(&atoll_bench::sweep_page(&report))?;
    }
    let dropped = check_dropped(&report.remaining_buckets);
    let failed: Vec<_> = report.skipped.iter().filter(|setting| setting.failed).collect();
    match failed.first() {
        _ if report.interrupted => Err(CliError::silent(Exit::Interrupted)),
        _ if report.rows.is_empty() => Err(CliError::other("no setting could be measured")),
        Some(SweepSkipped { setting, reason, .. }) => {
            let count = failed.len();
            let message = format!("{count} settings failed; the first was {setting}: {reason}");
            Err(CliError::new(Exit::Degraded, message).hint("atoll status"))
        }
        None => dropped,
    }
}

impl SweepArgs {
    fn into_settings(self) -> CliResult<SweepSettings> {
        let base = RunSettings {
            length: self.length,
            warmup: WARMUP,
            keys: 1000,
            quorum: QuorumRequest {
                sloppy: (self.sloppy || self.strict).then_some(self.sloppy),
                ..QuorumRequest::default()
            },
            ..RunSettings::default()
        };
        let work = self.workload.apply(base)?;
        if matches!(work.requests, atoll_bench::Requests::Transfers { .. }) {
            let message = "cannot sweep transfers: they use a strong bucket, which has no R and W";
            return Err(
                CliError::refused(message).hint("atoll bench run --workload transfers --rate N")
            );
        }
        let mut rates = self.rates;
        if !self.overload {
            if rates.is_empty() {
                rates.extend(work.file.as_ref().and_then(|file| file.rate).map(u32::from));
            }
            rates.sort_unstable();
            rates.dedup();
        }
        Ok(SweepSettings {
            workload: work,
            goals: self.goals.goals(),
            n: self.n.unwrap_or_default(),
            r: self.r.unwrap_or_default(),
            w: self.w.unwrap_or_default(),
            max_staleness: self.max_staleness,
            rates,
            overload: self.overload,
        })
    }
}

/// Each rate opens new connections, but the keys are still cached from the previous rate.
const WARMUP: Duration = Duration::from_millis(500);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_are_lists_or_ranges() {
        for (text, expected) in
            [("2", &[2][..]), ("1,3", &[1, 3]), ("1..3", &[1, 2, 3]), ("1,3..4", &[1, 3, 4])]
        {
            assert_eq!(parse_counts(text), Ok(expected.into()), "{text}");
        }
        for wrong in ["", "a", "1,", "1..", "3..1", "-1", "256"] {
            assert!(parse_counts(wrong).is_err(), "{wrong}");
        }
    }
}
