//! Writes to strong keys, which take effect at most once however often they are sent.
//!
//! After a lost reply, the client retries with the same operation ID until the outcome is known or
//! the timeout expires. An earlier attempt may have been applied even if a later one is rejected,
//! so each retry is marked as already tried.

use std::time::Duration;

use atoll_antientropy::{Kind, Operation};
use atoll_wire::{ErrorCode, Failure, Reply, StrongWrite, WriteEffect, WriteRequest};
use bytes::Bytes;
use tokio::time::Instant;

use crate::{
    ChangeCondition, Client, ContextToken, Options, ReadReply, RequestError, WriteReply,
    request::{invalid_reply, write_reply},
};

pub(crate) const TOKENS_NEED_STRONG_BUCKET: &str = "fencing tokens require a strong bucket (`atoll bucket create \
                                    NAME --kind strong`); keys in other buckets do not record the \
                                    highest token";

/// The initial delay before a retry.
const INITIAL_BACKOFF: Duration = Duration::from_millis(5);

impl Client {
    /// Writes a value to a strong key if its current revision is `revision`. Revision 0 means that
    /// the key has never had a value.
    ///
    /// Every read and write returns the current revision in
    /// [`Receipt::consensus`](crate::Receipt::consensus). On a mismatch, [`RequestError::revision`]
    /// returns the actual revision.
    ///
    /// ```no_run
    /// # async fn example(client: atoll_client::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// use atoll_client::Options;
    ///
    /// let options = Options { bucket: Some("tickets".into()), ..Options::default() };
    /// let ticket = client.read(b"12A", &options).await?;
    /// let revision = ticket.receipt.consensus.map_or(0, |consensus| consensus.revision);
    /// client.compare_and_set(b"12A", revision, "ann", &options).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// See [`RequestError`]. Fails with `condition not met` if the revision differs.
    pub async fn compare_and_set(
        &self,
        key: &[u8],
        revision: u64,
        value: impl Into<Bytes>,
        options: &Options,
    ) -> Result<WriteReply, RequestError> {
        let put = Operation::Put { value: value.into(), expires_ms: None };
        let options = Options { only_if: ChangeCondition::Revision(revision), ..options.clone() };
        self.change(key, &put, None, &options).await
    }

    /// Presents a lock's fencing token ([`Options::token`]) to a key, then reads the key. From then
    /// on the key rejects older tokens, so the value stays current until the lock's holder changes
    /// it or loses the lock.
    ///
    /// # Errors
    /// See [`RequestError`]. Fails with `token too old` if the key has seen a greater token.
    pub async fn read_under_lock(
        &self,
        key: &[u8],
        options: &Options,
    ) -> Result<ReadReply, RequestError> {
        if !self.is_strong(options).await? {
            return Err(RequestError::Limit(TOKENS_NEED_STRONG_BUCKET.into()));
        }
        let (quorum, key) = (options.quorum, Bytes::copy_from_slice(key));
        let write = WriteRequest {
            operation: Bytes::new(),
            ..WriteRequest::put(key.clone(), quorum, Bytes::new())
        };
        self.write_strong(&key, 0, write, options).await?;
        self.read(&key, options).await
    }

    /// Returns true if the bucket named in `options` is strong.
    ///
    /// # Errors
    /// The bucket does not exist.
    pub async fn is_strong(&self, options: &Options) -> Result<bool, RequestError> {
        Ok(self.bucket(options).await?.definition().kind == Kind::Strong)
    }

    /// Writes a strong key, retrying until the outcome is known. The write's context, if any, must
    /// predate the first attempt.
    pub(crate) async fn write_strong(
        &self,
        key: &Bytes,
        value_bytes: usize,
        write: WriteRequest,
        options: &Options,
    ) -> Result<WriteReply, RequestError> {
        let properties = self.bucket(options).await?.definition().properties;
        let deadline =
            Instant::now() + Duration::from_millis(options.timeout_ms(&properties).into());
        // A caller that supplies an operation ID may have sent it before, so contexts received
        // since then must not be used.
        let is_retry = options.operation.is_some();
        let context = match write.context.is_empty() && !is_retry {
            true => self.strong_context(),
            false => write.context.clone(),
        };
        let mut write = WriteRequest { context, is_retry, ..write };
        let mut operation_id = options.operation.unwrap_or_else(rand::random);
        let mut backoff = INITIAL_BACKOFF;
        let request = |write: WriteRequest| {
            StrongWrite { token: options.token, ..write.into() }.into_request()
        };
        loop {
            let remaining = deadline.saturating_duration_since(Instant::now());
            let options = Options {
                operation: Some(operation_id),
                timeout: Some(remaining.max(Duration::from_millis(1))),
                ..options.clone()
            };
            let error = match self
                .send_for_key(key, value_bytes, |_| request(write.clone()), &options)
                .await
            {
                Ok((_, Reply::Written(stored))) => {
                    self.observe_strong_context(&stored.context);
                    return Ok(write_reply(stored));
                }
                Ok((node, _)) => return Err(invalid_reply(node, "expected the result of a write")),
                Err(error) => error,
            };
            let is_forgotten = has_code(&error, ErrorCode::OutcomeForgotten);
            let is_out_of_time = Instant::now() + backoff >= deadline;
            match error.effect() {
                // The write was not applied because its context is too old. Refresh the context and
                // retry.
                WriteEffect::NotApplied if is_forgotten && !is_out_of_time => {
                    self.read(key, &options).await?;
                    (write.context, operation_id) = (self.strong_context(), rand::random());
                    continue;
                }
                WriteEffect::NotApplied if write.is_retry => return Err(into_indeterminate(error)),
                WriteEffect::NotApplied => return Err(error),
                WriteEffect::Applied(_) | WriteEffect::Unknown
                    if is_out_of_time || is_forgotten =>
                {
                    return Err(error);
                }
                WriteEffect::Applied(_) | WriteEffect::Unknown => write.is_retry = true,
            }
            tokio::time::sleep(backoff).await;
            backoff *= 2;
        }
    }
}

/// Returns the step that strong keys had reached when a node issued this context.
pub(crate) fn step_of(context: &Bytes) -> Option<u64> {
    let context = ContextToken::from(context.clone()).peek().ok()?;
    context.iter().map(|interval| interval.hi).max()
}

pub(crate) fn has_code(error: &RequestError, code: ErrorCode) -> bool {
    matches!(error, RequestError::Failed(failure) if failure.code == code)
}

/// Marks a rejection as indeterminate because an earlier attempt may have been applied. A decision
/// by the key itself stays definite.
pub(crate) fn into_indeterminate(error: RequestError) -> RequestError {
    match error {
        RequestError::Failed(failure) if !failure.code.is_outcome() => {
            RequestError::Failed(Box::new(Failure { effect: WriteEffect::Unknown, ..*failure }))
        }
        RequestError::Unreachable { tried } => {
            let reason =
                "an earlier attempt got no reply, and no node was reachable for the retry".into();
            let node =
                tried.into_iter().next().map_or_else(|| "the cluster".into(), |(node, _)| node);
            RequestError::Lost { node, reason }
        }
        RequestError::Throttled | RequestError::Bucket(_) => {
            let reason = "an earlier attempt got no reply, and the retry could not be sent".into();
            RequestError::Lost { node: "the cluster".into(), reason }
        }
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An unmet condition is the exception, because it is decided for both attempts.
    #[test]
    fn rejected_retry_has_an_unknown_effect() {
        let refused = |code| RequestError::Failed(Box::new(Failure::refused(code, "no")));
        let effect = |error| into_indeterminate(error).effect();
        assert_eq!(effect(refused(ErrorCode::WriteQuorumNotMet)), WriteEffect::Unknown);
        assert_eq!(effect(refused(ErrorCode::ConditionNotMet)), WriteEffect::NotApplied);
        assert_eq!(effect(RequestError::Unreachable { tried: Vec::new() }), WriteEffect::Unknown);
        assert_eq!(effect(RequestError::Throttled), WriteEffect::Unknown);
    }
}
