//! `atoll ring moves`, `cancel` and `resume`: show, cancel and resume partition moves.

use std::collections::BTreeMap;

use atoll_output::moves::{MoveDocument, MovesDocument};
use atoll_ring::{MembershipCommand, Rejected, TopologyChange};
use clap::Args;

use crate::{
    CliResult, Context, Report,
    admin::change::{
        self, NODE_TIMEOUT,
        change_request::ChangeOptions,
        confirm, plan as plan_output, propose,
        watch::{self, remaining_moves},
    },
    cells, object,
};

/// The arguments of `atoll ring moves`.
#[derive(Args)]
#[command(after_help = "\
Examples:
  atoll ring moves
  atoll ring moves --watch            wait for all moves to finish; Ctrl-C does not cancel them

A move that is waiting for a node resumes when the node returns or is declared dead. It does not
block other moves.")]
pub struct MovesArgs {
    /// Show the progress until all moves have finished
    #[arg(long)]
    watch: bool,
}

/// The arguments of `atoll ring cancel`.
#[derive(Args)]
#[command(after_help = "\
Example:
  atoll ring cancel

Partitions that are moving or waiting to move stay with their current owners, and leaving nodes
remain members. Completed moves are not reverted. Afterwards, run `atoll cluster rebalance` or
request the change again. A cancelled `bucket alter` continues with `atoll ring resume`.")]
pub struct CancelArgs {
    /// Do not prompt for confirmation
    #[arg(short, long)]
    yes: bool,
}

/// The arguments of `atoll ring resume`.
#[derive(Args)]
#[command(after_help = "\
Examples:
  atoll ring resume --wait
  atoll ring resume --reverse --wait

After a cancelled `atoll bucket alter --n` or `--datacenters`, the finished partitions have the new
replication and the others the old one. No other alteration can start until this command has made
them equal.")]
pub struct ResumeArgs {
    /// Return the finished partitions to the previous N and datacenters
    #[arg(long)]
    reverse: bool,

    #[command(flatten)]
    options: ChangeOptions,
}

/// Runs `atoll ring resume`.
pub async fn resume(args: ResumeArgs, cx: &Context) -> CliResult<Report> {
    args.options.apply(TopologyChange::ResumeAlteration { reverse: args.reverse }, cx).await
}

/// Runs `atoll ring moves`.
pub async fn run(args: &MovesArgs, cx: &Context) -> CliResult<Report> {
    let client = cx.connect_current().await?;
    if args.watch {
        watch::until_complete(&client, &TopologyChange::Rebalance).await?;
        return Ok(Report::default());
    }
    let view = client.view();
    let mut reports = BTreeMap::new();
    let mut last_error = None;
    for (node, response) in client.moves(NODE_TIMEOUT).await {
        match response {
            Ok(report) => drop(reports.insert(node, report)),
            Err(error) => last_error = Some(error),
        }
    }
    if reports.is_empty()
        && let Some(error) = last_error
    {
        return Err(change::request_error(&error));
    }
    let document = MovesDocument::from_reports(&view, &reports);
    let separator = if document.moving.is_empty() { "" } else { "\n" };
    let footer = format!("{separator}{}", summary_line(&document));
    Ok(Report::table(&document, HEADINGS, document.moving.iter().map(row), &footer)
        .without_empty_table())
}

const HEADINGS: &[&str] = &["PARTITION", "FROM", "TO", "KEYS", "BYTES", "STATE"];

fn row(entry: &MoveDocument) -> Vec<String> {
    let names = |names: &[String]| if names.is_empty() { "-".into() } else { names.join(",") };
    let state = match &entry.waits_for[..] {
        [] if entry.copied => "copied".into(),
        [] => "copying".into(),
        nodes => format!("waiting for {}", nodes.join(", ")),
    };
    let keys = format!("{}/{}", entry.keys, entry.keys_estimated.max(entry.keys));
    cells![
        entry.partition,
        names(&entry.from),
        names(&entry.to),
        keys,
        plan_output::format_bytes(entry.bytes),
        state
    ]
}

fn summary_line(document: &MovesDocument) -> String {
    let MovesDocument { moving, waiting, orphans, unreachable, epoch, .. } = document;
    let mut line = match moving.len() + waiting.len() {
        0 => format!("no moves in progress, epoch {epoch}"),
        _ => {
            format!("{} partitions moving, {} pending, epoch {epoch}", moving.len(), waiting.len())
        }
    };
    if *orphans > 0 {
        line += &format!("; {orphans} rows await handoff from former owners");
    }
    if !unreachable.is_empty() {
        line += &format!("; {} did not respond", unreachable.join(", "));
    }
    if let Some(reason) = &document.frozen {
        line += &format!("; blocked: {reason}");
    }
    line
}

/// Runs `atoll ring cancel`.
pub async fn cancel(args: CancelArgs, cx: &Context) -> CliResult<Report> {
    let client = cx.connect_current().await?;
    let view = client.view();
    let moving = view.moves().len();
    let waiting = remaining_moves(&view) - moving;
    if moving + waiting == 0 {
        return Err(Rejected::NothingMoves.into());
    }
    if !args.yes {
        eprintln!(
            "{moving} moving and {waiting} pending partitions will stay with their current owners, \
             and leaving nodes will remain members."
        );
        confirm("Cancel these moves?")?;
    }
    let epoch = propose(&client, &MembershipCommand::Cancel).await?;
    let document = object! {
        schema: "atoll.ring-cancel/v1",
        cluster: view.cluster(),
        epoch,
        moving,
        waiting,
    };
    let next = match (view.is_alteration_running(), client.view().alteration_progress()) {
        (true, Some(_)) => {
            "To continue later, or with --reverse to undo them, run:\n  atoll ring resume"
        }
        (true, None) => "The buckets are unchanged.",
        (false, _) => "To rebalance later, run:\n  atoll cluster rebalance",
    };
    let summary = format!(
        "\x1b[1mcancelled\x1b[0m at epoch {epoch}. Completed moves were not reverted. {next}"
    );
    Ok(Report::new(&document, epoch, summary))
}

#[cfg(test)]
mod tests {
    use atoll_client::{MoveReport, MovesReport, NodeId, View};
    use atoll_ring::{
        ClusterId, Epoch, Member, MemberState, MembershipEntry, Partition, Partitions,
        RebalancePlan,
    };

    use super::*;

    /// Returns a view in which `n2` is leaving and its first partition is moving.
    fn leaving() -> (View, Partition) {
        let members = (1..=4).map(|id: u16| Member {
            id: NodeId(id.into()),
            incarnation: 0,
            address: ([127, 0, 0, 1], 7400 + id).into(),
            client_address: None,
            datacenter: atoll_ring::Datacenter::default(),
            zone: "z1".into(),
            weight: 1,
            state: MemberState::Active,
        });
        let partitions = Partitions::new(64).unwrap();
        let members = members.collect();
        let (view, _) = View::create(ClusterId([7; 16]), partitions, 3, members).unwrap();
        let plan = RebalancePlan::new(&view, &TopologyChange::Leave { node: NodeId(2) }).unwrap();
        let first = plan.order[0];
        let entry_at = |epoch, command| MembershipEntry { epoch: Epoch(epoch), at_ms: 0, command };
        let view = view.apply(&entry_at(2, plan.command())).unwrap();
        (
            view.apply(&entry_at(3, MembershipCommand::Begin { partitions: vec![first] })).unwrap(),
            first,
        )
    }

    /// Reports from the leaving side and from other moves are ignored. A blocking node is listed
    /// once.
    #[test]
    fn move_progress_counts_only_the_joining_owner() {
        let (view, partition) = leaving();
        let move_report = |is_joining, session, waits_for| MoveReport {
            partition: partition.0,
            session,
            is_joining,
            keys: (10, 40),
            bytes: 1000,
            done: false,
            waits_for,
        };
        let report_with = |moves: &[MoveReport]| {
            MovesReport { orphans: 2, ..Default::default() }.with_moves(moves)
        };
        let reports = BTreeMap::from([
            (NodeId(1), report_with(&[move_report(true, 3, Some(2))])),
            (NodeId(2), report_with(&[move_report(false, 3, Some(2))])),
            (NodeId(3), report_with(&[move_report(true, 2, Some(9))])),
        ]);
        let document = MovesDocument::from_reports(&view, &reports);
        let [moving] = &document.moving[..] else { panic!("one partition is moving") };
        assert_eq!((moving.keys, moving.keys_estimated, moving.bytes), (10, 40, 1000));
        assert_eq!((&moving.waits_for, moving.copied), (&vec!["n2".to_owned()], false));
        assert_eq!(moving.from, ["n2"]);
        assert_eq!(document.waiting.len(), view.scheduled_moves().len());
        assert_eq!(row(moving)[5], "waiting for n2");
        let line = summary_line(&document);
        for expected in ["1 partitions moving", "6 rows", "n4 did not respond", "epoch 3"] {
            assert!(line.contains(expected), "{line}");
        }
    }
}
