//! Gossip of bucket definitions: how all nodes come to know the same buckets.
//!
//! Whoever changes something tells everybody within reach, once ([`tell_all`]). Every ping and its answer carry the digest
//! of what their sender knows; who sees another digest than its own fetches the other's registry and joins it
//! ([`heard`]), in both directions. A node that is asked about a bucket it has never heard of asks all others before it
//! refuses ([`learn`]), and one that starts asks them before it serves ([`pull_all`]).

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use atoll_ring::NodeId;
use atoll_wire::{
    BucketChange, BucketId, Buckets, BucketsQuery, Change, Lane, Reply, Request, bucket::Registry,
};
use bytes::Bytes;
use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::{sync::Semaphore, time::Instant};

use crate::{cluster::Cluster, replica::LocalReplica, threads::Scope};

/// How long a peer may take to take over or to send a registry.
pub(super) const ANSWER_LIMIT: Duration = Duration::from_secs(1);

/// How long a request for an unknown bucket waits for the others, at most. Half of the time it has by default.
const LEARN_LIMIT: Duration = Duration::from_millis(500);

/// How long it is believed that nobody knows a bucket. Whoever creates it meanwhile tells us.
const ASK_AGAIN: Duration = Duration::from_secs(10);

/// The pause between two rounds of questions: each brings all that the others know, so one serves many requests.
const NEXT_ROUND: Duration = Duration::from_millis(50);

/// Unknown buckets that are remembered as such. Past that the oldest are forgotten and may be asked about again.
const ASKED_MAX: usize = 1024;

/// Requests for unknown buckets that wait at the same time. The next ones are refused at once.
const WAITING_MAX: usize = 256;

/// What goes on.
pub(super) struct Gossip {
    /// Peers whose registry is being fetched.
    pulling: Mutex<BTreeSet<NodeId>>,
    /// Buckets that nobody knew, and when that was.
    asked: Mutex<BTreeMap<BucketId, Instant>>,
    /// One round of questions at a time.
    round: Semaphore,
    waiting: Semaphore,
}

impl Default for Gossip {
    fn default() -> Self {
        Gossip {
            pulling: Mutex::default(),
            asked: Mutex::default(),
            round: Semaphore::new(1),
            waiting: Semaphore::new(WAITING_MAX),
        }
    }
}

impl Gossip {
    fn was_asked(&self, bucket: BucketId, now: Instant) -> bool {
        let asked = self.asked.lock();
        asked.get(&bucket).is_some_and(|at| now < *at + ASK_AGAIN)
    }

    fn note_asked(&self, bucket: BucketId, now: Instant) {
        let mut asked = self.asked.lock();
        asked.insert(bucket, now);
        if asked.len() > ASKED_MAX {
            asked.retain(|_, at| now < *at + ASK_AGAIN);
        }
        while asked.len() > ASKED_MAX {
            let oldest = asked.iter().min_by_key(|(_, at)| **at).map(|(bucket, _)| *bucket);
            asked.remove(&oldest.expect("it is not empty"));
        }
    }
}

/// Tells every other member what is known here. Gives those who know it too now, on stable storage, and those who may not.
pub(crate) async fn tell_all(replica: &LocalReplica, deadline: Instant) -> (Vec<u32>, Vec<u32>) {
    let registry: Bytes = replica.buckets.registry().encode().into();
    let until = deadline.min(replica.clock.now() + ANSWER_LIMIT);
    let told = replica
        .cluster
        .others()
        .into_iter()
        .map(|peer| tell(&replica.cluster, peer, registry.clone(), until));
    let (known, missing): (Vec<_>, Vec<_>) =
        join_all(told).await.into_iter().partition(|(_, knows)| *knows);
    let ids = |peers: Vec<(NodeId, bool)>| peers.into_iter().map(|(peer, _)| peer.0).collect();
    (ids(known), ids(missing))
}

async fn tell(cluster: &Cluster, peer: NodeId, registry: Bytes, until: Instant) -> (NodeId, bool) {
    if cluster.failure_detector.is_down(peer) {
        return (peer, false);
    }
    let request =
        Request::BucketChange(BucketChange { change: Change::Join, asked_ms: 0, registry });
    let reply = ask(cluster, peer, request, until).await;
    (peer, matches!(reply, Some(Reply::BucketChanged(_))))
}

/// A peer has said in one number what it knows.
pub(crate) fn heard(replica: &Arc<LocalReplica>, peer: NodeId, digest: u64) {
    if digest == replica.buckets.digest() {
        return replica.buckets.note_in_sync(peer);
    }
    let gossip = &replica.buckets.gossip;
    if !gossip.pulling.lock().insert(peer) {
        return;
    }
    let pulls = replica.clone();
    replica.cluster.tasks.spawn(async move {
        pull(&pulls, peer, pulls.clock.now() + ANSWER_LIMIT).await;
        let gossip = &pulls.buckets.gossip;
        gossip.pulling.lock().remove(&peer);
    });
}

/// Takes over what a peer knows. Whether it has answered; what it said is on stable storage then.
pub(crate) async fn pull(replica: &LocalReplica, peer: NodeId, until: Instant) -> bool {
    let have = replica.buckets.digest();
    let asked = Request::Buckets(BucketsQuery { have });
    let Some(Reply::Buckets(known)) = ask(&replica.cluster, peer, asked, until).await else {
        return false;
    };
    take_over(replica, peer, &known).await
}

/// Joins what a peer has said. Whether that was possible; it is on stable storage then.
pub(crate) async fn take_over(replica: &LocalReplica, peer: NodeId, known: &Buckets) -> bool {
    if known.registry.is_empty() {
        replica.buckets.is_access_stale.store(false, Ordering::Relaxed);
        return true;
    }
    match Registry::decode(&known.registry, replica.cluster.view().bucket_n()) {
        Ok(registry) => replica.buckets.join(&registry).done().await.is_ok(),
        Err(error) => {
            tracing::warn!(%peer, %error, "sent buckets that cannot be taken over");
            false
        }
    }
}

/// Takes over what every other member within reach knows.
pub(crate) async fn pull_all(replica: &LocalReplica, until: Instant) {
    let others = replica
        .cluster
        .others()
        .into_iter()
        .filter(|peer| !replica.cluster.failure_detector.is_down(*peer));
    join_all(others.map(|peer| pull(replica, peer, until))).await;
}

/// Somebody speaks of a bucket that this node may never have heard of: asks the others, unless that was done a moment ago.
/// Never for long and not past the deadline.
pub(crate) async fn learn(replica: &LocalReplica, bucket: BucketId, deadline: Instant) {
    let gossip = &replica.buckets.gossip;
    let needless =
        || !replica.buckets.is_unheard_of(bucket) || gossip.was_asked(bucket, replica.clock.now());
    let Ok(_place) = gossip.waiting.try_acquire() else { return };
    let until = deadline.min(replica.clock.now() + LEARN_LIMIT);
    let asking = async {
        if needless() {
            return;
        }
        let _round = gossip.round.acquire().await.expect("it is never closed");
        if needless() {
            return; // whoever was first has asked for us too
        }
        Scope::Node.around(pull_all(replica, until)).await;
        if replica.buckets.is_unheard_of(bucket) {
            gossip.note_asked(bucket, replica.clock.now());
        }
        tokio::time::sleep(NEXT_ROUND).await;
    };
    let _ = tokio::time::timeout_at(until, asking).await;
}

async fn ask(cluster: &Cluster, peer: NodeId, request: Request, until: Instant) -> Option<Reply> {
    let envelope = cluster.envelope(until, 0);
    let call = cluster.transport.call(peer, Lane::Control, envelope, request);
    let result = tokio::time::timeout_at(until, call).await.ok()?;
    cluster.failure_detector.learn(peer, &result);
    let (epoch, reply) = result.ok()?;
    cluster.heard_epoch(peer, epoch);
    if let Reply::Failed(failure) = &reply {
        tracing::debug!(%peer, %failure, "said nothing of buckets");
    }
    Some(reply)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bucket(number: usize) -> BucketId {
        BucketId((number as u128).to_be_bytes())
    }

    /// What nobody knew is not asked about for a while, and then again; however many are asked for, few are remembered, and
    /// those the newest.
    #[tokio::test(start_paused = true)]
    async fn unknown_buckets_are_remembered_for_a_while() {
        let gossip = Gossip::default();
        let begun = Instant::now();
        gossip.note_asked(bucket(0), begun);
        assert!(gossip.was_asked(bucket(0), begun + ASK_AGAIN / 2));
        assert!(!gossip.was_asked(bucket(0), begun + ASK_AGAIN));
        assert!(!gossip.was_asked(bucket(1), begun));
        for number in 0..2 * ASKED_MAX {
            gossip.note_asked(bucket(number), begun + Duration::from_micros(number as u64));
        }
        let asked = gossip.asked.lock();
        assert_eq!(asked.len(), ASKED_MAX);
        assert!(asked.keys().all(|asked| *asked >= bucket(ASKED_MAX)));
    }
}
