//! The `atoll-tools` executable: `atoll testnet`, `atoll bench` and `atoll tune`.
//!
//! `atoll` runs it with its own arguments. It links the definitions of all other commands, so it
//! also generates the complete shell completions and manual pages.

#[macro_use]
extern crate atoll_cli; // `print!` and its relatives, which do not panic on a closed stream

use std::process::ExitCode;

use atoll_cli::{
    Cli, change, cluster::restore::RestoreArgs, exit, failure, name, output, program, receipt,
    request, ring, shell, stdio,
};
use clap::{Args as _, Subcommand};
use futures_util::FutureExt as _;

mod bench;
mod testnet;
mod tune;

use bench::BenchCommand;
use testnet::TestnetCommand;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

#[derive(Subcommand)]
enum Command {
    /// Clusters on this machine: start, stop, kill, watch
    #[command(subcommand)]
    Testnet(TestnetCommand),
    /// Measure throughput and staleness
    #[command(subcommand)]
    Bench(BenchCommand),
    /// Recommend R and W for a latency and staleness target
    Tune(tune::Args),
    // `atoll` parses the remaining commands first and hands them over when it needs the tools.
    #[command(subcommand, hide = true)]
    Cluster(ClusterCommand),
    #[command(hide = true)]
    Completions(shell::CompletionsArgs),
    #[command(hide = true)]
    Man(shell::ManArgs),
}

#[derive(Subcommand)]
enum ClusterCommand {
    Restore(RestoreArgs),
}

fn main() -> ExitCode {
    program::main(run)
}

async fn run(cli: Cli<Command>) -> exit::Result<()> {
    if let Command::Testnet(command) = &cli.command
        && !matches!(command, TestnetCommand::Judge(_))
    {
        cli.reject_cluster()?;
    }
    let Cli { output, cluster, command, .. } = cli;
    let cluster = cluster.as_deref();
    match command {
        Command::Testnet(command) => testnet::run(command, cluster, output).boxed_local().await,
        Command::Bench(command) => bench::run(command, cluster, output).boxed_local().await,
        Command::Tune(args) => tune::run(args, cluster, output).boxed_local().await,
        Command::Cluster(ClusterCommand::Restore(args)) => {
            testnet::restore::run(&args, output).boxed_local().await
        }
        Command::Completions(args) => shell::completions(args, all_commands()),
        Command::Man(args) => shell::man(args, all_commands()),
    }
}

/// Returns the command tree of `atoll` with the subcommands and options of the tools filled in.
fn all_commands() -> clap::Command {
    let group = |command: clap::Command| command.subcommand_required(true);
    atoll_cli::definition()
        .mut_subcommand("testnet", group)
        .mut_subcommand("bench", group)
        .mut_subcommand("testnet", TestnetCommand::augment_subcommands)
        .mut_subcommand("bench", BenchCommand::augment_subcommands)
        .mut_subcommand("tune", tune::Args::augment_args)
}
