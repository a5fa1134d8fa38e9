//! Attempts to apply a write or a transaction to strong keys.
//!
//! An *attempt* has a random ID by which the keys recognize it, so it takes effect at most once
//! however often it is sent. After a lost reply, the client resends it until the outcome is known.
//! A new attempt starts only when the previous one has certainly had no effect.

use std::time::Duration;

use atoll_wire::{
    BucketId, ErrorCode, RESERVED_KEY_PREFIX, Reply, Request, StrongWrite, TransactRequest,
    TransactionPart, WriteRequest,
    bucket::decisions,
    limits::{SMALL_TRANSACTION_KEYS_MAX, TIMEOUT_MS_MAX, TRANSACTION_TAIL_BYTES_MAX},
};
use bytes::Bytes;
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use crate::{
    Client, ContextToken, Options, RequestError, Transaction,
    buckets::ResolvedBucket,
    contention::LockOrder,
    idempotency,
    request::{check_limits, invalid_reply},
    stale_buckets::Successors,
    strong::into_indeterminate,
};

/// The initial and the maximum delay before a request is sent again.
const INITIAL_BACKOFF: Duration = Duration::from_millis(5);
const MAX_BACKOFF: Duration = Duration::from_millis(160);

/// The maximum number of times a transaction is restarted after a node-specific rejection.
const MAX_NODE_REJECTIONS: u32 = 2;

/// The maximum number of attempts of a transaction with many keys. Each delays the writers of those
/// keys.
const MAX_LARGE_ATTEMPTS: u32 = 3;

/// A change with an operation ID consists of this many requests, and by default gets the bucket's
/// timeout for each.
const OPERATION_ID_TIMEOUT_FACTOR: u32 = 4;

/// The read that obtains a client's first context may take the timeout divided by this. With the
/// default timeout, that is enough to complete it on another node after a release.
const CONTEXT_READ_TIME_DIVISOR: u32 = 2;

/// An attempt that the caller sends again itself, possibly through another client. Only the caller
/// can know that none of its requests was applied, so this client starts no other attempt.
#[derive(Clone, Debug)]
pub struct Attempt {
    /// A [`Client::strong_context`] from before the attempt was first sent.
    pub context: ContextToken,
    /// True if an earlier request may have been applied.
    pub is_retry: bool,
}

/// The keys, conditions and operations of a change.
#[derive(Clone, Copy)]
pub(crate) enum ChangeTarget<'a> {
    /// One key. `value_bytes` is checked against the bucket's limit.
    Write { write: &'a WriteRequest, value_bytes: usize },
    /// At least one key, in the caller's order. `buckets` has the bucket of each part if the
    /// transaction spans buckets, and is empty otherwise. See also
    /// [`TransactRequest::returns_values`].
    Transaction {
        parts: &'a [TransactionPart],
        buckets: &'a [ResolvedBucket],
        returns_values: bool,
    },
}

/// Everything that is needed, in addition to the change, to send the same attempt again.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AttemptPlan {
    pub(crate) id: [u8; 16],
    /// A context that was issued before the attempt was first sent.
    pub(crate) context: Bytes,
    pub(crate) order: LockOrder,
    /// The decision bucket of a transaction across buckets. Together with `id`, it determines the
    /// anchor, which a retry must keep even if the datacenters of a bucket have changed.
    pub(crate) decisions: Option<BucketId>,
}

/// A write or transaction in progress.
pub(crate) struct StrongChange<'a> {
    pub(crate) client: &'a Client,
    pub(crate) target: ChangeTarget<'a>,
    pub(crate) options: &'a Options,
    pub(crate) deadline: Instant,
    backoff: Duration,
    aborts: u32,
    rejections: u32,
    /// The latest failure to refresh the context for lack of a majority.
    missing_majority: Option<RequestError>,
}

impl Client {
    /// Applies a change to strong keys and returns one reply per key, in the caller's order.
    pub(crate) async fn change_strong(
        &self,
        target: ChangeTarget<'_>,
        options: &Options,
    ) -> Result<Vec<Reply>, RequestError> {
        if target.keys().any(|key| key.starts_with(RESERVED_KEY_PREFIX)) {
            let reason = format!(
                "keys that start with `{}` are reserved in strong buckets",
                RESERVED_KEY_PREFIX.escape_ascii()
            );
            return Err(RequestError::Limit(reason));
        }
        let validate = |bucket: ResolvedBucket| async move {
            if let ChangeTarget::Write { write, value_bytes } = target {
                self.resolve_quorum(options, &bucket).await?;
                check_limits(&write.key, value_bytes, bucket.definition())?;
            }
            Ok::<_, RequestError>(bucket)
        };
        let bucket = self.with_bucket(options, Successors::SameLayout, validate).await??;
        let mut timeout = options.timeout_ms(bucket.definition());
        if options.operation.is_some() && options.timeout.is_none() {
            timeout = TIMEOUT_MS_MAX.min(timeout * OPERATION_ID_TIMEOUT_FACTOR);
        }
        let mut deadline = Instant::now() + Duration::from_millis(timeout.into());
        if options.timeout.is_none() {
            deadline += Transaction::extra_time(target.keys().count());
        }
        if options.operation.is_none() && self.strong_context().is_empty() {
            // Without a context, a partition that has collected tombstones rejects the first
            // attempt, and the outcome would be unknown if that attempt had to be resent.
            let timeout = Some(time_until(deadline) / CONTEXT_READ_TIME_DIVISOR);
            let options = Options { timeout, trace: false, ..options.clone() };
            Box::pin(target.refresh_context(self, 1, &options)).await;
        }
        let mut change = StrongChange::new(self, target, options, deadline);
        match (options.operation, &options.attempt, target) {
            (None, ..) => change.apply().await,
            (Some(operation), Some(attempt), ChangeTarget::Write { .. }) => {
                let (id, context) = (operation.to_be_bytes(), attempt.context.as_bytes().clone());
                change.send(&AttemptPlan { id, context, ..change.plan() }, attempt.is_retry).await
            }
            (Some(operation), ..) => Box::pin(idempotency::apply_once(change, operation)).await,
        }
    }
}

impl<'a> ChangeTarget<'a> {
    fn keys(self) -> impl Iterator<Item = &'a Bytes> {
        let (key, parts) = match self {
            ChangeTarget::Write { write, .. } => (Some(&write.key), &[][..]),
            ChangeTarget::Transaction { parts, .. } => (None, parts),
        };
        key.into_iter().chain(parts.iter().map(|part| &part.key))
    }

    fn buckets(self) -> &'a [ResolvedBucket] {
        match self {
            ChangeTarget::Write { .. } => &[],
            ChangeTarget::Transaction { buckets, .. } => buckets,
        }
    }

    /// Reads up to `count` of the keys, which gives the client a current context.
    ///
    /// Returns the error of a read that found no majority.
    async fn refresh_context(
        self,
        client: &Client,
        count: usize,
        options: &Options,
    ) -> Option<RequestError> {
        let read = |(index, key): (usize, &'a Bytes)| {
            let bucket = self.buckets().get(index).map(|it| it.definition().name.to_string());
            let options = Options { bucket: bucket.or(options.bucket.clone()), ..options.clone() };
            async move { client.read(key, &options).await.err() }
        };
        let reads: Vec<_> = self.keys().take(count).enumerate().map(read).collect();
        let mut errors = join_all(reads).await.into_iter().flatten();
        errors.find(|error| error.code() == Some(ErrorCode::ReadQuorumNotMet))
    }
}

impl<'a> StrongChange<'a> {
    pub(crate) fn new(
        client: &'a Client,
        target: ChangeTarget<'a>,
        options: &'a Options,
        deadline: Instant,
    ) -> Self {
        let backoff = INITIAL_BACKOFF;
        StrongChange {
            client,
            target,
            options,
            deadline,
            backoff,
            aborts: 0,
            rejections: 0,
            missing_majority: None,
        }
    }

    /// Makes attempts until one is applied or fails for a reason that a new attempt cannot remove.
    pub(crate) async fn apply(mut self) -> Result<Vec<Reply>, RequestError> {
        let mut plan = self.plan();
        if let ChangeTarget::Write { write, .. } = self.target
            && !write.context.is_empty()
        {
            plan.context = write.context.clone();
        }
        loop {
            match self.send(&plan, false).await {
                Err(error) if self.prepare_restart(&error).await => plan = self.plan(),
                outcome => return outcome.map_err(|error| self.root_cause(error)),
            }
        }
    }

    /// Replaces the rejection of an old context with the reason why it could not be refreshed.
    fn root_cause(self, error: RequestError) -> RequestError {
        let is_rejection = error.is_unapplied()
            && matches!(
                error.code(),
                Some(ErrorCode::OutcomeForgotten | ErrorCode::TransactionAborted)
            );
        match self.missing_majority {
            Some(RequestError::Failed(mut failure)) if is_rejection => {
                failure.code = ErrorCode::WriteQuorumNotMet;
                RequestError::Failed(failure)
            }
            Some(_) | None => error,
        }
    }

    /// Plans a new attempt.
    pub(crate) fn plan(&self) -> AttemptPlan {
        let order = match self.target {
            ChangeTarget::Write { .. } => LockOrder::default(),
            ChangeTarget::Transaction { .. } => {
                let keys: Vec<&Bytes> = self.target.keys().collect();
                self.client.contention.choose_order(&keys, self.aborts)
            }
        };
        let (client, buckets) = (self.client, self.target.buckets());
        let definitions = buckets.iter().map(ResolvedBucket::definition);
        let decisions =
            (!buckets.is_empty()).then(|| decisions::bucket_for(&client.view(), definitions));
        AttemptPlan {
            id: client.random.value(),
            context: client.strong_context(),
            order,
            decisions,
        }
    }

    /// Sends an attempt until its outcome is known or the time is up. `is_retry` is true if it may
    /// have been sent before. Unless it is, the effect `not applied` holds only for this sender.
    pub(crate) async fn send(
        &mut self,
        plan: &AttemptPlan,
        mut is_retry: bool,
    ) -> Result<Vec<Reply>, RequestError> {
        loop {
            let error = match self.send_once(plan, is_retry).await {
                Ok(replies) => return Ok(replies),
                Err(error) => error,
            };
            let is_rejected = error.is_unapplied();
            if is_rejected && (!is_retry || error.code().is_some_and(ErrorCode::is_outcome)) {
                return Err(error);
            }
            let may_succeed = match is_rejected {
                true => is_transient(&error),
                false => error.code() != Some(ErrorCode::OutcomeForgotten),
            };
            if !may_succeed || !self.back_off().await {
                return Err(into_indeterminate(error));
            }
            is_retry = true;
        }
    }

    async fn send_once(
        &self,
        plan: &AttemptPlan,
        is_retry: bool,
    ) -> Result<Vec<Reply>, RequestError> {
        let last = self.target.keys().count() - 1;
        let (context, anchor) = (plan.context.clone(), usize::from(plan.order.anchor).min(last));
        let (key, value_bytes, request) = match self.target {
            ChangeTarget::Write { write, value_bytes } => {
                let request = WriteRequest { context, is_retry, ..write.clone() };
                let request = StrongWrite { token: self.options.token, ..request.into() };
                (&write.key, value_bytes, request.into_request())
            }
            ChangeTarget::Transaction { parts, returns_values, .. } => {
                let mut ordered = parts.to_vec();
                ordered.swap(0, anchor);
                let mut request = TransactRequest::new(context, is_retry, &ordered);
                request.in_order = plan.order.is_sequential;
                request.returns_values = returns_values;
                if request.parts.len() > TRANSACTION_TAIL_BYTES_MAX {
                    return Err(RequestError::Limit(format!(
                        "the transaction has {} bytes, but at most 4 MiB are allowed",
                        request.parts.len()
                    )));
                }
                (&parts[anchor].key, 0, Request::Transact(request))
            }
        };
        let (client, operation) = (self.client, u128::from_be_bytes(plan.id));
        let options = Options {
            operation: Some(operation),
            timeout: Some(time_until(self.deadline)),
            ..self.options.clone()
        };
        let mut sent = match plan.decisions {
            None => client.send_for_key(key, value_bytes, |_| request.clone(), &options).await,
            Some(bucket) => {
                let bucket = ResolvedBucket::for_decisions(bucket, &client.view());
                let key = decisions::anchor_key(operation);
                client.send_in_bucket(&bucket, &key, &request, &options).await
            }
        };
        if let Err(RequestError::Failed(failure)) = &mut sent {
            // The anchor was sent in the place of the first part.
            let anchor = u16::from(plan.order.anchor);
            failure.entry = failure.entry.map(|entry| match entry {
                0 => anchor,
                _ if entry == anchor => 0,
                _ => entry,
            });
        }
        let (node, reply) = sent?;
        let replies = match (self.target, reply) {
            (ChangeTarget::Write { .. }, reply @ Reply::Written(_)) => vec![reply],
            (ChangeTarget::Transaction { parts, .. }, Reply::Many(replies)) => {
                let replies = replies.decode_replies().filter(|all| all.len() == parts.len());
                let mut replies =
                    replies.ok_or_else(|| invalid_reply(node, "expected one reply per key"))?;
                replies.swap(0, anchor);
                replies
            }
            _ => return Err(invalid_reply(node, "expected the result of a write")),
        };
        for reply in &replies {
            if let Reply::Written(stored) = reply {
                self.client.observe_strong_context(&stored.context);
            }
        }
        Ok(replies)
    }

    /// Returns true if a new attempt may succeed after this error, and makes the preparations.
    pub(crate) async fn prepare_restart(&mut self, error: &RequestError) -> bool {
        if !error.is_unapplied() {
            return false;
        }
        match (self.target, error.code()) {
            (ChangeTarget::Write { .. }, Some(ErrorCode::OutcomeForgotten)) => {}
            (ChangeTarget::Transaction { .. }, Some(ErrorCode::TransactionAborted)) => {
                self.aborts += 1;
                if self.target.keys().count() <= SMALL_TRANSACTION_KEYS_MAX {
                    self.client.contention.record_abort(self.target.keys());
                } else if self.aborts >= MAX_LARGE_ATTEMPTS {
                    return false;
                }
            }
            (ChangeTarget::Transaction { .. }, Some(code))
                if code.is_node_specific() && self.rejections < MAX_NODE_REJECTIONS =>
            {
                self.rejections += 1;
            }
            _ => return false,
        }
        if !self.back_off().await {
            return false;
        }
        // The context may be older than the operations that a key remembers. Reads refresh it.
        let timeout = Some(time_until(self.deadline) / 2);
        let options = Options { timeout, ..self.options.clone() };
        let refresh =
            self.target.refresh_context(self.client, SMALL_TRANSACTION_KEYS_MAX, &options);
        self.missing_majority = refresh.await.or(self.missing_majority.take());
        true
    }

    /// Waits before the next request, with jitter. Returns false at once if no time would be left.
    pub(crate) async fn back_off(&mut self) -> bool {
        if Instant::now() + self.backoff >= self.deadline {
            return false;
        }
        sleep(self.backoff.mul_f64(0.5 + self.client.random.value::<f64>() / 2.0)).await;
        self.backoff = MAX_BACKOFF.min(self.backoff * 2);
        true
    }
}

/// Returns the time until the deadline, but at least 1 ms.
pub(crate) fn time_until(deadline: Instant) -> Duration {
    deadline.saturating_duration_since(Instant::now()).max(Duration::from_millis(1))
}

/// Returns true if the cause of the error is the state of a node or connection, not the request.
pub(crate) fn is_transient(error: &RequestError) -> bool {
    match error {
        RequestError::Failed(failure) => {
            failure.code.is_node_specific() || failure.code == ErrorCode::DeadlinePassed
        }
        RequestError::Unreachable { .. } => !error.is_access_denied(),
        RequestError::Throttled | RequestError::TimedOut { .. } | RequestError::Lost { .. } => true,
        _ => false,
    }
}
