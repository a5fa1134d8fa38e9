//! Keeps a move from removing the last owners of a pinned bucket.
//!
//! Bucket definitions are not ordered by the membership log, so a bucket can be pinned to a
//! datacenter after its removal was accepted. An owner that has acknowledged a write of the bucket
//! knows its definition, and acknowledges no more once it has served the copy of the move, because
//! the bucket has no quorum among the new owners. The leader therefore finds every bucket with
//! data by fetching the registries of the leaving owners after the copy.

use std::{collections::BTreeSet, time::Duration};

use atoll_ring::{Epoch, NodeId, Partition, View};
use futures_util::future::join_all;

use super::Rebalance;
use crate::{
    catalog::gossip,
    mutation::{self, Mutation},
};

/// Timeout for fetching a registry.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Removes from the copied moves those that must not be finished yet.
pub(super) async fn retain_safe_moves(
    rebalance: &Rebalance,
    view: &View,
    copied: &mut Vec<(Partition, Epoch)>,
) {
    if !view.has_several_datacenters() || mutation::is_on(Mutation::StrandPinnedBucket) {
        return;
    }
    let remaining = |partition| view.owner_list(view.target_owners(partition)).datacenters();
    let removed_owners = |partition: Partition| {
        let mut owners = view.live_owners(view.owners(partition));
        let remaining = remaining(partition);
        owners.retain(|owner| view.datacenter_of(*owner).is_some_and(|id| !remaining.contains(id)));
        owners
    };
    let mut peers: BTreeSet<NodeId> =
        copied.iter().flat_map(|(partition, _)| removed_owners(*partition)).collect();
    peers.remove(&rebalance.cluster.id);
    let until = rebalance.cluster.clock.now() + RESPONSE_TIMEOUT;
    let pulls = peers.iter().map(|peer| gossip::pull(&rebalance.replica.buckets, *peer, until));
    let pulled = join_all(pulls.collect::<Vec<_>>()).await;
    let silent: Vec<NodeId> =
        peers.into_iter().zip(pulled).filter_map(|(peer, ok)| (!ok).then_some(peer)).collect();
    let registry = rebalance.replica.buckets.registry();
    copied.retain(|&(partition, _)| {
        let remaining = remaining(partition);
        remaining == view.owners(partition).datacenters()
            || (!removed_owners(partition).iter().any(|owner| silent.contains(owner))
                && registry.check_datacenters_remain(view, remaining).is_ok())
    });
}
