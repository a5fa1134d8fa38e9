//! The hash ring of an epoch, which defines the order of fallbacks.
//!
//! Every node has [`POINTS_PER_NODE`] points on the ring. The preference order of a partition lists
//! the nodes by their first point after the partition's first token:
//!
//! ```text
//!   token 0 ──n3───n1──┊──n3──n2──n3──────n1──▶ wraps around
//!                      └ the partition starts here: n3, n2, n1
//! ```
//!
//! This order breaks ties in placement, orders the owners of a new partition, and selects fallbacks
//! when owners are unreachable. It does not determine ownership, because a plain hash ring gives
//! some nodes a third more data than others.
//!
//! The ring uses the `hashring` crate with a custom hasher, because the default hashes
//! machine-dependent bytes from `derive(Hash)`. Its `get_with_replicas` copies the whole ring and
//! repeats nodes, so the points are extracted once per epoch with `get`. A walk then takes a few
//! hundred nanoseconds for ten nodes and needs no precomputed table, which would take 64 MB for
//! 1000 nodes and 16,384 partitions.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::hash::{BuildHasher, Hash, Hasher};

use hashring::HashRing;

use crate::{NodeId, Partition, Partitions, Token};

/// A hash ring that yields the nodes in preference order for any partition.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Preference {
    partitions: Partitions,
    /// Sorted by ID.
    nodes: Vec<NodeId>,
    /// The ring position and the index into `nodes` of each point, sorted by position.
    points: Vec<(u64, usize)>,
}

impl Preference {
    /// Builds the ring. The order of `nodes` does not matter.
    #[must_use]
    pub fn new(partitions: Partitions, nodes: impl IntoIterator<Item = NodeId>) -> Preference {
        let mut nodes: Vec<NodeId> = nodes.into_iter().collect();
        nodes.sort_unstable();
        nodes.dedup();
        let points = (0..nodes.len())
            .flat_map(|index| (0..POINTS_PER_NODE).map(move |number| (index, number)))
            .map(|(index, number)| RingPoint { node: nodes[index], index, number })
            .collect();
        let mut ring = HashRing::with_hasher(RingHash);
        ring.batch_add(points);
        Preference { partitions, points: collect_points(&ring), nodes }
    }

    /// Returns each node once, in ring order from the partition's first token.
    pub fn order(&self, partition: Partition) -> impl Iterator<Item = NodeId> {
        self.walk(partition).map(|index| self.nodes[index])
    }

    /// Like `order`, but returns indices into the nodes sorted by ID.
    pub(crate) fn walk(&self, partition: Partition) -> impl Iterator<Item = usize> {
        let start = self.partitions.start(partition);
        let first = self.points.partition_point(|(position, _)| *position < start.0);
        let mut visited = vec![false; self.nodes.len()];
        self.points[first..]
            .iter()
            .chain(&self.points[..first])
            .filter(move |(_, index)| !std::mem::replace(&mut visited[*index], true))
            .map(|(_, index)| *index)
            .take(self.nodes.len()) // stops the walk at the last node, not after the last point
    }

    /// Returns an index of the ring points by node.
    pub(crate) fn distances(&self) -> Distances {
        let mut points = vec![Vec::new(); self.nodes.len()];
        for (position, index) in &self.points {
            points[*index].push(*position);
        }
        Distances { partitions: self.partitions, points }
    }
}

/// Ring distances between partitions and nodes.
///
/// Computing one distance searches the 64 points of a node, whereas a walk that visits all of 1000
/// nodes passes about 7000 points. The planner walks the ring when it needs only the first few
/// nodes, and uses this index otherwise.
pub(crate) struct Distances {
    partitions: Partitions,
    /// The sorted ring positions of each node.
    points: Vec<Vec<u64>>,
}

impl Distances {
    /// Returns the distance from the partition's first token to the node's next point.
    /// [`Preference::order`] lists the nodes by this distance.
    pub fn between(&self, partition: Partition, node: usize) -> u64 {
        let start = self.partitions.start(partition).0;
        let points = &self.points[node];
        let next = points.partition_point(|position| *position < start);
        let point = points.get(next).or(points.first());
        point.map_or(u64::MAX, |position| position.wrapping_sub(start))
    }

    /// Returns all partitions by increasing distance to the node.
    pub fn nearest(&self, node: usize) -> impl Iterator<Item = Partition> {
        // Each point ends an arc of the ring. Within an arc the highest partition is the nearest,
        // so the nearest partition overall is the highest remaining one of some arc.
        let mut arcs: BinaryHeap<Reverse<Arc>> = self.arcs(node).map(Reverse).collect();
        std::iter::from_fn(move || {
            let Reverse(arc) = arcs.pop()?;
            if arc.remaining > 1 {
                let below = arc.highest.0.checked_sub(1).unwrap_or(self.partitions.last().0);
                arcs.push(Reverse(self.arc(arc.end, Partition(below), arc.remaining - 1)));
            }
            Some(arc.highest)
        })
    }

    fn arcs(&self, node: usize) -> impl Iterator<Item = Arc> {
        let points = &self.points[node];
        let at = |index: usize| self.partitions.for_token(Token(points[index]));
        (0..points.len())
            .map(move |index| {
                let highest = at(index);
                let remaining = match index.checked_sub(1) {
                    Some(before) => u32::from(highest.0 - at(before).0),
                    // The first arc begins after the last point and wraps around.
                    None => self.partitions.count() - u32::from(at(points.len() - 1).0 - highest.0),
                };
                (highest, remaining, points[index])
            })
            .filter(|(_, remaining, _)| *remaining > 0)
            .map(|(highest, remaining, end)| self.arc(end, highest, remaining))
    }

    fn arc(&self, end: u64, highest: Partition, remaining: u32) -> Arc {
        let distance = end.wrapping_sub(self.partitions.start(highest).0);
        Arc { distance, highest, remaining, end }
    }
}

/// The partitions that begin between two points of a node.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Arc {
    /// The distance from the highest partition to the end point.
    distance: u64,
    highest: Partition,
    /// The number of remaining partitions, counting down from the highest.
    remaining: u32,
    /// The position of the point that ends the arc.
    end: u64,
}

/// Returns all points in ring order. If two points collide (probability about 10^-10 for 1000
/// nodes), one is dropped deterministically; its node still has other points.
fn collect_points(ring: &HashRing<RingPoint, RingHash>) -> Vec<(u64, usize)> {
    let mut points: Vec<(u64, usize)> = Vec::with_capacity(ring.len());
    let mut at = Token(0);
    while let Some(point) = ring.get(&at) {
        let position = RingHash.hash_one(point);
        if points.last().is_some_and(|(last, _)| *last >= position) {
            break; // wrapped around
        }
        points.push((position, point.index));
        let Some(next) = position.checked_add(1) else { break };
        at = Token(next);
    }
    points
}

/// More points give a more uniform order but make the ring slower to build. With 64 points and ten
/// nodes, the most frequently preferred node is preferred a third more often than average.
const POINTS_PER_NODE: u32 = 64;

/// One virtual node.
#[derive(Clone, Copy, PartialEq, Eq)]
struct RingPoint {
    node: NodeId,
    index: usize,
    number: u32,
}

/// Implemented manually because the derived hash would use native byte order and include `index`.
impl Hash for RingPoint {
    fn hash<H: Hasher>(&self, state: &mut H) {
        state.write(b"atoll.ring/1");
        state.write(&self.node.0.to_le_bytes());
        state.write(&self.number.to_le_bytes());
    }
}

/// A hasher that applies BLAKE3 to bytes and passes a [`Token`] through as its own position.
#[derive(Clone, Copy)]
struct RingHash;

struct RingHasher {
    bytes: blake3::Hasher,
    position: Option<u64>,
}

impl BuildHasher for RingHash {
    type Hasher = RingHasher;

    fn build_hasher(&self) -> RingHasher {
        RingHasher { bytes: blake3::Hasher::new(), position: None }
    }
}

impl Hasher for RingHasher {
    fn write(&mut self, bytes: &[u8]) {
        self.bytes.update(bytes);
    }

    /// Called by the derived `Hash` of [`Token`].
    fn write_u64(&mut self, position: u64) {
        self.position = Some(position);
    }

    fn finish(&self) -> u64 {
        let hash = self.bytes.finalize();
        let first = hash.as_bytes().first_chunk::<8>().expect("a blake3 hash has 32 bytes");
        self.position.unwrap_or(u64::from_le_bytes(*first))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The order of every partition matches a naive implementation of the documented walk.
    #[test]
    fn order_matches_naive_ring_walk() {
        let partitions = Partitions::new(256).unwrap();
        for count in 1..=10 {
            let mut list: Vec<(u64, NodeId)> = (1..=count)
                .flat_map(|node| (0..POINTS_PER_NODE).map(move |number| (NodeId(node), number)))
                .map(|(node, number)| {
                    let mut bytes = b"atoll.ring/1".to_vec();
                    bytes.extend(node.0.to_le_bytes());
                    bytes.extend(number.to_le_bytes());
                    let hash = blake3::hash(&bytes);
                    (u64::from_le_bytes(hash.as_bytes()[..8].try_into().unwrap()), node)
                })
                .collect();
            list.sort_unstable();
            let preference = Preference::new(partitions, (1..=count).rev().map(NodeId));
            for partition in partitions.all() {
                let start = u64::from(partition.0) << 56;
                let (below, above): (Vec<_>, Vec<_>) =
                    list.iter().partition(|(position, _)| *position < start);
                let mut expected: Vec<NodeId> = Vec::new();
                for (_, node) in above.into_iter().chain(below) {
                    if !expected.contains(&node) {
                        expected.push(node);
                    }
                }
                assert_eq!(preference.order(partition).collect::<Vec<_>>(), expected);
            }
        }
    }

    /// Sorting by distance matches the walk, both for nodes and for partitions.
    #[test]
    fn distances_agree_with_the_walk() {
        for (partitions, count) in [(1, 3), (2, 1), (16, 40), (256, 10), (4096, 2)] {
            let partitions = Partitions::new(partitions).unwrap();
            let preference = Preference::new(partitions, (1..=count).map(NodeId));
            let distances = preference.distances();
            for partition in partitions.all() {
                let mut nodes: Vec<usize> = (0..count as usize).collect();
                nodes.sort_by_key(|node| distances.between(partition, *node));
                assert_eq!(preference.walk(partition).collect::<Vec<_>>(), nodes);
            }
            for node in 0..count as usize {
                let mut sorted: Vec<Partition> = partitions.all().collect();
                sorted.sort_by_key(|partition| (distances.between(*partition, node), *partition));
                assert_eq!(distances.nearest(node).collect::<Vec<_>>(), sorted);
            }
        }
    }

    /// A cluster without nodes has an empty order rather than a panic.
    #[test]
    fn empty_ring_yields_empty_order() {
        let preference = Preference::new(Partitions::DEFAULT, []);
        assert_eq!(preference.order(Partition(3)).count(), 0);
    }
}
