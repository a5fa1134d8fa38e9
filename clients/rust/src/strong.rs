//! Changes of strong keys, which count once however often they are sent.
//!
//! So whoever has no answer asks again, under the same number, until it is known what came of it or time is over. What was sent before may have been
//! done: a later refusal says nothing of that, and the request says itself that it was tried.

use std::time::Duration;

use atoll_antientropy::{Kind, Operation};
use atoll_wire::{Effect, ErrorCode, Failure, Reply, StrongWrite, Write};
use bytes::Bytes;
use tokio::time::Instant;

use crate::{
    Client, Condition, ContextToken, Options, ReadReply, RequestError, WriteReply,
    request::{nonsense, written},
};

pub(crate) const NO_TOKENS: &str = "the token of a lock needs a strong bucket (`atoll bucket create NAME --kind strong`): elsewhere no key remembers \
                                    the greatest one";

/// The pause before a request is sent again, the first time.
const PAUSE: Duration = Duration::from_millis(5);

impl Client {
    /// Stores a value if the one that is there is of this revision; 0: if there never was one. Of a strong bucket.
    ///
    /// The revision that is there comes with each read and each change, in [`Receipt::agreed`](crate::Receipt::agreed). If it is another one, the error says which
    /// ([`RequestError::revision`]).
    ///
    /// ```no_run
    /// # async fn example(client: atoll_client::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// use atoll_client::Options;
    ///
    /// let options = Options { bucket: Some("seats".into()), ..Options::default() };
    /// let seat = client.read(b"12A", &options).await?;
    /// let revision = seat.receipt.agreed.map_or(0, |agreed| agreed.revision);
    /// client.compare_and_set(b"12A", revision, "ann", &options).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// See [`RequestError`]; `condition not met` if there is another revision.
    pub async fn compare_and_set(
        &self,
        key: &[u8],
        revision: u64,
        value: impl Into<Bytes>,
        options: &Options,
    ) -> Result<WriteReply, RequestError> {
        let put = Operation::Put { value: value.into(), expires_ms: None };
        let options = Options { only_if: Condition::Revision(revision), ..options.clone() };
        self.change(key, &put, None, &options).await
    }

    /// Shows a key the token of a lock ([`Options::token`]), and reads it. From then on nobody with an older token changes the key, so what was read
    /// stays until whoever holds the lock changes it, or loses it.
    ///
    /// # Errors
    /// See [`RequestError`]; `token too old` if the key has seen a greater one.
    pub async fn read_under_lock(
        &self,
        key: &[u8],
        options: &Options,
    ) -> Result<ReadReply, RequestError> {
        if !self.is_strong(options).await? {
            return Err(RequestError::Limit(NO_TOKENS.into()));
        }
        let (quorum, key) = (options.quorum, Bytes::copy_from_slice(key));
        let write =
            Write { operation: Bytes::new(), ..Write::put(key.clone(), quorum, Bytes::new()) };
        self.agree(&key, 0, write, options).await?;
        self.read(&key, options).await
    }

    /// Whether the bucket of these options is strong.
    ///
    /// # Errors
    /// Its name leads to no bucket.
    pub async fn is_strong(&self, options: &Options) -> Result<bool, RequestError> {
        Ok(self.bucket(options).await?.definition().kind == Kind::Strong)
    }

    /// Changes a strong key. The write has a context from before the first attempt, or none.
    pub(crate) async fn agree(
        &self,
        key: &Bytes,
        value_bytes: usize,
        write: Write,
        options: &Options,
    ) -> Result<WriteReply, RequestError> {
        let properties = self.bucket(options).await?.definition().properties;
        let deadline =
            Instant::now() + Duration::from_millis(options.timeout_ms(&properties).into());
        // who brings a number may have sent it before: what we have heard since says nothing of that
        let tried = options.operation.is_some();
        let context = match write.context.is_empty() && !tried {
            true => self.heard(),
            false => write.context.clone(),
        };
        let mut write = Write { context, tried, ..write };
        let mut number = options.operation.unwrap_or_else(rand::random);
        let mut pause = PAUSE;
        let request =
            |write: Write| StrongWrite { token: options.token, ..write.into() }.into_request();
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            let options = Options {
                operation: Some(number),
                timeout: Some(left.max(Duration::from_millis(1))),
                ..options.clone()
            };
            let error = match self.ask(key, value_bytes, |_| request(write.clone()), &options).await
            {
                Ok((_, Reply::Written(stored))) => {
                    self.hear(&stored.context);
                    return Ok(written(stored));
                }
                Ok((node, _)) => return Err(nonsense(node, "no write")),
                Err(error) => error,
            };
            let is_forgotten = is(&error, ErrorCode::OutcomeForgotten);
            let is_over = Instant::now() + pause >= deadline;
            match error.effect() {
                // nothing was done, because we know too little of what has happened since: once more, with that
                Effect::NotApplied if is_forgotten && !is_over => {
                    self.read(key, &options).await?;
                    (write.context, number) = (self.heard(), rand::random());
                    continue;
                }
                Effect::NotApplied if write.tried => return Err(unsure(error)),
                Effect::NotApplied => return Err(error),
                Effect::Applied(_) | Effect::Unknown if is_over || is_forgotten => {
                    return Err(error);
                }
                Effect::Applied(_) | Effect::Unknown => write.tried = true,
            }
            tokio::time::sleep(pause).await;
            pause *= 2;
        }
    }
}

/// How far strong keys had come when a node gave out this context.
pub(crate) fn step_of(context: &Bytes) -> Option<u64> {
    let context = ContextToken::from(context.clone()).peek().ok()?;
    context.iter().map(|known| known.hi).max()
}

pub(crate) fn is(error: &RequestError, code: ErrorCode) -> bool {
    matches!(error, RequestError::Failed(failure) if failure.code == code)
}

/// The refusal of a request that may have been done before. What the key itself has decided is certain.
pub(crate) fn unsure(error: RequestError) -> RequestError {
    match error {
        RequestError::Failed(failure) if !failure.code.is_outcome() => {
            RequestError::Failed(Box::new(Failure { effect: Effect::Unknown, ..*failure }))
        }
        RequestError::Unreachable { tried } => {
            let reason =
                "an earlier attempt had no answer, and then nobody could be reached".into();
            let node =
                tried.into_iter().next().map_or_else(|| "the cluster".into(), |(node, _)| node);
            RequestError::Lost { node, reason }
        }
        RequestError::HeldBack | RequestError::Bucket(_) => {
            let reason = "an earlier attempt had no answer, and it could not be sent again".into();
            RequestError::Lost { node: "the cluster".into(), reason }
        }
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A refusal of the second attempt does not undo the first. That a condition is not met was decided for both.
    #[test]
    fn a_refused_repetition_says_nothing_of_the_first() {
        let refused = |code| RequestError::Failed(Box::new(Failure::refused(code, "no")));
        let effect = |error| unsure(error).effect();
        assert_eq!(effect(refused(ErrorCode::WriteQuorumNotMet)), Effect::Unknown);
        assert_eq!(effect(refused(ErrorCode::ConditionNotMet)), Effect::NotApplied);
        assert_eq!(effect(RequestError::Unreachable { tried: Vec::new() }), Effect::Unknown);
        assert_eq!(effect(RequestError::HeldBack), Effect::Unknown);
    }
}
