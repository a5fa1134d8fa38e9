//! `atoll debug`: shows the raw data stored on a node.
//!
//! These commands do not merge or repair anything. Two nodes with equal dumps are in sync; a node
//! that shows less has missed writes or has unverified data.

use std::time::Duration;

use atoll_antientropy::CrdtState;
use atoll_client::{BucketId, Client, DumpedRow, NodeId};
use atoll_ring::{Partition, View};
use clap::{Args, Subcommand};
use data_encoding::BASE64;
use itertools::Itertools;
use serde::Serialize;

use crate::{
    CliError, CliResult, Context, Report,
    admin::residual::{self, ResidualsArgs},
    cells,
    name::RowName,
    object,
    terminal::failure::operator_error,
};

/// Inspect the data stored on individual nodes.
#[derive(Subcommand)]
pub enum DebugCommand {
    /// Dump the raw records of one partition on one node
    Dump(DumpArgs),
    /// Show the residual records of a key on all nodes, e.g. to verify a deletion
    Residuals(ResidualsArgs),
}

/// The arguments of `atoll debug dump`.
#[derive(Args)]
#[command(after_help = "\
Examples:
  atoll ring lookup cart:7                        find the partition and its owners
  atoll debug dump 307 --node n2
  atoll debug dump 307 --node n4 --hints          show the hints that n4 stores for the partition
  atoll debug dump 307 --node n2 -o json          include contexts and values

A dump shows the data on one node, which may differ from the result of a read. It requires an
operator certificate, which testnet profiles include.")]
pub struct DumpArgs {
    /// Partition number, starting at 0
    partition: u32,

    /// Node to read from
    #[arg(long)]
    node: NodeId,

    /// Dump the hints stored for other nodes instead of the node's own records
    #[arg(long)]
    hints: bool,

    /// Timeout per page
    #[arg(long, value_name = "DURATION", default_value = "5s", value_parser = humantime::parse_duration)]
    timeout: Duration,
}

/// Runs the command.
pub async fn run(command: DebugCommand, cx: &Context) -> CliResult<Report> {
    let client = cx.connect().await?;
    match command {
        DebugCommand::Dump(args) => dump(&client, &args).await,
        DebugCommand::Residuals(args) => residual::show_key(&client, args).await,
    }
}

async fn dump(client: &Client, args: &DumpArgs) -> CliResult<Report> {
    let partition = check_partition(&client.view(), args.partition)?.0;
    let rows = client
        .dump_all(args.node, partition, args.hints, args.timeout)
        .await
        .map_err(|error| operator_error("a dump", &error))?;
    let node = args.node;
    let document = object! {
        schema: "atoll.dump/v1",
        node: node.to_string(),
        partition,
        hints: args.hints,
        rows: rows.iter().map(row_document).collect_vec(),
    };
    let footer = format!("\n{} rows of partition {partition} on {node}", rows.len());
    let headings = ["KEY", "HINT FOR", "STATE", "VALUES", "CONTEXT"];
    Ok(Report::table(&document, &headings, rows.iter().map(table_row), &footer))
}

/// Validates a partition number.
pub fn check_partition(view: &View, number: u32) -> CliResult<Partition> {
    let partition = u16::try_from(number).ok().map(Partition);
    partition.filter(|partition| view.partitions().contains(*partition)).ok_or_else(|| {
        let last = view.partitions().count() - 1;
        let message =
            format!("partition {number} does not exist; partitions are numbered 0 to {last}");
        CliError::refused(message)
            .hint("run `atoll ring lookup KEY` to find the partition of a key")
    })
}

/// Returns the name of a row. Its storage key ends with its bucket's ID and its record key.
fn name_of(row: &DumpedRow) -> RowName {
    let bucket = row.row.strip_suffix(&row.key[..]).and_then(|start| start.last_chunk());
    RowName::from_record_key(&row.key, bucket.is_some_and(|id| BucketId(*id).is_sorted()))
}

/// Describes the node for which a hint is stored.
fn hint_target(row: &DumpedRow) -> Option<String> {
    Some(atoll_wire::relay::describe_hint_target(NodeId(row.hint_for?)))
}

/// Decodes the state of a row. Returns `None` if it is corrupt.
fn state(row: &DumpedRow) -> Option<CrdtState> {
    CrdtState::decode(row.state.as_ref()?).ok()
}

fn row_document(row: &DumpedRow) -> impl Serialize + use<> {
    let decoded = state(row);
    let state = decoded.as_ref();
    let values = state.into_iter().flat_map(CrdtState::values).map(|(dot, value)| {
        object! {
            dot: dot.to_string(),
            ?text: printable_text(value),
            base64: BASE64.encode(value),
        }
    });
    let context = state.into_iter().flat_map(|state| state.context().iter());
    // each interval covers the actor's events in (after, last]
    let context = context.map(|interval| {
        object! {
            actor: interval.actor.to_string(),
            after: interval.lo,
            last: interval.hi,
        }
    });
    let RowName { key, sort } = name_of(row);
    object! {
        key: key.clone(),
        ?sort: sort,
        key_base64: BASE64.encode(key.as_bytes()),
        ?hint_for: hint_target(row),
        damaged: decoded.is_none(),
        unverified: row.unverified,
        deleted: state.is_some_and(CrdtState::is_tombstone),
        values: values.collect_vec(),
        context: context.collect_vec(),
    }
}

fn table_row(row: &DumpedRow) -> Vec<String> {
    let state = state(row);
    let labels = [
        (state.is_none(), "corrupt"),
        (state.as_ref().is_some_and(CrdtState::is_tombstone), "deleted"),
        (row.unverified, "unverified"),
    ];
    let labels = labels.iter().filter(|(applies, _)| *applies).map(|(_, label)| *label).join(", ");
    let values = state
        .iter()
        .flat_map(CrdtState::values)
        .map(|(dot, value)| format!("{dot}={}", preview(value)))
        .join("  ");
    cells![
        name_of(row),
        hint_target(row).unwrap_or_default(),
        labels,
        values,
        state.map_or_default(|state| state.context().to_string()),
    ]
}

/// Returns the bytes as text if they are valid UTF-8 without control characters.
fn printable_text(bytes: &[u8]) -> Option<String> {
    str::from_utf8(bytes).ok().filter(|text| !text.chars().any(char::is_control)).map(Into::into)
}

/// Formats the start of a value, as text if it is printable and in base64 otherwise.
fn preview(bytes: &[u8]) -> String {
    const PREVIEW_BYTES: usize = 64;
    let (head, more) = bytes.get(..PREVIEW_BYTES).map_or((bytes, ""), |head| (head, "..."));
    let text =
        printable_text(bytes).map(|text| text.chars().take(PREVIEW_BYTES).collect::<String>());
    text.unwrap_or_else(|| format!("base64:{}", BASE64.encode(head))) + more
}
