//! `atoll testnet corrupt` and `atoll testnet truncate-journal`: damage to the disks of nodes.
//!
//! A node that runs is killed first, as by `wipe`. What is done to its files is done by [`atoll_node::testing::damage`]; what
//! the node makes of it shows when it is started.

use atoll_client::NodeId;
use atoll_node::testing::damage::{self, DamageError};
use atoll_testnet::{Home, stop};
use clap::Args;

use super::{
    launcher,
    messages::line,
    which::{Chosen, Nodes},
};
use crate::{
    exit::{Exit, Failed, Result},
    name::Name,
    output::{self, Format, cells, object},
};

/// How many records of whom.
#[derive(Args, Debug)]
#[command(after_help = "\
Example:
  atoll testnet corrupt n2 --records 3 && atoll testnet start n2

One byte of each record is turned over, below everything that looks like an error to the engine. The node finds out by
the record's checksum, when somebody reads the key or its scrub comes by; it sets the record aside, answers for the key
only together with the others, and gets it back from them. `atoll debug dump PARTITION --node n2` shows both states.")]
pub struct CorruptArgs {
    #[command(flatten)]
    nodes: Nodes,

    /// How many records of each node
    #[arg(long, value_name = "K", default_value_t = 1, value_parser = at_least_one)]
    records: usize,
}

/// How much of whose journal.
#[derive(Args, Debug)]
#[command(after_help = "\
Example:
  atoll testnet truncate-journal n2 && atoll testnet start n2

As a disk that has acknowledged an fsync and lost it. The engine opens what is left without a word; the mark beside it
tells the node that something is missing. It then takes a new incarnation, and its answers do not count until it was compared
with the other owners of its keys.")]
pub struct TruncateArgs {
    #[command(flatten)]
    nodes: Nodes,

    /// How many bytes of its end; more than it holds is all of it
    #[arg(long, value_name = "N", default_value_t = 4096, value_parser = clap::value_parser!(u64).range(1..))]
    bytes: u64,
}

/// `atoll testnet corrupt`.
pub async fn corrupt(home: &Home, args: CorruptArgs, format: Format) -> Result<()> {
    let (chosen, seed) = args.nodes.choose_with_seed(home).await?;
    let _lock = chosen.testnet.lock(launcher()?.lock_limit()).await?;
    stop::kill_running(&chosen.nodes, &mut line).await?;
    let mut records = Vec::new();
    for node in &chosen.nodes {
        match damage::records(&node.data(), args.records, seed) {
            Ok(damaged) => records.extend(damaged.into_iter().map(|record| (node.id, record))),
            Err(error) => return Err(failed(&error, node.id, records.iter().map(|(id, _)| *id))),
        }
    }
    let next = next(&chosen);
    let documents = records.iter().map(|(node, record)| {
        object! {
            node: node.to_string(),
            partition: record.partition.0,
            bucket: record.bucket.to_string(),
            key: Name::from(&record.key),
            key_base64: data_encoding::BASE64.encode(&record.key),
            byte: record.byte_index,
            bytes: record.bytes,
        }
    });
    let document = object! {
        schema: "atoll.testnet-corrupt/v1",
        name: chosen.testnet.name(),
        nodes: chosen.list(),
        seed,
        records: documents.collect::<Vec<_>>(),
        next: &next,
    };
    let rows = records.iter().map(|(node, record)| {
        let byte = format!("{} of {}", record.byte_index, record.bytes);
        cells![node, record.partition.0, record.bucket, byte, Name::from(&record.key)]
    });
    output::table(format, &document, &["NODE", "PARTITION", "BUCKET", "BYTE", "KEY"], rows, "");
    if format != Format::Json {
        eprintln!("next: {next}");
    }
    Ok(())
}

/// `atoll testnet truncate-journal`.
pub async fn truncate(home: &Home, args: TruncateArgs, format: Format) -> Result<()> {
    let chosen = args.nodes.choose(home).await?;
    let _lock = chosen.testnet.lock(launcher()?.lock_limit()).await?;
    stop::kill_running(&chosen.nodes, &mut line).await?;
    let mut journals = Vec::new();
    for node in &chosen.nodes {
        match damage::cut_journal(&node.data(), args.bytes) {
            Ok(cut) => journals.push((node.id, cut)),
            Err(error) => return Err(failed(&error, node.id, journals.iter().map(|(id, _)| *id))),
        }
    }
    let next = next(&chosen);
    let documents = journals.iter().map(|(node, cut)| {
        object! {
            node: node.to_string(),
            journal: &cut.path,
            bytes_before: cut.bytes_before,
            bytes_after: cut.bytes_after,
        }
    });
    let document = object! {
        schema: "atoll.testnet-truncate-journal/v1",
        name: chosen.testnet.name(),
        nodes: chosen.list(),
        ?seed: chosen.seed,
        journals: documents.collect::<Vec<_>>(),
        next: &next,
    };
    let rows = journals
        .iter()
        .map(|(node, cut)| cells![node, cut.bytes_before, cut.bytes_after, cut.path.display()]);
    output::table(format, &document, &["NODE", "BYTES", "LEFT", "JOURNAL"], rows, "");
    if format != Format::Json {
        eprintln!("next: {next}");
    }
    Ok(())
}

fn next(chosen: &Chosen) -> String {
    format!("atoll testnet start {} --name {}", chosen.names(), chosen.testnet.name())
}

/// What could not be damaged, and what was before it.
fn failed(error: &DamageError, node: NodeId, damaged: impl Iterator<Item = NodeId>) -> Failed {
    let mut damaged: Vec<String> = damaged.map(|node| node.to_string()).collect();
    damaged.dedup();
    let mut what = format!("{node}: {error}");
    if !damaged.is_empty() {
        what.push_str(&format!("\n  damaged before that: {}", damaged.join(" ")));
    }
    match error {
        DamageError::TooFew { records: 0, .. } | DamageError::NoStore { .. } => {
            Failed::refused(what).hint("start it and put something first")
        }
        DamageError::TooFew { records, .. } => {
            Failed::refused(what).hint(format!("--records {records} at most"))
        }
        DamageError::EmptyJournal { .. } => {
            Failed::refused(what).hint(format!("start {node} and put something first"))
        }
        DamageError::InUse { .. } => {
            Failed::refused(what).hint("end the process that was started there by hand, then again")
        }
        DamageError::Format(_) => Failed::refused(what),
        DamageError::Store(_) => Failed::new(Exit::Other, what)
            .hint(format!("it is damaged already: start {node} and read what it says")),
        DamageError::Io { .. } => Failed::new(Exit::Other, what),
    }
}

fn at_least_one(text: &str) -> Result<usize, String> {
    match text.parse() {
        Ok(0) => Err("at least one".into()),
        Ok(count) => Ok(count),
        Err(_) => Err("not a number".into()),
    }
}
