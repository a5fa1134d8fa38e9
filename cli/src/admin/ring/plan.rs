//! `atoll cluster ... --dry-run` and `atoll ring commit`: a change in two steps, with a plan file
//! that can be reviewed in between.

use std::{
    io::IsTerminal as _,
    path::{Path, PathBuf},
};

use atoll_ring::{ClusterId, RebalancePlan, Rejected, TopologyChange};
use atoll_transport::small_file::{self, VIEW_BYTES_MAX};
use clap::{Args, ValueHint};
use serde::{Deserialize, Serialize};

use crate::{
    CliError, CliResult, Context, Report,
    admin::change::{self, CommitOptions, StalePlanPolicy, check_dead, plan::PlanReview, statuses},
    terminal::output::{self, OutputFormat},
};

/// The arguments of `atoll ring commit`.
#[derive(Args)]
#[command(after_help = "\
Example:
  atoll cluster join n4 --dry-run > join.plan
  atoll ring commit join.plan --yes --wait

A plan is valid for one epoch: any change that is committed in between invalidates it.")]
pub struct CommitArgs {
    /// Plan file written by `atoll cluster ... --dry-run`
    #[arg(value_hint = ValueHint::FilePath)]
    file: PathBuf,

    #[command(flatten)]
    commit: CommitOptions,
}

/// The contents of a plan file. By default, the summary is skipped when the file is read.
#[derive(Serialize, Deserialize)]
struct PlanFile<S = serde::de::IgnoredAny> {
    schema: String,
    cluster: ClusterId,
    /// A summary for reviewers, which has no effect.
    summary: S,
    /// True if the buckets keep their N although the plan raises the replica count.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    keep_n: bool,
    plan: RebalancePlan,
}

const SCHEMA: &str = "atoll.ring-plan/v1";

/// Shows the plan for a change. Writes it as JSON if the standard output is not a terminal.
pub async fn dry_run(
    topology_change: &TopologyChange,
    keep_n: bool,
    cx: &Context,
) -> CliResult<Report> {
    let client = cx.connect_current().await?;
    let view = client.view();
    let plan = RebalancePlan::new(&view, topology_change)?;
    let statuses = statuses(&client, &view).await;
    let review = PlanReview::new(&client, &view, &plan, &statuses, keep_n).await?;
    check_dead(topology_change, &statuses)?;
    if cx.format == OutputFormat::Table && std::io::stdout().is_terminal() {
        review.print();
        return Ok(Report::default());
    }
    if cx.format != OutputFormat::Json {
        review.print_to_stderr();
    }
    output::json(&PlanFile {
        schema: SCHEMA.into(),
        cluster: view.cluster(),
        summary: review.document(),
        keep_n,
        plan,
    });
    Ok(Report::default())
}

/// Commits a saved plan.
pub async fn commit(args: CommitArgs, cx: &Context) -> CliResult<Report> {
    let document = read(&args.file)?;
    let client = cx.connect_current().await?;
    let view = client.view();
    check(&document, view.cluster(), view.epoch())?;
    let plan = &document.plan;
    let policy = StalePlanPolicy::Fail;
    let commit = CommitOptions { keep_n: document.keep_n, ..args.commit };
    change::show_and_commit(&client, &view, plan, policy, commit, cx.format).await?;
    Ok(Report::default())
}

/// Checks that a plan was created for this cluster and its current epoch.
fn check(document: &PlanFile, cluster: ClusterId, current_epoch: atoll_ring::Epoch) -> CliResult {
    if document.cluster != cluster {
        let message = format!(
            "this plan is for cluster {}, but the selected cluster is {cluster}",
            document.cluster
        );
        return Err(
            CliError::unchanged(message).hint("check --cluster, or create a plan for this cluster")
        );
    }
    if document.plan.base != current_epoch {
        return Err(Rejected::OtherEpoch {
            planned_for: document.plan.base,
            current: current_epoch,
        }
        .into());
    }
    Ok(())
}

fn read(path: &Path) -> CliResult<PlanFile> {
    let refused = |reason: String| {
        CliError::refused(format!("{}: {reason}", path.display()))
            .hint("create a plan with `atoll cluster … --dry-run > FILE`")
    };
    let text = small_file::read_text(path, VIEW_BYTES_MAX)
        .map_err(|error| refused(format!("cannot read the file: {error}")))?;
    let document: PlanFile = serde_json::from_str(&text).map_err(|error| {
        refused(format!("invalid plan: {}", small_file::truncate_message(error)))
    })?;
    if document.schema != SCHEMA {
        return Err(refused(format!("unsupported schema {}; expected {SCHEMA}", document.schema)));
    }
    Ok(document)
}

#[cfg(test)]
mod tests {
    use atoll_ring::{Epoch, Member, MemberState, NodeId, Partitions, View};

    use super::*;
    use crate::{
        admin::change::{followers::Followers, plan::CostEstimate},
        exit::Exit,
    };

    fn plan() -> (View, RebalancePlan) {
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
        let cluster = ClusterId([7; 16]);
        let partitions = Partitions::new(64).unwrap();
        let (view, _) = View::create(cluster, partitions, 3, members.collect()).unwrap();
        let plan = RebalancePlan::new(&view, &TopologyChange::Leave { node: NodeId(2) }).unwrap();
        (view, plan)
    }

    #[test]
    fn plan_file_round_trips_and_is_rejected_for_another_cluster_or_epoch() {
        let (view, plan) = plan();
        let cluster = view.cluster();
        assert!(!plan.moves.is_empty());
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("leave.plan");
        let review = PlanReview {
            view: &view,
            plan: &plan,
            statuses: &[],
            cost: CostEstimate::default(),
            buckets: Vec::new(),
            followers: Followers::default(),
        };
        let summary = review.document();
        let document =
            PlanFile { schema: SCHEMA.into(), cluster, summary, keep_n: false, plan: plan.clone() };
        std::fs::write(&path, serde_json::to_string_pretty(&document).unwrap()).unwrap();
        let document = read(&path).unwrap();
        assert_eq!(document.plan, plan);
        check(&document, cluster, Epoch(1)).unwrap();
        for (cluster, current_epoch, expected) in
            [(cluster, Epoch(2), "planned for epoch 1"), (ClusterId([8; 16]), Epoch(1), "0808")]
        {
            let failed = check(&document, cluster, current_epoch).unwrap_err();
            assert_eq!(failed.exit, Exit::Refused);
            assert!(
                failed.message.contains(expected) && failed.message.contains("nothing was changed")
            );
            assert!(failed.hint.is_some());
        }
        for text in ["", "{}", "not JSON"] {
            std::fs::write(&path, text).unwrap();
            assert_eq!(read(&path).err().unwrap().exit, Exit::Refused);
        }
    }
}
