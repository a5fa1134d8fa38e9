//! Cluster selection and the options shared by data commands.

use std::{
    env,
    ffi::OsStr,
    io::Read as _,
    path::PathBuf,
    time::{Duration, SystemTime},
};

use atoll_client::{
    Client, ConnectCause, ConnectError, ConsistencyLevel, Datacenter, NodeId, Options, Profile,
    QuorumRequest,
};
use atoll_output::options::{
    parse_downgrade_after, parse_flag, parse_max_staleness, parse_operation,
};
use atoll_ring::Quorum;
use atoll_wire::limits::VALUE_BYTES_MAX;
use clap::{
    Args,
    builder::{PossibleValue, PossibleValuesParser, TypedValueParser},
};

use crate::{
    CliError, CliResult, Context, Exit,
    admin::pki::{FileError, state_dir::StateDirError},
    expiry::CertificateExpiry,
    terminal::{output, receipt::OutputOptions},
};

/// The quorum options of every command that reads or writes.
#[derive(Args, Clone, Copy, Debug, Default)]
pub struct QuorumFlags {
    /// Number of owners to use, from 1 to the bucket's replication factor [default: all owners]
    #[arg(short, hide_short_help = true)]
    n: Option<u8>,

    /// Responses required for a read: a number, one, two, three, quorum, all, local-one,
    /// local-quorum or each-quorum. The last five count only owners, unless --sloppy is given
    /// [default: the bucket's setting, or a sloppy majority in the local datacenter]
    #[arg(short, value_name = "LEVEL", value_parser = LevelParser, hide_possible_values = true)]
    r: Option<ConsistencyLevel>,

    /// Acknowledgements required for a write, with the values of -r [default: the bucket's setting,
    /// or a sloppy majority in the local datacenter]
    #[arg(short, value_name = "LEVEL", value_parser = LevelParser, hide_possible_values = true)]
    w: Option<ConsistencyLevel>,

    /// Read responses that must come from owners rather than fallbacks [default: the bucket's
    /// setting, or 0]
    #[arg(long, value_name = "LEVEL", value_parser = LevelParser, hide_possible_values = true, hide_short_help = true)]
    pr: Option<ConsistencyLevel>,

    /// Write acknowledgements that must come from owners rather than fallbacks [default: the
    /// bucket's setting, or 0]
    #[arg(long, value_name = "LEVEL", value_parser = LevelParser, hide_possible_values = true, hide_short_help = true)]
    pw: Option<ConsistencyLevel>,

    /// Write acknowledgements that must be fsynced [default: the bucket's setting, or the value of
    /// -w]
    #[arg(long, value_name = "LEVEL", value_parser = LevelParser, hide_possible_values = true, hide_short_help = true)]
    dw: Option<ConsistencyLevel>,

    /// Use a sloppy quorum: fallbacks may substitute for unreachable owners (the default for a
    /// number or an omitted level, unless the bucket is strict)
    #[arg(long, overrides_with = "strict")]
    sloppy: bool,

    /// Use a strict quorum: fail if too few owners are reachable
    #[arg(long)]
    strict: bool,

    /// Datacenter that coordinates the request and to which local levels refer [default:
    /// $ATOLL_DATACENTER, the profile's setting, or the nearest]
    #[arg(long, value_name = "NAME", hide_short_help = true)]
    datacenter: Option<Datacenter>,
}

/// Parses a consistency level, and offers the named ones for completion.
#[derive(Clone, Copy)]
pub struct LevelParser;

impl TypedValueParser for LevelParser {
    type Value = ConsistencyLevel;

    fn parse_ref(
        &self,
        command: &clap::Command,
        arg: Option<&clap::Arg>,
        value: &OsStr,
    ) -> Result<ConsistencyLevel, clap::Error> {
        str::parse::<ConsistencyLevel>.parse_ref(command, arg, value)
    }

    fn possible_values(&self) -> Option<Box<dyn Iterator<Item = PossibleValue> + '_>> {
        let names =
            ["one", "two", "three", "quorum", "all", "local-one", "local-quorum", "each-quorum"];
        Some(Box::new(names.into_iter().map(PossibleValue::new)))
    }
}

impl QuorumFlags {
    /// Returns the quorum to send with the request, without validating it.
    pub fn request(self) -> QuorumRequest {
        let QuorumFlags { n, r, w, pr, pw, dw, sloppy, strict, datacenter } = self;
        let sloppy = (sloppy || strict).then_some(sloppy);
        QuorumRequest { n, r, w, pr, pw, dw, sloppy, datacenter }
    }
}

/// The options of a data request.
#[derive(Args)]
#[command(next_help_heading = "Request options")]
pub struct RequestFlags {
    #[command(flatten)]
    quorum: QuorumFlags,

    /// Request timeout, at most 60s [default: the bucket's setting, or 1s]
    #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration)]
    timeout: Option<Duration>,

    /// Coordinator node, e.g. n3 [default: a near owner of the key]
    #[arg(long, value_name = "NODE")]
    via: Option<NodeId>,

    /// Bucket name, or NAME@ID if several buckets have that name
    #[arg(long, value_name = "NAME", default_value = "default")]
    bucket: String,

    /// Session file; reads reflect all earlier reads and writes that used the same file
    #[arg(long, value_name = "FILE", hide_short_help = true)]
    pub session: Option<PathBuf>,

    /// Operation ID for idempotent retries, up to 32 hex digits. Increments and writes to strong
    /// keys with the same ID take effect once. So do other puts, unless their value has been
    /// replaced or deleted
    #[arg(long, value_name = "HEX", value_parser = parse_operation, hide_short_help = true)]
    operation: Option<u128>,

    /// Show each replica's response and explain the guarantee achieved
    #[arg(short, long)]
    verbose: bool,

    /// Show a trace of the request on each node, in microseconds
    #[arg(long, hide_short_help = true)]
    trace: bool,
}

/// The options of a read that trade consistency for latency.
#[derive(clap::Args)]
pub struct StalenessFlags {
    /// Accept a result that is at most this much older than that of a strict read, e.g. 200ms. One
    /// replica answers if it can prove that; otherwise a quorum does [default -r: each-quorum]
    #[arg(long, value_name = "DURATION", value_parser = parse_max_staleness)]
    max_staleness: Option<Duration>,

    /// If the read has not met its level after this time, e.g. 20ms, print the best result so far
    /// and exit with 18. Not for strong buckets or sessions
    #[arg(long, value_name = "DURATION", value_parser = parse_downgrade_after, conflicts_with = "session", hide_short_help = true)]
    downgrade_after: Option<Duration>,
}

impl StalenessFlags {
    /// Sets these options of a request.
    pub fn apply(&self, options: &mut Options) {
        options.max_staleness = self.max_staleness;
        options.downgrade_after = self.downgrade_after;
        options.ignore_bucket_bound = false;
    }
}

impl RequestFlags {
    /// Validates the flags and converts them into client options.
    pub fn options(&self) -> CliResult<Options> {
        check_timeout(self.timeout)?;
        let quorum = self.quorum.request();
        Quorum::check(&quorum).map_err(CliError::refused)?;
        Ok(Options {
            bucket: Some(self.bucket.clone()),
            quorum,
            timeout: self.timeout,
            via: self.via,
            operation: self.operation,
            trace: self.trace,
            ignore_bucket_bound: true, // Only the commands with `StalenessFlags` accept old values.
            ..Options::default()
        })
    }

    /// Returns the options for printing the result.
    pub fn output_options(&self, cx: &Context, client: &Client) -> OutputOptions {
        OutputOptions::new(cx.format, self.verbose, &client.view())
    }

    /// Rejects `--session` for multi-key commands, whose operations are unordered.
    pub fn reject_session(&self) -> CliResult {
        if self.session.is_none() {
            return Ok(());
        }
        let message = "--session cannot be used with commands that access several keys or rows";
        Err(CliError::refused(message).hint("use put and get for each key, or omit --session"))
    }
}

/// Validates the option `--timeout` of a request.
pub fn check_timeout(timeout: Option<Duration>) -> CliResult {
    if timeout.is_some_and(|time| time.is_zero() || time > Duration::from_secs(60)) {
        return Err(CliError::refused("--timeout must be greater than 0 and at most 60s"));
    }
    Ok(())
}

/// Returns a parser for one of `values`, which are listed in the help under their names.
pub fn name_parser<T: Copy + Send + Sync + 'static, const N: usize>(
    values: [T; N],
    name: fn(T) -> &'static str,
) -> impl TypedValueParser<Value = T> {
    PossibleValuesParser::new(values.map(name)).map(move |label| {
        values
            .into_iter()
            .find(|value| name(*value) == label)
            .expect("the parser accepts only these names")
    })
}

/// Returns the bytes of an argument, or those of stdin for `-`. Reads one byte more than a value
/// may have, so that an oversized one is rejected instead of truncated.
pub fn read_value(argument: &str) -> CliResult<Vec<u8>> {
    if argument != "-" {
        return Ok(argument.into());
    }
    let mut bytes = Vec::new();
    let read = std::io::stdin().take(VALUE_BYTES_MAX as u64 + 1).read_to_end(&mut bytes);
    read.map_err(|error| CliError::refused(format!("cannot read stdin: {error}")))?;
    Ok(bytes)
}

impl From<StateDirError> for CliError {
    fn from(error: StateDirError) -> CliError {
        let message = error.to_string();
        match error {
            StateDirError::File(error) => error.into(),
            StateDirError::Missing { name, .. } => CliError::refused(message).hint(format!(
                "mount its disk and retry. If the directory was moved, run `atoll testnet up \
                 --name {name} --dir DIR`. If it was deleted, run `atoll testnet down {name} \
                 --remove`"
            )),
            StateDirError::NotConfigured
            | StateDirError::NoTestnets
            | StateDirError::NoCurrent { .. }
            | StateDirError::Unknown { .. }
            | StateDirError::Removed { .. }
            | StateDirError::BadName { .. }
            | StateDirError::NoFile { .. } => CliError::refused(message),
        }
    }
}

impl From<FileError> for CliError {
    fn from(error: FileError) -> CliError {
        CliError::other(error)
    }
}

/// Loads the profile of the selected cluster, and applies the variables that override it.
pub fn profile(cluster: Option<&str>) -> CliResult<Profile> {
    let path = crate::admin::pki::state_dir::resolve(cluster)?;
    let mut profile = Profile::load(&path).map_err(CliError::refused)?;
    let variable = |name| env::var(name).ok().filter(|text| !text.is_empty());
    if let Some(name) = variable("ATOLL_DATACENTER") {
        let invalid = |error| CliError::refused(format!("ATOLL_DATACENTER: {error}"));
        profile.datacenter = Some(name.parse::<Datacenter>().map_err(invalid)?);
    }
    if let Some(flag) = variable("ATOLL_REMOTE_FAILOVER") {
        let invalid = |error| CliError::refused(format!("ATOLL_REMOTE_FAILOVER: {error}"));
        profile.remote_failover = parse_flag(&flag).map_err(invalid)?;
    }
    with_env_seeds(profile)
}

/// Prepends the addresses in `ATOLL_SEEDS` to the profile's seeds, for profiles whose addresses are
/// all outdated. The profile file is updated once a node is found.
pub fn with_env_seeds(mut profile: Profile) -> CliResult<Profile> {
    let seeds = env::var("ATOLL_SEEDS").unwrap_or_default();
    let seeds = seeds.split([',', ' ']).filter(|seed| !seed.is_empty()).map(|seed| {
        seed.parse().map_err(|_| {
            let message = format!(
                "invalid address {seed:?} in ATOLL_SEEDS: expected HOST:PORT, e.g. 10.0.0.1:7400"
            );
            CliError::refused(message)
        })
    });
    let seeds = seeds.collect::<CliResult<Vec<_>>>()?;
    profile.seeds.splice(0..0, seeds);
    Ok(profile)
}

/// Connects using the given profile.
pub async fn connect_as(profile: &Profile) -> CliResult<Client> {
    connect_within(profile, Duration::ZERO).await
}

/// Like [`connect_as`], but retries for up to `timeout` while the nodes are silent or busy.
pub async fn connect_within(profile: &Profile, timeout: Duration) -> CliResult<Client> {
    let started_at = tokio::time::Instant::now();
    let mut client = Client::connect(profile).await;
    while let Err(error @ ConnectError::Unreachable { cause, .. }) = &client
        && matches!(cause, ConnectCause::NoResponse | ConnectCause::Busy)
        && started_at.elapsed() < timeout
    {
        output::warn(format!("{error}; retrying"));
        tokio::time::sleep(Duration::from_millis(250)).await;
        client = Client::connect(profile).await;
    }
    client.map_err(|error| cannot_connect(&error, Some(profile))).inspect(warn_if_distant)
}

/// Warns if the client may have chosen the wrong datacenter.
pub fn warn_if_distant(client: &Client) {
    if let Some(warning) = client.datacenter_warning() {
        output::warn(format!("{warning}; set ATOLL_DATACENTER to choose one"));
    }
}

/// Converts a connection error, adding a hint for its cause.
pub fn cannot_connect(error: &ConnectError, profile: Option<&Profile>) -> CliError {
    match error {
        ConnectError::Profile(_)
        | ConnectError::Identity(_)
        | ConnectError::NoSeeds
        | ConnectError::Socket(_) => CliError::refused(error),
        ConnectError::Unreachable { cause, .. } => {
            let failed = CliError::new(Exit::CannotConnect, error.to_string());
            let certificate = profile
                .and_then(|profile| Some((profile, CertificateExpiry::from_profile(profile)?)));
            match (cause, certificate) {
                (ConnectCause::Clock, _) => {
                    #[expect(clippy::disallowed_methods, reason = "the hint is about this clock")]
                    let now = humantime::format_rfc3339_seconds(SystemTime::now());
                    failed.hint(format!(
                        "the local clock reads {now}: correct it if it is wrong; otherwise renew \
                         the certificates with `atoll cluster renew`"
                    ))
                }
                (ConnectCause::Revoked, _) => failed.hint(
                    "ask an operator for a new certificate: atoll cluster client-cert DIR --name \
                     NAME",
                ),
                (_, Some((profile, expiry))) if expiry.is_expired() => {
                    failed.hint(expiry.client_warning(profile))
                }
                (ConnectCause::Version, _) => failed.hint(
                    "use the same version as the nodes; replace a testnet with `atoll testnet down \
                     --remove` and `up`",
                ),
                (ConnectCause::Busy, _) => failed.hint("the nodes are running but busy; retry"),
                (ConnectCause::Refused, _) => {
                    failed.hint("a node rejected the connection; see its log")
                }
                (ConnectCause::NoResponse, _) => failed.hint(format!(
                    "check that the nodes are running and that their UDP ports are reachable\n  \
                     {SEEDS_HINT}"
                )),
            }
        }
    }
}

/// The hint for a profile whose addresses may all be outdated.
const SEEDS_HINT: &str =
    "if the node addresses have changed, pass a current one once: ATOLL_SEEDS=HOST:PORT atoll …";

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression test: the hint to check that the cluster is running was also given for busy nodes
    /// and for a wrong local clock.
    #[test]
    fn connection_hint_matches_the_cause() {
        let check = |cause, expected: &str| {
            let tried = vec![("127.0.0.1:7401".into(), "reason".into())];
            let failed = cannot_connect(&ConnectError::Unreachable { tried, cause }, None);
            assert_eq!(failed.exit, Exit::CannotConnect);
            let hint = failed.hint.expect("every cause has a hint");
            assert!(hint.contains(expected), "{cause:?}: {hint}");
            assert_eq!(
                hint.contains("check that the nodes are running"),
                cause == ConnectCause::NoResponse
            );
        };
        check(ConnectCause::NoResponse, "UDP ports");
        check(ConnectCause::Refused, "rejected the connection");
        check(ConnectCause::Version, "same version");
        check(ConnectCause::Busy, "busy");
        check(ConnectCause::Clock, "the local clock reads 20");
        check(ConnectCause::Revoked, "new certificate");
    }
}
