//! Node selectors for testnet commands.
//!
//! A list of [`Selector`]s selects the union of their nodes, in testnet order. A random sample may
//! then be taken. The caller must look up the owners of keys first; see [`NodeSelection::keys`].
//!
//! `minority` and `majority` are deterministic and complementary, so `pause minority` and
//! `resume minority` affect the same nodes.

use std::{collections::BTreeMap, str::FromStr};

use atoll_ring::{Datacenter, NodeId};
use rand::{SeedableRng as _, rngs::SmallRng, seq::SliceRandom as _};

use crate::{node::TestnetNode, testnet::Testnet, testnet::TestnetOpenError};

/// An expression that selects nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Selector {
    /// `n3` or `3`: one node.
    Node(NodeId),
    /// `eu` or `datacenter:eu`: all nodes in the datacenter.
    Datacenter(Datacenter),
    /// `zone:z1`: all nodes in the zone.
    Zone(String),
    /// `owners-of:KEY`: the owners of the key.
    OwnersOf(String),
    /// `minority`: the last nodes, as many as can fail while a majority remains.
    Minority,
    /// `majority`: the smallest majority, counted from the first node.
    Majority,
    /// `all`: every node.
    All,
}

/// A comma-separated list of selectors, such as `n1,n2` or `minority`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Selectors(pub Vec<Selector>);

/// The node selection of a command.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeSelection {
    /// The selectors. An empty list selects every node.
    pub selectors: Vec<Selector>,
    /// Restricts the result to a random sample.
    pub random: Option<RandomSample>,
}

/// The size and seed of a random sample of nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RandomSample {
    /// The number of nodes.
    pub count: usize,
    /// The same seed selects the same sample from the same nodes.
    pub seed: u64,
}

/// An error from parsing a selector.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "invalid node selector {text:?}: expected n3 or 3, all, minority, majority, a datacenter, \
     zone:ZONE or owners-of:KEY"
)]
pub struct InvalidSelector {
    /// The invalid text.
    pub text: String,
}

/// An error from resolving a selection.
#[derive(Debug, thiserror::Error)]
pub enum SelectError {
    /// No such node.
    #[error(transparent)]
    Node(#[from] TestnetOpenError),
    /// The name is neither a keyword nor a datacenter.
    #[error("{invalid}; the datacenters of testnet {testnet} are {datacenters}")]
    NoDatacenter {
        /// The testnet.
        testnet: String,
        /// The selector.
        invalid: InvalidSelector,
        /// The existing datacenters.
        datacenters: String,
    },
    /// No such zone.
    #[error("testnet {testnet} has no zone {zone}: it has {zones}")]
    NoZone {
        /// The testnet.
        testnet: String,
        /// The requested zone.
        zone: String,
        /// The existing zones.
        zones: String,
    },
    /// There are too few nodes for a minority.
    #[error("a testnet of {nodes} nodes has no minority: more than half must remain")]
    NoMinority {
        /// The number of nodes.
        nodes: usize,
    },
    /// No owner of the key is a node of the testnet.
    #[error("no node of testnet {testnet} owns {key:?}")]
    NoOwner {
        /// The testnet.
        testnet: String,
        /// The key.
        key: String,
    },
    /// The random sample is larger than the selection.
    #[error("cannot choose {wanted} random nodes out of {nodes}")]
    TooFew {
        /// The sample size.
        wanted: usize,
        /// The number of selected nodes.
        nodes: usize,
    },
}

impl FromStr for Selector {
    type Err = InvalidSelector;

    fn from_str(text: &str) -> Result<Self, InvalidSelector> {
        let invalid = || InvalidSelector { text: text.to_owned() };
        match text.split_once(':') {
            Some(("zone", zone)) if !zone.is_empty() => Ok(Selector::Zone(zone.to_owned())),
            Some(("owners-of", key)) if !key.is_empty() => Ok(Selector::OwnersOf(key.to_owned())),
            Some(("datacenter", name)) => {
                name.parse().map(Selector::Datacenter).map_err(|_| invalid())
            }
            Some(_) => Err(invalid()),
            None if text == "minority" => Ok(Selector::Minority),
            None if text == "majority" => Ok(Selector::Majority),
            None if text == "all" => Ok(Selector::All),
            None => match text.parse() {
                Ok(node) => Ok(Selector::Node(node)),
                Err(_) => text.parse().map(Selector::Datacenter).map_err(|_| invalid()),
            },
        }
    }
}

impl FromStr for Selectors {
    type Err = InvalidSelector;

    /// A key may contain commas, so `owners-of:` must be the last selector.
    fn from_str(text: &str) -> Result<Self, InvalidSelector> {
        let mut selectors = Vec::new();
        let mut rest = text;
        loop {
            let (selector, after) = match rest.split_once(',') {
                Some(_) if rest.starts_with("owners-of:") => (rest, None),
                Some((selector, after)) => (selector, Some(after)),
                None => (rest, None),
            };
            selectors.push(selector.parse()?);
            match after {
                Some(after) => rest = after,
                None => return Ok(Selectors(selectors)),
            }
        }
    }
}

impl NodeSelection {
    /// Returns the keys whose owners must be looked up before calling [`Self::choose`].
    pub fn keys(&self) -> impl Iterator<Item = &str> {
        self.selectors.iter().filter_map(|selector| match selector {
            Selector::OwnersOf(key) => Some(key.as_str()),
            Selector::Node(_)
            | Selector::Datacenter(_)
            | Selector::Zone(_)
            | Selector::Minority
            | Selector::Majority
            | Selector::All => None,
        })
    }

    /// Returns the selected nodes, in testnet order.
    ///
    /// # Errors
    /// See [`SelectError`]; a selection is never empty.
    pub fn choose(
        &self,
        testnet: &Testnet,
        owners: &BTreeMap<String, Vec<NodeId>>,
    ) -> Result<Vec<TestnetNode>, SelectError> {
        let all = testnet.nodes();
        let mut matched = Vec::new();
        for selector in &self.selectors {
            matched.extend(selector.nodes(testnet, &all, owners)?);
        }
        let mut nodes = all;
        nodes.retain(|node| self.selectors.is_empty() || matched.contains(&node.id));
        match self.random {
            None => Ok(nodes),
            Some(sample) => sample.pick(nodes),
        }
    }
}

impl Selector {
    fn nodes(
        &self,
        testnet: &Testnet,
        all: &[TestnetNode],
        owners: &BTreeMap<String, Vec<NodeId>>,
    ) -> Result<Vec<NodeId>, SelectError> {
        let ids = |nodes: &[TestnetNode]| nodes.iter().map(|node| node.id).collect::<Vec<_>>();
        let testnet_name = || testnet.name().to_owned();
        match self {
            Selector::Node(id) => Ok(ids(&testnet.select(&[*id])?)),
            Selector::Datacenter(name) if !testnet.datacenters().contains(name) => {
                Err(SelectError::NoDatacenter {
                    testnet: testnet_name(),
                    invalid: InvalidSelector { text: name.to_string() },
                    datacenters: crate::wan::list(&testnet.datacenters()),
                })
            }
            Selector::Datacenter(name) => {
                Ok(all.iter().filter(|node| node.datacenter == *name).map(|node| node.id).collect())
            }
            Selector::Zone(zone) => {
                let mut in_zone = all.to_vec();
                in_zone.retain(|node| node.zone == *zone);
                if in_zone.is_empty() {
                    let (testnet, zone) = (testnet_name(), zone.clone());
                    return Err(SelectError::NoZone { testnet, zone, zones: zones(all) });
                }
                Ok(ids(&in_zone))
            }
            Selector::OwnersOf(key) => {
                let mut key_owners = owners.get(key).cloned().unwrap_or_default();
                key_owners.retain(|owner| all.iter().any(|node| node.id == *owner));
                if key_owners.is_empty() {
                    return Err(SelectError::NoOwner { testnet: testnet_name(), key: key.clone() });
                }
                Ok(key_owners)
            }
            Selector::Minority => match all.get(majority(all.len())..) {
                Some([]) | None => Err(SelectError::NoMinority { nodes: all.len() }),
                Some(rest) => Ok(ids(rest)),
            },
            Selector::Majority => Ok(ids(&all[..majority(all.len()).min(all.len())])),
            Selector::All => Ok(ids(all)),
        }
    }
}

impl RandomSample {
    fn pick(self, mut nodes: Vec<TestnetNode>) -> Result<Vec<TestnetNode>, SelectError> {
        let RandomSample { count, seed } = self;
        if count > nodes.len() {
            return Err(SelectError::TooFew { wanted: count, nodes: nodes.len() });
        }
        nodes.shuffle(&mut SmallRng::seed_from_u64(seed));
        nodes.truncate(count);
        nodes.sort_by_key(|node| node.id);
        Ok(nodes)
    }
}

/// Returns the size of the smallest majority.
fn majority(nodes: usize) -> usize {
    nodes / 2 + 1
}

fn zones(nodes: &[TestnetNode]) -> String {
    let mut zones: Vec<&str> = nodes.iter().map(|node| node.zone.as_str()).collect();
    zones.sort_unstable();
    zones.dedup();
    zones.join(", ")
}

#[cfg(test)]
mod tests {
    use atoll_ring::ClusterId;

    use super::*;
    use crate::spec::SpecOverrides;

    fn testnet(nodes: u32, zones: u32) -> Testnet {
        let overrides = SpecOverrides {
            nodes: Some(nodes),
            zones: Some(zones),
            replicas: Some(1),
            ..SpecOverrides::default()
        };
        Testnet::new("/nowhere".into(), overrides.resolve(ClusterId([7; 16])).unwrap().0)
    }

    fn names(nodes: &[TestnetNode]) -> String {
        nodes.iter().map(|node| node.id.to_string()).collect::<Vec<_>>().join(" ")
    }

    fn select_names(testnet: &Testnet, selectors: &str) -> Result<String, String> {
        let mut selection = NodeSelection::default();
        for selector in selectors.split_whitespace() {
            let Selectors(selectors) =
                selector.parse().map_err(|error: InvalidSelector| error.to_string())?;
            selection.selectors.extend(selectors);
        }
        let owners = BTreeMap::from([
            ("cart:7".to_owned(), vec![NodeId(5), NodeId(2)]),
            ("a,b".to_owned(), vec![NodeId(1)]),
            ("far".to_owned(), vec![NodeId(77)]),
        ]);
        let nodes = selection.choose(testnet, &owners).map_err(|error| error.to_string())?;
        Ok(names(&nodes))
    }

    #[test]
    fn selectors_resolve_to_union_in_testnet_order() {
        let five = testnet(5, 3);
        let check = |selectors: &str, expected: &str| {
            assert_eq!(select_names(&five, selectors).as_deref(), Ok(expected), "{selectors}");
        };
        check("", "n1 n2 n3 n4 n5");
        check("n3", "n3");
        check("4 n2 n4", "n2 n4");
        check("n3,n1", "n1 n3");
        check("zone:z1", "n1 n4");
        check("zone:z1,zone:z3 n4", "n1 n3 n4");
        check("minority", "n4 n5");
        check("majority", "n1 n2 n3");
        check("owners-of:cart:7", "n2 n5");
        check("n3,owners-of:a,b", "n1 n3");
        check("minority n1", "n1 n4 n5");
        check("all", "n1 n2 n3 n4 n5");
    }

    #[test]
    fn datacenter_name_selects_its_nodes() {
        let datacenters = Some("us=2,eu=1,all=1".parse().unwrap());
        let overrides = SpecOverrides { datacenters, ..SpecOverrides::default() };
        let spec = overrides.resolve(ClusterId([7; 16])).unwrap().0;
        let select = |text| select_names(&Testnet::new("/nowhere".into(), spec.clone()), text);
        assert_eq!(select("us").unwrap(), "n1 n2");
        assert_eq!(select("eu,datacenter:all").unwrap(), "n3 n4");
        assert!(select("ap").unwrap_err().ends_with("of testnet dev are us, eu, all"));
    }

    #[test]
    fn minority_and_majority_are_complementary_for_every_size() {
        for nodes in 1..=9 {
            let testnet = testnet(nodes, 1);
            let count =
                |selectors| select_names(&testnet, selectors).map(|names| names.split(' ').count());
            let (all, many) = (nodes as usize, count("majority").unwrap());
            assert!(2 * many > all && 2 * (many - 1) <= all, "{many} of {all}");
            match count("minority") {
                Ok(few) => assert_eq!((few + many, count("minority majority")), (all, Ok(all))),
                Err(error) => assert!(nodes <= 2 && error.contains("more than half"), "{error}"),
            }
        }
    }

    #[test]
    fn invalid_selectors_are_rejected_with_alternatives() {
        let five = testnet(5, 3);
        let check = |selectors: &str, part: &str| {
            let error = select_names(&five, selectors).expect_err(selectors);
            assert!(error.contains(part), "{selectors}: {error}");
        };
        check("n9", "no node n9: it has n1 to n5");
        check("n1 n9", "no node n9");
        check("zone:z4", "no zone z4: it has z1, z2, z3");
        check("owners-of:far", "owns \"far\"");
        for selector in
            ["z1", "zone", "zone:", "owners-of:", "n1,", ",n1", "one", "ALL", "rack:z1", "-1"]
        {
            check(selector, "expected n3 or 3, all");
        }
    }

    #[test]
    fn random_sample_is_reproducible_and_within_selection() {
        let five = testnet(5, 1);
        let mut seen = std::collections::BTreeSet::new();
        for seed in 0..200 {
            let random = Some(RandomSample { count: 2, seed });
            let selection = NodeSelection { selectors: vec![Selector::Majority], random };
            let choose = || names(&selection.choose(&five, &BTreeMap::new()).unwrap());
            assert_eq!(choose(), choose());
            seen.insert(choose());
        }
        assert_eq!(seen.into_iter().collect::<Vec<_>>(), ["n1 n2", "n1 n3", "n2 n3"]);
        let selection =
            NodeSelection { selectors: vec![], random: Some(RandomSample { count: 6, seed: 1 }) };
        let error = selection.choose(&five, &BTreeMap::new()).unwrap_err();
        assert!(error.to_string().contains("cannot choose 6 random nodes out of 5"), "{error}");
    }
}
