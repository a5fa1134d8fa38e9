//! The settings of a testnet, which are fixed at creation.
//!
//! [`SpecOverrides`] holds the options of one command. The first `up` resolves them into a
//! [`TestnetSpec`] and writes `testnet.toml`. A later `up` may repeat the settings but not change
//! them, because they determine the placement of data.

use std::{
    net::Ipv4Addr,
    path::{Path, PathBuf},
};

use atoll_node::UnverifiedStart;
use atoll_ring::{
    Address, ClusterId, Datacenter, Member, MemberState, NodeId, Partitions, PartitionsError,
    PlacementWarning, View, ViewError,
};
use atoll_transport::small_file;
use serde::{Deserialize, Serialize};

use crate::{
    files::{self, FileError},
    ports,
    wan::{DatacenterSizes, RoundTripTimes},
};

/// The options of one `up` command. `None` means the existing value, or the default for a new
/// testnet.
#[derive(Clone, Debug, Default)]
pub struct SpecOverrides {
    /// Name, default `dev`.
    pub name: Option<String>,
    /// Nodes, 1 to [`NODES_MAX`], default 5.
    pub nodes: Option<u32>,
    /// The datacenters and their sizes, which determine the number of nodes. Enables fault
    /// injection. Default one datacenter.
    pub datacenters: Option<DatacenterSizes>,
    /// The simulated round-trip times between the datacenters. Default none.
    pub rtt: Option<RoundTripTimes>,
    /// Zones in each datacenter, default 1. Nodes are assigned round-robin.
    pub zones: Option<u32>,
    /// Replicas in each datacenter, default 3. A smaller datacenter has one on each node.
    pub replicas: Option<u8>,
    /// Partitions of the ring, default 1024.
    pub partitions: Option<u32>,
    /// The lowest port to use, default [`ports::BASE_PORT`].
    pub base_port: Option<u16>,
    /// The testnet's directory, by default inside the state directory.
    pub dir: Option<PathBuf>,
    /// Whether the testnet is deleted when it stops.
    pub ephemeral: bool,
    /// Enables fault injection from now on.
    pub allow_faults: bool,
    /// The behavior of a node that cannot reach a replica after a start. Applies from the next
    /// start.
    pub unverified_start: Option<UnverifiedStart>,
}

/// The saved settings of a testnet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TestnetSpec {
    /// The version of this file and of the directory layout.
    format: u32,
    /// Its name.
    pub name: String,
    /// The cluster's id.
    pub cluster: ClusterId,
    /// The initial number of nodes, named `n1`, `n2` and so on.
    pub nodes: u32,
    /// The datacenters of those nodes. `None` means that all are in the default datacenter.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub datacenters: Option<DatacenterSizes>,
    /// The simulated round-trip times between datacenters.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rtt: Option<RoundTripTimes>,
    /// The number of zones in each datacenter, named `z1`, `z2` and so on.
    pub zones: u32,
    /// The replication factor of the largest datacenter.
    pub replicas: u8,
    /// Partitions of the ring.
    pub partitions: Partitions,
    /// Where the search for ports began.
    pub base_port: u16,
    /// The port of `n1`. The other nodes use the following ports.
    pub first_port: u16,
    /// Whether the testnet is deleted when it stops.
    pub ephemeral: bool,
    /// Whether fault injection is enabled. A later `up` may enable it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub allow_faults: bool,
    /// Passed to each node as `--unverified-start`, if set. A later `up` may change it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unverified_start: Option<UnverifiedStart>,
}

/// An error from validating or loading the settings. Nothing was changed.
#[derive(Debug, thiserror::Error)]
pub enum SpecError {
    /// The number of nodes is out of range.
    #[error("cannot create {nodes} nodes: a testnet has 1 to {NODES_MAX}")]
    Nodes {
        /// The requested number of nodes.
        nodes: u32,
    },
    /// Zones out of range.
    #[error(
        "cannot use {zones} zones with {nodes} nodes: expected at least one zone and at most one \
         per node"
    )]
    Zones {
        /// The requested number of zones.
        zones: u32,
        /// The number of nodes.
        nodes: u32,
    },
    /// Too few nodes for the replicas.
    #[error("{replicas} replicas need at least as many nodes, but the testnet has {nodes}")]
    Replicas {
        /// The requested or default replication factor.
        replicas: u8,
        /// The number of nodes.
        nodes: u32,
    },
    /// An option does not fit the datacenters.
    #[error("invalid --{option}: {reason}")]
    Datacenters {
        /// The name of the option.
        option: &'static str,
        /// The cause.
        reason: String,
    },
    /// The partition count is invalid.
    #[error(transparent)]
    Partitions(#[from] PartitionsError),
    /// The placement planner rejected the settings.
    #[error(transparent)]
    View(#[from] ViewError),
    /// An option conflicts with the saved settings.
    #[error(
        "--{option} {requested} conflicts with the saved settings of testnet {name}: {option} = \
         {saved}"
    )]
    Conflict {
        /// The testnet.
        name: String,
        /// The name of the option.
        option: &'static str,
        /// The requested value.
        requested: String,
        /// The saved value.
        saved: String,
    },
    /// Written by another version of this program.
    #[error("{} has format {format}, but this version supports only format {FORMAT}", path.display())]
    Format {
        /// The file.
        path: PathBuf,
        /// The format version in the file.
        format: u32,
    },
    /// The file is corrupt.
    #[error("cannot parse {}: {reason}", path.display())]
    Malformed {
        /// The file.
        path: PathBuf,
        /// The parse error.
        reason: String,
    },
    /// The file cannot be read or written.
    #[error(transparent)]
    File(#[from] FileError),
}

impl SpecError {
    /// Returns a suggested fix, if there is one.
    #[must_use]
    pub fn hint(&self) -> Option<String> {
        match self {
            SpecError::Nodes { .. } | SpecError::View(_) | SpecError::File(_) => None,
            SpecError::Zones { nodes, .. } => Some(format!("--zones 1, up to --zones {nodes}")),
            SpecError::Replicas { replicas, nodes } => {
                Some(format!("--replicas {nodes}, or --nodes {replicas}"))
            }
            SpecError::Datacenters { .. } => Some("e.g. --datacenters eu=3,us=3 --rtt 60ms".into()),
            SpecError::Partitions(_) => Some("--partitions 1024".into()),
            SpecError::Conflict { name, option, .. } => Some(format!(
                "omit --{option}, choose another --name, or remove the testnet first: atoll \
                 testnet down {name} --remove"
            )),
            SpecError::Format { path, .. } | SpecError::Malformed { path, .. } => {
                let dir = path.parent().unwrap_or(path);
                Some(format!(
                    "use the version that created the testnet, or delete {} and create it again",
                    dir.display()
                ))
            }
        }
    }
}

impl SpecOverrides {
    /// Returns the name, or the default name.
    #[must_use]
    pub fn name(&self) -> &str {
        self.name.as_deref().unwrap_or("dev")
    }

    /// Applies the defaults and validates the settings. Also returns the planner's warnings. Ports
    /// are not allocated yet, so `first_port` is the base port.
    ///
    /// # Errors
    /// See [`SpecError`].
    pub(crate) fn resolve(
        &self,
        cluster: ClusterId,
    ) -> Result<(TestnetSpec, Vec<PlacementWarning>), SpecError> {
        let base_port = self.base_port.unwrap_or(ports::BASE_PORT);
        let sizes = self.datacenters.as_ref();
        let largest = sizes.and_then(|sizes| u8::try_from(sizes.largest()).ok());
        let spec = TestnetSpec {
            format: FORMAT,
            name: self.name().to_owned(),
            cluster,
            nodes: self.nodes.or(sizes.map(DatacenterSizes::nodes)).unwrap_or(5),
            datacenters: self.datacenters.clone(),
            rtt: self.rtt.clone(),
            zones: self.zones.unwrap_or(1),
            replicas: self.replicas.unwrap_or(largest.map_or(3, |nodes| nodes.min(3))),
            partitions: match self.partitions {
                None => Partitions::DEFAULT,
                Some(count) => Partitions::new(count)?,
            },
            base_port,
            first_port: base_port,
            ephemeral: self.ephemeral,
            allow_faults: self.allow_faults || sizes.is_some(),
            unverified_start: self.unverified_start,
        };
        spec.check_numbers()?;
        let (_, warnings) = spec.view()?;
        Ok((spec, warnings))
    }
}

impl TestnetSpec {
    /// Derives the spec of an existing cluster. Ports are not allocated yet.
    pub(crate) fn from_view(
        name: &str,
        view: &View,
        nodes: u32,
        zones: u32,
        datacenters: Option<DatacenterSizes>,
    ) -> Result<TestnetSpec, SpecError> {
        let largest = datacenters.as_ref().and_then(|sizes| u8::try_from(sizes.largest()).ok());
        let spec = TestnetSpec {
            format: FORMAT,
            name: name.to_owned(),
            cluster: view.cluster(),
            nodes,
            datacenters,
            rtt: None,
            zones,
            replicas: view.max_replicas().min(largest.unwrap_or(u8::MAX)),
            partitions: view.partitions(),
            base_port: ports::BASE_PORT,
            first_port: ports::BASE_PORT,
            ephemeral: false,
            allow_faults: false,
            unverified_start: None,
        };
        spec.check_numbers()?;
        Ok(spec)
    }

    /// Reads the spec from a testnet's directory. Returns `None` if the file does not exist.
    ///
    /// # Errors
    /// [`SpecError::Format`], [`SpecError::Malformed`], [`SpecError::File`].
    pub(crate) fn load(dir: &Path) -> Result<Option<TestnetSpec>, SpecError> {
        let path = dir.join(FILE);
        let Some(text) = files::read(&path)? else { return Ok(None) };
        let malformed = |reason: toml::de::Error| SpecError::Malformed {
            path: path.clone(),
            reason: small_file::truncate_message(reason),
        };
        let FormatHeader { format } = toml::from_str(&text).map_err(malformed)?;
        if format != FORMAT {
            return Err(SpecError::Format { path, format });
        }
        let spec: TestnetSpec = toml::from_str(&text).map_err(malformed)?;
        // The file may have been edited manually.
        if let Err(error) = spec.check_numbers() {
            return Err(SpecError::Malformed { path, reason: error.to_string() });
        }
        Ok(Some(spec))
    }

    fn check_numbers(&self) -> Result<(), SpecError> {
        let &TestnetSpec { nodes, zones, replicas, .. } = self;
        if nodes == 0 || nodes > NODES_MAX {
            return Err(SpecError::Nodes { nodes });
        }
        self.check_datacenters()?;
        if zones == 0 || zones > nodes {
            return Err(SpecError::Zones { zones, nodes });
        }
        if u32::from(replicas) > nodes {
            return Err(SpecError::Replicas { replicas, nodes });
        }
        Ok(())
    }

    fn check_datacenters(&self) -> Result<(), SpecError> {
        let invalid = |option, reason| Err(SpecError::Datacenters { option, reason });
        let Some(sizes) = &self.datacenters else {
            return match self.rtt {
                Some(_) => invalid("rtt", "it requires --datacenters".into()),
                None => Ok(()),
            };
        };
        if sizes.nodes() != self.nodes {
            return invalid("nodes", format!("the datacenters {sizes} have {}", sizes.nodes()));
        }
        let per_datacenter = [("replicas", u32::from(self.replicas)), ("zones", self.zones)];
        let largest = sizes.largest();
        if let Some((option, _)) = per_datacenter.into_iter().find(|(_, count)| *count > largest) {
            return invalid(option, format!("the largest datacenter has only {largest} nodes"));
        }
        let times = self.rtt.as_ref().map_or(Ok(()), |times| times.check(sizes));
        times.or_else(|reason| invalid("rtt", reason))
    }

    /// Writes the spec to a testnet's directory.
    pub(crate) fn save(&self, dir: &Path) -> Result<(), FileError> {
        let text = toml::to_string(self).expect("plain data");
        files::write(&dir.join(FILE), &format!("{HEADING}{text}"), files::PUBLIC)
    }

    /// Checks that the options do not conflict with this spec.
    ///
    /// # Errors
    /// [`SpecError::Conflict`].
    pub(crate) fn check(&self, overrides: &SpecOverrides) -> Result<(), SpecError> {
        // Accept the allocated first port as well as the original base port.
        let base_port = match overrides.base_port {
            Some(port) if port == self.first_port => self.first_port,
            Some(_) | None => self.base_port,
        };
        let pairs = [
            ("nodes", overrides.nodes, self.nodes),
            ("zones", overrides.zones, self.zones),
            ("replicas", overrides.replicas.map(u32::from), u32::from(self.replicas)),
            ("partitions", overrides.partitions, self.partitions.count()),
            ("base-port", overrides.base_port.map(u32::from), u32::from(base_port)),
        ];
        let conflict = |option, requested: String, saved: String| SpecError::Conflict {
            name: self.name.clone(),
            option,
            requested,
            saved,
        };
        for (option, requested, saved) in pairs {
            match requested {
                Some(requested) if requested != saved => {
                    return Err(conflict(option, requested.to_string(), saved.to_string()));
                }
                Some(_) | None => {}
            }
        }
        let sizes = [&overrides.datacenters, &self.datacenters];
        let texts = [
            ("datacenters", sizes.map(|sizes| sizes.clone().map(String::from))),
            ("rtt", [&overrides.rtt, &self.rtt].map(|times| times.clone().map(String::from))),
        ];
        for (option, [requested, saved]) in texts {
            if let Some(requested) = requested.filter(|text| Some(text) != saved.as_ref()) {
                return Err(conflict(option, requested, saved.unwrap_or_else(|| "none".into())));
            }
        }
        if overrides.ephemeral && !self.ephemeral {
            return Err(conflict("ephemeral", "true".into(), "false (its data is kept)".into()));
        }
        Ok(())
    }

    /// Returns the initial members, with consecutive ports and round-robin zones.
    #[must_use]
    pub fn members(&self) -> Vec<Member> {
        let mut locations = self.datacenters.iter().flat_map(DatacenterSizes::locations);
        (0..self.nodes)
            .map(|index| {
                let (datacenter, position) =
                    locations.next().unwrap_or((Datacenter::default(), index));
                let port = u32::from(self.first_port) + index;
                // Overflow is possible only before the ports are allocated.
                let port = u16::try_from(port).unwrap_or(u16::MAX);
                Member {
                    id: NodeId(index + 1),
                    incarnation: 0,
                    address: Address::from((Ipv4Addr::LOCALHOST, port)),
                    client_address: None,
                    datacenter,
                    zone: format!("z{}", position % self.zones + 1),
                    weight: 1,
                    state: MemberState::Active,
                }
            })
            .collect()
    }

    /// Creates the initial view of the cluster.
    ///
    /// # Errors
    /// The placement planner rejects the settings.
    pub(crate) fn view(&self) -> Result<(View, Vec<PlacementWarning>), ViewError> {
        let (cluster, partitions, members) = (self.cluster, self.partitions, self.members());
        match self.datacenters.as_ref().map(|sizes| sizes.replicas(self.replicas)) {
            Some(replicas) => View::create_with(cluster, partitions, &replicas, members),
            None => View::create(cluster, partitions, self.replicas, members),
        }
    }
}

#[derive(Deserialize)]
struct FormatHeader {
    format: u32,
}

/// The name of the file.
pub(crate) const FILE: &str = crate::state_dir::SPEC_FILE;

/// The maximum number of nodes. More nodes on one machine would not behave like a real cluster.
pub const NODES_MAX: u32 = 64;

const FORMAT: u32 = 1;

const HEADING: &str =
    "# Creation settings of this testnet. Do not edit: changes do not move any data.\n";

#[cfg(test)]
mod tests {
    use super::*;

    const CLUSTER: ClusterId = ClusterId([7; 16]);

    fn resolved(overrides: &SpecOverrides) -> TestnetSpec {
        overrides.resolve(CLUSTER).unwrap().0
    }

    #[test]
    fn spec_file_round_trips_and_has_expected_text() {
        let dir = tempfile::tempdir().unwrap();
        assert!(TestnetSpec::load(dir.path()).unwrap().is_none());
        let spec = resolved(&SpecOverrides::default());
        spec.save(dir.path()).unwrap();
        assert_eq!(TestnetSpec::load(dir.path()).unwrap(), Some(spec.clone()));
        let faulty = resolved(&SpecOverrides { allow_faults: true, ..SpecOverrides::default() });
        faulty.save(dir.path()).unwrap();
        assert_eq!(TestnetSpec::load(dir.path()).unwrap(), Some(faulty));
        spec.save(dir.path()).unwrap();
        let text = std::fs::read_to_string(dir.path().join(FILE)).unwrap();
        let expected = "\
# Creation settings of this testnet. Do not edit: changes do not move any data.
format = 1
name = \"dev\"
cluster = \"07070707070707070707070707070707\"
nodes = 5
zones = 1
replicas = 3
partitions = 1024
base_port = 7401
first_port = 7401
ephemeral = false
";
        assert_eq!(text, expected);
    }

    #[test]
    fn unknown_format_and_corrupt_file_are_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(FILE);
        std::fs::write(&path, "format = 2\nislands = 3\n").unwrap();
        let error = TestnetSpec::load(dir.path()).unwrap_err();
        assert!(matches!(error, SpecError::Format { format: 2, .. }));
        assert!(error.hint().unwrap().contains("create it again"));
        for text in ["", "format = 1\n", "format = 1\nislands = 3\n", "garbage"] {
            std::fs::write(&path, text).unwrap();
            assert!(matches!(TestnetSpec::load(dir.path()), Err(SpecError::Malformed { .. })));
        }
        resolved(&SpecOverrides::default()).save(dir.path()).unwrap();
        let text = std::fs::read_to_string(&path).unwrap();
        std::fs::write(&path, text.replace("zones = 1", "zones = 0")).unwrap();
        assert!(matches!(TestnetSpec::load(dir.path()), Err(SpecError::Malformed { .. })));
    }

    #[test]
    fn conflicting_options_are_rejected_with_both_values() {
        let mut spec = resolved(&SpecOverrides { nodes: Some(4), ..SpecOverrides::default() });
        spec.first_port = 7411;
        let check = |overrides: SpecOverrides, expected: Option<&str>| {
            let error = spec.check(&overrides).err().map(|error| error.to_string());
            let expected = expected.map(|text| {
                text.replacen("vs", "conflicts with the saved settings of testnet dev:", 1)
            });
            assert_eq!(error, expected);
        };
        let overrides = SpecOverrides::default;
        check(overrides(), None);
        check(
            SpecOverrides { nodes: Some(4), zones: Some(1), replicas: Some(3), ..overrides() },
            None,
        );
        check(SpecOverrides { base_port: Some(7401), ..overrides() }, None);
        check(SpecOverrides { base_port: Some(7411), ..overrides() }, None);
        check(SpecOverrides { nodes: Some(5), ..overrides() }, Some("--nodes 5 vs nodes = 4"));
        check(SpecOverrides { zones: Some(2), ..overrides() }, Some("--zones 2 vs zones = 1"));
        check(
            SpecOverrides { replicas: Some(1), ..overrides() },
            Some("--replicas 1 vs replicas = 3"),
        );
        check(
            SpecOverrides { partitions: Some(64), ..overrides() },
            Some("--partitions 64 vs partitions = 1024"),
        );
        check(
            SpecOverrides { base_port: Some(8000), ..overrides() },
            Some("--base-port 8000 vs base-port = 7401"),
        );
        check(
            SpecOverrides { ephemeral: true, ..overrides() },
            Some("--ephemeral true vs ephemeral = false (its data is kept)"),
        );
    }

    #[test]
    fn invalid_settings_are_rejected_with_hints() {
        let check = |overrides: SpecOverrides, message: &str, hint: Option<&str>| {
            let error = overrides.resolve(CLUSTER).unwrap_err();
            assert!(error.to_string().contains(message), "{error}");
            assert_eq!(error.hint().as_deref(), hint, "{error}");
        };
        let overrides = |nodes, zones, replicas| SpecOverrides {
            nodes: Some(nodes),
            zones: Some(zones),
            replicas: Some(replicas),
            ..SpecOverrides::default()
        };
        check(overrides(0, 1, 1), "0 nodes", None);
        check(overrides(65, 1, 1), "65 nodes", None);
        check(overrides(3, 0, 1), "0 zones", Some("--zones 1, up to --zones 3"));
        check(overrides(3, 4, 1), "4 zones", Some("--zones 1, up to --zones 3"));
        check(overrides(2, 1, 3), "3 replicas", Some("--replicas 2, or --nodes 3"));
        check(overrides(3, 1, 0), "replica count 0", None);
        let odd = SpecOverrides { partitions: Some(1000), ..SpecOverrides::default() };
        check(odd, "1000", Some("--partitions 1024"));
    }

    #[test]
    fn members_get_round_robin_zones_and_consecutive_ports() {
        let spec = resolved(&SpecOverrides {
            zones: Some(3),
            base_port: Some(9001),
            ..SpecOverrides::default()
        });
        let members: Vec<String> = spec
            .members()
            .iter()
            .map(|member| format!("{} {} {}", member.id, member.address, member.zone))
            .collect();
        assert_eq!(
            members,
            [
                "n1 127.0.0.1:9001 z1",
                "n2 127.0.0.1:9002 z2",
                "n3 127.0.0.1:9003 z3",
                "n4 127.0.0.1:9004 z1",
                "n5 127.0.0.1:9005 z2",
            ]
        );
    }
}
