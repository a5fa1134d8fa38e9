//! Stops, kills, pauses and resumes nodes and gateways, wipes nodes, and stops entire testnets.

use atoll_cli::exit::CliResult;
use futures_util::future::join_all;
use rustix::process::Signal;

use crate::{
    files::FileError,
    gateway::TestnetGateway,
    node::TestnetNode,
    pid_file::{KILL_TIMEOUT, PidFile, ProcessCondition},
    start::{self, Launcher},
    state_dir::StateDir,
    testnet::Testnet,
};

/// A temporary process-level failure of a node or a gateway.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outage {
    /// Killed with SIGKILL. Unlike a power failure, this preserves writes in the page cache.
    Kill,
    /// Stopped with SIGTERM, and killed if it has not exited within the stop timeout.
    Stop,
    /// Killed, with its data deleted.
    Wipe,
    /// Frozen with SIGSTOP. Its sockets stay open but it does not respond.
    Pause,
}

impl Outage {
    /// Returns the keyword in the fault grammar.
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
    /// A process cannot be signaled, or a file cannot be read or removed.
    pub async fn begin(self, nodes: &[TestnetNode], launcher: &Launcher) -> Result<(), FileError> {
        if self != Outage::Wipe {
            return self.begin_on(nodes.iter().map(TestnetNode::process), launcher).await;
        }
        Outage::Kill.begin_on_running(nodes, launcher).await?;
        for node in nodes {
            node.wipe()?;
            launcher.report_node(node.id, "wiped: its data was deleted");
        }
        Ok(())
    }

    /// Signals the processes, and also reports those that were not running.
    pub(crate) async fn begin_on(
        self,
        processes: impl Iterator<Item = PidFile>,
        launcher: &Launcher,
    ) -> Result<(), FileError> {
        for name in self.signal_all(processes, launcher).await? {
            launcher.report_node(name, NOT_RUNNING);
        }
        Ok(())
    }

    /// Signals the processes concurrently, so that a failure does not affect the others. Returns
    /// the names of those that were not running, and reports the rest.
    async fn signal_all(
        self,
        processes: impl Iterator<Item = PidFile>,
        launcher: &Launcher,
    ) -> Result<Vec<String>, FileError> {
        let signal = async |process: PidFile| (self.signal(&process, launcher).await, process.name);
        let mut absent = Vec::new();
        for (outcome, name) in join_all(processes.map(signal)).await {
            match outcome? {
                Some(text) => launcher.report_node(name, &text),
                None => absent.push(name),
            }
        }
        Ok(absent)
    }

    /// Signals one process and describes the result. Returns `None` if it was not running.
    async fn signal(
        self,
        process: &PidFile,
        launcher: &Launcher,
    ) -> Result<Option<String>, FileError> {
        Ok(match self {
            Outage::Pause => process.pause().await?.then(|| "paused".into()),
            Outage::Kill | Outage::Wipe => {
                // The PID file is kept, which distinguishes a killed process from a stopped one.
                let was_running = process.signal(Signal::KILL)?;
                process.wait_for_exit(KILL_TIMEOUT).await?;
                was_running.then(|| "killed".into())
            }
            Outage::Stop => process.terminate(launcher.stop_timeout).await?,
        })
    }

    /// Resumes or spawns the nodes. Does not wait for them, so that the caller can observe their
    /// recovery. The testnet's lock must be held.
    ///
    /// # Errors
    /// A process cannot be started or signaled, or a file cannot be read.
    pub fn end(self, testnet: &Testnet, launcher: &Launcher, nodes: &[TestnetNode]) -> CliResult {
        match self {
            Outage::Kill | Outage::Stop | Outage::Wipe => {
                start::spawn_missing(testnet, launcher, nodes)
            }
            Outage::Pause => Ok(resume(nodes.iter().map(TestnetNode::process), launcher)?),
        }
    }

    /// Signals the nodes, and does not report those that are not running.
    pub(crate) async fn begin_on_running(
        self,
        nodes: &[TestnetNode],
        launcher: &Launcher,
    ) -> Result<(), FileError> {
        self.signal_all(nodes.iter().map(TestnetNode::process), launcher).await.map(drop)
    }
}

const NOT_RUNNING: &str = "was not running";

/// Stops the gateways and all nodes. Also deletes the testnet if it is ephemeral or `remove` is
/// set.
pub async fn down(
    state_dir: &StateDir,
    launcher: &Launcher,
    testnet: &Testnet,
    remove: bool,
) -> CliResult {
    let lock = testnet.lock(launcher.lock_timeout()).await?;
    end_gateways(Outage::Stop, testnet, launcher).await?;
    Outage::Stop.begin(&testnet.nodes(), launcher).await?;
    if remove || testnet.spec.ephemeral {
        testnet.remove(state_dir, lock)?;
        launcher.report(&format!("  removed {}", testnet.dir().display()));
    }
    Ok(())
}

/// Stops or kills all gateways without reporting it.
pub(crate) async fn end_gateways(
    outage: Outage,
    testnet: &Testnet,
    launcher: &Launcher,
) -> Result<(), FileError> {
    outage
        .begin_on(testnet.gateways().iter().map(TestnetGateway::process), &launcher.silent())
        .await
}

/// Resumes paused processes.
pub(crate) fn resume(
    processes: impl Iterator<Item = PidFile>,
    launcher: &Launcher,
) -> Result<(), FileError> {
    for process in processes {
        let text = match process.condition()? {
            ProcessCondition::Paused(_) if process.signal(Signal::CONT)? => "resumed",
            ProcessCondition::Running(_) => "was not paused",
            _ => NOT_RUNNING,
        };
        launcher.report_node(process.name, text);
    }
    Ok(())
}
