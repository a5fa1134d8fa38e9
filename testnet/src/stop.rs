//! Stops, kills, pauses, resumes and wipes nodes, and stops entire testnets.

use atoll_cli::exit::CliResult;
use futures_util::future::join_all;
use rustix::process::Signal;

use crate::{
    files::FileError,
    gateway::TestnetGateway,
    node::TestnetNode,
    pid_file::{KILL_TIMEOUT, ProcessCondition, StopOutcome},
    start::{self, Launcher, ms},
    state_dir::StateDir,
    testnet::Testnet,
};

/// A temporary process-level failure of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outage {
    /// Killed with SIGKILL.
    Kill,
    /// Stopped with SIGTERM.
    Stop,
    /// Killed, with its data deleted.
    Wipe,
    /// Frozen with SIGSTOP. Its sockets stay open but it does not respond.
    Pause,
}

impl Outage {
    /// Returns the keyword in the fault grammar.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Outage::Kill => "kill",
            Outage::Stop => "stop",
            Outage::Wipe => "wipe",
            Outage::Pause => "pause",
        }
    }

    /// Applies the outage to the nodes. For a stop or a wipe, the testnet's lock must be held to
    /// prevent a concurrent start.
    ///
    /// # Errors
    /// As [`stop`], and files that cannot be removed.
    pub async fn begin(self, nodes: &[TestnetNode], launcher: &Launcher) -> Result<(), FileError> {
        match self {
            Outage::Kill => kill(nodes, launcher).await?,
            Outage::Stop => stop(nodes, launcher).await?,
            Outage::Wipe => {
                kill_running(nodes, launcher).await?;
                for node in nodes {
                    node.wipe()?;
                    launcher.report_node(node.id, "wiped: its data was deleted");
                }
            }
            Outage::Pause => {
                for node in nodes {
                    let text = if node.signal(Signal::STOP)? { "paused" } else { NOT_RUNNING };
                    launcher.report_node(node.id, text);
                }
            }
        }
        Ok(())
    }

    /// Resumes or spawns the nodes. Does not wait for them, so that the caller can observe their
    /// recovery. The testnet's lock must be held.
    ///
    /// # Errors
    /// A process cannot be started or signaled, or a file cannot be read.
    pub fn end(
        self,
        testnet: &Testnet,
        launcher: &Launcher,
        nodes: &[TestnetNode],
    ) -> CliResult<()> {
        match self {
            Outage::Kill | Outage::Stop | Outage::Wipe => {
                start::spawn_missing(testnet, launcher, nodes)
            }
            Outage::Pause => Ok(resume(nodes, launcher)?),
        }
    }
}

const NOT_RUNNING: &str = "was not running";

/// Stops the gateway and all nodes. Also deletes the testnet if it is ephemeral or `remove` is set.
pub async fn down(
    state_dir: &StateDir,
    launcher: &Launcher,
    testnet: &Testnet,
    remove: bool,
) -> CliResult<()> {
    let lock = testnet.lock(launcher.lock_timeout()).await?;
    TestnetGateway::for_testnet(testnet).stop(launcher.stop_timeout).await?;
    stop(&testnet.nodes(), launcher).await?;
    if remove || testnet.spec().ephemeral {
        testnet.remove(state_dir, lock)?;
        launcher.report(&format!("  removed {}", testnet.dir().display()));
    }
    Ok(())
}

/// Sends SIGTERM to the nodes and kills those that have not exited within the stop timeout. A
/// failure does not keep the other nodes from being stopped.
///
/// # Errors
/// A process cannot be signaled, or a PID file cannot be read.
pub async fn stop(nodes: &[TestnetNode], launcher: &Launcher) -> Result<(), FileError> {
    join_all(nodes.iter().map(|node| stop_one(node, launcher, true))).await.into_iter().collect()
}

/// Like [`stop`], but does not report nodes that are not running.
pub(crate) async fn stop_running(
    nodes: &[TestnetNode],
    launcher: &Launcher,
) -> Result<(), FileError> {
    join_all(nodes.iter().map(|node| stop_one(node, launcher, false))).await.into_iter().collect()
}

async fn stop_one(
    node: &TestnetNode,
    launcher: &Launcher,
    reports_absence: bool,
) -> Result<(), FileError> {
    let limit = launcher.stop_timeout;
    let text = match node.process().terminate(limit).await? {
        StopOutcome::NotRunning if reports_absence => NOT_RUNNING.to_owned(),
        StopOutcome::NotRunning => return Ok(()),
        StopOutcome::Exited(after) => format!("stopped after {}", ms(after)),
        StopOutcome::Killed => format!("killed: it did not stop within {}", ms(limit)),
    };
    launcher.report_node(node.id, &text);
    Ok(())
}

/// Sends SIGKILL to the nodes. Unlike a power failure, this preserves writes in the page cache.
///
/// # Errors
/// As [`stop`].
pub async fn kill(nodes: &[TestnetNode], launcher: &Launcher) -> Result<(), FileError> {
    let mut killed = Vec::new();
    for node in nodes {
        if node.signal(Signal::KILL)? {
            killed.push(node);
        } else {
            launcher.report_node(node.id, NOT_RUNNING);
        }
    }
    // Keep the PID file, which distinguishes a killed node from a stopped one.
    for node in killed {
        node.process().wait_for_exit(KILL_TIMEOUT).await?;
        launcher.report_node(node.id, "killed");
    }
    Ok(())
}

/// Like [`kill`], but does not report nodes that are not running.
pub(crate) async fn kill_running(
    nodes: &[TestnetNode],
    launcher: &Launcher,
) -> Result<(), FileError> {
    let mut running = Vec::new();
    for node in nodes {
        if node.has_process()? {
            running.push(node.clone());
        }
    }
    kill(&running, launcher).await
}

/// Resumes paused nodes.
pub(crate) fn resume(nodes: &[TestnetNode], launcher: &Launcher) -> Result<(), FileError> {
    for node in nodes {
        let text = match node.condition()? {
            ProcessCondition::Paused(_) if node.signal(Signal::CONT)? => "resumed",
            ProcessCondition::Running(_) => "was not paused",
            _ => NOT_RUNNING,
        };
        launcher.report_node(node.id, text);
    }
    Ok(())
}
