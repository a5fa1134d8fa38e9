//! The settings of a node. Each is a key in the configuration file (TOML), an environment variable
//! and a flag. Unknown settings are rejected so that typos are detected.
//!
//! The help and `docs/reference/settings.md` are generated from the comments on `NodeConfigFile`.

use std::{
    net::SocketAddr,
    num::NonZeroUsize,
    path::{Path, PathBuf},
    time::Duration,
};

use atoll_antientropy::ClusterSecret;
use atoll_node::config::{
    CLOCK_BOUND, GC_PERIOD, HintLimits, RECOVERY_DELAY, SCRUB_PERIOD, SLOW_REQUEST_THRESHOLD,
    STALENESS_SAMPLES, UnverifiedStart,
};
use atoll_ring::{Address, Datacenter, NodeId, ReplicaCounts};
use atoll_transport::{
    CongestionControl, IdentityError,
    identity::check_private,
    memory_limit,
    small_file::{self, SETTINGS_BYTES_MAX},
};

mod addresses;
mod bootstrap;
mod environment;
mod server;
mod settings;
#[cfg(test)]
mod source_tests;

pub use bootstrap::BootstrapSettings;
pub use server::{MonitoringAddress, MonitoringListen, ServerSettings};
pub use settings::{Setting, Sources};
use settings::{missing, settings};

/// Default time limit of a drain. It ends before the 30 s after which Kubernetes kills a pod.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(20);

/// The format of the log on standard error.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum LogFormat {
    /// Lines of text.
    #[default]
    Text,
    /// One JSON object per line.
    Json,
}

impl std::str::FromStr for LogFormat {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "text" => Ok(LogFormat::Text),
            "json" => Ok(LogFormat::Json),
            _ => Err("expected `text` or `json`".into()),
        }
    }
}

/// The settings of one node.
#[derive(Clone, Debug)]
pub struct NodeConfig {
    /// This node's ID in the view, or [`NodeConfig::UNASSIGNED`] until the bootstrap determines it.
    pub node: NodeId,
    /// The UDP addresses to listen on; at least one.
    pub listen: Vec<SocketAddr>,
    /// The address at which the other nodes reach this node.
    pub advertise: Address,
    /// True if `advertise` is only the host name, because the setting is absent and the node
    /// listens on a wildcard address. The node then looks for a better address when it starts.
    pub is_advertise_guessed: bool,
    /// The address at which clients reach this node, if it is not `advertise`.
    pub advertise_clients: Option<Address>,
    /// Addresses at which other nodes of the cluster may be found.
    pub join: Vec<Address>,
    /// The data directory.
    pub data: PathBuf,
    /// The JSON file with the initial cluster view. Without one, the host founds or joins a
    /// cluster.
    pub view: Option<PathBuf>,
    /// The settings for founding or joining a cluster.
    pub bootstrap: BootstrapSettings,
    /// The file with the cluster secret.
    pub secret: PathBuf,
    /// The cluster's CA certificate.
    pub ca: PathBuf,
    /// This node's certificate.
    pub certificate: PathBuf,
    /// This node's private key.
    pub key: PathBuf,
    /// Limits on hints stored for unreachable owners.
    pub hint_limits: HintLimits,
    /// Duration of one full background scan for corruption.
    ///
    /// Configured in whole days, 14 by default. A shorter period detects corruption earlier and
    /// reads more; a longer one suits large, slow disks. If two replicas of a key become corrupt
    /// within one period, a failure of the third loses the key.
    pub scrub_period: Duration,
    /// The maximum number of reads per second that are checked for staleness.
    pub staleness_samples: u32,
    /// Maximum offset from the peers' wall clocks. Beyond it, the node reports a problem.
    pub clock_bound: Duration,

    /// Number of request threads, 1 to [`THREADS_MAX`]. `None` means one per available core.
    /// Storage uses three additional threads.
    ///
    /// A single thread uses the least CPU time per request. Use fewer threads than cores if other
    /// programs share the machine.
    pub threads: Option<NonZeroUsize>,
    /// The memory limit of the process in bytes. `None` derives it from the container's limit.
    pub memory_limit: Option<usize>,
    /// The initial threshold of the slow-request log.
    pub slow_request_threshold: Duration,
    /// The congestion controller of all connections.
    pub congestion_control: CongestionControl,
    /// The behavior after a start if a replica is unreachable.
    pub unverified_start: UnverifiedStart,
    /// The log filter. `None` means the default.
    pub log: Option<String>,
    /// The format of the log.
    pub log_format: LogFormat,
    /// The monitoring port, the embedded gateways and the shutdown.
    pub server: ServerSettings,
    /// Delays that tests shorten. The configuration file cannot set them.
    pub timers: Timers,
    /// The file with the simulated WAN of a testnet. The configuration file cannot set it.
    pub simulated_wan: Option<PathBuf>,
}

/// The long delays that a test of real processes would otherwise have to wait for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timers {
    /// The delay after data loss before a comparison with the other replicas lets this node's
    /// responses count again. See [`RECOVERY_DELAY`] for when a shorter delay is safe.
    pub recovery_delay: Duration,
    /// The interval between garbage collection rounds.
    pub gc_period: Duration,
}

impl Default for Timers {
    fn default() -> Self {
        Timers { recovery_delay: RECOVERY_DELAY, gc_period: GC_PERIOD }
    }
}

settings! {
struct NodeConfigFile {
    /// The node ID, such as `n1`. An ID is never reused, not even for a replacement node.
    /// Default: the ID in the data directory or the certificate, or else one that the cluster
    /// assigns.
    node: Option<NodeId>,
    /// The UDP addresses to listen on. `0.0.0.0:7400` stands for all IPv4 interfaces, and
    /// `[::]:7400` for all interfaces, including IPv4. Default: `[::]:7400`.
    listen: Option<Vec<SocketAddr>>,
    /// The address at which the other nodes reach this node. The node announces it to the cluster.
    /// Default: the first `listen` address or, for a wildcard, a name or address of this host.
    advertise: Option<Address>,
    /// The address at which clients reach this node, for a second network or a NAT.
    /// Default: the same as `advertise`.
    advertise_clients: Option<Address>,
    /// The addresses of the hosts that found the cluster, or of some members. A name stands for all
    /// of its IP addresses. A host with an empty data directory joins the cluster through them, and
    /// a member uses them to find nodes whose addresses have changed.
    join: Option<Vec<Address>>,
    /// Permits the host to found a cluster when all hosts in `join` respond, are empty and number
    /// at least this many. It may stay set afterwards, because credentials found only one cluster.
    /// Use 1 without `join` for a single node.
    /// Default: the host never founds a cluster.
    bootstrap_expect: Option<u32>,
    /// The datacenter with which the node joins, such as `eu`. It can never be changed. It is
    /// required to join a cluster with several datacenters. Default: the cluster's only datacenter,
    /// or `dc1` in a new cluster.
    datacenter: Option<Datacenter>,
    /// The failure domain with which the node joins, such as a rack. Change it later with
    /// `atoll cluster alter`. Default: `z1`.
    zone: Option<String>,
    /// The share of the data with which the node joins, relative to the other nodes. Change it
    /// later with `atoll cluster alter`. Default: `1`.
    weight: Option<u32>,
    /// Whether a new member takes its share of the data as soon as it has registered. With `false`,
    /// it owns nothing until `atoll cluster join` or `atoll cluster replace`. Default: `true`.
    join_ring: Option<bool>,
    /// The number of replicas of each key in each datacenter of a new cluster, or a count for each,
    /// such as `eu=3,us=2`. Default: 3, or all founders in a datacenter if they are fewer.
    replicas: Option<ReplicaCounts>,
    /// The number of partitions of a new cluster, a power of two. It cannot be changed later.
    /// Default: `1024`.
    partitions: Option<u32>,
    /// The data directory.
    data: Option<PathBuf>,
    /// The JSON file with the initial cluster view, from `atoll cluster init --node`. A host that
    /// has one neither founds nor joins a cluster by itself.
    view: Option<PathBuf>,
    /// The directory that contains the files of `secret`, `ca`, `certificate` and `key` under their
    /// default names. It may be read-only. Its node.toml, if any, is the default of `--config`.
    credentials: Option<PathBuf>,
    /// The file with the cluster secret (64 hex digits), which authenticates context tokens. It
    /// must not be world-readable.
    /// Default: cluster.secret in `credentials`.
    secret: Option<PathBuf>,
    /// The certificates of the trusted CAs, in PEM format.
    /// Default: ca.pem in `credentials`.
    ca: Option<PathBuf>,
    /// The node's certificate or a node issuer, followed by any intermediate CAs, in PEM format.
    /// Default: issuer.pem in `credentials` if it exists, or else node.pem.
    certificate: Option<PathBuf>,
    /// The node's private key, in PEM format. It must not be world-readable.
    /// Default: issuer.key in `credentials` if issuer.pem exists, or else node.key.
    key: Option<PathBuf>,
    /// Whether secrets and keys may be world-readable, for platforms that cannot set file modes.
    /// Default: `false`.
    allow_world_readable_secrets: Option<bool>,
    /// The maximum size in bytes of the hints stored for one unreachable owner. Beyond it, the node
    /// rejects further hints for that owner. Default: `268435456`.
    hint_bytes_per_owner_max: Option<u64>,
    /// The number of hours for which an owner may be down before its hints are sent to the key's
    /// other owners instead. Default: `24`.
    hint_hours_max: Option<u32>,
    /// The duration in days of one full background scan for corruption. Default: `14`.
    scrub_days: Option<u32>,
    /// The maximum number of completed reads per second that the node compares with all replicas to
    /// measure staleness, up to 1000. `0` disables the measurement. Default: `100`.
    staleness_samples: Option<u32>,
    /// The maximum offset in milliseconds from the other nodes' clocks. Beyond it, the node
    /// reports its clock as wrong. Expiry deletes values after twice this time. Default: `500`.
    clock_bound_ms: Option<u64>,
    /// The time limit for finishing the accepted requests after SIGTERM. Requests that are still
    /// running then end with an unknown outcome. Default: `20s`.
    drain_timeout: Option<Duration>,
    /// The number of request threads, 1 to 255. Default: one per core.
    threads: Option<usize>,
    /// The memory that the process may use, including its gateways, such as `4GiB`; at least
    /// `192MiB`. Caches, buffers and queues are sized from it, and near it the node admits fewer
    /// requests. Default: three quarters of the container's limit, or of the machine's memory.
    memory_limit: Option<byte_unit::Byte>,
    /// The duration from which a client's request is logged. `atoll top --slow-threshold` changes
    /// it until the next start. Default: `100ms`.
    slow_request_threshold: Option<Duration>,
    /// The algorithm that limits the rate at which the node sends. `bbr` is much faster on long
    /// links that lose packets, but overloads narrow ones. Default: `cubic`.
    congestion_control: Option<CongestionControl>,
    /// The behavior after a start if another replica is unreachable. With `serve`, the node counts
    /// in strong and strict quorums only if it can prove that its disk was not rolled back, which
    /// it can after a crash or a clean stop. With `wait`, only a clean stop gives that proof. With
    /// `trust-disk`, it needs none, and a rollback can lose acknowledged writes. Default: `serve`.
    unverified_start: Option<UnverifiedStart>,
    /// The log level: `off`, `error`, `warn`, `info`, `debug` or `trace`. Further comma-separated
    /// items of the form `MODULE=LEVEL` apply to single modules. Default: info.
    log: Option<String>,
    /// The format of standard error. With `json`, every line is one JSON object with at least the
    /// fields `timestamp`, `level` and `message`. Default: `text`.
    log_format: Option<LogFormat>,
    /// The TCP address for /livez, /readyz and /metrics (plain HTTP, no token), or `off`.
    /// Default: the first `listen` address, with the same port number.
    monitoring_listen: Option<MonitoringListen>,
    /// Whether /metrics on the monitoring port shows the series of all buckets, and thus their
    /// names, to every caller. Otherwise it shows those that the caller's API token may read.
    /// Default: `false`.
    public_bucket_metrics: Option<bool>,
    /// The time for which a stopping node reports that it is not ready but still serves, so that
    /// load balancers can remove it. Default: `0s`.
    drain_delay: Option<Duration>,
    /// The TCP address of the embedded HTTP gateway and web console. Default: no HTTP gateway.
    http: Option<SocketAddr>,
    /// The TCP address of the embedded Redis gateway. Default: no Redis gateway.
    redis: Option<SocketAddr>,
    /// The buckets to serve as Redis databases 0, 1 and so on. Default: redis, which is created.
    redis_databases: Option<Vec<String>>,
    /// The TLS certificate chain of the gateways, in PEM format. It is reloaded when it changes.
    /// Default: no TLS.
    gateway_certificate: Option<PathBuf>,
    /// The private key of `gateway_certificate`, in PEM format. Default: no TLS.
    gateway_key: Option<PathBuf>,
    /// The host names and addresses that the HTTP gateway accepts in addition to those in its
    /// certificate, such as that of a reverse proxy. Default: no other names.
    gateway_hosts: Option<Vec<String>>,
    /// The URL under which client libraries discover the HTTP gateway, or `off`. Default: the
    /// address in `http`, with the node's advertised host instead of a wildcard.
    gateway_advertise: Option<String>,
    /// Whether the gateways may listen without TLS on an address other than loopback. Tokens and
    /// values then cross the network unencrypted. Default: `false`.
    gateway_plaintext: Option<bool>,
}
}

pub use atoll_transport::threads::THREADS_MAX;

/// Validates a thread count.
///
/// # Errors
/// Returns a message with the allowed range.
pub fn threads(count: usize) -> Result<NonZeroUsize, String> {
    let allowed = NonZeroUsize::new(count).filter(|_| count <= THREADS_MAX);
    allowed.ok_or_else(|| {
        format!("threads = {count}: must be 1 to {THREADS_MAX}; omit it for one per core")
    })
}

/// Checks that a setting is not 0.
fn positive(setting: &str, value: Option<impl Into<u64>>) -> Result<Option<u64>, String> {
    match value.map(Into::into) {
        Some(0) => Err(format!("{setting} = 0: must be at least 1")),
        value => Ok(value),
    }
}

/// The version of the configuration file format.
pub const FORMAT: i64 = 1;

/// An error in the node configuration. Each message includes the path and the cause.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The file cannot be read.
    #[error("cannot read {path}: {source}")]
    Read {
        /// The file.
        path: PathBuf,
        /// The underlying I/O error.
        source: std::io::Error,
    },
    /// The file's content is invalid.
    #[error("{path} is not a valid node configuration: {reason}")]
    Malformed {
        /// The file.
        path: PathBuf,
        /// The problem and its location in the file.
        reason: String,
    },
    /// A setting or variable is unknown, missing or invalid. The message names it.
    #[error("{0}")]
    Setting(String),
    /// A secret file is readable by other users, or a certificate is unusable.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// The certificate belongs to another node.
    #[error("{path} is not the certificate of {node}; correct `certificate` or `node`")]
    OtherNode {
        /// The certificate.
        path: PathBuf,
        /// The node that is configured.
        node: NodeId,
    },
    /// The view is invalid or does not contain this node.
    #[error("{path}: {reason}")]
    View {
        /// The view's file, or the data directory that holds it.
        path: PathBuf,
        /// A description of the mismatch.
        reason: String,
    },
}

impl NodeConfig {
    /// The value of [`NodeConfig::node`] if the settings contain no ID.
    pub const UNASSIGNED: NodeId = NodeId(u32::MAX);

    /// Returns the node ID, if it is known.
    pub fn configured_node(&self) -> Option<NodeId> {
        Some(self.node).filter(|node| *node != NodeConfig::UNASSIGNED)
    }

    /// Reads a configuration file and applies the environment variables. Relative paths in the file
    /// are resolved against its directory.
    ///
    /// # Errors
    /// See [`ConfigError`].
    pub fn load(path: &Path) -> Result<Self, ConfigError> {
        Self::from_sources(Sources::default().file(path).environment(std::env::vars_os()))
    }

    /// Parses and validates the supplied settings, and applies the defaults.
    ///
    /// # Errors
    /// See [`ConfigError`].
    pub fn from_sources(sources: Sources) -> Result<Self, ConfigError> {
        Self::from_settings(NodeConfigFile::parse(sources)?).map_err(ConfigError::Setting)
    }

    #[cfg(test)]
    fn parse(text: &str, dir: &Path) -> Result<Self, String> {
        let sources = Sources::default().toml(text, &dir.join("node.toml"));
        Self::from_sources(sources).map_err(|error| error.to_string())
    }

    fn from_settings(file: NodeConfigFile) -> Result<Self, String> {
        let node = file.node.unwrap_or(NodeConfig::UNASSIGNED);
        let bootstrap = BootstrapSettings::new(&file)?;
        let (certificate, key) = match &file.credentials {
            Some(dir) if dir.join("issuer.pem").exists() => ("issuer.pem", "issuer.key"),
            _ => ("node.pem", "node.key"),
        };
        let server = ServerSettings::from_settings(&file)?;
        let credential = |path: Option<PathBuf>, setting: &str, name: &str| {
            let default = file.credentials.as_ref().map(|dir| dir.join(name));
            path.or(default).ok_or_else(|| format!("{}, or set `credentials`", missing(setting)))
        };
        if file.allow_world_readable_secrets == Some(true) {
            atoll_transport::identity::allow_world_readable_secrets();
        }
        let mut hint_limits = HintLimits::default();
        if let Some(bytes) = file.hint_bytes_per_owner_max {
            hint_limits.bytes_per_owner_max = bytes;
        }
        if let Some(hours) = positive("hint_hours_max", file.hint_hours_max)? {
            hint_limits.downtime_max = Duration::from_hours(hours);
        }
        let scrub_period = positive("scrub_days", file.scrub_days)?
            .map_or(SCRUB_PERIOD, |days| Duration::from_hours(24 * days));
        let staleness_samples = file.staleness_samples.unwrap_or(STALENESS_SAMPLES);
        if staleness_samples > 1000 {
            return Err("staleness_samples must be at most 1000".into());
        }
        if server.drain_timeout > Duration::from_secs(3600) {
            return Err("drain_timeout must be at most 1h".into());
        }
        let clock_bound = positive("clock_bound_ms", file.clock_bound_ms)?
            .map_or(CLOCK_BOUND, Duration::from_millis);
        let memory_limit = file.memory_limit.map(|size| size.as_u64() as usize);
        if memory_limit.is_some_and(|bytes| bytes < memory_limit::LIMIT_BYTES_MIN) {
            return Err("memory_limit must be at least 192MiB".into());
        }
        let listen = addresses::listen(file.listen)?;
        let is_advertise_guessed = file.advertise.is_none() && listen[0].ip().is_unspecified();
        let advertise = addresses::advertise(listen[0], file.advertise)?;
        let join = file.join.unwrap_or_default();
        addresses::check_dialable("advertise_clients", file.advertise_clients.as_slice())?;
        addresses::check_dialable("join", &join)?;
        Ok(NodeConfig {
            node,
            listen,
            advertise,
            is_advertise_guessed,
            advertise_clients: file.advertise_clients,
            join,
            data: file.data.ok_or_else(|| missing("data"))?,
            view: file.view,
            bootstrap,
            secret: credential(file.secret, "secret", "cluster.secret")?,
            ca: credential(file.ca, "ca", "ca.pem")?,
            certificate: credential(file.certificate, "certificate", certificate)?,
            key: credential(file.key, "key", key)?,
            hint_limits,
            scrub_period,
            staleness_samples,
            clock_bound,
            threads: file.threads.map(threads).transpose()?,
            memory_limit,
            slow_request_threshold: file.slow_request_threshold.unwrap_or(SLOW_REQUEST_THRESHOLD),
            congestion_control: file.congestion_control.unwrap_or_default(),
            unverified_start: file.unverified_start.unwrap_or_default(),
            log: file.log,
            log_format: file.log_format.unwrap_or_default(),
            server,
            timers: Timers::default(),
            simulated_wan: None,
        })
    }

    /// Reads the cluster secret from its file.
    ///
    /// # Errors
    /// Fails if other users can read the file, or if it does not contain 64 hex digits.
    pub fn read_secret(&self) -> Result<ClusterSecret, ConfigError> {
        check_private(&self.secret)?;
        let text = small_file::read_text(&self.secret, SETTINGS_BYTES_MAX)
            .map_err(|source| ConfigError::Read { path: self.secret.clone(), source })?;
        let secret = blake3::Hash::from_hex(text.trim()).map_err(|_| ConfigError::Malformed {
            path: self.secret.clone(),
            reason: "the cluster secret must be 64 hex digits".into(),
        })?;
        Ok(ClusterSecret(*secret.as_bytes()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const VALID_CONFIG: &str = r#"
        format = 1
        node = "n2"
        listen = "127.0.0.1:7402"
        data = "data"
        view = "../view.json"
        secret = "/etc/atoll/secret"
        ca = "../ca.pem"
        certificate = "node.pem"
        key = "node.key"
    "#;

    #[test]
    fn paths_are_relative_to_the_file() {
        let config =
            NodeConfig::parse(VALID_CONFIG, Path::new("/srv/n2")).expect("valid configuration");
        assert_eq!(config.node, NodeId(2));
        assert_eq!(config.data, Path::new("/srv/n2/data"));
        assert_eq!(config.secret, Path::new("/etc/atoll/secret"));
    }

    #[test]
    fn invalid_config_error_names_the_setting() {
        for (from, to, expected) in [
            ("key = \"node.key\"", "kee = \"node.key\"", "kee"),
            ("key = \"node.key\"", "", "key"),
            ("format = 1", "format = 7", "format 7"),
            ("format = 1", "", "format = 1"),
            ("\"n2\"", "\"two\"", "two"),
            ("127.0.0.1:7402", "localhost", "listen"),
            ("127.0.0.1:7402", "127.0.0.1:0", "port"),
            ("127.0.0.1:7402", "127.0.0.1:7402,0.0.0.0:7402", "already includes"),
            ("127.0.0.1:7402", "127.0.0.1:7402,127.0.0.1:7402", "twice"),
            ("format = 1", "format = 1\nadvertise = \"0.0.0.0:1\"", "advertise"),
            ("format = 1", "format = 1\nadvertise_clients = \"db\"", "advertise_clients"),
            ("format = 1", "format = 1\njoin = [\"db:0\"]", "join"),
            ("format = 1", "format = 1\nhint_hours_max = 0", "hint_hours_max"),
            ("format = 1", "format = 1\nbootstrap_expect = 3", "combined with `view`"),
            ("view = \"../view.json\"", "bootstrap_expect = 0", "bootstrap_expect = 0"),
            ("view = \"../view.json\"", "bootstrap_expect = 2\nreplicas = 3", "replicas = 3"),
            ("format = 1", "format = 1\nreplicas = \"eu=9,us=9\"", "replicas = eu=9,us=9"),
            ("format = 1", "format = 1\ndatacenter = \"EU West\"", "datacenter name"),
            ("format = 1", "format = 1\npartitions = 7", "partitions"),
            ("format = 1", "format = 1\nthreads = 0", "one per core"),
            ("format = 1", "format = 1\nthreads = 4000", "1 to 255"),
            ("format = 1", "format = 1\nunverified_start = \"yes\"", "`serve`, `wait`"),
            ("format = 1", "format = 1\nmemory_limit = 512", "at least 192MiB"),
            ("format = 1", "format = 1\nmemory_limit = \"much\"", "such as 512MiB"),
            ("format = 1", "format = 1\nscrub_days = 0", "scrub_days"),
            ("format = 1", "format = 1\nscrub_days = 0.5", "scrub_days"),
            ("format = 1", "format = 1\nclock_bound_ms = 0", "clock_bound_ms"),
            ("format = 1", "format = 1\nhint_bytes_per_owner_max = -1", "hint_bytes_per_owner_max"),
        ] {
            let text = VALID_CONFIG.replace(from, to);
            let error = NodeConfig::parse(&text, Path::new("")).expect_err(to);
            assert!(error.contains(expected), "{error} does not mention {expected}");
        }
    }
}
