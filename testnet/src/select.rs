//! Node selectors for testnet commands.
//!
//! A list of [`Selector`]s selects the union of their nodes, in testnet order. A random sample may
//! then be taken. The caller must look up the owners of keys first; see [`Selectors::keys`].
//!
//! `minority` and `majority` are deterministic and complementary, so `pause minority` and
//! `resume minority` affect the same nodes.

use std::{
    collections::{BTreeMap, BTreeSet},
    str::FromStr,
};

use atoll_cli::{
    exit::{CliError, CliResult},
    terminal::output::list,
};
use atoll_ring::{Datacenter, NodeId};
use rand::{SeedableRng as _, rngs::SmallRng, seq::SliceRandom as _};

use crate::{gateway::TestnetGateway, node::TestnetNode, testnet::Testnet};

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
    /// `g2` or `gateways`: one gateway or all of them. Only process commands accept it.
    Gateway(String),
}

/// A comma-separated list of selectors, such as `n1,n2` or `minority`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Selectors(pub Vec<Selector>);

/// The size and seed of a random sample of nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RandomSample {
    /// The number of nodes.
    pub count: usize,
    /// The same seed selects the same sample from the same nodes.
    pub seed: u64,
}

fn invalid_selector(text: &str) -> String {
    format!(
        "invalid node selector {text:?}: expected n3 or 3, all, minority, majority, a datacenter, \
         zone:ZONE or owners-of:KEY"
    )
}

impl FromStr for Selector {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let invalid = || invalid_selector(text);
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
            None if text == ALL_GATEWAYS
                || text.strip_prefix('g').is_some_and(|number| number.parse::<u8>().is_ok()) =>
            {
                Ok(Selector::Gateway(text.to_owned()))
            }
            None => match text.parse() {
                Ok(node) => Ok(Selector::Node(node)),
                Err(_) => text.parse().map(Selector::Datacenter).map_err(|_| invalid()),
            },
        }
    }
}

impl FromStr for Selectors {
    type Err = String;

    /// A key may contain commas, so `owners-of:` must be the last selector.
    fn from_str(text: &str) -> Result<Self, String> {
        let mut selectors = Vec::new();
        let mut rest = text;
        while !rest.starts_with("owners-of:")
            && let Some((selector, after)) = rest.split_once(',')
        {
            selectors.push(selector.parse()?);
            rest = after;
        }
        selectors.push(rest.parse()?);
        Ok(Selectors(selectors))
    }
}

/// The selector of all gateways.
const ALL_GATEWAYS: &str = "gateways";

impl Selectors {
    /// Joins several lists of selectors.
    pub(crate) fn union(lists: Vec<Selectors>) -> Selectors {
        Selectors(lists.into_iter().flat_map(|list| list.0).collect())
    }

    /// Removes the selectors of gateways, and returns the gateways that they select.
    pub(crate) fn take_gateways(&mut self, testnet: &Testnet) -> CliResult<Vec<TestnetGateway>> {
        let mut gateways = testnet.gateways();
        let mut names = Vec::new();
        for selector in std::mem::take(&mut self.0) {
            match selector {
                Selector::Gateway(name) => names.push(name),
                other => self.0.push(other),
            }
        }
        let known = Vec::from_iter(gateways.iter().map(|gateway| &gateway.name));
        if let Some(name) = names.iter().find(|it| *it != ALL_GATEWAYS && !known.contains(it)) {
            let message = format!("the testnet has no gateway {name}: it has {}", list(known));
            return Err(CliError::refused(message));
        }
        gateways.retain(|gateway| names.iter().any(|it| it == ALL_GATEWAYS || *it == gateway.name));
        Ok(gateways)
    }

    /// Returns the keys whose owners must be looked up before calling [`Self::choose`].
    pub fn keys(&self) -> impl Iterator<Item = &str> {
        self.0.iter().filter_map(|selector| match selector {
            Selector::OwnersOf(key) => Some(key.as_str()),
            _ => None,
        })
    }

    /// Returns the selected nodes, in testnet order, or a `random` sample of them. An empty list
    /// selects every node. Fails if a selector matches none.
    pub fn choose(
        &self,
        testnet: &Testnet,
        owners: &BTreeMap<String, Vec<NodeId>>,
        random: Option<RandomSample>,
    ) -> CliResult<Vec<TestnetNode>> {
        let mut nodes = testnet.nodes();
        let mut matched = Vec::new();
        for selector in &self.0 {
            matched.extend(selector.nodes(testnet, &nodes, owners)?);
        }
        nodes.retain(|node| self.0.is_empty() || matched.contains(&node.id));
        match random {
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
    ) -> CliResult<Vec<NodeId>> {
        let ids = |nodes: &[TestnetNode]| nodes.iter().map(|node| node.id).collect();
        let testnet_name = testnet.name();
        let matching = |wanted: &dyn Fn(&TestnetNode) -> bool| {
            let ids: Vec<NodeId> = all.iter().filter(|it| wanted(it)).map(|it| it.id).collect();
            (!ids.is_empty()).then_some(ids)
        };
        match self {
            Selector::Node(id) => Ok(vec![testnet.node(*id)?.id]),
            Selector::Datacenter(name) => {
                matching(&|node| node.datacenter == *name).ok_or_else(|| {
                    CliError::refused(format!(
                        "{}; the datacenters of testnet {testnet_name} are {}",
                        invalid_selector(name.as_str()),
                        list(testnet.datacenters())
                    ))
                })
            }
            Selector::Zone(zone) => matching(&|node| node.zone == *zone).ok_or_else(|| {
                let zones = list(all.iter().map(|node| &node.zone).collect::<BTreeSet<_>>());
                CliError::refused(format!(
                    "testnet {testnet_name} has no zone {zone}: it has {zones}"
                ))
                .hint("`atoll testnet status` lists the zone of each node")
            }),
            Selector::OwnersOf(key) => {
                let owners = owners.get(key).map_or_default(Vec::as_slice);
                matching(&|node| owners.contains(&node.id)).ok_or_else(|| {
                    CliError::refused(format!("no node of testnet {testnet_name} owns {key:?}"))
                        .hint(format!("atoll ring lookup {}", atoll_ring::ShellWord(key)))
                })
            }
            Selector::Minority => match all.get(majority(all.len())..) {
                Some([]) | None => {
                    let nodes = all.len();
                    let message = format!(
                        "a testnet of {nodes} nodes has no minority: more than half must remain"
                    );
                    Err(CliError::refused(message).hint("select the node by name"))
                }
                Some(rest) => Ok(ids(rest)),
            },
            Selector::Majority => Ok(ids(&all[..majority(all.len()).min(all.len())])),
            Selector::All => Ok(ids(all)),
            Selector::Gateway(name) => Err(CliError::refused(format!(
                "cannot select {name} here: gateways can be named only in `atoll testnet kill`, \
                 stop, pause, resume, start and restart, without --random"
            ))),
        }
    }
}

impl RandomSample {
    fn pick(self, mut nodes: Vec<TestnetNode>) -> CliResult<Vec<TestnetNode>> {
        let RandomSample { count, seed } = self;
        if count > nodes.len() {
            let message = format!("cannot choose {count} random nodes out of {}", nodes.len());
            let hint = format!("use --random {} or less", nodes.len());
            return Err(CliError::refused(message).hint(hint));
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
        let mut selection = Selectors(Vec::new());
        for selector in selectors.split_whitespace() {
            let Selectors(selectors) = selector.parse::<Selectors>()?;
            selection.0.extend(selectors);
        }
        let owners = BTreeMap::from([
            ("cart:7".to_owned(), vec![NodeId(5), NodeId(2)]),
            ("a,b".to_owned(), vec![NodeId(1)]),
            ("far".to_owned(), vec![NodeId(77)]),
        ]);
        let nodes = selection.choose(testnet, &owners, None).map_err(|error| error.message)?;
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
        let mut seen = BTreeSet::new();
        for seed in 0..200 {
            let random = Some(RandomSample { count: 2, seed });
            let selection = Selectors(vec![Selector::Majority]);
            let choose = || names(&selection.choose(&five, &BTreeMap::new(), random).unwrap());
            assert_eq!(choose(), choose());
            seen.insert(choose());
        }
        assert_eq!(seen.into_iter().collect::<Vec<_>>(), ["n1 n2", "n1 n3", "n2 n3"]);
        let selection = Selectors(Vec::new());
        let random = Some(RandomSample { count: 6, seed: 1 });
        let error = selection.choose(&five, &BTreeMap::new(), random).unwrap_err();
        assert!(error.message.contains("cannot choose 6 random nodes out of 5"), "{error:?}");
    }
}
