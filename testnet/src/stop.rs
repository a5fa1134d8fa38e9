//! Stops, kills, pauses, resumes and wipes nodes.

use std::time::Duration;

use rustix::process::Signal;
use tokio::task::JoinSet;

use crate::{
    event::{EventSink, TestnetEvent},
    files::FileError,
    node::TestnetNode,
    pid_file::{KILL_TIMEOUT, ProcessCondition, StopOutcome},
    start::{self, Launcher, StartError},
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
    pub async fn begin(
        self,
        nodes: &[TestnetNode],
        launcher: &Launcher,
        on_event: EventSink<'_>,
    ) -> Result<(), FileError> {
        match self {
            Outage::Kill => kill(nodes, on_event).await?,
            Outage::Stop => stop(nodes.to_vec(), launcher.stop_timeout, on_event).await?,
            Outage::Wipe => {
                kill_running(nodes, on_event).await?;
                for node in nodes {
                    node.wipe()?;
                    on_event(TestnetEvent::Wiped { node: node.id });
                }
            }
            Outage::Pause => {
                for node in nodes {
                    on_event(match node.signal(Signal::STOP)? {
                        true => TestnetEvent::Paused { node: node.id },
                        false => TestnetEvent::NotRunning { node: node.id },
                    });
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
    ) -> Result<(), StartError> {
        match self {
            Outage::Kill | Outage::Stop | Outage::Wipe => {
                start::spawn_missing(testnet, launcher, nodes)
            }
            Outage::Pause => Ok(resume(nodes, &mut |_| {})?),
        }
    }
}

/// Sends SIGTERM to the nodes and kills those that have not exited within `limit`.
///
/// # Errors
/// A process cannot be signaled, or a PID file cannot be read.
pub async fn stop(
    nodes: Vec<TestnetNode>,
    limit: Duration,
    on_event: EventSink<'_>,
) -> Result<(), FileError> {
    let mut stops = JoinSet::new();
    for node in nodes {
        stops.spawn(stop_one(node, limit));
    }
    let mut first_error = Ok(());
    while let Some(stop) = stops.join_next().await {
        match stop.expect("stopping does not panic") {
            Ok(event) => on_event(event),
            // Continue to stop the other nodes.
            Err(error) => first_error = first_error.and(Err(error)),
        }
    }
    first_error
}

/// Like [`stop`], but emits no event for nodes that are not running.
pub(crate) async fn stop_running(
    nodes: Vec<TestnetNode>,
    limit: Duration,
    on_event: EventSink<'_>,
) -> Result<(), FileError> {
    let mut filtered = |event| match event {
        TestnetEvent::NotRunning { .. } => {}
        event => on_event(event),
    };
    stop(nodes, limit, &mut filtered).await
}

async fn stop_one(node: TestnetNode, limit: Duration) -> Result<TestnetEvent, FileError> {
    Ok(match node.process().terminate(limit).await? {
        StopOutcome::NotRunning => TestnetEvent::NotRunning { node: node.id },
        StopOutcome::Exited(after) => TestnetEvent::Stopped { node: node.id, after },
        StopOutcome::Killed => TestnetEvent::KilledAfterStop { node: node.id, after: limit },
    })
}

/// Sends SIGKILL to the nodes. Unlike a power failure, this preserves writes in the page cache.
///
/// # Errors
/// As [`stop`].
pub async fn kill(nodes: &[TestnetNode], on_event: EventSink<'_>) -> Result<(), FileError> {
    let mut killed = Vec::new();
    for node in nodes {
        if node.signal(Signal::KILL)? {
            killed.push(node);
        } else {
            on_event(TestnetEvent::NotRunning { node: node.id });
        }
    }
    // Keep the PID file, which distinguishes a killed node from a stopped one.
    for node in killed {
        node.process().wait_for_exit(KILL_TIMEOUT).await?;
        on_event(TestnetEvent::Killed { node: node.id });
    }
    Ok(())
}

/// Like [`kill`], but emits no event for nodes that are not running.
///
/// # Errors
/// As [`stop`].
pub async fn kill_running(nodes: &[TestnetNode], on_event: EventSink<'_>) -> Result<(), FileError> {
    let mut running = Vec::new();
    for node in nodes {
        if node.has_process()? {
            running.push(node.clone());
        }
    }
    kill(&running, on_event).await
}

/// Resumes paused nodes.
///
/// # Errors
/// As [`stop`].
pub fn resume(nodes: &[TestnetNode], on_event: EventSink<'_>) -> Result<(), FileError> {
    for node in nodes {
        let event = match node.condition()? {
            ProcessCondition::Paused(_) if node.signal(Signal::CONT)? => {
                TestnetEvent::Resumed { node: node.id }
            }
            ProcessCondition::Running(_) => TestnetEvent::NotPaused { node: node.id },
            ProcessCondition::Paused(_) | ProcessCondition::Stopped | ProcessCondition::Dead => {
                TestnetEvent::NotRunning { node: node.id }
            }
        };
        on_event(event);
    }
    Ok(())
}
