//! Sloppy quorums: the fallbacks that stand in for owners that are out of reach, each given out once per request.
//!
//! Fallbacks come in the ring's order of preference (Dynamo, section 4.6), so that a read asks those nodes first to which
//! writes went. A node that is known to be down is passed over. Owners are no fallbacks, not even those that a smaller n
//! leaves out: a node is one or the other for a partition, and what it may claim with an event depends on which.

use std::{collections::VecDeque, sync::Arc};

use atoll_ring::{NodeId, Partition, Quorum, View};

use crate::{cluster::Cluster, replica::place::Place};

/// Most fallbacks that one request asks. They are there for as many owners as may be away at once; past that the request
/// would wander through the whole cluster.
const STAND_INS_MAX: usize = 8;

/// The fallbacks of a request that were not asked yet, the next one first. Nothing is looked up until one is needed, which
/// is seldom.
pub(crate) struct Fallbacks {
    place: Option<(Arc<View>, Partition, u8)>,
    excluded: Option<NodeId>,
    left: Option<VecDeque<NodeId>>,
}

impl Fallbacks {
    /// For a request that asks nobody but owners.
    pub(crate) fn none() -> Self {
        Fallbacks { place: None, excluded: None, left: None }
    }

    /// All that could stand in, this node included if it is no owner.
    pub(crate) fn of(place: &Place) -> Self {
        let at = (place.view.clone(), place.partition, place.bucket_n());
        Fallbacks { place: Some(at), excluded: None, left: None }
    }

    /// All that could stand in beside this node, if the request is sloppy.
    pub(super) fn beside(cluster: &Cluster, place: &Place, quorum: &Quorum) -> Self {
        match quorum.sloppy() {
            true => Fallbacks { excluded: Some(cluster.id), ..Fallbacks::of(place) },
            false => Fallbacks::none(),
        }
    }

    /// The next one that is not known to be down.
    pub(crate) fn next(&mut self, cluster: &Cluster) -> Option<NodeId> {
        loop {
            let next = self.left().pop_front()?;
            if next == cluster.id || !cluster.failure_detector.is_down(next) {
                return Some(next);
            }
        }
    }

    /// How many there are that are not known to be down.
    pub(crate) fn reachable(&mut self, cluster: &Cluster) -> usize {
        self.left().iter().filter(|next| !cluster.failure_detector.is_down(**next)).count()
    }

    /// All of them, whoever is down.
    pub(crate) fn all(&mut self) -> Vec<NodeId> {
        self.left().iter().copied().collect()
    }

    fn left(&mut self) -> &mut VecDeque<NodeId> {
        self.left.get_or_insert_with(|| {
            let Some((view, partition, bucket_n)) = &self.place else { return VecDeque::new() };
            let owners = view.owners(*partition).first(*bucket_n);
            let others = view.preference(*partition).filter(|node| !owners.contains(*node));
            others.filter(|node| Some(*node) != self.excluded).take(STAND_INS_MAX).collect()
        })
    }
}
