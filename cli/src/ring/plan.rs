//! `atoll cluster ... --dry-run` and `atoll ring commit`: a change in two steps, with a plan file
//! that can be reviewed in between.

use std::{
    io::IsTerminal as _,
    path::{Path, PathBuf},
};

use atoll_ring::{ClusterId, Plan, Rejected, Wish};
use atoll_transport::small_file::{self, VIEW_BYTES_MAX};
use clap::{Args, ValueHint};
use serde::{Deserialize, Serialize};

use crate::{
    change::{
        self, Commit, Stale, check_dead,
        plan::{self as shown, Cost},
        rejected, statuses,
    },
    exit::{Failed, Result},
    output::{self, Format},
};

/// Which plan.
#[derive(Args)]
#[command(after_help = "\
Example:
  atoll cluster join n4 --dry-run > join.plan
  atoll ring commit join.plan --yes --wait

A plan is valid for one epoch: any change that is committed in between invalidates it.")]
pub struct CommitArgs {
    /// The output of `atoll cluster ... --dry-run`
    #[arg(value_name = "FILE", value_hint = ValueHint::FilePath)]
    file: PathBuf,

    #[command(flatten)]
    commit: Commit,
}

/// A plan as it is written.
#[derive(Serialize, Deserialize)]
struct Document<S> {
    schema: String,
    cluster: ClusterId,
    /// For people; what is committed is the plan.
    means: S,
    plan: Plan,
}

const SCHEMA: &str = "atoll.ring-plan/v1";

/// Shows the plan for a change. Writes it as JSON if the standard output is not a terminal.
pub async fn dry_run(wish: &Wish, cluster: Option<&str>, format: Format) -> Result<()> {
    let client = change::connect(cluster).await?;
    let view = client.view();
    let plan = Plan::of(&view, wish).map_err(|why| rejected(&why))?;
    let statuses = statuses(&client, &view).await;
    client.close().await;
    check_dead(wish, &statuses)?;
    let cost = Cost::of(&view, &plan, &statuses);
    if format == Format::Table && std::io::stdout().is_terminal() {
        shown::print(&view, &plan, &cost, &statuses);
        return Ok(());
    }
    if format != Format::Json {
        shown::print_beside(&view, &plan, &cost, &statuses);
    }
    output::json(&Document {
        schema: SCHEMA.into(),
        cluster: view.cluster(),
        means: shown::in_numbers(&plan, &cost),
        plan,
    });
    Ok(())
}

/// Commits a plan that was written before.
pub async fn commit(args: CommitArgs, cluster: Option<&str>, format: Format) -> Result<()> {
    let document = read(&args.file)?;
    let client = change::connect(cluster).await?;
    let view = client.view();
    let done = match check(&document, view.cluster(), view.epoch()) {
        Ok(()) => {
            let plan = &document.plan;
            change::show_and_commit(&client, &view, plan, Stale::Refuse, args.commit, format).await
        }
        Err(error) => Err(error),
    };
    client.close().await;
    done
}

/// Whether a plan was made for this cluster as it is.
fn check(
    document: &Document<serde::de::IgnoredAny>,
    cluster: ClusterId,
    now: atoll_ring::Epoch,
) -> Result<()> {
    if document.cluster != cluster {
        let what =
            format!("this plan was made for cluster {}, and this is {cluster}", document.cluster);
        return Err(Failed::unchanged(what).hint("another --cluster, or a plan for this one"));
    }
    if document.plan.base != now {
        return Err(rejected(&Rejected::OtherEpoch { made_for: document.plan.base, now }));
    }
    Ok(())
}

fn read(path: &Path) -> Result<Document<serde::de::IgnoredAny>> {
    let refused = |why: String| {
        Failed::refused(format!("{}: {why}", path.display()))
            .hint("atoll cluster … --dry-run > FILE makes one")
    };
    let text = small_file::read_text(path, VIEW_BYTES_MAX)
        .map_err(|error| refused(format!("cannot be read: {error}")))?;
    let document: Document<serde::de::IgnoredAny> = serde_json::from_str(&text)
        .map_err(|error| refused(format!("is no plan: {}", small_file::in_short(error))))?;
    if document.schema != SCHEMA {
        return Err(refused(format!("is {}, and this program reads {SCHEMA}", document.schema)));
    }
    Ok(document)
}

#[cfg(test)]
mod tests {
    use atoll_ring::{Epoch, Member, MemberState, NodeId, Partitions, View};

    use super::*;
    use crate::exit::Exit;

    fn plan() -> (ClusterId, Plan) {
        let members = (1..=4).map(|id: u16| Member {
            id: NodeId(id.into()),
            incarnation: 0,
            address: ([127, 0, 0, 1], 7400 + id).into(),
            zone: "z1".into(),
            weight: 1,
            state: MemberState::Active,
        });
        let cluster = ClusterId([7; 16]);
        let partitions = Partitions::new(64).unwrap();
        let (view, _) = View::create(cluster, partitions, 3, members.collect()).unwrap();
        (cluster, Plan::of(&view, &Wish::Leave { node: NodeId(2) }).unwrap())
    }

    /// A plan reads back from its file as itself. Of another cluster, or of another epoch, it is refused with the number
    /// for that and what to type.
    #[test]
    fn from_the_file_and_stale() {
        let (cluster, plan) = plan();
        assert!(!plan.moves.is_empty());
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("leave.plan");
        let means = shown::in_numbers(&plan, &Cost::default());
        let document = Document { schema: SCHEMA.into(), cluster, means, plan: plan.clone() };
        std::fs::write(&path, serde_json::to_string_pretty(&document).unwrap()).unwrap();
        let document = read(&path).unwrap();
        assert_eq!(document.plan, plan);
        check(&document, cluster, Epoch(1)).unwrap();
        for (cluster, now, word) in
            [(cluster, Epoch(2), "made for epoch 1"), (ClusterId([8; 16]), Epoch(1), "0808")]
        {
            let failed = check(&document, cluster, now).unwrap_err();
            assert_eq!(failed.exit, Exit::Refused);
            assert!(failed.what.contains(word) && failed.what.contains("nothing was changed"));
            assert!(failed.hint.is_some());
        }
        for text in ["", "{}", "not JSON"] {
            std::fs::write(&path, text).unwrap();
            assert_eq!(read(&path).err().unwrap().exit, Exit::Refused);
        }
    }
}
