//! The errors of commands.

use std::{fmt, process::ExitCode};

pub use atoll_wire::Exit;

use atoll_output::text::sanitize;

/// An error to report to the user: the exit code, the message and a suggested next step.
#[derive(Debug)]
pub struct CliError {
    /// The exit code.
    pub exit: Exit,
    /// The message, without a final period. Empty if the command has already reported the result on
    /// stdout.
    pub message: String,
    /// The suggested next step, if any.
    pub hint: Option<String>,
}

/// The result of a command.
pub type CliResult<T = ()> = Result<T, CliError>;

impl CliError {
    /// Creates an error without a hint.
    pub fn new(exit: Exit, message: impl Into<String>) -> Self {
        CliError { exit, message: message.into(), hint: None }
    }

    /// Creates an error for an invalid request, which only the user can correct.
    pub fn refused(message: impl ToString) -> Self {
        CliError::new(Exit::Refused, message.to_string())
    }

    /// Creates an error that has no specific exit code.
    pub fn other(message: impl ToString) -> Self {
        CliError::new(Exit::Other, message.to_string())
    }

    /// Like [`Self::refused`], but also states that nothing was changed.
    pub fn unchanged(message: impl fmt::Display) -> Self {
        CliError::refused(message).and("nothing was changed")
    }

    /// Sets the hint if one is given.
    #[must_use]
    pub fn hint_if(self, hint: Option<impl Into<String>>) -> Self {
        CliError { hint: hint.map(Into::into).or(self.hint), ..self }
    }

    /// Sets the suggested next step.
    #[must_use]
    pub fn hint(mut self, hint: impl Into<String>) -> Self {
        self.hint = Some(hint.into());
        self
    }

    /// Adds a line to the message, such as the effect that the command has had.
    #[must_use]
    pub fn and(self, line: impl fmt::Display) -> Self {
        CliError { message: format!("{}\n  {line}", self.message), ..self }
    }

    /// Creates an error that sets only the exit code, for results already printed on stdout.
    pub fn silent(exit: Exit) -> Self {
        CliError::new(exit, "")
    }

    /// Prints the error to stderr and returns its exit code.
    pub fn report(&self) -> ExitCode {
        if !self.message.is_empty() {
            eprintln!("\x1b[1;31merror\x1b[0m: {}", sanitize(&self.message));
            if let Some(hint) = &self.hint {
                eprintln!("  \x1b[1mhint\x1b[0m: {}", sanitize(hint));
            }
        }
        crate::terminal::stdio::flush();
        ExitCode::from(self.exit as u8)
    }
}
