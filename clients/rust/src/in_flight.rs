//! Coordinator selection based on the number of in-flight requests and on responsiveness.
//!
//! A request goes to whichever of two randomly chosen nodes has fewer of this client's requests in
//! flight ("the power of two choices", Mitzenmacher 1996). With purely random selection, a node
//! that died silently would tie up every worker of a closed-loop workload within milliseconds.
//!
//! The count alone is not enough. Reads on an unresponsive node are retried elsewhere after half
//! their timeout, and each one lowers the count and attracts a write, which cannot be retried. The
//! dead node would soon hold only writes whose outcome is unknown. A node that has requests in
//! flight and has not replied for [`UNRESPONSIVE_AFTER`] is therefore tried last.
//!
//! An overloaded node is also tried last, for the retry delay that it requested. It rejects
//! requests faster than other nodes serve them, so it would otherwise always appear least loaded
//! and attract even more traffic.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use atoll_ring::NodeId;
use parking_lot::Mutex;
use rand::{Rng, seq::SliceRandom as _};
use tokio::time::Instant;

/// The time without any reply after which a node with requests in flight is tried last.
///
/// This is a few times the latency of a durable write, so a live node will have replied to some
/// request by then. A node that is only slow is selected again as soon as it replies.
const UNRESPONSIVE_AFTER: Duration = Duration::from_millis(30);

/// The in-flight requests of each node.
#[derive(Clone, Default)]
pub(crate) struct InFlight(Arc<Mutex<BTreeMap<NodeId, NodeInFlight>>>, Arc<Mutex<OverloadedUntil>>);

/// The overloaded nodes, and the time until which each is avoided.
type OverloadedUntil = BTreeMap<NodeId, Instant>;

/// The in-flight requests of one node.
struct NodeInFlight {
    requests: u32,
    /// The time of the last reply, or when the first of these requests was sent if that is later.
    last_activity: Instant,
}

/// Counts one request as in flight until it is dropped.
pub(crate) struct InFlightGuard {
    tracker: InFlight,
    node: NodeId,
}

impl InFlight {
    /// Records that a request was sent to a node.
    pub(crate) fn send(&self, node: NodeId) -> InFlightGuard {
        let mut loads = self.0.lock();
        loads
            .entry(node)
            .or_insert_with(|| NodeInFlight { requests: 0, last_activity: Instant::now() })
            .requests += 1;
        InFlightGuard { tracker: self.clone(), node }
    }

    /// Records that a node rejected a request as overloaded, and avoids it for `retry_after`.
    pub(crate) fn mark_overloaded(&self, node: NodeId, retry_after: Duration) {
        self.1.lock().insert(node, Instant::now() + retry_after);
    }

    /// Orders nodes for a request: randomly, but with unresponsive and overloaded nodes last and
    /// the less loaded of the first two in front.
    pub(crate) fn order_by_load(&self, nodes: &mut [NodeId], rng: &mut impl Rng) {
        nodes.shuffle(rng);
        let loads = self.0.lock();
        let mut overloaded = self.1.lock();
        if !overloaded.is_empty() {
            overloaded.retain(|_, until| Instant::now() < *until);
        }
        let is_avoided = |node: &NodeId| {
            overloaded.contains_key(node)
                || loads
                    .get(node)
                    .is_some_and(|entry| entry.last_activity.elapsed() > UNRESPONSIVE_AFTER)
        };
        nodes.sort_by_cached_key(is_avoided);
        if let [first, second, ..] = nodes {
            let load = |node| (is_avoided(node), loads.get(node).map_or(0, |entry| entry.requests));
            if load(second) < load(first) {
                std::mem::swap(first, second);
            }
        }
    }
}

impl InFlightGuard {
    /// Records that the node replied, whether with success or with a failure.
    pub(crate) fn record_reply(&self) {
        let mut loads = self.tracker.0.lock();
        if let Some(entry) = loads.get_mut(&self.node) {
            entry.last_activity = Instant::now();
        }
    }
}

impl Drop for InFlightGuard {
    fn drop(&mut self) {
        let mut loads = self.tracker.0.lock();
        match loads.get_mut(&self.node) {
            Some(entry) if entry.requests > 1 => entry.requests -= 1,
            Some(_) | None => drop(loads.remove(&self.node)),
        }
    }
}

#[cfg(test)]
mod tests {
    use rand::{SeedableRng as _, rngs::SmallRng};

    use super::*;

    /// With 64 workers and three nodes, one node dies with its share of the requests. It receives
    /// only a few of the next thousand. With random selection it would end up with all the workers.
    #[tokio::test(start_paused = true)]
    async fn dead_node_receives_few_additional_requests() {
        let (in_flight, mut rng) = (InFlight::default(), SmallRng::seed_from_u64(1));
        let mut nodes = [1, 2, 3].map(NodeId);
        let dead = NodeId(2);
        let mut stuck: Vec<InFlightGuard> = (0..21).map(|_| in_flight.send(dead)).collect();
        let mut answering: Vec<InFlightGuard> =
            (0..43).map(|index| in_flight.send(NodeId(1 + 2 * (index % 2)))).collect();
        for index in 0..1000 {
            let position = index % answering.len();
            drop(answering.swap_remove(position));
            in_flight.order_by_load(&mut nodes, &mut rng);
            let sent = in_flight.send(nodes[0]);
            if nodes[0] == dead { stuck.push(sent) } else { answering.push(sent) }
        }
        assert!((21..=26).contains(&stuck.len()), "{}", stuck.len());
        drop((stuck, answering));
        assert!(in_flight.0.lock().is_empty(), "nodes without in-flight requests are removed");
    }

    /// A node dies with ten reads and ten writes in flight. After the reads are abandoned it has by
    /// far the lowest load, but is still ordered last. It is selected again when the others are
    /// unresponsive too, and comes first once it replies.
    #[tokio::test(start_paused = true)]
    async fn unresponsive_node_is_ordered_last() {
        let (in_flight, mut rng) = (InFlight::default(), SmallRng::seed_from_u64(1));
        let (dead, others) = (NodeId(2), [NodeId(1), NodeId(3)]);
        let mut nodes = [1, 2, 3].map(NodeId);
        let (reads, writes): (Vec<_>, Vec<_>) =
            (0..10).map(|_| (in_flight.send(dead), in_flight.send(dead))).unzip();
        tokio::time::advance(UNRESPONSIVE_AFTER * 2).await;
        drop(reads);
        let busy: Vec<InFlightGuard> =
            (0..40).map(|index| in_flight.send(others[index % 2])).collect();
        for _ in 0..100 {
            in_flight.order_by_load(&mut nodes, &mut rng);
            assert_eq!(nodes[2], dead);
        }
        tokio::time::advance(UNRESPONSIVE_AFTER * 2).await; // Now all nodes are unresponsive.
        let mut first = std::collections::BTreeSet::new();
        for _ in 0..100 {
            in_flight.order_by_load(&mut nodes, &mut rng);
            first.insert(nodes[0]);
        }
        assert!(first.contains(&dead));
        writes[0].record_reply();
        in_flight.order_by_load(&mut nodes, &mut rng);
        assert_eq!(nodes[0], dead);
        drop(busy);
    }

    /// One of three nodes immediately rejects every request with a retry delay of 100 ms, while the
    /// load on the others grows. Of a thousand requests in one second it receives one per 100 ms.
    /// By load alone it would receive two thirds.
    #[tokio::test(start_paused = true)]
    async fn overloaded_node_does_not_attract_requests() {
        let (in_flight, mut rng) = (InFlight::default(), SmallRng::seed_from_u64(1));
        let mut nodes = [1, 2, 3].map(NodeId);
        let (mut refused, mut pending) = (0, Vec::new());
        for _ in 0..1000 {
            in_flight.order_by_load(&mut nodes, &mut rng);
            let sent = in_flight.send(nodes[0]);
            sent.record_reply();
            if nodes[0] == NodeId(2) {
                in_flight.mark_overloaded(nodes[0], Duration::from_millis(100));
                refused += 1;
            } else {
                pending.push(sent);
            }
            tokio::time::advance(Duration::from_millis(1)).await;
        }
        assert!((5..=10).contains(&refused), "{refused}");
    }

    #[tokio::test(start_paused = true)]
    async fn equally_loaded_nodes_appear_in_every_order() {
        let (in_flight, mut rng) = (InFlight::default(), SmallRng::seed_from_u64(1));
        let mut orders = std::collections::BTreeSet::new();
        let mut nodes = [1, 2, 3].map(NodeId);
        for _ in 0..200 {
            in_flight.order_by_load(&mut nodes, &mut rng);
            orders.insert(nodes);
        }
        assert_eq!(orders.len(), 6);
        in_flight.order_by_load(&mut [], &mut rng);
    }
}
