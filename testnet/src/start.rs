//! Starts node processes and waits until they are ready.
//!
//! A node that exits during startup is detected immediately, because it is still a child process.
//! The error includes its exit status and its last log lines.

use std::{
    collections::BTreeSet,
    fs::{self, OpenOptions},
    io::{self, Read as _, Seek as _, SeekFrom},
    os::unix::process::ExitStatusExt as _,
    path::{Path, PathBuf},
    process::{ExitStatus, Stdio},
    time::Duration,
};

use atoll_node::storage::directory::{DataDirectory, DirectoryError};
use atoll_ring::NodeId;
use rustix::process::Signal;
use tokio::{
    process::{Child, Command},
    task::JoinSet,
    time::{Instant, sleep, timeout},
};

use crate::{
    event::{EventSink, TestnetEvent},
    files::FileError,
    grow,
    node::TestnetNode,
    pid_file::ProcessCondition,
    poll,
    probe::{NodeProbe, ProbeError},
    stop::stop_running,
    testnet::{Testnet, TestnetOpenError},
    usage::ProcessUsage,
};

/// The executables, arguments and timeouts used to start and stop nodes.
#[derive(Clone, Debug)]
pub struct Launcher {
    /// The server, called as `SERVER run --config FILE [--first-start] [ARGUMENTS]`.
    pub server: PathBuf,
    /// The `atoll` executable, which runs the gateway.
    pub program: PathBuf,
    /// Extra arguments for each node, for this start only. `--allow-faults` is added automatically
    /// if the testnet allows faults.
    pub node_arguments: Vec<String>,
    /// The time for which a starting node may be idle. It is extended for as long as the node
    /// reads, writes or computes. It is multiplied for more than seven nodes. Default 20 s.
    pub ready_timeout: Duration,
    /// Shutdown timeout, after which a node is killed. Default 10 s.
    pub stop_timeout: Duration,
}

/// An error from starting nodes.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// Its process could not be started.
    #[error("{node} could not be started: cannot run atolld: {source}")]
    Spawn {
        /// The node.
        node: NodeId,
        /// The cause.
        source: io::Error,
    },
    /// Its process exited.
    #[error("{node} did not become ready: it {}", describe_exit(*status))]
    Exited {
        /// The node.
        node: NodeId,
        /// The exit status.
        status: ExitStatus,
        /// The last log lines since this start.
        last_lines: Vec<String>,
        /// The log.
        log: PathBuf,
    },
    /// The process is running but did not become ready in time.
    #[error("{node} did not become ready within {} s: {reason}", limit.as_secs())]
    Timeout {
        /// The node.
        node: NodeId,
        /// The result of the last status request.
        reason: String,
        /// The timeout.
        limit: Duration,
        /// The last log lines since this start.
        last_lines: Vec<String>,
        /// The log.
        log: PathBuf,
    },
    /// All requested nodes have been removed from the ring.
    #[error(
        "{} no longer in the ring and cannot rejoin with the same node ID",
        nodes_with_verb(nodes)
    )]
    NoMembers {
        /// The requested nodes.
        nodes: Vec<NodeId>,
    },
    /// A data directory was written by another version.
    #[error(transparent)]
    Format(#[from] DirectoryError),
    /// The status probe cannot be opened.
    #[error(transparent)]
    Probe(#[from] ProbeError),
    /// The membership file cannot be read or written.
    #[error(transparent)]
    Open(#[from] TestnetOpenError),
    /// A file operation failed.
    #[error(transparent)]
    File(#[from] FileError),
    /// The user interrupted the command.
    #[error("interrupted")]
    Interrupted,
}

impl StartError {
    /// Returns the node that failed, if the error concerns one node.
    #[must_use]
    pub fn node(&self) -> Option<NodeId> {
        match self {
            StartError::Spawn { node, .. }
            | StartError::Exited { node, .. }
            | StartError::Timeout { node, .. } => Some(*node),
            StartError::NoMembers { .. }
            | StartError::Format(_)
            | StartError::Probe(_)
            | StartError::Open(_)
            | StartError::File(_)
            | StartError::Interrupted => None,
        }
    }

    /// Returns the failed node's last log lines and the path of its log.
    #[must_use]
    pub fn log(&self) -> Option<(&[String], &Path)> {
        match self {
            StartError::Exited { last_lines, log, .. }
            | StartError::Timeout { last_lines, log, .. } => Some((last_lines, log)),
            StartError::Spawn { .. }
            | StartError::NoMembers { .. }
            | StartError::Format(_)
            | StartError::Probe(_)
            | StartError::Open(_)
            | StartError::File(_)
            | StartError::Interrupted => None,
        }
    }
}

/// Spawns the nodes that are not running, without waiting for them. The testnet's lock must be
/// held.
///
/// # Errors
/// A process cannot be started or a file cannot be read.
pub fn spawn_missing(
    testnet: &Testnet,
    launcher: &Launcher,
    nodes: &[TestnetNode],
) -> Result<(), StartError> {
    for node in nodes {
        if !node.has_process()? {
            launcher.spawn(testnet, node)?;
        }
    }
    Ok(())
}

/// Starts the nodes that are not running and waits until all are ready. On failure or interruption,
/// stops the nodes that it started. Nodes that were removed from the ring are skipped, unless all
/// of them were. The testnet's lock must be held.
///
/// # Errors
/// See [`StartError`].
pub async fn start(
    testnet: &Testnet,
    launcher: &Launcher,
    nodes: Vec<TestnetNode>,
    interrupted: impl Future<Output = ()>,
    on_event: EventSink<'_>,
) -> Result<(), StartError> {
    let mut started = Vec::new();
    let outcome = tokio::select! { biased;
        () = interrupted => Err(StartError::Interrupted),
        outcome = start_all(testnet, launcher, nodes, &mut started, on_event) => outcome.map(|_| ()),
    };
    if outcome.is_err() {
        stop_running(started, launcher.stop_timeout, on_event).await?;
    }
    outcome
}

/// The environment variable for a node's default thread count. If it is unset, the nodes of a
/// testnet divide the cores evenly.
const THREADS: &str = "ATOLL_THREADS";

/// The `ATOLL_*` variables that the processes of a testnet inherit. Any other belongs to the user's
/// application, or like `ATOLL_DATA` to a different node on this host.
const INHERITED: [&str; 6] = [
    "ATOLL_HOME",
    "ATOLL_LOG",
    THREADS,
    "ATOLL_UNVERIFIED_START",
    "ATOLL_GC_PERIOD",
    "ATOLL_RECOVERY_DELAY",
];

/// Returns a command for one of Atoll's executables that runs as part of a testnet.
pub fn testnet_command(program: &Path) -> Command {
    let mut command = Command::new(program);
    for name in std::env::vars_os().map(|(name, _)| name) {
        if name.as_encoded_bytes().starts_with(b"ATOLL_") && !INHERITED.iter().any(|it| name == *it)
        {
            command.env_remove(name);
        }
    }
    command
}

impl Launcher {
    /// Returns a launcher that uses the executables installed next to the running one.
    ///
    /// # Errors
    /// `atoll` cannot be found.
    pub fn current() -> io::Result<Launcher> {
        Ok(Launcher {
            // Stopping nodes must work without the server. Starting one reports that it is missing.
            server: atoll_cli::program::locate("atolld").unwrap_or_else(|_| "atolld".into()),
            program: atoll_cli::program::locate("atoll")?,
            node_arguments: Vec::new(),
            ready_timeout: Duration::from_secs(20),
            stop_timeout: Duration::from_secs(10),
        })
    }

    /// Returns the timeout for the testnet's lock, which covers another command's start or stop.
    #[must_use]
    pub fn lock_timeout(&self) -> Duration {
        self.ready_timeout.max(self.stop_timeout) + Duration::from_secs(5)
    }

    fn allows_faults(&self) -> bool {
        self.node_arguments.iter().any(|argument| argument == ALLOW_FAULTS)
    }

    /// Starts the process of a node.
    pub(crate) fn spawn(
        &self,
        testnet: &Testnet,
        node: &TestnetNode,
    ) -> Result<StartingNode, StartError> {
        let mut command = testnet_command(&self.server);
        command.args(["run", "--config"]).arg(node.config());
        if node.is_first_start() {
            command.arg("--first-start");
        }
        if testnet.spec().allow_faults && !self.allows_faults() {
            command.arg(ALLOW_FAULTS);
        }
        if testnet.spec().rtt.is_some() {
            command.arg("--simulated-wan").arg(testnet.wan_file());
        }
        if std::env::var_os(THREADS).is_none() {
            let cores = std::thread::available_parallelism().map_or(1, usize::from);
            command.env(THREADS, (cores / testnet.nodes().len().max(1)).max(1).to_string());
        }
        command
            .args(testnet.spec().unverified_start.map(|mode| format!("--unverified-start={mode}")));
        command.args(&self.node_arguments);
        command.current_dir(node.dir());
        let started_at = Instant::now();
        let (child, log_from) = spawn_detached(command, &node.log())?;
        let child = child.map_err(|source| StartError::Spawn { node: node.id, source })?;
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
pub(crate) fn spawn_detached(
    mut command: Command,
    path: &Path,
) -> Result<(io::Result<Child>, u64), FileError> {
    let log = OpenOptions::new().append(true).create(true).open(path);
    let log = log.map_err(FileError::context("open", path))?;
    let log_from = log.metadata().map_err(FileError::context("read", path))?.len();
    let stderr_log = log.try_clone().map_err(FileError::context("open", path))?;
    command.stdin(Stdio::null()).stdout(log).stderr(stderr_log).process_group(0);
    // files opened by Rust already have CLOEXEC
    close_fds::set_fds_cloexec_threadsafe(AFTER_STDERR, &[]);
    Ok((command.spawn(), log_from))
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
    async fn ready(mut self, probe: NodeProbe, limit: Duration) -> Result<WaitOutcome, StartError> {
        let outcome = tokio::select! { biased;
            status = self.child.wait() => {
                Err(status.map_err(|source| StartError::Spawn { node: self.node.id, source })?)
            }
            readiness = until_ready_or_idle(&probe, &self.node, limit) => Ok(readiness),
        };
        let log = self.node.log();
        let node = self.node.id;
        let last_lines = || last_lines(&log, self.log_from);
        match outcome {
            Ok(Ok(())) => {
                self.node.mark_was_ready()?;
                Ok(WaitOutcome::Ready(self.node, Some(self.started_at.elapsed())))
            }
            Ok(Err(reason)) => {
                Err(StartError::Timeout { node, reason, limit, last_lines: last_lines(), log })
            }
            Err(status) if status.code() == Some(REMOVED_EXIT_CODE) => {
                self.node.process().forget()?;
                Ok(WaitOutcome::Removed(node))
            }
            Err(status) => {
                self.node.process().forget()?;
                Err(StartError::Exited { node, status, last_lines: last_lines(), log })
            }
        }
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
    on_event: EventSink<'_>,
) -> Result<usize, StartError> {
    check_formats(testnet)?;
    let probe = NodeProbe::open(testnet)?;
    let limit = launcher.ready_timeout * probe.slowdown;
    let mut waits = JoinSet::new();
    let (mut changed, mut removed) = (0, BTreeSet::new());
    let wanted: Vec<NodeId> = nodes.iter().map(|node| node.id).collect();
    for node in nodes {
        match node.condition()? {
            ProcessCondition::Running(_) => {
                waits.spawn(wait_for_existing(node, probe.clone(), limit));
            }
            ProcessCondition::Paused(_) => {
                node.signal(Signal::CONT)?;
                on_event(TestnetEvent::Resumed { node: node.id });
                changed += 1;
                waits.spawn(wait_for_existing(node, probe.clone(), limit));
            }
            ProcessCondition::Stopped | ProcessCondition::Dead => {
                let starting = launcher.spawn(testnet, &node)?;
                started.push(node);
                changed += 1;
                waits.spawn(starting.ready(probe.clone(), limit));
            }
        }
    }
    loop {
        let Ok(wait) = timeout(limit + limit / 10, waits.join_next()).await else {
            on_event(TestnetEvent::StillStarting);
            continue;
        };
        let Some(wait) = wait else { break };
        match wait.expect("waiting does not panic")? {
            WaitOutcome::Ready(node, after) => {
                on_event(TestnetEvent::Ready { node: node.id, after })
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
        let gone =
            grow::sync_removed_nodes(testnet, &removed, launcher.stop_timeout, on_event).await?;
        if wanted.iter().all(|node| gone.contains(node)) {
            return Err(StartError::NoMembers { nodes: wanted });
        }
    }
    // Wait even if all were running: `spawn_missing` may have just started them.
    let mut running = Vec::new();
    for node in testnet.nodes() {
        if matches!(node.condition()?, ProcessCondition::Running(_)) {
            running.push(node);
        }
    }
    probe.until_connected(&running, CONNECT_TIMEOUT).await;
    Ok(changed)
}

/// Fails if any node has data of another format. Starting only the nodes that have no data yet
/// would leave a testnet that no version can run.
pub(crate) fn check_formats(testnet: &Testnet) -> Result<(), StartError> {
    Ok(testnet.nodes().iter().try_for_each(|node| DataDirectory::check_format(&node.data()))?)
}

/// The result of waiting for one node.
enum WaitOutcome {
    /// The node is ready. Includes the startup time if this command started it.
    Ready(TestnetNode, Option<Duration>),
    /// The node's existing process exited during the wait.
    Exited(TestnetNode),
    /// The node exited because it was removed from the ring.
    Removed(NodeId),
}

/// Polls a node until it is ready. Returns the last error if it is neither ready after `limit` nor
/// was busy in the second half of that time; otherwise the time starts again.
async fn until_ready_or_idle(
    probe: &NodeProbe,
    node: &TestnetNode,
    limit: Duration,
) -> Result<(), String> {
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
                Ok(_) => return Ok(()),
                Err(reason) => reason,
            },
            never = sample => never,
        };
        let spent = usage().zip(halfway).map(|(now, halfway)| now.since(&halfway));
        if !spent.is_some_and(|spent| spent.is_busy(limit / 2)) {
            return Err(reason);
        }
    }
}

/// Polls a node that another command started until it is ready or its process exits.
async fn wait_for_existing(
    node: TestnetNode,
    probe: NodeProbe,
    limit: Duration,
) -> Result<WaitOutcome, StartError> {
    let gone = async {
        while node.has_process().unwrap_or(false) {
            poll::pause().await;
        }
    };
    let readiness = tokio::select! { biased;
        readiness = until_ready_or_idle(&probe, &node, limit) => readiness,
        () = gone => return Ok(WaitOutcome::Exited(node)),
    };
    match readiness {
        Ok(()) => {
            node.mark_was_ready()?;
            Ok(WaitOutcome::Ready(node, None))
        }
        Err(reason) => {
            let log = node.log();
            let last_lines = last_lines(&log, 0);
            Err(StartError::Timeout { node: node.id, reason, limit, last_lines, log })
        }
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
    let lines: Vec<&str> = text.lines().collect();
    let first = lines.len().saturating_sub(LAST_LINES_MAX);
    lines[first..].iter().map(|line| (*line).to_owned()).collect()
}

fn describe_exit(status: ExitStatus) -> String {
    match (status.code(), status.signal()) {
        (Some(code), _) => format!("exited with status {code}"),
        (None, Some(signal)) => format!("was killed by signal {signal}"),
        (None, None) => format!("exited: {status}"),
    }
}

fn nodes_with_verb(nodes: &[NodeId]) -> String {
    let names: Vec<String> = nodes.iter().map(NodeId::to_string).collect();
    format!("{} {}", names.join(", "), if names.len() == 1 { "is" } else { "are" })
}

/// The first file descriptor after the standard streams.
const AFTER_STDERR: i32 = 3;

/// The exit code of a node that was removed from the ring.
const REMOVED_EXIT_CODE: i32 = 12;

/// The server flag that enables fault injection.
const ALLOW_FAULTS: &str = "--allow-faults";

/// Time allowed for ready nodes to connect to each other. Exceeding it is not an error.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// The number of log lines included in an error.
const LAST_LINES_MAX: usize = 10;

const LAST_BYTES_MAX: u64 = 16 << 10;
