//! Recovery of quarantined keys.
//!
//! A corrupt record is moved to quarantine ([`crate::replica::local_copy`]). Its content
//! survives, if at all, on the other owners. This task fetches the key from all of them and joins
//! their states into a new record. Until that is on stable storage and the key is released, this
//! node's responses for the key do not count.
//!
//! Values come from the owners in this datacenter, or else from the nearest one. The remaining
//! owners are queried afterwards, and send their state only if it is different.
//!
//! A key is released only when all of these hold:
//! - **Every** other owner has responded, since any one of them may have the only copy of what was
//!   lost.
//! - **At least one of them is verified.** Otherwise the key's value is unknown and "not found"
//!   would be a guess. The key then stays quarantined and reads fail with the reason until an
//!   operator accepts the loss ([`crate::trust::Trust::accept_loss`]).
//! - The fetch started **after the deadline of any write** that counted the lost copy, whose other
//!   copies may have been in flight until then. The data is therefore restored immediately, but the
//!   key is released only after a minute.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use atoll_antientropy::{CrdtState, WatermarkedState};
use atoll_ring::{NodeId, PartitionOwners};
use atoll_wire::FetchRequest;
use bytes::Bytes;
use futures_util::{
    future::join_all,
    stream::{FuturesUnordered, StreamExt as _},
};
use tokio::time::Instant;

use crate::{
    clock::sleep_until,
    cluster::call::Policy,
    flow::Backoff,
    replica::{
        self, LocalReplica,
        transfer::{FetchedRow, OwnerCopy, fetch_row},
    },
    storage::{StoreError, rows, summary::RecordSummary},
};

/// Maximum number of keys compared concurrently.
const CONCURRENT_KEYS_MAX: usize = 4;

/// The number of keys compared concurrently if each comparison waits for another datacenter.
const CONCURRENT_KEYS_OVER_WAN: usize = 32;

/// Timeout for one request to another owner.
pub(super) const FETCH_TIMEOUT: Duration = Duration::from_secs(4);

/// Delay after the first attempt that did not release the key. It doubles with each attempt.
pub(super) const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Maximum retry delay.
pub(super) const RETRY_DELAY_MAX: Duration = Duration::from_secs(60);

/// Returns the number of keys to [`compare`] concurrently, given the number for one datacenter.
pub(super) fn concurrency(replica: &LocalReplica, local: usize) -> usize {
    if replica.cluster.view().has_several_datacenters() { CONCURRENT_KEYS_OVER_WAN } else { local }
}

/// The retry state of a quarantined key.
struct QuarantinedKey {
    /// The ID of the corruption event.
    corruption_id: u64,
    /// The time at which this task first saw the corruption.
    since: Instant,
    backoff: Backoff,
}

/// The outcome of fetching a key from the other owners.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum OwnerComparison {
    /// All owners responded, and their state is on local stable storage.
    Complete,
    /// All owners responded, but none has a verified state.
    AllUnverified,
    /// Not all owners responded.
    Incomplete,
}

/// Compares quarantined keys with their other owners until they are released. Returns only if
/// storage fails.
pub(crate) async fn recovery_loop(replica: Arc<LocalReplica>) {
    let mut pending: BTreeMap<Bytes, QuarantinedKey> = BTreeMap::new();
    loop {
        let added = replica.trust.key_quarantined();
        let peer_up = replica.cluster.failure_detector.peer_up.notified();
        let now = replica.clock.now();
        for (row, key) in &mut pending {
            if replica.trust.is_key_accepted(row) {
                key.backoff.hasten(now + RETRY_DELAY);
            }
        }
        update_pending(&mut pending, replica.trust.keys_to_repair(), now);
        let ready: Vec<Bytes> = pending
            .iter()
            .filter(|(_, key)| key.backoff.is_due(now))
            .map(|(row, _)| row.clone())
            .collect();
        if ready.is_empty() {
            let next = pending.values().filter_map(|key| key.backoff.retry_at).min();
            tokio::select! { biased;
                () = added => {}
                () = peer_up => {
                    pending.values_mut().for_each(|key| key.backoff.hasten(now + RETRY_DELAY));
                }
                () = sleep_until(next) => {}
            }
            continue;
        }
        if compare_all(&replica, ready, &mut pending).await.is_err() {
            return; // Storage failed; the node is stopping.
        }
    }
}

/// Updates `pending` from the quarantine. New keys and keys corrupted again are scheduled
/// immediately.
fn update_pending(
    pending: &mut BTreeMap<Bytes, QuarantinedKey>,
    unverified: Vec<(Bytes, u64)>,
    now: Instant,
) {
    let unverified: BTreeMap<Bytes, u64> = unverified.into_iter().collect();
    pending.retain(|row, key| unverified.get(row) == Some(&key.corruption_id));
    for (row, corruption_id) in unverified {
        let backoff = Backoff::default();
        pending.entry(row).or_insert(QuarantinedKey { corruption_id, since: now, backoff });
    }
}

async fn compare_all(
    replica: &Arc<LocalReplica>,
    ready: Vec<Bytes>,
    pending: &mut BTreeMap<Bytes, QuarantinedKey>,
) -> Result<(), StoreError> {
    let mut ready = ready.into_iter();
    let mut in_flight = FuturesUnordered::new();
    loop {
        while in_flight.len() < concurrency(replica, CONCURRENT_KEYS_MAX)
            && let Some(row) = ready.next()
        {
            let started_at = replica.clock.now();
            in_flight.push(async move {
                let compared = compare(replica, &row, replica.trust.is_key_accepted(&row)).await;
                (compared, row, started_at)
            });
        }
        let Some((compared, row, started_at)) = in_flight.next().await else { return Ok(()) };
        let Some(key) = pending.get_mut(&row) else { continue };
        let release_at = key.since + replica.trust.recovery_delay;
        let compared = compared?;
        match compared {
            OwnerComparison::Complete if started_at >= release_at => {
                replica.trust.release_key(&row, key.corruption_id).await?;
                tracing::info!(row = %row.escape_ascii(), "corrupt record repaired");
            }
            OwnerComparison::AllUnverified if replica.trust.is_key_accepted(&row) => {
                replica.trust.release_key(&row, key.corruption_id).await?;
                tracing::warn!(row = %row.escape_ascii(), "data loss accepted for a corrupt key");
            }
            OwnerComparison::Complete => key.backoff.retry_at = Some(release_at),
            OwnerComparison::AllUnverified | OwnerComparison::Incomplete => {
                let delay = key.backoff.postpone(replica.clock.now(), RETRY_DELAY, RETRY_DELAY_MAX);
                if compared == OwnerComparison::AllUnverified && delay == RETRY_DELAY {
                    let row = row.escape_ascii();
                    tracing::error!(%row, "every replica of a key is corrupt or unverified");
                }
            }
        }
    }
}

/// Fetches a key from all other owners and joins their states. If `is_accepted` is true, stores the
/// result even if all owners are unverified.
pub(super) async fn compare(
    replica: &Arc<LocalReplica>,
    row: &Bytes,
    is_accepted: bool,
) -> Result<OwnerComparison, StoreError> {
    let (Some((bucket, _)), Some(partition)) =
        (rows::bucket_and_key(row), rows::partition_of_data(row))
    else {
        // The row key itself is corrupt, so it cannot be fetched.
        return Ok(OwnerComparison::Incomplete);
    };
    let view = replica.cluster.view();
    let bucket_owners = view.bucket_owners(partition, replica.buckets.on_ring(bucket));
    let owners = view.live_owners(bucket_owners);
    let (PartitionOwners::One(old_owners) | PartitionOwners::Joint { old: old_owners, .. }) =
        bucket_owners;
    if !owners.contains(&replica.cluster.id) {
        // The remaining local data is handed off (`rebalance::clean`).
        return Ok(OwnerComparison::Incomplete);
    }
    let is_remote = |owner: &NodeId| {
        bucket_owners.datacenter_of(*owner) != bucket_owners.datacenter_of(replica.cluster.id)
    };
    let (mut far, mut near): (Vec<NodeId>, Vec<NodeId>) =
        owners.into_iter().filter(|owner| *owner != replica.cluster.id).partition(is_remote);
    let detector = &replica.cluster.failure_detector;
    far.sort_by_key(|owner| detector.rank(*owner));
    if !far.is_empty() && near.iter().all(|owner| detector.is_down(*owner)) {
        near.push(far.remove(0));
    }
    let mut responses =
        join_all(near.iter().map(|it| fetch_from_owner(replica, *it, row, None))).await;
    let known = responses.iter().flatten().find_map(|response| match &response.copy {
        OwnerCopy::State(remote) if !remote.state.is_unknown() => Some(&remote.state),
        _ => None,
    });
    let far_responses =
        join_all(far.iter().map(|it| fetch_from_owner(replica, *it, row, known))).await;
    responses.extend(far_responses);
    let others = [near, far].concat();

    let mut joined: Option<WatermarkedState> = None;
    let (mut all_answered, mut any_verified) = (true, false);
    for (owner, response) in others.iter().zip(responses) {
        match response {
            Some(FetchedRow { copy: OwnerCopy::State(remote), is_verified, .. }) => {
                // An empty state from a joining owner proves nothing.
                any_verified |=
                    is_verified && (!remote.state.is_unknown() || old_owners.contains(owner));
                match &mut joined {
                    Some(joined) => joined.join(remote),
                    None => joined = Some(remote),
                }
            }
            Some(FetchedRow { copy: OwnerCopy::Corrupt, .. }) => {}
            Some(_) | None => all_answered = false,
        }
    }
    // Do not yet store data that only unverified owners have. It would make this node's trees equal
    // to those of a recovering owner, which would then finish its recovery without learning that
    // this key is corrupt.
    let may_keep = any_verified || is_accepted;
    if let Some(joined) = joined
        && !(joined.state.is_unknown() && joined.watermark.is_none())
        && may_keep
    {
        let restore = || replica::restore(replica, row, joined.clone());
        match replica.disk.in_partition(row, restore).await {
            Ok(commit) => commit.done().await?,
            Err(_) => return Ok(OwnerComparison::Incomplete), // The disk is full; retry later.
        }
    }
    Ok(match (all_answered, any_verified) {
        (false, _) => OwnerComparison::Incomplete,
        (true, false) => OwnerComparison::AllUnverified,
        (true, true) => OwnerComparison::Complete,
    })
}

/// Fetches a key from one owner, which omits its state if that equals `known`.
async fn fetch_from_owner(
    replica: &Arc<LocalReplica>,
    owner: NodeId,
    row: &Bytes,
    known: Option<&CrdtState>,
) -> Option<FetchedRow> {
    if replica.cluster.failure_detector.is_down(owner) {
        return None;
    }
    let (bucket, key) = rows::bucket_and_key(row)?;
    let digest = known.map(|state| RecordSummary::from_state(state).digest.0);
    let request = FetchRequest::durable(key, digest);
    let terms = Policy::BULK.within(FETCH_TIMEOUT).bucket(bucket);
    let mut fetched = fetch_row(replica, owner, request, terms).await.ok()?;
    if let OwnerCopy::Same(watermark) = fetched.copy {
        fetched.copy = OwnerCopy::State(WatermarkedState { state: known?.clone(), watermark });
    }
    Some(fetched)
}
