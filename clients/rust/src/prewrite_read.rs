//! The read that precedes a put without a context.
//!
//! Two consecutive puts should not create siblings even if neither passes a context, so interactive
//! clients (the CLI and the HTTP gateway) send [`ContextToken::CURRENT`], and the coordinator reads
//! the key first. If it cannot, the client reads the key itself. The put proceeds even if that read
//! fails because too few owners respond and no fallback has the key. It then replaces only the
//! values that were read, and any others remain as siblings.

use atoll_antientropy::ContextToken;
use atoll_ring::{ConsistencyLevel, QuorumRequest};
use atoll_wire::ErrorCode;
use derive_more::Display;

use crate::{Options, ReadReply, RequestError};

/// The result of the read that precedes a put.
#[derive(Clone, Debug)]
pub struct PrewriteRead {
    /// The context to pass to the put.
    pub context: Option<ContextToken>,
    /// Set if the read missed some or all owners.
    pub missed: Option<MissedOwners>,
}

/// The extent to which the read before a put was incomplete. Its `Display` output describes the
/// consequence.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Display)]
pub enum MissedOwners {
    /// Too few owners responded.
    #[display(
        "too few owners answered the read before the put; values that only the others hold \
         will stay as siblings"
    )]
    Some,
    /// No owner responded.
    #[display("no owner answered the read before the put; nothing is replaced")]
    All,
}

impl PrewriteRead {
    /// Returns true if a put with [`ContextToken::CURRENT`] has had no effect, and may succeed
    /// after [`PrewriteRead::perform`].
    pub fn may_help(error: &RequestError) -> bool {
        error.is_unapplied()
            && (is_quorum_error(error) || error.code() == Some(ErrorCode::ContextMalformed))
    }

    /// Reads a key with the caller's `read` function, falling back to a single replica if the
    /// quorum is not met.
    ///
    /// # Errors
    /// See [`RequestError`]. A missed read quorum is an error only if the put is strict, or names
    /// an `r` that counts only owners.
    pub async fn perform<R>(
        options: &Options,
        read: impl Fn(Options) -> R,
    ) -> Result<PrewriteRead, RequestError>
    where
        R: Future<Output = Result<ReadReply, RequestError>>,
    {
        let options = &options.before_write();
        let error = match read(options.clone()).await {
            Ok(reply) => return Ok(PrewriteRead { context: reply.context, missed: None }),
            Err(error) => error,
        };
        let names_level = options.quorum.r.is_some_and(ConsistencyLevel::is_named);
        let is_sloppy = options.quorum.sloppy.unwrap_or(!names_level);
        if !is_sloppy || !is_quorum_error(&error) {
            return Err(error);
        }
        let QuorumRequest { n, datacenter, .. } = options.quorum;
        let single_replica = QuorumRequest {
            n,
            r: Some(ConsistencyLevel::Count(1)),
            datacenter,
            ..QuorumRequest::default()
        };
        match read(Options { quorum: single_replica, ..options.clone() }).await {
            Ok(reply) => {
                Ok(PrewriteRead { context: reply.context, missed: Some(MissedOwners::Some) })
            }
            Err(error) if is_quorum_error(&error) => {
                Ok(PrewriteRead { context: None, missed: Some(MissedOwners::All) })
            }
            Err(error) => Err(error),
        }
    }
}

/// Returns true if too few owners responded in time.
pub(crate) fn is_quorum_error(error: &RequestError) -> bool {
    use ErrorCode::{DeadlinePassed, Isolated, ReadQuorumNotMet};
    matches!(error.code(), Some(ReadQuorumNotMet | DeadlinePassed | Isolated))
}
