//! The file that says what `atoll bench peers` compares. [`EXAMPLE`] is one, and explains each line.

use std::{path::Path, time::Duration};

use atoll_bench::{
    AtollStore, CqlStore, EtcdStore, NamedStore, PeersRun, RedisStore, Store, Wait, Work,
};
use atoll_client::{Level, QuorumRequest};
use serde::Deserialize;

use crate::{
    bench::{units, words::distribution},
    exit::{Exit, Failed},
};

/// What `--example` prints.
pub const EXAMPLE: &str = include_str!("example.toml");

/// The file as it is written.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct File {
    #[serde(default)]
    work: WorkWords,
    #[serde(default, rename = "peer")]
    peers: Vec<PeerWords>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct WorkWords {
    keys: Number,
    value: Number,
    reads: f64,
    dist: String,
    concurrency: u32,
    r#for: String,
    warmup: String,
    rounds: u32,
    timeout: String,
    seed: u64,
}

impl Default for WorkWords {
    fn default() -> WorkWords {
        WorkWords {
            keys: Number::Plain(10_000),
            value: Number::Plain(1024),
            reads: 0.5,
            dist: "uniform".into(),
            concurrency: 64,
            r#for: "5s".into(),
            warmup: "1s".into(),
            rounds: 3,
            timeout: "1s".into(),
            seed: 1,
        }
    }
}

/// A number, or one with a unit.
#[derive(Debug, Deserialize)]
#[serde(untagged)]
enum Number {
    Plain(u32),
    Text(String),
}

#[derive(Debug, Deserialize)]
#[serde(tag = "kind", rename_all = "lowercase", deny_unknown_fields)]
enum PeerWords {
    Atoll {
        name: Option<String>,
        cluster: Option<String>,
        bucket: Option<String>,
        r: Option<Number>,
        w: Option<Number>,
        dw: Option<Number>,
        #[serde(default)]
        strict: bool,
    },
    Cql {
        name: Option<String>,
        nodes: Vec<String>,
        #[serde(default = "three")]
        copies: u8,
        r: Option<Number>,
        w: Option<Number>,
    },
    Etcd {
        name: Option<String>,
        endpoints: Vec<String>,
        #[serde(default)]
        serializable: bool,
    },
    Redis {
        name: Option<String>,
        address: String,
        wait: Option<u32>,
        waitaof: Option<u32>,
    },
}

fn three() -> u8 {
    3
}

/// Reads such a file. `cluster` is meant where a peer of Atoll names none.
pub fn read(path: &Path, cluster: Option<&str>) -> Result<PeersRun, Failed> {
    let shown = path.display();
    let refused = |what: String| Failed::new(Exit::Refused, what).hint(SEE_EXAMPLE);
    let text = std::fs::read_to_string(path)
        .map_err(|error| refused(format!("cannot read {shown}: {error}")))?;
    let file: File = toml::from_str(&text)
        .map_err(|error| refused(format!("{shown}: {}", error.to_string().trim_end())))?;
    let work = work(&file.work).map_err(|what| refused(format!("{shown}: {what}")))?;
    let peers = file.peers.into_iter().map(|peer| named(peer, cluster));
    Ok(PeersRun { work, peers: peers.collect::<Result<_, _>>()? })
}

const SEE_EXAMPLE: &str = "atoll bench peers --example > peers.toml, and change that";

fn work(words: &WorkWords) -> Result<Work, String> {
    let time = |name: &str, text: &str| -> Result<Duration, String> {
        humantime::parse_duration(text).map_err(|error| format!("{name} = {text:?}: {error}"))
    };
    let keys = match &words.keys {
        Number::Plain(keys) => *keys,
        Number::Text(text) => {
            units::count(text).map_err(|why| format!("keys = {text:?}: {why}"))?
        }
    };
    let value_bytes = match &words.value {
        Number::Plain(bytes) => *bytes as usize,
        Number::Text(text) => {
            units::bytes(text).map_err(|why| format!("value = {text:?}: {why}"))?
        }
    };
    Ok(Work {
        keys,
        value_bytes,
        read_ratio: words.reads,
        distribution: distribution(&words.dist)
            .map_err(|why| format!("dist = {:?}: {why}", words.dist))?,
        concurrency: words.concurrency,
        turn: time("for", &words.r#for)?,
        warmup: time("warmup", &words.warmup)?,
        rounds: words.rounds,
        timeout: time("timeout", &words.timeout)?,
        seed: words.seed,
    })
}

fn named(peer: PeerWords, cluster: Option<&str>) -> Result<NamedStore, Failed> {
    let (name, store) = match peer {
        PeerWords::Atoll { name, cluster: own, bucket, r, w, dw, strict } => {
            let quorum = QuorumRequest {
                r: level(r)?,
                w: level(w)?,
                dw: level(dw)?,
                sloppy: strict.then_some(false),
                ..QuorumRequest::default()
            };
            let profile = crate::request::profile(own.as_deref().or(cluster))?;
            (name, Store::Atoll(Box::new(AtollStore { profile, bucket, quorum })))
        }
        PeerWords::Cql { name, nodes, copies, r, w } => {
            let (r, w) = (level(r)?, level(w)?);
            let [r, w] = [r, w].map(|level| level.unwrap_or(Level::Quorum));
            (name, Store::Cql(CqlStore { nodes, copies, r, w }))
        }
        PeerWords::Etcd { name, endpoints, serializable } => {
            (name, Store::Etcd(EtcdStore { endpoints, serializable }))
        }
        PeerWords::Redis { name, address, wait, waitaof } => {
            let wait = match (wait, waitaof) {
                (Some(_), Some(_)) => {
                    let what = format!("redis at {address}: wait and waitaof are two ways to wait");
                    return Err(Failed::new(Exit::Refused, what).hint("leave out one of them"));
                }
                (wait, None) => Wait::Received(wait.unwrap_or(0)),
                (None, Some(replicas)) => Wait::Fsynced(replicas),
            };
            (name, Store::Redis(RedisStore { address, wait }))
        }
    };
    let name = name.unwrap_or_else(|| store.kind().into());
    Ok(NamedStore { name, store })
}

fn level(number: Option<Number>) -> Result<Option<Level>, Failed> {
    let text = match number {
        None => return Ok(None),
        Some(Number::Plain(count)) => count.to_string(),
        Some(Number::Text(text)) => text,
    };
    text.parse().map(Some).map_err(|error: atoll_ring::LevelError| {
        Failed::new(Exit::Refused, error.to_string()).hint(SEE_EXAMPLE)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The example can be read as it is, and with everything that is commented out; its defaults are the real ones.
    #[test]
    fn the_example_is_one() {
        let read = |text: &str| -> File { toml::from_str(text).unwrap() };
        let example = read(EXAMPLE);
        assert_eq!(example.peers.len(), 4);
        let work = |words: &WorkWords| format!("{:?}", super::work(words).unwrap());
        assert_eq!(work(&example.work), work(&WorkWords::default()));

        let setting = |line: &str| line.starts_with("[[") || line.contains(" = ");
        let uncommented: String = EXAMPLE
            .lines()
            .map(|line| match line.strip_prefix("# ").filter(|line| setting(line)) {
                Some(setting) => format!("{setting}\n"),
                None => format!("{line}\n"),
            })
            .collect();
        let everything = read(&uncommented);
        assert_eq!(everything.peers.len(), 5, "{uncommented}");
        assert_eq!(work(&everything.work), work(&WorkWords::default()));
    }

    /// What is wrong is named, and what would have been right.
    #[test]
    fn what_is_wrong_is_named() {
        let told = |text: &str| {
            let folder = std::env::temp_dir().join(format!("atoll-peers-{}", std::process::id()));
            std::fs::write(&folder, text).unwrap();
            let failed = read(&folder, None).unwrap_err();
            std::fs::remove_file(&folder).unwrap();
            assert!(failed.hint.is_some(), "{failed:?}");
            failed.what
        };
        for (text, expected) in [
            ("[[peer]]\nkind = 'mongo'", "unknown variant `mongo`, expected one of `atoll`, `cql`"),
            ("[[peer]]\nkind = 'redis'", "missing field `address`"),
            ("[[peer]]\nkind = 'redis'\naddress = 'a:1'\nhost = 'b'", "unknown field `host`"),
            (
                "[[peer]]\nkind = 'redis'\naddress = 'a:1'\nwait = 1\nwaitaof = 1",
                "two ways to wait",
            ),
            ("[[peer]]\nkind = 'cql'\nnodes = []\nr = 'most'", "\"most\" is no level"),
            ("[work]\nfor = '5 apples'", "for = \"5 apples\""),
            ("[work]\ndist = 'fair'", "dist = \"fair\""),
            ("[work]\nkeys = 'many'", "keys = \"many\""),
        ] {
            let told = told(text);
            assert!(told.contains(expected), "{told}");
        }
    }
}
