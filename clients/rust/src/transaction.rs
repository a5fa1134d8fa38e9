//! Atomic transactions and snapshot reads over several keys of a strong bucket.

use std::time::Duration;

use atoll_antientropy::{Increment, Kind, Operation};
use atoll_wire::{
    ConsensusResult, ErrorCode, Reply, Request, TransactRequest, TransactionPart, WriteEffect,
    limits::{TRANSACTION_KEYS_MAX, TRANSACTION_TAIL_BYTES_MAX},
};
use bytes::Bytes;
use tokio::time::{Instant, sleep};

use crate::{
    ChangeCondition, Client, ContextToken, Options, ReadReply, RequestError,
    request::invalid_reply,
    send::is_node_specific,
    strong::{has_code, into_indeterminate, step_of},
};

/// The maximum delay before the first retry of a transaction.
const INITIAL_BACKOFF: Duration = Duration::from_millis(10);

/// The maximum number of times a transaction is restarted after a node-specific rejection.
const MAX_NODE_REJECTIONS: u32 = 2;

/// The maximum number of times a snapshot read is retried because a key changed.
const MAX_SNAPSHOT_RETRIES: usize = 5;

/// A set of changes that are applied atomically; see [`Client::transaction`].
pub struct Transaction<'a> {
    client: &'a Client,
    parts: Vec<TransactionPart>,
    /// The newest context passed to [`Transaction::with_read_context`].
    read_context: Bytes,
}

impl Client {
    /// Starts a transaction on keys of one strong bucket. All its changes are applied, or none if a
    /// condition is not met. Readers also see either all changes or none.
    ///
    /// ```no_run
    /// # async fn example(client: atoll_client::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// use atoll_client::{ChangeCondition, Options};
    ///
    /// let options = Options { bucket: Some("accounts".into()), ..Options::default() };
    /// let transfer = client
    ///     .transaction()
    ///     .check(b"closed", ChangeCondition::Absent)
    ///     .add(b"ann", -30)
    ///     .only_if(ChangeCondition::value(b"100"))
    ///     .add(b"ben", 30);
    /// transfer.commit(&options).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn transaction(&self) -> Transaction<'_> {
        Transaction { client: self, parts: Vec::new(), read_context: Bytes::new() }
    }

    /// Reads a consistent snapshot of several keys in a strong bucket.
    ///
    /// The keys are read twice, and the result is returned if no revision changed in between.
    /// Otherwise the read is retried up to five times.
    ///
    /// # Errors
    /// See [`RequestError`]. Returns [`RequestError::SnapshotConflict`] if a key changed during
    /// every attempt.
    pub async fn snapshot(
        &self,
        keys: &[Bytes],
        options: &Options,
    ) -> Result<Vec<ReadReply>, RequestError> {
        if !self.is_strong(options).await? {
            return Err(RequestError::Limit(SNAPSHOTS_NEED_STRONG_BUCKET.into()));
        }
        let read = async || -> Result<Vec<ReadReply>, RequestError> {
            self.read_many(keys, options).await.into_iter().collect()
        };
        let revision =
            |read: &ReadReply| read.receipt.consensus.as_ref().map(|consensus| consensus.revision);
        let mut before = read().await?;
        for _ in 0..=MAX_SNAPSHOT_RETRIES {
            let current = read().await?;
            if before.iter().map(revision).eq(current.iter().map(revision)) {
                return Ok(current);
            }
            before = current;
        }
        Err(RequestError::SnapshotConflict)
    }
}

impl Transaction<'_> {
    /// Applies an operation to a key.
    #[must_use]
    pub fn change(mut self, key: &[u8], operation: &Operation) -> Self {
        self.push(key, operation.encode().into());
        self
    }

    /// Stores a value.
    #[must_use]
    pub fn put(self, key: &[u8], value: impl Into<Bytes>) -> Self {
        self.change(key, &Operation::Put { value: value.into(), expires_ms: None })
    }

    /// Deletes a value.
    #[must_use]
    pub fn delete(self, key: &[u8]) -> Self {
        self.change(key, &Operation::Clear)
    }

    /// Increments the integer stored in a key.
    #[must_use]
    pub fn add(self, key: &[u8], by: i64) -> Self {
        self.change(key, &Operation::Increment(Increment::Once(by)))
    }

    /// Adds a condition on a key without changing the key.
    #[must_use]
    pub fn check(mut self, key: &[u8], condition: ChangeCondition) -> Self {
        self.push(key, Bytes::new());
        self.only_if(condition)
    }

    /// Sets a condition on the most recently added key.
    #[must_use]
    pub fn only_if(mut self, condition: ChangeCondition) -> Self {
        if let Some(last) = self.parts.last_mut() {
            last.condition = condition;
        }
        self
    }

    /// Supplies the context from a read of one of the keys. Needed for a transaction with an
    /// explicit operation ID ([`Options::operation`]).
    ///
    /// A key remembers only its latest changes, and the context proves that the transaction is
    /// newer than the forgotten ones. Read each key before the first attempt and pass the same
    /// contexts to every retry. With newer contexts the transaction could be applied twice.
    #[must_use]
    pub fn with_read_context(mut self, context: &ContextToken) -> Self {
        if step_of(context.as_bytes()) > step_of(&self.read_context) {
            self.read_context = context.as_bytes().clone();
        }
        self
    }

    fn push(&mut self, key: &[u8], operation: Bytes) {
        let key = Bytes::copy_from_slice(key);
        self.parts.push(TransactionPart {
            key,
            condition: ChangeCondition::None,
            token: 0,
            operation,
        });
    }

    /// Commits the transaction and returns the result for each key, in order. A result is `None` if
    /// an earlier attempt changed the key and the details are no longer available.
    ///
    /// A transaction that conflicts with another is restarted. If a reply is lost, the client
    /// retries until the outcome is known.
    ///
    /// # Errors
    /// See [`RequestError`]. If the error's effect is [`WriteEffect::NotApplied`], no key was
    /// changed. Otherwise either all keys were changed or none.
    pub async fn commit(
        mut self,
        options: &Options,
    ) -> Result<Vec<Option<ConsensusResult>>, RequestError> {
        let client = self.client;
        self.parts.iter_mut().for_each(|part| part.token = options.token);
        let bucket = client.bucket(options).await?;
        if bucket.definition().kind != Kind::Strong {
            return Err(RequestError::Limit(TRANSACTIONS_NEED_STRONG_BUCKET.into()));
        }
        let Some(anchor) = self.parts.first().map(|part| part.key.clone()) else {
            return Err(RequestError::Limit("a transaction must contain at least one key".into()));
        };
        if self.parts.len() > TRANSACTION_KEYS_MAX {
            let keys = self.parts.len();
            let reason = format!(
                "the transaction has {keys} keys, but at most {TRANSACTION_KEYS_MAX} are allowed"
            );
            return Err(RequestError::Limit(reason));
        }
        let timeout = options.timeout_ms(&bucket.definition().properties);
        let deadline = Instant::now() + Duration::from_millis(timeout.into());
        // A caller that supplies an operation ID may have sent it before, so contexts received
        // since then must not be used.
        let caller_id = options.operation;
        let context =
            if caller_id.is_some() { self.read_context.clone() } else { client.strong_context() };
        let mut operation_id = caller_id.unwrap_or_else(rand::random);
        let mut transact = TransactRequest::new(context, caller_id.is_some(), &self.parts);
        if transact.parts.len() > TRANSACTION_TAIL_BYTES_MAX {
            let reason = format!(
                "the transaction has {} bytes, but at most 4 MiB are allowed",
                transact.parts.len()
            );
            return Err(RequestError::Limit(reason));
        }
        let keys: Vec<Bytes> = self.parts.iter().map(|part| part.key.clone()).collect();
        let mut refusals = 0;
        let mut backoff = INITIAL_BACKOFF;
        loop {
            let remaining = deadline.saturating_duration_since(Instant::now());
            let options = Options {
                operation: Some(operation_id),
                timeout: Some(remaining.max(Duration::from_millis(1))),
                ..options.clone()
            };
            let request = |_: &_| Request::Transact(transact.clone());
            let error = match client.send_for_key(&anchor, 0, request, &options).await {
                Ok((node, Reply::Many(replies))) => {
                    let replies =
                        replies.decode_replies().filter(|all| all.len() == self.parts.len());
                    let replies =
                        replies.ok_or_else(|| invalid_reply(node, "expected one reply per key"))?;
                    return Ok(replies
                        .into_iter()
                        .map(|reply| self.consensus_result(reply))
                        .collect());
                }
                Ok((node, _)) => {
                    return Err(invalid_reply(node, "expected the result of a transaction"));
                }
                Err(error) => error,
            };
            let is_out_of_time = Instant::now() + backoff >= deadline;
            let is_node_rejection = is_node_specific_error(&error);
            refusals += u32::from(is_node_rejection);
            let may_restart = match transact.is_retry {
                false => is_node_rejection && refusals <= MAX_NODE_REJECTIONS,
                // Only the anchor can confirm that an earlier attempt was not applied.
                true => false,
            };
            match error.effect() {
                WriteEffect::NotApplied
                    if (may_restart || has_code(&error, ErrorCode::TransactionAborted))
                        && caller_id.is_none()
                        && !is_out_of_time =>
                {
                    // Start a new transaction with a fresh context.
                    client.read_many(&keys, &options).await;
                    operation_id = rand::random();
                    transact = TransactRequest {
                        context: client.strong_context(),
                        is_retry: false,
                        ..transact
                    };
                }
                WriteEffect::NotApplied
                    if transact.is_retry && is_node_rejection && !is_out_of_time => {}
                WriteEffect::NotApplied if transact.is_retry => {
                    return Err(into_indeterminate(error));
                }
                WriteEffect::NotApplied => return Err(error),
                WriteEffect::Applied(_) | WriteEffect::Unknown if is_out_of_time => {
                    return Err(error);
                }
                WriteEffect::Applied(_) | WriteEffect::Unknown => transact.is_retry = true,
            }
            // Add jitter so that conflicting transactions do not retry together.
            sleep(backoff.mul_f64(rand::random())).await;
            backoff *= 2;
        }
    }

    fn consensus_result(&self, reply: Reply) -> Option<ConsensusResult> {
        let Reply::Written(stored) = reply else { return None };
        self.client.observe_strong_context(&stored.context);
        stored.receipt.consensus.map(|consensus| *consensus)
    }
}

/// Returns true if another node may succeed.
fn is_node_specific_error(error: &RequestError) -> bool {
    matches!(error, RequestError::Failed(failure) if is_node_specific(failure.code))
}

const TRANSACTIONS_NEED_STRONG_BUCKET: &str = "transactions require a strong bucket (`atoll bucket create NAME \
                              --kind strong`); in other buckets each key is written independently";

const SNAPSHOTS_NEED_STRONG_BUCKET: &str = "snapshots require a strong bucket (`atoll bucket create NAME --kind \
                           strong`); in other buckets the owners may hold different values at the \
                           same time";
