//! How the program ends: the numbers are part of the interface and mean the same everywhere.

use std::{fmt, process::ExitCode};

use crate::stdio::visible;

/// What went wrong, as scripts see it. Ending well is 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Exit {
    /// Corrupt, overloaded, read-only, or anything without a number of its own.
    Other = 1,
    /// Refused, and nothing was changed: usage, settings, files, a change of the ring that cannot be.
    Refused = 2,
    /// The key has no value.
    NotFound = 3,
    /// Nobody to talk to.
    CannotConnect = 4,
    /// `status`: some of it does not work.
    Degraded = 5,
    /// Too few owners answered.
    QuorumNotMet = 6,
    /// Time was over.
    Timeout = 7,
    /// Refused because of what is stored.
    Conflict = 8,
    /// `bench diff`: a figure got worse by more than `--fail-if` allows.
    Regression = 9,
    /// A node stopped because its storage failed.
    StorageFailed = 10,
    /// `testnet judge`: a promise was broken.
    Violated = 11,
    /// A node was removed from the ring and cannot come back under its id.
    Removed = 12,
    /// Done, but what there was to say could not be written.
    Unwritten = 13,
    /// A lock was lost while its command ran.
    LockLost = 14,
    /// A revision or log offset is not in the history of the key or log.
    PositionLost = 15,
    /// Log entries were trimmed before the reader saw them.
    PositionTrimmed = 16,
    /// Interrupted from the keyboard.
    Interrupted = 130,
}

impl Exit {
    /// Returns true if a command that follows a key or log must end instead of trying again.
    #[must_use]
    pub fn is_permanent(self) -> bool {
        matches!(self, Exit::Refused | Exit::PositionLost | Exit::PositionTrimmed)
    }
}

/// An error on its way to the user: the number, what happened, and what to do about it.
#[derive(Debug)]
pub struct Failed {
    /// The number the program ends with.
    pub exit: Exit,
    /// What happened, in one sentence without a full stop. Empty: already said on stdout, only the number is left.
    pub what: String,
    /// What to do, if there is something.
    pub hint: Option<String>,
}

/// Of everything that may fail on the way to the user.
pub type Result<T, E = Failed> = std::result::Result<T, E>;

impl Failed {
    /// An error without a hint.
    pub fn new(exit: Exit, what: impl Into<String>) -> Self {
        Failed { exit, what: what.into(), hint: None }
    }

    /// An error for which nobody but the caller can do anything.
    pub fn refused(what: impl ToString) -> Self {
        Failed::new(Exit::Refused, what.to_string())
    }

    /// The same where it is not obvious that nothing has happened.
    pub fn unchanged(what: impl fmt::Display) -> Self {
        Failed::refused(format!("{what}\n  nothing was changed"))
    }

    /// Adds what to do about it, if somebody knows.
    #[must_use]
    pub fn hint_if(self, hint: Option<impl Into<String>>) -> Self {
        Failed { hint: hint.map(Into::into).or(self.hint), ..self }
    }

    /// Adds what to do about it.
    #[must_use]
    pub fn hint(mut self, hint: impl Into<String>) -> Self {
        self.hint = Some(hint.into());
        self
    }

    /// Everything has been said on stdout; only the number is left.
    pub fn silent(exit: Exit) -> Self {
        Failed::new(exit, "")
    }

    /// Prints the error and gives the number to end with.
    pub fn report(&self) -> ExitCode {
        if !self.what.is_empty() {
            eprintln!("\x1b[1;31merror\x1b[0m: {}", visible(&self.what));
            if let Some(hint) = &self.hint {
                eprintln!("  \x1b[1mtry\x1b[0m: {}", visible(hint));
            }
        }
        ExitCode::from(self.exit as u8)
    }
}
