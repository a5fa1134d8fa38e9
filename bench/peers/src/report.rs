//! The result of a comparison: each store's statistics, and its throughput relative to Atoll's.

use std::collections::BTreeMap;

use atoll_bench::{Latency, MachineInfo};
use serde::Serialize;
use serde_json::json;

use crate::{StoreGuarantee, config::Config, load::Results};

/// The share of its one core above which the load generator may be the bottleneck.
const SATURATED_ABOVE: f64 = 0.9;

/// The result of a comparison.
#[derive(Debug, Serialize)]
pub struct PeersReport {
    schema: &'static str,
    version: &'static str,
    machine: MachineInfo,
    work: serde_json::Value,
    /// The stores, in the order in which they were measured.
    pub peers: Vec<PeerStats>,
}

/// The results of one store.
#[derive(Debug, Serialize)]
pub struct PeerStats {
    /// Its name in the configuration.
    pub name: String,
    kind: &'static str,
    guarantee: StoreGuarantee,
    /// The durability mode as text: `2 of 3, fsynced`.
    acknowledged_by: String,
    /// The median of all rounds.
    ops_per_s: f64,
    /// Successful operations per second in each round.
    pub rounds_ops_per_s: Vec<f64>,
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
    pub differences: Vec<String>,
}

impl PeersReport {
    /// The headings for [`PeerStats::row`].
    pub const HEADINGS: [&str; 11] = [
        "",
        "OPS/S",
        "VS ATOLL",
        "PUT P50 MS",
        "P99",
        "GET P50 MS",
        "P99",
        "FAILED",
        "PUT ACKS",
        "GET REPLICAS",
        "VERSION",
    ];

    /// Builds the report from one entry of `results` for each peer in `config`.
    pub fn new(config: &Config, results: Vec<(StoreGuarantee, Results)>) -> PeersReport {
        let stats =
            config.peers.iter().zip(results).map(|((name, store), (guarantee, results))| {
                let cores: Option<f64> = results.generator_cores.into_iter().sum();
                PeerStats {
                    name: name.clone(),
                    kind: store.kind(),
                    acknowledged_by: guarantee.to_string(),
                    guarantee,
                    ops_per_s: median(&sorted(results.ops_per_s.clone())),
                    rounds_ops_per_s: results.ops_per_s,
                    ratio: None,
                    puts: results.puts.len(),
                    put_ms: Latency::from_histogram(&results.puts),
                    gets: results.gets.len(),
                    get_ms: Latency::from_histogram(&results.gets),
                    missing: results.missing,
                    errors: results.errors,
                    load_generator_cores: cores.map(|sum| sum / f64::from(config.rounds)),
                }
            });
        let mut peers: Vec<PeerStats> = stats.collect();
        let run = &config.run;
        for index in 0..peers.len() {
            peers[index].ratio = peers[index].compare(&peers, run.read_ratio);
        }
        PeersReport {
            schema: "atoll.bench-peers/v1",
            version: env!("CARGO_PKG_VERSION"),
            machine: MachineInfo::detect(),
            work: json!({
                "keys": run.keys,
                "value_bytes": run.value_bytes,
                "read_ratio": run.read_ratio,
                "distribution": run.distribution,
                "concurrency": run.sessions(),
                "round_s": run.length.as_secs_f64(),
                "warmup_s": run.warmup.as_secs_f64(),
                "rounds": config.rounds,
                "seed": run.seed,
            }),
            peers,
        }
    }
}

impl PeerStats {
    fn compare(&self, peers: &[PeerStats], read_ratio: f64) -> Option<Ratio> {
        let differences = |atoll: &PeerStats| {
            self.guarantee.differences(&atoll.guarantee, read_ratio < 1.0, read_ratio > 0.0)
        };
        let atolls = || peers.iter().filter(|peer| peer.kind == "atoll");
        let to =
            atolls().find(|atoll| differences(atoll).is_empty()).or_else(|| atolls().next())?;
        let rounds = self.rounds_ops_per_s.iter().zip(&to.rounds_ops_per_s);
        let ratios = sorted(rounds.map(|(own, baseline)| own / baseline).collect());
        Some(Ratio {
            to: to.name.clone(),
            median: median(&ratios),
            range: (*ratios.first()?, *ratios.last()?),
            differences: differences(to),
        })
    }

    /// Returns the store's table row. A ratio between different guarantees is marked with `*`.
    pub fn row(&self) -> Vec<String> {
        let ms = |latency: Option<f64>| latency.map_or("-".into(), |ms| format!("{ms:.2}"));
        let ratio = |Ratio { median, range: (low, high), differences, .. }: &Ratio| {
            let star = if differences.is_empty() { "" } else { "*" };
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
            self.guarantee.read_from.to_string(),
            self.guarantee.version.clone(),
        ]
    }

    /// Returns the notes to print below the table.
    pub fn remarks(&self) -> Vec<String> {
        let name = &self.name;
        let mut remarks = Vec::new();
        if let Some(Ratio { to, differences, .. }) = &self.ratio {
            if !differences.is_empty() {
                remarks.push(format!("* {name} differs from {to}: {}", differences.join("; ")));
            } else if to != name {
                remarks
                    .push(format!("{name} is compared with {to}, which has the same guarantees"));
            }
        }
        remarks.extend(self.guarantee.note.iter().map(|note| format!("{name}: {note}")));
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
