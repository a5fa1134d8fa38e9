//! `atoll bench peers`: the same work on other stores, in turns.

use std::path::PathBuf;

use atoll_bench::{
    Latency, PeerFigures, PeersError, PeersReport, PeersSettingsError as SettingsError, Ratio,
    Store,
};
use clap::Args;

use super::interrupt;
use crate::{
    exit::{Exit, Failed},
    output::{self, Format},
};

mod file;

/// What to compare.
#[derive(Debug, Args)]
pub struct PeersArgs {
    /// The file that says what is done, and on which stores
    #[arg(long, value_name = "FILE", required_unless_present = "example")]
    config: Option<PathBuf>,
    /// Print such a file, with every setting explained, and do nothing
    #[arg(long, conflicts_with = "config")]
    example: bool,
}

pub const HELP: &str = "\
Examples:
  atoll bench peers --example > peers.toml
  atoll bench peers --config peers.toml
  atoll bench peers --config peers.toml -o json

The stores take turns (A B C  A B C  A B C), so a machine that drifts does not favour one; a ratio is that of two turns of
the same round. Each store says what its acknowledgements stand for, and is compared with the first Atoll of the file that
promises the same. A ratio with a * is not like with like, and the difference is named below the table.

Cassandra and Scylla, etcd and Redis need a build with their drivers:
  cargo build --release -p atoll --features peers        (its build needs protoc: apt-get install protobuf-compiler)

Exit codes: 0 measured, 1 a store did nothing, 2 refused, 4 a store cannot be used, 5 a store did nothing in one of its
turns, 130 interrupted.";

/// Compares them and prints how.
pub async fn peers(args: PeersArgs, cluster: Option<&str>, format: Format) -> Result<(), Failed> {
    let Some(config) = args.config else {
        print!("{}", file::EXAMPLE);
        return Ok(());
    };
    let run = file::read(&config, cluster)?;
    let say = |what| eprintln!("\x1b[2m{what}\x1b[0m");
    let report = tokio::select! { biased;
        () = interrupt() => return Err(Failed::silent(Exit::Interrupted)),
        report = atoll_bench::peers(&run, say) => report.map_err(failed)?,
    };
    match format {
        Format::Json => output::json(&report),
        Format::Table | Format::Plain => print(&report, format),
    }
    let has_idled = |peer: &&PeerFigures| peer.turns_ops_per_s.contains(&0.0);
    match report.peers.iter().find(has_idled) {
        Some(PeerFigures { name, puts: 0, gets: 0, .. }) => {
            Err(Failed::new(Exit::Other, format!("no operation of {name} succeeded")))
        }
        Some(PeerFigures { name, .. }) => {
            let what = format!("no operation of {name} succeeded in one of its turns");
            Err(Failed::new(Exit::Degraded, what))
        }
        None => Ok(()),
    }
}

fn failed(error: PeersError) -> Failed {
    let what = error.to_string();
    match error {
        PeersError::Settings(SettingsError::NotBuilt { kind, .. }) => {
            Failed::new(Exit::Refused, what).hint(format!(
                "cargo build --release -p atoll --features peer-{kind}; or --features peers for all"
            ))
        }
        PeersError::Settings(SettingsError::NoPeers) => Failed::new(Exit::Refused, what)
            .hint("[[peer]] begins one; atoll bench peers --example"),
        PeersError::Settings(SettingsError::SameName(_)) => {
            Failed::new(Exit::Refused, what).hint("give each a `name` of its own")
        }
        PeersError::Settings(SettingsError::Work(_)) => Failed::new(Exit::Refused, what),
        PeersError::Unreachable { store, .. } => {
            Failed::new(Exit::CannotConnect, what).hint(match store {
                Store::Atoll(_) => "is it running? atoll testnet ls",
                Store::Cql(_) | Store::Etcd(_) | Store::Redis(_) => {
                    "is it running, and there? bench/peers.md says how to start each"
                }
            })
        }
        PeersError::Preload { .. } => Failed::new(Exit::Other, what),
    }
}

/// A row for each peer, and below the table what the columns cannot say.
fn print(report: &PeersReport, format: Format) {
    let ms = |latency: Option<Latency>, of: fn(Latency) -> f64| {
        latency.map_or("–".to_owned(), |latency| format!("{:.2}", of(latency)))
    };
    let row = |peer: &PeerFigures| {
        let failed: u64 = peer.errors.values().sum();
        vec![
            peer.name.clone(),
            format!("{:.0}", peer.ops_per_s),
            peer.ratio.as_ref().map_or("–".into(), ratio),
            ms(peer.put_ms, |latency| latency.p50),
            ms(peer.put_ms, |latency| latency.p99),
            ms(peer.get_ms, |latency| latency.p50),
            ms(peer.get_ms, |latency| latency.p99),
            failed.to_string(),
            peer.acknowledged_by.clone(),
            peer.promise.read_from.to_string(),
            peer.promise.version.clone(),
        ]
    };
    let headings = [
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
    output::rows(format, &headings, &report.peers.iter().map(row).collect::<Vec<_>>());
    if format == Format::Table {
        report.peers.iter().flat_map(remarks).for_each(|remark| println!("{remark}"));
    }
}

/// `0.85 (0.81 to 0.90)`, with a star if the two are unlike.
fn ratio(ratio: &Ratio) -> String {
    let star = if ratio.unlike.is_empty() { "" } else { "*" };
    format!("{:.2}{star} ({:.2} to {:.2})", ratio.median, ratio.range.0, ratio.range.1)
}

fn remarks(peer: &PeerFigures) -> Vec<String> {
    let name = &peer.name;
    let mut remarks = Vec::new();
    if let Some(ratio) = &peer.ratio {
        if !ratio.unlike.is_empty() {
            remarks.push(format!("* {name} is not like {}: {}", ratio.to, ratio.unlike.join("; ")));
        } else if ratio.to != *name {
            remarks.push(format!("{name} is compared with {}, which promises the same", ratio.to));
        }
    }
    remarks.extend(peer.promise.beside.as_ref().map(|beside| format!("{name}: {beside}")));
    if peer.missing > 0 {
        remarks.push(format!(
            "{name}: {} gets found nothing, though all keys were written",
            peer.missing
        ));
    }
    for (error, count) in &peer.errors {
        remarks.push(format!("{name}: {count} failed: {error}"));
    }
    if let Some(cores) = peer.load_generator_cores.filter(|cores| *cores > SATURATED_ABOVE) {
        remarks.push(format!(
            "{name}: the load generator was busy for {:.0} % of the time; it may be faster than this",
            100.0 * cores
        ));
    }
    remarks
}

/// Of the one core that the load generator can use.
const SATURATED_ABOVE: f64 = 0.9;
