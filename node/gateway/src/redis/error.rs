//! Error replies. Clients match on their text, so it is Redis's own wherever Redis has the same error.

use std::{borrow::Cow, fmt::Display};

use atoll_client::{Effect, ErrorCode, RequestError};

use crate::redis::budget::HOLDER_BYTES_MAX;

pub(crate) type Result<T> = std::result::Result<T, Error>;

/// A code in capitals, then a sentence.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Error(pub(crate) Cow<'static, str>);

impl Error {
    pub(crate) const SYNTAX: Error = Error::new("ERR syntax error");
    pub(crate) const NO_INTEGER: Error = Error::new("ERR value is not an integer or out of range");
    pub(crate) const OVERFLOW: Error = Error::new("ERR increment or decrement would overflow");
    pub(crate) const NO_AUTH: Error = Error::new("NOAUTH Authentication required.");
    pub(crate) const WRONG_TYPE: Error =
        Error::new("WRONGTYPE Operation against a key holding the wrong kind of value");

    pub(crate) const fn new(text: &'static str) -> Error {
        Error(Cow::Borrowed(text))
    }

    pub(crate) fn arity(command: &str) -> Error {
        format!("ERR wrong number of arguments for '{}' command", command.to_lowercase()).into()
    }

    /// Redis would do it, and Atoll does not.
    pub(crate) fn refused(why: impl Display) -> Error {
        format!("ERR ATOLL {why}; see docs/redis.md").into()
    }

    pub(crate) fn too_much() -> Error {
        let mib = HOLDER_BYTES_MAX >> 20;
        Error::refused(format_args!(
            "more than {mib} MiB at once: use fewer keys, or shorter pipelines"
        ))
    }

    /// A write failed and may have left something behind. No client library retries this code by itself.
    pub(crate) fn uncertain(why: impl Display) -> Error {
        format!("UNCERTAIN {why}; the write may have been applied: read before you repeat it")
            .into()
    }

    pub(crate) fn of_write(error: RequestError) -> Error {
        match error.effect() {
            Effect::NotApplied => Error::of_read(error),
            Effect::Applied(_) | Effect::Unknown => Error::uncertain(error),
        }
    }

    /// A request failed and has changed nothing.
    pub(crate) fn of_read(error: RequestError) -> Error {
        let code = match &error {
            RequestError::Failed(failure) => match failure.code {
                ErrorCode::NotPermitted => "NOPERM",
                ErrorCode::TransactionAborted => "TRYAGAIN",
                // below 100 the caller should act, from 100 on the cluster is in trouble
                code if code.number() >= 100 => "TRYAGAIN",
                _ => "ERR ATOLL",
            },
            RequestError::HeldBack
            | RequestError::Unreachable { .. }
            | RequestError::TimedOut { .. }
            | RequestError::Lost { .. } => "TRYAGAIN",
            _ => "ERR ATOLL",
        };
        format!("{code} {error}").into()
    }
}

impl From<String> for Error {
    fn from(text: String) -> Error {
        Error(text.into())
    }
}
