//! `atoll cluster recover`: the majority of the voters is lost for good, and the membership log goes on from what one node
//! has.
//!
//! This is the one command that can undo what was agreed on: a change that only lost voters had is gone. So it takes the
//! highest epoch that is left and nothing less, only while the ring is frozen, only after the node's name was typed, and it
//! leaves an entry in the log. It works on the data of a node that is stopped, on that node's host.

use std::{
    path::PathBuf,
    sync::Arc,
    time::{SystemTime, UNIX_EPOCH},
};

use atoll_client::{Client, MovesReport, NodeId};
use atoll_node::{
    NodeConfig, Recovery, RecoveryError, RunError, storage::directory::DirectoryError,
};
use atoll_output::ring::{frozen, in_words};
use clap::{Args, ValueHint};

use super::{removals, restore_access::Report};
use crate::{
    change::{ANSWER_LIMIT, ask, statuses},
    exit::{Exit, Failed, Result},
    output::{self, Format, object},
    request::profile,
};

/// From whose copy.
#[derive(Args)]
#[command(after_help = "\
Example, on the host of n3:
  atoll status                                 which node has the highest epoch?
  (stop n3)
  atoll cluster recover --from n3 --config /etc/atoll/n3/node.toml
  (start n3)

Only when most voters are lost for good: their disks are gone, or will never be started again. If they can come back,
start them instead; nothing but changes of the ring waits for them. A voter that is lost must never run again as it is:
wipe it first.

--from names the node with the highest epoch; it must be stopped. It alone votes from then on, the others follow its
view, and new voters are chosen by themselves. Changes that only the lost voters had are gone. Data is not touched. The
log says for ever that it was recovered, and from whom.")]
pub struct RecoverArgs {
    /// The node whose copy of the log counts: the one with the highest epoch
    #[arg(long, value_name = "NODE")]
    from: NodeId,

    /// Its settings
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    config: PathBuf,

    /// Do it without asking
    #[arg(short, long)]
    yes: bool,
}

/// Runs the command.
pub async fn run(args: &RecoverArgs, cluster: Option<&str>, format: Format) -> Result<()> {
    let from = args.from;
    let profile = profile(cluster)?;
    let config = NodeConfig::load(&args.config).map_err(Failed::unchanged)?;
    if config.node != from {
        let what = format!("{} is of {}, not of {from}", args.config.display(), config.node);
        return Err(Failed::unchanged(what).hint("the settings of the node that --from names"));
    }
    // whoever is left may know better; that nobody answers is no objection
    if let Ok(client) = Client::connect(&profile).await {
        let client = Arc::new(client);
        let objection = object(&client, from).await;
        client.close().await;
        objection?;
    }
    let recovery =
        Recovery::open(config.clone(), profile.cluster).map_err(|error| failed(from, &error))?;
    let epoch = recovery.view().epoch();
    let mut access = recovery.access().map_err(|error| failed(from, &error))?;
    for file in [&profile.certificate, &config.key] {
        access.join(&removals::load_near(file, profile.cluster));
    }
    if let Ok(client) = Client::connect(&profile).await {
        let view = Arc::new(client).refresh(ANSWER_LIMIT).await;
        if view.epoch() > epoch {
            let what =
                format!("{from} is only at epoch {epoch}, and others are at {}", view.epoch());
            return Err(Failed::unchanged(what)
                .hint("--from the node with the highest epoch: atoll status"));
        }
    }
    let others = recovery.view().voters().iter().filter(|voter| **voter != from);
    let others: Vec<String> = others.map(NodeId::to_string).collect();
    eprintln!(
        "The membership log of cluster {} would go on from {from}, at epoch {epoch}, without {}.\nWhatever \
         only they had agreed on is undone. They must never run again as they are: wipe them first.",
        profile.cluster,
        if others.is_empty() { "anybody else".into() } else { others.join(", ") },
    );
    eprintln!(
        "Revocations and ungrants that only lost nodes had, and that are not recorded on this host, \
         are undone too. {from} would have:\n{}",
        Report::of(&access, &config).lines()
    );
    if !args.yes && ask(&format!("Type {from} to do it: "))?.trim() != from.to_string() {
        return Err(Failed::new(Exit::Other, "nothing was changed"));
    }
    recovery.apply_removals(&access).await.map_err(|error| failed(from, &error))?;
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis();
    let epoch = recovery.commit(u64::try_from(now).unwrap_or(u64::MAX)).await;
    let epoch = epoch.map_err(|error| failed(from, &error))?;
    let document = object! {
        schema: "atoll.cluster-recover/v1",
        cluster: profile.cluster.to_string(),
        from: from.to_string(),
        epoch: epoch.0,
    };
    let said = format!(
        "\x1b[1mrecovered\x1b[0m from {from}, epoch {epoch}. Start it, then declare dead whoever is lost:\n  \
         atoll cluster leave --dead NODE"
    );
    output::answer(format, &document, epoch, said);
    Ok(())
}

/// What those that are left have against it.
async fn object(client: &Arc<Client>, from: NodeId) -> Result<()> {
    let view = client.refresh(ANSWER_LIMIT).await;
    let (statuses, reports) = tokio::join!(statuses(client, &view), client.moves(ANSWER_LIMIT));
    if statuses.iter().any(|(node, status)| *node == from && status.is_some()) {
        let what = format!("{from} runs");
        return Err(Failed::unchanged(what).hint(format!("stop {from}, then the same again")));
    }
    let answered: Vec<&MovesReport> =
        reports.iter().filter_map(|(_, report)| report.as_ref().ok()).collect();
    match frozen(&answered) {
        Some(why) => {
            eprintln!("{}", in_words(&view, why));
            Ok(())
        }
        None if answered.is_empty() => Ok(()),
        None => {
            Err(Failed::unchanged("the ring is not frozen: most voters are there")
                .hint("atoll status"))
        }
    }
}

fn failed(from: NodeId, error: &RecoveryError) -> Failed {
    let failed = Failed::unchanged(error);
    match error {
        RecoveryError::Open(RunError::Directory(DirectoryError::Format { .. })) => failed,
        RecoveryError::Open(_) => {
            failed.hint(format!("{from} must be stopped, and --config its own"))
        }
        RecoveryError::Cannot(_) | RecoveryError::Nothing(_) => {
            failed.hint("another node: the one with the highest epoch that is whole")
        }
    }
}
