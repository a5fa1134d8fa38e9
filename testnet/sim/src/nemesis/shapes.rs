//! The shapes of network partitions, and the links that each one cuts.

use atoll_ring::NodeId;

use super::{DirectedLink, Nemesis};
use crate::{clients::client_address, faults::SimFaultKind, world::SimWorld};

impl Nemesis {
    /// Returns the links that a network partition of this shape cuts, and a description.
    pub(super) fn shape(
        &mut self,
        world: &SimWorld,
        kind: SimFaultKind,
    ) -> (Vec<DirectedLink>, String) {
        let mut nodes = world.cluster.nodes();
        for at in (1..nodes.len()).rev() {
            nodes.swap(at, self.rng.below(at as u64 + 1) as usize);
        }
        let count = nodes.len();
        let half = &nodes[..count / 2];
        let (mut cut_links, description): (Vec<DirectedLink>, String) = match kind {
            SimFaultKind::Isolated => {
                (links_between(&nodes[..1], &nodes[1..]), format!("{} is isolated", nodes[0]))
            }
            SimFaultKind::OneWay => (
                vec![(nodes[0], nodes[1])],
                format!("{} receives nothing from {}", nodes[1], nodes[0]),
            ),
            SimFaultKind::Bridge => (
                links_between(half, &nodes[count / 2 + 1..]),
                format!("{half:?} are partitioned off, {} reaches all nodes", nodes[count / 2]),
            ),
            SimFaultKind::Majorities => (
                ring_of_majorities(&nodes),
                format!("overlapping majorities in the order {nodes:?}"),
            ),
            _ => {
                (links_between(half, &nodes[count / 2..]), format!("{half:?} are partitioned off"))
            }
        };
        if kind == SimFaultKind::Halves && self.rng.happens(300) {
            // Each client is also placed on one side.
            for client in (0..self.clients).map(client_address) {
                let far = if client.0 % 2 == 0 { half } else { &nodes[count / 2..] };
                cut_links.extend(links_between(&[client], far));
            }
        }
        (cut_links, description)
    }
}

/// Returns all links between two groups, in both directions.
pub(super) fn links_between(near: &[NodeId], far: &[NodeId]) -> Vec<DirectedLink> {
    let across = near.iter().flat_map(|near| far.iter().map(move |far| (*near, *far)));
    across.flat_map(|(near, far)| [(near, far), (far, near)]).collect()
}

/// Returns the cuts that leave each node connected to just enough ring neighbors for a majority.
fn ring_of_majorities(nodes: &[NodeId]) -> Vec<DirectedLink> {
    let count = nodes.len();
    let reach = count.div_ceil(4);
    let mut cut_links = Vec::new();
    for (from_index, from) in nodes.iter().enumerate() {
        for (to_index, to) in nodes.iter().enumerate() {
            let distance = from_index.abs_diff(to_index);
            if distance.min(count - distance) > reach {
                cut_links.push((*from, *to));
            }
        }
    }
    cut_links
}
