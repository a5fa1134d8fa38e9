//! `atoll testnet`: manages clusters on the local machine.
//!
//! This module defines and dispatches the subcommands; the rest of the crate does the work.
//! `selection` resolves node selectors, `damage` corrupts data files, `env` prints shell variables,
//! `show` prints tables and `messages` formats progress events.

use std::path::PathBuf;

use atoll_cli::{
    exit::{CliError, CliResult, Exit},
    output::OutputFormat,
};
use atolld::FaultArgs;
use clap::{Args, Subcommand};
use futures_util::{FutureExt as _, future::LocalBoxFuture};

use crate::{Launcher, Outage, StateDir, Testnet, TestnetLock, start, stop};

mod check;
mod damage;
mod env;
mod fault;
mod grow;
mod logs;
mod messages;
pub mod restore;
mod selection;
mod show;
mod status;
mod torture;
mod up;

pub use fault::{FaultSpec, Injection};
use messages::print_event;
use selection::NodeSelectionArgs;
use up::Interrupt;

/// Manage local test clusters.
#[derive(Debug, Subcommand)]
#[command(after_help = "\
Examples:
  atoll testnet up --allow-faults            five nodes, replication factor 3, with fault injection
  atoll testnet kill n2                      crash a node with SIGKILL
  atoll testnet start n2                     start it again with its data
  atoll testnet restart n2 --allow-faults --fail-sync 7
                                             make an fsync fail; the node exits with code 10
  atoll testnet fault add wipe n2            delete its data; it is repaired after the next start
  atoll testnet fault add partition n1,n2 n3,n4,n5
                                             undo it with `testnet heal`
  atoll testnet pause n3 n4                  freeze nodes; their sockets stay open
  atoll testnet kill minority                other selectors: eu, zone:z1, owners-of:cart:7
  atoll testnet restart --random 2 --seed 7  two random nodes, reproducibly
  atoll testnet add                          add a node while the cluster is running
  atoll testnet decommission n2              move a node's data to the others and stop it
  atoll testnet logs -f --merged             follow all logs in timestamp order
  eval \"$(atoll testnet env)\"                export paths and addresses for scripts
  atoll testnet status --all                 list all testnets
  atoll testnet status --watch               show node and link status every second
  atoll testnet check run.jsonl              check a history from `bench run --history`
  atoll testnet torture --for 10m            random faults under load, then check the history
  atoll testnet down                         stop all nodes and keep their data
  atoll testnet up --name two --zones 3      a second testnet with three zones
  atoll testnet up --name scratch --ephemeral
                                             run in the foreground; Ctrl-C stops and removes it

Testnets are stored in $ATOLL_HOME [default: $XDG_STATE_HOME/atoll, else ~/.local/state/atoll].")]
pub enum TestnetCommand {
    /// Create a testnet, or start an existing one with its data
    Up(UpArgs),
    /// Stop all nodes of a testnet and keep its data
    Down(DownArgs),
    /// Add a node to a running testnet and wait for rebalancing
    Add(grow::AddArgs),
    /// Move a node's data to the other nodes, then stop it
    Decommission(grow::DecommissionArgs),
    /// Show the state and connectivity of each node; exits with 5 if degraded
    Status(status::TestnetStatusArgs),
    /// Print the logs of nodes
    Logs(logs::LogsArgs),
    /// Crash nodes with SIGKILL
    Kill(NodeSelectionArgs),
    /// Stop nodes with SIGTERM and wait for them to exit
    Stop(NodeSelectionArgs),
    /// Start nodes with their data and wait until they are ready
    Start(StartArgs),
    /// Stop nodes and start them again
    Restart(StartArgs),
    /// Freeze nodes with SIGSTOP; their sockets stay open but they do not respond
    Pause(NodeSelectionArgs),
    /// Resume paused nodes
    Resume(NodeSelectionArgs),
    /// Print paths and addresses as shell variables: eval "$(atoll testnet env)"
    Env(env::EnvArgs),
    /// Inject and list faults of the network, disks, clocks, processes and certificates
    #[command(subcommand)]
    Fault(fault::FaultCommand),
    /// Remove all network faults; with --all, also disk, clock and certificate faults
    Heal(fault::HealArgs),
    /// Check a recorded history for lost writes and consistency violations
    Check(check::CheckArgs),
    /// Inject random faults under load, then check the history
    Torture(torture::TortureArgs),
}

/// Arguments of `testnet up`. A later `up` may repeat the creation settings but not change them.
#[derive(Args, Debug)]
#[command(after_help = "\
A new testnet uses the first free block of UDP ports at or above the base port: n3 listens on 7403,
or on 7413 in a second testnet. The HTTP gateway listens on the TCP port before n1's. The settings
and ports are saved and cannot be changed. To change the membership,
use `testnet add`, `testnet decommission` or `cluster leave`.

Example with two sites:
  atoll testnet up --datacenters eu=3,us=3 --rtt 60ms      n1 to n3 in eu, n4 to n6 in us
  ATOLL_DATACENTER=us atoll get greeting                   a client in us
  atoll testnet fault add isolate eu                       cut the WAN

Clients and the HTTP gateway are in the first datacenter by default. Their traffic to the other
datacenters is delayed and cut like that of the nodes.")]
pub struct UpArgs {
    /// Number of nodes, 1 to 64 [default: 5]
    #[arg(short = 'n', long, value_name = "N")]
    nodes: Option<u32>,

    /// Datacenters and their numbers of nodes, e.g. eu=3,us=3; implies --allow-faults
    #[arg(long, value_name = "NAME=NODES,...")]
    datacenters: Option<crate::DatacenterSizes>,

    /// Round-trip time between datacenters, for nodes and clients: 60ms, or per pair, as in
    /// 60ms,eu:ap=150ms [default: no delay]
    #[arg(long, value_name = "TIME")]
    rtt: Option<crate::RoundTripTimes>,

    /// Number of zones per datacenter; the replicas of a key are spread across them [default: 1]
    #[arg(long, value_name = "N")]
    zones: Option<u32>,

    /// Replication factor per datacenter; a smaller datacenter has a replica on each node [default:
    /// 3]
    #[arg(long, value_name = "N")]
    replicas: Option<u8>,

    /// Partitions of the ring, a power of two [default: 1024]
    #[arg(long, value_name = "Q")]
    partitions: Option<u32>,

    /// Name of the testnet [default: $ATOLL_TESTNET, else dev]
    #[arg(long, value_name = "NAME")]
    name: Option<String>,

    /// Directory of the testnet [default: under $ATOLL_HOME]
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,

    /// Lowest UDP port; the first free block at or above it is used [default: 7401]
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    base_port: Option<u16>,

    /// Stay in the foreground; on Ctrl-C, stop all nodes and remove the testnet
    #[arg(long)]
    ephemeral: bool,

    /// Enable fault injection; also applies to later starts, restarts and added nodes
    #[arg(long)]
    allow_faults: bool,

    /// If a replica is unreachable after a node's start: `serve` trusts the node's disk, `wait`
    /// keeps it out of strong and strict quorums. Applies from each node's next start [default:
    /// serve]
    #[arg(long, value_name = "serve|wait")]
    unverified_start: Option<atoll_node::UnverifiedStart>,
}

/// Arguments of `testnet down`.
#[derive(Args, Debug)]
pub struct DownArgs {
    /// Testnets to stop [default: the most recently started]
    #[arg(value_name = "NAME")]
    names: Vec<String>,

    /// Stop all testnets
    #[arg(long, conflicts_with = "names")]
    all: bool,

    /// Also delete the testnet and all its data
    #[arg(long)]
    remove: bool,
}

/// The `--name` option that selects a testnet.
#[derive(Args, Debug)]
pub struct TestnetNameArg {
    /// Name of the testnet [default: $ATOLL_TESTNET, else the most recently started]
    #[arg(long, value_name = "NAME")]
    name: Option<String>,
}

/// The nodes to start and the faults to start them with.
#[derive(Args, Debug)]
pub struct StartArgs {
    #[command(flatten)]
    nodes: NodeSelectionArgs,

    #[command(flatten)]
    faults: FaultArgs,
}

/// Runs the command. It is not `async`, so that the commands are compiled in this crate and not in
/// the caller's, which is optimized.
pub fn run(
    command: TestnetCommand,
    cluster: Option<&str>,
    format: OutputFormat,
) -> LocalBoxFuture<'_, CliResult<()>> {
    dispatch(command, cluster, format).boxed_local()
}

async fn dispatch(
    command: TestnetCommand,
    cluster: Option<&str>,
    format: OutputFormat,
) -> CliResult<()> {
    let state_dir = StateDir::find()?;
    match command {
        TestnetCommand::Up(args) => up::run(&state_dir, args, format).boxed_local().await,
        TestnetCommand::Down(args) => down(&state_dir, args).boxed_local().await,
        TestnetCommand::Add(args) => grow::add(&state_dir, args, format).boxed_local().await,
        TestnetCommand::Decommission(args) => {
            grow::decommission(&state_dir, args, format).boxed_local().await
        }
        TestnetCommand::Status(args) => status::run(args, &state_dir, format).boxed_local().await,
        TestnetCommand::Logs(args) => logs::run(&state_dir, args, format).boxed_local().await,
        TestnetCommand::Kill(args) => {
            begin_outage(Outage::Kill, &state_dir, args, format).boxed_local().await
        }
        TestnetCommand::Stop(args) => {
            begin_outage(Outage::Stop, &state_dir, args, format).boxed_local().await
        }
        TestnetCommand::Pause(args) => {
            begin_outage(Outage::Pause, &state_dir, args, format).boxed_local().await
        }
        TestnetCommand::Start(args) => start(&state_dir, args, false, format).boxed_local().await,
        TestnetCommand::Restart(args) => start(&state_dir, args, true, format).boxed_local().await,
        TestnetCommand::Resume(args) => {
            let selection = args.resolve(&state_dir).await?;
            stop::resume(&selection.nodes, &mut print_event)?;
            selection.print_result("resume", format);
            Ok(())
        }
        TestnetCommand::Env(args) => env::run(&state_dir, &args, format),
        TestnetCommand::Fault(command) => {
            fault::run(&state_dir, command, format).boxed_local().await
        }
        TestnetCommand::Heal(args) => fault::heal(&state_dir, &args, format).boxed_local().await,
        TestnetCommand::Check(args) => check::run(args, cluster, format).boxed_local().await,
        TestnetCommand::Torture(args) => torture::run(&state_dir, args, format).boxed_local().await,
    }
}

async fn down(state_dir: &StateDir, args: DownArgs) -> CliResult<()> {
    let names = match (args.all, args.names.is_empty()) {
        (true, _) => state_dir.names()?,
        (false, true) => vec![state_dir.pick(None)?],
        (false, false) => args.names,
    };
    let launcher = launcher()?;
    for name in names {
        if args.remove && state_dir.missing(&name).is_some() {
            state_dir.forget(&name)?;
            eprintln!("testnet {name} was unregistered; its directory no longer exists");
            continue;
        }
        let testnet = Testnet::open(state_dir, Some(&name))?;
        eprintln!("testnet {name}");
        crate::down(state_dir, &launcher, &testnet, args.remove, &mut print_event).await?;
        if testnet.exists() {
            eprintln!("  its data is kept in {}", testnet.dir().display());
        }
    }
    Ok(())
}

async fn start(
    state_dir: &StateDir,
    args: StartArgs,
    stop_first: bool,
    format: OutputFormat,
) -> CliResult<()> {
    args.faults.faults()?; // validate once here instead of in each node
    let interrupt = Interrupt::install()?;
    let selection = args.nodes.resolve(state_dir).await?;
    let (testnet, nodes) = (&selection.testnet, selection.nodes.clone());
    let launcher = Launcher { node_arguments: args.faults.to_arguments(), ..launcher()? };
    let _lock = testnet.lock(launcher.lock_timeout()).await?;
    if stop_first {
        stop::stop(nodes.clone(), launcher.stop_timeout, &mut print_event).await?;
    } else if !launcher.node_arguments.is_empty() {
        // Fault options apply only at startup, so a running node would silently ignore them.
        for node in &nodes {
            if node.has_process()? {
                let message = format!("cannot apply fault options: {} is already running", node.id);
                return Err(CliError::refused(message).hint("use `restart` instead of `start`"));
            }
        }
    }
    start::start(testnet, &launcher, nodes, interrupt.wait(), &mut print_event).await?;
    selection.print_result(if stop_first { "restart" } else { "start" }, format);
    Ok(())
}

/// Runs `kill`, `stop` or `pause`.
async fn begin_outage(
    outage: Outage,
    state_dir: &StateDir,
    args: NodeSelectionArgs,
    format: OutputFormat,
) -> CliResult<()> {
    let selection = args.resolve(state_dir).await?;
    let _lock = match outage {
        Outage::Stop | Outage::Wipe => Some(lock(&selection.testnet).await?),
        Outage::Kill | Outage::Pause => None, // allowed while another command waits for a start
    };
    outage.begin(&selection.nodes, &launcher()?, &mut print_event).await?;
    selection.print_result(outage.as_str(), format);
    Ok(())
}

impl TestnetNameArg {
    fn open(&self, state_dir: &StateDir) -> CliResult<Testnet> {
        Ok(Testnet::open(state_dir, self.name.as_deref())?)
    }
}

/// Acquires the lock that serializes starting and stopping the nodes of a testnet.
pub async fn lock(testnet: &Testnet) -> CliResult<TestnetLock> {
    Ok(testnet.lock(launcher()?.lock_timeout()).await?)
}

/// Returns the launcher that starts nodes with the installed `atoll` executable.
pub fn launcher() -> CliResult<Launcher> {
    Launcher::current().map_err(|error| CliError::new(Exit::Other, error.to_string()))
}
