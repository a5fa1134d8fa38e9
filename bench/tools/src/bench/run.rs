//! `atoll bench run`: runs one workload on one or more targets, and prints the reports.

use std::{
    path::PathBuf,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use atoll_bench::{
    Arrivals, BenchReport, ComparisonReport, LoadPace, OUTSTANDING_MAX_DEFAULT, OpenLoop, Part,
    Probing, ReadCoordinator, Requests, RunSettings, Transfers,
    parse::count,
    run_in_turns, run_with_faults,
    target::{Connector, Target},
};
use atoll_cli::terminal::interrupt::Interrupt;
use atoll_client::{ShellWord, bucket::DEFAULT_BUCKET};
use atoll_output::options::parse_max_staleness;
use clap::{Args, ValueEnum};

use super::{
    check_dropped, print, report_file::ReportFile, show::LimitArgs, targets::Contender,
    to_cli_error, workload::WorkloadArgs,
};
use crate::{
    Context,
    bench::timed_faults::{RunFaults, TimedFault},
    exit::{CliError, CliResult, Exit},
    output,
    request::QuorumFlags,
};

/// Arguments of `bench run`.
#[derive(Args)]
pub struct BenchRunArgs {
    /// The store: atoll, or an http:// or redis:// URL, each with parameters such as ?r=1. Repeat
    /// it to compare several [default: atoll]
    #[arg(long = "target", value_name = "URL")]
    targets: Vec<String>,
    /// Rounds in which several targets take turns [default: one per second, at most 20]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..), hide_short_help = true)]
    rounds: Option<u32>,
    /// Measurement duration [default: 10s, or until --ops operations complete]
    #[arg(long = "for", value_name = "TIME", value_parser = humantime::parse_duration)]
    length: Option<Duration>,
    /// Stop after N operations, e.g. 5M
    #[arg(long, value_name = "N", value_parser = count)]
    ops: Option<u32>,
    /// Warm-up period, excluded from the results
    #[arg(long, value_name = "TIME", default_value = "1s", value_parser = humantime::parse_duration, hide_short_help = true)]
    warmup: Duration,
    /// Closed loop: operations in flight [default: 64, unless --rate is given]
    #[arg(long, short, value_name = "N")]
    concurrency: Option<u32>,
    /// Open loop: operations per second, e.g. 5k
    #[arg(long, value_name = "N", value_parser = count)]
    rate: Option<u32>,
    /// Open loop: distribution of arrival times
    #[arg(long, value_enum, requires = "rate", default_value_t, hide_short_help = true)]
    arrivals: ArrivalsArg,
    /// Open loop: maximum operations in flight; further arrivals are skipped and counted
    #[arg(long, value_name = "N", requires = "rate", value_parser = count, default_value_t = OUTSTANDING_MAX_DEFAULT, hide_short_help = true)]
    outstanding_max: u32,
    #[command(flatten)]
    workload: WorkloadArgs,
    #[command(flatten)]
    quorum: QuorumFlags,
    /// Let reads be this stale, e.g. 200ms, and check that none is staler
    #[arg(long, value_name = "TIME", value_parser = parse_max_staleness)]
    max_staleness: Option<Duration>,
    /// Skip preloading; reads may find no value, and the first put of a key reads it first
    #[arg(long, hide_short_help = true)]
    no_preload: bool,
    /// Write all keys once before the load begins (this is the default)
    #[arg(long, conflicts_with = "no_preload", hide_short_help = true)]
    preload: bool,
    /// Let every worker write every key, with a read before each write [default: one writer per
    /// key]. In a strong bucket, keys are always shared and no read is needed
    #[arg(long, hide_short_help = true)]
    shared_keys: bool,
    /// The nodes that coordinate reads
    #[arg(long, value_enum, default_value_t, hide_short_help = true)]
    through: CoordinatorArg,
    /// Inject a testnet fault during the run, e.g. 'at 20s partition n1,n2 n3,n4,n5 for 10s';
    /// repeatable
    #[arg(long = "fault", value_name = "SCHEDULED_FAULT")]
    faults: Vec<TimedFault>,
    /// Record all requests and responses in a new file, for `atoll testnet check FILE`
    #[arg(long, value_name = "FILE", hide_short_help = true)]
    history: Option<PathBuf>,
    /// Take one of N parts of the keys, e.g. 2/4, beside processes that take the others
    #[arg(long, value_name = "I/N", value_parser = parse_part, hide_short_help = true)]
    part: Option<Part>,
    /// Begin the measurement at this time in UTC, e.g. 2030-01-31T12:00:00Z
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_rfc3339_weak, hide_short_help = true)]
    start_at: Option<SystemTime>,
    #[command(flatten)]
    limits: LimitArgs,
    /// Save the report as JSON in a new file, for `atoll bench show`
    #[arg(long, value_name = "FILE")]
    save: Option<PathBuf>,
    /// Write the report as a self-contained HTML page
    #[arg(long, value_name = "FILE")]
    html: Option<PathBuf>,
    #[command(flatten)]
    probes: ProbeArgs,
}

/// Options for probes: reads issued at fixed delays after writes.
#[derive(Args)]
#[command(next_help_heading = "Visibility probes")]
pub struct ProbeArgs {
    /// Write dedicated probe keys, and read each at a fixed delay after its acknowledgement
    /// [default: if the workload has gets and puts, and no history is recorded]
    #[arg(long, hide_short_help = true)]
    probe: bool,
    /// Send no probes
    #[arg(long, conflicts_with_all = ["probe", "probe_at", "probe_rate", "probe_only"], hide_short_help = true)]
    no_probes: bool,
    /// Delays to cycle through, e.g. 0,1ms,5ms [default: twelve delays from 0 to 1 s]
    #[arg(long, value_name = "TIMES", value_delimiter = ',', value_parser = humantime::parse_duration, hide_short_help = true)]
    probe_at: Vec<Duration>,
    /// Probes per second [default: 200, or fewer for values above 5 KiB]
    #[arg(long, value_name = "N", value_parser = count, hide_short_help = true)]
    probe_rate: Option<u32>,
    /// Run only the probes, without a workload
    #[arg(long, conflicts_with_all = ["rate", "concurrency", "history", "ops"], hide_short_help = true)]
    probe_only: bool,
}

const DEFAULT_DURATION: Duration = Duration::from_secs(10);
/// Time limit for `--ops`, which would never finish if the cluster stopped responding.
const MAX_OPS_DURATION: Duration = Duration::from_secs(86_400);

/// The most rounds of a comparison by default.
const ROUNDS_DEFAULT_MAX: u64 = 20;

/// Parses `I/N`. The parts may be numbered from 0 or from 1.
fn parse_part(text: &str) -> Result<Part, &'static str> {
    let numbers = text.split_once('/').and_then(|(a, b)| a.parse::<u32>().ok().zip(b.parse().ok()));
    let (index, count) = (numbers.filter(|(index, count)| *count > 0 && index <= count))
        .ok_or("expected the number of this part and that of all parts, e.g. 2/4")?;
    Ok(Part { index: index % count, count })
}

/// The distribution of arrival times.
#[derive(Clone, Copy, Default, ValueEnum)]
enum ArrivalsArg {
    /// Independent arrivals, which include bursts
    #[default]
    Poisson,
    /// Evenly spaced arrivals
    Uniform,
}

/// The nodes that coordinate reads.
#[derive(Clone, Copy, Default, ValueEnum)]
enum CoordinatorArg {
    /// One of the key's owners, at random
    #[default]
    Owners,
    /// Any node, at random; a non-owner adds a network hop
    Any,
}

pub const HELP: &str = "\
Examples:
  atoll bench run                                        50 % reads, 50 % writes, 10 s
  atoll bench run --read-ratio 0 -w 2 --keys 100k        durable puts
  atoll bench run --read-ratio 1 -r 2 --keys 100k        quorum reads
  atoll bench run -r 1 -w 1 --dist zipf --keys 1k        staleness of R=1, W=1
  atoll bench run -r 1 -w 1 --strict --for 30s           the same with strict quorums
  atoll bench run --target 'atoll?r=1' --target 'atoll?r=2'                    compare two settings
  atoll bench run --target atoll --target 'redis://db1?reads=db2:6379'         beside a Redis replica
  atoll bench run --target http://localhost:8080         through a gateway, with ATOLL_TOKEN
  atoll bench run --workload shop.toml                   your own mix; see `atoll bench capture`
  atoll bench run --workload b                           YCSB B: 95 % reads, 5 % updates
  atoll bench run --workload counter                     counter increments
  atoll bench run --workload transfers --for 1m          transactions, with a balance check
  atoll bench run --mix read=70,update=20,rmw=10         a custom mix
  atoll bench run --dist hotspot:90/1                    90 % of the operations on 1 % of the keys
  atoll bench run --rate 5k                              open loop, Poisson arrivals
  atoll bench run --rate 5k --arrivals uniform           open loop, evenly spaced arrivals
  atoll bench run --rate 150 --keys 50 --html run.html   a small run, with charts
  atoll bench run -r 1 -w 1 --probe-only --probe-at 0,1ms,5ms --for 60s
  atoll bench run --from eu --read-from us               staleness between two datacenters
  atoll bench run --from eu,us --max-staleness 200ms     bounded reads in both datacenters
  atoll testnet up --allow-faults                        required for the next example
  atoll bench run --for 60s --fault 'at 20s partition n1,n2 n3,n4,n5 for 10s' --fault 'at 40s kill n3 for 5s'
  atoll bench run --bucket bank --keys 1 --mix rmw=100   64 clients contend for one strong key
  atoll bench run --for 60s -o json > run.json           machine-readable output
  atoll bench run --for 60s --save a.json --html a.html  save the report and an HTML page
  atoll bench run --for 60s --history run.jsonl          record a history for `atoll testnet check`

Without --rate the load is a closed loop: each of the --concurrency workers sends its next operation
when the previous one completes. If the cluster stalls, so does the load, and the latencies
understate the stall (coordinated omission). With --rate the load is an open loop: operations are
sent on schedule, and latency is measured from the scheduled time.

YCSB workloads: a 50 % reads, 50 % updates; b 95 % reads, 5 % updates; c only reads; d 95 % reads of
recent inserts, 5 % inserts; e 95 % scans of 1 to 100 rows, 5 % inserts; f 50 % reads, 50 %
read-modify-writes.

Key distributions: zipf selects the k-th most popular key in proportion to 1/k^0.99; scrambled is
YCSB's scrambled Zipfian, whose most popular key gets 3.8 %; latest favors the newest keys.

Other workloads: counter increments counters, set adds to sets of 100 elements, and mget reads 100 keys
per request. transfers moves money between accounts (account/0000000 and so on, 100 each) in
transactions, and checks the total in snapshots and at the end. These do not measure staleness.

Reads use a random coordinator. A read is stale if its context does not cover a write that was
acknowledged before the read began. The keys (`bench:0000000000` and so on) are written to a
temporary bucket, which is dropped afterwards, or to --bucket, where they remain. With --history the
bucket is kept for the check, and the run uses new keys (`bench-3f9a01cc:0000000000`), because a
history must include every write to its keys.

Every target takes the parameters name, n, r, w, dw, strict, kind, bucket and warmup, and atoll also
cluster. Redis takes reads=HOST:PORT, wait=N, waitaof=N and connections=N, and its password from the
URL or REDISCLI_AUTH. Except through Atoll's own protocol, all keys begin with `atoll-bench-` and
are deleted afterwards, and versions in the values show staleness. Several targets take turns, each
for --for in total, and are compared with the first.

With several datacenters, the report adds the staleness for each pair of them and the traffic on the
WAN. On a testnet, the clients are located in --from and --read-from. On a real cluster, requests
are coordinated there, and their latency includes the way from this machine.

Strong buckets use consensus and have no consistency levels. There, a read-modify-write is
conditional on the revision it read. If another client wrote first, it counts as a conflict and not
as a failure.

--fault takes `at TIME` followed by any fault listed in `atoll testnet fault add --help`, by `add`
or by `decommission NODE`. Times are relative to the start of the measurement. All faults are undone
afterwards, even if the run is interrupted, but the changes of the ring remain.

Exit codes: 0 success, 1 no operation succeeded, 2 invalid arguments, 4 cannot connect, 5 partial
failure (all reads or all writes failed, throughout or at the end, or a fault could not be
injected), 9 a limit of --fail-if was exceeded, 11 money or a transfer was lost or duplicated, or a
read was staler than its bound, 130 interrupted. With the last four, the results collected so far are
printed.";

/// Runs the workload and prints the reports.
pub async fn run(args: BenchRunArgs, cx: &Context, stores: &[(&str, Connector)]) -> CliResult {
    let faults = args.faults.clone();
    let limits = args.limits.clone();
    let rounds = args.rounds()?;
    let mut targets = args.targets.clone();
    let save = args.save.clone();
    let html = args.html.clone();
    let settings = args.into_settings()?;
    let is_named = !targets.is_empty();
    targets.extend((!is_named).then(|| "atoll".into()));
    limits.require(targets.len())?;
    let mut contenders = Vec::new();
    for target in &targets {
        contenders.push(Contender::connect(target, settings.clone(), cx.cluster(), stores).await?);
    }
    // In this order, one path for both files is refused.
    let page = html.as_deref().map(ReportFile::create_or_overwrite).transpose()?;
    let saved = save.as_deref().map(ReportFile::create_new).transpose()?;
    let started = settings.start_at.unwrap_or(SystemTime::now()).duration_since(UNIX_EPOCH).ok();
    let loads = Vec::from_iter(contenders.iter().map(|it| (it.settings.clone(), it.route.clone())));
    // Signals are caught so that the faults are undone and the temporary buckets are dropped.
    let stop = Interrupt::install()?.wait();
    let (results, mut outcome) = match &loads[..] {
        [(settings, route)] if !faults.is_empty() => {
            let faults = RunFaults::prepare(cx.cluster(), &faults).await?;
            let on_edge = async |index, edge| faults.apply_edge(index, edge).await;
            let result = run_with_faults(settings, route, stop, &faults.plan, on_edge).await;
            (vec![result], faults.undo().await)
        }
        _ => (run_in_turns(&loads, rounds, Box::pin(stop)).await, Ok(())),
    };
    let failed_fault = outcome.as_ref().err().map(|error| error.message.clone());
    let mut runs = Vec::new();
    for (Contender { name, conditions, .. }, result) in contenders.into_iter().zip(results) {
        match result.map_err(to_cli_error) {
            Ok(mut report) => {
                report.target = is_named.then_some(name);
                report.conditions.extend(conditions.into_iter().chain(failed_fault.clone()));
                report.started_unix_s = started.map(|since| since.as_secs());
                report.command = Some(replay_command(std::env::args()));
                runs.push(report);
            }
            Err(error) if is_named => {
                outcome = outcome.and(Err(error.and(format!("target: {name}"))))
            }
            Err(error) => outcome = outcome.and(Err(error)),
        }
    }
    if runs.is_empty() {
        return outcome;
    }
    let all = ComparisonReport::new(runs);
    print::runs(&all, cx.format);
    if let Some(file) = saved {
        // pretty-printing would quadruple the size
        let json = match &all.runs[..] {
            [only] => serde_json::to_string(only),
            _ => serde_json::to_string(&all),
        };
        file.write(&json.expect("plain data"))?;
    }
    page.map_or(Ok(()), |file| file.write(&atoll_bench::comparison_page(&all)))?;
    if let Some(file) = &settings.history {
        let file = ShellWord(file.display());
        eprintln!("history written to {file}; to check it: atoll testnet check {file}");
        if settings.bucket.is_none()
            && let Some(bucket) = &all.runs[0].configuration.bucket
            && bucket != DEFAULT_BUCKET
        {
            eprintln!("the check reads the keys; afterwards: atoll bucket drop {bucket}");
        }
    }
    all.runs.iter().map(check_complete).fold(outcome, Result::and)?;
    limits.check(&all.runs)
}

/// Fails unless a run has done its whole job.
fn check_complete(report: &BenchReport) -> CliResult {
    let mut dropped = check_dropped(&report.remaining_buckets);
    if report.keys_remain {
        output::warn(format!("the keys {}* could not all be deleted", report.key_prefix));
        dropped = Err(CliError::silent(Exit::Degraded));
    }
    if let Some(violation) = report.bounded.and_then(|bounded| bounded.violation()) {
        return Err(CliError::new(Exit::Violated, violation));
    }
    if report.interrupted {
        return Err(CliError::silent(Exit::Interrupted));
    }
    if let Some(violation) = report.transfers.as_ref().and_then(Transfers::violation) {
        return Err(CliError::new(Exit::Violated, violation));
    }
    let probed = report.probes.as_ref().map_or(0, |probes| probes.writes);
    if report.succeeded() + probed == 0 {
        return Err(CliError::other("no operation succeeded"));
    }
    match report.failed_part() {
        Some(message) => Err(CliError::new(Exit::Degraded, message)
            .hint_if(report.server.is_none().then_some("atoll status"))),
        // the report states the reason
        None if report.ended_early.is_some() => Err(CliError::silent(Exit::Degraded)),
        None => dropped,
    }
}

/// Returns a shell command that repeats this run, without the output options.
fn replay_command(mut arguments: impl Iterator<Item = String>) -> String {
    const OUTPUT_OPTIONS: [&str; 5] = ["--save", "--html", "--history", "--output", "-o"];
    let is_peers = arguments.next().is_some_and(|program| program.ends_with("atoll-peers"));
    let mut command = if is_peers { "atoll-peers" } else { "atoll" }.to_owned();
    while let Some(argument) = arguments.next() {
        let name = argument.split('=').next().unwrap_or_default();
        if OUTPUT_OPTIONS.contains(&name) {
            if name == argument {
                arguments.next(); // its value
            }
            continue;
        }
        // The URL of a target may have a password.
        let value = argument.trim_start_matches("--target=");
        let public = match value.parse::<Target>() {
            Ok(target) if value.contains("://") => argument.replace(value, &target.label),
            _ => argument,
        };
        command += &format!(" {}", ShellWord(public));
    }
    command
}

impl BenchRunArgs {
    /// Returns the number of rounds, and refuses the options that a comparison cannot have.
    fn rounds(&self) -> CliResult<u32> {
        let seconds = self.length.unwrap_or(DEFAULT_DURATION).as_secs().max(1);
        let is_solitary = self.ops.is_some()
            || self.history.is_some()
            || self.part.is_some()
            || self.start_at.is_some();
        let problem = match self.rounds {
            Some(_) if self.targets.len() < 2 => "--rounds needs several targets",
            _ if self.targets.len() > 1 && (is_solitary || !self.faults.is_empty()) => {
                "--ops, --history, --fault, --part and --start-at need a single target"
            }
            Some(rounds) if u64::from(rounds) > seconds => "each round needs a second of --for",
            Some(rounds) => return Ok(rounds),
            None => return Ok((seconds / seconds.div_ceil(ROUNDS_DEFAULT_MAX)) as u32),
        };
        Err(CliError::refused(problem))
    }

    fn into_settings(self) -> CliResult<RunSettings> {
        let probes_by_default = !self.probes.no_probes && self.history.is_none();
        let settings = RunSettings {
            length: self.length.unwrap_or(if self.ops.is_some() {
                MAX_OPS_DURATION
            } else {
                DEFAULT_DURATION
            }),
            ops: self.ops.map(u64::from),
            warmup: self.warmup,
            pace: self.pace()?,
            quorum: self.quorum.request(),
            max_staleness: self.max_staleness,
            preload: !self.no_preload,
            shared_keys: self.shared_keys,
            read_coordinator: match self.through {
                CoordinatorArg::Owners => ReadCoordinator::Owners,
                CoordinatorArg::Any => ReadCoordinator::Any,
            },
            history: self.history,
            part: self.part,
            start_at: self.start_at,
            probing: self.probes.probing(),
            ..RunSettings::default()
        };
        let mut settings = self.workload.apply(settings)?;
        if let (LoadPace::Closed(None), Some(rate)) =
            (settings.pace, settings.file.as_ref().and_then(|it| it.rate))
        {
            settings.pace =
                LoadPace::poisson(rate.get().div_ceil(settings.parts()), OUTSTANDING_MAX_DEFAULT);
        }
        let is_mixed =
            settings.read_ratio > 0.0 && settings.read_ratio < 1.0 && settings.file.is_none();
        if probes_by_default && is_mixed && settings.requests == Requests::GetPut {
            settings.probing.get_or_insert(Probing { is_optional: true, ..Probing::default() });
        }
        Ok(settings)
    }

    fn pace(&self) -> CliResult<LoadPace> {
        match (self.rate, self.concurrency) {
            (None, concurrency) => Ok(LoadPace::Closed(concurrency)),
            (Some(rate), None) => Ok(LoadPace::Open(OpenLoop {
                rate,
                arrivals: match self.arrivals {
                    ArrivalsArg::Poisson => Arrivals::Poisson,
                    ArrivalsArg::Uniform => Arrivals::Uniform,
                },
                outstanding_max: self.outstanding_max,
            })),
            (Some(rate), Some(concurrency)) => Err(CliError::refused(
                "--rate (open loop) and --concurrency (closed loop) cannot be used together",
            )
            .hint(format!(
                "omit one of them, or limit the operations in flight with --rate {rate} \
                 --outstanding-max {concurrency}"
            ))),
        }
    }
}

impl ProbeArgs {
    /// Returns the probe settings, or `None` if no probe option was given.
    pub fn probing(self) -> Option<Probing> {
        let ProbeArgs { probe, mut probe_at, probe_rate, probe_only, .. } = self;
        probe_at.sort_unstable();
        probe_at.dedup();
        let is_enabled = probe || probe_only || probe_rate.is_some() || !probe_at.is_empty();
        let default = Probing::default();
        is_enabled.then_some(Probing {
            after: if probe_at.is_empty() { default.after } else { probe_at },
            rate: probe_rate,
            alone: probe_only,
            ..default
        })
    }
}

#[cfg(test)]
mod tests {
    use atoll_bench::Distribution;
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct BenchRunCli {
        #[command(flatten)]
        run: BenchRunArgs,
    }

    #[test]
    fn any_probe_option_enables_probes() {
        let probing = |line: &str| {
            let arguments = ["run"].into_iter().chain(line.split_whitespace());
            BenchRunCli::try_parse_from(arguments).unwrap().run.probes.probing()
        };
        let default = Probing::default();
        assert_eq!(probing(""), None);
        assert_eq!(probing("--probe"), Some(default.clone()));
        let after = vec![Duration::ZERO, Duration::from_micros(500), Duration::from_millis(5)];
        assert_eq!(probing("--probe-at 0,500us,5ms"), Some(Probing { after, ..default.clone() }));
        assert_eq!(
            probing("--probe-rate 1k --probe-only"),
            Some(Probing { rate: Some(1000), alone: true, ..default })
        );
        assert!(BenchRunCli::try_parse_from(["run", "--probe-only", "-c", "8"]).is_err());
    }

    /// The recorded command must be repeatable, so it must not name files that already exist.
    #[test]
    fn replay_command_omits_output_options() {
        let check = |arguments: &[&str], expected: &str| {
            assert_eq!(
                replay_command(["atoll-tools"].iter().chain(arguments).map(ToString::to_string)),
                expected
            );
        };
        check(&["bench", "run", "--rate", "5k"], "atoll bench run --rate 5k");
        check(&["bench", "run", "--save", "a b.json", "-r", "1"], "atoll bench run -r 1");
        check(&["-o", "json", "bench", "run", "--html=x", "-c8"], "atoll bench run -c8");
        check(&["--target=redis://u:secret@db?wait=1"], "atoll '--target=redis://db?wait=1'");
        check(&["bench", "--fault", "at 2s isn't"], r"atoll bench --fault 'at 2s isn'\''t'");
    }

    /// The default is a closed loop. Combining both loop types is rejected with a hint.
    #[test]
    fn options_select_open_or_closed_loop() {
        let pace = |line: &str| {
            let arguments = ["run"].into_iter().chain(line.split_whitespace());
            BenchRunCli::try_parse_from(arguments).map(|line| line.run.pace())
        };
        let open = |rate, arrivals, outstanding_max| {
            LoadPace::Open(OpenLoop { rate, arrivals, outstanding_max })
        };
        for (line, expected) in [
            ("", LoadPace::Closed(None)),
            ("-c 8", LoadPace::Closed(Some(8))),
            ("--rate 5k", open(5000, Arrivals::Poisson, 10_000)),
            ("--rate 1 --arrivals uniform --outstanding-max 7", open(1, Arrivals::Uniform, 7)),
        ] {
            assert_eq!(pace(line).unwrap().unwrap(), expected, "{line}");
        }
        let both = pace("--rate 5k -c 8").unwrap().unwrap_err();
        assert!(both.exit == Exit::Refused && both.hint.is_some(), "{both:?}");
        for alone in ["--arrivals uniform", "--outstanding-max 7"] {
            assert!(pace(alone).unwrap_err().to_string().contains("--rate"), "{alone}");
        }
        let zero = BenchRunCli::try_parse_from(["run", "--rate", "0"])
            .unwrap()
            .run
            .into_settings()
            .unwrap();
        assert!(zero.check().unwrap_err().to_string().starts_with("rate=0: must be 1"));
    }

    #[test]
    fn unsupported_options_of_transfers_are_rejected() {
        for (options, expected) in [
            ("--keys 15", "a multiple of ten keys"),
            ("--accounts-per-transfer 11", "2 to 10 accounts"),
            ("--no-preload", "does not support --no-preload"),
            ("--probe", "does not support --history or probes"),
        ] {
            let arguments =
                ["run", "--workload", "transfers"].into_iter().chain(options.split(' '));
            let run = BenchRunCli::try_parse_from(arguments).unwrap().run.into_settings().unwrap();
            assert!(run.check().unwrap_err().to_string().contains(expected), "{options}");
        }
    }

    #[test]
    fn named_workloads_and_custom_mixes_are_parsed() {
        let run = |line: &str| {
            let arguments = ["run"].into_iter().chain(line.split_whitespace());
            let parsed = BenchRunCli::try_parse_from(arguments).map_err(|it| it.to_string())?;
            parsed.run.into_settings().map_err(|error| error.message)
        };
        let shares = |run: &RunSettings| [run.read_ratio, run.insert_ratio, run.rmw_ratio];
        let default_run = run("").unwrap();
        assert_eq!((shares(&default_run), default_run.value_bytes), ([0.5, 0.0, 0.0], 1024));
        let d = run("--workload d --value-bytes 100..4KiB").unwrap();
        assert_eq!((shares(&d), d.distribution), ([0.95, 0.05, 0.0], Distribution::Latest));
        assert_eq!((d.value_bytes, d.value_bytes_max), (100, Some(4096)));
        let custom = run("--mix read=70,update=20,rmw=5,insert=5 --dist hotspot").unwrap();
        assert_eq!(shares(&custom), [0.7, 0.05, 0.05]);
        for (invalid_options, reason) in [
            ("--workload g", "expected a to f"),
            ("--workload a --read-ratio 1", "cannot be used with"),
            ("--mix read=70", "must add up to 100"),
        ] {
            let error = run(invalid_options).unwrap_err();
            assert!(error.contains(reason), "{invalid_options}: {error}");
        }
    }
}
