//! Measures the links, and waits for a nearer node while the client is connecting.

use std::{sync::Arc, time::Duration};

use atoll_ring::NodeId;
use futures_util::future::join_all;
use rand::seq::IndexedRandom as _;
use tokio::time::{Instant, sleep, timeout_at};

use super::Routes;
use crate::{
    discovery::probe,
    distance::{Distance, SAME_SITE},
    network::NodeLink,
    random::Random,
};

/// The pause between two rounds of probes, and the maximum number of nodes in one.
const PROBE_INTERVAL: Duration = Duration::from_millis(500);
const PROBED_NODES_MAX: usize = 8;

/// The time to wait for a nearer node, in round trips to the nearest connected one. A dial takes
/// four round trips, so this suffices for a node at half the distance.
const NEARER_DIAL_ROUND_TRIPS: u32 = 3;

impl Routes {
    /// Returns the direct link or the seed link to a node, without counting that as a use.
    fn peek(&self, node: NodeId) -> Option<NodeLink> {
        let seed_link =
            || Some(NodeLink::Quic(self.state.lock().seed_links.get(&node)?.link.clone()));
        self.network.peek(node).or_else(seed_link)
    }

    /// Returns the distance to a node, or `None` if it has never been connected.
    pub(crate) fn distance(&self, node: NodeId) -> Option<Distance> {
        self.distance_at(node, Instant::now())
    }

    /// Like [`Routes::distance`], for a caller that has read the clock.
    pub(crate) fn distance_at(&self, node: NodeId, now: Instant) -> Option<Distance> {
        self.distances.get(node, now, || self.peek(node)?.distance())
    }

    /// Returns the propagation delay to the nearest connected node among `nodes`.
    pub(crate) fn nearest(&self, nodes: &[NodeId]) -> Option<Duration> {
        let distances = self.up(nodes).into_iter().filter_map(|node| self.distance(node));
        distances.map(|distance| distance.propagation).min()
    }

    /// If the connected ones among `nodes` are distant, waits for the first dials to the others,
    /// but not past `limit`. A short-lived client would otherwise use whichever seed it reached.
    pub(crate) async fn wait_for_nearer(&self, nodes: &[NodeId], limit: Instant) {
        while let Some(nearest) = self.nearest(nodes).filter(|time| *time > SAME_SITE) {
            let up = self.up(nodes);
            let mut missing = nodes.to_vec();
            missing.retain(|node| !up.contains(node));
            let end = limit.min(self.first_needed(&missing) + NEARER_DIAL_ROUND_TRIPS * nearest);
            if end <= Instant::now() {
                return;
            }
            let dialed = timeout_at(end, self.network.first_up(&missing)).await;
            if !dialed.is_ok_and(|connected| !connected.is_empty()) {
                return;
            }
        }
    }

    /// Probes the nodes that requests avoid because of their distance. Keep-alives are too rare to
    /// correct an estimate, and their acknowledgements are delayed. Never returns.
    pub(crate) async fn probe_distant(self: Arc<Self>, random: Random) {
        loop {
            sleep(PROBE_INTERVAL).await;
            let distant = self.distances.take_distant();
            let links: Vec<NodeLink> = distant
                .choose_multiple(&mut &random, PROBED_NODES_MAX)
                .filter_map(|node| self.peek(*node))
                .collect();
            join_all(links.iter().map(|link| probe(link, self.network.role()))).await;
        }
    }
}
