//! Atomic transactions over several strong keys.
//!
//! The steps and their rules are defined in [`atoll_paxos`] (`transaction.rs`). Each step changes
//! one key and is sent to that key's proposer like any other write ([`mod@write`]). The node that
//! received the request coordinates until the anchor has decided. The anchor's proposer then
//! notifies the other keys.
//!
//! Transactions do not deadlock, because a step waits for a locked key only if that key is smaller
//! than all keys that its transaction may hold. Any other step [yields](StrongWrite::yields). A
//! transaction that is [in order](TransactRequest::in_order) and whose anchor is its smallest key
//! has no such step. The waiting itself is in `intents.rs`.

use std::{cmp::Reverse, collections::BTreeSet, pin::pin, sync::Arc, time::Duration};

use atoll_paxos::{ChangeCondition, CommittedTransaction, RegisterRecord, TransactionPhase};
use atoll_ring::QuorumRequest;
use atoll_wire::{
    BucketId, ErrorCode, Failure, ManyReply, Reply, StrongWrite, TransactRequest, TransactionPart,
    WriteEffect, WriteRequest, WriteResponse,
    limits::{TRANSACTION_KEY_BYTES_MAX, TRANSACTION_KEYS_MAX},
};
use bytes::Bytes;
use futures_util::{
    future::join_all,
    stream::{self, StreamExt as _},
};

use super::{StrongCoordinator, intents, proposer, proposers::Deferral, read, write};
use crate::{
    cluster::Cluster,
    mutation::{self, Mutation},
    replica::{
        route::KeyRoute,
        strong::{StrongState, is_strong, owner, steps::PaxosCounters},
    },
    request::{RequestContext, failed, trace::TraceHandle},
    threads::Scope,
};

/// The delay after which an otherwise idle anchor drops its commit records in a round of its own.
/// A change during that time drops them at no cost.
const CLEANUP_DELAY: Duration = Duration::from_secs(30);

/// A quarter of a transaction's timeout is reserved for the commit decision.
const DECISION_TIME_DIVISOR: u32 = 4;

/// The identity and request context of a transaction, used to execute its steps.
#[derive(Clone, Copy)]
pub(super) struct TransactionHandle {
    pub(super) id: u128,
    pub(super) since: u64,
    /// See [`StrongWrite::yields`].
    pub(super) yields: bool,
    pub(super) ctx: RequestContext,
}

/// Changes several keys atomically.
pub(crate) async fn transact(
    strong: Arc<StrongCoordinator>,
    request: TransactRequest,
    ctx: RequestContext,
) -> Reply {
    let started_at = strong.clock.now();
    let transact = pin!(try_transact(&strong, request, ctx));
    match strong.cluster.unless_isolated(ctx, WriteEffect::Unknown, transact).await {
        Ok(replies) => {
            strong.request_stats.record_write(strong.clock.now() - started_at);
            Reply::Many(ManyReply::from_replies(&replies))
        }
        Err(failure) => {
            strong.request_stats.record_failure(&failure);
            failed(failure)
        }
    }
}

async fn try_transact(
    strong: &Arc<StrongCoordinator>,
    request: TransactRequest,
    ctx: RequestContext,
) -> Result<Vec<Reply>, Failure> {
    let parts = request.decode_parts().ok_or_else(|| {
        let detail =
            format!("the transaction is malformed or has more than {TRANSACTION_KEYS_MAX} keys");
        Failure::refused(ErrorCode::Malformed, detail)
    })?;
    validate(strong, &parts, ctx).await?;
    let operation_id = ctx.operation.to_be_bytes();
    let id = blake3::Hasher::new().update(&operation_id).update(&request.parts).finalize();
    let id = u128::from_be_bytes(*id.as_bytes().first_chunk().expect("32 bytes"));
    let (since, is_retry) =
        (PaxosCounters::step_from_token(&strong.cluster, request.context)?, request.is_retry);
    let transaction = TransactionHandle {
        id,
        since,
        yields: false,
        ctx: RequestContext { traced: TraceHandle::Off, ..ctx },
    };
    let _coordinating = strong.proposers.start_coordinating(id);

    let (anchor, others) =
        parts.split_first().expect("a validated transaction has at least one key");
    if !is_retry {
        let route = KeyRoute::new(&strong.replica, ctx.bucket, anchor.key.clone())?;
        write::check_context(&strong.replica, &route, since, ErrorCode::TransactionAborted, ctx)?;
    }
    if !others.is_empty() && !mutation::is_on(Mutation::AnchorAtDamagedKey) {
        let effect = if is_retry { WriteEffect::Unknown } else { WriteEffect::NotApplied };
        let checked = check_anchor(strong, &anchor.key, transaction.ctx).await;
        checked.map_err(|failure| Failure { effect, ..with_key(&anchor.key, failure) })?;
    }
    let (mut prepared, failure) =
        transaction.write_intents(strong, anchor, others, request.in_order).await;
    let keys: Vec<Bytes> = others.iter().map(|part| part.key.clone()).collect();
    let release_keys = |keys: Vec<Bytes>| {
        let coordinator = strong.clone();
        strong.tasks.spawn_for_request(Scope::Shared, ctx.operation, async move {
            drop(transaction.finish(&coordinator, &keys, false).await)
        });
    };
    if mutation::is_on(Mutation::FinishEarly) && failure.is_none() {
        drop(transaction.finish(strong, &keys, true).await);
    }
    let decision = match failure {
        None => {
            let commit = TransactionPhase::Commit { others: keys.clone() };
            let yields = keys.iter().any(|key| *key < anchor.key);
            let committed = TransactionHandle { yields, ..transaction }
                .execute(strong, anchor.clone(), commit)
                .await;
            committed.map_err(|failure| with_key(&anchor.key, failure))
        }
        Some(_) => transaction.step(strong, anchor.key.clone(), TransactionPhase::Cancel).await,
    };
    match decision {
        // This can happen even after a failure: an earlier attempt may have committed, and this
        // attempt only learns of it now.
        Ok(changed) => {
            if failure.as_ref().is_some_and(is_aborted) {
                // A step yielded before its key could report the result that it has recorded.
                // Repeating the steps changes nothing, like any other retry after the commit.
                let (recorded, _) = transaction.write_intents(strong, anchor, others, true).await;
                prepared = prepared.into_iter().zip(recorded).map(|(a, b)| a.or(b)).collect();
            }
            let changed = std::iter::once(Some(changed)).chain(prepared);
            Ok(parts
                .iter()
                .zip(changed)
                .map(|(part, response)| key_reply(part, response))
                .collect())
        }
        Err(anchor_failure) if is_aborted(&anchor_failure) => {
            release_keys(keys);
            let reason = failure
                .filter(|reason| !is_aborted(reason) && !is_forgotten(reason))
                .unwrap_or(anchor_failure);
            Err(Failure { effect: WriteEffect::NotApplied, ..reason })
        }
        // The anchor's decision about its own change is final.
        Err(anchor_failure) if anchor_failure.code.is_outcome() => {
            release_keys(keys);
            Err(anchor_failure)
        }
        // On the first attempt, the coordinator knows without the anchor that the transaction has
        // not committed. Unless the anchor has confirmed this, the intents are left for later
        // operations to resolve through the anchor, because the client may have retried on another
        // node in the meantime.
        Err(anchor_failure)
            if !is_retry
                && (failure.is_some() || anchor_failure.effect == WriteEffect::NotApplied) =>
        {
            if is_forgotten(&anchor_failure) {
                release_keys(keys);
            }
            let aborted = || Failure::refused(ErrorCode::TransactionAborted, write::ABORTED_DETAIL);
            let reason = failure.filter(|reason| !is_aborted(reason) && !is_forgotten(reason));
            Err(Failure { effect: WriteEffect::NotApplied, ..reason.unwrap_or_else(aborted) })
        }
        Err(indeterminate) => Err(Failure { effect: WriteEffect::Unknown, ..indeterminate }),
    }
}

/// Fails if the anchor is corrupt on a majority of its owners. Such an anchor can neither commit
/// nor abort, so the transaction's intents would block its other keys. The owners are queried only
/// if the local record is corrupt.
async fn check_anchor(
    strong: &Arc<StrongCoordinator>,
    key: &Bytes,
    ctx: RequestContext,
) -> Result<(), Failure> {
    let is_damaged_here = async {
        let route = KeyRoute::new(&strong.replica, ctx.bucket, key.clone())?;
        let is_owner = route.owners(route.bucket_n()).contains(strong.cluster.id);
        let load = || owner::load_for_voting(&strong.replica, &route.row).is_err();
        let is_unusable = is_owner && strong.replica.disk.run_step(ctx.deadline, load).await?;
        Ok::<_, Failure>(is_unusable && strong.replica.trust.is_quarantined(&route.row))
    };
    if strong.cluster.scope_of(ctx.bucket, key).wrap(is_damaged_here).await? {
        Box::pin(read::agreed_record(strong, key.clone(), ctx)).await?;
    }
    Ok(())
}

fn is_aborted(failure: &Failure) -> bool {
    failure.code == ErrorCode::TransactionAborted
}

fn is_forgotten(failure: &Failure) -> bool {
    failure.code == ErrorCode::OutcomeForgotten
}

/// Validates a transaction before any of its steps run.
async fn validate(
    strong: &Arc<StrongCoordinator>,
    parts: &[TransactionPart],
    ctx: RequestContext,
) -> Result<(), Failure> {
    let replica = &strong.replica;
    let refuse = |code, detail: String| Err(Failure::refused(code, detail));
    if !is_strong(replica, ctx.bucket) {
        let detail = "transactions require a strong bucket; in other buckets each key is written \
                      independently";
        return refuse(ErrorCode::WrongKind, detail.into());
    }
    if parts.is_empty() {
        return refuse(
            ErrorCode::BadOperation,
            "a transaction must contain at least one key".into(),
        );
    }
    let key_bytes: usize = parts.iter().map(|part| part.key.len()).sum();
    if key_bytes > TRANSACTION_KEY_BYTES_MAX {
        let detail = format!(
            "the keys of a transaction may total at most {TRANSACTION_KEY_BYTES_MAX} bytes, but \
             these total {key_bytes}"
        );
        return refuse(ErrorCode::KeyLength, detail);
    }
    let mut keys = BTreeSet::new();
    for part in parts {
        if !keys.insert(&part.key) {
            let detail = format!(
                "{} appears twice in the transaction; combine its condition and change into one \
                 entry",
                describe_key(&part.key)
            );
            return refuse(ErrorCode::BadOperation, detail);
        }
        let route = KeyRoute::new(replica, ctx.bucket, part.key.clone())?;
        let (change, _) = write::decode_change(replica, &route, &part.operation, part.ttl_ms)
            .map_err(|failure| with_key(&part.key, failure))?;
        write::check_space(strong, &part.key, part.condition, &change, ctx).await?;
    }
    Ok(())
}

impl TransactionHandle {
    /// Writes an intent to every key except the anchor, in descending key order or in parallel.
    /// Returns the results of the intents that were written, and the first failure if there is one.
    async fn write_intents(
        self,
        strong: &Arc<StrongCoordinator>,
        anchor: &TransactionPart,
        parts: &[TransactionPart],
        in_order: bool,
    ) -> (Vec<Option<WriteResponse>>, Option<Failure>) {
        let now = strong.clock.now();
        let decision_time =
            self.ctx.deadline.saturating_duration_since(now) / DECISION_TIME_DIVISOR;
        let ctx = RequestContext { deadline: self.ctx.deadline - decision_time, ..self.ctx };
        let concurrency = if in_order { 1 } else { parts.len().max(1) };
        let write_intent = |index: usize| {
            let (part, phase) =
                (parts[index].clone(), TransactionPhase::Prepare { anchor: anchor.key.clone() });
            let transaction = TransactionHandle { ctx, yields: concurrency > 1, ..self };
            async move {
                let holds_lock = !mutation::is_on(Mutation::CheckWithoutHold);
                let (key, is_check_only) = (part.key.clone(), part.operation.is_empty());
                let result = transaction.execute(strong, part, phase).await;
                if !holds_lock && is_check_only {
                    drop(
                        transaction
                            .step(strong, key, TransactionPhase::Finish { commit: false })
                            .await,
                    );
                }
                (index, result)
            }
        };
        let mut order: Vec<usize> = (0..parts.len()).collect();
        order.sort_by_key(|index| Reverse(&parts[*index].key));
        let mut steps = stream::iter(order).map(write_intent).buffer_unordered(concurrency);
        let mut results = vec![None; parts.len()];
        while let Some((index, answer)) = steps.next().await {
            match answer {
                Ok(response) => results[index] = Some(response),
                Err(failure) => return (results, Some(with_key(&parts[index].key, failure))),
            }
        }
        (results, None)
    }

    /// Executes a step that carries no condition or value.
    pub(super) async fn step(
        self,
        strong: &Arc<StrongCoordinator>,
        key: Bytes,
        phase: TransactionPhase,
    ) -> Result<WriteResponse, Failure> {
        let part = TransactionPart {
            key,
            condition: ChangeCondition::None,
            token: 0,
            ttl_ms: None,
            operation: Bytes::new(),
        };
        self.execute(strong, part, phase).await
    }

    async fn execute(
        self,
        strong: &Arc<StrongCoordinator>,
        part: TransactionPart,
        phase: TransactionPhase,
    ) -> Result<WriteResponse, Failure> {
        let write = WriteRequest {
            key: part.key,
            context: Bytes::new(),
            session: None,
            quorum: QuorumRequest::default(),
            ttl_ms: part.ttl_ms,
            expires_ms: None,
            keep_ttl: false,
            hops: 0,
            user: 0,
            condition: part.condition,
            is_retry: false,
            returning: false,
            is_restore: false,
            operation: part.operation,
        };
        let scope = strong.cluster.scope_of(self.ctx.bucket, &write.key);
        let request =
            StrongWrite { token: part.token, phase, since: self.since, yields: self.yields, write };
        let ctx = RequestContext { operation: self.id, ..self.ctx };
        // Boxed because of recursion: a step may encounter another transaction and execute one of
        // its steps.
        match Box::pin(scope.wrap(write::write(strong, request, ctx))).await? {
            Reply::Written(response) => Ok(response),
            _ => {
                Err(Failure::refused(ErrorCode::Internal, "unexpected reply to a transaction step"))
            }
        }
    }

    /// Sends the commit or abort decision to the given keys.
    async fn finish(
        self,
        strong: &Arc<StrongCoordinator>,
        keys: &[Bytes],
        commit: bool,
    ) -> Result<(), Failure> {
        let finish =
            |key: &Bytes| self.step(strong, key.clone(), TransactionPhase::Finish { commit });
        join_all(keys.iter().map(finish)).await.into_iter().try_for_each(|result| result.map(drop))
    }

    /// Notifies the other keys of the commit. Once all have acknowledged, the anchor may drop its
    /// commit record.
    async fn propagate_commit(
        self,
        strong: &Arc<StrongCoordinator>,
        row: &Bytes,
        others: &[Bytes],
    ) -> Result<(), Failure> {
        if mutation::is_on(Mutation::ForgetOutcomeEarly) {
            strong.proposers.mark_finished(row, self.id);
        }
        self.finish(strong, others, true).await?;
        strong.proposers.mark_finished(row, self.id);
        Ok(())
    }
}

/// Notifies the other keys of a transaction that committed at an anchor for which this node is the
/// proposer, regardless of which node coordinated it.
///
/// The other keys finish at a step above `since`, which must be at least the anchor's new revision.
/// Backup verification relies on this to distinguish a key that has forgotten the transaction from
/// one that lacks it. `has_value` is true if the anchor is known to have a value.
pub(super) fn on_committed(
    strong: &Arc<StrongCoordinator>,
    route: &KeyRoute,
    (id, since): (u128, u64),
    others: &[Bytes],
    has_value: bool,
) {
    let (route, others) = (route.clone(), others.to_vec());
    let ctx = background_context(&strong.cluster, &route);
    let transaction = TransactionHandle { id, since, yields: false, ctx };
    let (coordinator, accepted) = (strong.clone(), strong.tasks.accept());
    strong.tasks.spawn_in(route.scope(), async move {
        // Keys that cannot be notified now query the anchor when they are next accessed, or are
        // notified by a later cleanup or when the anchor's list of commits is full.
        let is_finished =
            transaction.propagate_commit(&coordinator, &route.row, &others).await.is_ok();
        // A commit record keeps a tombstone from being collected, so that cleanup is not deferred.
        if is_finished && !(has_value && try_defer_cleanup(&coordinator, &route, id)) {
            drop(Box::pin(clean_up(&coordinator, &route, id)).await);
        }
        drop(accepted);
    });
}

/// Takes over the commit records of an earlier proposer, which may have stopped before its cleanup.
/// A majority must have accepted `inherited` or a successor.
pub(super) fn resume_commits(
    strong: &Arc<StrongCoordinator>,
    route: &KeyRoute,
    inherited: &StrongState,
) {
    for committed in inherited.record().iter().flat_map(|record| record.committed()) {
        on_committed(strong, route, (committed.id, committed.revision()), &committed.others, false);
    }
}

/// Ends the transactions that keep the tombstone of a local key from being collected. A crash can
/// leave a commit record or an intent in a key that no client uses again.
pub(crate) async fn release_tombstone(
    strong: &Arc<StrongCoordinator>,
    bucket: BucketId,
    key: Bytes,
) -> Result<(), Failure> {
    let route = KeyRoute::new(&strong.replica, bucket, key)?;
    let ctx = background_context(&strong.cluster, &route);
    let release = async {
        let local = local_record(strong, &route, ctx).await?;
        if local.committed().is_empty() && local.intent().is_none() {
            return Ok(()); // It has a fencing token.
        }
        let agreed = read::agreed_record(strong, route.key.clone(), ctx).await?;
        resume_commits(strong, &route, &agreed);
        match agreed.record()?.intent() {
            Some(intent) => intents::resolve_intent(strong, &route, intent, true, ctx).await,
            None => Ok(()),
        }
    };
    route.scope().wrap(release).await
}

/// Returns this node's copy of a key.
pub(super) async fn local_record(
    strong: &StrongCoordinator,
    route: &KeyRoute,
    ctx: RequestContext,
) -> Result<RegisterRecord, Failure> {
    let load = || owner::load_for_voting(&strong.replica, &route.row);
    strong.replica.disk.run_step(ctx.deadline, load).await??.1.record().record()
}

/// Schedules the cleanup after a finished transaction. Returns false if too many are waiting.
fn try_defer_cleanup(strong: &Arc<StrongCoordinator>, route: &KeyRoute, id: u128) -> bool {
    let deferral = strong.proposers.defer_cleanup(&route.row, id);
    if deferral == Some(Deferral::New) {
        let (coordinator, route) = (strong.clone(), route.clone());
        strong.tasks.spawn_in(route.scope(), async move {
            tokio::time::sleep(CLEANUP_DELAY).await;
            let latest = coordinator.proposers.take_cleanup(&route.row).unwrap_or(id);
            drop(Box::pin(clean_up(&coordinator, &route, latest)).await);
        });
    }
    deferral.is_some()
}

/// Runs an empty round if the anchor still has the commit record of a finished transaction.
async fn clean_up(
    strong: &Arc<StrongCoordinator>,
    route: &KeyRoute,
    finished: u128,
) -> Result<(), Failure> {
    let ctx = background_context(&strong.cluster, route);
    let record = local_record(strong, route, ctx).await?;
    let Some(position) = record.committed().iter().position(|it| it.id == finished) else {
        return Ok(());
    };
    // The proposer's state may have been evicted in the meantime.
    strong.proposers.mark_finished(&route.row, finished);
    let is_unknown = |it: &CommittedTransaction| !strong.proposers.has_finished(&route.row, it.id);
    if record.committed()[..position].iter().any(is_unknown) {
        drop(propagate_commits(strong, route, ctx).await);
    }
    proposer::decide(strong, route, None, ctx).await.map(drop)
}

/// Notifies the other keys of all transactions committed at this anchor, so that it can drop their
/// commit records. Called when the anchor's list of commits is full.
pub(super) async fn propagate_commits(
    strong: &Arc<StrongCoordinator>,
    route: &KeyRoute,
    ctx: RequestContext,
) -> Result<(), Failure> {
    let record = local_record(strong, route, ctx).await?;
    let propagate = |committed: &CommittedTransaction| {
        let (id, others) = (committed.id, committed.others.clone());
        let transaction = TransactionHandle {
            id,
            since: committed.revision(),
            yields: false,
            ctx: RequestContext { traced: TraceHandle::Off, ..ctx },
        };
        async move { transaction.propagate_commit(strong, &route.row, &others).await }
    };
    let results = join_all(record.committed().iter().map(propagate)).await;
    // One success frees enough space for the caller to continue.
    let (succeeded, failures): (Vec<_>, Vec<_>) = results.into_iter().partition(Result::is_ok);
    match failures.into_iter().next() {
        Some(Err(failure)) if succeeded.is_empty() => Err(failure),
        _ => Ok(()),
    }
}

/// Returns a request context for background work.
pub(super) fn background_context(cluster: &Cluster, route: &KeyRoute) -> RequestContext {
    RequestContext::background(route.bucket, cluster.clock.now())
}

/// Returns the reply for one key of a committed transaction.
fn key_reply(part: &TransactionPart, response: Option<WriteResponse>) -> Reply {
    response.map(Reply::Written).unwrap_or_else(|| {
        let detail = "an earlier attempt applied the change, but its result is no longer available";
        failed(with_key(&part.key, Failure::refused(ErrorCode::OutcomeForgotten, detail)))
    })
}

/// Prefixes a failure's detail with the key that it concerns.
fn with_key(key: &Bytes, failure: Failure) -> Failure {
    Failure { detail: format!("{}: {}", describe_key(key), failure.detail), ..failure }
}

fn describe_key(key: &Bytes) -> String {
    format!("key `{}`", String::from_utf8_lossy(key))
}
