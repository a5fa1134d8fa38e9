//! The command line of the server. `atolld run` runs one node of a cluster.
//!
//! `atoll node run` parses the same arguments and then executes `atolld`. This package must not
//! depend on the test tools; `.ci/run` checks that.

use std::{ffi::OsString, io::Write as _, num::NonZeroUsize, path::PathBuf, process::ExitCode};

use atoll_node::{NodeConfig, NodeRunError};
use clap::Subcommand;
use futures_util::FutureExt as _;
use tokio::signal::unix::{SignalKind, signal};
use tracing_subscriber::{
    filter::Targets, layer::SubscriberExt as _, util::SubscriberInitExt as _,
};

mod faults;
mod timers;

pub use faults::{FaultArgs, FaultsNotAllowed};
pub use timers::TimerArgs;

/// Run a node.
#[derive(Subcommand)]
pub enum NodeCommand {
    /// Run a node in the foreground until it is stopped
    ///
    /// Logs are written to standard error. Set the level with ATOLL_LOG (error, warn, info, debug).
    /// SIGTERM and Ctrl-C trigger a graceful shutdown. Acknowledged writes are on disk however the
    /// node stops.
    #[command(after_help = "\
Example:
  atolld run --config /etc/atoll/n1/node.toml

`atoll testnet up` generates configuration files that show every setting.")]
    Run {
        /// The node's configuration file
        #[arg(long, value_name = "FILE")]
        config: PathBuf,

        /// Start the node for the first time: accept an empty data directory without treating it as
        /// data loss
        #[arg(long)]
        first_start: bool,

        /// Number of request threads, unless the configuration sets `threads` [default: one per
        /// core]
        #[arg(long, env = "ATOLL_THREADS", value_name = "N", value_parser = parse_threads)]
        default_threads: Option<NonZeroUsize>,

        /// Behavior if a replica is unreachable after startup: `serve` trusts this node's disk,
        /// `wait` excludes the node from strong and strict quorums [default: the configured value,
        /// or serve]
        #[arg(long, env = "ATOLL_UNVERIFIED_START", value_name = "serve|wait")]
        unverified_start: Option<atoll_node::UnverifiedStart>,

        /// Fault injection
        #[command(flatten)]
        faults: FaultArgs,

        /// Shorter delays for tests
        #[command(flatten)]
        timers: TimerArgs,
    },
}

impl NodeCommand {
    /// Returns the arguments with which `atolld` runs this command.
    pub fn to_arguments(&self) -> Vec<OsString> {
        let NodeCommand::Run {
            config,
            first_start,
            default_threads,
            unverified_start,
            faults,
            timers,
        } = self;
        let mut config_option = OsString::from("--config=");
        config_option.push(config);
        let mut arguments = vec!["run".into(), config_option];
        arguments.extend(first_start.then(|| "--first-start".into()));
        arguments.extend(default_threads.map(|count| format!("--default-threads={count}").into()));
        arguments.extend(unverified_start.map(|mode| format!("--unverified-start={mode}").into()));
        arguments.extend(
            faults.to_arguments().into_iter().chain(timers.to_arguments()).map(OsString::from),
        );
        arguments
    }
}

// These exit codes have the same meaning for `atoll`.
const EXIT_OTHER: u8 = 1;
const EXIT_REFUSED: u8 = 2;
const EXIT_STORAGE_FAILED: u8 = 10;
const EXIT_REMOVED: u8 = 12;

/// Runs a node until it receives SIGTERM or SIGINT, or until it fails. Returns the exit code.
pub fn run(command: NodeCommand) -> ExitCode {
    let NodeCommand::Run { config, first_start, default_threads, unverified_start, faults, timers } =
        command;
    let faults = match faults.faults() {
        Ok(faults) => faults,
        Err(error) => return report(EXIT_REFUSED, &error),
    };
    // Every file that the node creates is private to its user.
    rustix::process::umask(rustix::fs::Mode::RWXG | rustix::fs::Mode::RWXO);
    init_logging();
    abort_on_panic();
    let mut config = match NodeConfig::load(&config) {
        Ok(config) => config,
        Err(error) => return report(EXIT_REFUSED, &error),
    };
    config.threads = config.threads.or(default_threads);
    config.unverified_start = unverified_start.unwrap_or(config.unverified_start);
    config.timers = timers.timers();
    let ready = |node, address| tracing::info!(%node, %address, "ready");
    match atoll_node::run(config, first_start, faults, ready, stop_signal().boxed_local()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => report(exit_code(&error), &error),
    }
}

/// Makes a panic in any thread abort the process before it unwinds. A node that continued could
/// acknowledge writes from state that was left half-updated.
fn abort_on_panic() {
    let print_message = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        print_message(panic);
        std::process::abort();
    }));
}

fn exit_code(error: &NodeRunError) -> u8 {
    match error {
        NodeRunError::Config(_)
        | NodeRunError::Directory(_)
        | NodeRunError::Faults { .. }
        | NodeRunError::Listen { .. }
        | NodeRunError::Copied { .. } => EXIT_REFUSED,
        NodeRunError::Threads(_) => EXIT_OTHER,
        NodeRunError::Removed { .. } => EXIT_REMOVED,
        NodeRunError::Storage(_) | NodeRunError::Engine { .. } | NodeRunError::Isolated(_) => {
            EXIT_STORAGE_FAILED
        }
    }
}

/// Prints an error. Control characters are escaped, because the text may quote a file.
fn report(code: u8, error: &dyn std::error::Error) -> ExitCode {
    let mut text = String::new();
    for character in error.to_string().chars() {
        match character.is_control() && !matches!(character, '\n' | '\t') {
            true => text.extend(character.escape_default()),
            false => text.push(character),
        }
    }
    // A failure to write must not change the exit code.
    let _ = writeln!(std::io::stderr(), "error: {text}");
    ExitCode::from(code)
}

fn parse_threads(text: &str) -> Result<NonZeroUsize, String> {
    atoll_node::config::threads(text.parse().map_err(|_| "expected an integer")?)
}

/// Sends log records to standard error, filtered by `ATOLL_LOG`.
pub fn init_logging() {
    let levels = std::env::var("ATOLL_LOG").ok().and_then(|levels| levels.parse::<Targets>().ok());
    let levels = levels
        .unwrap_or_else(|| DEFAULT_LOG_FILTER.parse().expect("the default log filter is valid"));
    let format_layer = tracing_subscriber::fmt::layer()
        .with_writer(std::io::stderr)
        .with_target(false)
        .with_ansi(false)
        // These would go to stderr, where a full disk would terminate the node.
        .log_internal_errors(false);
    tracing_subscriber::registry().with(levels).with(format_layer).init();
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

/// The log filter used if `ATOLL_LOG` is not set. openraft logs every vote, and logs every failed
/// message to an unreachable voter twice per second. The node logs the relevant outcome once
/// itself.
const DEFAULT_LOG_FILTER: &str = "info,openraft=error,openraft::replication=off";

#[cfg(test)]
mod tests {
    use super::*;

    /// The test runs itself in a child process, which installs the hook.
    #[test]
    fn panic_in_any_thread_aborts_the_process() {
        use std::os::unix::process::ExitStatusExt as _;
        const IS_CHILD: &str = "ATOLL_TEST_IS_CHILD";
        if std::env::var_os(IS_CHILD).is_some() {
            abort_on_panic();
            let _ = std::thread::spawn(|| panic!("deliberate")).join();
            return;
        }
        let dir = std::env::temp_dir(); // receives the core file, if there is one
        let mut child = std::process::Command::new(std::env::current_exe().unwrap());
        child.arg("panic_in_any_thread").env(IS_CHILD, "1").current_dir(dir);
        let signal = child.output().unwrap().status.signal();
        assert_eq!(signal, Some(rustix::process::Signal::ABORT.as_raw()));
    }

    #[test]
    fn default_log_filter_is_valid() {
        DEFAULT_LOG_FILTER.parse::<Targets>().expect("a valid filter");
    }
}
