//! Faults that affect a whole datacenter.

use atoll_ring::{Datacenter, NodeId};

use super::{DirectedLink, Nemesis, NemesisEffect, shapes::links_between};
use crate::world::SimWorld;

impl Nemesis {
    /// Cuts the links between one datacenter and one or all others, possibly in one direction only.
    pub(super) fn cut_datacenter(&mut self, world: &SimWorld, node: NodeId) -> String {
        let cluster = &world.cluster;
        let (near, far) = (cluster.datacenter_of(node), self.other_datacenter(world, node));
        let only = far.filter(|_| self.rng.happens(300));
        let is_far = |other: &NodeId| match only {
            Some(far) => cluster.datacenter_of(*other) == far,
            None => cluster.datacenter_of(*other) != near,
        };
        let far_nodes: Vec<NodeId> = cluster.nodes().into_iter().filter(is_far).collect();
        let mut links: Vec<DirectedLink> = links_between(&cluster.nodes_in(near), &far_nodes);
        let is_one_way = self.rng.happens(200);
        links.retain(|(from, _)| !is_one_way || cluster.datacenter_of(*from) == near);
        let millis = self.rng.choose(&[300, 2000, 5000, 12_000, 30_000]);
        self.activate(millis, NemesisEffect::Cut(links));
        let verb = if is_one_way { "cannot send to" } else { "is cut off from" };
        format!("{near} {verb} {far_nodes:?} for {millis} ms")
    }

    /// Cuts the power of every node in a datacenter.
    pub(super) fn black_out_datacenter(&mut self, world: &mut SimWorld, node: NodeId) -> String {
        let datacenter = world.cluster.datacenter_of(node);
        for node in world.cluster.nodes_in(datacenter) {
            if world.cluster.is_up(node) {
                self.power_loss(world, node);
                self.schedule_restart(node, 8000);
            }
        }
        format!("all nodes in {datacenter} lose power")
    }

    fn other_datacenter(&mut self, world: &SimWorld, node: NodeId) -> Option<Datacenter> {
        let other = world.cluster.datacenter_of(self.rng.choose(&world.cluster.nodes()));
        (other != world.cluster.datacenter_of(node)).then_some(other)
    }
}
