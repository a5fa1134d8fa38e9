//! PID files: record a started process and report its condition.

use std::{
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use rustix::process::Signal;
use tokio::process::Child;

use crate::{
    files::{self, FileError},
    poll,
    process::{ProcessState, TrackedProcess},
    start::ms,
};

/// The path of a PID file, and the path that must appear in the process's command line.
pub(crate) struct PidFile {
    /// The name of the node or gateway.
    pub(crate) name: String,
    path: PathBuf,
    marker: PathBuf,
}

/// The condition of a process according to the operating system and the PID file.
#[derive(Debug, PartialEq, Eq)]
pub enum ProcessCondition {
    /// It was never started, or was stopped cleanly.
    Stopped,
    /// It was killed or exited on its own.
    Dead,
    /// It is running.
    Running(TrackedProcess),
    /// It is paused and can be resumed.
    Paused(TrackedProcess),
}

impl ProcessCondition {
    /// Returns the process ID, if the process is running or paused.
    pub fn pid(&self) -> Option<u32> {
        match self {
            ProcessCondition::Running(process) | ProcessCondition::Paused(process) => {
                Some(process.pid)
            }
            ProcessCondition::Stopped | ProcessCondition::Dead => None,
        }
    }
}

impl PidFile {
    /// Returns the PID file in the directory of a node or gateway.
    pub(crate) fn new(name: impl ToString, dir: &Path, marker: PathBuf) -> PidFile {
        PidFile { name: name.to_string(), path: dir.join("pid"), marker }
    }

    /// Returns the condition of the process.
    pub(crate) fn condition(&self) -> Result<ProcessCondition, FileError> {
        let Some(text) = files::read(&self.path)? else { return Ok(ProcessCondition::Stopped) };
        // A malformed record does not identify a process that could be signaled.
        let Some(process) = TrackedProcess::parse(&text, self.marker.clone()) else {
            return Ok(ProcessCondition::Dead);
        };
        Ok(match process.state() {
            ProcessState::Running => ProcessCondition::Running(process),
            ProcessState::Paused => ProcessCondition::Paused(process),
            ProcessState::Gone => ProcessCondition::Dead,
        })
    }

    /// Returns true if the process is running or paused.
    pub(crate) fn exists(&self) -> Result<bool, FileError> {
        Ok(self.condition()?.pid().is_some())
    }

    /// Sends a signal. Returns false if the process no longer exists.
    pub(crate) fn signal(&self, signal: Signal) -> Result<bool, FileError> {
        match self.condition()? {
            ProcessCondition::Running(process) | ProcessCondition::Paused(process) => process
                .signal(signal)
                .map_err(FileError::context("signal the process of", &self.path)),
            ProcessCondition::Stopped | ProcessCondition::Dead => Ok(false),
        }
    }

    /// Sends SIGSTOP, and waits until it has taken effect: on a busy machine, the other threads of
    /// the process run until its main thread is scheduled. Returns false if it no longer exists.
    pub(crate) async fn pause(&self) -> Result<bool, FileError> {
        let exists = self.signal(Signal::STOP)?;
        let is_running = || matches!(self.condition(), Ok(ProcessCondition::Running(_)));
        poll::until(KILL_TIMEOUT, || (!is_running()).then_some(())).await;
        Ok(exists)
    }

    /// Records a newly started child. It may have exited already, but its PID cannot be reused
    /// until it is reaped.
    pub(crate) fn record_child(&self, child: &Child) -> Result<(), FileError> {
        match child.id().and_then(|pid| TrackedProcess::capture(pid, self.marker.clone())) {
            Some(process) => files::write(&self.path, &process.record(), files::PUBLIC),
            None => self.forget(),
        }
    }

    /// Removes the PID file, which marks the process as stopped cleanly.
    pub(crate) fn forget(&self) -> Result<(), FileError> {
        files::remove(&self.path)
    }

    /// Sends SIGTERM, and SIGKILL if the process has not exited within `limit`.
    /// Returns a description of the outcome, or `None` if the process was not running.
    pub(crate) async fn terminate(&self, limit: Duration) -> Result<Option<String>, FileError> {
        let started_at = Instant::now();
        if !self.signal(Signal::TERM)? {
            self.forget()?;
            return Ok(None);
        }
        // A paused process handles the signal only after it is resumed.
        self.signal(Signal::CONT)?;
        let outcome = if self.wait_for_exit(limit).await? {
            format!("stopped after {}", ms(started_at.elapsed()))
        } else {
            self.signal(Signal::KILL)?;
            self.wait_for_exit(KILL_TIMEOUT).await?;
            format!("killed: it did not stop within {}", ms(limit))
        };
        self.forget()?;
        Ok(Some(outcome))
    }

    /// Waits for the process to exit. Returns false if it still exists after `limit`.
    pub(crate) async fn wait_for_exit(&self, limit: Duration) -> Result<bool, FileError> {
        let check = || self.exists().map(|exists| (!exists).then_some(true)).transpose();
        poll::until(limit, check).await.unwrap_or(Ok(false))
    }
}

/// Time allowed for the kernel to clean up a killed process.
pub(crate) const KILL_TIMEOUT: Duration = Duration::from_secs(5);
