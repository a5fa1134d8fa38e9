//! Waits for a topology change to complete and shows its progress.
//!
//! Ctrl-C stops only the waiting; the committed change continues.

use std::{collections::BTreeSet, io::IsTerminal as _, sync::Arc, time::Duration};

use atoll_client::{Client, MovesReport, NodeId, NodeStatus, View};
use atoll_output::ring::frozen;
use atoll_ring::{MemberState, TopologyChange, Transition};
use itertools::Itertools;
use tokio::time::{Instant, sleep};

use crate::{
    CliError, CliResult,
    admin::change::{AffectedNodes, NODE_TIMEOUT, datacenters, statuses},
    terminal::output,
};

/// The interval between progress requests.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The interval between progress lines when stderr is not a terminal.
pub(crate) const PRINT_INTERVAL: Duration = Duration::from_secs(10);

/// Waits until all partitions have moved and the leaving node, if any, has been removed. After an
/// alteration, it also waits until the former owners have deleted their rows.
///
/// # Errors
/// The alteration was cancelled.
pub async fn until_complete(client: &Arc<Client>, topology_change: &TopologyChange) -> CliResult {
    let leaving = AffectedNodes::for_change(topology_change).leaving;
    let mut line = ProgressLine::default();
    loop {
        let view = client.refresh(NODE_TIMEOUT).await;
        let still_leaving = leaving
            .filter(|node| view.member(*node).is_some())
            .or_else(|| datacenters::dead_nodes(&view, topology_change).next());
        let is_alteration = topology_change.is_alteration();
        let has_moved = if is_alteration {
            !view.is_alteration_running()
        } else {
            remaining_moves(&view) == 0 && still_leaving.is_none()
        };
        if has_moved && is_alteration && is_cancelled(&view, topology_change) {
            line.clear();
            let error = CliError::other("the alteration was cancelled");
            return Err(
                error.hint("finish it with `atoll ring resume`, or add --reverse to undo it")
            );
        }
        if has_moved && (!is_alteration || is_cleaned_up(client, &view).await) {
            line.clear();
            eprintln!("done at epoch {}", view.epoch());
            return Ok(());
        }
        let reports = client.moves(NODE_TIMEOUT).await;
        let responses = reports.iter().flat_map(|(_, report)| report);
        let mut summary = progress(&view, &responses.collect_vec(), still_leaving);
        for (unreachable, _) in reports.iter().filter(|(_, report)| report.is_err()) {
            // keep it short: a wrapped line cannot be redrawn
            summary += &format!("; {unreachable} is unreachable");
        }
        line.update(&summary);
        sleep(POLL_INTERVAL).await;
    }
}

/// Returns true if an alteration that is no longer running has not reached its target.
fn is_cancelled(view: &View, change: &TopologyChange) -> bool {
    let TopologyChange::Replication(alteration) = change else {
        return view.alteration_progress().is_some();
    };
    alteration.buckets.iter().any(|(_, bucket)| {
        alteration.target(view, *bucket).map(Transition::settled) != Ok(view.replication(*bucket))
    })
}

/// Returns true if every live member has this view, and no rows that it does not own.
async fn is_cleaned_up(client: &Arc<Client>, view: &View) -> bool {
    let is_dead = |node: &NodeId| view.member(*node).is_none_or(|it| it.state == MemberState::Dead);
    let is_current =
        |status: &Option<NodeStatus>| status.as_ref().is_some_and(|it| it.epoch >= view.epoch().0);
    statuses(client, view).await.iter().all(|(node, status)| is_dead(node) || is_current(status))
        && client.moves(NODE_TIMEOUT).await.iter().all(|(node, report)| {
            is_dead(node) || report.as_ref().is_ok_and(|report| report.orphans == 0)
        })
}

/// Returns the number of partitions that are moving or waiting to move.
pub fn remaining_moves(view: &View) -> usize {
    view.moves().len()
        + view
            .scheduled_moves()
            .keys()
            .filter(|partition| !view.moves().contains_key(partition))
            .count()
}

/// Formats the progress as one line.
fn progress(view: &View, reports: &[&MovesReport], still_leaving: Option<NodeId>) -> String {
    let moving = view.moves().len();
    let remaining = remaining_moves(view);
    let pending = remaining - moving;
    let mut line = match (remaining, still_leaving) {
        (0, Some(node)) => {
            let hints: u64 = reports.iter().map(|report| report.hints).sum();
            format!("{node} has handed off all partitions and is leaving; {hints} hints pending")
        }
        (0, None) => {
            let orphans: u64 = reports.iter().map(|report| report.orphans).sum();
            format!("all partitions have moved; {orphans} rows await handoff from former owners")
        }
        _ => format!("{moving} partitions moving, {pending} pending"),
    };
    let moves = reports.iter().filter_map(|report| report.decode_moves()).flatten().collect_vec();
    let keys: u64 = moves.iter().filter(|entry| entry.is_joining).map(|entry| entry.keys.0).sum();
    if keys > 0 {
        line += &format!(", {keys} keys copied");
    }
    let awaited: BTreeSet<u32> = moves.iter().filter_map(|entry| entry.waits_for).collect();
    if !awaited.is_empty() {
        line += &format!(", waiting for {}", output::list(awaited.into_iter().map(NodeId)));
    }
    if let Some(reason) = frozen(reports) {
        line += &format!(" (blocked: {reason})");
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
            if self.printed_at.is_none() {
                eprintln!("waiting; Ctrl-C stops only the waiting, and the work continues");
            }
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
