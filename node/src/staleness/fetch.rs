//! Resolves the pending changes of one key, by waiting for them or by fetching the peer's record.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use atoll_ring::NodeId;
use atoll_wire::{AckLevel, FetchRequest};
use bytes::Bytes;

use super::VoteCollector;
use crate::{
    catalog::gossip,
    cluster::call::Policy,
    mutation::{self, Mutation},
    replica::{
        self,
        freshness::{POLL_INTERVAL_MAX, PeerFreshness},
        transfer::{OwnerCopy, fetch_row},
    },
    storage::rows,
};

/// The time for which a pending change may still arrive by replication before it is fetched. A poll
/// overtakes a write only by the difference between their queues.
const REPLICATION_GRACE: Duration = Duration::from_millis(10);

/// The timeout of one fetch.
const FETCH_TIMEOUT: Duration = Duration::from_secs(4);

/// The size in bytes above which a state is fetched only under a permit.
const SMALL_BYTES_MAX: u32 = 64 << 10;

/// Returns when the row has no pending changes. If a fetch fails, the row's partition is left to
/// the next comparison. `continuity` is the value under which `freshness` holds its votes.
pub(super) async fn resolve_row(
    collector: Arc<VoteCollector>,
    peer: NodeId,
    freshness: Arc<PeerFreshness>,
    continuity: u64,
    row: Bytes,
) {
    let changes = &collector.replica.changes;
    let is_in_demand = || freshness.poll_interval(collector.replica.clock.uptime()).is_some();
    let has_arrived = |change, _| changes.covers(change, continuity);
    if freshness.votes.lock().resolve(&row, has_arrived).is_none() {
        return;
    }
    // Without demand, the longer wait also limits the rate of fetches.
    tokio::time::sleep(if is_in_demand() { REPLICATION_GRACE } else { POLL_INTERVAL_MAX }).await;
    // After an outage, every pair of owners would fetch the missed writes over the WAN. Unless a
    // read needs the votes, repair delivers them once, and a comparison confirms that.
    let mut is_left_to_repair = false;
    while collector.repair.is_catching_up(peer) && !is_in_demand() {
        is_left_to_repair = true;
        tokio::time::sleep(POLL_INTERVAL_MAX).await;
    }
    let mut fetched_after = 0;
    loop {
        let is_covered = |change, poll| poll <= fetched_after || changes.covers(change, continuity);
        let Some(last_poll) = freshness.votes.lock().resolve(&row, is_covered) else { return };
        if is_left_to_repair && !collector.repair.is_catching_up(peer) {
            return freshness.votes.lock().abandon(&row);
        }
        match fetch(&collector, peer, &freshness, &row).await {
            Some(()) => fetched_after = last_poll,
            None => return freshness.votes.lock().abandon(&row),
        }
    }
}

/// Makes the local record cover the row's pending changes. Returns `None` if that failed.
async fn fetch(
    collector: &VoteCollector,
    peer: NodeId,
    freshness: &PeerFreshness,
    row: &Bytes,
) -> Option<()> {
    let (replica, cluster) = (&collector.replica, &collector.replica.cluster);
    let ((bucket, key), partition) = (rows::bucket_and_key(row)?, rows::partition_of_data(row)?);
    if replica.buckets.is_unknown(bucket) {
        gossip::pull(&replica.buckets, peer, replica.clock.now() + FETCH_TIMEOUT).await;
    }
    if replica.buckets.is_dropped(bucket) {
        return Some(());
    }
    let summary = replica.disk.in_partition(row, || replica.trees.summary(row)).await.ok()?;
    if let Some(summary) = summary {
        // A peer that catches up reports records that this node has had for a long time.
        let changed = cluster.view().last_changed(partition);
        let stored = replica.changes.fingerprint(row, &summary.digest, changed);
        if freshness.votes.lock().has_only(row, stored) {
            return Some(());
        }
    }
    let known_digest = summary.map(|summary| summary.digest.0);
    let request = FetchRequest { durable: false, ..FetchRequest::durable(key, known_digest) };
    let fetch = |bytes_max| {
        replica.freshness.counters.fetches.fetch_add(1, Ordering::Relaxed);
        let terms = Policy::POLL.within(FETCH_TIMEOUT).bucket(bucket);
        fetch_row(replica, peer, FetchRequest { bytes_max, ..request.clone() }, terms)
    };
    let mut fetched = fetch(SMALL_BYTES_MAX).await.ok()?;
    let mut _permit = None;
    if let OwnerCopy::TooLarge(_) = fetched.copy {
        _permit = Some(collector.large_fetches.acquire().await.ok()?);
        fetched = fetch(0).await.ok()?;
    }
    // A peer that has lost data since its report no longer has the change.
    if !fetched.is_verified && !mutation::is_on(Mutation::CountUnverifiedVote) {
        return None;
    }
    let state = match fetched.copy {
        OwnerCopy::Same(_) => return Some(()),
        OwnerCopy::State(state) => state,
        OwnerCopy::TooLarge(_) | OwnerCopy::Corrupt | OwnerCopy::Invalid => return None,
    };
    if replica.disk.is_full() {
        return None;
    }
    let join = || replica::join(replica, row, state.clone(), AckLevel::Written).map(drop);
    replica.disk.in_partition(row, join).await.ok()
}
