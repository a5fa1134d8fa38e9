//! `atoll testnet torture`: runs a mixed workload under random faults and checks the history.
//!
//! Combines the workload from `atoll-workload`, the faults from `atoll-testnet` and the checker
//! from `atoll-check`. The phases are: start a testnet, run the workload and the fault plan, heal,
//! wait for convergence, check, and stop the testnet. Ctrl-C ends the workload early; a second
//! Ctrl-C aborts the run.

use std::{collections::BTreeMap, fs, io::ErrorKind, path::PathBuf, time::Duration};

use atoll_cli::{
    Report,
    exit::{CliError, CliResult, Exit},
    request::cannot_connect,
    terminal::{
        interrupt::Interrupt,
        output::OutputFormat,
        receipt::{self, RequestClass},
    },
};
use atoll_client::{Client, NodeId, Profile};
use atoll_transport::volume;
use atoll_workload::{TortureLoad, TortureReport, TortureSettings, WorkloadError};
use clap::Args;
use itertools::Itertools;
use tokio::sync::{mpsc, oneshot};

use super::check::{self, verdict::CheckReport};
use crate::{
    Launcher, SpecOverrides, StateDir, Testnet, TestnetNode, failed,
    files::FileError,
    torture::{FaultKind, FaultRunner, TorturePlan, UnexpectedExit},
    wan::{DatacenterSizes, RoundTripTimes},
};

mod report;

use report::TortureSummary;

/// Arguments of `testnet torture`.
#[derive(Args)]
#[command(after_help = "\
Examples:
  atoll testnet torture                              one minute with a random seed
  atoll testnet torture --for 10m --seed 7           a reproducible fault plan
  atoll testnet torture --faults kill,pause          only these kinds of faults
  atoll testnet torture --faults none                only the workload
  atoll testnet torture --datacenters eu=3,us=3 --rtt 60ms
  atoll testnet check HISTORY                        check a recorded history again

The command starts a dedicated testnet, and removes it unless the run fails. The workload writes,
reads, increments and deletes values in all bucket kinds, with random consistency levels and
contexts; half of it uses sessions. It also uses transactions, a lock and a log. The fault plan is
determined by the seed, the duration, the number of nodes and the fault kinds. The behavior of the
processes still varies between runs.

With several datacenters, the clients are spread over them, the workload also uses the datacenter
levels, and the plan cuts datacenters off.

A disk is wiped only when the cluster is healthy, so a wipe may delay the steps after it. All other
faults can occur at any time.

Ctrl-C heals all faults and checks the history so far. A second Ctrl-C aborts immediately.

Exit codes: 0 no violations, 1 a node exited unexpectedly, 2 invalid arguments, 5 the cluster did
not recover, 11 a property was violated, 130 interrupted without violations.")]
pub struct TortureArgs {
    /// Duration of the fault injection phase
    #[arg(long = "for", value_name = "TIME", default_value = "1m", value_parser = humantime::parse_duration)]
    length: Duration,

    /// Seed for the fault plan and the workload [default: a random seed]
    #[arg(long, value_name = "NUMBER")]
    seed: Option<u64>,

    /// Faults to inject: kill, pause, stop, wipe, partition, isolate, slow, flaky, disk-full,
    /// disk-slow, clock, cut-datacenter, all or none
    #[arg(long, value_name = "KIND,...", value_delimiter = ',', default_value = "all",
        value_parser = parse_fault_kinds)]
    faults: Vec<FaultKinds>,

    /// Number of nodes
    #[arg(short, long, value_name = "N", default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=64))]
    nodes: u32,

    /// Datacenters and their numbers of nodes, e.g. eu=3,us=3
    #[arg(long, value_name = "NAME=NODES,...", conflicts_with_all = ["nodes", "name"])]
    datacenters: Option<DatacenterSizes>,

    /// Round-trip time between the datacenters, as in `testnet up` [default: no delay]
    #[arg(long, value_name = "TIME", requires = "datacenters")]
    rtt: Option<RoundTripTimes>,

    /// Number of concurrent clients
    #[arg(long, short, value_name = "N", default_value_t = 24, value_parser = clap::value_parser!(u32).range(1..=1000), hide_short_help = true)]
    clients: u32,

    /// Approximate total operations per second
    #[arg(long, value_name = "N", default_value_t = 300, value_parser = clap::value_parser!(u32).range(1..=100_000), hide_short_help = true)]
    rate: u32,

    /// A new file for the history [default: histories/NAME.jsonl under $ATOLL_HOME]
    #[arg(long, value_name = "FILE")]
    history: Option<PathBuf>,

    /// Maximum time to wait for the replicas to converge after the run
    #[arg(long, value_name = "TIME", default_value = "3m", value_parser = humantime::parse_duration, hide_short_help = true)]
    wait: Duration,

    /// Use this existing testnet and keep it afterwards [default: a dedicated testnet]
    #[arg(long, value_name = "NAME", conflicts_with_all = ["nodes", "base_port"])]
    name: Option<String>,

    /// Use only named consistency levels, so that `atoll bucket alter` may change the N and the
    /// datacenters of `default` and the buckets `torture-*` during the run
    #[arg(long, requires = "name", hide_short_help = true)]
    allow_alter: bool,

    /// Lowest UDP port; the first free block at or above it is used [default: 7401]
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..), hide_short_help = true)]
    base_port: Option<u16>,
}

/// One value of `--faults`: a fault kind, `all` or `none`.
type FaultKinds = Vec<FaultKind>;

fn parse_fault_kinds(label: &str) -> Result<FaultKinds, String> {
    Ok(match label {
        "all" => FaultKind::ALL.to_vec(),
        "none" => Vec::new(),
        label => vec![label.parse()?],
    })
}

/// The testnet, history file and seed of a torture run.
struct TortureEnvironment {
    testnet: Testnet,
    launcher: Launcher,
    is_dedicated: bool,
    /// The default testnet before this run.
    previous_current: Option<String>,
    history: PathBuf,
    seed: u64,
}

/// The results of the workload and the fault plan.
struct TortureRun {
    load: TortureReport,
    faults: BTreeMap<FaultKind, u64>,
    unexpected_exits: Vec<UnexpectedExit>,
    length: Duration,
    interrupted: bool,
}

/// Runs the command.
pub async fn run(
    state_dir: &StateDir,
    args: TortureArgs,
    format: OutputFormat,
) -> CliResult<Report> {
    let kinds = args.kinds()?;
    let during_start = Interrupt::install()?;
    let end_load = Interrupt::install()?;
    let mut abort = Interrupt::install()?;
    let environment = TortureEnvironment::prepare(state_dir, &args, during_start).await?;
    environment.check(&kinds)?;
    let second_interrupt = async {
        abort.next().await;
        abort.next().await;
    };
    let check_result = tokio::select! { biased;
        () = second_interrupt => None,
        result = environment.run_and_check(&args, &kinds, end_load, format) => Some(result),
    };
    let is_clean = check_result.as_ref().is_some_and(Result::is_ok);
    environment.end(state_dir, is_clean).await?;
    let Some(check_result) = check_result else {
        let message = format!(
            "aborted by a second Ctrl-C; the partial history is in {}",
            environment.history.display()
        );
        return Err(CliError::new(Exit::Interrupted, message));
    };
    if check_result? { Err(CliError::silent(Exit::Interrupted)) } else { Ok(Report::default()) }
}

impl TortureArgs {
    fn kinds(&self) -> CliResult<Vec<FaultKind>> {
        if self.faults.len() > 1 && self.faults.iter().any(Vec::is_empty) {
            return Err(CliError::refused("`none` cannot be combined with other fault kinds")
                .hint("use --faults none on its own, or remove `none` from the list"));
        }
        if self.faults.contains(&vec![FaultKind::CutDatacenter])
            && self.datacenters.is_none()
            && self.name.is_none()
        {
            return Err(CliError::refused("`cut-datacenter` requires several datacenters")
                .hint("add --datacenters eu=3,us=3"));
        }
        Ok(self.faults.iter().flatten().copied().sorted().dedup().collect())
    }
}

impl TortureEnvironment {
    /// Starts the testnet, waits until all nodes are ready and chooses the history file.
    async fn prepare(
        state_dir: &StateDir,
        args: &TortureArgs,
        interrupt: Interrupt,
    ) -> CliResult<Self> {
        // A 32-bit seed is short enough to retype.
        let seed = args.seed.unwrap_or_else(|| u64::from(rand::random::<u32>()));
        let name = match &args.name {
            Some(name) => state_dir.pick(Some(name))?,
            None => unused_name(state_dir, seed)?,
        };
        let history = match &args.history {
            Some(file) => file.clone(),
            None => default_history(state_dir, &name)?,
        };
        if history.exists() {
            let message = format!("history file {} already exists", history.display());
            return Err(CliError::refused(message).hint(
                "choose another file name; an existing history is evidence and is never \
                 overwritten",
            ));
        }
        let launcher = Launcher { ready_timeout: READY_TIMEOUT, ..Launcher::current()? };
        let previous_current = state_dir.current()?;
        let is_dedicated = args.name.is_none();
        let overrides = SpecOverrides {
            name: Some(name),
            nodes: (is_dedicated && args.datacenters.is_none()).then_some(args.nodes),
            datacenters: args.datacenters.clone(),
            rtt: args.rtt.clone(),
            partitions: is_dedicated.then_some(PARTITIONS),
            base_port: args.base_port,
            allow_faults: is_dedicated,
            ..SpecOverrides::default()
        };
        let up = crate::up(state_dir, &launcher, &overrides, interrupt.wait()).await;
        let testnet = match up {
            Ok(up) => up.testnet,
            Err(error) => {
                // The new testnet has not been used, so remove it.
                if is_dedicated
                    && let Ok(testnet) = Testnet::open(state_dir, overrides.name.as_deref())
                {
                    crate::down(state_dir, &launcher, &testnet, true).await?;
                }
                return Err(error);
            }
        };
        Ok(TortureEnvironment { testnet, launcher, is_dedicated, previous_current, history, seed })
    }

    /// Checks that the testnet allows the requested faults. A dedicated testnet always does.
    fn check(&self, kinds: &[FaultKind]) -> CliResult {
        if !self.testnet.spec.allow_faults
            && let Some(kind) = kinds.iter().find(|kind| !kind.is_process_fault())
        {
            let name = self.testnet.name();
            let kind = kind.as_str();
            let message =
                format!("testnet {name} does not allow fault injection, which `{kind}` requires");
            return Err(CliError::refused(message).hint(
                "use --faults kill,pause,stop,wipe, or a testnet started with `testnet up \
                 --allow-faults`",
            ));
        }
        Ok(())
    }

    /// Runs the workload and the faults, then checks the history. Returns `Ok(true)` if the run was
    /// interrupted and had no violations.
    async fn run_and_check(
        &self,
        args: &TortureArgs,
        kinds: &[FaultKind],
        interrupt: Interrupt,
        format: OutputFormat,
    ) -> CliResult<bool> {
        let before = self.losses();
        let profile = Profile::load(&self.testnet.profile()).map_err(failed)?;
        let run_result = self.torture(args, kinds, &profile, interrupt).await?;
        // The final state is collected from all nodes, without the delay of the WAN.
        let profile = Profile { simulated_wan: None, ..profile };
        let client = Client::connect(&profile).await.map_err(|error| {
            CliError::new(
                Exit::Degraded,
                format!("cannot connect to the cluster after the run: {error}"),
            )
        })?;
        let mut checker = check::load_history(&self.history)?;
        let final_state = check::collect_final_state(&mut checker, &client, args.wait).await;
        client.close().await;
        let final_state = final_state?;
        check::append(&self.history, &final_state.events)
            .map_err(FileError::context("write", &self.history))?;
        let verdict = checker.verdict();
        let window = check::first_violation_context(&verdict, &self.history, &[])?;
        let report = TortureSummary {
            environment: self,
            run_result: &run_result,
            final_state: &final_state,
            check: CheckReport {
                history: &self.history,
                final_state: Some(&final_state),
                verdict: &verdict,
                window: window.as_ref(),
            },
            unexpected_losses: &self.unexpected_losses(kinds, &before),
        };
        report.print(format);
        report.exit().map(CliError::silent).map_or(Ok(run_result.interrupted), Err)
    }

    /// Runs the workload and the fault plan concurrently, then heals all faults.
    async fn torture(
        &self,
        args: &TortureArgs,
        kinds: &[FaultKind],
        profile: &Profile,
        interrupt: Interrupt,
    ) -> CliResult<TortureRun> {
        let load = TortureSettings {
            history: self.history.clone(),
            clients: args.clients,
            rate: args.rate,
            seed: self.seed,
            durable_min: if kinds.iter().any(|kind| kind.destroys_data()) {
                self.testnet.spec.replicas.min(2)
            } else {
                1
            },
            has_alterations: args.allow_alter,
            has_clock_faults: kinds.contains(&FaultKind::Clock),
        };
        let load = TortureLoad::prepare(&load, profile).await.map_err(to_cli_error)?;
        let nodes = self.testnet.nodes();
        let nodes_in = |name| {
            nodes.iter().filter(|node| node.datacenter == name).map(|node| node.id).collect()
        };
        let ids = self.testnet.datacenters().into_iter().map(nodes_in).collect_vec();
        let plan = TorturePlan::for_datacenters(self.seed, args.length, &ids, kinds);
        let length = humantime::format_duration(args.length);
        eprintln!(
            "\ntorture of {} for {length}, seed {}: {} steps are planned",
            self.testnet.name(),
            self.seed,
            plan.steps.len()
        );
        let (notes, note_receiver) = mpsc::unbounded_channel();
        let (stop, stopped) = oneshot::channel();
        let load = async {
            let until = async { drop(stopped.await) };
            load.run(note_receiver, Box::pin(until)).await.map_err(to_cli_error)
        };
        let mut runner = FaultRunner::new(&self.testnet, &self.launcher, notes);
        // Executes the plan until it completes or is interrupted, then heals all faults and stops
        // the workload.
        let faults = async {
            let started = tokio::time::Instant::now();
            let interrupted = tokio::select! {
                biased;
                () = interrupt.wait() => true,
                done = runner.run_plan(&plan, args.length) => { done?; false }
            };
            let length = started.elapsed();
            let healed = runner.undo().await;
            let _ = stop.send(()); // a failed workload reports its own error
            healed.map(|()| (length, interrupted))
        };
        let (load, (length, interrupted)) = tokio::try_join!(load, faults)?;
        let FaultRunner { injected: faults, unexpected_exits, .. } = runner;
        Ok(TortureRun { load, faults, unexpected_exits, length, interrupted })
    }

    /// Returns the nodes that reported data loss although no fault deleted data. Killing a process
    /// must not lose data.
    fn unexpected_losses(
        &self,
        kinds: &[FaultKind],
        before: &BTreeMap<NodeId, usize>,
    ) -> Vec<NodeId> {
        if kinds.iter().any(|kind| kind.destroys_data()) {
            return Vec::new();
        }
        let after = self.losses();
        after.keys().copied().filter(|node| before.get(node) != after.get(node)).collect()
    }

    /// Counts the data loss messages in each node's log.
    fn losses(&self) -> BTreeMap<NodeId, usize> {
        let count = |node: &TestnetNode| {
            let log = fs::read(node.log()).unwrap_or_default();
            (node.id, String::from_utf8_lossy(&log).matches(atoll_node::DATA_LOSS_MESSAGE).count())
        };
        self.testnet.nodes().iter().map(count).collect()
    }

    /// Stops a dedicated testnet, and deletes it if `remove` is set.
    async fn end(&self, state_dir: &StateDir, remove: bool) -> CliResult {
        if !self.is_dedicated {
            return Ok(());
        }
        crate::down(state_dir, &self.launcher.silent(), &self.testnet, remove).await?;
        if let Some(current) = &self.previous_current {
            state_dir.set_current(current)?;
        }
        if !remove {
            let name = self.testnet.name();
            let dir = self.testnet.dir().display();
            eprintln!("\nthe nodes are stopped; their data and logs are kept in {dir}");
            eprintln!("remove them: atoll testnet down {name} --remove");
        }
        Ok(())
    }
}

fn to_cli_error(error: WorkloadError) -> CliError {
    let message = error.to_string();
    match error {
        WorkloadError::Connect(error) => cannot_connect(&error, None),
        WorkloadError::Bucket { error, .. } => {
            CliError::new(receipt::failure(RequestClass::Write, &error).exit, message)
        }
        WorkloadError::History { error, .. } if error.kind() == ErrorKind::StorageFull => {
            let hint =
                "use a disk with more free space; the history takes about 300 bytes per operation";
            failed(message).hint(hint)
        }
        WorkloadError::History { .. } => CliError::refused(message),
    }
}

/// Returns a testnet name that does not collide with the testnet or history of an earlier run.
fn unused_name(state_dir: &StateDir, seed: u64) -> CliResult<String> {
    let mut name = format!("torture-{seed}");
    let mut number = 1;
    while state_dir.entry(&name)?.exists() || history_path(state_dir, &name).exists() {
        number += 1;
        name = format!("torture-{seed}-{number}");
    }
    Ok(name)
}

fn history_path(state_dir: &StateDir, name: &str) -> PathBuf {
    state_dir.path().join("histories").join(format!("{name}.jsonl"))
}

fn default_history(state_dir: &StateDir, name: &str) -> CliResult<PathBuf> {
    let file = history_path(state_dir, name);
    let dir = file.parent().expect("the history path has a parent directory");
    volume::create_dir(dir, volume::DEFAULT_MODE).map_err(FileError::context("create", dir))?;
    Ok(file)
}

/// The timeout for a node to become ready. It is long because a node may have much data to recover
/// while all other nodes are also starting.
const READY_TIMEOUT: Duration = Duration::from_secs(60);

/// The number of partitions. It is small so that anti-entropy covers the entire ring frequently.
const PARTITIONS: u32 = 128;
