//! The simulated WAN between the datacenters of a testnet.
//!
//! The testnet writes one file, which its nodes and its clients read. The delays are separate from
//! the nodes' fault lists, so healing a fault does not remove them.
//!
//! ```toml
//! [[links]]
//! between = ["eu", "us"]
//! rtt_ms = 60
//!
//! [[nodes]]
//! node = 1
//! address = "127.0.0.1:7401"
//! datacenter = "eu"
//! faults = "n1/data/faults.toml"    # relative to this file
//! ```

use std::{collections::BTreeMap, net::SocketAddr, path::PathBuf};

use atoll_ring::{Datacenter, NodeId};
use serde::{Deserialize, Serialize};

use super::{FaultListError, LinkFault};

/// The nodes of a testnet and the round-trip times between their datacenters.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct SimulatedWan {
    /// The delayed pairs of datacenters. Other pairs have no delay.
    pub links: Vec<WanLink>,
    /// The current nodes.
    pub nodes: Vec<WanNode>,
}

/// The link between two datacenters.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct WanLink {
    /// The two ends.
    pub between: [Datacenter; 2],
    /// The round-trip time in milliseconds. Each direction takes half of it.
    pub rtt_ms: u32,
}

/// A node and its location.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct WanNode {
    /// The node ID.
    pub node: NodeId,
    /// Its listen address.
    pub address: SocketAddr,
    /// Its datacenter.
    pub datacenter: Datacenter,
    /// The file with its fault list.
    pub faults: PathBuf,
}

/// The faults on the links of a client. The peer of each rule is the node at the other end.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClientLinks {
    /// The faults on the datagrams that the client sends.
    pub outbound: Vec<LinkFault>,
    /// The faults on the datagrams that the client receives.
    pub inbound: Vec<LinkFault>,
}

impl SimulatedWan {
    /// Parses the description from TOML.
    ///
    /// # Errors
    /// [`FaultListError::Text`] if the text is malformed.
    pub fn parse(text: &str) -> Result<SimulatedWan, FaultListError> {
        toml::from_str(text).map_err(|error| FaultListError::Text(error.to_string()))
    }

    /// Returns the round-trip time between two nodes in milliseconds, or 0 if one is unknown.
    pub fn rtt_ms(&self, first: NodeId, second: NodeId) -> u32 {
        let ends = self.datacenter_of(first).zip(self.datacenter_of(second));
        ends.map_or(0, |(one, other)| self.one_way_ms(one, other) + self.one_way_ms(other, one))
    }

    /// Returns the rules that delay the datagrams of a node to the other datacenters.
    pub fn delays_from(&self, node: NodeId) -> Vec<LinkFault> {
        let Some(from) = self.datacenter_of(node) else { return Vec::new() };
        self.nodes.iter().filter_map(|to| self.delay(from, to.datacenter, to.node)).collect()
    }

    /// Returns the faults on the links of a client in `datacenter`, given the link rules of each
    /// node.
    ///
    /// A client reaches the nodes of its own datacenter directly. Its link to any other node has
    /// the WAN's delay, and every fault that all nodes of its datacenter have on their links to
    /// that node.
    pub fn client_links(
        &self,
        datacenter: Datacenter,
        rules: &BTreeMap<NodeId, Vec<LinkFault>>,
    ) -> ClientLinks {
        let (local, remote): (Vec<&WanNode>, Vec<&WanNode>) =
            self.nodes.iter().partition(|node| node.datacenter == datacenter);
        let mut links = ClientLinks::default();
        for &WanNode { node: peer, datacenter: other, .. } in remote {
            let on_link = |from: NodeId, to: NodeId| -> Vec<LinkFault> {
                let rules = rules.get(&from).into_iter().flatten().filter(|rule| rule.peer == to);
                rules.map(|rule| LinkFault { peer, ..rule.clone() }).collect()
            };
            links.outbound.extend(shared(local.iter().map(|near| on_link(near.node, peer))));
            links.inbound.extend(shared(local.iter().map(|near| on_link(peer, near.node))));
            links.outbound.extend(self.delay(datacenter, other, peer));
            links.inbound.extend(self.delay(other, datacenter, peer));
        }
        links
    }

    fn datacenter_of(&self, node: NodeId) -> Option<Datacenter> {
        self.nodes.iter().find(|entry| entry.node == node).map(|entry| entry.datacenter)
    }

    /// Returns the delay in one direction. The two directions add up to the round-trip time even if
    /// that is odd.
    fn one_way_ms(&self, from: Datacenter, to: Datacenter) -> u32 {
        let delay = |link: &WanLink| match link.between {
            ends if ends == [from, to] => Some(link.rtt_ms.div_ceil(2)),
            ends if ends == [to, from] => Some(link.rtt_ms / 2),
            _ => None,
        };
        self.links.iter().find_map(delay).unwrap_or(0)
    }

    fn delay(&self, from: Datacenter, to: Datacenter, peer: NodeId) -> Option<LinkFault> {
        let delay_ms = self.one_way_ms(from, to);
        (delay_ms > 0)
            .then(|| LinkFault { delay_ms: Some(delay_ms), ..LinkFault::new(peer, "wan") })
    }
}

/// Returns the rules that occur in every list.
fn shared(lists: impl Iterator<Item = Vec<LinkFault>>) -> Vec<LinkFault> {
    let common = lists.reduce(|mut common, list| {
        common.retain(|rule| list.contains(rule));
        common
    });
    common.unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(text: &str) -> Datacenter {
        text.parse().unwrap()
    }

    /// Returns n1 and n2 in eu, n3 and n4 in us, and n5 in ap, which has no delay to us.
    fn wan() -> SimulatedWan {
        let node = |(id, datacenter)| WanNode {
            node: NodeId(id),
            address: ([127, 0, 0, 1], 1).into(),
            datacenter: name(datacenter),
            faults: PathBuf::new(),
        };
        let link = |other, rtt_ms| WanLink { between: [name("eu"), name(other)], rtt_ms };
        SimulatedWan {
            links: vec![link("us", 60), link("ap", 151)],
            nodes: (1..).zip(["eu", "eu", "us", "us", "ap"]).map(node).collect(),
        }
    }

    fn delays(rules: &[LinkFault]) -> Vec<(u32, u32)> {
        rules.iter().filter_map(|rule| Some((rule.peer.0, rule.delay_ms?))).collect()
    }

    #[test]
    fn each_direction_has_half_of_the_round_trip() {
        let wan = wan();
        assert_eq!(delays(&wan.delays_from(NodeId(1))), [(3, 30), (4, 30), (5, 76)]);
        assert_eq!(delays(&wan.delays_from(NodeId(5))), [(1, 75), (2, 75)]);
        assert_eq!(wan.delays_from(NodeId(9)), []);
        assert_eq!([2, 3, 5].map(|id| wan.rtt_ms(NodeId(id), NodeId(1))), [0, 60, 151]);
        let client = wan.client_links(name("eu"), &BTreeMap::new());
        assert_eq!(delays(&client.outbound), [(3, 30), (4, 30), (5, 76)]);
        assert_eq!(delays(&client.inbound), [(3, 30), (4, 30), (5, 75)]);
        assert_eq!(SimulatedWan::parse(&toml::to_string(&wan).unwrap()), Ok(wan));
    }

    /// Each case gives the directed links that are cut, and the nodes to and from which a client in
    /// eu is cut off.
    #[test]
    fn client_is_cut_off_only_with_its_entire_datacenter() {
        let check = |cuts: &[(u32, u32)], outbound: &[u32], inbound: &[u32]| {
            let mut rules: BTreeMap<NodeId, Vec<LinkFault>> = BTreeMap::new();
            for (from, to) in cuts {
                let cut = LinkFault { cut: true, ..LinkFault::new(NodeId(*to), "partition") };
                rules.entry(NodeId(*from)).or_default().push(cut);
            }
            let links = wan().client_links(name("eu"), &rules);
            let cut_peers = |rules: &[LinkFault]| -> Vec<u32> {
                rules.iter().filter(|rule| rule.cut).map(|rule| rule.peer.0).collect()
            };
            assert_eq!(cut_peers(&links.outbound), outbound, "{cuts:?}");
            assert_eq!(cut_peers(&links.inbound), inbound, "{cuts:?}");
        };
        check(&[(1, 2), (2, 1), (1, 3), (3, 1), (1, 4), (4, 1)], &[], &[]);
        check(&[(1, 3), (2, 3), (1, 4), (2, 4)], &[3, 4], &[]);
        check(&[(1, 5), (2, 5), (5, 1), (5, 2), (3, 5), (5, 3)], &[5], &[5]);
    }
}
