//! `atoll tune`: recommends R and W for a latency and staleness target, based on the latencies that
//! the nodes currently measure.
//!
//! `atoll-bench` performs the search. This module parses the targets, looks up the bucket and
//! prints the recommendation, its predicted behavior and why cheaper settings fail. If no setting
//! qualifies, it prints which target to relax.

use std::{sync::Arc, time::Duration};

use atoll_bench::{
    HopSamples, ModelAckLevel, ModelReader, QuorumCandidate, TuningTarget, TuningTargets,
    candidates, relaxations,
};
use atoll_client::{
    Client, ConsistencyLevel, Options, QuorumRequest, Tolerance, View,
    bucket::{Definition, Properties, PropertyUpdate},
};
use atoll_ring::Quorum;
use clap::Args as ClapArgs;
use rand::{SeedableRng as _, rngs::SmallRng};
use serde::Serialize;
use tokio::task::spawn_blocking;

use crate::{
    bench::model::{ms, no_measurements_error, percent},
    exit::{CliError, CliResult, Exit},
    failure::read_error,
    output::{self, OutputFormat},
    request::connect,
    stdio,
};

/// Recommend R and W for a latency and staleness target
///
/// Evaluates every R and W for the bucket against the latencies that the nodes currently measure,
/// and recommends the setting with the lowest load. A read contacts R owners; a write goes to all
/// owners regardless of W.
#[derive(ClapArgs)]
#[command(after_help = "\
Examples:
  atoll tune                                        99.9 % fresh within 10 ms, one node may fail
  atoll tune --fresh 99% --within 0ms --read-p99 2ms
  atoll tune --fresh 100% --within 0ms              the cost of never reading stale data
  atoll tune --apply carts                          save the result as this bucket's default
  atoll tune --watch                                repeat every 10 s

The measurements cover roughly the last thousand requests, so run this under a representative load.
The model ignores failures. Verify its prediction with `atoll bench run -r R -w W --probe`.

Exits with 1 if no setting meets all targets.")]
pub struct TuneArgs {
    /// Percentage of reads that must return a write when sent --within after it
    #[arg(long, value_name = "PERCENT", default_value = "99.9%", value_parser = parse_percentage)]
    fresh: f64,

    /// Time after a write's acknowledgement at which --fresh must be met
    #[arg(long, value_name = "TIME", default_value = "10ms", value_parser = humantime::parse_duration)]
    within: Duration,

    /// Maximum p99 read latency [default: no limit]
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration)]
    read_p99: Option<Duration>,

    /// Maximum p99 write latency [default: no limit]
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration)]
    write_p99: Option<Duration>,

    /// Number of node failures to tolerate without losing availability or acknowledged writes
    #[arg(long, value_name = "NODES", default_value_t = 1)]
    survive: u8,

    /// The bucket to tune; its replication factor and other properties are taken as given
    #[arg(long, value_name = "NAME", default_value = "default")]
    bucket: String,

    /// Tune this bucket and save the result as its default, like `atoll bucket alter`
    #[arg(long, value_name = "BUCKET", conflicts_with = "bucket")]
    apply: Option<String>,

    /// Repeat at this interval and print one line each time; changes nothing [default: 10s]
    #[arg(long, value_name = "INTERVAL", num_args = 0..=1, default_missing_value = "10s", conflicts_with = "apply",
          value_parser = humantime::parse_duration)]
    watch: Option<Duration>,
}

/// The result of one evaluation.
#[derive(Serialize)]
struct TuneReport {
    schema: &'static str,
    bucket: String,
    n: u8,
    /// The number of nodes that reported latencies.
    reporting_nodes: usize,
    /// `None` if no setting meets all targets.
    best: Option<QuorumCandidateRow>,
    /// All settings, cheapest first.
    settings: Vec<QuorumCandidateRow>,
    /// If no setting qualifies: single targets that could be relaxed, and the resulting settings.
    alternatives: Vec<RelaxedTarget>,
    /// Whether the setting was saved as the bucket's default.
    applied: bool,
}

#[derive(Clone, Serialize)]
struct QuorumCandidateRow {
    r: u8,
    w: u8,
    /// The fraction of reads that are fresh at the target time.
    fresh: f64,
    /// The time until the target fraction of reads is fresh.
    fresh_after_ms: f64,
    read_p99_ms: f64,
    write_p99_ms: f64,
    may_fail: u8,
    /// The targets that this setting misses.
    fails: Vec<String>,
}

#[derive(Serialize)]
struct RelaxedTarget {
    /// The option with its relaxed value.
    relax: String,
    r: u8,
    w: u8,
}

/// Runs the command.
pub async fn run(args: TuneArgs, cluster: Option<&str>, format: OutputFormat) -> CliResult<()> {
    let client = Arc::new(connect(cluster).await?);
    let result = match args.watch {
        None => once(&args, &client, format).await,
        Some(every) => watch(&args, &client, every, format).await,
    };
    client.close().await;
    result
}

async fn once(args: &TuneArgs, client: &Arc<Client>, format: OutputFormat) -> CliResult<()> {
    let mut report = advise(args, client).await?;
    if let (Some(name), Some(best)) = (&args.apply, &report.best) {
        apply(client, name, best).await?;
        report.applied = true;
    }
    match format {
        OutputFormat::Json => output::json(&report),
        OutputFormat::Plain => print_settings(args, &report, format),
        OutputFormat::Table => print_report(args, &report),
    }
    match report.best {
        Some(_) => Ok(()),
        None => Err(CliError::silent(Exit::Other)),
    }
}

/// Prints one line per evaluation until interrupted.
async fn watch(
    args: &TuneArgs,
    client: &Arc<Client>,
    every: Duration,
    format: OutputFormat,
) -> CliResult<()> {
    let mut previous = None;
    loop {
        let report = advise(args, client).await?;
        let recommended = report.best.as_ref().map(|best| (best.r, best.w));
        if !stdio::is_open() {
            return Ok(());
        }
        let change_marker =
            if previous.is_some_and(|before| before != recommended) { "   changed" } else { "" };
        previous = Some(recommended);
        match (format, &report.best) {
            (OutputFormat::Json, _) => output::json_line(&report),
            (OutputFormat::Table | OutputFormat::Plain, Some(best)) => {
                println!("r={} w={}   {}{change_marker}", best.r, best.w, best.expectation(args));
            }
            (OutputFormat::Table | OutputFormat::Plain, None) => {
                println!("no setting meets all targets{change_marker}");
            }
        }
        tokio::select! { biased;
            _ = tokio::signal::ctrl_c() => return Err(CliError::silent(Exit::Interrupted)),
            () = tokio::time::sleep(every) => {}
        }
    }
}

async fn advise(args: &TuneArgs, client: &Arc<Client>) -> CliResult<TuneReport> {
    let bucket = args.apply.as_ref().unwrap_or(&args.bucket);
    let (_, definition) = client.bucket_named(bucket).await.map_err(read_error)?;
    let mut measurements = HopSamples::default();
    measurements.poll(client).await;
    let view = client.view();
    let Definition { n, properties, .. } = definition;
    let ack_level = match properties.dw {
        Some(ConsistencyLevel::Count(0)) => ModelAckLevel::Written,
        Some(_) | None => ModelAckLevel::Durable,
    };
    let latencies = measurements
        .latency_model(&view, n, ack_level, ModelReader::Owner)
        .map_err(no_measurements_error)?;
    let targets = args.targets();
    // Search on a blocking thread so that the connections stay alive for `--apply`.
    let search = spawn_blocking(move || {
        let may_fail = |r, w| tolerated_failures(&view, &properties, n, r, w);
        candidates(&latencies, &targets, may_fail, &mut SmallRng::seed_from_u64(1))
    });
    let all = search.await.expect("the search does not panic");
    let settings: Vec<QuorumCandidateRow> =
        all.iter().map(|candidate| QuorumCandidateRow::new(candidate, args)).collect();
    let best = settings.iter().find(|row| row.fails.is_empty()).cloned();
    let alternatives = match best {
        Some(_) => Vec::new(),
        None => relaxations(&all)
            .into_iter()
            .map(|(target, candidate)| RelaxedTarget::new(target, candidate))
            .collect(),
    };
    Ok(TuneReport {
        schema: "atoll.tune/v1",
        bucket: bucket.clone(),
        n,
        reporting_nodes: measurements.nodes(),
        best,
        settings,
        alternatives,
        applied: false,
    })
}

/// Returns the number of arbitrary node failures that the setting tolerates, or `None` if it
/// conflicts with the bucket's other properties.
fn tolerated_failures(view: &View, properties: &Properties, n: u8, r: u8, w: u8) -> Option<u8> {
    let request = QuorumRequest {
        r: Some(ConsistencyLevel::Count(r)),
        w: Some(ConsistencyLevel::Count(w)),
        ..QuorumRequest::default()
    };
    let quorum = Quorum::new(&properties.fill(&request, n), n).ok()?;
    let partition_tolerance = |partition| {
        let owners = view.owners(partition);
        let fallbacks = view.members().len().saturating_sub(owners.first(n).all().len());
        let Tolerance { read, write, loss } =
            Tolerance::for_owners(owners, &quorum, fallbacks, |_| false);
        Some(read?.min(write?).min(loss.running))
    };
    view.partitions().all().map(partition_tolerance).min().flatten()
}

async fn apply(client: &Client, name: &str, best: &QuorumCandidateRow) -> CliResult<()> {
    let (id, _) = client.bucket_named(name).await.map_err(read_error)?;
    let set = Properties {
        r: Some(ConsistencyLevel::Count(best.r)),
        w: Some(ConsistencyLevel::Count(best.w)),
        ..Properties::default()
    };
    let options = Options { timeout: Some(Duration::from_secs(5)), ..Options::default() };
    let update = PropertyUpdate { set, unset: Vec::new() };
    client.alter_bucket(id, update, &options).await.map_err(read_error)?;
    Ok(())
}

fn print_report(args: &TuneArgs, report: &TuneReport) {
    let TuneReport { bucket, n, reporting_nodes, best, settings, alternatives, applied, .. } =
        report;
    match best {
        Some(best) => {
            println!("\x1b[1mr={} w={}\x1b[0m   for `{bucket}`, n={n}", best.r, best.w);
            println!("expected: {}", best.expectation(args));
            let cheaper = settings.iter().take_while(|row| !row.fails.is_empty()).last();
            println!(
                "{}",
                match cheaper {
                    None => "this is the cheapest setting".to_owned(),
                    Some(row) => format!(
                        "the next cheaper setting, r={} w={}, misses a target: {}",
                        row.r,
                        row.w,
                        row.fails.join("; ")
                    ),
                }
            );
        }
        None => {
            println!("\x1b[1mno setting meets all targets\x1b[0m   for `{bucket}`, n={n}");
            for RelaxedTarget { relax, r, w } in alternatives {
                println!("with {relax}, r={r} w={w} would qualify");
            }
            if alternatives.is_empty() {
                println!("more than one target would have to be relaxed");
            }
        }
    }
    println!("based on recent measurements from {reporting_nodes} nodes\n");
    print_settings(args, report, OutputFormat::Table);
    if let Some(best) = best {
        let QuorumCandidateRow { r, w, .. } = best;
        match applied {
            true => println!("\nrequests to `{bucket}` now default to r={r} w={w}"),
            false => println!(
                "\nmake it the default: atoll bucket alter {bucket} -r {r} -w {w}; check it: atoll \
                 bench run -r {r} -w {w} --probe"
            ),
        }
    }
}

fn print_settings(args: &TuneArgs, report: &TuneReport, format: OutputFormat) {
    let fresh_within = format!("% fresh within {}", humantime::format_duration(args.within));
    let fresh_after = format!("{} % fresh after ms", percent(args.fresh));
    let headings =
        ["r", "w", &fresh_within, &fresh_after, "read p99", "write p99", "failures tolerated", ""];
    let cells = |row: &QuorumCandidateRow| {
        vec![
            row.r.to_string(),
            row.w.to_string(),
            percent(row.fresh),
            ms(row.fresh_after_ms),
            ms(row.read_p99_ms),
            ms(row.write_p99_ms),
            row.may_fail.to_string(),
            if row.fails.is_empty() { "meets all".into() } else { row.fails.join("; ") },
        ]
    };
    output::rows(format, &headings, &report.settings.iter().map(cells).collect::<Vec<_>>());
}

impl TuneArgs {
    fn targets(&self) -> TuningTargets {
        let ms = |time: Duration| time.as_secs_f64() * 1e3;
        TuningTargets {
            fresh: self.fresh,
            within_ms: ms(self.within),
            read_p99_ms: self.read_p99.map_or(f64::INFINITY, ms),
            write_p99_ms: self.write_p99.map_or(f64::INFINITY, ms),
            survive: self.survive,
        }
    }
}

impl QuorumCandidateRow {
    fn new(candidate: &QuorumCandidate, args: &TuneArgs) -> QuorumCandidateRow {
        let &QuorumCandidate {
            r,
            w,
            fresh,
            fresh_after_ms,
            read_p99_ms,
            write_p99_ms,
            may_fail,
            ..
        } = candidate;
        let describe = |target: &TuningTarget| match target {
            TuningTarget::Fresh => {
                format!("{} % are fresh only after {} ms", percent(args.fresh), ms(fresh_after_ms))
            }
            TuningTarget::ReadP99 => format!("read p99 is {} ms", ms(read_p99_ms)),
            TuningTarget::WriteP99 => format!("write p99 is {} ms", ms(write_p99_ms)),
            TuningTarget::Survive => match may_fail {
                0 => "tolerates no node failure".into(),
                may_fail => format!("tolerates only {may_fail} failed node(s)"),
            },
        };
        let fails = candidate.unmet.iter().map(describe).collect();
        QuorumCandidateRow {
            r,
            w,
            fresh,
            fresh_after_ms,
            read_p99_ms,
            write_p99_ms,
            may_fail,
            fails,
        }
    }

    fn expectation(&self, args: &TuneArgs) -> String {
        format!(
            "{} % fresh within {}, read p99 {} ms, write p99 {} ms, {} may fail",
            percent(self.fresh),
            humantime::format_duration(args.within),
            ms(self.read_p99_ms),
            ms(self.write_p99_ms),
            match self.may_fail {
                1 => "1 node".to_owned(),
                nodes => format!("{nodes} nodes"),
            },
        )
    }
}

impl RelaxedTarget {
    fn new(target: TuningTarget, candidate: &QuorumCandidate) -> RelaxedTarget {
        // Add a margin so that the same search succeeds with the suggested value.
        let above = |time: f64| format!("{}ms", (time * 1.05).ceil());
        let relax = match target {
            TuningTarget::Fresh => format!("--within {}", above(candidate.fresh_after_ms)),
            TuningTarget::ReadP99 => format!("--read-p99 {}", above(candidate.read_p99_ms)),
            TuningTarget::WriteP99 => format!("--write-p99 {}", above(candidate.write_p99_ms)),
            TuningTarget::Survive => format!("--survive {}", candidate.may_fail),
        };
        RelaxedTarget { relax, r: candidate.r, w: candidate.w }
    }
}

/// Parses a percentage, `99.9%` or `99.9`, into a fraction.
fn parse_percentage(text: &str) -> Result<f64, String> {
    let number = text.strip_suffix('%').unwrap_or(text).trim().parse::<f64>();
    match number {
        Ok(percent) if percent > 0.0 && percent <= 100.0 => Ok(percent / 100.0),
        Ok(_) | Err(_) => Err("expected a percentage above 0 and up to 100, e.g. 99.9%".into()),
    }
}
