//! The `atoll` command: data requests, administration and the gateways.
//!
//! The server and the test tools are separate executables, which [`program`] runs for `atoll node`,
//! `atoll testnet`, `atoll bench` and `atoll tune`. The tools use this library for their output.
//!
//! Each command has a file of its own that reads like its help: what it takes, what it does, what it prints. What they
//! share is in [`request`] (which cluster, with which choices), [`receipt`] (who answered), [`failure`] (what one has left
//! behind, and what to do), `steps` (what a traced request did), [`output`] (table, JSON, plain), [`stdio`] (what becomes
//! of it on its way) and [`exit`] (what the numbers mean). What `-o json` prints is made by the
//! crate `atoll-output`, which the HTTP door uses, too.

use std::process::ExitCode;

use clap::{CommandFactory as _, Subcommand};
use futures_util::FutureExt as _;

#[macro_use]
pub mod stdio; // first: its macros take the place of those that panic

mod bucket;
pub mod change;
pub mod cluster;
mod console;
mod debug;
mod del;
pub mod exit;
mod explain;
pub mod failure;
mod get;
pub mod interrupt;
mod keys;
mod kinds;
mod lock;
mod log;
mod many;
mod only_if;
pub mod output;
pub mod program;
mod put;
mod reading;
pub mod receipt;
mod remains;
mod repair;
pub mod request;
pub mod ring;
mod serve;
mod session_client;
pub mod shell;
mod siblings;
mod status;
mod steps;
mod tx;
mod watch;

pub use atoll_output::{ending, name};
use exit::{Failed, Result};
use output::Format;

/// An eventually consistent key-value store that says what each answer stands for.
#[derive(clap::Parser)]
#[command(
    name = "atoll",
    bin_name = "atoll",
    version,
    propagate_version = true,
    arg_required_else_help = true
)]
#[command(after_help = "\
Start here:
  atoll testnet up             five nodes on this machine, with real disks and certificates
  atoll put greeting hello     stored when 2 of 3 owners have it fsynced
  atoll get greeting -o json   the values, their context, and who answered
  atoll testnet kill n2        then try again

Exit codes: 0 ok, 1 other, 2 refused and nothing changed, 3 not found, 4 cannot connect, 5 degraded,
6 quorum not met or ring frozen, 7 timeout, 8 refused because of what is stored, 9 regression,
10 node stopped by a storage error, 11 a promise was broken, 12 node was removed from the ring,
13 done, but the output could not be written, 14 a lock was lost,
15 a revision or log offset was lost, 16 log entries were trimmed, 130 interrupted.")]
pub struct Cli<C: Subcommand> {
    /// How to print
    #[arg(short, long, global = true, value_enum, default_value_t, value_name = "FORMAT")]
    pub output: Format,

    /// Which cluster: a testnet's name or a profile file [default: the testnet started last]
    #[arg(long, global = true, env = "ATOLL_CLUSTER", value_name = "NAME|FILE")]
    pub cluster: Option<String>,

    /// Whether `--cluster` was given on the command line, as opposed to the environment.
    #[arg(skip)]
    cluster_is_explicit: bool,

    /// The command to run.
    #[command(subcommand)]
    pub command: C,
}

/// The commands of the `atoll` executable.
#[derive(Subcommand)]
pub enum Command {
    /// Store a value
    Put(put::Args),
    /// Read all current values of a key
    Get(get::Args),
    /// Delete what is stored under a key
    Del(del::Args),
    /// Read several keys at once, each with its own outcome
    Mget(many::MgetArgs),
    /// Store several values at once, each with its own outcome
    Mput(many::MputArgs),
    /// List the keys of a bucket: a full scan, a page at a time
    Keys(keys::Args),
    /// What would happen to a request about a key, and why; nothing is sent to the data
    Explain(explain::Args),
    /// Show or resolve values that were written concurrently
    Siblings(siblings::SiblingsArgs),
    /// Counters: each increment counts once
    #[command(subcommand)]
    Counter(kinds::CounterCommand),
    /// Sets: an add wins over a remove that had not seen it
    #[command(subcommand)]
    Set(kinds::SetCommand),
    /// Flags: on wins over an off that had not seen it
    #[command(subcommand)]
    Flag(kinds::FlagCommand),
    /// Maxima: the greatest number stays
    #[command(subcommand)]
    Max(kinds::MaxCommand),
    /// Maps: fields of every kind, changed together
    #[command(subcommand)]
    Map(kinds::map::MapCommand),
    /// Follow strong keys: each value as soon as its owners agree on it
    Watch(watch::Args),
    /// Run a command while nobody else holds a lock
    Lock(lock::Args),
    /// Change several strong keys: all, or none
    Tx(tx::Args),
    /// Logs: entries in one order for everybody
    #[command(subcommand)]
    Log(log::LogCommand),
    /// Buckets: places for data of one kind, with choices of their own
    #[command(subcommand)]
    Bucket(bucket::BucketCommand),
    /// Show the nodes, the membership and the data movement; exits 5 if something is wrong
    #[command(after_help = "\
`atoll testnet status` shows the processes of a testnet. The Raft leader, and whether the ring is frozen, are
shown only to operators.

Exits 5 if a node is unreachable, starting, recovering or read-only, if it cannot reach another node, or if
the ring is frozen. A certificate that expires within 30 days is
remarked on, the node's and the caller's own, and changes no exit code: nothing is wrong yet. Renew it with
`atoll cluster renew`; a testnet gets new ones with `atoll testnet down` and `up`.")]
    Status,
    /// Who owns what, what moves, and plans for changing it
    #[command(subcommand)]
    Ring(ring::RingCommand),
    /// Look at what one node holds
    #[command(subcommand)]
    Debug(debug::DebugCommand),
    /// How far the owners of each partition agree; compare them now
    #[command(subcommand)]
    Repair(repair::RepairCommand),
    /// Serve the cluster over HTTP, for every language
    Serve(serve::Args),
    /// Open the console: the cluster in a browser
    Console(console::Args),
    /// Run a node
    #[command(subcommand)]
    Node(atolld::NodeCommand),
    /// A cluster on several machines: its credentials, its members, and changes of both
    #[command(subcommand)]
    Cluster(cluster::ClusterCommand),
    /// Clusters on this machine: start, stop, kill, watch
    Testnet,
    /// Measure throughput and staleness
    Bench,
    /// Recommend R and W for a latency and staleness target
    Tune,
    /// What a shell needs to complete commands and options
    Completions(shell::CompletionsArgs),
    /// The manual, as man pages
    Man(shell::ManArgs),
}

/// Runs the `atoll` command with the arguments of this process.
pub fn main() -> ExitCode {
    // The tools parse their own arguments, including requests for help.
    match program::requested_command().as_deref() {
        Some("testnet" | "bench" | "tune") => program::exec_tools().report(),
        _ => program::main(run),
    }
}

async fn run(cli: Cli<Command>) -> Result<()> {
    match &cli.command {
        Command::Node(_) | Command::Completions(_) | Command::Man(_) => cli.reject_cluster()?,
        Command::Cluster(command) if !command.talks() => cli.reject_cluster()?,
        _ => {}
    }
    let Cli { output, cluster, command, .. } = cli;
    let cluster = cluster.as_deref();
    match command {
        Command::Put(args) => put::run(args, cluster, output).boxed_local().await,
        Command::Get(args) => get::run(args, cluster, output).boxed_local().await,
        Command::Del(args) => del::run(args, cluster, output).boxed_local().await,
        Command::Mget(args) => many::mget(args, cluster, output).boxed_local().await,
        Command::Mput(args) => many::mput(args, cluster, output).boxed_local().await,
        Command::Keys(args) => keys::run(args, cluster, output).boxed_local().await,
        Command::Watch(args) => watch::run(args, cluster, output).boxed_local().await,
        Command::Lock(args) => lock::run(args, cluster, output).boxed_local().await,
        Command::Tx(args) => tx::run(args, cluster, output).boxed_local().await,
        Command::Log(command) => log::run(command, cluster, output).boxed_local().await,
        Command::Explain(args) => explain::run(args, cluster, output).boxed_local().await,
        Command::Siblings(args) => siblings::siblings(args, cluster, output).boxed_local().await,
        Command::Counter(command) => kinds::counter(command, cluster, output).boxed_local().await,
        Command::Set(command) => kinds::set(command, cluster, output).boxed_local().await,
        Command::Flag(command) => kinds::flag(command, cluster, output).boxed_local().await,
        Command::Max(command) => kinds::max(command, cluster, output).boxed_local().await,
        Command::Map(command) => kinds::map::run(command, cluster, output).boxed_local().await,
        Command::Bucket(command) => bucket::run(command, cluster, output).boxed_local().await,
        Command::Status => status::run(cluster, output).boxed_local().await,
        Command::Ring(command) => ring::run(command, cluster, output).boxed_local().await,
        Command::Debug(command) => debug::run(command, cluster, output).boxed_local().await,
        Command::Repair(command) => repair::run(command, cluster, output).boxed_local().await,
        Command::Serve(args) => serve::run(args, cluster, output).boxed_local().await,
        Command::Console(args) => console::run(args, cluster, output),
        Command::Node(command) => Err(program::exec_server(&command)),
        Command::Cluster(command) => cluster::run(command, cluster, output).boxed_local().await,
        Command::Testnet | Command::Bench | Command::Tune => Err(program::exec_tools()),
        // Only the tools know the commands of all executables.
        Command::Completions(_) | Command::Man(_) if program::has_tools() => {
            Err(program::exec_tools())
        }
        Command::Completions(args) => shell::completions(args, definition()),
        Command::Man(args) => shell::man(args, definition()),
    }
}

/// Returns the command tree of `atoll`, in which the tools have no subcommands or options.
pub fn definition() -> clap::Command {
    Cli::<Command>::command()
}

impl<C: Subcommand> Cli<C> {
    /// Fails if `--cluster` was given. Commands that do not connect to a cluster call this.
    pub fn reject_cluster(&self) -> Result<()> {
        if !self.cluster_is_explicit {
            return Ok(());
        }
        let what =
            "--cluster cannot be used with this command, which does not connect to a cluster";
        Err(Failed::refused(what)
            .hint("testnets are named with --name, other clusters by their folder"))
    }
}
