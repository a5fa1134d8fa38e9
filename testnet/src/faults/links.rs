//! Translates a link fault into rules for each node. This module performs no I/O.
//!
//! A fault of a link is borne by its sender. So a partition becomes rules on both sides of every cut, and a cut in one
//! direction rules on one side.

use std::collections::{BTreeMap, BTreeSet};

use atoll_ring::NodeId;
use atoll_wire::{
    FaultList,
    faults::{LinkFault, When},
};

use super::{Direction, Effect, Fault, LinkEffect};

/// A node as far as a wish is concerned: its name and its zone.
pub type Named = (NodeId, String);

/// A partition by its shape, in Jepsen's words.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shape {
    /// Each node hears a majority, and no two hear the same.
    Ring,
    /// The first half and the rest, which has one more where the number is odd.
    Half,
    /// Two halves, and one node between that hears both.
    Bridge,
    /// Fewer than a third, and at least one, are cut off.
    Minority,
}

/// Why a wish cannot be.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WishError {
    /// No such node.
    #[error("there is no node {0}")]
    Unknown(NodeId),
    /// A node in two groups.
    #[error("{0} is in two groups, and a node can be on one side only")]
    TwoGroups(NodeId),
    /// All nodes are in one group.
    #[error("all nodes are in one group: that cuts nothing")]
    OneGroup,
    /// A link from a node to itself.
    #[error("a link is between two nodes, and {0} is named twice")]
    Same(NodeId),
    /// More than two nodes for a link.
    #[error("{0} groups of nodes are named: a link is between two")]
    TooManyNodes(usize),
    /// Too few nodes for the shape.
    #[error("{shape} needs at least {needed} nodes, and there are {there}")]
    TooFew {
        /// Which shape.
        shape: &'static str,
        /// How many it needs.
        needed: usize,
        /// How many there are.
        there: usize,
    },
}

/// What each node bears, and what it bore before that goes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Plan {
    /// The rules of each node that has some.
    pub rules: BTreeMap<NodeId, Vec<LinkFault>>,
    /// Rules of this name go from all nodes; without links named all of them, else those of these links.
    replaced: (&'static str, Option<BTreeSet<(NodeId, NodeId)>>),
}

impl Fault {
    /// Computes the link rules of each node. The plan is empty unless this is a link fault.
    ///
    /// # Errors
    /// The fault does not fit these nodes; see [`WishError`].
    pub fn plan(&self, nodes: &[Named], when: Option<When>) -> Result<Plan, WishError> {
        let name = self.effect.name();
        let Effect::Link(effect) = self.effect else {
            return Ok(Plan { rules: BTreeMap::new(), replaced: (name, None) });
        };
        let ids: Vec<NodeId> = nodes.iter().map(|(id, _)| *id).collect();
        if let Some(unknown) = self.groups.iter().flatten().find(|node| !ids.contains(node)) {
            return Err(WishError::Unknown(*unknown));
        }
        let mut rule = LinkFault { when, ..LinkFault::to(NodeId(0), name) };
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
            return Err(WishError::TooFew { shape: name, needed: 2, there: nodes.len() });
        }
        Ok(Plan { rules: rules(&rule, &links), replaced: (name, Some(links)) })
    }

    /// Keeps only the links in the direction of this fault.
    fn directed(&self, mut links: BTreeSet<(NodeId, NodeId)>) -> BTreeSet<(NodeId, NodeId)> {
        if let (Some(direction), Some(group)) = (self.direction, self.groups.first()) {
            links.retain(|(from, to)| match direction {
                Direction::In => group.contains(to),
                Direction::Out => group.contains(from),
            });
        }
        links
    }
}

impl Plan {
    /// Puts a node's part into its list: what is replaced goes, and what is over by now.
    pub fn apply(&self, node: NodeId, list: &mut FaultList, now_ms: u64) {
        let (name, links) = &self.replaced;
        let is_replaced = |rule: &LinkFault| {
            rule.name == *name
                && links.as_ref().is_none_or(|links| links.contains(&(node, rule.peer)))
        };
        list.links.retain(|rule| !is_replaced(rule) && !is_over(rule, now_ms));
        list.links.extend(self.rules.get(&node).cloned().unwrap_or_default());
    }
}

/// Whether a rule has ended for good.
#[must_use]
pub fn is_over(rule: &LinkFault, now_ms: u64) -> bool {
    rule.when.is_some_and(|when| !when.is_at(now_ms) && when.changes_after(now_ms).is_none())
}

/// Rules that cut these links. They take the place of every earlier cut.
fn cuts(links: &BTreeSet<(NodeId, NodeId)>, when: Option<When>) -> Plan {
    let cut = LinkFault { cut: true, when, ..LinkFault::to(NodeId(0), PARTITION) };
    Plan { rules: rules(&cut, links), replaced: (PARTITION, None) }
}

/// The same fault on each of these links.
fn rules(
    fault: &LinkFault,
    links: &BTreeSet<(NodeId, NodeId)>,
) -> BTreeMap<NodeId, Vec<LinkFault>> {
    let mut rules: BTreeMap<NodeId, Vec<LinkFault>> = BTreeMap::new();
    for (from, to) in links {
        rules.entry(*from).or_default().push(LinkFault { peer: *to, ..fault.clone() });
    }
    rules
}

fn between_groups(
    groups: &[Vec<NodeId>],
    nodes: &[NodeId],
) -> Result<BTreeSet<(NodeId, NodeId)>, WishError> {
    let mut side: BTreeMap<NodeId, usize> = BTreeMap::new();
    for (number, group) in groups.iter().enumerate() {
        for node in group {
            if side.insert(*node, number).is_some() {
                return Err(WishError::TwoGroups(*node));
            }
        }
    }
    let side = |node: &NodeId| side.get(node).copied().unwrap_or(groups.len());
    let cuts: BTreeSet<_> = pairs(nodes).filter(|(a, b)| side(a) != side(b)).collect();
    if cuts.is_empty() { Err(WishError::OneGroup) } else { Ok(cuts) }
}

impl Shape {
    /// The word for it.
    #[must_use]
    pub fn word(self) -> &'static str {
        match self {
            Shape::Ring => "ring",
            Shape::Half => "half",
            Shape::Bridge => "bridge",
            Shape::Minority => "minority",
        }
    }

    /// Fewer nodes make another shape.
    fn needs(self) -> usize {
        match self {
            Shape::Half | Shape::Minority => 2,
            Shape::Bridge => 3,
            Shape::Ring => 4,
        }
    }

    /// Links that are cut, of these nodes in this order.
    fn cuts(self, nodes: &[NodeId]) -> Result<BTreeSet<(NodeId, NodeId)>, WishError> {
        let there = nodes.len();
        if there < self.needs() {
            return Err(WishError::TooFew { shape: self.word(), needed: self.needs(), there });
        }
        // of each two places in the row: do those who stand there hear each other?
        let hear = |one: usize, other: usize| -> bool {
            match self {
                Shape::Half => (one < there / 2) == (other < there / 2),
                Shape::Minority => {
                    let few = ((there - 1) / 3).max(1);
                    (one < few) == (other < few)
                }
                Shape::Bridge => {
                    let bridge = (there - 1) / 2;
                    one == bridge || other == bridge || (one < bridge) == (other < bridge)
                }
                Shape::Ring => {
                    let apart = one.abs_diff(other);
                    // a majority without oneself, half of it on either side
                    apart.min(there - apart) <= (there / 2).div_ceil(2)
                }
            }
        };
        let place = |node: &NodeId| nodes.iter().position(|other| other == node).unwrap_or(there);
        Ok(pairs(nodes).filter(|(a, b)| !hear(place(a), place(b))).collect())
    }
}

/// Returns all links, the links of one group, or the links between two groups.
fn selected_links(
    groups: &[Vec<NodeId>],
    nodes: &[NodeId],
) -> Result<BTreeSet<(NodeId, NodeId)>, WishError> {
    let (one, other) = match groups {
        [] => (nodes, nodes),
        [group] => (&group[..], nodes),
        [one, other] => match one.iter().find(|node| other.contains(node)) {
            Some(node) => return Err(WishError::Same(*node)),
            None => (&one[..], &other[..]),
        },
        _ => return Err(WishError::TooManyNodes(groups.len())),
    };
    let connects = |from, to| one.contains(&from) && other.contains(&to);
    Ok(pairs(nodes).filter(|&(from, to)| connects(from, to) || connects(to, from)).collect())
}

/// The latencies of three regions, as between Virginia, Ireland and Tokyo: half a round trip each way. Nodes stand in the
/// region of their zone if there are three zones, else they are dealt out in turn.
fn wan3(nodes: &[Named], when: Option<When>) -> Result<Plan, WishError> {
    if nodes.len() < 2 {
        return Err(WishError::TooFew { shape: WAN3, needed: 2, there: nodes.len() });
    }
    let zones: BTreeSet<&str> = nodes.iter().map(|(_, zone)| zone.as_str()).collect();
    let region = |index: usize, zone: &str| match zones.len() {
        3 => zones.iter().position(|other| *other == zone).unwrap_or(0),
        _ => index % 3,
    };
    let placed: Vec<(NodeId, usize)> = nodes
        .iter()
        .enumerate()
        .map(|(index, (node, zone))| (*node, region(index, zone)))
        .collect();
    let mut rules: BTreeMap<NodeId, Vec<LinkFault>> = BTreeMap::new();
    for (from, here) in &placed {
        for (to, there) in placed.iter().filter(|(to, there)| to != from && there != here) {
            let (delay_ms, jitter_ms) = ONE_WAY_MS[here + there - 1];
            let (delay_ms, jitter_ms) = (Some(delay_ms), Some(jitter_ms));
            let rule = LinkFault { delay_ms, jitter_ms, when, ..LinkFault::to(*to, WAN3) };
            rules.entry(*from).or_default().push(rule);
        }
    }
    Ok(Plan { rules, replaced: (WAN3, None) })
}

/// Between the first and second region, the first and third, the second and third: delay and jitter.
const ONE_WAY_MS: [(u32, u32); 3] = [(35, 2), (75, 4), (105, 5)];

/// Every link: each ordered pair of different nodes.
fn pairs(nodes: &[NodeId]) -> impl Iterator<Item = (NodeId, NodeId)> + '_ {
    nodes.iter().flat_map(move |from| {
        nodes.iter().filter(move |to| *to != from).map(move |to| (*from, *to))
    })
}

const PARTITION: &str = "partition";
const WAN3: &str = "wan3";
