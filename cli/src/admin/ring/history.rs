//! `atoll ring history`: lists past topology changes by epoch.

use atoll_client::{Client, View};
use atoll_ring::{Epoch, MembershipEntry};
use clap::Args;
use itertools::Itertools;

use crate::{
    CliResult, Context, Report,
    admin::change::{self, NODE_TIMEOUT},
    cells, object,
    terminal::output,
};

/// The arguments of `atoll ring history`.
#[derive(Args)]
#[command(after_help = "\
Examples:
  atoll ring history                  show the last 50 changes
  atoll ring history --after 100 --lines 1000

Timestamps come from the clock of the node that wrote each entry. Nodes return at most the last 64
entries, and none that precede a large entry, such as a change that moves many partitions. The
output notes any missing entries.")]
pub struct HistoryArgs {
    /// Show only changes after this epoch
    #[arg(long, value_name = "EPOCH")]
    after: Option<u64>,

    /// Show at most the last N changes
    #[arg(long, value_name = "N", default_value_t = 50)]
    lines: usize,
}

/// Runs the command.
pub async fn run(args: &HistoryArgs, cx: &Context) -> CliResult<Report> {
    let client = cx.connect_current().await?;
    let view = client.view();
    let current_epoch = view.epoch().0;
    let mut entries = Vec::new();
    match args.after {
        Some(after) => entries = longest_history(&client, &view, Epoch(after)).await?,
        None => {
            // binary search for the longest history that any node can return
            let mut available = 0;
            let mut unavailable = (args.lines as u64).min(current_epoch) + 1;
            while available + 1 < unavailable {
                let depth = available.midpoint(unavailable);
                let candidate =
                    longest_history(&client, &view, Epoch(current_epoch - depth)).await?;
                if candidate.is_empty() {
                    unavailable = depth;
                } else {
                    available = depth;
                    entries = candidate;
                }
            }
        }
    }
    entries.drain(..entries.len().saturating_sub(args.lines));
    let missing_up_to = missing_up_to(
        current_epoch,
        args.after,
        args.lines,
        entries.first().map(|entry| entry.epoch.0),
    );
    let document = object! {
        schema: "atoll.ring-history/v1",
        cluster: view.cluster(),
        epoch: current_epoch,
        // requested entries up to this epoch are no longer available
        ?missing_up_to: missing_up_to,
        entries: entries.iter().map(|entry| object! {
            epoch: entry.epoch,
            at: output::timestamp(entry.at_ms),
            at_ms: entry.at_ms,
            change: entry.command.to_string(),
        }).collect_vec(),
    };
    let footer = match (missing_up_to, entries.is_empty()) {
        (None, false) => String::new(),
        (None, true) => format!("the ring is at epoch {current_epoch}"),
        (Some(epoch), _) => format!(
            "\nThe ring is at epoch {current_epoch}. Entries up to epoch {epoch} are no longer available: \
             nodes return at most the last 64 changes, and none that precede a change that moves \
             many partitions."
        ),
    };
    let headings = ["EPOCH", "TIME", "CHANGE"];
    Ok(Report::table(&document, &headings, entries.iter().map(row), &footer).without_empty_table())
}

/// Returns the epoch up to which requested entries are unavailable, or `None` if none are missing.
fn missing_up_to(
    current_epoch: u64,
    after: Option<u64>,
    lines: usize,
    first: Option<u64>,
) -> Option<u64> {
    let requested_after = current_epoch.saturating_sub(lines as u64).max(after.unwrap_or(0)).max(1);
    let available_after = first.unwrap_or(current_epoch + 1) - 1;
    (available_after > requested_after).then_some(available_after)
}

/// Returns the longest history after an epoch that any member has. Fails only if no member
/// responds.
async fn longest_history(
    client: &Client,
    view: &View,
    after: Epoch,
) -> CliResult<Vec<MembershipEntry>> {
    let mut histories = Vec::new();
    let mut error = None;
    for node in view.member_ids() {
        match client.history(node, after, NODE_TIMEOUT).await {
            Ok(entries) => histories.push(entries),
            Err(failed) => error = Some(failed),
        }
    }
    match (histories.into_iter().rev().max_by_key(Vec::len), error) {
        (None, Some(error)) => Err(change::request_error(&error)),
        (longest, _) => Ok(longest.unwrap_or_default()),
    }
}

fn row(entry: &MembershipEntry) -> Vec<String> {
    cells![entry.epoch, output::timestamp(entry.at_ms), entry.command]
}

#[cfg(test)]
mod tests {
    use atoll_ring::{MembershipCommand, NodeId, TopologyChange};

    use super::*;

    /// The initial view is not a change, and entries omitted because of `--lines` do not count as
    /// missing.
    #[test]
    fn only_unavailable_requested_entries_are_reported_as_missing() {
        let missing_up_to =
            |current_epoch, after, first| missing_up_to(current_epoch, after, 50, first);
        assert_eq!(missing_up_to(1, None, None), None);
        assert_eq!(missing_up_to(9, None, Some(2)), None);
        assert_eq!(missing_up_to(9, None, Some(6)), Some(5));
        assert_eq!(missing_up_to(9, None, None), Some(9));
        assert_eq!(missing_up_to(9, Some(5), Some(6)), None);
        assert_eq!(missing_up_to(200, None, Some(151)), None);
        assert_eq!(missing_up_to(200, Some(10), Some(180)), Some(179));
    }

    #[test]
    fn history_row_shows_epoch_time_and_change() {
        let topology_change = TopologyChange::Leave { node: NodeId(2) };
        let command =
            MembershipCommand::Change { base: Epoch(6), change: topology_change, moves: [].into() };
        let line = row(&MembershipEntry { epoch: Epoch(7), at_ms: 1000, command });
        assert_eq!(line, ["7", "1970-01-01T00:00:01Z", "decommission n2: 0 partitions to move"]);
        let finish =
            MembershipCommand::Finish { partitions: vec![(atoll_ring::Partition(1), Epoch(3))] };
        assert_eq!(finish.to_string(), "1 partition finished moving");
    }
}
