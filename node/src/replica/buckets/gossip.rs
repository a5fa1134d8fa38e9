//! Gossip of bucket definitions, through which all nodes converge on the same registry.
//!
//! A node that makes a change pushes it once to all reachable nodes ([`push_all`]). Every ping and
//! pong carries the digest of its sender's registry, and a node that sees a different digest
//! fetches and merges the peer's registry ([`on_peer_digest`]). Before a node rejects a request for
//! an unknown bucket, it queries all peers ([`look_up`]). A starting node does the same before it
//! serves ([`pull_all`]).

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use atoll_ring::NodeId;
use atoll_wire::{
    BucketChange, BucketId, BucketsQuery, BucketsReply, RegistryChange, bucket::Registry,
};
use bytes::Bytes;
use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::{sync::Semaphore, time::Instant};

use crate::{
    cluster::{Cluster, call::Policy},
    replica::LocalReplica,
    threads::Scope,
};

/// Timeout for a peer to merge or send a registry.
pub(super) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum time that a request for an unknown bucket waits for the peers: half of the default
/// request timeout.
const LOOKUP_TIMEOUT: Duration = Duration::from_millis(500);

/// Time for which a bucket is cached as unknown to all peers. A node that creates it in the
/// meantime pushes it.
const NEGATIVE_CACHE_TTL: Duration = Duration::from_secs(10);

/// Pause between lookup rounds. Each round fetches the peers' complete registries, so it serves
/// many requests.
const LOOKUP_ROUND_DELAY: Duration = Duration::from_millis(50);

/// Maximum number of buckets cached as unknown. The oldest are evicted first.
const NEGATIVE_CACHE_MAX: usize = 1024;

/// Maximum number of requests waiting for a lookup. Further requests are rejected immediately.
const WAITING_MAX: usize = 256;

/// The state of registry fetches and lookups in progress.
pub(super) struct BucketGossip {
    /// Peers whose registry is being fetched.
    pulling: Mutex<BTreeSet<NodeId>>,
    /// Buckets that no peer knew, with the time of the lookup.
    negative_cache: Mutex<BTreeMap<BucketId, Instant>>,
    /// Serializes lookup rounds.
    round: Semaphore,
    waiting: Semaphore,
}

impl Default for BucketGossip {
    fn default() -> Self {
        BucketGossip {
            pulling: Mutex::default(),
            negative_cache: Mutex::default(),
            round: Semaphore::new(1),
            waiting: Semaphore::new(WAITING_MAX),
        }
    }
}

impl BucketGossip {
    fn is_cached_as_unknown(&self, bucket: BucketId, now: Instant) -> bool {
        let negative_cache = self.negative_cache.lock();
        negative_cache.get(&bucket).is_some_and(|at| now < *at + NEGATIVE_CACHE_TTL)
    }

    fn cache_as_unknown(&self, bucket: BucketId, now: Instant) {
        let mut negative_cache = self.negative_cache.lock();
        negative_cache.insert(bucket, now);
        if negative_cache.len() > NEGATIVE_CACHE_MAX {
            negative_cache.retain(|_, at| now < *at + NEGATIVE_CACHE_TTL);
        }
        while negative_cache.len() > NEGATIVE_CACHE_MAX {
            let oldest =
                negative_cache.iter().min_by_key(|(_, at)| **at).map(|(bucket, _)| *bucket);
            negative_cache.remove(&oldest.expect("the cache is not empty"));
        }
    }
}

/// Pushes the registry to all other members. Returns the nodes that stored it durably and those
/// that may not have.
pub(crate) async fn push_all(replica: &LocalReplica, deadline: Instant) -> (Vec<u32>, Vec<u32>) {
    let registry: Bytes = replica.buckets.registry().encode().into();
    let until = deadline.min(replica.clock.now() + RESPONSE_TIMEOUT);
    let pushes = replica
        .cluster
        .others()
        .into_iter()
        .map(|peer| push_to(&replica.cluster, peer, registry.clone(), until));
    let (acknowledged, missing): (Vec<_>, Vec<_>) =
        join_all(pushes).await.into_iter().partition(|(_, is_stored)| *is_stored);
    let ids = |peers: Vec<(NodeId, bool)>| peers.into_iter().map(|(peer, _)| peer.0).collect();
    (ids(acknowledged), ids(missing))
}

async fn push_to(
    cluster: &Arc<Cluster>,
    peer: NodeId,
    registry: Bytes,
    until: Instant,
) -> (NodeId, bool) {
    if cluster.failure_detector.is_down(peer) {
        return (peer, false);
    }
    let join = BucketChange { change: RegistryChange::Join, requested_ms: 0, registry };
    (peer, cluster.call(peer, join, Policy::GOSSIP.until(until)).await.is_ok())
}

/// Handles a peer's registry digest, and fetches its registry if the digest differs.
pub(crate) fn on_peer_digest(replica: &Arc<LocalReplica>, peer: NodeId, digest: u64) {
    if digest == replica.buckets.digest() {
        return replica.buckets.note_in_sync(peer);
    }
    let gossip = &replica.buckets.gossip;
    if !gossip.pulling.lock().insert(peer) {
        return;
    }
    let task_replica = replica.clone();
    replica.cluster.tasks.spawn(async move {
        pull(&task_replica, peer, task_replica.clock.now() + RESPONSE_TIMEOUT).await;
        let gossip = &task_replica.buckets.gossip;
        gossip.pulling.lock().remove(&peer);
    });
}

/// Fetches and merges a peer's registry. Returns true once the result is durable, or false on
/// failure.
pub(crate) async fn pull(replica: &LocalReplica, peer: NodeId, until: Instant) -> bool {
    let query = BucketsQuery { known_digest: replica.buckets.digest(), tokens: None, name: None };
    match replica.cluster.call(peer, query, Policy::GOSSIP.until(until)).await {
        Ok(reply) => merge_registry(replica, peer, &reply).await,
        Err(_) => false,
    }
}

/// Merges the registry in a peer's reply. Returns true once the result is durable, or false on
/// failure.
pub(crate) async fn merge_registry(
    replica: &LocalReplica,
    peer: NodeId,
    reply: &BucketsReply,
) -> bool {
    if reply.registry.is_empty() {
        replica.buckets.is_access_stale.store(false, Ordering::Relaxed);
        return true;
    }
    match Registry::decode(&reply.registry, replica.cluster.view().bucket_n()) {
        Ok(registry) => replica.buckets.join(&registry).done().await.is_ok(),
        Err(error) => {
            tracing::warn!(%peer, %error, "the peer sent an invalid bucket registry");
            false
        }
    }
}

/// Fetches and merges the registries of all reachable members.
pub(crate) async fn pull_all(replica: &LocalReplica, until: Instant) {
    let others = replica
        .cluster
        .others()
        .into_iter()
        .filter(|peer| !replica.cluster.failure_detector.is_down(*peer));
    join_all(others.map(|peer| pull(replica, peer, until))).await;
}

/// Queries the peers for an unknown bucket, unless that was done recently. Waits only briefly, and
/// never past the deadline. A decision bucket is defined by its ID, so a client must not choose it.
pub(crate) async fn look_up(replica: &LocalReplica, bucket: BucketId, deadline: Instant) {
    if !replica.buckets.is_unknown(bucket)
        || (bucket.holds_decisions()
            && replica.buckets.define_decision_bucket(bucket, &replica.cluster.view()))
    {
        return;
    }
    let gossip = &replica.buckets.gossip;
    let is_unnecessary = || {
        !replica.buckets.is_unknown(bucket)
            || gossip.is_cached_as_unknown(bucket, replica.clock.now())
    };
    let Ok(_permit) = gossip.waiting.try_acquire() else { return };
    let until = deadline.min(replica.clock.now() + LOOKUP_TIMEOUT);
    let lookup = async {
        if is_unnecessary() {
            return;
        }
        let _round = gossip.round.acquire().await.expect("the semaphore is never closed");
        if is_unnecessary() {
            return; // The previous round already covered this bucket.
        }
        Scope::Background.wrap(pull_all(replica, until)).await;
        if replica.buckets.is_unknown(bucket) {
            gossip.cache_as_unknown(bucket, replica.clock.now());
        }
        tokio::time::sleep(LOOKUP_ROUND_DELAY).await;
    };
    let _ = tokio::time::timeout_at(until, lookup).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bucket(number: usize) -> BucketId {
        BucketId((number as u128).to_be_bytes())
    }

    #[tokio::test(start_paused = true)]
    async fn negative_cache_expires_and_evicts_the_oldest_entries() {
        let gossip = BucketGossip::default();
        let start = Instant::now();
        gossip.cache_as_unknown(bucket(0), start);
        assert!(gossip.is_cached_as_unknown(bucket(0), start + NEGATIVE_CACHE_TTL / 2));
        assert!(!gossip.is_cached_as_unknown(bucket(0), start + NEGATIVE_CACHE_TTL));
        assert!(!gossip.is_cached_as_unknown(bucket(1), start));
        for number in 0..2 * NEGATIVE_CACHE_MAX {
            gossip.cache_as_unknown(bucket(number), start + Duration::from_micros(number as u64));
        }
        let cache = gossip.negative_cache.lock();
        assert_eq!(cache.len(), NEGATIVE_CACHE_MAX);
        assert!(cache.keys().all(|cached| *cached >= bucket(NEGATIVE_CACHE_MAX)));
    }
}
