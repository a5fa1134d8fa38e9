//! The `atoll-peers` command.

#![allow(clippy::disallowed_macros, reason = "only the commands must survive a closed stream")]

use std::{fs, path::PathBuf, process::ExitCode, time::Duration};

use atoll_peers::{
    PeerError,
    config::{Config, StoreConfig},
    connect,
    load::Workers,
    report::PeersReport,
};
use clap::{Parser, ValueEnum};
use comfy_table::{Table, presets};
use tokio::{task::LocalSet, time::timeout};

/// The allocator of `atoll bench`, so that both load generators have the same overhead.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// The time allowed for connecting all workers of a store and querying its settings. Cassandra
/// must also agree on three schema changes in this time.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(60);

/// Run the same load against Atoll, etcd, Redis, and Cassandra or Scylla
#[derive(Parser)]
#[command(after_help = "\
Exit codes: 0 measured, 1 all operations on a store failed, 2 invalid configuration,
4 cannot connect to a store, 5 all operations of one round failed.")]
struct PeersArgs {
    /// The configuration file; bench/peers/example.toml explains every setting
    config: PathBuf,
    /// The client profile for Atoll peers that do not specify one
    #[arg(long, value_name = "FILE")]
    profile: Option<PathBuf>,
    /// Output format
    #[arg(long, short, value_enum, default_value = "table")]
    output: PeersFormat,
}

#[derive(Clone, Copy, ValueEnum)]
enum PeersFormat {
    Table,
    Json,
    Plain,
}

/// An exit code and an error message.
type ExitError = (u8, String);

#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    match LocalSet::new().run_until(run(PeersArgs::parse())).await {
        Ok(()) => ExitCode::SUCCESS,
        Err((code, message)) => {
            eprintln!("error: {message}");
            ExitCode::from(code)
        }
    }
}

async fn run(args: PeersArgs) -> Result<(), ExitError> {
    let text = fs::read_to_string(&args.config).map_err(|error| error.to_string());
    let mut config = text
        .and_then(|text| Config::parse(&text))
        .map_err(|error| (2, format!("{}: {error}", args.config.display())))?;
    for (_, store) in &mut config.peers {
        if let StoreConfig::Atoll(store) = store {
            store.profile = store.profile.take().or_else(|| args.profile.clone());
        }
    }
    let report = compare(&config).await?;
    print(&report, args.output);
    match report.peers.iter().find(|peer| peer.rounds_ops_per_s.contains(&0.0)) {
        Some(peer) if peer.puts + peer.gets == 0 => {
            Err((1, format!("no operation of {} succeeded", peer.name)))
        }
        Some(peer) => {
            Err((5, format!("no operation of {} succeeded in one of the rounds", peer.name)))
        }
        None => Ok(()),
    }
}

async fn compare(config: &Config) -> Result<PeersReport, ExitError> {
    let mut stores = Vec::new();
    for (name, store) in &config.peers {
        let connecting = async {
            let mut first = connect(store, config.run.timeout).await?;
            let guarantee = first.guarantee().await?;
            Ok::<_, PeerError>((name, guarantee, Workers::new(first, &config.run).await?))
        };
        let connected = timeout(CONNECT_TIMEOUT, connecting).await;
        let connected = connected.unwrap_or_else(|elapsed| Err(elapsed.into()));
        stores.push(connected.map_err(|error| (4, format!("cannot connect to {name}: {error}")))?);
    }
    for (name, _, workers) in &mut stores {
        eprintln!("{name}: writing {} keys", config.run.keys);
        workers.preload().await.map_err(|error| (1, format!("cannot preload {name}: {error}")))?;
    }
    for ((name, _, workers), (_, store)) in stores.iter_mut().zip(&config.peers) {
        if matches!(store, StoreConfig::Cql(_)) {
            eprintln!("{name}: warming up");
            workers.warm_up(config.jit_warmup).await;
        }
    }
    for round in 0..config.rounds {
        for (name, _, workers) in &mut stores {
            eprintln!("round {} of {}: {name}", round + 1, config.rounds);
            workers.run_round(round).await;
        }
    }
    let mut results = Vec::new();
    for (_, guarantee, workers) in stores {
        results.push((guarantee, workers.finish().await));
    }
    Ok(PeersReport::new(config, results))
}

fn print(report: &PeersReport, format: PeersFormat) {
    let rows = report.peers.iter().map(|peer| peer.row());
    match format {
        PeersFormat::Json => {
            println!("{}", serde_json::to_string_pretty(report).expect("plain data"))
        }
        PeersFormat::Plain => rows.for_each(|row| println!("{}", row.join("\t"))),
        PeersFormat::Table => {
            let mut table = Table::new();
            table.load_style(presets::NOTHING).set_header(PeersReport::HEADINGS).add_rows(rows);
            println!("{}", table.trim_fmt());
            report.peers.iter().flat_map(|peer| peer.remarks()).for_each(|it| println!("{it}"));
        }
    }
}
