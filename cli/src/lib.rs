//! The `atoll` command: data requests, administration and the gateways.
//!
//! The server and the test tools are separate executables, which [`program`] runs for `atoll node`,
//! `atoll testnet`, `atoll bench` and `atoll tune`. The tools use this library for their output.
//!
//! Each command has its own module in `data` or [`admin`]. It connects through a [`Context`] and
//! returns a [`Report`], from which [`terminal`] derives the JSON, the table and the plain lines.
//! Only commands with unbounded or interactive output print by themselves.
//!
//! The commands also share [`request`] (profiles and request options) and [`exit`] (errors). JSON
//! documents that the HTTP gateway also returns are defined in the crate `atoll-output`.

use std::process::ExitCode;

use clap::{CommandFactory as _, Subcommand};
use futures_util::FutureExt as _;

#[macro_use]
pub mod terminal; // must come first: its macros replace the panicking ones from std

pub mod admin;
mod context;
mod data;
pub mod exit;
pub mod program;
pub mod request;

use admin::{bucket, cluster, console, debug, repair, ring, serve, status, top};
pub use atoll_output::{expiry, name, object};
pub use context::Context;
use data::{
    batch, del, explain, export, feed, find, get, import, keys, kinds, lock, log, many, put, range,
    siblings, supervisor, tx, watch,
};
use terminal::{output::OutputFormat, shell};

pub use exit::{CliError, CliResult, Exit};
pub use terminal::report::Report;

const GETTING_STARTED: &str = "\
Getting started:
  atoll testnet up             start a local five-node cluster
  atoll put greeting hello     write a value (acknowledged once 2 of 3 replicas have fsynced it)
  atoll get greeting -o json   read the value, its causal context and the replica responses
  atoll testnet kill n2        kill a node, then repeat the commands above
  atoll put -h                 show the common options of a command; --help shows all";

const EXIT_CODES: &str = "\
Exit codes: 0 success, 1 other error, 2 invalid request (nothing changed), 3 not found,
4 cannot connect, 5 degraded, 6 quorum not met or ring frozen, 7 timeout,
8 conflict with stored data, 9 regression, 10 node stopped by a storage error,
11 guarantee violated, 12 node removed from the ring, 13 succeeded but output not written,
14 lock lost, 15 revision, log offset or cursor lost, 16 log entries trimmed, 17 not safe to stop,
18 read downgraded, 130 interrupted.";

/// Places the global options after those of a command, and before `--help`.
const GLOBAL_OPTIONS_ORDER: usize = 900;

/// Command-line client for Atoll, a distributed key-value store with tunable consistency.
#[derive(clap::Parser)]
#[command(
    name = "atoll",
    bin_name = "atoll",
    version,
    propagate_version = true,
    arg_required_else_help = true
)]
#[command(after_help = GETTING_STARTED, after_long_help = format!("{GETTING_STARTED}\n\n{EXIT_CODES}"))]
pub struct Cli<C: Subcommand> {
    /// Output format
    #[arg(short, long, global = true, value_enum, default_value_t, value_name = "FORMAT")]
    #[arg(display_order = GLOBAL_OPTIONS_ORDER)]
    pub output: OutputFormat,

    /// Testnet name or profile file of the cluster [default: the most recently started testnet]
    #[arg(long, global = true, env = "ATOLL_CLUSTER", value_name = "NAME|FILE")]
    #[arg(display_order = GLOBAL_OPTIONS_ORDER)]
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
pub enum AtollCommand {
    /// Write a value
    Put(put::PutArgs),
    /// Read the current values of a key
    Get(get::GetArgs),
    /// Delete a key, a row or a range of rows
    Del(del::DelArgs),
    /// Read or count the rows of a key in order
    Range(range::RangeArgs),
    /// Find records by value with a secondary index
    Find(find::FindArgs),
    /// Change several rows of one key (not atomically)
    Batch(batch::BatchArgs),
    /// Read several keys (not atomically)
    Mget(many::MgetArgs),
    /// Write several keys (not atomically)
    Mput(many::MputArgs),
    /// List the keys of a bucket (full scan)
    Keys(keys::KeysArgs),
    /// Write all keys of a bucket as JSON Lines
    Export(export::ExportArgs),
    /// Load an export, CSV, JSON or a running Redis server into a bucket
    Import(import::ImportArgs),
    /// Show the replicas, quorum and fault tolerance for a key
    Explain(explain::ExplainArgs),
    /// Show or resolve concurrently written values
    Siblings(siblings::SiblingsArgs),
    /// Read and update counters
    #[command(subcommand)]
    Counter(kinds::CounterCommand),
    /// Read and update add-wins sets
    #[command(subcommand)]
    Set(kinds::set::SetCommand),
    /// Update enable-wins flags
    #[command(subcommand)]
    Flag(kinds::FlagCommand),
    /// Update max registers
    #[command(subcommand)]
    Max(kinds::MaxCommand),
    /// Update maps
    #[command(subcommand)]
    Map(kinds::map::MapCommand),
    /// Watch strong keys for changes
    Watch(watch::WatchKeysArgs),
    /// Print the change feed of a bucket
    Changes(feed::ChangesArgs),
    /// Run a command while holding a distributed lock
    Lock(lock::LockArgs),
    /// Update several strong keys atomically
    Tx(tx::TxArgs),
    /// Append to and read totally ordered logs
    #[command(subcommand)]
    Log(log::LogCommand),
    /// Create, list, alter and drop buckets
    #[command(subcommand)]
    Bucket(bucket::BucketCommand),
    /// Show node health, membership and data movement
    #[command(after_help = "\
Exits with 5 if a node is unreachable, starting, recovering or read-only, if its clock is skewed, if
it cannot reach another node, or if membership changes are blocked because Raft has no majority or
no leader. Only operators see the Raft leader and whether membership changes are blocked. To see the
processes of a testnet, run `atoll testnet status`.

A node or client certificate that expires within 30 days produces a warning but does not affect the
exit code. Renew it with `atoll cluster renew`; for a testnet, run `atoll testnet down` and `up`.")]
    Status,
    /// Show the busiest buckets and keys, the largest keys and the slow requests
    Top(top::TopArgs),
    /// Show partition ownership and manage data movement
    #[command(subcommand)]
    Ring(ring::RingCommand),
    /// Inspect the data stored on individual nodes
    #[command(subcommand)]
    Debug(debug::DebugCommand),
    /// Show anti-entropy status or run a repair
    #[command(subcommand)]
    Repair(repair::RepairCommand),
    /// Run the HTTP and Redis gateways
    Serve(serve::ServeArgs),
    /// Open the web console in a browser
    Console(console::ConsoleArgs),
    /// Run a node
    #[command(subcommand)]
    Node(atolld::NodeCommand),
    /// Manage cluster membership, certificates, access and backups
    #[command(subcommand)]
    Cluster(cluster::ClusterSubcommand),
    /// Manage local test clusters
    Testnet,
    /// Measure throughput, latency and stale reads
    Bench,
    /// Recommend a bucket's quorums for your goals
    Tune,
    /// Generate shell completions
    Completions(shell::CompletionsArgs),
    /// Generate man pages
    Man(shell::ManArgs),
}

/// Runs the `atoll` command with the arguments of this process.
pub fn main() -> ExitCode {
    if let Some(code) = supervisor::run_helper() {
        return code;
    }
    // The tools parse their own arguments, including requests for help.
    match program::requested_command().as_deref() {
        Some("testnet" | "bench" | "tune") => program::exec_tools().report(),
        Some("node" | "serve") => {
            atolld::logging::select_early_format();
            program::main(run)
        }
        _ => program::main(run),
    }
}

async fn run(cli: Cli<AtollCommand>) -> CliResult {
    match &cli.command {
        AtollCommand::Node(_) | AtollCommand::Completions(_) | AtollCommand::Man(_) => {
            cli.reject_cluster()?
        }
        AtollCommand::Cluster(command) if !command.connects() => cli.reject_cluster()?,
        _ => {}
    }
    let cx = Context::new(cli.cluster, cli.output);
    cx.finish(dispatch(cli.command, &cx).await).await
}

async fn dispatch(command: AtollCommand, cx: &Context) -> CliResult<Report> {
    let running = match command {
        AtollCommand::Put(args) => put::run(args, cx).boxed_local(),
        AtollCommand::Get(args) => get::run(args, cx).boxed_local(),
        AtollCommand::Del(args) => del::run(args, cx).boxed_local(),
        AtollCommand::Range(args) => range::run(args, cx).boxed_local(),
        AtollCommand::Find(args) => find::run(args, cx).boxed_local(),
        AtollCommand::Batch(args) => batch::run(args, cx).boxed_local(),
        AtollCommand::Mget(args) => many::mget(args, cx).boxed_local(),
        AtollCommand::Mput(args) => many::mput(args, cx).boxed_local(),
        AtollCommand::Keys(args) => keys::run(args, cx).boxed_local(),
        AtollCommand::Export(args) => export::run(args, cx).boxed_local(),
        AtollCommand::Import(args) => import::run(args, cx).boxed_local(),
        AtollCommand::Watch(args) => watch::run(args, cx).boxed_local(),
        AtollCommand::Changes(args) => feed::run(args, cx).boxed_local(),
        AtollCommand::Lock(args) => lock::run(args, cx).boxed_local(),
        AtollCommand::Tx(args) => tx::run(args, cx).boxed_local(),
        AtollCommand::Log(command) => log::run(command, cx).boxed_local(),
        AtollCommand::Explain(args) => explain::run(args, cx).boxed_local(),
        AtollCommand::Siblings(args) => siblings::run(args, cx).boxed_local(),
        AtollCommand::Counter(command) => kinds::counter(command, cx).boxed_local(),
        AtollCommand::Set(command) => kinds::set::run(command, cx).boxed_local(),
        AtollCommand::Flag(command) => kinds::flag(command, cx).boxed_local(),
        AtollCommand::Max(command) => kinds::max(command, cx).boxed_local(),
        AtollCommand::Map(command) => kinds::map::run(command, cx).boxed_local(),
        AtollCommand::Bucket(command) => bucket::run(command, cx).boxed_local(),
        AtollCommand::Ring(command) => ring::run(command, cx).boxed_local(),
        AtollCommand::Debug(command) => debug::run(command, cx).boxed_local(),
        AtollCommand::Repair(command) => repair::run(command, cx).boxed_local(),
        AtollCommand::Serve(args) => serve::run(args, cx).boxed_local(),
        AtollCommand::Console(args) => console::run(args, cx).boxed_local(),
        AtollCommand::Cluster(command) => cluster::run(command, cx).boxed_local(),
        AtollCommand::Status => status::run(cx).boxed_local(),
        AtollCommand::Top(args) => top::run(args, cx).boxed_local(),
        AtollCommand::Node(_) => return Err(program::exec_server()),
        AtollCommand::Testnet | AtollCommand::Bench | AtollCommand::Tune => {
            return Err(program::exec_tools());
        }
        // Only the tools know the commands of all executables.
        AtollCommand::Completions(_) | AtollCommand::Man(_) if program::has_tools() => {
            return Err(program::exec_tools());
        }
        AtollCommand::Completions(args) => {
            return shell::completions(args, definition()).map(|()| Report::default());
        }
        AtollCommand::Man(args) => {
            return shell::man(args, definition()).map(|()| Report::default());
        }
    };
    running.await
}

/// Returns the command tree of `atoll`, in which the tools have no subcommands or options.
pub fn definition() -> clap::Command {
    Cli::<AtollCommand>::command()
}

impl<C: Subcommand> Cli<C> {
    /// Fails if `--cluster` was given. Commands that do not connect to a cluster call this.
    pub fn reject_cluster(&self) -> CliResult {
        if !self.cluster_is_explicit {
            return Ok(());
        }
        let message =
            "--cluster cannot be used with this command, which does not connect to a cluster";
        Err(CliError::refused(message).hint("omit --cluster"))
    }
}
