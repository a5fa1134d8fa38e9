//! Which cluster is meant, and what is chosen for one request.

use std::{
    env,
    path::PathBuf,
    time::{Duration, SystemTime},
};

use atoll_client::{
    Client, ConnectError, Level, NodeId, Obstacle, Options, Profile, QuorumRequest,
};
use atoll_output::choices::parse_operation;
use atoll_pki::{FileError, home::HomeError};
use atoll_ring::Quorum;
use clap::Args;

use crate::{
    ending::Ending,
    exit::{Exit, Failed, Result},
    output::Format,
    receipt::Telling,
};

/// How many must answer. Every command that reads or writes takes these.
#[derive(Args, Clone, Copy, Debug)]
pub struct QuorumFlags {
    /// Owners taking part, 1 to the bucket's copies [default: all copies]
    #[arg(short, value_name = "N")]
    n: Option<u8>,

    /// Answers a read needs: a number, one, two, three, quorum or all [default: the bucket's, else quorum]
    #[arg(short, value_name = "LEVEL")]
    r: Option<Level>,

    /// Acknowledgements a write needs [default: the bucket's, else quorum]
    #[arg(short, value_name = "LEVEL")]
    w: Option<Level>,

    /// Of the answers, how many must come from owners, not from fallbacks [default: the bucket's, else 0]
    #[arg(long, value_name = "LEVEL")]
    pr: Option<Level>,

    /// Of the acknowledgements, how many must come from owners [default: the bucket's, else 0]
    #[arg(long, value_name = "LEVEL")]
    pw: Option<Level>,

    /// Of the acknowledgements, how many must be on stable storage [default: the bucket's, else as many as -w]
    #[arg(long, value_name = "LEVEL")]
    dw: Option<Level>,

    /// Fallbacks may stand in for owners that are out of reach: available, and eventual (the default, if the bucket does not say otherwise)
    #[arg(long, overrides_with = "strict")]
    sloppy: bool,

    /// Only owners count: if too few of them can be reached, the request fails
    #[arg(long)]
    strict: bool,
}

impl QuorumFlags {
    /// As it travels; whether it contradicts itself is not checked here.
    pub fn request(self) -> QuorumRequest {
        let QuorumFlags { n, r, w, pr, pw, dw, sloppy, strict } = self;
        let sloppy = (sloppy || strict).then_some(sloppy);
        QuorumRequest { n, r, w, pr, pw, dw, sloppy }
    }
}

/// The choices for one request.
#[derive(Args, Clone, Debug)]
#[command(next_help_heading = "Choices for this request")]
pub struct Choices {
    #[command(flatten)]
    quorum: QuorumFlags,

    /// For the whole request [default: the bucket's, else 1s]
    #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration)]
    timeout: Option<Duration>,

    /// The node that shall coordinate, such as n3 [default: an owner of the key]
    #[arg(long, value_name = "NODE")]
    via: Option<NodeId>,

    /// The bucket: its name, or NAME@ID for one of several with that name; what is not chosen here is as the bucket has it
    #[arg(long, value_name = "NAME", default_value = "default")]
    bucket: String,

    /// A file that holds a session: what it has read and written is seen by whatever it reads next, whoever answers
    #[arg(long, value_name = "FILE")]
    pub session: Option<PathBuf>,

    /// The number of the operation, 32 hex digits: give a repetition the same, and what was stored twice is shown once, and what
    /// was counted twice counts once. Another change of the key with this number is refused
    #[arg(long, value_name = "HEX", value_parser = parse_operation)]
    operation: Option<u128>,

    /// Say what each replica did, in a line of its own, and why the answer stands for what it does
    #[arg(short, long)]
    verbose: bool,

    /// Show each step on each node, in microseconds
    #[arg(long)]
    trace: bool,
}

impl Choices {
    /// As the client takes them.
    pub fn options(&self) -> Result<Options> {
        if self.timeout.is_some_and(|time| time.is_zero() || time > Duration::from_secs(60)) {
            let what = "--timeout must be above 0 and at most 60s";
            return Err(Failed::refused(what));
        }
        let quorum = self.quorum.request();
        Quorum::check(&quorum).map_err(Failed::refused)?;
        Ok(Options {
            bucket: Some(self.bucket.clone()),
            quorum,
            timeout: self.timeout,
            via: self.via,
            operation: self.operation,
            trace: self.trace,
            ..Options::default()
        })
    }

    /// How the answer is told.
    pub fn telling(&self, format: Format, client: &Client) -> Telling {
        Telling::new(format, self.verbose, &client.view())
    }

    /// Refuses --session where there is no order in which a session could see things.
    pub fn without_session(&self) -> Result<()> {
        match &self.session {
            None => Ok(()),
            Some(_) => {
                let what =
                    "a session does one thing after the other; several keys at once have no order";
                Err(Failed::refused(what).hint("put and get one by one, or leave --session out"))
            }
        }
    }
}

impl From<HomeError> for Failed {
    fn from(error: HomeError) -> Failed {
        let what = error.to_string();
        match error {
        HomeError::File(error) => error.into(),
        HomeError::Missing { name, .. } => Failed::refused(what).hint(format!(
            "mount its disk, then the same again. If the folder was moved: atoll testnet up --name {name} --dir DIR. If it is gone \
             for good: atoll testnet down {name} --remove"
        )),
        HomeError::Nowhere
        | HomeError::NoneKnown
        | HomeError::NoneCurrent { .. }
        | HomeError::Unknown { .. }
        | HomeError::Removed { .. }
        | HomeError::BadName { .. }
        | HomeError::NoFile { .. } => Failed::refused(what),
    }
    }
}

impl From<FileError> for Failed {
    fn from(error: FileError) -> Failed {
        Failed::new(Exit::Other, error.to_string())
    }
}

/// The profile of the cluster that is meant.
pub fn profile(cluster: Option<&str>) -> Result<Profile> {
    let path = atoll_pki::home::resolve(cluster)?;
    let profile = Profile::load(&path);
    also_at(profile.map_err(Failed::refused)?)
}

/// The same profile with the nodes that `ATOLL_SEEDS` names before its own: for one that leads to no node any more. Once a node
/// was found, the file learns where all of them are.
pub fn also_at(mut profile: Profile) -> Result<Profile> {
    let named = env::var("ATOLL_SEEDS").unwrap_or_default();
    let named = named.split([',', ' ']).filter(|seed| !seed.is_empty()).map(|seed| {
        seed.parse().map_err(|_| {
            let what = format!("ATOLL_SEEDS: {seed:?} is not IP:PORT, such as 10.0.0.1:7400");
            Failed::refused(what)
        })
    });
    let named = named.collect::<Result<Vec<_>>>()?;
    profile.seeds.splice(0..0, named);
    Ok(profile)
}

/// A client of the cluster that is meant.
pub async fn connect(cluster: Option<&str>) -> Result<Client> {
    connect_as(&profile(cluster)?).await
}

/// A client with this profile.
pub async fn connect_as(profile: &Profile) -> Result<Client> {
    Client::connect(profile).await.map_err(|error| cannot_connect(&error, Some(profile)))
}

/// Why there is no client, and what to do.
pub fn cannot_connect(error: &ConnectError, profile: Option<&Profile>) -> Failed {
    match error {
        ConnectError::Profile(_)
        | ConnectError::Identity(_)
        | ConnectError::NoSeeds
        | ConnectError::Socket(_) => Failed::refused(error),
        ConnectError::Unreachable { obstacle, .. } => {
            let failed = Failed::new(Exit::CannotConnect, error.to_string());
            let own = profile.and_then(|profile| Some((profile, Ending::of_profile(profile)?)));
            match (obstacle, own) {
                (Obstacle::Clock, _) => {
                    let now = humantime::format_rfc3339_seconds(SystemTime::now());
                    failed.hint(format!(
                        "the clock of this machine says {now}: set it if that is wrong; if it is right, renew the certificates \
                         with atoll cluster renew"
                    ))
                }
                (Obstacle::Revocation, _) => failed.hint(
                    "whoever runs the cluster can give you another certificate: atoll cluster client-cert DIR --name NAME",
                ),
                (_, Some((profile, ending))) if ending.is_over() => {
                    failed.hint(ending.for_caller(profile))
                }
                (Obstacle::Version, _) => failed.hint(
                    "use the same version as the nodes; replace a testnet with `atoll testnet down --remove` and `up`",
                ),
                (Obstacle::Crowd, _) => failed.hint("the nodes run and are busy: the same again"),
                (Obstacle::Refusal, _) => failed.hint("somebody is there: atoll testnet status"),
                (Obstacle::Silence, _) => {
                    failed.hint(format!("is it running? atoll testnet ls\n  {ELSEWHERE}"))
                }
            }
        }
    }
}

/// What helps if every address that a client knows is out of date.
pub const ELSEWHERE: &str =
    "if its nodes are elsewhere by now, name any of them once: ATOLL_SEEDS=IP:PORT atoll …";

#[cfg(test)]
mod tests {
    use super::*;

    /// "Is it running?" is asked only if nobody answers. Once it was asked of nodes that were busy, and of people whose own
    /// clock was wrong.
    #[test]
    fn the_mend_fits_the_obstacle() {
        let check = |obstacle, word: &str| {
            let tried = vec![("127.0.0.1:7401".into(), "why".into())];
            let failed = cannot_connect(&ConnectError::Unreachable { tried, obstacle }, None);
            assert_eq!(failed.exit, Exit::CannotConnect);
            let hint = failed.hint.expect("there is always something to do");
            assert!(hint.contains(word), "{obstacle:?}: {hint}");
            assert_eq!(hint.contains("is it running?"), obstacle == Obstacle::Silence);
        };
        check(Obstacle::Silence, "atoll testnet ls");
        check(Obstacle::Refusal, "somebody is there");
        check(Obstacle::Version, "same version");
        check(Obstacle::Crowd, "busy");
        check(Obstacle::Clock, "the clock of this machine says 20");
        check(Obstacle::Revocation, "another certificate");
    }
}
