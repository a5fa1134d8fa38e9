//! `atoll node`: run a node of a cluster.

use std::{num::NonZeroUsize, path::PathBuf};

use atoll_node::{NodeConfig, RunError};
use clap::Subcommand;
use futures_util::FutureExt as _;
use tokio::signal::unix::{SignalKind, signal};
use tracing_subscriber::{
    filter::Targets, layer::SubscriberExt as _, util::SubscriberInitExt as _,
};

use crate::{
    exit::{Exit, Failed, Result},
    faults::FaultArgs,
};

/// Run a node.
#[derive(Subcommand)]
pub enum NodeCommand {
    /// Run a node in the foreground until it is told to stop
    ///
    /// Logs go to the standard error; ATOLL_LOG sets how much (error, warn, info, debug). SIGTERM and Ctrl-C stop it in
    /// order: what is acknowledged is on disk either way.
    #[command(after_help = "\
Example:
  atoll node run --config /etc/atoll/n1/node.toml

`atoll testnet up` writes such files; read one to see every setting.")]
    Run {
        /// The node's settings
        #[arg(long, value_name = "FILE")]
        config: PathBuf,

        /// This node has never run: its data directory may be empty, and nothing is missing
        #[arg(long)]
        first_start: bool,

        /// Threads for requests, if the settings have no `threads` [default: one per core]
        #[arg(long, env = "ATOLL_THREADS", value_name = "N", value_parser = threads)]
        default_threads: Option<NonZeroUsize>,

        #[command(flatten)]
        faults: FaultArgs,
    },
}

/// Runs the command.
pub fn run(command: NodeCommand) -> Result<()> {
    let NodeCommand::Run { config, first_start, default_threads, faults } = command;
    let faults = faults.faults()?;
    // whatever the node writes is for its own user; tables of the engine and what is set aside, too
    rustix::process::umask(rustix::fs::Mode::RWXG | rustix::fs::Mode::RWXO);
    log();
    let mut config = NodeConfig::load(&config).map_err(Failed::refused)?;
    config.threads = config.threads.or(default_threads);
    let ready = |node, address| tracing::info!(%node, %address, "ready");
    let stop = stop_signal().boxed_local();
    let result = atoll_node::run(config, first_start, faults, ready, stop);
    result.map_err(|error| {
        let exit = match &error {
            RunError::Config(_)
            | RunError::Directory(_)
            | RunError::Faults { .. }
            | RunError::Listen { .. }
            | RunError::Copied { .. } => Exit::Refused,
            RunError::Threads(_) => Exit::Other,
            RunError::Removed { .. } => Exit::Removed,
            RunError::Storage(_) | RunError::Engine { .. } | RunError::Alone(_) => {
                Exit::StorageFailed
            }
        };
        Failed::new(exit, error.to_string())
    })
}

fn threads(typed: &str) -> std::result::Result<NonZeroUsize, String> {
    atoll_node::config::threads(typed.parse().map_err(|_| "no whole number")?)
}

/// Lines on the standard error, as many as ATOLL_LOG says.
pub fn log() {
    let levels = std::env::var("ATOLL_LOG").ok().and_then(|levels| levels.parse::<Targets>().ok());
    let levels = levels.unwrap_or_else(|| QUIET.parse().expect("a test reads it"));
    let lines = tracing_subscriber::fmt::layer()
        .with_writer(std::io::stderr)
        .with_target(false)
        .with_ansi(false)
        .log_internal_errors(false); // on stderr, and a full disk there would end the node
    tracing_subscriber::registry().with(levels).with(lines).init();
}

async fn stop_signal() {
    let (Ok(mut terminate), Ok(mut interrupt)) =
        (signal(SignalKind::terminate()), signal(SignalKind::interrupt()))
    else {
        return std::future::pending().await;
    };
    tokio::select! { biased;
        _ = terminate.recv() => {}
        _ = interrupt.recv() => {}
    }
}

/// What is logged unless `ATOLL_LOG` says otherwise. The library of the membership log tells of each vote, and complains of
/// each message to a voter that is away, twice a second; what comes of it the node says itself, once.
const QUIET: &str = "info,openraft=error,openraft::replication=off";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_usual_levels_can_be_read() {
        QUIET.parse::<Targets>().expect("levels");
    }
}
