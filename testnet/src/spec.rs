//! The settings of a testnet, which are fixed at creation.
//!
//! [`SpecOverrides`] holds the options of one command. The first `up` resolves them into a
//! [`TestnetSpec`] and writes `testnet.toml`. A later `up` may repeat the settings but not change
//! them, because they determine the placement of data.

use std::{
    fmt::Display,
    num::NonZeroU8,
    path::{Path, PathBuf},
};

use atoll_cli::exit::{CliError, CliResult};
use atoll_node::UnverifiedStart;
use atoll_ring::{
    ClusterId, Datacenter, Member, NodeId, Partitions, PlacementWarning, View, ViewError,
};
use atoll_transport::small_file;
use clap::Args;
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use crate::{
    executables::Executables,
    files::{self, FileError},
    membership, ports,
    shape::CopiedLayout,
    wan::{DatacenterSizes, RoundTripTimes},
};

/// The options of `testnet up`. `None` means the saved value, or the default for a new testnet.
#[derive(Args, Clone, Debug, Default)]
#[command(after_help = "\
A new testnet uses the first free block of UDP ports at or above the base port: n3 listens on 7403,
or on 7413 in a second testnet. The first gateway listens on the TCP port before n1's. The settings
and ports are saved and cannot be changed. To change the membership,
use `testnet add`, `testnet decommission` or `cluster leave`.

Example with two sites:
  atoll testnet up --datacenters eu=3,us=3 --rtt 60ms      n1 to n3 in eu, n4 to n6 in us
  ATOLL_DATACENTER=us atoll get greeting                   a client in us
  atoll testnet fault add isolate eu                       cut the WAN

Clients and the first gateway are in the first datacenter by default. Their traffic to the other
datacenters is delayed and cut like that of the nodes.")]
pub struct SpecOverrides {
    /// Number of nodes, 1 to 64 [default: 5]
    #[arg(short = 'n', long, value_name = "N")]
    pub nodes: Option<u32>,

    /// Datacenters and their numbers of nodes, e.g. eu=3,us=3; implies --allow-faults
    #[arg(long, value_name = "NAME=NODES,...")]
    pub datacenters: Option<DatacenterSizes>,

    /// Round-trip time between datacenters, for nodes and clients: 60ms, or per pair, as in
    /// 60ms,eu:ap=150ms [default: no delay]
    #[arg(long, value_name = "TIME")]
    pub rtt: Option<RoundTripTimes>,

    /// Number of zones per datacenter; the replicas of a key are spread across them [default: 1]
    #[arg(long, value_name = "N", hide_short_help = true)]
    pub zones: Option<u32>,

    /// Replication factor per datacenter; of several datacenters, a smaller one has a replica on
    /// each node [default: 3, or the number of nodes if that is lower]
    #[arg(long, value_name = "N")]
    pub replicas: Option<u8>,

    /// Partitions of the ring, a power of two [default: 1024]
    #[arg(long, value_name = "Q", hide_short_help = true)]
    pub partitions: Option<u32>,

    /// Number of gateways, named g1, g2 and so on, which are in each datacenter in turn [default:
    /// 1]
    #[arg(long, value_name = "N")]
    pub gateways: Option<NonZeroU8>,

    /// Also serve the Redis protocol on each gateway
    #[arg(long)]
    pub redis: bool,

    /// Copy the datacenters, zones, nodes, round-trip times and bucket definitions of a running
    /// cluster, but no data; implies --allow-faults
    #[arg(long, value_name = "NAME|PROFILE", conflicts_with_all = ["nodes", "datacenters", "zones", "replicas"])]
    pub like: Option<String>,

    /// The layout that `like` has found.
    #[arg(skip)]
    pub layout: Option<CopiedLayout>,

    /// Run the atolld and atoll in this directory, also in later starts [default: this build]
    #[arg(long, value_name = "DIR", hide_short_help = true)]
    pub executables: Option<Executables>,

    /// Name of the testnet [default: $ATOLL_TESTNET, else dev]
    #[arg(long)]
    pub name: Option<String>,

    /// Directory of the testnet [default: under $ATOLL_HOME]
    #[arg(long, value_name = "DIR", hide_short_help = true)]
    pub dir: Option<PathBuf>,

    /// Lowest UDP port; the first free block at or above it is used [default: 7401]
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..), hide_short_help = true)]
    pub base_port: Option<u16>,

    /// Stay in the foreground; on Ctrl-C, stop all nodes and remove the testnet
    #[arg(long)]
    pub ephemeral: bool,

    /// For the tests of an application: start one node in a temporary directory, print its URL and
    /// a token, and remove everything when standard input is closed or on Ctrl-C
    #[arg(long, conflicts_with_all = ["name", "dir", "ephemeral"], hide_short_help = true)]
    pub private: bool,

    /// Enable fault injection; also applies to later starts, restarts and added nodes
    #[arg(long)]
    pub allow_faults: bool,

    /// If a replica is unreachable after a node's start: `serve` trusts the node's disk, `wait`
    /// keeps it out of strong and strict quorums. Applies from each node's next start [default:
    /// serve]
    #[arg(long, value_name = "serve|wait", hide_short_help = true)]
    pub unverified_start: Option<UnverifiedStart>,
}

/// The saved settings of a testnet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TestnetSpec {
    /// Its name.
    pub name: String,
    /// The cluster's id.
    pub cluster: ClusterId,
    /// The initial number of nodes, named `n1`, `n2` and so on.
    pub nodes: u32,
    /// The datacenters of those nodes. `None` means that all are in the default datacenter.
    pub datacenters: Option<DatacenterSizes>,
    /// The simulated round-trip times between datacenters.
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
    pub unverified_start: Option<UnverifiedStart>,
    /// The number of gateways, if it was given.
    pub gateways: Option<NonZeroU8>,
    /// Whether the gateways also serve the Redis protocol.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub redis: bool,
    /// The layout of the cluster that was copied. It overrides `zones` and `replicas`.
    pub layout: Option<CopiedLayout>,
}

impl SpecOverrides {
    /// Returns the name, or the default name.
    pub fn name(&self) -> &str {
        self.name.as_deref().unwrap_or("dev")
    }

    /// Like [`Self::to_spec`], but also plans the placement and returns the planner's warnings.
    pub(crate) fn resolve(
        &self,
        cluster: ClusterId,
    ) -> CliResult<(TestnetSpec, Vec<PlacementWarning>)> {
        let spec = self.to_spec(cluster)?;
        let (_, warnings) = spec.view().map_err(CliError::refused)?;
        Ok((spec, warnings))
    }

    /// Applies the defaults and validates the settings. Ports are not allocated yet, so
    /// `first_port` is the base port.
    pub(crate) fn to_spec(&self, cluster: ClusterId) -> CliResult<TestnetSpec> {
        let base_port = self.base_port.unwrap_or(ports::BASE_PORT);
        let sizes = self.datacenters.as_ref();
        let nodes = self.nodes.or(sizes.map(DatacenterSizes::nodes)).unwrap_or(5);
        let largest = sizes.map_or(nodes, DatacenterSizes::largest);
        let spec = TestnetSpec {
            name: self.name().to_owned(),
            cluster,
            nodes,
            datacenters: self.datacenters.clone(),
            rtt: self.rtt.clone(),
            zones: self.zones.unwrap_or(1),
            replicas: self.replicas.unwrap_or(largest.min(3) as u8),
            partitions: match self.partitions {
                None => Partitions::DEFAULT,
                Some(count) => Partitions::new(count)
                    .map_err(|error| CliError::refused(error).hint("--partitions 1024"))?,
            },
            base_port,
            first_port: base_port,
            ephemeral: self.ephemeral,
            allow_faults: self.allow_faults || sizes.is_some(),
            unverified_start: self.unverified_start,
            gateways: self.gateways,
            redis: self.redis,
            layout: self.layout.clone(),
        };
        spec.check_numbers()?;
        Ok(spec)
    }
}

impl TestnetSpec {
    /// Returns the number of gateways.
    pub(crate) fn gateway_count(&self) -> u32 {
        self.gateways.map_or(1, |count| count.get().into())
    }

    /// Returns the number of ports from `first_port` that the initial nodes and the gateways use.
    pub(crate) fn port_count(&self) -> u32 {
        self.nodes + self.gateway_count() * (1 + u32::from(self.redis)) - 1
    }

    /// Reads the spec from a testnet's directory. Returns `None` if the file does not exist.
    pub(crate) fn load(dir: &Path) -> CliResult<Option<TestnetSpec>> {
        let path = dir.join(FILE);
        let Some(spec) = load_file::<TestnetSpec>(&path)? else { return Ok(None) };
        // The file may have been edited manually.
        spec.check_numbers().map_err(|error| malformed(&path, &error.message))?;
        Ok(Some(spec))
    }

    fn check_numbers(&self) -> CliResult {
        let &TestnetSpec { nodes, zones, replicas, .. } = self;
        if nodes == 0 || nodes > NODES_MAX {
            let message = format!("cannot create {nodes} nodes: a testnet has 1 to {NODES_MAX}");
            return Err(CliError::refused(message));
        }
        self.check_datacenters()?;
        if zones == 0 || zones > nodes {
            let message = format!(
                "cannot use {zones} zones with {nodes} nodes: expected at least one zone and at \
                 most one per node"
            );
            return Err(
                CliError::refused(message).hint(format!("--zones 1, up to --zones {nodes}"))
            );
        }
        if u32::from(replicas) > nodes {
            let message = format!(
                "{replicas} replicas need at least as many nodes, but the testnet has {nodes}"
            );
            let hint = format!("--replicas {nodes}, or --nodes {replicas}");
            return Err(CliError::refused(message).hint(hint));
        }
        Ok(())
    }

    fn check_datacenters(&self) -> CliResult {
        let invalid = |option: &str, reason: String| {
            Err(CliError::refused(format!("invalid --{option}: {reason}"))
                .hint("e.g. --datacenters eu=3,us=3 --rtt 60ms"))
        };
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
        save_file(&dir.join(FILE), HEADING, self)
    }

    /// Checks that the options do not conflict with this spec.
    pub(crate) fn check(&self, overrides: &SpecOverrides) -> CliResult {
        if let Some(cluster) = &overrides.like {
            return Err(self.conflict("like", cluster, "none (only a new testnet can be a copy)"));
        }
        // Accept the allocated first port as well as the original base port.
        let base_port = overrides.base_port.filter(|port| *port != self.first_port);
        self.check_option("nodes", overrides.nodes, self.nodes)?;
        self.check_option("zones", overrides.zones, self.zones)?;
        self.check_option("replicas", overrides.replicas, self.replicas)?;
        self.check_option("partitions", overrides.partitions, self.partitions.count())?;
        self.check_option("gateways", overrides.gateways, self.gateway_count())?;
        self.check_option("redis", overrides.redis.then_some(true), self.redis)?;
        self.check_option("base-port", base_port, self.base_port)?;
        self.check_option(
            "datacenters",
            overrides.datacenters.as_ref(),
            or_none(&self.datacenters),
        )?;
        self.check_option("rtt", overrides.rtt.as_ref(), or_none(&self.rtt))?;
        if overrides.ephemeral && !self.ephemeral {
            return Err(self.conflict("ephemeral", true, "false (its data is kept)"));
        }
        Ok(())
    }

    /// Fails if an option is given with another value than the saved one.
    fn check_option(
        &self,
        option: &str,
        requested: Option<impl Display>,
        saved: impl Display,
    ) -> CliResult {
        match requested.filter(|requested| requested.to_string() != saved.to_string()) {
            Some(requested) => Err(self.conflict(option, requested, saved)),
            None => Ok(()),
        }
    }

    /// Returns the error for an option whose requested value is not the saved one.
    pub(crate) fn conflict(
        &self,
        option: &str,
        requested: impl Display,
        saved: impl Display,
    ) -> CliError {
        let name = &self.name;
        let message = format!(
            "--{option} {requested} conflicts with the saved settings of testnet {name}: {option} \
             = {saved}"
        );
        CliError::refused(message).hint(format!(
            "omit --{option}, choose another --name, or remove the testnet first: atoll testnet \
             down {name} --remove"
        ))
    }

    /// Returns the initial members, with consecutive ports, and round-robin zones unless the layout
    /// was copied.
    pub fn members(&self) -> Vec<Member> {
        let mut locations = self.datacenters.iter().flat_map(DatacenterSizes::locations);
        let mut copied = self.layout.iter().flat_map(|it| it.zones.iter().zip(&it.weights));
        (0..self.nodes)
            .map(|index| {
                let (datacenter, position) =
                    locations.next().unwrap_or((Datacenter::default(), index));
                let port = u32::from(self.first_port) + index;
                // Overflow is possible only before the ports are allocated.
                let port = u16::try_from(port).unwrap_or(u16::MAX);
                let zone = format!("z{}", position % self.zones + 1);
                let member = membership::member(NodeId(index + 1), port, datacenter, zone);
                match copied.next() {
                    Some((zone, &weight)) => Member { zone: zone.clone(), weight, ..member },
                    None => member,
                }
            })
            .collect()
    }

    /// Creates the initial view of the cluster.
    ///
    /// # Errors
    /// The placement planner rejects the settings.
    pub(crate) fn view(&self) -> Result<(View, Vec<PlacementWarning>), ViewError> {
        let TestnetSpec { cluster, partitions, .. } = *self;
        let members = self.members();
        let copied = self.layout.as_ref().map(|layout| layout.replicas.clone());
        match copied.or(self.datacenters.as_ref().map(|sizes| sizes.replicas(self.replicas))) {
            Some(replicas) => View::create_with(cluster, partitions, &replicas, members),
            None => View::create(cluster, partitions, self.replicas, members),
        }
    }
}

fn or_none(setting: &Option<impl Display>) -> String {
    setting.as_ref().map_or("none".into(), ToString::to_string)
}

/// Reads a TOML file of a testnet, whose `format` key must be [`FORMAT`]. Returns `None` if the
/// file does not exist.
pub(crate) fn load_file<T: DeserializeOwned>(path: &Path) -> CliResult<Option<T>> {
    let Some(text) = files::read(path).map_err(CliError::refused)? else { return Ok(None) };
    let invalid = |error: toml::de::Error| malformed(path, &small_file::truncate_message(error));
    let mut table: toml::Table = text.parse().map_err(invalid)?;
    let format = table.remove("format").ok_or_else(|| malformed(path, "it has no `format`"))?;
    if format != FORMAT.into() {
        let message = format!(
            "{} has format {format}, but this version supports only format {FORMAT}",
            path.display()
        );
        return Err(unusable(path, message));
    }
    table.try_into().map(Some).map_err(invalid)
}

/// Writes a TOML file that begins with `heading`.
pub(crate) fn save_file(
    path: &Path,
    heading: &str,
    value: &impl Serialize,
) -> Result<(), FileError> {
    let text = toml::to_string(value).expect("plain data");
    files::write(path, &format!("{heading}{text}"), files::PUBLIC)
}

fn malformed(path: &Path, reason: &str) -> CliError {
    unusable(path, format!("cannot parse {}: {reason}", path.display()))
}

fn unusable(path: &Path, message: String) -> CliError {
    let dir = path.parent().unwrap_or(path).display();
    CliError::refused(message).hint(format!(
        "use the version that created the testnet, or delete {dir} and create it again"
    ))
}

/// The name of the file.
pub(crate) const FILE: &str = crate::state_dir::SPEC_FILE;

/// The maximum number of nodes. More nodes on one machine would not behave like a real cluster.
pub const NODES_MAX: u32 = 64;

/// The version of the files and of the directory layout. The headings of the files repeat it.
const FORMAT: u32 = 1;

const HEADING: &str =
    "# Creation settings of this testnet. Do not edit: changes do not move any data.\nformat = 1\n";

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
        assert!(error.message.contains("has format 2"), "{error:?}");
        assert!(error.hint.unwrap().contains("create it again"));
        for text in ["", "format = 1\n", "format = 1\nislands = 3\n", "garbage"] {
            std::fs::write(&path, text).unwrap();
            assert!(TestnetSpec::load(dir.path()).unwrap_err().message.starts_with("cannot parse"));
        }
        resolved(&SpecOverrides::default()).save(dir.path()).unwrap();
        let text = std::fs::read_to_string(&path).unwrap();
        std::fs::write(&path, text.replace("zones = 1", "zones = 0")).unwrap();
        assert!(TestnetSpec::load(dir.path()).unwrap_err().message.starts_with("cannot parse"));
    }

    #[test]
    fn conflicting_options_are_rejected_with_both_values() {
        let mut spec = resolved(&SpecOverrides { nodes: Some(4), ..SpecOverrides::default() });
        spec.first_port = 7411;
        let check = |overrides: SpecOverrides, expected: Option<&str>| {
            let error = spec.check(&overrides).err().map(|error| error.message);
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
            assert!(error.message.contains(message), "{error:?}");
            assert_eq!(error.hint.as_deref(), hint, "{error:?}");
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
    fn default_replicas_do_not_exceed_the_nodes() {
        let replicas = |nodes| {
            resolved(&SpecOverrides { nodes: Some(nodes), ..SpecOverrides::default() }).replicas
        };
        assert_eq!([1, 2, 3, 64].map(replicas), [1, 2, 3, 3]);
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
