//! `atoll cluster recover`: restarts the membership log from one node's copy after the permanent
//! loss of a majority of the voters.
//!
//! This is the only command that can undo a committed change: changes known only to the lost voters
//! disappear. It therefore requires the highest remaining epoch, a frozen ring and a typed
//! confirmation, and it records the recovery in the log. It runs on the host of a stopped node and
//! modifies that node's data directory.

use std::{path::PathBuf, sync::Arc, time::SystemTime};

use atoll_client::{Client, NodeId};
use atoll_node::storage::directory::DirectoryError;
use atoll_node_process::{NodeConfig, NodeRunError, QuorumRecovery, RecoveryError};
use atoll_output::ring::{frozen, frozen_message};
use atoll_wire::unix_ms;
use clap::{Args, ValueHint};
use itertools::Itertools;

use super::{removals, restore_access::AccessReport};
use crate::{
    CliError, CliResult, Context, Report,
    admin::change::{NODE_TIMEOUT, prompt, responding, statuses},
    object,
    terminal::output,
};

/// The arguments of `atoll cluster recover`.
#[derive(Args)]
#[command(after_help = "\
Example, on the host of n3:
  atoll status                                 find the node with the highest epoch
  (stop n3)
  atoll cluster recover --from n3 --config /etc/atoll/n3/node.toml
  (start n3)

Use this command only if a majority of the voters is permanently lost. If they can be restarted, do
that instead; only topology changes are blocked in the meantime. Wipe a lost voter before it is ever
started again.

The --from node must have the highest epoch and must be stopped. It becomes the only voter, the
other nodes adopt its view, and new voters are added automatically. Changes known only to the lost
voters are discarded. Data is not affected. The recovery is recorded in the membership log.")]
pub struct RecoverArgs {
    /// Node whose membership log is kept; must have the highest epoch
    #[arg(long, value_name = "NODE")]
    from: NodeId,

    /// Configuration file of that node
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    config: PathBuf,

    /// Do not prompt for confirmation
    #[arg(short, long)]
    yes: bool,
}

/// Runs the command.
pub async fn run(args: RecoverArgs, cx: &Context) -> CliResult<Report> {
    let from = args.from;
    let profile = cx.profile()?;
    let mut config = NodeConfig::load(&args.config).map_err(CliError::unchanged)?;
    config.node =
        atoll_node_process::known_node(&config).map_err(CliError::unchanged)?.unwrap_or(from);
    if config.node != from {
        let path = args.config.display();
        let message = format!("{path} is the configuration of {}, not of {from}", config.node);
        let hint = "pass the configuration file of the --from node";
        return Err(CliError::unchanged(message).hint(hint));
    }
    // the remaining nodes may show that recovery is unsafe; proceed if none responds
    let mut survivors = Vec::new();
    if let Ok(client) = Client::connect(&profile).await {
        survivors = check_preconditions(&cx.adopt(client), from).await?;
    }
    let failed = |error| recovery_error(from, &error);
    let recovery = QuorumRecovery::open(config.clone(), profile.cluster).map_err(failed)?;
    let cluster = recovery.view().cluster();
    let epoch = recovery.view().epoch();
    let advice = if recovery.view().has_several_datacenters() {
        "\nor an entire lost datacenter:\n  atoll cluster leave --dead --datacenter NAME"
    } else {
        ""
    };
    let mut access = recovery.access().map_err(failed)?;
    for file in [&profile.certificate, &config.key] {
        access.join(&removals::load_near(file, profile.cluster));
    }
    if let Ok(client) = Client::connect(&profile).await {
        let view = cx.adopt(client).refresh(NODE_TIMEOUT).await;
        if view.epoch() > epoch {
            let message = format!(
                "{from} is at epoch {epoch}, but other nodes are at epoch {}",
                view.epoch()
            );
            return Err(CliError::unchanged(message)
                .hint("use the node with the highest epoch for --from; see `atoll status`"));
        }
    }
    let lost = output::list(
        recovery
            .view()
            .voters()
            .iter()
            .filter(|voter| **voter != from && !survivors.contains(voter)),
    );
    eprintln!(
        "The membership log of cluster {cluster} will continue from {from} at epoch {epoch}."
    );
    if !lost.is_empty() {
        eprintln!(
            "These voters do not respond: {lost}. Changes known only to them will be discarded. \
             Wipe the lost ones before they are ever started again."
        );
    }
    eprintln!(
        "Revocations and ungrants that are known only to lost nodes and not recorded on this host \
         will also be discarded. {from} will have:\n{}",
        AccessReport::new(&access, &config).lines()
    );
    if !args.yes && prompt(&format!("Type {from} to confirm: "))?.trim() != from.to_string() {
        return Err(CliError::other("aborted; nothing was changed"));
    }
    recovery.apply_removals(&access).await.map_err(failed)?;
    let epoch = recovery.commit(unix_ms(SystemTime::now())).await.map_err(failed)?;
    let document = object! {
        schema: "atoll.cluster-recover/v1",
        cluster,
        from: from.to_string(),
        epoch,
    };
    let summary = format!(
        "\x1b[1mrecovered\x1b[0m from {from} at epoch {epoch}. Start it, then remove each lost \
         node:\n  atoll cluster leave --dead NODE{advice}"
    );
    Ok(Report::new(&document, epoch, summary))
}

/// Checks with the remaining nodes that `from` is stopped and the ring is frozen. Returns the
/// nodes that responded.
async fn check_preconditions(client: &Arc<Client>, from: NodeId) -> CliResult<Vec<NodeId>> {
    let view = client.refresh(NODE_TIMEOUT).await;
    let (statuses, reports) = tokio::join!(statuses(client, &view), client.moves(NODE_TIMEOUT));
    let survivors = responding(&statuses).map(|(node, _)| node).collect_vec();
    if survivors.contains(&from) {
        let message = format!("{from} is still running");
        return Err(CliError::unchanged(message).hint(format!("stop {from} and retry")));
    }
    let responses = reports.iter().flat_map(|(_, report)| report).collect_vec();
    match frozen(&responses) {
        Some(reason) => {
            eprintln!("{}", frozen_message(reason));
            Ok(survivors)
        }
        None if responses.is_empty() => Ok(survivors),
        None => Err(CliError::unchanged(
            "the ring is not frozen: a majority of the voters is reachable",
        )
        .hint("atoll status")),
    }
}

fn recovery_error(from: NodeId, error: &RecoveryError) -> CliError {
    let failed = CliError::unchanged(error);
    match error {
        RecoveryError::Open(
            NodeRunError::Directory(DirectoryError::Format { .. })
            | NodeRunError::Engine { .. }
            | NodeRunError::Isolated(_),
        ) => failed,
        RecoveryError::Open(_) => {
            failed.hint(format!("stop {from}, and check that --config is its configuration file"))
        }
        RecoveryError::Rejected(_) | RecoveryError::NoData(_) => {
            failed.hint("use the intact node with the highest epoch instead")
        }
    }
}
