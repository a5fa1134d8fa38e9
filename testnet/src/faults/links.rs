//! Translates a link fault into rules for each node. This module performs no I/O.
//!
//! The sender applies a link fault. A partition therefore becomes rules on both sides of every cut,
//! and a one-way cut becomes rules on one side.

use std::collections::{BTreeMap, BTreeSet};

use atoll_cli::exit::CliError;
use atoll_ring::NodeId;
use atoll_wire::{
    FaultList,
    faults::{FaultWindow, LinkFault},
};
use itertools::{Itertools, iproduct};

use super::{Direction, LinkEffect, TestnetFault, TestnetFaultEffect};

/// A node ID and its zone.
pub type ZonedNode = (NodeId, String);

/// Directed links, each as a sender and a receiver.
type Links = BTreeSet<(NodeId, NodeId)>;

/// A predefined network partition, named as in Jepsen.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PartitionShape {
    /// Each node reaches a different majority.
    Ring,
    /// Two halves. With an odd number of nodes, the second half is larger.
    Half,
    /// Two halves, and one node that reaches both.
    Bridge,
    /// Fewer than a third, and at least one, are cut off.
    Minority,
}

/// The reason why a link fault does not fit the testnet.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LinkPlanError {
    /// No such node.
    #[error("unknown node {0}")]
    Unknown(NodeId),
    /// A node in two groups.
    #[error("{0} is in more than one group")]
    InSeveralGroups(NodeId),
    /// All nodes are in one group.
    #[error("all nodes are in one group, so no link would be cut")]
    OneGroup,
    /// A link from a node to itself.
    #[error("{0} is on both ends of the link")]
    SelfLink(NodeId),
    /// More than two groups for a link.
    #[error("expected at most two groups of nodes for a link, got {0}")]
    TooManyGroups(usize),
    /// Too few nodes for the shape.
    #[error("{shape} needs at least {needed} nodes, but the testnet has {available}")]
    TooFew {
        /// The name of the fault.
        shape: &'static str,
        /// The required number of nodes.
        needed: usize,
        /// The actual number of nodes.
        available: usize,
    },
}

impl From<LinkPlanError> for CliError {
    fn from(error: LinkPlanError) -> CliError {
        CliError::refused(&error).hint_if(match error {
            LinkPlanError::InSeveralGroups(_) | LinkPlanError::OneGroup => {
                Some("give groups such as n1,n2 n3; all other nodes form one more group")
            }
            LinkPlanError::TooFew { .. } => Some("atoll testnet add"),
            _ => None,
        })
    }
}

/// The link rules to add to each node, and the existing rules that they replace.
#[derive(Debug)]
pub struct LinkPlan {
    /// The new rules, by node.
    pub rules: BTreeMap<NodeId, Vec<LinkFault>>,
    /// The name of the rules to remove, and the links to remove them from (`None` for all links).
    replaced: (&'static str, Option<Links>),
}

impl TestnetFault {
    /// Computes the link rules of each node. The plan is empty unless this is a link fault.
    ///
    /// # Errors
    /// The fault does not fit these nodes; see [`LinkPlanError`].
    pub fn plan(
        &self,
        nodes: &[ZonedNode],
        when: Option<FaultWindow>,
    ) -> Result<LinkPlan, LinkPlanError> {
        let name = self.effect.name();
        let TestnetFaultEffect::Link(effect) = self.effect else {
            return Ok(LinkPlan { rules: BTreeMap::new(), replaced: (name, None) });
        };
        let ids = nodes.iter().map(|(id, _)| *id).collect_vec();
        if let Some(unknown) = self.groups.iter().flatten().find(|node| !ids.contains(node)) {
            return Err(LinkPlanError::Unknown(*unknown));
        }
        let mut rule = LinkFault { when, ..LinkFault::new(NodeId(0), name) };
        match effect {
            LinkEffect::Partition | LinkEffect::Isolate => {
                return Ok(cuts(&self.directed(between_groups(&self.groups, &ids)?), when));
            }
            LinkEffect::Shape(shape) => return Ok(cuts(&shape.cuts(&ids)?, when)),
            LinkEffect::Wan3 => return wan3(nodes, when),
            LinkEffect::Slow { delay_ms, jitter_ms } => {
                rule.delay_ms = Some(delay_ms);
                rule.jitter_ms = (jitter_ms > 0).then_some(jitter_ms);
            }
            LinkEffect::Flaky(probability) => {
                rule.drop = Some(probability);
                rule.duplicate = Some(probability);
                rule.reorder = Some(probability);
            }
            LinkEffect::Drop(probability) => rule.drop = Some(probability),
            LinkEffect::Duplicate(probability) => rule.duplicate = Some(probability),
            LinkEffect::Reorder(probability) => rule.reorder = Some(probability),
            LinkEffect::Rate(bits) => rule.bandwidth_bits = Some(bits),
        }
        let links = self.directed(selected_links(&self.groups, &ids)?);
        if links.is_empty() {
            return Err(LinkPlanError::TooFew { shape: name, needed: 2, available: nodes.len() });
        }
        Ok(LinkPlan { rules: rules(&rule, &links), replaced: (name, Some(links)) })
    }

    /// Keeps only the links in the direction of this fault.
    fn directed(&self, mut links: Links) -> Links {
        if let (Some(direction), Some(group)) = (self.direction, self.groups.first()) {
            links.retain(|(from, to)| match direction {
                Direction::In => group.contains(to),
                Direction::Out => group.contains(from),
            });
        }
        links
    }
}

impl LinkPlan {
    /// Updates a node's list: removes replaced and expired rules, and adds the new ones.
    pub fn apply(&self, node: NodeId, list: &mut FaultList, now_ms: u64) {
        let (name, links) = &self.replaced;
        let is_replaced = |rule: &LinkFault| {
            rule.name == *name
                && links.as_ref().is_none_or(|links| links.contains(&(node, rule.peer)))
        };
        list.links.retain(|rule| !is_replaced(rule) && !has_expired(rule, now_ms));
        list.links.extend(self.rules.get(&node).cloned().unwrap_or_default());
    }
}

/// Returns true if a rule has expired and will not repeat.
pub fn has_expired(rule: &LinkFault, now_ms: u64) -> bool {
    rule.when
        .is_some_and(|when| !when.is_active_at(now_ms) && when.next_change_after(now_ms).is_none())
}

/// Returns a plan that cuts the given links and replaces all earlier cuts.
fn cuts(links: &Links, when: Option<FaultWindow>) -> LinkPlan {
    let cut = LinkFault { cut: true, when, ..LinkFault::new(NodeId(0), PARTITION) };
    LinkPlan { rules: rules(&cut, links), replaced: (PARTITION, None) }
}

/// Returns rules that apply the same fault to each link.
fn rules(fault: &LinkFault, links: &Links) -> BTreeMap<NodeId, Vec<LinkFault>> {
    let rule = |(from, to): &(NodeId, NodeId)| (*from, LinkFault { peer: *to, ..fault.clone() });
    links.iter().map(rule).into_group_map().into_iter().collect()
}

fn between_groups(groups: &[Vec<NodeId>], nodes: &[NodeId]) -> Result<Links, LinkPlanError> {
    let mut side = BTreeMap::new();
    for (number, group) in groups.iter().enumerate() {
        for node in group {
            if side.insert(*node, number).is_some() {
                return Err(LinkPlanError::InSeveralGroups(*node));
            }
        }
    }
    // The nodes that are in no group form one more side.
    let cuts: Links = pairs(nodes).filter(|(a, b)| side.get(a) != side.get(b)).collect();
    if cuts.is_empty() { Err(LinkPlanError::OneGroup) } else { Ok(cuts) }
}

impl PartitionShape {
    /// Returns the keyword in the fault grammar.
    pub fn as_str(self) -> &'static str {
        match self {
            PartitionShape::Ring => "ring",
            PartitionShape::Half => "half",
            PartitionShape::Bridge => "bridge",
            PartitionShape::Minority => "minority",
        }
    }

    /// Returns the links to cut, given the nodes in order.
    fn cuts(self, nodes: &[NodeId]) -> Result<Links, LinkPlanError> {
        let available = nodes.len();
        let needed = match self {
            PartitionShape::Half | PartitionShape::Minority => 2,
            PartitionShape::Bridge => 3,
            PartitionShape::Ring => 4,
        };
        if available < needed {
            return Err(LinkPlanError::TooFew { shape: self.as_str(), needed, available });
        }
        // Whether the nodes at two positions remain connected.
        let are_connected = |first: usize, second: usize| {
            match self {
                PartitionShape::Half => (first < available / 2) == (second < available / 2),
                PartitionShape::Minority => {
                    let minority_size = ((available - 1) / 3).max(1);
                    (first < minority_size) == (second < minority_size)
                }
                PartitionShape::Bridge => {
                    let bridge = (available - 1) / 2;
                    first == bridge || second == bridge || (first < bridge) == (second < bridge)
                }
                PartitionShape::Ring => {
                    let apart = first.abs_diff(second);
                    // Enough neighbors for a majority, half of them on each side.
                    apart.min(available - apart) <= (available / 2).div_ceil(2)
                }
            }
        };
        let positions = iproduct!(0..available, 0..available);
        let cut = positions.filter(|&(from, to)| !are_connected(from, to));
        Ok(cut.map(|(from, to)| (nodes[from], nodes[to])).collect())
    }
}

/// Returns all links, the links of one group, or the links between two groups.
fn selected_links(groups: &[Vec<NodeId>], nodes: &[NodeId]) -> Result<Links, LinkPlanError> {
    let (first_group, second_group) = match groups {
        [] => (nodes, nodes),
        [group] => (&group[..], nodes),
        [first_group, second_group] => {
            match first_group.iter().find(|node| second_group.contains(node)) {
                Some(node) => return Err(LinkPlanError::SelfLink(*node)),
                None => (&first_group[..], &second_group[..]),
            }
        }
        _ => return Err(LinkPlanError::TooManyGroups(groups.len())),
    };
    let connects = |from, to| first_group.contains(&from) && second_group.contains(&to);
    Ok(pairs(nodes).filter(|&(from, to)| connects(from, to) || connects(to, from)).collect())
}

/// Plans one-way delays between three regions, modeled on Virginia, Ireland and Tokyo. With exactly
/// three zones, each zone is a region. Otherwise nodes are assigned round-robin.
fn wan3(nodes: &[ZonedNode], when: Option<FaultWindow>) -> Result<LinkPlan, LinkPlanError> {
    if nodes.len() < 2 {
        return Err(LinkPlanError::TooFew { shape: WAN3, needed: 2, available: nodes.len() });
    }
    let zones: BTreeSet<&str> = nodes.iter().map(|(_, zone)| zone.as_str()).collect();
    let region = |index: usize, zone: &str| match zones.len() {
        3 => zones.iter().position(|other| *other == zone).unwrap_or(0),
        _ => index % 3,
    };
    let regions =
        nodes.iter().enumerate().map(|(index, (node, zone))| (*node, region(index, zone)));
    let mut rules: BTreeMap<NodeId, Vec<LinkFault>> = BTreeMap::new();
    for ((from, from_region), (to, to_region)) in iproduct!(regions.clone(), regions) {
        if from_region != to_region {
            let (delay_ms, jitter_ms) = ONE_WAY_MS[from_region + to_region - 1];
            let rule = LinkFault {
                delay_ms: Some(delay_ms),
                jitter_ms: Some(jitter_ms),
                when,
                ..LinkFault::new(to, WAN3)
            };
            rules.entry(from).or_default().push(rule);
        }
    }
    Ok(LinkPlan { rules, replaced: (WAN3, None) })
}

/// Delay and jitter between regions 1 and 2, 1 and 3, and 2 and 3.
const ONE_WAY_MS: [(u32, u32); 3] = [(35, 2), (75, 4), (105, 5)];

/// Returns all directed links: each ordered pair of distinct nodes.
fn pairs(nodes: &[NodeId]) -> impl Iterator<Item = (NodeId, NodeId)> {
    iproduct!(nodes, nodes).filter(|(from, to)| from != to).map(|(from, to)| (*from, *to))
}

const PARTITION: &str = "partition";
const WAN3: &str = "wan3";
