//! Changes to strong keys with a caller-supplied operation ID.
//!
//! A key remembers only its latest [attempts](crate::attempt), so it cannot tell a new ID from a
//! forgotten one. The IDs are therefore recorded separately, in a fixed number of reserved strong
//! keys per bucket, the *shards*. Each transition of an ID is a compare-and-set of its shard:
//!
//! ```text
//!   absent ──claim──▶ pending(attempt) ──applied, or a condition failed──▶ done(outcome)
//!      ▲                 │        ▲  │
//!      └──── rejected ───┘        └──┘ aborted: a new attempt
//! ```
//!
//! A caller that finds a pending attempt first waits for its sender. It then marks the attempt as
//! *shared* and sends the same attempt, which the keys deduplicate. An attempt is replaced only if
//! it can no longer take effect: either it is not shared and its only sender knows this, or the
//! keys have rejected it for all senders. At most one attempt per ID is therefore applied.

use std::time::Duration;

use atoll_antientropy::{Operation, ReadValue};
use atoll_paxos::ChangeCondition;
use atoll_ring::QuorumRequest;
use atoll_wire::limits::SMALL_TRANSACTION_KEYS_MAX;
use atoll_wire::{
    ConsensusResult, ErrorCode, Failure, OPERATION_SHARD_PREFIX, Receipt, Reply, WriteRequest,
    WriteResponse, to_postcard,
};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::{
    Client, Options, RequestError, Ttl,
    attempt::{AttemptPlan, ChangeTarget, StrongChange, is_transient, time_until},
    request::invalid_reply,
    strong::into_indeterminate,
};

/// The time for which an ID is kept: the documented 10 minutes, plus 5 for the timeouts of requests
/// and for differences between the clients' copies of the cluster time.
const RETENTION: Duration = Duration::from_secs(15 * 60);

/// The longest interval between two writes of a shard that adds to the age of its entries. A longer
/// one may be a step of the cluster time. [`RETENTION`] has room for twice this interval, because a
/// client that has not yet noticed a step can date its entry back by as much.
const COUNTED_GAP_MAX_MS: u64 = 2 * 60_000;

/// The number of shards per bucket.
const SHARDS: u16 = 4096;

/// The size above which a shard accepts no new IDs. Pending entries can still grow into outcomes.
const SHARD_BYTES_MAX: usize = 512 << 10;

/// The age at which the sender of a pending attempt is presumed to have failed.
const TAKEOVER_AFTER: Duration = Duration::from_secs(1);

/// The minimum time for recording the outcome of an attempt, even if the request's time is up.
const RECORDING_TIME_MIN: Duration = Duration::from_millis(500);

/// The number of times that a shard is read before a failure is reported.
const READ_TRIES: u32 = 3;

/// The stored form of one operation ID. A shard's value is a postcard-encoded list of these.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct OperationEntry {
    /// A hash of the ID and, except for transactions, the key.
    id: [u8; 16],
    /// A hash of the change.
    fingerprint: [u8; 8],
    /// The cluster time of the last transition, in milliseconds since the Unix epoch, as adjusted
    /// by [`skip_gap`].
    written_ms: u64,
    state: OperationState,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
enum OperationState {
    Pending {
        plan: AttemptPlan,
        is_shared: bool,
    },
    /// One result per key, or `None` if it was no longer available.
    Applied(Vec<Option<KeyResult>>),
    Failed {
        code: ErrorCode,
        detail: String,
        revision: Option<u64>,
        entry: Option<u8>,
    },
}

/// The fields of a [`ConsensusResult`] that describe the change.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct KeyResult {
    revision: u64,
    previous_revision: Option<u64>,
    sum: Option<i64>,
}

/// Applies a change unless a change with this ID was applied, and returns the first outcome.
pub(crate) async fn apply_once(
    mut change: StrongChange<'_>,
    operation: u128,
) -> Result<Vec<Reply>, RequestError> {
    let wait_until = change.deadline - time_until(change.deadline) / 3;
    let mut shard = OperationShard::new(&change, operation);
    shard.read().await?;
    let mut claimed = None;
    loop {
        let (plan, is_retry) = match (claimed.take(), shard.entry()?.cloned()) {
            (Some(plan), _) => (plan, false),
            (None, None) => {
                claimed = shard.claim(change.plan()).await?;
                continue;
            }
            (None, Some(OperationEntry { state, written_ms, .. })) => match state {
                OperationState::Pending { plan, is_shared: true } => (plan, true),
                OperationState::Pending { plan, is_shared: false } => {
                    let is_awaited =
                        shard.age(written_ms) < TAKEOVER_AFTER && Instant::now() < wait_until;
                    if is_awaited && change.back_off().await {
                        shard.read().await?;
                    } else {
                        shard
                            .write(Some(OperationState::Pending { plan, is_shared: true }))
                            .await?;
                    }
                    continue;
                }
                OperationState::Applied(results) => return Ok(shard.replay(&results)),
                OperationState::Failed { code, detail, revision, entry } => {
                    let entry = entry.map(u16::from);
                    let failure = Failure { entry, ..Failure::refused(code, detail) };
                    return Err(shard.replay_failure(failure, revision));
                }
            },
        };
        let error = match change.send(&plan, is_retry).await {
            Ok(replies) => {
                // If this fails, a retry sends the attempt again and gets the result from the keys.
                let applied = OperationState::Applied(match replies.len() {
                    ..=SMALL_TRANSACTION_KEYS_MAX => replies.iter().map(key_result).collect(),
                    keys => vec![None; keys], // The results would fill the shard.
                });
                drop(shard.conclude(&plan, true, Some(applied)).await);
                return Ok(replies);
            }
            Err(error) if error.is_unapplied() => error,
            Err(unknown) => return Err(unknown),
        };
        let next = change.prepare_restart(&error).await.then(|| change.plan());
        let state = match (&next, &error) {
            (Some(next), _) => {
                Some(OperationState::Pending { plan: next.clone(), is_shared: false })
            }
            (None, RequestError::Failed(failure)) if is_final(failure.code) => {
                Some(OperationState::Failed {
                    code: failure.code,
                    detail: failure.detail.clone(),
                    revision: error.revision(),
                    entry: failure.entry.and_then(|entry| entry.try_into().ok()),
                })
            }
            (None, _) => None,
        };
        match shard.conclude(&plan, is_retry, state).await {
            Ok(true) if next.is_some() => claimed = next,
            Ok(false) => {} // Another caller has intervened; continue from the current entry.
            Ok(true) | Err(_) => return Err(error),
        }
    }
}

/// Returns true if a failure is the outcome of the change, which retries must also receive.
fn is_final(code: ErrorCode) -> bool {
    code.is_outcome() && code != ErrorCode::TransactionAborted
}

fn entry_id(operation: u128, key: &[u8]) -> [u8; 16] {
    let mut hash = blake3::Hasher::new();
    hash.update(&operation.to_be_bytes()).update(key);
    *hash.finalize().as_bytes().first_chunk().expect("32 bytes")
}

/// Returns the reserved strong key that records the operation ID of a write to `key`. For a
/// transaction, `key` is empty.
pub fn operation_shard_key(operation: u128, key: &[u8]) -> Bytes {
    let [high, low, ..] = entry_id(operation, key);
    let number = u16::from_be_bytes([high, low]) % SHARDS;
    [OPERATION_SHARD_PREFIX, number.to_string().as_bytes()].concat().into()
}

/// A copy of the shard that holds one operation ID.
struct OperationShard<'a> {
    client: &'a Client,
    options: Options,
    deadline: Instant,
    key: Bytes,
    id: [u8; 16],
    fingerprint: [u8; 8],
    revision: u64,
    entries: Vec<OperationEntry>,
    /// The receipt of the last read.
    receipt: Option<Receipt>,
}

impl<'a> OperationShard<'a> {
    fn new(change: &StrongChange<'a>, operation: u128) -> Self {
        let mut fingerprint = blake3::Hasher::new();
        let mut add =
            |bucket, key: &Bytes, condition: ChangeCondition, ttl_ms, operation: &Bytes| {
                let header =
                    (bucket, key, condition, change.options.token, ttl_ms, operation.len());
                fingerprint.update(&to_postcard(&header));
                fingerprint.update(operation);
            };
        let key = match change.target {
            ChangeTarget::Write { write, .. } => {
                add(None, &write.key, write.condition, write.ttl_ms, &write.operation);
                &write.key[..]
            }
            ChangeTarget::Transaction { parts, .. } => {
                for part in parts {
                    add(part.bucket, &part.key, part.condition, part.ttl_ms, &part.operation);
                }
                &[]
            }
        };
        let Options { bucket, via, bypass_throttle, quorum, traceparent, api_token, .. } =
            change.options.clone();
        let quorum = QuorumRequest { datacenter: quorum.datacenter, ..QuorumRequest::default() };
        OperationShard {
            client: change.client,
            options: Options {
                bucket,
                via,
                bypass_throttle,
                quorum,
                traceparent,
                api_token,
                ..Options::default()
            },
            deadline: change.deadline,
            key: operation_shard_key(operation, key),
            id: entry_id(operation, key),
            fingerprint: *fingerprint.finalize().as_bytes().first_chunk().expect("32 bytes"),
            revision: 0,
            entries: Vec::new(),
            receipt: None,
        }
    }

    fn age(&self, written_ms: u64) -> Duration {
        Duration::from_millis(self.client.time().now_ms().saturating_sub(written_ms))
    }

    /// Returns the entry of the ID. Fails if it belongs to a different change.
    fn entry(&self) -> Result<Option<&OperationEntry>, RequestError> {
        match self.entries.iter().find(|entry| entry.id == self.id) {
            Some(entry) if entry.fingerprint != self.fingerprint => {
                let detail = "this operation ID or idempotency key was already used for a \
                              different request; this request changed nothing. If it is a new \
                              request, use a new ID";
                Err(RequestError::refused(ErrorCode::OperationIdReused, detail))
            }
            entry => Ok(entry),
        }
    }

    /// Replaces the copy with the shard's current value.
    async fn read(&mut self) -> Result<(), RequestError> {
        let mut tries = 1;
        let read = loop {
            if Instant::now() >= self.deadline {
                let detail = "timed out waiting for the record of the operation ID";
                return Err(shard_error(RequestError::refused(ErrorCode::DeadlinePassed, detail)));
            }
            self.options.timeout = Some(time_until(self.deadline));
            match self.client.read(&self.key, &self.options).await {
                Err(error) if is_transient(&error) && tries < READ_TRIES => tries += 1,
                read => break read.map_err(shard_error)?,
            }
        };
        let malformed = || {
            let reason = format!("the reserved key `{}` is malformed", self.key.escape_ascii());
            invalid_reply("the cluster", reason)
        };
        let ReadValue::Strong { revision, value, .. } = read.value else { return Err(malformed()) };
        let entries = value.map(|value| postcard::from_bytes(&value)).transpose();
        self.entries = entries.map_err(|_| malformed())?.unwrap_or_default();
        (self.revision, self.receipt) = (revision, Some(read.receipt));
        Ok(())
    }

    /// Sets or removes the entry of the ID, and removes expired entries. If the shard has changed,
    /// reads it instead and returns false.
    async fn write(&mut self, state: Option<OperationState>) -> Result<bool, RequestError> {
        let is_new = self.entry()?.is_none();
        let id = self.id;
        let fingerprint = self.fingerprint;
        let mut entries = self.entries.clone();
        let written_ms = self.client.time().now_ms();
        skip_gap(&mut entries, written_ms);
        let age = |entry: &OperationEntry| written_ms.saturating_sub(entry.written_ms);
        entries.retain(|entry| entry.id != id && Duration::from_millis(age(entry)) < RETENTION);
        entries.extend(state.map(|state| OperationEntry { id, fingerprint, written_ms, state }));
        let value = to_postcard(&entries);
        if is_new && value.len() > SHARD_BYTES_MAX {
            let detail = "the bucket has received too many operation IDs in the last 15 minutes; \
                          nothing was changed. Retry later";
            return Err(RequestError::refused(ErrorCode::Overloaded, detail));
        }
        let put = Operation::put(value);
        let write = WriteRequest {
            condition: ChangeCondition::Revision(self.revision),
            // An idle shard expires with its newest entry, whatever the bucket's TTL.
            ttl_ms: Ttl::For(RETENTION).to_wire(),
            ..WriteRequest::new(self.key.clone(), self.options.quorum, &put)
        };
        let target = ChangeTarget::Write { write: &write, value_bytes: 0 };
        match StrongChange::new(self.client, target, &self.options, self.deadline).apply().await {
            Ok(replies) => {
                let result = replies.first().and_then(key_result);
                (self.revision, self.entries) = (result.map_or(0, |it| it.revision), entries);
                Ok(true)
            }
            Err(error) if error.code() == Some(ErrorCode::ConditionNotMet) => {
                self.read().await.map(|()| false)
            }
            Err(error) => Err(shard_error(error)),
        }
    }

    /// Records the first attempt of the ID. Returns `None` if the shard has changed.
    async fn claim(&mut self, plan: AttemptPlan) -> Result<Option<AttemptPlan>, RequestError> {
        let pending = OperationState::Pending { plan: plan.clone(), is_shared: false };
        Ok(self.write(Some(pending)).await?.then_some(plan))
    }

    /// Replaces a pending attempt with `state`. Returns false if the attempt is no longer pending,
    /// or if it is shared and the caller's result does not hold for all its senders.
    async fn conclude(
        &mut self,
        attempt: &AttemptPlan,
        holds_for_all: bool,
        state: Option<OperationState>,
    ) -> Result<bool, RequestError> {
        let deadline = self.deadline;
        self.deadline = deadline.max(Instant::now() + RECORDING_TIME_MIN);
        let is_replaced = loop {
            match self.entry()?.map(|entry| &entry.state) {
                Some(OperationState::Pending { plan, is_shared })
                    if plan == attempt && (holds_for_all || !is_shared) => {}
                _ => break false,
            }
            if self.write(state.clone()).await? {
                break true;
            }
        };
        self.deadline = deadline;
        Ok(is_replaced)
    }

    /// Returns the receipt of the last read, with the recorded result of a change.
    fn receipt_with(&self, result: KeyResult) -> Receipt {
        let mut receipt = self.receipt.clone().expect("the shard was read");
        if let Some(consensus) = receipt.consensus.as_deref_mut() {
            let KeyResult { revision, previous_revision, sum } = result;
            *consensus = ConsensusResult { revision, previous_revision, sum, ..*consensus };
        }
        receipt
    }

    fn replay(&self, results: &[Option<KeyResult>]) -> Vec<Reply> {
        let reply = |result: &Option<KeyResult>| {
            let Some(result) = *result else {
                let detail = "the change was applied, but its result is no longer available";
                return Reply::Failed(Failure::refused(ErrorCode::OutcomeForgotten, detail).into());
            };
            let (receipt, context) = (self.receipt_with(result), self.client.strong_context());
            Reply::Written(WriteResponse {
                session: context.clone(),
                context,
                dot: (receipt.coordinator, 0, result.revision),
                receipt,
                returned: Default::default(),
            })
        };
        results.iter().map(reply).collect()
    }

    fn replay_failure(&self, failure: Failure, revision: Option<u64>) -> RequestError {
        let result =
            revision.map(|revision| KeyResult { revision, previous_revision: None, sum: None });
        let receipt = result.map(|result| Box::new(self.receipt_with(result)));
        Failure { receipt, ..failure }.into()
    }
}

/// Shifts the times of all entries so that the newest is `now_ms`, if it is further from that time
/// than [`COUNTED_GAP_MAX_MS`]. The shift can be backward, because after a step some clients still
/// use the earlier time.
fn skip_gap(entries: &mut [OperationEntry], now_ms: u64) {
    let newest_ms = entries.iter().map(|entry| entry.written_ms).max().unwrap_or(now_ms);
    if newest_ms.abs_diff(now_ms) > COUNTED_GAP_MAX_MS {
        for entry in entries {
            entry.written_ms = now_ms.saturating_sub(newest_ms - entry.written_ms);
        }
    }
}

/// Marks a failure to reach a shard as indeterminate, because an earlier request with the same ID
/// may have been applied.
fn shard_error(error: RequestError) -> RequestError {
    if is_transient(&error) { into_indeterminate(error) } else { error }
}

fn key_result(reply: &Reply) -> Option<KeyResult> {
    let Reply::Written(stored) = reply else { return None };
    let ConsensusResult { revision, previous_revision, sum, .. } =
        *stored.receipt.consensus.as_deref()?;
    Some(KeyResult { revision, previous_revision, sum })
}
