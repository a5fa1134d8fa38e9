//! Error replies. Clients match on the text, so errors that Redis also has use its wording.

use std::{borrow::Cow, fmt::Display};

use atoll_client::{ErrorCode, RequestError, WriteEffect};
use derive_more::Display;

use crate::redis::{budget::RESERVATION_BYTES_MAX, reply::RespReply};

pub(crate) type RedisResult<T = ()> = Result<T, RedisError>;

/// The reply to a command, or its error.
pub(crate) type CommandResult = RedisResult<RespReply>;

/// An error reply. It is displayed as an upper-case code followed by a message.
#[derive(Clone, Debug, PartialEq, Display)]
#[display("{}{message}", kind.prefix())]
pub(crate) struct RedisError {
    pub(crate) kind: ErrorKind,
    /// The text that follows the code of the kind.
    message: Cow<'static, str>,
}

/// The kinds of errors that the gateway treats differently.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ErrorKind {
    /// An error that is only passed to the client. Its message includes its code.
    Plain,
    UnknownCommand,
    /// A command has the wrong number of arguments.
    Arity,
    NotPermitted,
    /// Redis would have accepted the command, but Atoll does not.
    Unsupported,
    /// Like `Unsupported`, but a strong bucket would accept the command.
    StrongRequired,
    /// The command changed nothing and may succeed later.
    TryAgain,
    /// Like `TryAgain`, because the disks of the nodes are full.
    ReadOnly,
    /// Like `TryAgain`, with a code that no client library retries.
    Unavailable,
    /// Like `TryAgain`, because the gateway lacks memory.
    OutOfMemory,
    /// The bucket is above its quota. Redis has the same code for `maxmemory`.
    OverQuota,
    /// A failed write may have been applied. No client library retries this code.
    Uncertain,
}

impl ErrorKind {
    /// Returns the text that precedes the message.
    fn prefix(self) -> &'static str {
        match self {
            ErrorKind::Plain => "",
            ErrorKind::UnknownCommand | ErrorKind::Arity => "ERR ",
            ErrorKind::NotPermitted => "NOPERM ",
            ErrorKind::Unsupported | ErrorKind::StrongRequired => "ERR ATOLL ",
            ErrorKind::TryAgain | ErrorKind::ReadOnly => "TRYAGAIN ",
            ErrorKind::Unavailable => "UNAVAILABLE ",
            ErrorKind::OutOfMemory | ErrorKind::OverQuota => "OOM ",
            ErrorKind::Uncertain => "UNCERTAIN ",
        }
    }

    /// Creates an error with a constant message.
    pub(crate) const fn constant(self, message: &'static str) -> RedisError {
        RedisError { kind: self, message: Cow::Borrowed(message) }
    }

    /// Creates an error with a computed message.
    pub(crate) fn error(self, message: impl Display) -> RedisError {
        RedisError { kind: self, message: message.to_string().into() }
    }
}

impl RedisError {
    pub(crate) const SYNTAX: RedisError = RedisError::new("ERR syntax error");
    pub(crate) const NOT_AN_INTEGER: RedisError =
        RedisError::new("ERR value is not an integer or out of range");
    pub(crate) const OVERFLOW: RedisError =
        RedisError::new("ERR increment or decrement would overflow");
    pub(crate) const NO_AUTH: RedisError = RedisError::new("NOAUTH Authentication required.");
    pub(crate) const WRONG_TYPE: RedisError =
        RedisError::new("WRONGTYPE Operation against a key holding the wrong kind of value");

    /// Creates an error of the kind [`ErrorKind::Plain`].
    pub(crate) const fn new(text: &'static str) -> RedisError {
        ErrorKind::Plain.constant(text)
    }

    pub(crate) fn arity(command: &str) -> RedisError {
        let command = command.to_lowercase();
        ErrorKind::Arity.error(format_args!("wrong number of arguments for '{command}' command"))
    }

    /// Creates the error for a request that Redis supports but Atoll does not.
    pub(crate) fn unsupported(reason: impl Display) -> RedisError {
        ErrorKind::Unsupported.error(format_args!("{reason}; see docs/develop/redis.md"))
    }

    /// Like [`Self::unsupported`], for a request that a strong bucket supports.
    pub(crate) fn strong_required(reason: impl Display) -> RedisError {
        RedisError { kind: ErrorKind::StrongRequired, ..RedisError::unsupported(reason) }
    }

    pub(crate) fn too_large() -> RedisError {
        let mib = RESERVATION_BYTES_MAX >> 20;
        RedisError::unsupported(format_args!(
            "the request needs more than {mib} MiB: use fewer keys or shorter pipelines"
        ))
    }

    /// Creates the error for a failed write that may have been applied.
    pub(crate) fn uncertain(reason: impl Display) -> RedisError {
        ErrorKind::Uncertain.error(format_args!(
            "{reason}; the write may have been applied: read the key before retrying"
        ))
    }

    /// Converts the error of a step that follows a successful write of the same command.
    pub(crate) fn after_write(self) -> RedisError {
        match self.kind {
            ErrorKind::Uncertain => self,
            ErrorKind::TryAgain | ErrorKind::ReadOnly => RedisError::uncertain(self.message),
            _ => RedisError::uncertain(self),
        }
    }

    /// Appends a suggestion to the message.
    pub(crate) fn with_advice(self, advice: &str) -> RedisError {
        self.kind.error(format_args!("{}; {advice}", self.message))
    }

    /// Returns the length of the displayed text.
    pub(crate) fn bytes(&self) -> usize {
        self.kind.prefix().len() + self.message.len()
    }

    /// Returns true if the command changed nothing and may succeed later.
    pub(crate) fn is_transient(&self) -> bool {
        matches!(
            self.kind,
            ErrorKind::TryAgain
                | ErrorKind::ReadOnly
                | ErrorKind::Unavailable
                | ErrorKind::OutOfMemory
        )
    }

    /// Returns the replacement for this error if a write may be pipelined behind its command, or
    /// `None` if it needs none.
    ///
    /// A standalone Redis never refuses only a part of a pipeline. If the first reply is
    /// `TRYAGAIN`, go-redis therefore sends the whole pipeline again, including the writes that
    /// have succeeded. No client library retries `UNAVAILABLE`.
    pub(crate) fn before_pipelined_write(&self) -> Option<RedisError> {
        matches!(self.kind, ErrorKind::TryAgain | ErrorKind::ReadOnly)
            .then(|| ErrorKind::Unavailable.error(&self.message))
    }

    pub(crate) fn is_uncertain(&self) -> bool {
        self.kind == ErrorKind::Uncertain
    }

    pub(crate) fn is_strong_required(&self) -> bool {
        self.kind == ErrorKind::StrongRequired
    }

    pub(crate) fn from_write(error: RequestError) -> RedisError {
        match error.effect() {
            WriteEffect::NotApplied => RedisError::from_read(error),
            WriteEffect::Applied(_) | WriteEffect::Unknown => RedisError::uncertain(error),
        }
    }

    /// Converts the error of a request that had no effect.
    pub(crate) fn from_read(error: RequestError) -> RedisError {
        let kind = match &error {
            RequestError::Failed(failure) => match failure.code {
                ErrorCode::NotPermitted => ErrorKind::NotPermitted,
                ErrorCode::ReadOnly => ErrorKind::ReadOnly,
                ErrorCode::QuotaExceeded => ErrorKind::OverQuota,
                code if code.is_transient() => ErrorKind::TryAgain,
                _ => ErrorKind::Unsupported,
            },
            RequestError::Throttled
            | RequestError::Unreachable { .. }
            | RequestError::TimedOut { .. }
            | RequestError::Lost { .. } => ErrorKind::TryAgain,
            _ => ErrorKind::Unsupported,
        };
        kind.error(error)
    }
}

impl<Text: Into<Cow<'static, str>>> From<Text> for RedisError {
    fn from(text: Text) -> RedisError {
        RedisError { kind: ErrorKind::Plain, message: text.into() }
    }
}
