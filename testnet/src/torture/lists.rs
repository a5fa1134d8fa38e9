//! What each node must be told of faults while certain things are going on. Pure.
//!
//! Links are broken where datagrams leave: who is cut off both ways is told so on both sides.

use atoll_ring::NodeId;
use atoll_wire::{FaultList, faults::LinkFault};

use crate::faults::{Effect, Fault, links::Named};

/// Puts what is going on into the list of a node, in place of what was before. Links that others have broken stay
/// so; a node has one disk and one clock, and they are the torture's.
pub(super) fn put(list: &mut FaultList, me: NodeId, all: &[NodeId], lasting: &[Fault]) {
    list.links.retain(|link| link.name != NAME);
    (list.free_bytes, list.disk, list.clock) = (None, None, None);
    let nodes: Vec<Named> = all.iter().map(|node| (*node, String::new())).collect();
    for fault in lasting {
        if let (Effect::Node(effect), true) = (fault.effect, fault.names(me)) {
            effect.put(list, None);
        }
        // Planning fails only on a testnet of one node, which has no links.
        let rules = fault.plan(&nodes, None).ok().and_then(|mut plan| plan.rules.remove(&me));
        let renamed = |rule| LinkFault { name: NAME.to_owned(), ..rule };
        list.links.extend(rules.into_iter().flatten().map(renamed));
    }
}

/// Whose faults these are.
const NAME: &str = "torture";

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::{
        faults::{Direction, LinkEffect},
        stop::Outage,
        torture::{FaultKind, Plan},
    };

    fn nodes(ids: impl IntoIterator<Item = u32>) -> Vec<NodeId> {
        ids.into_iter().map(NodeId).collect()
    }

    /// Who cannot reach whom.
    fn cuts(lasting: &[Fault]) -> Vec<(u32, u32)> {
        let cut = |node: u32| {
            let mut list = FaultList::default();
            put(&mut list, NodeId(node), &nodes(1..=3), lasting);
            let links = list.links.into_iter().filter(|link| link.cut);
            links.map(move |link| (node, link.peer.0)).collect::<Vec<_>>()
        };
        (1..=3).flat_map(cut).collect()
    }

    /// A partition is told to both sides, a one-way one to the side that is not heard; two at a time stand side by side.
    #[test]
    fn links_are_cut_where_datagrams_leave() {
        let isolated = |node: u32, oneway: bool| Fault {
            direction: oneway.then_some(Direction::Out),
            ..Fault::new(Effect::Link(LinkEffect::Isolate), nodes([node]))
        };
        assert_eq!(cuts(&[isolated(1, false)]), [(1, 2), (1, 3), (2, 1), (3, 1)]);
        assert_eq!(cuts(&[isolated(2, true)]), [(2, 1), (2, 3)]);
        let both = [isolated(1, true), isolated(2, true)];
        assert_eq!(cuts(&both), [(1, 2), (1, 3), (2, 1), (2, 3)]);
        let killed = Fault::new(Effect::Outage(Outage::Kill), nodes([1]));
        assert_eq!(cuts(&[killed]), []);
    }

    /// Nodes accept whatever a plan may lead to; when it is over, what was there before is there again, and nothing else.
    #[test]
    fn every_list_is_one() {
        let nodes = nodes(1..=5);
        let own = LinkFault { cut: true, ..LinkFault::to(NodeId(2), "mine") };
        let before = FaultList { links: vec![own], ..FaultList::default() };
        for seed in 0..50 {
            let plan = Plan::draw(seed, Duration::from_secs(300), &nodes, &FaultKind::ALL);
            for step in &plan.steps {
                let mut is_told = false;
                for node in &nodes {
                    let mut list = before.clone();
                    put(&mut list, *node, &nodes, std::slice::from_ref(&step.fault));
                    list.check().unwrap_or_else(|error| panic!("{step}: {error}"));
                    is_told |= list != before;
                    put(&mut list, *node, &nodes, &[]);
                    assert_eq!(list, before, "{step}");
                }
                // what is not done to processes does something, and what is does nothing else
                assert_eq!(is_told, !step.kind.is_of_processes(), "{step}");
            }
        }
    }
}
