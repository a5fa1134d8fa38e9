//! The datacenters of a testnet and the simulated WAN between them.
//!
//! [`DatacenterSizes`] and [`RoundTripTimes`] are the values of `--datacenters` and `--rtt`. The
//! file `wan.toml` is derived from them and from the current nodes, and is rewritten when the
//! membership changes. Running nodes and clients reread it.

use std::{fmt, path::PathBuf, str::FromStr};

use atoll_cli::terminal::output::list;
use atoll_ring::{Datacenter, Replicas};
use atoll_wire::faults::{SimulatedWan, WanLink, WanNode};
use derive_more::Display;
use itertools::{Itertools, iproduct};
use serde::{Deserialize, Serialize};

use crate::{
    files::FileError,
    node::TestnetNode,
    spec::{NODES_MAX, save_file},
    testnet::Testnet,
};

/// The name of the file.
pub(crate) const FILE: &str = "wan.toml";

/// The longest round trip. Beyond it, requests with the default timeout could not succeed.
const RTT_MS_MAX: u32 = 1000;

/// The number of nodes in each datacenter, written as `eu=3,us=3`. Node IDs follow this order.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Display)]
#[display("{}", _0.iter().map(|(name, nodes)| format!("{name}={nodes}")).join(","))]
#[serde(try_from = "String", into = "String")]
pub struct DatacenterSizes(pub(crate) Vec<(Datacenter, u32)>);

impl DatacenterSizes {
    /// Returns the number of nodes in all datacenters.
    pub fn nodes(&self) -> u32 {
        self.0.iter().map(|(_, nodes)| nodes).sum()
    }

    /// Returns the number of nodes in the largest datacenter.
    pub fn largest(&self) -> u32 {
        self.0.iter().map(|(_, nodes)| *nodes).max().unwrap_or(0)
    }

    /// Returns the datacenter of each node, and the node's index within it.
    pub(crate) fn locations(&self) -> impl Iterator<Item = (Datacenter, u32)> {
        self.0.iter().flat_map(|&(name, nodes)| (0..nodes).map(move |index| (name, index)))
    }

    /// Returns `replicas` for each datacenter, or its number of nodes if that is lower.
    pub(crate) fn replicas(&self, replicas: u8) -> Replicas {
        let count = |nodes: u32| u8::try_from(nodes).unwrap_or(u8::MAX).min(replicas);
        Replicas(self.0.iter().map(|&(name, nodes)| (name, count(nodes))).collect())
    }

    /// Returns the names.
    pub(crate) fn names(&self) -> Vec<Datacenter> {
        self.0.iter().map(|(name, _)| *name).collect()
    }
}

impl FromStr for DatacenterSizes {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut sizes: Vec<(Datacenter, u32)> = Vec::new();
        for part in text.split(',') {
            let invalid = || {
                format!(
                    "invalid datacenter {part:?}: expected NAME=NODES with 1 to {NODES_MAX} nodes, \
                     e.g. eu=3,us=3"
                )
            };
            let (name, nodes) = part.split_once('=').ok_or_else(invalid)?;
            let name = parse_name(name)?;
            let nodes = nodes.parse().ok().filter(|nodes| (1..=NODES_MAX).contains(nodes));
            if sizes.iter().any(|(other, _)| *other == name) {
                return Err(format!("datacenter {name} is listed twice"));
            }
            sizes.push((name, nodes.ok_or_else(invalid)?));
        }
        Ok(DatacenterSizes(sizes))
    }
}

/// The round-trip times between datacenters: `60ms` for every pair, `eu:ap=150ms` for one pair, or
/// a list of both forms.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct RoundTripTimes {
    default_ms: Option<u32>,
    /// Sorted, with the two names of each pair in alphabetical order.
    pairs: Vec<([Datacenter; 2], u32)>,
}

impl RoundTripTimes {
    /// Checks that the times name only these datacenters, and cover each pair of them.
    pub(crate) fn check(&self, sizes: &DatacenterSizes) -> Result<(), String> {
        let names = sizes.names();
        let mut named = self.pairs.iter().flat_map(|(pair, _)| pair);
        if let Some(unknown) = named.find(|name| !names.contains(name)) {
            return Err(format!("unknown datacenter {unknown}; the testnet has {}", list(&names)));
        }
        match pairs(&names).into_iter().find(|pair| self.configured_ms(*pair).is_none()) {
            Some([first, second]) => Err(format!("no time is given for {first}:{second}")),
            None => Ok(()),
        }
    }

    fn configured_ms(&self, pair: [Datacenter; 2]) -> Option<u32> {
        let own = self.pairs.iter().find(|(other, _)| *other == pair);
        own.map(|(_, ms)| *ms).or(self.default_ms)
    }

    /// Returns the time of a pair. Without a default, a datacenter that was added later is as far
    /// away as the most distant pair.
    fn between_ms(&self, pair: [Datacenter; 2]) -> u32 {
        let longest = || self.pairs.iter().map(|(_, ms)| *ms).max();
        self.configured_ms(pair).or_else(longest).unwrap_or(0)
    }
}

impl FromStr for RoundTripTimes {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut times = RoundTripTimes::default();
        for part in text.split(',') {
            let Some((pair, time)) = part.split_once('=') else {
                if times.default_ms.replace(parse_ms(part)?).is_some() {
                    return Err("only one time may be given without a pair of datacenters".into());
                }
                continue;
            };
            let invalid =
                || format!("invalid pair {pair:?}: expected two datacenters, e.g. eu:us=60ms");
            let (first, second) = pair.split_once(':').ok_or_else(invalid)?;
            let mut pair = [parse_name(first)?, parse_name(second)?];
            pair.sort_unstable();
            if pair[0] == pair[1] {
                return Err(invalid());
            }
            if times.pairs.iter().any(|(other, _)| *other == pair) {
                return Err(format!("the pair {first}:{second} is listed twice"));
            }
            times.pairs.push((pair, parse_ms(time)?));
        }
        times.pairs.sort_unstable();
        Ok(times)
    }
}

impl fmt::Display for RoundTripTimes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let default = self.default_ms.map(|ms| format!("{ms}ms"));
        let pairs =
            self.pairs.iter().map(|([first, second], ms)| format!("{first}:{second}={ms}ms"));
        f.pad(&default.into_iter().chain(pairs).join(","))
    }
}

/// Stores each type in the form in which it is written on the command line.
macro_rules! stored_as_text {
    ($($type:ty),*) => {$(
        impl TryFrom<String> for $type {
            type Error = String;

            fn try_from(text: String) -> Result<Self, String> {
                text.parse()
            }
        }

        impl From<$type> for String {
            fn from(value: $type) -> String {
                value.to_string()
            }
        }
    )*};
}

stored_as_text!(DatacenterSizes, RoundTripTimes);

fn parse_name(text: &str) -> Result<Datacenter, String> {
    text.parse::<Datacenter>().map_err(|error| error.to_string())
}

fn parse_ms(text: &str) -> Result<u32, String> {
    let time = humantime::parse_duration(text).ok();
    let exact = time.filter(|time| time.subsec_nanos().is_multiple_of(1_000_000));
    let ms = exact.and_then(|time| u32::try_from(time.as_millis()).ok());
    ms.filter(|ms| *ms <= RTT_MS_MAX).ok_or_else(|| {
        format!("invalid round-trip time {text:?}: expected whole milliseconds up to 1s, e.g. 60ms")
    })
}

/// Returns each pair of distinct names, in alphabetical order.
pub(crate) fn pairs(names: &[Datacenter]) -> Vec<[Datacenter; 2]> {
    let all = iproduct!(names, names).map(|(first, second)| [*first, *second]);
    all.filter(|[first, second]| first < second).collect()
}

impl Testnet {
    /// Returns the datacenters of the current nodes, in the order of their first nodes.
    pub fn datacenters(&self) -> Vec<Datacenter> {
        self.nodes().iter().map(|node| node.datacenter).unique().collect()
    }

    /// Returns true unless all nodes are in the default datacenter.
    pub fn has_datacenters(&self) -> bool {
        self.nodes().iter().any(|node| node.datacenter != Datacenter::default())
    }

    /// Returns the current nodes and the delays between their datacenters.
    pub fn simulated_wan(&self) -> SimulatedWan {
        let times = self.spec.rtt.clone().unwrap_or_default();
        let link = |between| WanLink { between, rtt_ms: times.between_ms(between) };
        let entry = |node: TestnetNode| {
            let faults = node.fault_file();
            WanNode {
                node: node.id,
                address: node.address,
                datacenter: node.datacenter,
                faults: faults.strip_prefix(self.dir()).unwrap_or(&faults).to_owned(),
            }
        };
        SimulatedWan {
            links: pairs(&self.datacenters()).into_iter().map(link).collect(),
            nodes: self.nodes().into_iter().map(entry).collect(),
        }
    }

    pub(crate) fn wan_file(&self) -> PathBuf {
        self.dir().join(FILE)
    }

    /// Replaces `wan.toml` atomically.
    pub(crate) fn write_wan_file(&self) -> Result<(), FileError> {
        let heading = "# Written by `atoll testnet`, which overwrites it.\n";
        save_file(&self.wan_file(), heading, &self.simulated_wan())
    }
}

#[cfg(test)]
mod tests {
    use atoll_ring::{ClusterId, NodeId};

    use super::*;
    use crate::spec::{SpecOverrides, TestnetSpec};

    fn spec(datacenters: &str, rtt: &str) -> Result<TestnetSpec, String> {
        let overrides = SpecOverrides {
            datacenters: Some(datacenters.parse()?),
            rtt: Some(rtt.parse()?),
            partitions: Some(16),
            ..SpecOverrides::default()
        };
        let resolved = overrides.resolve(ClusterId([7; 16]));
        resolved.map(|(spec, _)| spec).map_err(|error| error.message)
    }

    #[test]
    fn nodes_replicas_and_delays_follow_the_options() {
        let spec = spec("us=4,eu-west=2,ap=1", "60ms,us:ap=150ms").unwrap();
        assert_eq!((spec.nodes, spec.replicas, spec.allow_faults), (7, 3, true));
        let (view, _) = spec.view().unwrap();
        let replicas =
            |name: &str| view.replicas_in(view.datacenter_id(name.parse().unwrap()).unwrap());
        assert_eq!(["us", "eu-west", "ap"].map(replicas), [3, 2, 1]);
        let dir = tempfile::tempdir().unwrap();
        spec.save(dir.path()).unwrap();
        assert_eq!(TestnetSpec::load(dir.path()).unwrap().as_ref(), Some(&spec));
        let testnet = Testnet::new(dir.path().to_owned(), spec);
        assert_eq!(list(testnet.datacenters()), "us, eu-west, ap");
        let wan = testnet.simulated_wan();
        let rtt = |(first, second)| wan.rtt_ms(NodeId(first), NodeId(second));
        assert_eq!([(1, 4), (4, 5), (7, 1), (6, 7)].map(rtt), [0, 60, 150, 60]);
    }

    #[test]
    fn invalid_datacenters_and_times_are_rejected() {
        for (datacenters, rtt, expected) in [
            ("eu", "60ms", "expected NAME=NODES"),
            ("eu=0", "60ms", "expected NAME=NODES"),
            ("EU=3", "60ms", "invalid datacenter name"),
            ("eu=3,eu=2", "60ms", "listed twice"),
            ("eu=40,us=40", "60ms", "80 nodes"),
            ("eu=3,us=3", "60", "expected whole milliseconds"),
            ("eu=3,us=3", "500us", "expected whole milliseconds"),
            ("eu=3,us=3", "2s", "up to 1s"),
            ("eu=3,us=3", "60ms,70ms", "only one time"),
            ("eu=3,us=3", "eu:eu=1ms", "expected two datacenters"),
            ("eu=3,us=3", "eu:us=1ms,us:eu=2ms", "listed twice"),
            ("eu=3,us=3", "eu:ap=1ms", "unknown datacenter ap; the testnet has eu, us"),
            ("eu=1,us=1,ap=1", "eu:us=1ms,eu:ap=1ms", "no time is given for ap:us"),
        ] {
            let error = spec(datacenters, rtt).unwrap_err();
            assert!(error.contains(expected), "{datacenters} {rtt}: {error}");
        }
    }
}
