//! The result of a comparison: each store's figures, and its throughput relative to Atoll's.

use std::collections::BTreeMap;

use atoll_bench::{Latency, Machine};
use serde::Serialize;
use serde_json::json;

use crate::{Promise, config::Config, load::Results};

/// The share of its one core above which the load generator may be the bottleneck.
const SATURATED_ABOVE: f64 = 0.9;

/// The result of a comparison.
#[derive(Debug, Serialize)]
pub struct Report {
    schema: &'static str,
    version: &'static str,
    machine: Machine,
    work: serde_json::Value,
    /// The stores, in the order of their turns.
    pub peers: Vec<PeerFigures>,
}

/// The results of one store.
#[derive(Debug, Serialize)]
pub struct PeerFigures {
    /// Its name in the configuration.
    pub name: String,
    kind: &'static str,
    promise: Promise,
    /// The durability mode as text: `2 of 3, fsynced`.
    acknowledged_by: String,
    /// The median of all turns.
    ops_per_s: f64,
    /// Successful operations per second in each turn.
    pub turns_ops_per_s: Vec<f64>,
    /// `None` if no peer is an Atoll cluster.
    pub ratio: Option<Ratio>,
    /// Successful puts.
    pub puts: u64,
    put_ms: Option<Latency>,
    /// Successful gets.
    pub gets: u64,
    get_ms: Option<Latency>,
    missing: u64,
    errors: BTreeMap<String, u64>,
    load_generator_cores: Option<f64>,
}

/// A store's throughput divided by Atoll's in the same round.
#[derive(Debug, PartialEq, Serialize)]
pub struct Ratio {
    /// The baseline: the first Atoll peer with the same guarantees, or else the first Atoll peer.
    pub to: String,
    /// The median of all rounds.
    pub median: f64,
    /// The lowest and the highest ratio.
    pub range: (f64, f64),
    /// The differences between the guarantees of the two.
    pub unlike: Vec<String>,
}

impl Report {
    /// The headings for [`PeerFigures::row`].
    pub const HEADINGS: [&str; 11] = [
        "",
        "OPS/S",
        "TO ATOLL",
        "PUT P50 MS",
        "P99",
        "GET P50 MS",
        "P99",
        "FAILED",
        "A PUT IS ACKNOWLEDGED BY",
        "A GET ASKS",
        "VERSION",
    ];

    /// Builds the report from one entry of `results` for each peer in `config`.
    pub fn new(config: &Config, results: Vec<(Promise, Results)>) -> Report {
        let figures =
            config.peers.iter().zip(results).map(|((name, store), (promise, results))| {
                let cores: Option<f64> = results.generator_cores.into_iter().sum();
                PeerFigures {
                    name: name.clone(),
                    kind: store.kind(),
                    acknowledged_by: promise.to_string(),
                    promise,
                    ops_per_s: median(&sorted(results.ops_per_s.clone())),
                    turns_ops_per_s: results.ops_per_s,
                    ratio: None,
                    puts: results.puts.len(),
                    put_ms: Latency::of(&results.puts),
                    gets: results.gets.len(),
                    get_ms: Latency::of(&results.gets),
                    missing: results.missing,
                    errors: results.errors,
                    load_generator_cores: cores.map(|sum| sum / f64::from(config.rounds)),
                }
            });
        let mut peers: Vec<PeerFigures> = figures.collect();
        let run = &config.run;
        for index in 0..peers.len() {
            peers[index].ratio = peers[index].compare(&peers, run.read_ratio);
        }
        Report {
            schema: "atoll.bench-peers/v1",
            version: env!("CARGO_PKG_VERSION"),
            machine: Machine::this(),
            work: json!({
                "keys": run.keys,
                "value_bytes": run.value_bytes,
                "read_ratio": run.read_ratio,
                "distribution": run.distribution,
                "concurrency": run.sessions(),
                "turn_s": run.length.as_secs_f64(),
                "warmup_s": run.warmup.as_secs_f64(),
                "rounds": config.rounds,
                "seed": run.seed,
            }),
            peers,
        }
    }
}

impl PeerFigures {
    fn compare(&self, peers: &[PeerFigures], read_ratio: f64) -> Option<Ratio> {
        let unlike = |atoll: &PeerFigures| {
            self.promise.differences(&atoll.promise, read_ratio < 1.0, read_ratio > 0.0)
        };
        let atolls = || peers.iter().filter(|peer| peer.kind == "atoll");
        let to = atolls().find(|atoll| unlike(atoll).is_empty()).or_else(|| atolls().next())?;
        let rounds = self.turns_ops_per_s.iter().zip(&to.turns_ops_per_s);
        let ratios = sorted(rounds.map(|(own, baseline)| own / baseline).collect());
        Some(Ratio {
            to: to.name.clone(),
            median: median(&ratios),
            range: (*ratios.first()?, *ratios.last()?),
            unlike: unlike(to),
        })
    }

    /// Returns the store's table row. A ratio between different guarantees is marked with `*`.
    pub fn row(&self) -> Vec<String> {
        let ms = |latency: Option<f64>| latency.map_or("-".into(), |ms| format!("{ms:.2}"));
        let ratio = |Ratio { median, range: (low, high), unlike, .. }: &Ratio| {
            let star = if unlike.is_empty() { "" } else { "*" };
            format!("{median:.2}{star} ({low:.2} to {high:.2})")
        };
        vec![
            self.name.clone(),
            format!("{:.0}", self.ops_per_s),
            self.ratio.as_ref().map_or("-".into(), ratio),
            ms(self.put_ms.map(|latency| latency.p50)),
            ms(self.put_ms.map(|latency| latency.p99)),
            ms(self.get_ms.map(|latency| latency.p50)),
            ms(self.get_ms.map(|latency| latency.p99)),
            self.errors.values().sum::<u64>().to_string(),
            self.acknowledged_by.clone(),
            self.promise.read_from.to_string(),
            self.promise.version.clone(),
        ]
    }

    /// Returns the notes to print below the table.
    pub fn remarks(&self) -> Vec<String> {
        let name = &self.name;
        let mut remarks = Vec::new();
        if let Some(Ratio { to, unlike, .. }) = &self.ratio {
            if !unlike.is_empty() {
                remarks.push(format!("* {name} differs from {to}: {}", unlike.join("; ")));
            } else if to != name {
                remarks
                    .push(format!("{name} is compared with {to}, which has the same guarantees"));
            }
        }
        remarks.extend(self.promise.beside.iter().map(|note| format!("{name}: {note}")));
        if self.missing > 0 {
            remarks.push(format!("{name}: {} gets of written keys found no value", self.missing));
        }
        for (error, count) in &self.errors {
            remarks.push(format!("{name}: {count} failed: {error}"));
        }
        if let Some(cores) = self.load_generator_cores.filter(|cores| *cores > SATURATED_ABOVE) {
            remarks.push(format!(
                "{name}: the load generator was {:.0} % busy and may have been the bottleneck",
                100.0 * cores
            ));
        }
        remarks
    }
}

fn sorted(mut values: Vec<f64>) -> Vec<f64> {
    values.sort_by(f64::total_cmp);
    values
}

fn median(sorted: &[f64]) -> f64 {
    f64::midpoint(sorted[(sorted.len() - 1) / 2], sorted[sorted.len() / 2])
}
