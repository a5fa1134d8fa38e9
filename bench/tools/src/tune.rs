//! `atoll tune`: recommends R and W for a latency and staleness target, based on the latencies that
//! the nodes currently measure.
//!
//! The library performs the search. This module parses the targets, looks up the bucket and
//! prints the recommendation, its predicted behavior and why cheaper settings fail. If no setting
//! qualifies, it prints which target to relax.

use std::{fmt, sync::Arc, time::Duration};

use atoll_bench::{
    HopSamples, ModelAckLevel, ModelPlacement, ModelReader, QuorumCandidate, TuningTarget,
    TuningTargets, candidates, relaxations,
};
use atoll_client::{
    Client, ConsistencyLevel, Options, View,
    bucket::{DEFAULT_BUCKET, Definition, Properties, PropertyUpdate},
};
use atoll_output::options::parse_max_staleness;
use atoll_ring::Datacenter;
use clap::Args as ClapArgs;
use rand::{SeedableRng as _, rngs::SmallRng};
use serde::{Serialize, Serializer};
use tokio::task::spawn_blocking;

use crate::{
    Context,
    exit::{CliError, CliResult, Exit},
    failure::read_error,
    output::{self, OutputFormat},
    stdio,
};

mod options;

use options::TunedBucket;

/// Recommend R and W for a latency and staleness target
///
/// Evaluates every R and W for the bucket against the latencies that the nodes currently measure,
/// and recommends the setting with the lowest load. A read contacts R owners; a write goes to all
/// owners regardless of W. With several datacenters, it evaluates the datacenter levels and prefers
/// those that do not wait for the WAN.
#[derive(ClapArgs)]
#[command(after_help = "\
Examples:
  atoll tune                                        99.9 % fresh within 10 ms, one node may fail
  atoll tune --fresh 99% --within 0ms --read-p99 2ms
  atoll tune --fresh 100% --within 0ms              the cost of never reading stale data
  atoll tune --fresh 100% --within 200ms            a guarantee, usually with --max-staleness
  atoll tune --from eu --read-from us --within 50ms
  atoll tune --apply carts                          save the result as this bucket's default
  atoll tune --watch                                repeat every 10 s

The measurements cover roughly the last thousand requests, so run this under a representative load.
The model ignores failures. Verify its prediction with `atoll bench run -r R -w W --probe`.

--fresh 100% is met only by a guarantee: overlapping quorums, or reads with a staleness bound of
--within. Both need strict quorums, so --apply also makes the bucket strict. A bound is an option of
each read, and is not saved.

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

    /// Datacenter of the writers [default: the client's]
    #[arg(long, value_name = "DATACENTER")]
    from: Option<Datacenter>,

    /// Datacenter of the readers [default: that of the writers]
    #[arg(long, value_name = "DATACENTER")]
    read_from: Option<Datacenter>,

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
    /// The datacenters of the writers and the readers, if the cluster has several.
    #[serde(skip_serializing_if = "Option::is_none")]
    from: Option<Datacenter>,
    #[serde(skip_serializing_if = "Option::is_none")]
    read_from: Option<Datacenter>,
    /// The number of nodes that reported latencies.
    reporting_nodes: usize,
    /// `None` if no setting meets all targets.
    best: Option<QuorumCandidateRow>,
    /// Whether the settings meet the targets only with strict quorums.
    strict: bool,
    /// All settings, cheapest first.
    settings: Vec<QuorumCandidateRow>,
    /// If no setting qualifies: single targets that could be relaxed, and the resulting settings.
    alternatives: Vec<RelaxedTarget>,
    /// Whether the setting was saved as the bucket's default.
    applied: bool,
}

#[derive(Clone, Serialize)]
struct QuorumCandidateRow {
    #[serde(flatten)]
    setting: TunedSetting,
    /// Whether every read is fresh in time, unless a fallback takes part.
    guaranteed: bool,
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
    #[serde(flatten)]
    setting: TunedSetting,
}

#[derive(Clone, Copy, PartialEq, Serialize)]
struct TunedSetting {
    #[serde(serialize_with = "number_or_name")]
    r: ConsistencyLevel,
    #[serde(serialize_with = "number_or_name")]
    w: ConsistencyLevel,
    #[serde(skip_serializing_if = "Option::is_none")]
    max_staleness_ms: Option<u64>,
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde requires a reference")]
fn number_or_name<S: Serializer>(level: &ConsistencyLevel, to: S) -> Result<S::Ok, S::Error> {
    match level {
        ConsistencyLevel::Count(count) => to.serialize_u8(*count),
        level => to.collect_str(level),
    }
}

impl TunedSetting {
    fn new(candidate: &QuorumCandidate) -> TunedSetting {
        let bound = candidate.option.max_staleness;
        let max_staleness_ms = bound.and_then(|bound| bound.as_millis().try_into().ok());
        TunedSetting { r: candidate.option.r, w: candidate.option.w, max_staleness_ms }
    }

    /// Returns the options of a read.
    fn read_options(self) -> String {
        let bound = self.max_staleness_ms.map(|ms| format!(" --max-staleness {ms}ms"));
        format!("-r {}{}", self.r, bound.unwrap_or_default())
    }
}

impl fmt::Display for TunedSetting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "r={} w={}", self.r, self.w)?;
        self.max_staleness_ms.map_or(Ok(()), |ms| write!(f, " --max-staleness {ms}ms"))
    }
}

/// Runs the command.
pub async fn run(args: TuneArgs, cx: &Context) -> CliResult<()> {
    let client = cx.connect().await?;
    match args.watch {
        None => once(&args, &client, cx.format).await,
        Some(every) => watch(&args, &client, every, cx.format).await,
    }
}

async fn once(args: &TuneArgs, client: &Arc<Client>, format: OutputFormat) -> CliResult<()> {
    let mut report = advise(args, client).await?;
    if let (Some(name), Some(best)) = (&args.apply, &report.best) {
        apply(client, name, best.setting, report.strict).await?;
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
        let recommended = report.best.as_ref().map(|best| best.setting);
        if !stdio::is_open().await {
            return Ok(());
        }
        let change_marker =
            if previous.is_some_and(|before| before != recommended) { "   changed" } else { "" };
        previous = Some(recommended);
        match (format, &report.best) {
            (OutputFormat::Json, _) => output::json_line(&report),
            (OutputFormat::Table | OutputFormat::Plain, Some(best)) => {
                println!("{}   {}{change_marker}", best.setting, best.expectation(args));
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
    let view = client.view();
    let (from, read_from) = args.locations(&view, &definition, client.datacenter())?;
    let (writer, reader) = (view.datacenter_id(from), view.datacenter_id(read_from));
    let placement = ModelPlacement { replication: definition.replication(), writer, reader };
    // A write that fallbacks acknowledge is outside both quorum overlap and a staleness bound.
    let is_strict = args.fresh >= 1.0;
    let tuned = TunedBucket { view: &view, definition: &definition, from, read_from, is_strict };
    let spans = tuned.spans_datacenters();
    // Every request for a bucket that is stored only in another datacenter crosses the WAN.
    let own = client.datacenter();
    let is_remote = !spans && from != own && args.from.or(args.read_from).is_none();
    let (mut measurements, clients) = match is_remote {
        true => (HopSamples::coordinated_in(from), (own, own)),
        false => (HopSamples::default(), (from, read_from)),
    };
    measurements.poll(client).await;
    let (from, read_from) = (view.datacenters().len() > 1).then_some(clients).unzip();
    // Within one datacenter, only a demand for a guarantee can make a bound the cheapest setting.
    let bound = parse_max_staleness(&format!("{}ms", args.within.as_millis())).ok();
    let options = tuned.options(bound.filter(|_| spans || is_strict));
    let ack_level = match definition.properties.dw {
        Some(ConsistencyLevel::Count(0)) => ModelAckLevel::Written,
        Some(_) | None => ModelAckLevel::Durable,
    };
    let latencies = measurements
        .latency_model(&view, placement, ack_level, ModelReader::Owner)
        .map_err(|error| {
            CliError::new(Exit::Other, error.to_string())
                .hint("generate some load, e.g. with `atoll bench run --for 5s`, then retry")
        })?;
    let targets = args.targets();
    // Search on a blocking thread so that the connections stay alive for `--apply`.
    let search = spawn_blocking(move || {
        candidates(&latencies, &targets, &options, &mut SmallRng::seed_from_u64(1))
    });
    let all = search.await.expect("the search does not panic");
    let settings: Vec<QuorumCandidateRow> =
        all.iter().map(|candidate| QuorumCandidateRow::new(candidate, args)).collect();
    let best = settings.iter().find(|row| row.fails.is_empty()).cloned();
    let alternatives = match best {
        Some(_) => Vec::new(),
        None => relaxations(&all)
            .into_iter()
            .map(|(target, candidate)| RelaxedTarget::new(target, candidate, args))
            .collect(),
    };
    Ok(TuneReport {
        schema: "atoll.tune/v1",
        bucket: bucket.clone(),
        n: definition.n,
        from,
        read_from,
        reporting_nodes: measurements.nodes(),
        best,
        strict: is_strict,
        settings,
        alternatives,
        applied: false,
    })
}

async fn apply(client: &Client, name: &str, best: TunedSetting, is_strict: bool) -> CliResult<()> {
    let (id, _) = client.bucket_named(name).await.map_err(read_error)?;
    let set = Properties {
        // Without the bound, this level of reads would be expensive.
        r: best.max_staleness_ms.is_none().then_some(best.r),
        w: Some(best.w),
        sloppy: is_strict.then_some(false),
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
    let locations = report.from.zip(report.read_from);
    let sites = locations.map(|(from, to)| format!(", written from {from} and read from {to}"));
    let strict = if report.strict { " --strict" } else { "" };
    let subject = format!("for `{bucket}`, n={n}{}", sites.unwrap_or_default());
    match best {
        Some(best) => {
            println!("\x1b[1m{}{strict}\x1b[0m   {subject}", best.setting);
            println!("expected: {}", best.expectation(args));
            let cheaper = settings.iter().take_while(|row| !row.fails.is_empty()).last();
            println!(
                "{}",
                match cheaper {
                    None => "this is the cheapest setting".to_owned(),
                    Some(row) => format!(
                        "the next cheaper setting, {}, misses a target: {}",
                        row.setting,
                        row.fails.join("; ")
                    ),
                }
            );
            let safest = settings.iter().find(|row| row.guaranteed && row.fails.is_empty());
            if let Some(row) = safest.filter(|_| !best.guaranteed && locations.is_some()) {
                println!(
                    "the cheapest setting that guarantees the target is {} --strict",
                    row.setting
                );
            }
        }
        None => {
            println!("\x1b[1mno setting meets all targets\x1b[0m   {subject}");
            for RelaxedTarget { relax, setting } in alternatives {
                println!("with {relax}, {setting} would qualify");
            }
            if alternatives.is_empty() {
                println!("more than one target would have to be relaxed");
            }
        }
    }
    println!("based on recent measurements from {reporting_nodes} nodes\n");
    print_settings(args, report, OutputFormat::Table);
    if let Some(best) = best {
        let (TunedSetting { w, max_staleness_ms, .. }, read) =
            (best.setting, best.setting.read_options());
        let defaults = match max_staleness_ms {
            None => format!("{read} -w {w}{strict}"),
            Some(_) => format!("-w {w}{strict}"),
        };
        let sites = locations.map(|(from, to)| format!(" --from {from} --read-from {to}"));
        let target = (bucket != DEFAULT_BUCKET).then(|| format!(" --bucket {bucket}"));
        match (applied, max_staleness_ms) {
            (true, None) => {
                println!("\nrequests to `{bucket}` now default to {}{strict}", best.setting)
            }
            (true, Some(_)) => println!("\nwrites to `{bucket}` now default to w={w}{strict}"),
            (false, _) => println!(
                "\nmake it the default: atoll bucket alter {bucket} {defaults}; check it: atoll \
                 bench run {read} -w {w}{strict}{}{} --probe",
                target.unwrap_or_default(),
                sites.unwrap_or_default()
            ),
        }
        if max_staleness_ms.is_some() {
            println!("pass the bound with each read: atoll get KEY {read}");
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
            match row.setting.max_staleness_ms {
                Some(bound) => format!("{} within {bound}ms", row.setting.r),
                None => row.setting.r.to_string(),
            },
            row.setting.w.to_string(),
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
    /// Returns the datacenters of the writers and the readers, which must store the bucket.
    fn locations(
        &self,
        view: &View,
        bucket: &Definition,
        own: Datacenter,
    ) -> CliResult<(Datacenter, Datacenter)> {
        let storing = view.serving_datacenters().intersection(bucket.replication().datacenters);
        let stores = |name: &_| view.datacenter_id(*name).is_some_and(|id| storing.contains(id));
        // The client's own datacenter need not store the bucket, but it must exist.
        let unknown = view.datacenter_id(own).is_none().then_some(own);
        let mut named = self.from.iter().chain(&self.read_from).chain(&unknown);
        if let Some(name) = named.find(|name| !stores(*name)) {
            return Err(CliError::refused(format!(
                "datacenter {name} has no replicas of `{}`; use one of these: {}",
                bucket.name,
                view.datacenter_names(storing)
            )));
        }
        let first = storing.iter().find_map(|id| view.datacenter_name(id));
        let from = self.from.or(Some(own).filter(stores)).or(first).unwrap_or(own);
        Ok((from, self.read_from.unwrap_or(from)))
    }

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
        let &QuorumCandidate { option, fresh, fresh_after_ms, read_p99_ms, write_p99_ms, .. } =
            candidate;
        let may_fail = option.may_fail;
        let describe = |target: &TuningTarget| match target {
            TuningTarget::Fresh if args.fresh >= 1.0 => "does not guarantee fresh reads".into(),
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
            setting: TunedSetting::new(candidate),
            guaranteed: option.is_guaranteed(),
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
    fn new(target: TuningTarget, candidate: &QuorumCandidate, args: &TuneArgs) -> RelaxedTarget {
        // Add a margin so that the same search succeeds with the suggested value.
        let above = |time: f64| format!("{}ms", (time * 1.05).ceil());
        let relax = match target {
            TuningTarget::Fresh if args.fresh >= 1.0 => {
                format!("--fresh 99.99% --within {}", above(candidate.fresh_after_ms))
            }
            TuningTarget::Fresh => format!("--within {}", above(candidate.fresh_after_ms)),
            TuningTarget::ReadP99 => format!("--read-p99 {}", above(candidate.read_p99_ms)),
            TuningTarget::WriteP99 => format!("--write-p99 {}", above(candidate.write_p99_ms)),
            TuningTarget::Survive => format!("--survive {}", candidate.option.may_fail),
        };
        RelaxedTarget { relax, setting: TunedSetting::new(candidate) }
    }
}

/// Formats milliseconds with three significant digits, the precision of the model.
fn ms(time: f64) -> String {
    match time {
        0.0 => "0".into(),
        time if time < 10.0 => format!("{time:.2}"),
        time if time < 100.0 => format!("{time:.1}"),
        time => format!("{time:.0}"),
    }
}

fn percent(share: f64) -> String {
    format!("{:.2}", share * 100.0)
}

/// Parses a percentage, `99.9%` or `99.9`, into a fraction.
fn parse_percentage(text: &str) -> Result<f64, String> {
    let number = text.strip_suffix('%').unwrap_or(text).trim().parse::<f64>();
    match number {
        Ok(percent) if percent > 0.0 && percent <= 100.0 => Ok(percent / 100.0),
        Ok(_) | Err(_) => Err("expected a percentage above 0 and up to 100, e.g. 99.9%".into()),
    }
}
