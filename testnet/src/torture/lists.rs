//! Computes each node's fault list from the active faults. This module performs no I/O.
//!
//! Link faults are applied by the sender, so a two-way cut needs rules on both sides.

use atoll_ring::NodeId;
use atoll_wire::{FaultList, faults::LinkFault};

use crate::faults::{TestnetFault, TestnetFaultEffect, links::ZonedNode};

/// Replaces the torture's faults in a node's list with the active ones. Link rules from other
/// sources are kept, but disk and clock faults are overwritten.
pub(super) fn apply_active_faults(
    list: &mut FaultList,
    node_id: NodeId,
    all: &[NodeId],
    active: &[TestnetFault],
) {
    list.links.retain(|link| link.name != NAME);
    list.free_bytes = None;
    list.disk = None;
    list.clock = None;
    let nodes: Vec<ZonedNode> = all.iter().map(|node| (*node, String::new())).collect();
    for fault in active {
        if let TestnetFaultEffect::Node(effect) = fault.effect
            && fault.involves(node_id)
        {
            effect.add_to(list, None);
        }
        // Planning fails only on a testnet of one node, which has no links.
        let rules = fault.plan(&nodes, None).ok().and_then(|mut plan| plan.rules.remove(&node_id));
        let renamed = |rule| LinkFault { name: NAME.to_owned(), ..rule };
        list.links.extend(rules.into_iter().flatten().map(renamed));
    }
}

/// The name of the link rules that the torture creates.
const NAME: &str = "torture";

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::{
        faults::{Direction, LinkEffect},
        stop::Outage,
        torture::{FaultKind, TorturePlan},
    };

    fn nodes(ids: impl IntoIterator<Item = u32>) -> Vec<NodeId> {
        ids.into_iter().map(NodeId).collect()
    }

    /// Returns the cut links as (sender, receiver) pairs.
    fn cuts(active: &[TestnetFault]) -> Vec<(u32, u32)> {
        let cut = |node: u32| {
            let mut list = FaultList::default();
            apply_active_faults(&mut list, NodeId(node), &nodes(1..=3), active);
            let links = list.links.into_iter().filter(|link| link.cut);
            links.map(move |link| (node, link.peer.0)).collect::<Vec<_>>()
        };
        (1..=3).flat_map(cut).collect()
    }

    /// A two-way cut has rules on both sides, a one-way cut only on the sender. Concurrent cuts are
    /// combined.
    #[test]
    fn cuts_are_applied_on_the_sending_side() {
        let isolated = |node: u32, oneway: bool| TestnetFault {
            direction: oneway.then_some(Direction::Out),
            ..TestnetFault::new(TestnetFaultEffect::Link(LinkEffect::Isolate), nodes([node]))
        };
        assert_eq!(cuts(&[isolated(1, false)]), [(1, 2), (1, 3), (2, 1), (3, 1)]);
        assert_eq!(cuts(&[isolated(2, true)]), [(2, 1), (2, 3)]);
        let both = [isolated(1, true), isolated(2, true)];
        assert_eq!(cuts(&both), [(1, 2), (1, 3), (2, 1), (2, 3)]);
        let killed = TestnetFault::new(TestnetFaultEffect::Outage(Outage::Kill), nodes([1]));
        assert_eq!(cuts(&[killed]), []);
    }

    #[test]
    fn generated_lists_are_valid_and_healing_restores_the_original() {
        let nodes = nodes(1..=5);
        let foreign_rule = LinkFault { cut: true, ..LinkFault::new(NodeId(2), "mine") };
        let before = FaultList { links: vec![foreign_rule], ..FaultList::default() };
        for seed in 0..50 {
            let plan =
                TorturePlan::generate(seed, Duration::from_secs(300), &nodes, &FaultKind::ALL);
            for step in &plan.steps {
                let mut changed = false;
                for node in &nodes {
                    let mut list = before.clone();
                    apply_active_faults(
                        &mut list,
                        *node,
                        &nodes,
                        std::slice::from_ref(&step.fault),
                    );
                    list.check().unwrap_or_else(|error| panic!("{step}: {error}"));
                    changed |= list != before;
                    apply_active_faults(&mut list, *node, &nodes, &[]);
                    assert_eq!(list, before, "{step}");
                }
                // Exactly the faults that are not process faults change a list.
                assert_eq!(changed, !step.kind.is_process_fault(), "{step}");
            }
        }
    }
}
