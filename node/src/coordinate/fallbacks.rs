//! Sloppy quorums: selects fallbacks for unreachable owners, each at most once per request.
//!
//! Fallbacks are chosen in preference list order (Dynamo, section 4.6), so reads first query the
//! nodes that received the writes. Nodes known to be down are skipped. An owner is never a
//! fallback, even if a smaller n excludes it: a node has one role per partition, and the role
//! determines the context that it may claim with an event.

use std::{collections::VecDeque, sync::Arc};

use atoll_ring::{NodeId, Partition, Quorum, View};

use crate::{cluster::Cluster, replica::route::KeyRoute};

/// Maximum number of fallbacks per request. It covers the number of owners that can be down at once
/// and keeps a request from trying the entire cluster.
const FALLBACKS_MAX: usize = 8;

/// The unused fallbacks of a request, in preference order. Computed lazily, as they are rarely
/// needed.
pub(crate) struct Fallbacks {
    route: Option<(Arc<View>, Partition, u8)>,
    excluded: Option<NodeId>,
    remaining: Option<VecDeque<NodeId>>,
}

impl Fallbacks {
    /// Returns an empty list, for requests that contact only owners.
    pub(crate) fn none() -> Self {
        Fallbacks { route: None, excluded: None, remaining: None }
    }

    /// Returns all candidate fallbacks, including this node if it is not an owner.
    pub(crate) fn for_route(route: &KeyRoute) -> Self {
        let placement = (route.view.clone(), route.partition, route.bucket_n());
        Fallbacks { route: Some(placement), excluded: None, remaining: None }
    }

    /// Returns all candidate fallbacks except this node, or none if the quorum is strict.
    pub(super) fn excluding_local(cluster: &Cluster, route: &KeyRoute, quorum: &Quorum) -> Self {
        match quorum.sloppy() {
            true => Fallbacks { excluded: Some(cluster.id), ..Fallbacks::for_route(route) },
            false => Fallbacks::none(),
        }
    }

    /// Returns the next fallback that is not known to be down.
    pub(crate) fn next(&mut self, cluster: &Cluster) -> Option<NodeId> {
        loop {
            let next = self.remaining().pop_front()?;
            if next == cluster.id || !cluster.failure_detector.is_down(next) {
                return Some(next);
            }
        }
    }

    /// Returns the next fallback in this owner's datacenter that is not known to be down.
    pub(crate) fn next_for(&mut self, cluster: &Cluster, owner: NodeId) -> Option<NodeId> {
        let view = self.route.as_ref()?.0.clone();
        let remaining = self.remaining();
        let index = remaining.iter().position(|next| {
            view.datacenter_of(*next) == view.datacenter_of(owner)
                && (*next == cluster.id || !cluster.failure_detector.is_down(*next))
        })?;
        remaining.remove(index)
    }

    /// Returns the number of remaining fallbacks that are not known to be down.
    pub(crate) fn reachable(&mut self, cluster: &Cluster) -> usize {
        self.remaining().iter().filter(|next| !cluster.failure_detector.is_down(**next)).count()
    }

    /// Returns all remaining fallbacks, including those that are down.
    pub(crate) fn all(&mut self) -> Vec<NodeId> {
        self.remaining().iter().copied().collect()
    }

    fn remaining(&mut self) -> &mut VecDeque<NodeId> {
        self.remaining.get_or_insert_with(|| {
            let Some((view, partition, bucket_n)) = &self.route else { return VecDeque::new() };
            let owners = view.owners(*partition).first(*bucket_n);
            let others = view.preference(*partition).filter(|node| !owners.contains(*node));
            others.filter(|node| Some(*node) != self.excluded).take(FALLBACKS_MAX).collect()
        })
    }
}
