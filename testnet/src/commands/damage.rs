//! The `corrupt` and `truncate-wal` faults, which corrupt the files of stopped nodes.
//!
//! [`atoll_node::testing::damage`] modifies the files. A node detects the damage after it starts.

use std::path::Path;

use atoll_cli::{
    Report,
    exit::{CliError, CliResult},
    name::RowName,
    terminal::output::{cells, object},
};
use atoll_client::NodeId;
use atoll_node::testing::damage::{self, DamageError};
use itertools::Itertools;

use super::selection::SelectedNodes;
use crate::failed;

/// Flips one byte in `count` records of each node.
pub fn corrupt(selection: &SelectedNodes, count: usize, seed: u64) -> CliResult<Report> {
    let records = damage_each(selection, |data| damage::corrupt_records(data, count, seed))?;
    let next = next_command(selection);
    let name_of = |record: &damage::DamagedRecord| {
        RowName::from_record_key(&record.key, record.bucket.is_sorted())
    };
    let documents = records.iter().map(|(node, record)| {
        let RowName { key, sort } = name_of(record);
        object! {
            node: node.to_string(),
            partition: record.partition.0,
            bucket: record.bucket.to_string(),
            key: key.clone(),
            ?sort: sort,
            key_base64: data_encoding::BASE64.encode(key.as_bytes()),
            byte: record.byte_index,
            bytes: record.bytes,
        }
    });
    let document = object! {
        schema: "atoll.testnet-corrupt/v1",
        name: selection.testnet.name(),
        nodes: selection.list(),
        seed,
        records: documents.collect_vec(),
        next: &next,
    };
    let rows = records.iter().map(|(node, record)| {
        let byte = format!("{} of {}", record.byte_index, record.bytes);
        cells![node, record.partition.0, record.bucket, byte, name_of(record)]
    });
    Ok(Report::table(&document, &["NODE", "PARTITION", "BUCKET", "BYTE", "KEY"], rows, "")
        .remarks([format!("next: {next}")]))
}

/// Truncates the write-ahead log of each node by `bytes`.
pub fn truncate(selection: &SelectedNodes, bytes: u64) -> CliResult<Report> {
    let truncations = damage_each(selection, |data| Ok(vec![damage::truncate_wal(data, bytes)?]))?;
    let next = next_command(selection);
    let documents = truncations.iter().map(|(node, truncation)| {
        object! {
            node: node.to_string(),
            path: &truncation.path,
            bytes_before: truncation.bytes_before,
            bytes_after: truncation.bytes_after,
        }
    });
    let document = object! {
        schema: "atoll.testnet-truncate-wal/v1",
        name: selection.testnet.name(),
        nodes: selection.list(),
        ?seed: selection.seed,
        wals: documents.collect_vec(),
        next: &next,
    };
    let rows = truncations.iter().map(|(node, truncation)| {
        cells![node, truncation.bytes_before, truncation.bytes_after, truncation.path.display()]
    });
    Ok(Report::table(&document, &["NODE", "BYTES", "LEFT", "WAL FILE"], rows, "")
        .remarks([format!("next: {next}")]))
}

fn next_command(selection: &SelectedNodes) -> String {
    format!("atoll testnet start {} --name {}", selection.names(), selection.testnet.name())
}

/// Converts a failure to damage `node` into an error that lists the nodes already damaged.
fn damage_error(
    error: &DamageError,
    node: NodeId,
    damaged: impl Iterator<Item = NodeId>,
) -> CliError {
    let damaged = damaged.dedup().join(" ");
    let mut message = format!("{node}: {error}");
    if !damaged.is_empty() {
        message.push_str(&format!("\n  already damaged: {damaged}"));
    }
    let refusal = CliError::refused(&message);
    match error {
        DamageError::TooFew { records: 0, .. } | DamageError::NoStore { .. } => {
            refusal.hint("start the node and write some data first")
        }
        DamageError::TooFew { records, .. } => {
            refusal.hint(format!("corrupt at most {records} records"))
        }
        DamageError::EmptyWal { .. } => {
            refusal.hint(format!("start {node} and write some data first"))
        }
        DamageError::InUse { .. } => {
            refusal.hint("stop the manually started process that uses this directory, then retry")
        }
        DamageError::Format(_) => refusal,
        DamageError::Store(_) => failed(message)
            .hint(format!("the data is already corrupt; start {node} and check its log")),
        DamageError::Io { .. } => failed(message),
    }
}

/// Damages the data directory of each node in turn, and stops at the first failure.
fn damage_each<T>(
    selection: &SelectedNodes,
    damage: impl Fn(&Path) -> Result<Vec<T>, DamageError>,
) -> CliResult<Vec<(NodeId, T)>> {
    let mut done = Vec::new();
    for node in &selection.nodes {
        match damage(&node.data()) {
            Ok(damaged) => done.extend(damaged.into_iter().map(|item| (node.id, item))),
            Err(error) => {
                return Err(damage_error(&error, node.id, done.iter().map(|(id, _)| *id)));
            }
        }
    }
    Ok(done)
}
