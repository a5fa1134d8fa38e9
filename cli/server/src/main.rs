//! The `atolld` executable.

use std::process::ExitCode;

use clap::{Parser, Subcommand};

/// The Atoll server. Use `atoll` to read and write data and to administer a cluster.
#[derive(Parser)]
#[command(name = "atolld", version, arg_required_else_help = true)]
#[command(after_help = "\
Exit codes: 0 stopped on request, 1 other error, 2 invalid arguments, settings or data directory,
10 storage error, 12 the node was removed from the ring.")]
struct Arguments {
    #[command(subcommand)]
    command: ServerCommand,
}

#[derive(Subcommand)]
enum ServerCommand {
    #[command(flatten)]
    Node(atolld::NodeCommand),
    Probe(atolld::probe::ProbeArgs),
}

fn main() -> ExitCode {
    atolld::logging::select_early_format();
    match Arguments::try_parse() {
        Ok(Arguments { command: ServerCommand::Node(command) }) => atolld::run(command),
        Ok(Arguments { command: ServerCommand::Probe(args) }) => atolld::probe::run(&args),
        Err(error) => atolld::report_usage(&error),
    }
}
