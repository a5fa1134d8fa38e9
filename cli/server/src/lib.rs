//! The command line of the server. `atolld run` runs one node of a cluster.
//!
//! `atoll node run` parses the same arguments and then executes `atolld`. This package must not
//! depend on the test tools; `.ci/run` checks that.

use std::{fmt::Display, io::Write as _, process::ExitCode};

use atoll_metrics::MetricDescription;
use atoll_node_process::{NodeConfig, NodeRunError};
use atoll_wire::Exit;
use clap::{Parser, Subcommand};
use futures_util::future::LocalBoxFuture;
use tokio::runtime::Runtime;

mod embedded;
mod faults;
pub mod logging;
mod monitoring;
mod notify;
pub mod probe;
mod process;
mod settings;
mod supervise;
mod timers;

pub use atoll_node_process::config::{
    MonitoringAddress, MonitoringListen, ServerSettings, Sources,
};
pub use embedded::gateway_settings;
pub use faults::{FaultArgs, FaultsNotAllowed};
pub use process::{Process, ProcessError};
pub use settings::SettingArgs;
pub use supervise::is_temporary;
pub use timers::TimerArgs;

/// With the C library's allocator, a node spends a fifth of its CPU time on allocation.
/// It is declared here for all three executables, because the other two are not optimized.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// The options with which the allocator returns free memory at once and uses no huge pages. With
/// its defaults, a busy node is up to twice as large. It reads them only when the process starts.
const FRUGAL_ALLOCATOR: [(&str, &str); 2] =
    [("MIMALLOC_PURGE_DELAY", "0"), ("MIMALLOC_ALLOW_THP", "0")];

/// The memory limit below which a node uses those options. Without them, a bulk load has briefly
/// taken a node to 2 GB.
const FRUGAL_BELOW_BYTES: usize = 3 << 30;

/// Runs `main` on `runtime`.
///
/// The scheduler's loop is compiled into the crate that calls [`Runtime::block_on`]. This function
/// lets the unoptimized command line run a gateway or a benchmark on an optimized loop.
#[inline(never)]
pub fn block_on(runtime: &Runtime, main: LocalBoxFuture<'_, ()>) {
    runtime.block_on(main);
}

/// The Atoll server. Use `atoll` to read and write data and to administer a cluster.
#[derive(Parser)]
#[command(name = "atolld", version, arg_required_else_help = true)]
#[command(after_help = "\
Exit codes: 0 stopped on request, 1 other error, 2 invalid arguments, settings or data directory,
10 storage error, 12 the node was removed from the ring.")]
pub struct Arguments {
    /// The command to run.
    #[command(subcommand)]
    pub command: ServerCommand,
}

/// The commands of `atolld`.
#[derive(Subcommand)]
#[expect(missing_docs, reason = "a comment would replace the help text of the command")]
pub enum ServerCommand {
    #[command(flatten)]
    Node(NodeCommand),
    Probe(probe::ProbeArgs),
}

/// Run a node.
#[derive(Subcommand)]
pub enum NodeCommand {
    /// Run a node in the foreground until it is stopped
    ///
    /// Each setting is a flag, an environment variable and a key in the configuration file. The
    /// items of a list are separated by commas. Logs are written to standard error.
    /// SIGTERM and Ctrl-C trigger a graceful shutdown, and a second signal stops the node at once.
    /// Acknowledged writes are on disk however the node stops.
    #[command(after_help = "\
Examples:
  atolld run --credentials /etc/atoll/node --data /var/lib/atoll \\
      --join a:7400,b:7400,c:7400 --bootstrap-expect 3       on every host, at every start
  atoll cluster init solo                                    a single node, without --join
  atolld run --credentials solo/node --data data --bootstrap-expect 1
  atolld run --config /etc/atoll/n1/node.toml                a node from `cluster init --node`

A host with data restarts. An empty host joins the cluster that --join leads to, or recovers if it
was a member. Hosts found a cluster only if all that --join lists are running and empty, and only
once: within 24 hours of `atoll cluster init`, or else with --first-start.")]
    Run {
        /// The settings
        #[command(flatten)]
        settings: SettingArgs,

        /// Declare that an empty data directory is not a data loss: start a node that has a `view`
        /// for the first time, or found a cluster with credentials that are old or were used before
        #[arg(long)]
        first_start: bool,

        /// Fault injection
        #[command(flatten)]
        faults: FaultArgs,

        /// Shorter delays for tests
        #[command(flatten)]
        timers: TimerArgs,
    },
}

/// Runs a node until it receives SIGTERM or SIGINT, or until it fails. Returns the exit code.
pub fn run(command: NodeCommand) -> ExitCode {
    let NodeCommand::Run { settings, first_start, faults, timers } = command;
    let sources = settings.sources();
    // The format also applies to errors in the other settings.
    if let Some(Ok(format)) = sources.text("log_format").map(str::parse) {
        logging::select_format(format);
    }
    let faults = match faults.faults() {
        Ok(faults) => faults,
        Err(error) => return report(Exit::Refused, error),
    };
    // Every file that the node creates is private to its user.
    rustix::process::umask(rustix::fs::Mode::RWXG | rustix::fs::Mode::RWXO);
    abort_on_panic();
    let mut config = match NodeConfig::from_sources(sources) {
        Ok(config) => config,
        Err(error) => return report(Exit::Refused, error),
    };
    logging::select_format(config.log_format);
    if let Err(error) = logging::init(config.log.as_deref()) {
        return report(Exit::Refused, error);
    }
    let limit = config.memory_limit.or_else(atoll_transport::memory_limit::detect);
    if limit.is_some_and(|bytes| bytes < FRUGAL_BELOW_BYTES)
        && std::env::var_os(FRUGAL_ALLOCATOR[0].0).is_none()
    {
        let error = restart(&FRUGAL_ALLOCATOR);
        tracing::warn!(%error, "the allocator keeps its defaults, and may exceed the memory limit");
    }
    config.timers = timers.timers();
    config.simulated_wan = timers.simulated_wan;
    match supervise::run(config, first_start, faults) {
        Ok(()) => ExitCode::SUCCESS,
        Err(supervise::ServerError::Node(NodeRunError::Superseded)) => {
            report(Exit::Other, restart(&[]))
        }
        Err(error) => report(error.exit_code(), error),
    }
}

/// Replaces the process with a new one that has the same arguments and further variables.
/// Returns only on failure.
fn restart(variables: &[(&str, &str)]) -> std::io::Error {
    use std::os::unix::process::CommandExt as _;
    let mut arguments = std::env::args_os();
    let name = arguments.next().unwrap_or_default();
    let program = std::env::current_exe().ok().filter(|path| path.exists());
    let mut command = std::process::Command::new(program.unwrap_or(name.into()));
    let error = command.args(arguments).envs(variables.iter().copied()).exec();
    std::io::Error::other(format!("cannot restart the node: {error}"))
}

/// Returns the descriptions of all metrics: those of every process, of a node, of the gateways, and
/// of the HTTP gateway's summary of the cluster.
pub fn metric_descriptions() -> [Vec<MetricDescription>; 4] {
    [
        process::metric_descriptions(),
        atoll_node::metric_descriptions(),
        atoll_gateway::metrics::descriptions(),
        atoll_gateway::http::cluster_metric_descriptions(),
    ]
}

/// Makes a panic abort the process before it unwinds. A node that continued could acknowledge
/// writes from state that was left half-updated. The threads of the embedded gateways are exempt
/// unless they are running the node's code. A panic in a gateway ends one connection.
fn abort_on_panic() {
    let print_message = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        print_message(panic);
        if !atoll_gateway::embedded::is_gateway_thread() || atoll_node::is_in_direct_call() {
            std::process::abort();
        }
    }));
}

fn exit_code(error: &NodeRunError) -> Exit {
    match error {
        // A service manager should keep restarting a node whose network is not up yet.
        NodeRunError::Listen(error) if is_temporary(&error.source) => Exit::Other,
        NodeRunError::Config(_)
        | NodeRunError::Directory(_)
        | NodeRunError::Conflict(_)
        | NodeRunError::Faults { .. }
        | NodeRunError::Listen(_)
        | NodeRunError::Duplicate(_)
        | NodeRunError::Copied { .. } => Exit::Refused,
        NodeRunError::Threads(_) | NodeRunError::Superseded => Exit::Other,
        NodeRunError::Removed { .. } => Exit::Removed,
        NodeRunError::Storage(_) | NodeRunError::Engine { .. } | NodeRunError::Isolated(_) => {
            Exit::StorageFailed
        }
    }
}

/// Prints an error. Control characters are escaped, because the text may quote a file.
fn report(exit: Exit, error: impl Display) -> ExitCode {
    if logging::is_json() {
        logging::write_json(tracing::Level::ERROR, &error.to_string());
        return ExitCode::from(exit as u8);
    }
    let mut text = String::new();
    for character in error.to_string().chars() {
        if character.is_control() && !matches!(character, '\n' | '\t') {
            text.extend(character.escape_default())
        } else {
            text.push(character)
        }
    }
    // A failure to write must not change the exit code.
    let _ = writeln!(std::io::stderr(), "error: {text}");
    ExitCode::from(exit as u8)
}

/// Prints a usage error or the requested help, and returns the exit code.
pub fn report_usage(error: &clap::Error) -> ExitCode {
    if error.use_stderr() && logging::is_json() {
        report(Exit::Refused, error)
    } else {
        error.exit()
    }
}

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
    fn panic_in_an_embedded_gateway_does_not_abort_the_process() {
        const IS_CHILD: &str = "ATOLL_TEST_IS_CHILD";
        if std::env::var_os(IS_CHILD).is_some() {
            abort_on_panic();
            for threads in [1, 2] {
                let (sender, receiver) = std::sync::mpsc::channel();
                let main = move || async move {
                    let task = tokio::spawn(async { panic!("deliberate") });
                    sender.send(task.await.is_err()).unwrap();
                };
                atoll_gateway::embedded::spawn(threads.try_into().unwrap(), main).unwrap();
                assert_eq!(receiver.recv(), Ok(true));
            }
            return;
        }
        let mut child = std::process::Command::new(std::env::current_exe().unwrap());
        child.arg("panic_in_an_embedded").env(IS_CHILD, "1").current_dir(std::env::temp_dir());
        let output = child.output().unwrap();
        assert!(output.status.success(), "{output:?}");
    }

    /// These are the conventions that `promtool check metrics` enforces.
    #[test]
    fn metric_names_are_unique_and_follow_prometheus_conventions() {
        let mut seen = std::collections::BTreeSet::new();
        for MetricDescription { name, kind, help } in metric_descriptions().concat() {
            assert!(seen.insert(name), "duplicate metric {name}");
            assert_eq!(name.ends_with("_total"), kind == "counter", "{name}");
            assert!(help.ends_with('.') && !help.contains(['\n', '\\']), "{name}: {help}");
            assert!(!["_ms", "_micros", "_count", "_sum"].iter().any(|end| name.ends_with(end)));
        }
    }
}
