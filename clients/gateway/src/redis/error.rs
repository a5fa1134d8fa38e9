//! Error replies. Clients match on the text, so errors that Redis also has use its wording.

use std::{borrow::Cow, fmt::Display};

use atoll_client::{ErrorCode, RequestError, WriteEffect};

use crate::redis::budget::RESERVATION_BYTES_MAX;

pub(crate) type RedisResult<T> = std::result::Result<T, RedisError>;

/// An error reply: an upper-case code followed by a message.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct RedisError(pub(crate) Cow<'static, str>);

impl RedisError {
    pub(crate) const SYNTAX: RedisError = RedisError::new("ERR syntax error");
    pub(crate) const NOT_AN_INTEGER: RedisError =
        RedisError::new("ERR value is not an integer or out of range");
    pub(crate) const OVERFLOW: RedisError =
        RedisError::new("ERR increment or decrement would overflow");
    pub(crate) const NO_AUTH: RedisError = RedisError::new("NOAUTH Authentication required.");
    pub(crate) const WRONG_TYPE: RedisError =
        RedisError::new("WRONGTYPE Operation against a key holding the wrong kind of value");

    pub(crate) const fn new(text: &'static str) -> RedisError {
        RedisError(Cow::Borrowed(text))
    }

    pub(crate) fn arity(command: &str) -> RedisError {
        format!("ERR wrong number of arguments for '{}' command", command.to_lowercase()).into()
    }

    /// Creates the error for a request that Redis supports but Atoll does not.
    pub(crate) fn unsupported(reason: impl Display) -> RedisError {
        format!("ERR ATOLL {reason}; see docs/develop/redis.md").into()
    }

    pub(crate) fn too_large() -> RedisError {
        let mib = RESERVATION_BYTES_MAX >> 20;
        RedisError::unsupported(format_args!(
            "the request needs more than {mib} MiB: use fewer keys or shorter pipelines"
        ))
    }

    /// Creates the error for a failed write that may have been applied. No client library retries
    /// this code automatically.
    pub(crate) fn uncertain(reason: impl Display) -> RedisError {
        format!("UNCERTAIN {reason}; the write may have been applied: read the key before retrying")
            .into()
    }

    /// Converts the error of a step that follows a successful write of the same command.
    pub(crate) fn after_write(self) -> RedisError {
        if self.is_uncertain() {
            return self;
        }
        RedisError::uncertain(self.0.trim_start_matches("TRYAGAIN "))
    }

    /// Returns true if the command changed nothing and may succeed later.
    pub(crate) fn is_transient(&self) -> bool {
        ["TRYAGAIN ", "UNAVAILABLE ", "OOM "].iter().any(|code| self.0.starts_with(code))
    }

    /// Returns the replacement for this error if a write may be pipelined behind its command, or
    /// `None` if it needs none.
    ///
    /// A standalone Redis never refuses only a part of a pipeline. If the first reply is
    /// `TRYAGAIN`, go-redis therefore sends the whole pipeline again, including the writes that
    /// have succeeded. No client library retries `UNAVAILABLE`.
    pub(crate) fn before_pipelined_write(&self) -> Option<RedisError> {
        let reason = self.0.strip_prefix("TRYAGAIN ")?;
        Some(format!("UNAVAILABLE {reason}").into())
    }

    /// Returns true if the nodes have refused to add data because their disks are full.
    pub(crate) fn is_read_only(&self) -> bool {
        self.0.starts_with(&format!("TRYAGAIN {}:", ErrorCode::ReadOnly))
    }

    pub(crate) fn is_uncertain(&self) -> bool {
        self.0.starts_with("UNCERTAIN ")
    }

    /// Returns true for [`super::RedisGateway::strong_required_error`].
    pub(crate) fn is_strong_required(&self) -> bool {
        self.0.starts_with("ERR ATOLL ") && self.0.contains("requires a strong bucket")
    }

    pub(crate) fn from_write(error: RequestError) -> RedisError {
        match error.effect() {
            WriteEffect::NotApplied => RedisError::from_read(error),
            WriteEffect::Applied(_) | WriteEffect::Unknown => RedisError::uncertain(error),
        }
    }

    /// Converts the error of a request that had no effect.
    pub(crate) fn from_read(error: RequestError) -> RedisError {
        let code = match &error {
            RequestError::Failed(failure) => match failure.code {
                ErrorCode::NotPermitted => "NOPERM",
                ErrorCode::TransactionAborted => "TRYAGAIN",
                // codes below 100 are client errors; the others are cluster failures
                code if code.number() >= 100 => "TRYAGAIN",
                _ => "ERR ATOLL",
            },
            RequestError::Throttled
            | RequestError::Unreachable { .. }
            | RequestError::TimedOut { .. }
            | RequestError::Lost { .. } => "TRYAGAIN",
            _ => "ERR ATOLL",
        };
        format!("{code} {error}").into()
    }
}

impl From<String> for RedisError {
    fn from(text: String) -> RedisError {
        RedisError(text.into())
    }
}
