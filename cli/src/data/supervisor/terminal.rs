//! Moves a job between the foreground and the background of the controlling terminal.
//!
//! A job that is the terminal's only user starts in the foreground. In a script or a pipeline, it
//! moves there only when it is stopped for using the terminal, so that Ctrl-C still reaches the
//! script and a pager can read the keyboard.

use std::{
    fs::File,
    io::{self, IsTerminal as _},
};

use rustix::{
    process::{Pid, getpid},
    termios::{tcgetpgrp, tcsetpgrp},
};

use super::{group_exists, own_group, subprocesses};

/// The controlling terminal of this process.
pub(super) struct ControllingTerminal {
    device: File,
    /// The process group of the supervisor.
    owner: Pid,
}

impl ControllingTerminal {
    /// Opens the terminal, if there is one, for a supervisor in the process group `owner`.
    pub(super) fn open(owner: Pid) -> Option<ControllingTerminal> {
        Some(ControllingTerminal { device: File::open("/dev/tty").ok()?, owner })
    }

    /// Returns true if the supervisor is in the foreground.
    pub(super) fn is_foreground(&self) -> bool {
        self.is_lent_to(self.owner)
    }

    pub(super) fn is_lent_to(&self, group: Pid) -> bool {
        tcgetpgrp(&self.device) == Ok(group)
    }

    /// Moves a group to the foreground. The caller must be there itself, or ignore SIGTTOU.
    pub(super) fn set_foreground(&self, group: Pid) -> bool {
        tcsetpgrp(&self.device, group).is_ok()
    }

    /// Returns the supervisor to the foreground if the job is there, or has left the terminal to a
    /// group that no longer exists.
    pub(super) fn reclaim_from(&self, job: Pid) {
        if tcgetpgrp(&self.device).is_ok_and(|group| group == job || !group_exists(group)) {
            let _ = subprocesses::move_to_foreground(self.owner);
        }
    }
}

/// Returns true if this process was started as a job of its own, with the terminal as its input and
/// output.
pub(super) fn is_sole_user() -> bool {
    own_group() == Some(getpid()) && io::stdin().is_terminal() && io::stdout().is_terminal()
}
