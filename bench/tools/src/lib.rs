//! The commands of the `atoll-tools` and `atoll-peers` executables: `atoll testnet`, `atoll bench`
//! and `atoll tune`.
//!
//! `atoll` runs it with its own arguments. It links the definitions of all other commands, so it
//! also generates the complete shell completions and manual pages.

#[macro_use]
extern crate atoll_cli; // `print!` and its relatives, which do not panic on a closed stream

use std::process::ExitCode;

use atoll_bench::target::Connector;
use atoll_cli::{
    Cli, Context, Report,
    admin::cluster::restore::RestoreArgs,
    exit, program, request,
    terminal::{output, receipt, shell, stdio},
};
use atoll_testnet::commands::{self as testnet, TestnetCommand};
use clap::{Args as _, Subcommand};
use futures_util::FutureExt as _;

mod bench;
#[cfg(test)]
mod examples;
mod goals;
#[cfg(test)]
mod reference;
mod tune;

use bench::BenchCommand;

#[derive(Subcommand)]
enum ToolsCommand {
    /// Manage local test clusters and inject faults
    #[command(subcommand)]
    Testnet(TestnetCommand),
    /// Measure throughput, latency and stale reads
    #[command(subcommand)]
    Bench(BenchCommand),
    /// Recommend a bucket's quorums for your goals
    Tune(tune::TuneArgs),
    // `atoll` parses the remaining commands first and forwards them when it needs the tools.
    #[command(subcommand, hide = true)]
    Cluster(ToolsClusterCommand),
    #[command(hide = true)]
    Completions(shell::CompletionsArgs),
    #[command(hide = true)]
    Man(shell::ManArgs),
}

#[derive(Subcommand)]
enum ToolsClusterCommand {
    Restore(RestoreArgs),
}

/// Runs the command of this process. `stores` are the drivers for further schemes of `--target`.
pub fn main(stores: &[(&str, Connector)]) -> ExitCode {
    program::main(async |cli| run(cli, stores).await)
}

async fn run(cli: Cli<ToolsCommand>, stores: &[(&str, Connector)]) -> exit::CliResult {
    if let ToolsCommand::Testnet(command) = &cli.command
        && !matches!(command, TestnetCommand::Check(_))
    {
        cli.reject_cluster()
            .map_err(|error| error.hint("omit --cluster; to select a testnet, use --name"))?;
    }
    let cx = Context::new(cli.cluster, cli.output);
    let streamed = |result: exit::CliResult| result.map(|()| Report::default());
    let result = match cli.command {
        ToolsCommand::Testnet(command) => testnet::run(command, &cx).await,
        ToolsCommand::Bench(command) => {
            streamed(bench::run(command, &cx, stores).boxed_local().await)
        }
        ToolsCommand::Tune(args) => streamed(tune::run(args, &cx).boxed_local().await),
        ToolsCommand::Cluster(ToolsClusterCommand::Restore(args)) => {
            testnet::restore::run(&args).boxed_local().await
        }
        ToolsCommand::Completions(args) => streamed(shell::completions(args, all_commands())),
        ToolsCommand::Man(args) => streamed(shell::man(args, all_commands())),
    };
    cx.finish(result).await
}

/// Returns the command tree of `atoll` with the subcommands and options of the tools filled in.
fn all_commands() -> clap::Command {
    let group = |command: clap::Command| command.subcommand_required(true);
    atoll_cli::definition()
        .mut_subcommand("testnet", group)
        .mut_subcommand("bench", group)
        .mut_subcommand("testnet", TestnetCommand::augment_subcommands)
        .mut_subcommand("bench", BenchCommand::augment_subcommands)
        .mut_subcommand("tune", tune::TuneArgs::augment_args)
}
