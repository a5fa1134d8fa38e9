//! `atoll testnet`: manages clusters on the local machine.
//!
//! This module defines and dispatches the subcommands; the rest of the crate does the work.
//! `selection` resolves node selectors, `damage` corrupts data files, `env` prints shell variables
//! and `show` lists the testnets.

use atoll_cli::{
    Context, Report,
    exit::{CliError, CliResult},
    terminal::interrupt::Interrupt,
};
use atolld::FaultArgs;
use clap::{Args, Subcommand};
use futures_util::{FutureExt as _, future::LocalBoxFuture};

use crate::{
    Launcher, Outage, SpecOverrides, StateDir, Testnet, TestnetLock, executables::Executables,
    start, stop,
};

mod check;
mod damage;
mod env;
mod fault;
mod grow;
mod logs;
mod private;
pub mod restore;
mod selection;
mod show;
mod status;
mod torture;
mod up;

pub use fault::{FaultSpec, Injection, describe_faults};
use selection::NodeSelectionArgs;

/// Manage local test clusters.
#[derive(Subcommand)]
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
    Up(SpecOverrides),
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
    /// Crash nodes or gateways with SIGKILL
    Kill(NodeSelectionArgs),
    /// Stop nodes or gateways with SIGTERM and wait for them to exit
    Stop(NodeSelectionArgs),
    /// Start nodes or gateways with their data and wait until they are ready
    Start(StartArgs),
    /// Stop nodes or gateways and start them again
    Restart(StartArgs),
    /// Freeze nodes or gateways with SIGSTOP; their sockets stay open but they do not respond
    Pause(NodeSelectionArgs),
    /// Resume paused nodes or gateways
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

/// Arguments of `testnet down`.
#[derive(Args)]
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
    #[arg(long)]
    name: Option<String>,
}

/// The processes to start, and how to start them.
#[derive(Args)]
pub struct StartArgs {
    #[command(flatten)]
    nodes: NodeSelectionArgs,

    #[command(flatten)]
    launch: LaunchArgs,
}

/// The executables and faults with which processes are started.
#[derive(Args)]
struct LaunchArgs {
    /// Run the atolld or atoll in this directory, also in later starts [default: the directory
    /// that was last given for the node or gateway, else this build]
    #[arg(long, value_name = "DIR")]
    executables: Option<Executables>,

    #[command(flatten)]
    faults: FaultArgs,
}

impl LaunchArgs {
    fn launcher(self) -> CliResult<Launcher> {
        self.faults.faults()?; // validate once here instead of in each node
        let node_arguments = self.faults.to_arguments();
        Ok(Launcher { executables: self.executables, node_arguments, ..Launcher::current()? })
    }
}

/// Runs the command. It is not `async`, so that the commands are compiled in this crate and not in
/// the caller's, which is optimized.
pub fn run(command: TestnetCommand, cx: &Context) -> LocalBoxFuture<'_, CliResult<Report>> {
    dispatch(command, cx).boxed_local()
}

async fn dispatch(command: TestnetCommand, cx: &Context) -> CliResult<Report> {
    let format = cx.format;
    if let TestnetCommand::Up(args @ SpecOverrides { private: true, .. }) = command {
        return private::run(args, format).boxed_local().await;
    }
    let state_dir = &StateDir::find()?;
    let running = match command {
        TestnetCommand::Up(args) => up::run(state_dir, args, format).boxed_local(),
        TestnetCommand::Down(args) => down(state_dir, args).boxed_local(),
        TestnetCommand::Add(args) => grow::add(state_dir, args, cx).boxed_local(),
        TestnetCommand::Decommission(args) => grow::decommission(state_dir, args, cx).boxed_local(),
        TestnetCommand::Status(args) => status::run(args, state_dir, format).boxed_local(),
        TestnetCommand::Logs(args) => logs::run(state_dir, args, format).boxed_local(),
        TestnetCommand::Kill(args) => outage(Outage::Kill, state_dir, args).boxed_local(),
        TestnetCommand::Stop(args) => outage(Outage::Stop, state_dir, args).boxed_local(),
        TestnetCommand::Pause(args) => outage(Outage::Pause, state_dir, args).boxed_local(),
        TestnetCommand::Start(args) => start(state_dir, args, false).boxed_local(),
        TestnetCommand::Restart(args) => start(state_dir, args, true).boxed_local(),
        TestnetCommand::Resume(args) => {
            let selection = args.resolve(state_dir).boxed_local().await?;
            stop::resume(selection.processes(), &Launcher::current()?)?;
            return Ok(selection.report("resume"));
        }
        TestnetCommand::Env(args) => return env::run(state_dir, &args),
        TestnetCommand::Fault(command) => fault::run(state_dir, command, format).boxed_local(),
        TestnetCommand::Heal(args) => fault::heal(state_dir, args).boxed_local(),
        TestnetCommand::Check(args) => check::run(args, cx).boxed_local(),
        TestnetCommand::Torture(args) => torture::run(state_dir, args, format).boxed_local(),
    };
    running.await
}

async fn down(state_dir: &StateDir, args: DownArgs) -> CliResult<Report> {
    let names = if args.all {
        state_dir.names()?
    } else if args.names.is_empty() {
        vec![state_dir.pick(None)?]
    } else {
        args.names
    };
    let launcher = Launcher::current()?;
    for name in names {
        if args.remove && state_dir.missing(&name).is_some() {
            state_dir.forget(&name)?;
            eprintln!("testnet {name} was unregistered; its directory no longer exists");
            continue;
        }
        let testnet = Testnet::open(state_dir, Some(&name))?;
        eprintln!("testnet {name}");
        crate::down(state_dir, &launcher, &testnet, args.remove).await?;
        if testnet.exists() {
            eprintln!("  its data is kept in {}", testnet.dir().display());
        }
    }
    Ok(Report::default())
}

async fn start(state_dir: &StateDir, args: StartArgs, stop_first: bool) -> CliResult<Report> {
    let launcher = args.launch.launcher()?;
    let interrupt = Interrupt::install()?;
    let selection = args.nodes.resolve(state_dir).await?;
    let has_faults = !launcher.node_arguments.is_empty();
    if has_faults && !selection.gateways.is_empty() {
        return Err(CliError::refused("fault options apply only to nodes, not to gateways"));
    }
    let _lock = lock(&selection.testnet).await?;
    if stop_first {
        Outage::Stop.begin_on(selection.processes(), &launcher).await?;
    } else if has_faults || launcher.executables.is_some() {
        // These options apply only at startup, so a running process would silently ignore them.
        for process in selection.processes() {
            if process.exists()? {
                let options = if has_faults { "fault options" } else { "--executables" };
                let message =
                    format!("cannot apply {options}: {} is already running", process.name);
                return Err(CliError::refused(message).hint("use `restart` instead of `start`"));
            }
        }
    }
    if !selection.nodes.is_empty() {
        start::start(&selection.testnet, &launcher, selection.nodes.clone(), interrupt.wait())
            .await?;
    }
    for gateway in &selection.gateways {
        gateway.start(&launcher).await?;
    }
    Ok(selection.report(if stop_first { "restart" } else { "start" }))
}

/// Runs `kill`, `stop` or `pause`.
async fn outage(
    outage: Outage,
    state_dir: &StateDir,
    args: NodeSelectionArgs,
) -> CliResult<Report> {
    let selection = args.resolve(state_dir).await?;
    let _lock = match outage {
        Outage::Stop | Outage::Wipe => Some(lock(&selection.testnet).await?),
        Outage::Kill | Outage::Pause => None, // allowed while another command waits for a start
    };
    outage.begin_on(selection.processes(), &Launcher::current()?).await?;
    Ok(selection.report(outage.as_str()))
}

impl TestnetNameArg {
    fn open(&self, state_dir: &StateDir) -> CliResult<Testnet> {
        Testnet::open(state_dir, self.name.as_deref())
    }
}

/// Acquires the lock that serializes starting and stopping the nodes of a testnet.
pub async fn lock(testnet: &Testnet) -> CliResult<TestnetLock> {
    testnet.lock(Launcher::current()?.lock_timeout()).await
}
