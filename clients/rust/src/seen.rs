//! What a put replaces that names no context: what can be seen of the key just before.
//!
//! Two puts one after the other shall not leave siblings, though neither says what it has seen. So whoever puts for a person (the
//! command line, the HTTP door) reads first. A put goes on where that read fails, if too few owners answer and no fallback has heard of the key:
//! then less is seen, and less replaced; what nobody could show stays as a sibling.

use std::fmt;

use atoll_antientropy::ContextToken;
use atoll_ring::{Level, QuorumRequest};
use atoll_wire::ErrorCode;

use crate::{Options, ReadReply, RequestError};

/// What was seen of a key.
#[derive(Clone, Debug)]
pub struct Seen {
    /// To be handed to the put.
    pub context: Option<ContextToken>,
    /// What may have been missed.
    pub missed: Option<Missed>,
}

/// What may be there and was not seen. It says what follows from that.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Missed {
    /// Too few owners answered.
    Some,
    /// None did.
    All,
}

impl fmt::Display for Missed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Missed::Some => {
                "too few owners answered the read before the put; values that only the others hold will stay as siblings"
            }
            Missed::All => "no owner answered the read before the put; nothing is replaced",
        })
    }
}

impl Seen {
    /// Reads a key, in whatever way the caller reads it.
    ///
    /// # Errors
    /// See [`RequestError`]. Too few owners are one only if the put is strict.
    pub async fn before_a_put<R>(
        options: &Options,
        read: impl Fn(Options) -> R,
    ) -> Result<Seen, RequestError>
    where
        R: Future<Output = Result<ReadReply, RequestError>>,
    {
        let error = match read(options.clone()).await {
            Ok(found) => return Ok(Seen { context: found.context, missed: None }),
            Err(error) => error,
        };
        let is_sloppy = options.quorum.sloppy.unwrap_or(true);
        if !is_sloppy || !is_of_few(&error) {
            return Err(error);
        }
        let n = options.quorum.n;
        let one = QuorumRequest { n, r: Some(Level::Count(1)), ..QuorumRequest::default() };
        match read(Options { quorum: one, ..options.clone() }).await {
            Ok(found) => Ok(Seen { context: found.context, missed: Some(Missed::Some) }),
            Err(error) if is_of_few(&error) => {
                Ok(Seen { context: None, missed: Some(Missed::All) })
            }
            Err(error) => Err(error),
        }
    }
}

/// Whether too few owners have answered, or too late.
fn is_of_few(error: &RequestError) -> bool {
    matches!(error, RequestError::Failed(failure)
        if matches!(failure.code, ErrorCode::ReadQuorumNotMet | ErrorCode::DeadlinePassed))
}
