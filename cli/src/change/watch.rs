//! Waits for a topology change to complete and shows its progress.
//!
//! Ctrl-C stops only the waiting; the committed change continues.

use std::{collections::BTreeSet, io::IsTerminal as _, sync::Arc, time::Duration};

use atoll_client::{Client, MovesReport, NodeId, View};
use atoll_output::ring::frozen;
use atoll_ring::{Partition, TopologyChange};
use tokio::time::{Instant, sleep};

use crate::{
    CliResult,
    change::{AffectedNodes, NODE_TIMEOUT, datacenters},
    output,
};

/// The interval between progress requests.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The interval between progress lines when stderr is not a terminal.
const PRINT_INTERVAL: Duration = Duration::from_secs(10);

/// Waits until all partitions have moved and the leaving node, if any, has been removed.
pub async fn until_complete(
    client: &Arc<Client>,
    topology_change: &TopologyChange,
) -> CliResult<()> {
    let leaving = AffectedNodes::for_change(topology_change).leaving;
    let mut line = ProgressLine::default();
    loop {
        let view = client.refresh(NODE_TIMEOUT).await;
        let still_leaving = leaving.filter(|node| view.member(*node).is_some());
        let still_leaving =
            still_leaving.or_else(|| datacenters::dead_nodes(&view, topology_change).next());
        if remaining_moves(&view) == 0 && still_leaving.is_none() {
            line.clear();
            eprintln!("done at epoch {}", view.epoch());
            return Ok(());
        }
        let reports = client.moves(NODE_TIMEOUT).await;
        let responses = reports.iter().filter_map(|(_, report)| report.as_ref().ok());
        let mut summary = progress(&view, &responses.collect::<Vec<_>>(), still_leaving);
        for (unreachable, _) in reports.iter().filter(|(_, report)| report.is_err()) {
            // keep it short: a wrapped line cannot be redrawn
            summary += &format!("; {unreachable} is unreachable");
        }
        line.update(&summary);
        sleep(POLL_INTERVAL).await;
    }
}

/// Returns the number of partitions that are moving or waiting to move.
pub fn remaining_moves(view: &View) -> usize {
    let is_waiting = |partition: &&Partition| !view.moves().contains_key(partition);
    view.moves().len() + view.scheduled_moves().keys().filter(is_waiting).count()
}

/// Formats the progress as one line.
pub fn progress(view: &View, reports: &[&MovesReport], still_leaving: Option<NodeId>) -> String {
    let (moving, pending) = (view.moves().len(), remaining_moves(view) - view.moves().len());
    let mut line = match (remaining_moves(view), still_leaving) {
        (0, Some(node)) => {
            let hints: u64 = reports.iter().map(|report| report.hints).sum();
            format!("{node} has handed off all partitions and is leaving; {hints} hints pending")
        }
        (_, _) => format!("{moving} partitions moving, {pending} pending"),
    };
    let moves: Vec<_> =
        reports.iter().filter_map(|report| report.decode_moves()).flatten().collect();
    let keys: u64 = moves.iter().filter(|entry| entry.is_joining).map(|entry| entry.keys.0).sum();
    if keys > 0 {
        line.push_str(&format!(", {keys} keys copied"));
    }
    let awaited: BTreeSet<u32> = moves.iter().filter_map(|entry| entry.waits_for).collect();
    if !awaited.is_empty() {
        line += &format!(", waiting for {}", output::list(awaited.into_iter().map(NodeId)));
    }
    if let Some(reason) = frozen(reports) {
        line.push_str(&format!(" (blocked: {reason})"));
    }
    line
}

/// A progress line that is redrawn on a terminal and printed periodically otherwise.
#[derive(Default)]
pub struct ProgressLine {
    printed_at: Option<Instant>,
}

impl ProgressLine {
    /// Shows the current progress.
    pub fn update(&mut self, text: &str) {
        let now = Instant::now();
        if std::io::stderr().is_terminal() {
            eprint!("\r\x1b[2K{text} ");
        } else if self.printed_at.is_none_or(|before| now >= before + PRINT_INTERVAL) {
            eprintln!("{text}");
        } else {
            return;
        }
        self.printed_at = Some(now);
    }

    /// Erases the line from the terminal.
    pub fn clear(&self) {
        if std::io::stderr().is_terminal() && self.printed_at.is_some() {
            eprint!("\r\x1b[2K");
        }
    }
}
