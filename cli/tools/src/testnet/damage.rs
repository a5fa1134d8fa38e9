//! The `corrupt` and `truncate-journal` faults, which damage the files of stopped nodes.
//!
//! [`atoll_node::testing::damage`] modifies the files. A node detects the damage after it starts.

use atoll_client::NodeId;
use atoll_node::testing::damage::{self, DamageError};

use super::which::Chosen;
use crate::{
    exit::{Exit, Failed, Result},
    name::Name,
    output::{self, Format, cells, object},
};

/// Flips one byte in `count` records of each node. Prints them if a format is given.
pub fn corrupt(chosen: &Chosen, count: usize, seed: u64, format: Option<Format>) -> Result<()> {
    let mut records = Vec::new();
    for node in &chosen.nodes {
        match damage::records(&node.data(), count, seed) {
            Ok(damaged) => records.extend(damaged.into_iter().map(|record| (node.id, record))),
            Err(error) => return Err(failed(&error, node.id, records.iter().map(|(id, _)| *id))),
        }
    }
    let Some(format) = format else { return Ok(()) };
    let next = next(chosen);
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

/// Cuts `bytes` off the journal of each node. Prints the new sizes if a format is given.
pub fn truncate(chosen: &Chosen, bytes: u64, format: Option<Format>) -> Result<()> {
    let mut journals = Vec::new();
    for node in &chosen.nodes {
        match damage::cut_journal(&node.data(), bytes) {
            Ok(cut) => journals.push((node.id, cut)),
            Err(error) => return Err(failed(&error, node.id, journals.iter().map(|(id, _)| *id))),
        }
    }
    let Some(format) = format else { return Ok(()) };
    let next = next(chosen);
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
            Failed::refused(what).hint(format!("corrupt at most {records} records"))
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
