//! Coordinator selection based on distance, the number of in-flight requests and responsiveness.
//!
//! A request goes to whichever of two randomly chosen near nodes ([`crate::distance`]) has fewer of
//! this client's requests in flight ("the power of two choices", Mitzenmacher 1996). With purely
//! random selection, a node that died silently would tie up every worker of a closed-loop workload
//! within milliseconds.
//!
//! The count alone is not enough. Reads on an unresponsive node are retried elsewhere after half
//! their timeout, and each one lowers the count and attracts a write, which cannot be retried. The
//! dead node would soon hold only writes whose outcome is unknown. A node that has requests in
//! flight and has not replied for its round-trip time plus [`UNRESPONSIVE_AFTER`] is therefore
//! tried after the other near nodes. It may be waiting for distant replicas, so it falls behind the
//! distant nodes only after [`REPLICA_ROUND_TRIPS`] more round trips to them.
//!
//! An overloaded node is also tried last, for the retry delay that it requested. It rejects
//! requests faster than other nodes serve them, so it would otherwise always appear least loaded
//! and attract even more traffic.
//!
//! A burst of requests goes to one node, so that they share packets, system calls, messages between
//! the nodes and syncs, as with Kafka's sticky partitioner (KIP-480). The burst ends when that node
//! has half of the client's requests, or none. A crash affects more requests of a burst, so only
//! those that can be sent again form one. Reads and writes have separate bursts, because a read
//! would otherwise be fresher than that of another client.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use atoll_ring::{NodeId, OwnerSet};
use parking_lot::Mutex;
use rand::{RngExt, seq::SliceRandom as _};
use tokio::time::Instant;

use crate::distance::{Distance, NearRange, SAME_SITE};

/// The time without any reply, in addition to the round-trip time, after which a node with requests
/// in flight is avoided.
///
/// This is a few times the latency of a durable write, so a live node will have replied to some
/// request by then. A node that is only slow is selected again as soon as it replies.
const UNRESPONSIVE_AFTER: Duration = Duration::from_millis(30);

/// The number of round trips to the most distant owner for which a healthy coordinator may be
/// silent: a read before a write, the write, and the same again as a margin.
const REPLICA_ROUND_TRIPS: u32 = 4;

/// The number of requests in flight at which a burst ends, which is the size of a node's batches.
const BURST_REQUESTS_MAX: u32 = atoll_wire::limits::BATCH_MAX as u32;

/// The requests that form bursts.
#[derive(Clone, Copy)]
pub(crate) enum BurstKind {
    Reads,
    Writes,
}

/// A node and the properties by which it is ordered.
struct Candidate {
    node: NodeId,
    distance: Distance,
    /// True if it is overloaded, or silent for longer than distant replicas can explain.
    is_failing: bool,
    is_silent: bool,
    requests: u32,
}

/// The in-flight requests of each node.
#[derive(Clone, Default)]
pub(crate) struct InFlight(Arc<Mutex<InFlightState>>);

#[derive(Default)]
struct InFlightState {
    loads: BTreeMap<NodeId, NodeInFlight>,
    /// The overloaded nodes, and the time until which each is avoided.
    overloaded: BTreeMap<NodeId, Instant>,
    /// The nodes that receive a burst of each kind, oldest first.
    bursts: [OwnerSet; 2],
}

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
        let loads = &mut self.0.lock().loads;
        loads
            .entry(node)
            .or_insert_with(|| NodeInFlight { requests: 0, last_activity: Instant::now() })
            .requests += 1;
        InFlightGuard { tracker: self.clone(), node }
    }

    /// Records that a node rejected a request as overloaded, and avoids it for `retry_after`.
    pub(crate) fn mark_overloaded(&self, node: NodeId, retry_after: Duration) {
        self.0.lock().overloaded.insert(node, Instant::now() + retry_after);
    }

    /// Returns the number of requests in flight to a node.
    pub(crate) fn requests(&self, node: NodeId) -> u32 {
        self.0.lock().loads.get(&node).map_or(0, |load| load.requests)
    }

    /// Returns true if a node has replied to any request within the last `period`, which must be
    /// less than the age of a request that is in flight to it.
    pub(crate) fn has_replied_within(&self, node: NodeId, period: Duration) -> bool {
        self.0.lock().loads.get(&node).is_some_and(|load| load.last_activity.elapsed() < period)
    }

    /// Returns true if a node at no distance is neither silent nor overloaded.
    pub(crate) fn is_responsive(&self, node: NodeId, now: Instant) -> bool {
        let is_silent = |load: &NodeInFlight| now > load.last_activity + UNRESPONSIVE_AFTER;
        let is_silent = self.0.lock().loads.get(&node).is_some_and(is_silent);
        !is_silent && self.0.lock().overloaded.get(&node).is_none_or(|until| *until <= now)
    }

    /// Orders nodes for a request: the near ones randomly, then the others by distance, then the
    /// unresponsive and overloaded ones. Of two equal nodes in front, the less loaded comes first.
    pub(crate) fn order(
        &self,
        nodes: &mut [NodeId],
        distance_to: impl Fn(NodeId) -> Distance,
        rng: &mut impl RngExt,
    ) {
        if nodes.len() < 2 {
            return;
        }
        nodes.shuffle(rng);
        let mut candidates = self.assess(nodes, distance_to);
        let usable = candidates.iter().filter(|candidate| !candidate.is_failing);
        let near = NearRange::around(usable.map(|candidate| candidate.distance));
        let class = |Candidate { distance, is_failing, is_silent, .. }: &Candidate| {
            let remoteness = (!near.contains(*distance)).then_some(distance.propagation);
            (*is_failing, remoteness.filter(|_| !is_failing), *is_silent)
        };
        candidates.sort_by_key(class);
        if let [first, second, ..] = &mut candidates[..]
            && (class(second), second.requests) < (class(first), first.requests)
        {
            std::mem::swap(first, second);
        }
        for (node, candidate) in nodes.iter_mut().zip(candidates) {
            *node = candidate.node;
        }
    }

    /// Moves a node that receives a burst to the front. If there is none, orders the nodes like
    /// [`InFlight::order`], and starts a burst.
    pub(crate) fn order_in_burst(
        &self,
        kind: BurstKind,
        nodes: &mut [NodeId],
        distance_to: impl Fn(NodeId) -> Distance,
        rng: &mut impl RngExt,
    ) {
        if nodes.len() < 2 || self.0.lock().try_join_burst(kind, nodes) {
            return;
        }
        self.order(nodes, &distance_to, rng);
        // The next key may have a nearer owner than a distant node.
        if distance_to(nodes[0]).propagation <= SAME_SITE {
            self.0.lock().bursts[kind as usize].push(nodes[0]);
        }
    }

    fn assess(&self, nodes: &[NodeId], distance_to: impl Fn(NodeId) -> Distance) -> Vec<Candidate> {
        let candidate = |node: &NodeId| {
            let (node, distance) = (*node, distance_to(*node));
            Candidate { node, distance, is_failing: false, is_silent: false, requests: 0 }
        };
        let mut candidates: Vec<Candidate> = nodes.iter().map(candidate).collect();
        let farthest = candidates.iter().map(|candidate| candidate.distance.propagation).max();
        let replication_time = REPLICA_ROUND_TRIPS * farthest.unwrap_or_default();
        let (InFlightState { loads, overloaded, .. }, now) = (&mut *self.0.lock(), Instant::now());
        overloaded.retain(|_, until| now < *until);
        for candidate in &mut candidates {
            if let Some(NodeInFlight { requests, last_activity }) = loads.get(&candidate.node) {
                let due = *last_activity + candidate.distance.smoothed + UNRESPONSIVE_AFTER;
                (candidate.requests, candidate.is_silent) = (*requests, now > due);
                candidate.is_failing = now > due + replication_time;
            }
            candidate.is_failing |= overloaded.contains_key(&candidate.node);
        }
        candidates
    }
}

impl InFlightState {
    fn try_join_burst(&mut self, kind: BurstKind, nodes: &mut [NodeId]) -> bool {
        let total: u32 = self.loads.values().map(|load| load.requests).sum();
        let has_room =
            |load: &NodeInFlight| load.requests < BURST_REQUESTS_MAX.min(total.div_ceil(2));
        let bursts = &mut self.bursts[kind as usize];
        bursts.retain(|it| {
            self.loads.get(it).is_some_and(has_room) && !self.overloaded.contains_key(it)
        });
        let index = bursts.iter().find_map(|burst| nodes.iter().position(|node| node == burst));
        index.inspect(|index| nodes.swap(0, *index)).is_some()
    }
}

impl InFlightGuard {
    /// Records that the node replied, whether with success or with a failure.
    pub(crate) fn record_reply(&self) {
        let loads = &mut self.tracker.0.lock().loads;
        if let Some(entry) = loads.get_mut(&self.node) {
            entry.last_activity = Instant::now();
        }
    }
}

impl Drop for InFlightGuard {
    fn drop(&mut self) {
        let loads = &mut self.tracker.0.lock().loads;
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

    fn same_site(_: NodeId) -> Distance {
        Distance::default()
    }

    /// Returns the first nodes of 100 orders of the nodes 1, 2, ... at these round-trip times.
    fn coordinators(in_flight: &InFlight, round_trips_ms: &[u64]) -> Vec<u32> {
        let distance_to = |node: NodeId| {
            let time = Duration::from_millis(round_trips_ms[node.0 as usize - 1]);
            Distance { propagation: time, smoothed: time }
        };
        let mut nodes: Vec<NodeId> = (1..).take(round_trips_ms.len()).map(NodeId).collect();
        let mut rng = SmallRng::seed_from_u64(1);
        let first = |_| {
            in_flight.order(&mut nodes, distance_to, &mut rng);
            nodes[0].0
        };
        (0..100).map(first).collect::<std::collections::BTreeSet<u32>>().into_iter().collect()
    }

    #[tokio::test(start_paused = true)]
    async fn only_near_nodes_coordinate_whatever_their_load() {
        let in_flight = InFlight::default();
        assert_eq!(coordinators(&in_flight, &[60, 0, 1, 30]), [2, 3]);
        assert_eq!(coordinators(&in_flight, &[60, 80, 150]), [1, 2]);
        let _busy: Vec<_> = (0..50).map(|_| in_flight.send(NodeId(1))).collect();
        assert_eq!(coordinators(&in_flight, &[0, 60, 60]), [1]);
    }

    /// A write through the near node takes 60 ms, because it needs a distant replica.
    #[tokio::test(start_paused = true)]
    async fn near_node_is_kept_while_it_may_be_waiting_for_distant_replicas() {
        let in_flight = InFlight::default();
        let _write = in_flight.send(NodeId(1));
        tokio::time::advance(Duration::from_millis(130)).await;
        assert_eq!(coordinators(&in_flight, &[0, 60, 60]), [1]);
        assert_eq!(coordinators(&in_flight, &[0, 0, 60]), [2]);
        tokio::time::advance(Duration::from_millis(150)).await;
        assert_eq!(coordinators(&in_flight, &[0, 60, 60]), [2, 3]);
    }

    #[tokio::test(start_paused = true)]
    async fn distant_node_is_not_silent_within_its_round_trip_time() {
        let in_flight = InFlight::default();
        let _read = in_flight.send(NodeId(1));
        tokio::time::advance(Duration::from_millis(80)).await;
        let _later = [2, 2].map(|node| in_flight.send(NodeId(node)));
        assert_eq!(coordinators(&in_flight, &[60, 60]), [1]);
        tokio::time::advance(Duration::from_millis(20)).await;
        assert_eq!(coordinators(&in_flight, &[60, 60]), [2]);
    }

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
            in_flight.order(&mut nodes, same_site, &mut rng);
            let sent = in_flight.send(nodes[0]);
            if nodes[0] == dead { stuck.push(sent) } else { answering.push(sent) }
        }
        assert!((21..=26).contains(&stuck.len()), "{}", stuck.len());
        drop((stuck, answering));
        assert!(
            in_flight.0.lock().loads.is_empty(),
            "nodes without in-flight requests are removed"
        );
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
            in_flight.order(&mut nodes, same_site, &mut rng);
            assert_eq!(nodes[2], dead);
        }
        tokio::time::advance(UNRESPONSIVE_AFTER * 2).await; // Now all nodes are unresponsive.
        let mut first = std::collections::BTreeSet::new();
        for _ in 0..100 {
            in_flight.order(&mut nodes, same_site, &mut rng);
            first.insert(nodes[0]);
        }
        assert!(first.contains(&dead));
        writes[0].record_reply();
        in_flight.order(&mut nodes, same_site, &mut rng);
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
            in_flight.order(&mut nodes, same_site, &mut rng);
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
    async fn burst_stays_with_a_near_owner_until_it_has_half_of_the_requests() {
        let followers = |others: usize, kind, round_trip_ms, is_overloaded| {
            let in_flight = InFlight::default();
            let mut rng = SmallRng::seed_from_u64(1);
            let time = Duration::from_millis(round_trip_ms);
            let distance_to = |_| Distance { propagation: time, smoothed: time };
            let mut sent: Vec<_> = (0..others).map(|_| in_flight.send(NodeId(1))).collect();
            in_flight.order_in_burst(
                BurstKind::Reads,
                &mut [1, 2].map(NodeId),
                distance_to,
                &mut rng,
            );
            if is_overloaded {
                in_flight.mark_overloaded(NodeId(2), Duration::from_secs(1));
            }
            let follows = |_: &u32| {
                sent.push(in_flight.send(NodeId(2)));
                let mut nodes = [3, 2].map(NodeId);
                in_flight.0.lock().try_join_burst(kind, &mut nodes) && nodes[0] == NodeId(2)
            };
            (0..100).take_while(follows).count()
        };
        assert_eq!(followers(10, BurstKind::Reads, 0, false), 9);
        assert_eq!(followers(99, BurstKind::Reads, 0, false), BURST_REQUESTS_MAX as usize - 1);
        assert_eq!(followers(10, BurstKind::Writes, 0, false), 0);
        assert_eq!(followers(10, BurstKind::Reads, 30, false), 0);
        assert_eq!(followers(10, BurstKind::Reads, 0, true), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn equally_loaded_nodes_appear_in_every_order() {
        let (in_flight, mut rng) = (InFlight::default(), SmallRng::seed_from_u64(1));
        let mut orders = std::collections::BTreeSet::new();
        let mut nodes = [1, 2, 3].map(NodeId);
        for _ in 0..200 {
            in_flight.order(&mut nodes, same_site, &mut rng);
            orders.insert(nodes);
        }
        assert_eq!(orders.len(), 6);
        in_flight.order(&mut [], same_site, &mut rng);
    }
}
