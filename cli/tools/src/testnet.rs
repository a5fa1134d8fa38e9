//! `atoll testnet`: clusters on this machine.
//!
//! This file is what can be typed and where it leads. [`up`] is the longest story and has its own file, [`which`] says whom
//! a command means, [`damage`] is what is done to disks, [`mod@env`] prints shell variables, [`story`] tells what all this does, [`show`] holds the tables, [`messages`] turns events into lines and errors into words. What is done is done by `atoll_testnet`.

use std::path::PathBuf;

use atoll_testnet::{Home, Launcher, Lock, Outage, Testnet, start, stop};
use atolld::FaultArgs;
use clap::{Args, Subcommand};
use futures_util::FutureExt as _;

use crate::{
    exit::{Exit, Failed, Result},
    output::Format,
};

mod damage;
mod env;
mod fault;
mod grow;
mod judge;
mod logs;
pub mod meanwhile;
mod messages;
pub mod restore;
mod show;
mod status;
mod story;
mod torture;
mod up;
mod watch;
mod which;

use messages::line;
pub use up::Interrupt;
use which::Nodes;

/// Clusters on this machine.
#[derive(Debug, Subcommand)]
#[command(after_help = "\
Examples:
  atoll testnet up                           five nodes, three copies of each key
  atoll testnet up --name two --zones 3      a second one beside it
  atoll testnet up --name scratch --ephemeral
                                             in the foreground; Ctrl-C ends and removes it
  atoll testnet kill n2                      as a power cut would
  atoll testnet start n2                     and back again, with its data
  atoll testnet restart n2 --allow-faults --fail-sync 7
                                             its disk will fail, and it will stop with exit code 10
  atoll testnet fault add wipe n2            delete its data; after a start, the others repair it
  atoll testnet fault add partition n1,n2 n3,n4,n5
                                             two sides; needs up --allow-faults; healed by: testnet heal
  atoll testnet pause n3 n4                  they keep their sockets and say nothing
  atoll testnet kill minority                as many as can be missing; also zone:z1, owners-of:cart:7
  atoll testnet restart --random 2 --seed 7  two, and the same two with the same seed
  atoll testnet add                          one node more, while it serves
  atoll testnet decommission n2              one node less; it gives away what it owns first
  atoll testnet logs -f --merged             all nodes on one time line
  eval \"$(atoll testnet env)\"                where everything is, for scripts
  atoll testnet status --watch               how they are and hear each other, every second
  atoll testnet watch                        the ring, the links and the load, with keys to break and heal
  atoll testnet judge run.jsonl              was anything lost of what `bench run --history` wrote?
  atoll testnet tour                         what it does when nodes die, told and shown
  atoll testnet torture --for 10m            everything at once, on a testnet of its own: is anything ever lost?
  atoll testnet down                         ends all nodes; data is kept

They live under $ATOLL_HOME, default $XDG_STATE_HOME/atoll, else ~/.local/state/atoll.")]
pub enum TestnetCommand {
    /// Start a testnet: a new one, or one that exists with its data
    Up(UpArgs),
    /// End all nodes of a testnet; its data is kept
    Down(DownArgs),
    /// Add a node while the testnet serves, and wait until it has its share
    Add(grow::AddArgs),
    /// Let a node give away all it owns, then end it
    Decommission(grow::DecommissionArgs),
    /// All testnets
    Ls,
    /// How the nodes are and hear each other, in a line each; exits 5 if something is wrong
    Status(status::StatusArgs),
    /// The same and more, full-screen and as it changes: the ring, the links, the load; with keys to break and heal
    Watch(watch::WatchArgs),
    /// What the nodes have said
    Logs(logs::LogsArgs),
    /// End nodes with SIGKILL, as a power cut would
    Kill(Nodes),
    /// End nodes with SIGTERM and wait for it
    Stop(Nodes),
    /// Start nodes with their data and wait until they are ready
    Start(StartArgs),
    /// Stop, then start
    Restart(StartArgs),
    /// Freeze nodes with SIGSTOP: they keep their sockets and say nothing
    Pause(Nodes),
    /// Let paused nodes go on
    Resume(Nodes),
    /// Shell variables that say where everything is: eval "$(atoll testnet env)"
    Env(env::EnvArgs),
    #[command(subcommand)]
    Fault(fault::FaultCommand),
    /// Remove all network faults; with --all, also disk, clock and certificate faults
    Heal(fault::HealArgs),
    /// Judge the history of a load: was anything lost?
    Judge(judge::JudgeArgs),
    /// Run a failure scenario on real nodes, or list the scenarios
    Story(story::StoryArgs),
    /// Four stories for a newcomer, in under three minutes
    Tour(story::tour::TourArgs),
    /// Break a testnet at random while a load runs, and judge what came of it
    Torture(torture::TortureArgs),
}

/// What can be asked for once. A later `up` may repeat it and not contradict it.
#[derive(Args, Debug)]
#[command(after_help = "\
The first free block of UDP ports at or above the base port is taken: n3 is at 7403, in the second
testnet at 7413. All of this is written down and never changes; `testnet add` and `decommission` change
who is a node of it, and so does `cluster leave`.")]
pub struct UpArgs {
    /// How many nodes, 1 to 64 [default: 5]
    #[arg(short = 'n', long, value_name = "N")]
    nodes: Option<u32>,

    /// How many zones; the copies of a key are spread over them [default: 1]
    #[arg(long, value_name = "N")]
    zones: Option<u32>,

    /// Copies of each key [default: 3]
    #[arg(long, value_name = "N")]
    replicas: Option<u8>,

    /// Partitions of the ring, a power of two [default: 1024]
    #[arg(long, value_name = "Q")]
    partitions: Option<u32>,

    /// Name of the testnet [default: $ATOLL_TESTNET, else dev]
    #[arg(long, value_name = "NAME")]
    name: Option<String>,

    /// Where it lives [default: under $ATOLL_HOME]
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,

    /// Where the first free block of UDP ports is searched from [default: 7401]
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    base_port: Option<u16>,

    /// Stay in the foreground; on Ctrl-C end all nodes and remove the testnet
    #[arg(long)]
    ephemeral: bool,

    /// Let the nodes be broken on purpose; kept by each later start, restart and add
    #[arg(long)]
    allow_faults: bool,

    /// If a replica is unreachable after a node's start: `serve` trusts the node's disk, `wait` keeps
    /// it out of strong and strict quorums. Applies from each node's next start [default: serve]
    #[arg(long, value_name = "serve|wait")]
    unverified_start: Option<atoll_node::UnverifiedStart>,
}

/// Which testnets to end.
#[derive(Args, Debug)]
pub struct DownArgs {
    /// Names [default: the testnet started last]
    #[arg(value_name = "NAME")]
    names: Vec<String>,

    /// Every testnet
    #[arg(long, conflicts_with = "names")]
    all: bool,

    /// Remove it too, with all its data
    #[arg(long)]
    remove: bool,
}

/// Which testnet.
#[derive(Args, Debug)]
pub struct Named {
    /// Name of the testnet [default: $ATOLL_TESTNET, else the one started last]
    #[arg(long, value_name = "NAME")]
    name: Option<String>,
}

/// Nodes to start, and what they shall bear.
#[derive(Args, Debug)]
pub struct StartArgs {
    #[command(flatten)]
    nodes: Nodes,

    #[command(flatten)]
    faults: FaultArgs,
}

/// Runs the command.
pub async fn run(command: TestnetCommand, cluster: Option<&str>, format: Format) -> Result<()> {
    let home = Home::find()?;
    match command {
        TestnetCommand::Up(args) => up::run(&home, args, format).boxed_local().await,
        TestnetCommand::Down(args) => down(&home, args).boxed_local().await,
        TestnetCommand::Add(args) => grow::add(&home, args, format).boxed_local().await,
        TestnetCommand::Decommission(args) => {
            grow::decommission(&home, args, format).boxed_local().await
        }
        TestnetCommand::Ls => show::ls(&home, format),
        TestnetCommand::Status(args) => status::run(args, &home, format).boxed_local().await,
        TestnetCommand::Watch(args) => watch::run(args, &home, format).boxed_local().await,
        TestnetCommand::Logs(args) => logs::run(&home, args, format).boxed_local().await,
        TestnetCommand::Kill(args) => begin(Outage::Kill, &home, args, format).boxed_local().await,
        TestnetCommand::Stop(args) => begin(Outage::Stop, &home, args, format).boxed_local().await,
        TestnetCommand::Pause(args) => {
            begin(Outage::Pause, &home, args, format).boxed_local().await
        }
        TestnetCommand::Start(args) => start(&home, args, false, format).boxed_local().await,
        TestnetCommand::Restart(args) => start(&home, args, true, format).boxed_local().await,
        TestnetCommand::Resume(args) => {
            let chosen = args.choose(&home).await?;
            stop::resume(&chosen.nodes, &mut line)?;
            chosen.done("resume", format);
            Ok(())
        }
        TestnetCommand::Env(args) => env::run(&home, &args, format),
        TestnetCommand::Fault(command) => fault::run(&home, command, format).boxed_local().await,
        TestnetCommand::Heal(args) => fault::heal(&home, &args, format).boxed_local().await,
        TestnetCommand::Judge(args) => judge::run(args, cluster, format).boxed_local().await,
        TestnetCommand::Story(args) => story::run(&home, args, format).boxed_local().await,
        TestnetCommand::Tour(args) => story::tour::run(&home, args, format).boxed_local().await,
        TestnetCommand::Torture(args) => torture::run(&home, args, format).boxed_local().await,
    }
}

async fn down(home: &Home, args: DownArgs) -> Result<()> {
    let names = match (args.all, args.names.is_empty()) {
        (true, _) => home.names()?,
        (false, true) => vec![home.pick(None)?],
        (false, false) => args.names,
    };
    let launcher = launcher()?;
    for name in names {
        if args.remove && home.missing(&name).is_some() {
            home.forget(&name)?;
            eprintln!("testnet {name} is forgotten; its folder was not there");
            continue;
        }
        let testnet = Testnet::open(home, Some(&name))?;
        eprintln!("testnet {name}");
        atoll_testnet::down(home, &launcher, &testnet, args.remove, &mut line).await?;
        if testnet.exists() {
            eprintln!("  its data is kept in {}", testnet.folder().display());
        }
    }
    Ok(())
}

async fn start(home: &Home, args: StartArgs, stop_first: bool, format: Format) -> Result<()> {
    args.faults.faults()?; // refused here rather than by each node
    let interrupt = Interrupt::expect()?;
    let chosen = args.nodes.choose(home).await?;
    let (testnet, nodes) = (&chosen.testnet, chosen.nodes.clone());
    let launcher = Launcher { node_arguments: args.faults.to_arguments(), ..launcher()? };
    let _lock = testnet.lock(launcher.lock_limit()).await?;
    if stop_first {
        stop::stop(nodes.clone(), launcher.stop_limit, &mut line).await?;
    } else if !launcher.node_arguments.is_empty() {
        // a node hears of its faults when it starts: one that runs would not be broken, without a word
        for node in &nodes {
            if node.has_process()? {
                let what = format!("{} runs already and cannot be told of faults", node.id);
                return Err(Failed::refused(what).hint("restart instead of start"));
            }
        }
    }
    start::start(testnet, &launcher, nodes, interrupt.comes(), &mut line).await?;
    chosen.done(if stop_first { "restart" } else { "start" }, format);
    Ok(())
}

/// `kill`, `stop` and `pause`.
async fn begin(outage: Outage, home: &Home, args: Nodes, format: Format) -> Result<()> {
    let chosen = args.choose(home).await?;
    let _lock = match outage {
        Outage::Stop | Outage::Wipe => Some(lock(&chosen.testnet).await?),
        Outage::Kill | Outage::Pause => None, // also while somebody waits for nodes to start
    };
    outage.begin(&chosen.nodes, &launcher()?, &mut line).await?;
    chosen.done(outage.word(), format);
    Ok(())
}

impl Named {
    fn open(&self, home: &Home) -> Result<Testnet> {
        Ok(Testnet::open(home, self.name.as_deref())?)
    }
}

/// Waits for the right to start and stop nodes of a testnet.
async fn lock(testnet: &Testnet) -> Result<Lock> {
    Ok(testnet.lock(launcher()?.lock_limit()).await?)
}

/// Returns the launcher that starts nodes with the installed `atoll` executable.
pub fn launcher() -> Result<Launcher> {
    Launcher::current().map_err(|error| Failed::new(Exit::Other, error.to_string()))
}
