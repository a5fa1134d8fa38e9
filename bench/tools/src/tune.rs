//! `atoll tune`: recommends a quorum setting for a bucket. The library performs the search.

use std::{path::PathBuf, time::Duration};

use atoll_advice::{Condition, Conditions, Goals, Loss, Setting, WhatIf};
use atoll_bench::{ReportSummary, TuneReport, TuneSettings};
use atoll_cli::terminal::interrupt::Interrupt;
use atoll_client::{
    Options,
    bucket::{DEFAULT_BUCKET, PropertyUpdate},
};
use atoll_ring::{Datacenter, Replicas};
use clap::Args as ClapArgs;

use crate::{
    Context,
    bench::{active_faults, check_dropped, print, to_cli_error, workload::read_file},
    exit::{CliError, CliResult, Exit},
    goals::GoalArgs,
    output::{self, OutputFormat},
    request, stdio,
};

mod verify;

/// Recommend a bucket's quorums for your goals
///
/// Predicts the latency, the freshness and the availability of every setting, now and during
/// failures, from the latencies that the nodes have just measured. Recommends the fastest one that
/// meets the goals for the bucket's recent mix of reads and writes. Staleness bounds and datacenter
/// levels are candidates. Without any goal, those that --apply has stored are used.
#[derive(ClapArgs)]
#[command(after_help = "\
Examples:
  atoll tune                                        99 % fresh after 10 ms, one node may fail
  atoll tune --bucket carts --verify --apply        measure the result, and make it the default
  atoll tune --during all                           also with a node isolated or just returned
  atoll tune --datacenters eu=3,us=3 --rtt 80ms     what if there were two datacenters
  atoll tune --fresh 100% --within 0ms              the cost of never reading stale data
  atoll tune --fresh 100% --within 200ms            a guarantee, usually with a staleness bound
  atoll tune --survive 0 --write-p99 5ms            a cache, which may lose a write
  atoll tune --from eu --read-from us --within 50ms
  atoll tune --durability datacenter                keep every write if a datacenter is lost
  atoll tune --watch                                repeat every 10 s

The nodes send probes if they have too few recent samples, so no load is needed. Predictions are for
small values at the present load. --verify sends 200 operations and 200 probes per second to a
temporary bucket for 6 s, or for up to 60 s if --fresh is above 99%. On a testnet it repeats that
during each failure of --during.

Exit codes: 0 success, 1 no setting meets the goals or the measurement misses one, 2 invalid
arguments or a strong bucket, 4 cannot connect, 6 too few nodes are up.")]
pub struct TuneArgs {
    /// The bucket to tune [default: default]
    #[arg(long, value_name = "NAME")]
    bucket: Option<String>,

    /// Share of reads, from 0 to 1 [default: that of the bucket's recent requests, or 0.5]
    #[arg(long, value_name = "SHARE", value_parser = parse_share)]
    read_ratio: Option<f64>,

    /// Datacenter of the writers [default: the client's]
    #[arg(long, value_name = "DATACENTER", hide_short_help = true)]
    from: Option<Datacenter>,

    /// Datacenter of the readers [default: that of the writers]
    #[arg(long, value_name = "DATACENTER", hide_short_help = true)]
    read_from: Option<Datacenter>,

    /// Measure the recommended setting in a temporary bucket
    #[arg(long)]
    verify: bool,

    /// A workload file, whose mix is assumed and which --verify runs
    #[arg(long, value_name = "FILE", hide_short_help = true)]
    workload: Option<PathBuf>,

    /// Make the recommended setting the bucket's default and store the goals, unless --verify
    /// refutes it
    #[arg(long, value_name = "BUCKET")]
    apply: Option<Option<String>>,

    /// List every setting with its failures, and describe the alternatives
    #[arg(long, hide_short_help = true)]
    all: bool,

    /// Repeat at this interval and print one line each time; changes nothing [default: 10s]
    #[arg(long, value_name = "INTERVAL", num_args = 0..=1, default_missing_value = "10s",
          conflicts_with_all = ["apply", "verify"], value_parser = humantime::parse_duration, hide_short_help = true)]
    watch: Option<Duration>,

    #[command(flatten)]
    goals: GoalArgs,

    /// Failures during which the goals must be met too: a list of slow, down, returned, isolated
    /// and wan-cut, or all, or none [default: slow,down; none with --survive 0; wan-cut too with
    /// --survive datacenter]
    #[arg(long, value_name = "FAILURES", value_parser = parse_failures, help_heading = "Goals")]
    during: Option<Conditions>,

    /// Delay of each message to or from a slow node [default: 100ms]
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration, help_heading = "Goals", hide_short_help = true)]
    slow_by: Option<Duration>,

    #[command(flatten)]
    what_if: WhatIfArgs,
}

/// The differences between the cluster to predict and the real one.
#[derive(ClapArgs)]
#[command(next_help_heading = "What if")]
#[group(conflicts_with_all = ["apply", "verify"])]
struct WhatIfArgs {
    /// Predict for this number of replicas in each datacenter
    #[arg(short, value_parser = clap::value_parser!(u8).range(1..=16))]
    n: Option<u8>,

    /// Predict for this round-trip time between the datacenters, or between the nodes of the only
    /// one
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration)]
    rtt: Option<Duration>,

    /// Predict for these numbers of nodes, e.g. eu=3,us=3
    #[arg(long, value_name = "LAYOUT")]
    datacenters: Option<Replicas>,
}

impl TuneArgs {
    /// Returns the goals that the options name, or else the bucket's, or else the default ones.
    async fn goals(&self, bucket: &str, cx: &Context) -> CliResult<Goals> {
        if self.goals == GoalArgs::default() && self.during.is_none() && self.slow_by.is_none() {
            let found = cx.connect().await?.bucket_named(bucket).await;
            if let Some(stored) = found?.1.properties.goals {
                return Ok(stored);
            }
        }
        let goals = self.goals.goals();
        let implied = match goals.survive {
            Loss::Nodes(0) => Vec::new(),
            Loss::Nodes(_) => vec![Condition::Slow, Condition::Down],
            Loss::Datacenter => vec![Condition::Slow, Condition::Down, Condition::WanCut],
        };
        let slow_by_ms = self.slow_by.map_or(goals.slow_by_ms, atoll_wire::millis_u32);
        Ok(Goals { during: self.during.unwrap_or(implied.into()), slow_by_ms, ..goals })
    }
}

/// Runs the command.
pub async fn run(args: TuneArgs, cx: &Context) -> CliResult {
    let bucket = match (args.bucket.clone(), args.apply.clone().flatten()) {
        (Some(one), Some(other)) if one != other => {
            return Err(CliError::refused("--bucket and --apply name different buckets"));
        }
        (one, other) => one.or(other).unwrap_or(DEFAULT_BUCKET.into()),
    };
    let workload = args.workload.as_deref().map(read_file).transpose()?;
    let goals = args.goals(&bucket, cx).await?;
    let TuneArgs { read_ratio: read_share, from, read_from, .. } = args;
    let WhatIfArgs { n, rtt, datacenters } = args.what_if;
    let what_if = WhatIf { n, rtt, datacenters };
    let settings = TuneSettings { bucket, goals, read_share, from, read_from, what_if, workload };
    let profile = request::profile(cx.cluster())?;
    let mut interrupt = Interrupt::install()?;
    let mut previous = None;
    loop {
        let mut report = tokio::select! { biased;
            () = interrupt.next() => return Err(CliError::silent(Exit::Interrupted)),
            report = atoll_bench::tune(&settings, &profile) => report.map_err(to_cli_error)?,
        };
        if args.verify {
            verify::verify(&mut report, &settings, &profile, cx, &mut interrupt).await?;
        }
        let Some(interval) = args.watch else {
            return finish(report, args.apply.is_some(), args.all, cx).await;
        };
        if !stdio::is_open().await {
            return Ok(());
        }
        let best = report.advice.best.as_ref().map(|best| best.setting);
        let changed =
            if previous.replace(best).is_some_and(|it| it != best) { " (changed)" } else { "" };
        match cx.format {
            OutputFormat::Json => output::json_line(&report),
            _ => println!("{}{changed}", ReportSummary::from_tuning(&report, false).conclusion[0]),
        }
        tokio::select! { biased;
            () = interrupt.next() => return Err(CliError::silent(Exit::Interrupted)),
            () = tokio::time::sleep(interval) => {}
        }
    }
}

/// Applies the recommendation if requested, and prints the report even if that fails.
async fn finish(mut report: TuneReport, applies: bool, lists_all: bool, cx: &Context) -> CliResult {
    report.conditions = active_faults(cx.cluster()).await;
    let is_refuted = report.verification.as_ref().is_some_and(|it| !it.result.misses.is_empty());
    let best = report.advice.best.as_ref().map(|best| best.setting).filter(|_| !is_refuted);
    let mut outcome = best.map(drop).ok_or(CliError::silent(Exit::Other));
    if let Some(best) = best.filter(|_| applies) {
        outcome = apply(&mut report, best, cx).await;
    }
    match cx.format {
        OutputFormat::Json => output::json(&report),
        format => print::summary(&ReportSummary::from_tuning(&report, lists_all), format),
    }
    outcome.and(check_dropped(&report.remaining_buckets))
}

/// Makes a setting the default, and then stores the goals, which needs a release that all nodes may
/// not have yet.
async fn apply(report: &mut TuneReport, best: Setting, cx: &Context) -> CliResult {
    let client = cx.connect().await?;
    let (id, _) = client.bucket_named(&report.bucket).await?;
    let options = Options { timeout: Some(Duration::from_secs(5)), ..Options::default() };
    if best != report.current {
        client.alter_bucket(id, best.update(), &options).await?;
        report.applied = true;
    }
    let mut update = PropertyUpdate::default();
    update.set.goals = Some(report.advice.goals);
    client.alter_bucket(id, update, &options).await?;
    report.goals_stored = true;
    Ok(())
}

fn parse_failures(text: &str) -> Result<Conditions, &'static str> {
    let parse =
        |name: &str| Condition::FAILURES.into_iter().find(|it| it.to_string() == name.trim());
    let failures = match text {
        "all" => Some(Condition::FAILURES.into()),
        "none" => Some(Vec::new()),
        _ => text.split(',').map(parse).collect(),
    };
    let expected = "expected all, none, or a list of slow, down, returned, isolated and wan-cut";
    failures.map(Conditions::from).ok_or(expected)
}

fn parse_share(text: &str) -> Result<f64, &'static str> {
    text.parse()
        .ok()
        .filter(|share| (0.0..=1.0).contains(share))
        .ok_or("expected a number from 0 to 1, e.g. 0.95")
}
