//! The configuration file. `example.toml` explains every setting.

use std::collections::BTreeSet;

use atoll_bench::{LoadPace, Requests, RunSettings, Workload, parse};
use atoll_client::ConsistencyLevel;
use humantime::parse_duration;
use serde::{Deserialize, Deserializer, de::Error as _};
use toml::Value;

use crate::{atoll::AtollStore, cql::CqlStore, etcd::EtcdStore, redis::RedisPeerSettings};

/// A validated configuration.
#[derive(Debug)]
pub struct Config {
    /// The load of one measurement.
    pub run: RunSettings,
    /// The number of measurements for each store.
    pub rounds: u32,
    /// The duration of the unreported load with which a CQL store compiles its code.
    pub jit_warmup: std::time::Duration,
    /// The stores and their names, in the order in which they are measured.
    pub peers: Vec<(String, StoreConfig)>,
}

/// The address and settings of a store.
#[derive(Debug, Deserialize)]
#[serde(tag = "kind", rename_all = "lowercase")]
pub enum StoreConfig {
    /// An Atoll cluster.
    Atoll(AtollStore),
    /// Cassandra or Scylla.
    Cql(CqlStore),
    /// etcd, API version 3.
    Etcd(EtcdStore),
    /// Redis or a compatible server.
    Redis(RedisPeerSettings),
}

impl StoreConfig {
    /// Returns the value of `kind` in the file.
    pub fn kind(&self) -> &'static str {
        match self {
            StoreConfig::Atoll(_) => "atoll",
            StoreConfig::Cql(_) => "cql",
            StoreConfig::Etcd(_) => "etcd",
            StoreConfig::Redis(_) => "redis",
        }
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct PeersFile {
    #[serde(default)]
    work: toml::Table,
    #[serde(default)]
    peer: Vec<PeerTable>,
}

#[derive(Deserialize)]
struct PeerTable {
    name: Option<String>,
    #[serde(flatten)]
    store: StoreConfig,
}

impl Config {
    /// Parses and validates the text of a configuration file.
    pub fn parse(text: &str) -> Result<Config, String> {
        let file: PeersFile = toml::from_str(text).map_err(|error| error.to_string())?;
        let run =
            RunSettings { length: std::time::Duration::from_secs(5), ..RunSettings::default() };
        let mut config =
            Config { run, rounds: 3, jit_warmup: Default::default(), peers: Vec::new() };
        // The other settings override those of a workload.
        let mut settings = Vec::from_iter(&file.work);
        settings.sort_by_key(|(name, _)| *name != "workload");
        for (name, value) in settings {
            config
                .set(name, &unquoted(value))
                .map_err(|reason| format!("{name} = {value}: {reason}"))?;
        }
        config.run.check().map_err(|error| error.to_string())?;
        let mut names = BTreeSet::new();
        for PeerTable { name, store } in file.peer {
            let name = name.unwrap_or_else(|| store.kind().into());
            if !names.insert(name.clone()) {
                return Err(format!("two peers are called {name}; give each a unique `name`"));
            }
            if let StoreConfig::Redis(RedisPeerSettings {
                wait: Some(_), waitaof: Some(_), ..
            }) = store
            {
                return Err(format!("{name}: `wait` and `waitaof` cannot be used together"));
            }
            config.peers.push((name, store));
        }
        if config.peers.is_empty() {
            return Err("there are no peers to compare; add a [[peer]] table".into());
        }
        Ok(config)
    }

    /// Applies one setting of the `[work]` table.
    fn set(&mut self, name: &str, value: &str) -> Result<(), Box<dyn std::error::Error>> {
        let run = &mut self.run;
        match name {
            "workload" if matches!(value, "a" | "b" | "c" | "d" | "e" | "f") => {
                value.parse::<Workload>()?.apply(run)
            }
            "workload" => return Err("expected one of the YCSB workloads a to f".into()),
            "keys" => run.keys = parse::count(value)?,
            "value" => run.value_bytes = parse::bytes(value)?,
            "reads" => run.read_ratio = value.parse()?,
            "pages" | "transactions" if !value.parse::<bool>()? => {}
            "pages" | "transactions" if run.requests != Requests::GetPut => {
                return Err("`pages` and `transactions` cannot be used together".into());
            }
            "pages" => run.requests = Requests::Scans,
            "transactions" => run.requests = Requests::Transfers { accounts: 3 },
            "dist" => run.distribution = parse::distribution(value)?,
            "concurrency" => run.pace = LoadPace::Closed(Some(value.parse()?)),
            "for" => run.length = parse_duration(value)?,
            "warmup" => run.warmup = parse_duration(value)?,
            "jit_warmup" => self.jit_warmup = parse_duration(value)?,
            "timeout" => run.timeout = parse_duration(value)?,
            "seed" => run.seed = value.parse()?,
            "rounds" => self.rounds = value.parse::<std::num::NonZeroU32>()?.get(),
            _ => return Err("unknown setting".into()),
        }
        Ok(())
    }
}

/// Deserializes a level, given as a number or as a word such as `"quorum"`.
pub(crate) fn level<'de, D: Deserializer<'de>>(
    from: D,
) -> Result<Option<ConsistencyLevel>, D::Error> {
    unquoted(&Value::deserialize(from)?).parse().map(Some).map_err(D::Error::custom)
}

fn unquoted(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}
