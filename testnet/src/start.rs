//! Starts node processes and waits until they are ready.
//!
//! A node that exits during startup is detected immediately, because it is still a child process.
//! The error includes its exit status and its last log lines.

use std::{
    collections::BTreeSet,
    fmt::Display,
    fs::{self, OpenOptions},
    io::{self, Read as _, Seek as _, SeekFrom},
    os::unix::process::ExitStatusExt as _,
    path::{Path, PathBuf},
    process::{ExitStatus, Stdio},
    sync::Arc,
    time::Duration,
};

use atoll_cli::exit::{CliError, CliResult, Exit};
use atoll_node::storage::directory::DataDirectory;
use atoll_ring::NodeId;
use itertools::Itertools;
use rustix::process::Signal;
use tokio::{
    process::{Child, Command},
    task::JoinSet,
    time::{Instant, sleep, timeout},
};

use crate::{
    executables::{self, Executables},
    failed,
    files::FileError,
    grow,
    node::TestnetNode,
    pid_file::ProcessCondition,
    poll,
    probe::NodeProbe,
    stop::Outage,
    testnet::Testnet,
    usage::ProcessUsage,
};

/// The executables, arguments and timeouts used to start and stop nodes, and the receiver of
/// progress reports.
#[derive(Clone)]
pub struct Launcher {
    /// The server, called as `SERVER run --config FILE [--first-start] [ARGUMENTS]`.
    pub server: PathBuf,
    /// The `atoll` executable, which runs the gateway.
    pub program: PathBuf,
    /// The directory that replaces that of both executables, also for later starts.
    pub executables: Option<Executables>,
    /// Extra arguments for each node, for this start only. `--allow-faults` is added automatically
    /// if the testnet allows faults.
    pub node_arguments: Vec<String>,
    /// The time for which a starting node may be idle. It is extended for as long as the node
    /// reads, writes or computes. It is multiplied for more than seven nodes. Default 20 s.
    pub ready_timeout: Duration,
    /// Shutdown timeout, after which a node is killed. Default 10 s.
    pub stop_timeout: Duration,
    /// Receives each line of progress. By default it prints the line to stderr.
    pub progress: Arc<dyn Fn(&str) + Send + Sync>,
}

/// Spawns the nodes that are not running, without waiting for them. The testnet's lock must be
/// held.
///
/// # Errors
/// A process cannot be started or a file cannot be read.
pub fn spawn_missing(testnet: &Testnet, launcher: &Launcher, nodes: &[TestnetNode]) -> CliResult {
    for node in nodes {
        if !node.has_process()? {
            launcher.spawn(testnet, node)?;
        }
    }
    Ok(())
}

/// Starts the nodes that are not running and waits until all are ready. On failure or interruption,
/// stops the nodes that it started. Nodes that were removed from the ring are skipped, unless all
/// of them were. Returns the nodes that it started. The testnet's lock must be held.
pub async fn start(
    testnet: &Testnet,
    launcher: &Launcher,
    nodes: Vec<TestnetNode>,
    interrupted: impl Future<Output = ()>,
) -> CliResult<Vec<TestnetNode>> {
    let mut started = Vec::new();
    let outcome = tokio::select! { biased;
        () = interrupted => Err(interrupted_error()),
        outcome = start_all(testnet, launcher, nodes, &mut started) => outcome,
    };
    if outcome.is_err() {
        Outage::Stop.begin_on_running(&started, launcher).await?;
    }
    outcome.map(|_| started)
}

/// Returns the error for Ctrl-C during a start.
pub(crate) fn interrupted_error() -> CliError {
    CliError::new(Exit::Interrupted, "interrupted; all nodes started by this command were stopped")
}

/// The environment variable for a node's default thread count. If it is unset, the nodes of a
/// testnet divide the cores evenly.
const THREADS: &str = "ATOLL_THREADS";

/// The `ATOLL_*` variables that the processes of a testnet inherit. Any other belongs to the user's
/// application, or like `ATOLL_DATA` to a different node on this host.
const INHERITED: [&str; 8] = [
    "ATOLL_HOME",
    "ATOLL_LOG",
    THREADS,
    "ATOLL_MEMORY_LIMIT",
    "ATOLL_SLOW_REQUEST_THRESHOLD",
    "ATOLL_UNVERIFIED_START",
    "ATOLL_GC_PERIOD",
    "ATOLL_RECOVERY_DELAY",
];

impl Launcher {
    /// Returns a launcher that uses the executables installed next to the running one.
    ///
    /// # Errors
    /// `atoll` cannot be found.
    pub fn current() -> CliResult<Launcher> {
        Ok(Launcher {
            // Stopping nodes must work without the server. Starting one reports that it is missing.
            server: atoll_cli::program::locate("atolld").unwrap_or_else(|_| "atolld".into()),
            program: atoll_cli::program::locate("atoll").map_err(failed)?,
            executables: None,
            node_arguments: Vec::new(),
            ready_timeout: Duration::from_secs(20),
            stop_timeout: Duration::from_secs(10),
            progress: Arc::new(|line| eprintln!("{line}")),
        })
    }

    /// Returns a launcher that reports no progress.
    #[must_use]
    pub fn silent(&self) -> Launcher {
        Launcher { progress: Arc::new(|_| {}), ..self.clone() }
    }

    /// Reports a line of progress.
    pub(crate) fn report(&self, line: &str) {
        (self.progress)(line);
    }

    /// Reports what has happened to a node or a gateway.
    pub(crate) fn report_node(&self, name: impl Display, text: &str) {
        self.report(&format!("  {name:<3} {text}"));
    }

    /// Returns the timeout for the testnet's lock, which covers another command's start or stop.
    pub fn lock_timeout(&self) -> Duration {
        self.ready_timeout.max(self.stop_timeout) + Duration::from_secs(5)
    }

    /// Returns a command that runs `program` for the node or gateway with this directory.
    pub(crate) fn command(&self, program: &Path, dir: &Path) -> Result<Command, FileError> {
        let mut command =
            Command::new(executables::select(program, dir, self.executables.as_ref())?);
        for (name, _) in std::env::vars_os() {
            if name.as_encoded_bytes().starts_with(b"ATOLL_")
                && !INHERITED.iter().any(|it| name == *it)
            {
                command.env_remove(name);
            }
        }
        command.current_dir(dir);
        Ok(command)
    }

    /// Starts the process of a node.
    pub(crate) fn spawn(&self, testnet: &Testnet, node: &TestnetNode) -> CliResult<StartingNode> {
        let mut command = self.command(&self.server, node.dir())?;
        command.args(["run", "--config"]).arg(node.config());
        if node.is_first_start() {
            command.arg("--first-start");
        }
        if testnet.spec.allow_faults && !self.node_arguments.iter().any(|it| it == ALLOW_FAULTS) {
            command.arg(ALLOW_FAULTS);
        }
        if testnet.spec.rtt.is_some() {
            command.arg("--simulated-wan").arg(testnet.wan_file());
        }
        if std::env::var_os(THREADS).is_none() {
            let cores = std::thread::available_parallelism().map_or(1, usize::from);
            command.env(THREADS, (cores / testnet.nodes().len().max(1)).max(1).to_string());
        }
        command
            .args(testnet.spec.unverified_start.map(|mode| format!("--unverified-start={mode}")));
        command.args(&self.node_arguments);
        let started_at = Instant::now();
        let (child, log_from) = spawn_detached(command, &node.log())
            .map_err(|error| failed(format!("{} could not be started: {error}", node.id)))?;
        node.process().record_child(&child)?;
        Ok(StartingNode { node: node.clone(), child, log_from, started_at })
    }
}

/// Spawns a detached process with its output appended to the log at `path`. Also returns the offset
/// at which its output begins.
///
/// The process gets its own process group, so Ctrl-C does not reach it. It inherits no other file
/// descriptors, because a lock or pipe from the calling script would otherwise stay open for as
/// long as the process runs.
pub(crate) fn spawn_detached(mut command: Command, path: &Path) -> Result<(Child, u64), FileError> {
    let log = OpenOptions::new()
        .append(true)
        .create(true)
        .open(path)
        .map_err(FileError::context("open", path))?;
    let log_from = log.metadata().map_err(FileError::context("read", path))?.len();
    let stderr_log = log.try_clone().map_err(FileError::context("open", path))?;
    command.stdin(Stdio::null()).stdout(log).stderr(stderr_log).process_group(0);
    // files opened by Rust already have CLOEXEC
    close_fds::set_fds_cloexec_threadsafe(AFTER_STDERR, &[]);
    let program = PathBuf::from(command.as_std().get_program());
    Ok((command.spawn().map_err(FileError::context("run", &program))?, log_from))
}

/// A node whose process was just started.
pub(crate) struct StartingNode {
    node: TestnetNode,
    child: Child,
    log_from: u64,
    started_at: Instant,
}

impl StartingNode {
    /// Waits until the node is ready or its process exits.
    async fn ready(mut self, probe: NodeProbe, limit: Duration) -> CliResult<WaitOutcome> {
        let node = &self.node;
        let status = tokio::select! { biased;
            status = self.child.wait() => status.map_err(failed)?,
            readiness = until_ready_or_idle(&probe, node, limit, self.log_from) => {
                readiness?;
                return Ok(WaitOutcome::Ready(node.id, Some(self.started_at.elapsed())));
            }
        };
        node.process().forget()?;
        // The node uses the same exit codes as the CLI.
        let exit = match status.code() {
            Some(2) => Exit::Refused,
            Some(10) => Exit::StorageFailed,
            Some(12) => return Ok(WaitOutcome::Removed(node.id)),
            _ => Exit::Other,
        };
        let message = format!("{} did not become ready: it {}", node.id, describe_exit(status));
        Err(CliError::new(exit, with_log(message, node, self.log_from)))
    }
}

/// Starts stopped nodes, resumes paused ones and waits until all are ready or one fails. Adds each
/// spawned node to `started` immediately. Returns the number of nodes started or resumed. Nodes
/// that have left the ring are removed from the testnet.
pub(crate) async fn start_all(
    testnet: &Testnet,
    launcher: &Launcher,
    nodes: Vec<TestnetNode>,
    started: &mut Vec<TestnetNode>,
) -> CliResult<usize> {
    check_formats(testnet)?;
    let probe = NodeProbe::open(testnet)?;
    let limit = launcher.ready_timeout * probe.slowdown;
    let mut waits = JoinSet::new();
    let mut changed = 0;
    let mut removed = BTreeSet::new();
    let wanted = nodes.iter().map(|node| node.id).collect_vec();
    for node in nodes {
        if let ProcessCondition::Paused(_) = node.condition()? {
            node.process().signal(Signal::CONT)?;
            launcher.report_node(node.id, "resumed");
            changed += 1;
        }
        // A node without a process is reported as exited at once, and is then started.
        waits.spawn(wait_for_existing(node, probe.clone(), limit));
    }
    loop {
        let Ok(wait) = timeout(limit + limit / 10, waits.join_next()).await else {
            launcher.report("  waiting for nodes that are still starting");
            continue;
        };
        let Some(wait) = wait else { break };
        match wait.expect("waiting does not panic")? {
            WaitOutcome::Ready(node, after) => {
                let time =
                    after.map_or(", already running".into(), |it| format!(" after {}", ms(it)));
                launcher.report_node(node, &format!("\x1b[32mready\x1b[0m{time}"));
            }
            WaitOutcome::Exited(node) => {
                let starting = launcher.spawn(testnet, &node)?;
                started.push(node);
                changed += 1;
                waits.spawn(starting.ready(probe.clone(), limit));
            }
            WaitOutcome::Removed(node) => {
                removed.insert(node);
            }
        }
    }
    if changed > 0 {
        let gone = grow::sync_removed_nodes(testnet, launcher, &removed).await?;
        if wanted.iter().all(|node| gone.contains(node)) {
            let message = format!(
                "{} {} no longer in the ring and cannot rejoin with the same node ID",
                wanted.iter().join(", "),
                if wanted.len() == 1 { "is" } else { "are" }
            );
            return Err(CliError::new(Exit::Removed, message).hint("atoll testnet add"));
        }
    }
    // Wait even if all were running: `spawn_missing` may have just started them.
    let mut running = Vec::new();
    for node in testnet.nodes() {
        if node.is_running()? {
            running.push(node);
        }
    }
    probe.until_connected(&running, CONNECT_TIMEOUT).await;
    Ok(changed)
}

/// Fails if any node has data of another format. Starting only the nodes that have no data yet
/// would leave a testnet that no version can run.
pub(crate) fn check_formats(testnet: &Testnet) -> CliResult {
    let hint = "to discard this testnet and its data: atoll testnet down --remove";
    testnet
        .nodes()
        .iter()
        .try_for_each(|node| DataDirectory::check_format(&node.data()))
        .map_err(|error| CliError::refused(error).hint(hint))
}

/// The result of waiting for one node.
enum WaitOutcome {
    /// The node is ready. Includes the startup time if this command started it.
    Ready(NodeId, Option<Duration>),
    /// The node had no process, or that process exited during the wait.
    Exited(TestnetNode),
    /// The node exited because it was removed from the ring.
    Removed(NodeId),
}

/// Polls a node until it is ready, and records that it was. Fails if it is neither ready after
/// `limit` nor was busy in the second half of that time; otherwise the time starts again. The error
/// quotes the log after offset `log_from`.
async fn until_ready_or_idle(
    probe: &NodeProbe,
    node: &TestnetNode,
    limit: Duration,
    log_from: u64,
) -> CliResult {
    let usage = || match node.condition() {
        Ok(ProcessCondition::Running(process)) => ProcessUsage::read(process.pid),
        _ => None,
    };
    loop {
        let mut halfway = None;
        let sample = async {
            sleep(limit / 2).await;
            halfway = usage();
            std::future::pending().await
        };
        let reason = tokio::select! { biased;
            readiness = probe.until_ready(node, limit) => match readiness {
                Ok(_) => return Ok(node.mark_was_ready()?),
                Err(reason) => reason,
            },
            never = sample => never,
        };
        if !usage().zip(halfway).is_some_and(|(now, before)| now.was_busy(&before, limit / 2)) {
            let seconds = limit.as_secs();
            let message = format!("{} did not become ready within {seconds} s: {reason}", node.id);
            return Err(failed(with_log(message, node, log_from)));
        }
    }
}

/// Polls a node that another command may have started until it is ready or has no process.
async fn wait_for_existing(
    node: TestnetNode,
    probe: NodeProbe,
    limit: Duration,
) -> CliResult<WaitOutcome> {
    let gone = async {
        while node.has_process().unwrap_or(false) {
            poll::pause().await;
        }
    };
    tokio::select! { biased;
        () = gone => Ok(WaitOutcome::Exited(node.clone())),
        readiness = until_ready_or_idle(&probe, &node, limit, 0) => {
            readiness.map(|()| WaitOutcome::Ready(node.id, None))
        }
    }
}

/// Adds the last lines of a node's log after offset `from` to the message of a failed start.
fn with_log(mut message: String, node: &TestnetNode, from: u64) -> String {
    let lines = last_lines(&node.log(), from);
    if lines.is_empty() {
        message.push_str("\n  its log is empty");
    }
    message.extend(lines.iter().map(|line| format!("\n  | {line}")));
    format!(
        "{message}\n  its log: {}\n  all nodes started by this command were stopped",
        node.log().display()
    )
}

/// Formats a duration in milliseconds, with one decimal below 10 ms.
pub(crate) fn ms(time: Duration) -> String {
    if time < Duration::from_millis(10) {
        format!("{:.1} ms", time.as_secs_f64() * 1000.0)
    } else {
        format!("{} ms", time.as_millis())
    }
}

/// Returns the last lines of a log after offset `from`, or no lines if it cannot be read.
pub(crate) fn last_lines(log: &Path, from: u64) -> Vec<String> {
    let read = || -> io::Result<String> {
        let mut file = fs::File::open(log)?;
        let end = file.metadata()?.len();
        file.seek(SeekFrom::Start(from.max(end.saturating_sub(LAST_BYTES_MAX))))?;
        let mut bytes = Vec::new();
        file.read_to_end(&mut bytes)?;
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    };
    let text = read().unwrap_or_default();
    text.lines().tail(LAST_LINES_MAX).map(str::to_owned).collect()
}

fn describe_exit(status: ExitStatus) -> String {
    match (status.code(), status.signal()) {
        (Some(code), _) => format!("exited with status {code}"),
        (None, Some(signal)) => format!("was killed by signal {signal}"),
        (None, None) => format!("exited: {status}"),
    }
}

/// The first file descriptor after the standard streams.
const AFTER_STDERR: i32 = 3;

/// The server flag that enables fault injection.
const ALLOW_FAULTS: &str = "--allow-faults";

/// Time allowed for ready nodes to connect to each other. Exceeding it is not an error.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// The number of log lines included in an error.
const LAST_LINES_MAX: usize = 10;

const LAST_BYTES_MAX: u64 = 16 << 10;
