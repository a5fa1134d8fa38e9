//! `atoll ring moves` and `atoll ring cancel`: what is on its way, and how to stop it.

use std::{collections::BTreeMap, sync::Arc};

use atoll_client::Client;
use atoll_output::moves::{Moves, Moving};
use atoll_ring::{Command, Rejected, Wish};
use clap::Args;

use crate::{
    change::{
        self, ANSWER_LIMIT, confirm, plan as shown, propose, rejected, view_of,
        watch::{self, left},
    },
    exit::Result,
    output::{self, Format, cells, object},
};

/// How to look.
#[derive(Args)]
#[command(after_help = "\
Examples:
  atoll ring moves
  atoll ring moves --watch            stays until nothing moves any more; Ctrl-C ends only the looking

A partition that waits for a node moves on when that node is back, or was declared dead. Nothing else waits for it.")]
pub struct MovesArgs {
    /// Stay, with one line that says how far it is, until nothing moves
    #[arg(long)]
    watch: bool,
}

/// Whether to ask.
#[derive(Args)]
#[command(after_help = "\
Example:
  atoll ring cancel

Partitions that are under way stay with their old owners, those that wait are not moved, and nodes that were leaving
stay. What has arrived stays where it is: atoll cluster rebalance evens that out, or wish the change again.")]
pub struct CancelArgs {
    /// Do it without asking
    #[arg(short, long)]
    yes: bool,
}

/// Shows what moves.
pub async fn run(args: &MovesArgs, cluster: Option<&str>, format: Format) -> Result<()> {
    let client = change::connect(cluster).await?;
    let done = match args.watch {
        true => watch::until_still(&client, &Wish::Rebalance).await,
        false => show(&client, format).await,
    };
    client.close().await;
    done
}

async fn show(client: &Arc<Client>, format: Format) -> Result<()> {
    let view = client.view();
    let (mut reports, mut last_error) = (BTreeMap::new(), None);
    for (node, answer) in client.moves(ANSWER_LIMIT).await {
        match answer {
            Ok(report) => drop(reports.insert(node, report)),
            Err(error) => last_error = Some(error),
        }
    }
    if let (true, Some(error)) = (reports.is_empty(), last_error) {
        return Err(change::not_asked(&error));
    }
    let document = Moves::of(&view, &reports);
    if format == Format::Table && document.moving.is_empty() {
        println!("{}", in_one_line(&document));
    } else {
        let beneath = format!("\n{}", in_one_line(&document));
        output::table(format, &document, HEADINGS, document.moving.iter().map(row), &beneath);
    }
    Ok(())
}

const HEADINGS: &[&str] = &["PARTITION", "FROM", "TO", "KEYS", "BYTES", "STATE"];

fn row(one: &Moving) -> Vec<String> {
    let names = |names: &[String]| if names.is_empty() { "-".into() } else { names.join(",") };
    let state = match (one.waits_for.is_empty(), one.copied) {
        (false, _) => format!("waits for {}", one.waits_for.join(", ")),
        (true, true) => "copied".into(),
        (true, false) => "copying".into(),
    };
    let keys = format!("{}/{}", one.keys, one.keys_estimated.max(one.keys));
    cells![one.partition, names(&one.from), names(&one.to), keys, shown::bytes(one.bytes), state]
}

fn in_one_line(document: &Moves) -> String {
    let Moves { moving, waiting, strays, silent, epoch, .. } = document;
    let mut line = match moving.len() + waiting.len() {
        0 => format!("nothing moves, epoch {epoch}"),
        _ => format!(
            "{} partitions moving, {} waiting for their turn, epoch {epoch}",
            moving.len(),
            waiting.len()
        ),
    };
    if *strays > 0 {
        line.push_str(&format!("; {strays} rows are still to be handed over by former owners"));
    }
    if !silent.is_empty() {
        line.push_str(&format!("; {} did not answer", silent.join(", ")));
    }
    if let Some(why) = &document.frozen {
        line.push_str(&format!("; frozen: {why}"));
    }
    line
}

/// Stops what moves.
pub async fn cancel(args: CancelArgs, cluster: Option<&str>, format: Format) -> Result<()> {
    let client = change::connect(cluster).await?;
    let done = cancel_now(&client, args.yes, format).await;
    client.close().await;
    done
}

async fn cancel_now(client: &Arc<Client>, yes: bool, format: Format) -> Result<()> {
    let view = client.view();
    let moving = view.moves().len();
    let waiting = left(&view) - moving;
    if moving + waiting == 0 {
        return Err(rejected(&Rejected::NothingMoves));
    }
    if !yes {
        eprintln!(
            "{moving} partitions that are under way would stay with their old owners, {waiting} would not be \
             moved, and nodes that are leaving would stay."
        );
        confirm("Stop them?")?;
    }
    let epoch = propose(client, &Command::Cancel).await?;
    let now = view_of(client, epoch).await?;
    let document = object! {
        schema: "atoll.ring-cancel/v1",
        cluster: now.cluster().to_string(),
        epoch: epoch.0,
        moving,
        waiting,
    };
    let said = format!(
        "\x1b[1mstopped\x1b[0m as epoch {epoch}. What has arrived stays where it is; to go on later:\n  \
         atoll cluster rebalance"
    );
    output::answer(format, &document, epoch, said);
    Ok(())
}

#[cfg(test)]
mod tests {
    use atoll_client::{MoveReport, MovesReport, NodeId, View};
    use atoll_ring::{ClusterId, Entry, Epoch, Member, MemberState, Partition, Partitions, Plan};

    use super::*;

    /// A view in which `n2` leaves and the first partition of that is under way.
    fn leaving() -> (View, Partition) {
        let members = (1..=4).map(|id: u16| Member {
            id: NodeId(id.into()),
            incarnation: 0,
            address: ([127, 0, 0, 1], 7400 + id).into(),
            zone: "z1".into(),
            weight: 1,
            state: MemberState::Active,
        });
        let partitions = Partitions::new(64).unwrap();
        let members = members.collect();
        let (view, _) = View::create(ClusterId([7; 16]), partitions, 3, members).unwrap();
        let plan = Plan::of(&view, &Wish::Leave { node: NodeId(2) }).unwrap();
        let first = plan.order[0];
        let at = |epoch, command| Entry { epoch: Epoch(epoch), at_ms: 0, command };
        let view = view.apply(&at(2, plan.command())).unwrap();
        (view.apply(&at(3, Command::Begin { partitions: vec![first] })).unwrap(), first)
    }

    /// What joins counts as copied; what the leaving side says, and what belongs to another move, does not. Who holds it up
    /// is named once.
    #[test]
    fn how_far_a_partition_is() {
        let (view, partition) = leaving();
        let one = |joins, session, waits_for| MoveReport {
            partition: partition.0,
            session,
            joins,
            keys: (10, 40),
            bytes: 1000,
            done: false,
            waits_for,
        };
        let with =
            |moves: &[MoveReport]| MovesReport { strays: 2, ..Default::default() }.with(moves);
        let reports = BTreeMap::from([
            (NodeId(1), with(&[one(true, 3, Some(2))])),
            (NodeId(2), with(&[one(false, 3, Some(2))])),
            (NodeId(3), with(&[one(true, 2, Some(9))])),
        ]);
        let document = Moves::of(&view, &reports);
        let [moving] = &document.moving[..] else { panic!("one is under way") };
        assert_eq!((moving.keys, moving.keys_estimated, moving.bytes), (10, 40, 1000));
        assert_eq!((&moving.waits_for, moving.copied), (&vec!["n2".to_owned()], false));
        assert_eq!(moving.from, ["n2"]);
        assert_eq!(document.waiting.len(), view.wanted().len());
        assert_eq!(row(moving)[5], "waits for n2");
        let line = in_one_line(&document);
        for word in ["1 partitions moving", "6 rows", "n4 did not answer", "epoch 3"] {
            assert!(line.contains(word), "{line}");
        }
    }
}
