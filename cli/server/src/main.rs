//! The `atolld` executable.

use std::process::ExitCode;

use atolld::{Arguments, ServerCommand};
use clap::Parser as _;

fn main() -> ExitCode {
    atolld::logging::select_early_format();
    match Arguments::try_parse() {
        Ok(Arguments { command: ServerCommand::Node(command) }) => atolld::run(command),
        Ok(Arguments { command: ServerCommand::Probe(args) }) => atolld::probe::run(&args),
        Err(error) => atolld::report_usage(&error),
    }
}
