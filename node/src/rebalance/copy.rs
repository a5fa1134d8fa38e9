//! Bootstrap: a joining owner copies each partition from the previous owner of its replica slot.
//!
//! If most of the partition differs, a copy first streams all records in key order. It then fetches
//! the token ranges in which the Merkle trees still differ and the rows that are corrupt on the
//! source, and finally adopts the source's GC watermarks. Only the second phase establishes that
//! the copy is complete, so the first may resume after a crash.
//!
//! Several sources are copied from one after the other, the nearest first, so that the distant ones
//! are only compared.
//!
//! The session is done when everything is fsynced locally. If the source is down, behind or
//! recovering, the copy retries later and resumes where it stopped. A copy is cancelled when its
//! session ends or its sources change.

use std::{
    collections::{BTreeMap, BTreeSet},
    error::Error,
    sync::Arc,
    time::Duration,
};

use atoll_ring::{NodeId, Partition, PartitionOwners};
use atoll_wire::{CopyRequest, CopyRows};
use bytes::Bytes;
use futures_util::{
    future::{AbortHandle, abortable},
    stream::{self, FuturesUnordered, StreamExt as _},
};
use tokio::time::sleep;

use super::{
    Rebalance,
    diff::{differing_ranges, is_most_of_partition},
    distance::ordered_sources,
    job::CopyJob,
    pages::{RangeCopy, copy_part, fetch_page, stream_records},
};
use crate::{
    flow::Backoff,
    gc::catch_up::{self, CompareMode},
    index::feed::markers,
    mutation::{self, Mutation},
    repair::{exchange::compare_fully, scrub},
    replica::LocalReplica,
    storage::rows,
    strong::decisions::resolve_outgrown,
    testing::faulty_store::MoveStep,
    trust::{Purpose, Rows},
};

/// Maximum number of token ranges of one partition that are copied concurrently.
const CONCURRENT_RANGES_MAX: usize = 4;

/// The initial and maximum delay before retrying a source.
const RETRY_DELAY: Duration = Duration::from_millis(50);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(2);

/// The maximum delay before asking a seed again, which normally refuses until its own copy is done.
const SEED_RETRY_DELAY_MAX: Duration = Duration::from_millis(250);

/// The attempts to synchronize a partition after its copy. Their delays add up to five seconds.
const RECOVERY_ATTEMPTS_MAX: usize = 7;

/// The reason that a copy cannot proceed.
pub(super) enum CopyInterruption {
    /// The copy is no longer needed.
    Cancelled,
    /// The copy must wait for the given node, which is the source or this node.
    WaitFor(NodeId),
}

impl CopyInterruption {
    /// Logs the failure of a request, which is retried later.
    pub(super) fn after_failure(source: NodeId, failure: &dyn Error) -> Self {
        tracing::debug!(%source, %failure, "a copy request has failed; will retry");
        CopyInterruption::WaitFor(source)
    }
}

/// The data that remains to be copied from one source.
#[derive(Default)]
struct RemainingCopy {
    /// True once the records have been streamed, or were found not to need it.
    is_streamed: bool,
    /// The ranges to copy, or `None` before the trees have been compared.
    parts: Option<Vec<RangeCopy>>,
    /// The tokens of rows that were corrupt at the source.
    corrupt_tokens: BTreeSet<u64>,
}

/// Starts and cancels copies as the view changes. Never returns.
pub(crate) async fn copy_loop(rebalance: Arc<Rebalance>) {
    let mut copies = BTreeMap::<Partition, (CopyJob, AbortHandle)>::new();
    let mut running = FuturesUnordered::new();
    loop {
        let changed = rebalance.cluster.catch_up.changed.notified();
        let view = rebalance.cluster.view();
        rebalance.follow(&view);
        let strong = rebalance.replica.buckets.strong_classes(&view);
        let jobs = view.moves().keys().filter_map(|partition| {
            Some((
                *partition,
                CopyJob::for_partition(&view, rebalance.cluster.id, *partition, &strong)?,
            ))
        });
        let mut required: BTreeMap<Partition, CopyJob> = jobs.collect();
        copies.retain(|partition, (job, handle)| {
            let should_continue = required.get(partition) == Some(job);
            if should_continue {
                drop(required.remove(partition))
            } else {
                handle.abort()
            }
            should_continue
        });
        for (partition, job) in required {
            let (work, handle) = abortable(copy(rebalance.clone(), job.clone()));
            running.push(work);
            copies.insert(partition, (job, handle));
        }
        tokio::select! { biased;
            () = changed => {}
            Some(_) = running.next() => {}
        }
    }
}

/// Copies one partition and waits until it is fsynced.
async fn copy(rebalance: Arc<Rebalance>, job: CopyJob) {
    let replica = &rebalance.replica;
    let CopyJob { partition, session, .. } = job;
    if rebalance.has_copied(partition, session) {
        return;
    }
    rebalance.hold(partition, MoveStep::Copy).await;
    let mut known_corrupt = local_corrupt_rows(replica, partition);
    let sources = ordered_sources(&rebalance.cluster, &job);
    let mut all: Vec<(NodeId, RemainingCopy)> =
        sources.into_iter().map(|source| (source, RemainingCopy::default())).collect();
    loop {
        for (source, remaining) in &mut all {
            if !copy_with_retry(&rebalance, &job, *source, remaining).await {
                return;
            }
        }
        recover_after_copy(&rebalance, &job).await;
        while !replica.trust.counts(Rows::Partition(partition), Purpose::FinishCopy) {
            sleep(RETRY_DELAY_MAX).await; // The former owner is needed for the repair.
        }
        // Rows found to be corrupt locally after they were copied must be copied again.
        let new = &local_corrupt_rows(replica, partition) - &known_corrupt;
        if new.is_empty() {
            break;
        }
        let tokens: BTreeSet<u64> =
            new.iter().filter_map(|(row, _)| Some(rows::token_of_data(row)?.0)).collect();
        for (_, remaining) in &mut all {
            remaining.parts = Some(
                tokens
                    .iter()
                    .map(|token| RangeCopy::new(CopyRows::Tokens(*token, *token)))
                    .collect(),
            );
        }
        known_corrupt.extend(new);
    }
    if becomes_sole_owner(replica, partition) && !mutation::is_on(Mutation::SoleOwnerSkipsScrub) {
        // Equal trees say nothing about the records, and only the leaving owners can repair one.
        if scrub::check_partition(replica, partition).await.is_err() {
            return;
        }
        while !replica.trust.counts(Rows::Partition(partition), Purpose::Record) {
            sleep(RETRY_DELAY_MAX).await;
        }
    }
    if replica.disk.synced().done().await.is_err() {
        return; // Storage failed; the node is stopping.
    }
    while !mutation::is_on(Mutation::AlterKeepsIntents)
        && let Err(failure) = resolve_outgrown(&rebalance.strong, partition).await
    {
        tracing::warn!(%partition, %failure, "the move waits for an unfinished transaction");
        sleep(RETRY_DELAY_MAX).await;
    }
    rebalance.hold(partition, MoveStep::Done).await;
    if job.is_required(replica) {
        tracing::info!(%partition, %session, "partition copied");
        rebalance.mark_copied(partition, session);
    }
}

/// Synchronizes the partition with its old owners if this node has restarted during the move.
///
/// The node would otherwise do so when the move ends, and not count toward quorums meanwhile. That
/// is safe, so the move does not wait for an owner that is unreachable or keeps failing.
async fn recover_after_copy(rebalance: &Rebalance, job: &CopyJob) {
    let Rebalance { cluster, replica, collector, repair, .. } = rebalance;
    let partition = BTreeSet::from([job.partition]);
    let mut owners = replica.trust.to_synchronize_after_copy(job.partition);
    let mut backoff = Backoff::default();
    let is_unreachable = |owner: &NodeId| cluster.failure_detector.is_unreachable(*owner);
    for _ in 0..RECOVERY_ATTEMPTS_MAX {
        if owners.is_empty() || owners.iter().any(is_unreachable) {
            return;
        }
        for owner in owners.clone() {
            let _permit = rebalance.recovery_permits.acquire().await;
            // An owner that has lost its data would receive the whole partition key by key.
            if !repair.is_recovering(owner)
                && replica.trust.may_synchronize_after_copy(owner)
                && catch_up::with_peer(collector, owner, &partition, CompareMode::IfBehind).await
                    == partition
                && compare_fully(repair, owner, &partition).await == partition
            {
                owners.remove(&owner);
            }
        }
        if owners.is_empty() {
            return replica.trust.record_synchronized_after_copy(job.partition, job.session);
        }
        sleep(backoff.next_delay(RETRY_DELAY, RETRY_DELAY_MAX)).await;
    }
}

/// Returns true if the move leaves this node as the only owner of a bucket that it shares so far.
fn becomes_sole_owner(replica: &LocalReplica, partition: Partition) -> bool {
    let view = replica.cluster.view();
    let me = replica.cluster.id;
    replica.buckets.registry().in_use(&view).any(|(id, entry)| {
        match view.bucket_owners(partition, id.on_ring(&entry.definition)) {
            PartitionOwners::Joint { old, new } => *new == [me] && old.len() > 1,
            PartitionOwners::One(_) => false,
        }
    })
}

/// Returns the partition's locally corrupt rows, each with the ID of the corruption event.
fn local_corrupt_rows(replica: &LocalReplica, partition: Partition) -> BTreeSet<(Bytes, u64)> {
    let is_in_partition = |row: &Bytes| rows::partition_of_data(row) == Some(partition);
    replica.trust.keys_to_repair().into_iter().filter(|(row, _)| is_in_partition(row)).collect()
}

/// Copies the remaining data from one source, retrying indefinitely. Returns false if the copy is
/// cancelled.
async fn copy_with_retry(
    rebalance: &Rebalance,
    job: &CopyJob,
    source: NodeId,
    remaining: &mut RemainingCopy,
) -> bool {
    let delay_max = if job.seed == Some(source) { SEED_RETRY_DELAY_MAX } else { RETRY_DELAY_MAX };
    let mut backoff = Backoff::default();
    loop {
        let peer_up = rebalance.cluster.failure_detector.peer_up.notified();
        let outcome = {
            let _permit = rebalance.partition_permits.acquire().await;
            copy_from(rebalance, job, source, remaining).await
        };
        let waits_for = match outcome {
            Ok(()) => None,
            Err(CopyInterruption::Cancelled) => return false,
            Err(CopyInterruption::WaitFor(node)) => Some(node),
        };
        rebalance
            .update_progress(job.partition, job.session, |progress| progress.waits_for = waits_for);
        if waits_for.is_none() {
            return true;
        }
        let _ = tokio::time::timeout(backoff.next_delay(RETRY_DELAY, delay_max), peer_up).await;
    }
}

/// Makes one attempt to copy the remaining data from a source.
async fn copy_from(
    rebalance: &Rebalance,
    job: &CopyJob,
    source: NodeId,
    remaining: &mut RemainingCopy,
) -> Result<(), CopyInterruption> {
    if rebalance.cluster.failure_detector.is_down(source) {
        return Err(CopyInterruption::WaitFor(source));
    }
    if remaining.parts.is_none() {
        let replica = &rebalance.replica;
        remaining.corrupt_tokens = remote_corrupt_tokens(replica, job, source).await?;
        let skips_comparison = mutation::is_on(Mutation::SkipBarrier);
        let mut ranges = if skips_comparison {
            vec![(0, u64::MAX)]
        } else {
            differing_ranges(replica, job, source).await?
        };
        if !remaining.is_streamed && is_most_of_partition(replica, &ranges) {
            stream_records(rebalance, job, source, |_, _| {}).await?;
            remaining.is_streamed = true;
            ranges.clear();
            if !skips_comparison {
                ranges = differing_ranges(replica, job, source).await?;
            }
        }
        // A key that the source has quarantined in the meantime was missing from its tree.
        remaining.corrupt_tokens.extend(remote_corrupt_tokens(replica, job, source).await?);
        remaining.parts = Some(
            ranges
                .into_iter()
                .map(|(first, last)| RangeCopy::new(CopyRows::Tokens(first, last)))
                .collect(),
        );
    }
    let parts = remaining.parts.as_mut().expect("the ranges were computed above");
    let copies: Vec<_> = parts.iter_mut().map(|it| copy_part(rebalance, job, source, it)).collect();
    let outcomes: Vec<_> =
        stream::iter(copies).buffer_unordered(CONCURRENT_RANGES_MAX).collect().await;
    for part in &mut *parts {
        remaining.corrupt_tokens.extend(part.corrupt_tokens.drain(..));
    }
    parts.retain(|part| !part.ended);
    outcomes.into_iter().collect::<Result<(), CopyInterruption>>()?;
    if remaining.corrupt_tokens.is_empty() {
        return adopt_watermarks(rebalance, job, source).await;
    }
    // Retry the corrupt rows later, when they may have been repaired.
    let corrupt_tokens = std::mem::take(&mut remaining.corrupt_tokens);
    parts.extend(
        corrupt_tokens.into_iter().map(|token| RangeCopy::new(CopyRows::Tokens(token, token))),
    );
    Err(CopyInterruption::WaitFor(source))
}

/// Adopts the source's GC watermarks, which represent the tombstones that it has collected.
async fn adopt_watermarks(
    rebalance: &Rebalance,
    job: &CopyJob,
    source: NodeId,
) -> Result<(), CopyInterruption> {
    if mutation::is_on(Mutation::CopyWithoutWatermark) {
        return Ok(());
    }
    let Rebalance { replica, collector, .. } = rebalance;
    let partition = BTreeSet::from([job.partition]);
    let is_adopted = markers::adopt_horizons(&replica.indexes, source, job.partition).await
        && catch_up::with_peer(collector, source, &partition, CompareMode::IfBehind).await
            == partition;
    is_adopted.ok_or(CopyInterruption::WaitFor(source))
}

/// Returns the tokens of the rows that the source knows to be corrupt, which may be missing from
/// its tree. A response also proves that the source's view contains this move.
async fn remote_corrupt_tokens(
    replica: &LocalReplica,
    job: &CopyJob,
    source: NodeId,
) -> Result<BTreeSet<u64>, CopyInterruption> {
    let mut corrupt_tokens = BTreeSet::new();
    let mut after = Bytes::new();
    loop {
        let bytes_max = CopyRequest::PAGE_BYTES_MAX;
        let (rows, more) =
            fetch_page(replica, job, source, CopyRows::Quarantined, &after, bytes_max).await?;
        corrupt_tokens
            .extend(rows.iter().filter_map(|dumped| Some(rows::token_of_data(&dumped.row)?.0)));
        match rows.last() {
            Some(last) if more => after = last.row.clone(),
            _ => return Ok(corrupt_tokens),
        }
    }
}
