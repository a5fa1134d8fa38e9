//! `atoll cluster restore`: nodes from a backup.
//!
//! Three cases, and a person says which. Without `--config` it is a testnet, all of it. With the settings of a node it is that
//! node, on its host: among others that live, or, with `--whole-cluster`, as one of a cluster that has lost every node.
//!
//! The two differ in who knows the ring afterwards, and the wrong one would freeze it or make two of it. So the others are asked:
//! a node comes back alone only if somebody answers, and a whole cluster only if nobody does.

use std::{
    fs,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    sync::Arc,
};

use atoll_client::{Client, LockNumber, NodeId, Profile, bucket::RevisionFloor};
use atoll_node::{
    NodeConfig,
    backup::{
        restore::{Extent, Restore, RestoreError, Restored, holds_data, set_aside},
        set::BackupSet,
        verify::Files,
    },
    storage::directory::{Directory, DirectoryError},
};
use atoll_wire::Access;
use clap::{Args, ValueHint};
use indicatif::{ProgressBar, ProgressStyle};

use super::{
    access::known_to_nodes,
    restore_access::{AccessArgs, Later, Report},
};
use crate::{
    change::{ANSWER_LIMIT, is_heard, statuses},
    exit::{Failed, Result},
    output::{self, Format, object},
    program,
};

/// From which backup, and who.
#[derive(Args)]
#[command(after_help = "\
One node has lost its disk, the others serve. On its host, while it is stopped:
  atoll cluster restore /backups/monday --config /etc/atoll/n2/node.toml
  atolld run --config /etc/atoll/n2/node.toml

Every node is lost. On each host the same, and only then start them:
  atoll cluster restore /backups/monday --config /etc/atoll/n1/node.toml --whole-cluster

The same on other machines: first write credentials with the new addresses, where the folder of the cluster is, and copy
to each host its folder of them:
  atoll cluster credentials prod --backup /backups/monday --node n1=10.1.0.1:7400 --out prod-new

A testnet, all its nodes; if it is not there any more, it is made anew at free ports:
  atoll cluster restore atoll-2026-12-20-100509 && atoll testnet up

Revocations and ungrants made since the backup are kept if the old data or a removed-access-* file has them. If a whole
cluster is restored without its old data, only operators are served until `atoll cluster grants --confirm`.

The backup is verified first. Nothing is overwritten: data that is there is a reason to refuse, and with
--set-aside it is moved away, not removed.
A host needs of the backup the file of its node, backup.toml and view.json. More: docs/backup.md")]
pub struct RestoreArgs {
    /// The folder of the backup
    #[arg(value_name = "DIR", value_hint = ValueHint::DirPath)]
    pub backup: PathBuf,

    /// The settings of the node on this host; without them a testnet is restored
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    config: Option<PathBuf>,

    /// Every node of the cluster is lost, and all are restored from this backup
    #[arg(long, requires = "config")]
    whole_cluster: bool,

    /// The name of the testnet [default: the one it had]
    #[arg(long, value_name = "NAME", conflicts_with = "config")]
    pub testnet: Option<String>,

    /// Move data that is there out of the way, beside the data directory
    #[arg(long)]
    pub set_aside: bool,

    /// The options that concern grants and revocations
    #[command(flatten)]
    pub access: AccessArgs,

    /// When the whole cluster is restored, continue above this revision, log offset or fencing
    /// token. Needed if an earlier restore left no record here and its clock may have been ahead
    /// of this one [default: from the backup and the records of earlier restores]
    #[arg(long, value_name = "NUMBER", value_parser = parse_revision)]
    pub highest_revision: Option<u64>,
}

/// Parses a revision, a log offset or a fencing token, and returns the revision.
fn parse_revision(text: &str) -> Result<u64, String> {
    let number: u64 = text.parse().map_err(|_| "expected a non-negative integer".to_owned())?;
    let revision = LockNumber::revision_of(number).unwrap_or(number);
    let max = RevisionFloor::REVISION_MAX - RevisionFloor::RESTORE_GAP;
    if revision > max {
        return Err(format!("expected a revision of at most {max}, or a fencing token of one"));
    }
    Ok(revision)
}

/// Runs the command.
pub async fn run(args: RestoreArgs, format: Format) -> Result<()> {
    let set = BackupSet::open(&args.backup)?;
    match &args.config {
        Some(config) => one_node(&args, &set, config, format).await,
        None => Err(program::exec_tools()),
    }
}

/// The node on this host.
async fn one_node(args: &RestoreArgs, set: &BackupSet, path: &Path, format: Format) -> Result<()> {
    let config = NodeConfig::load(path)
        .map_err(|error| refused(error.to_string()).hint("--config with the node's settings"))?;
    let extent = if args.whole_cluster { Extent::WholeCluster } else { Extent::OneNode };
    if args.highest_revision.is_some() && !args.whole_cluster {
        return Err(refused("--highest-revision applies only to a whole-cluster restore".into())
            .hint("leave it out: a single node gets the revision floor from the others"));
    }
    check(set, &config, extent, args.set_aside)?;
    let files = if args.whole_cluster { Files::Present } else { Files::Only };
    verify(set, files(config.node))?;
    let of_others = ask_the_others(set, &config, extent).await?;
    let later = Later::collect(set, std::slice::from_ref(&config), &args.access)?;
    let mut access = match extent {
        Extent::OneNode => later.access,
        Extent::WholeCluster => later.for_whole_cluster(set, &args.access),
    };
    access.join(&of_others);
    make_room(&config, args.set_aside)?;
    if args.whole_cluster {
        expect_data(&config)?;
    }
    let restored = restore(set, &config, extent, args, &access).await?;
    let done = vec![(config, restored)];
    say(set, None, &done, format);
    if format == Format::Table {
        let start = format!("atolld run --config {}", path.display());
        match extent {
            Extent::OneNode => println!("Now start it, as ever: {start}"),
            Extent::WholeCluster => {
                println!("Restore the other nodes the same way, then start all of them: {start}")
            }
        }
    }
    Ok(())
}

/// Whether the others live, asked as the node that comes back. Returns their access state.
async fn ask_the_others(set: &BackupSet, config: &NodeConfig, extent: Extent) -> Result<Access> {
    let node = config.node;
    let plan = Restore::plan(set, config, extent).map_err(|error| failed(node, &error))?;
    let profile = Profile {
        cluster: set.manifest().cluster,
        seeds: plan.view().members().iter().map(|member| member.address).collect(),
        ca: config.ca.clone(),
        certificate: config.certificate.clone(),
        key: config.key.clone(),
        file: None,
    };
    let client = match Client::connect_for_node(&profile, node).await {
        Ok(client) => Arc::new(client),
        Err(atoll_client::ConnectError::Unreachable { .. }) => {
            return match extent {
                Extent::WholeCluster => Ok(Access::default()),
                Extent::OneNode => Err(refused("no other node answers".into()).hint(
                    "start the others first; if every node is lost, restore all of them: --whole-cluster",
                )),
            };
        }
        Err(error) => return Err(refused(error.to_string())),
    };
    let view = client.refresh(ANSWER_LIMIT).await;
    let (statuses, access) = tokio::join!(statuses(&client, &view), known_to_nodes(&client));
    client.close().await;
    if let Some(since) = view.removed_since(node) {
        let what = format!("{node} was removed from the ring in epoch {since}, after the backup");
        return Err(refused(what).hint(
            "a new node in its place: atoll cluster token, then atoll cluster join on this host",
        ));
    }
    if is_heard(node, &statuses) {
        let what = format!("{node} runs, here or elsewhere; there may be only one of it");
        return Err(refused(what).hint(format!("stop {node}, then the same again in some seconds")));
    }
    let living = statuses.iter().find(|(_, status)| status.is_some()).map(|(living, _)| living);
    match (extent, living) {
        (Extent::WholeCluster, Some(living)) => {
            let what = format!("{living} runs: not every node is lost");
            Err(refused(what).hint("the same without --whole-cluster: the others tell it the rest"))
        }
        (Extent::WholeCluster | Extent::OneNode, _) => Ok(access),
    }
}

/// Refuses whatever can be seen to be wrong before anything is changed.
pub fn check(
    set: &BackupSet,
    config: &NodeConfig,
    extent: Extent,
    may_set_aside: bool,
) -> Result<()> {
    Restore::plan(set, config, extent).map_err(|error| failed(config.node, &error))?;
    check_data(config, may_set_aside)
}

/// Verifies files of the backup. Must be called before anything is changed.
pub fn verify(set: &BackupSet, files: Files) -> Result<()> {
    let problems = super::backup::verify_with_progress(set, files).problems;
    if problems.is_empty() {
        return Ok(());
    }
    let problems: Vec<String> = problems.iter().map(ToString::to_string).collect();
    Err(refused(problems.join("\n  ")).hint(
        "another copy of this backup, or an earlier one; docs/backup.md explains how to salvage it",
    ))
}

/// Refuses data that is there, unless it may be moved away.
pub fn check_data(config: &NodeConfig, may_set_aside: bool) -> Result<()> {
    if !holds_data(&config.data) {
        return Ok(());
    }
    if !may_set_aside {
        return Err(failed(config.node, &RestoreError::HoldsData { data: config.data.clone() }));
    }
    if is_mount_point(&config.data) {
        let what = format!("{} is a mount point and cannot be moved", config.data.display());
        return Err(refused(what).hint("move what is in it yourself, then the same again"));
    }
    Ok(())
}

fn is_mount_point(folder: &Path) -> bool {
    let device = |path: &Path| fs::metadata(path).map(|about| about.dev()).ok();
    device(folder) != device(&folder.join(".."))
}

/// Moves data away that is there, if it may be moved. Looks again: somebody may have started the node meanwhile.
pub fn make_room(config: &NodeConfig, may_set_aside: bool) -> Result<()> {
    check_data(config, may_set_aside)?;
    if holds_data(&config.data) {
        let aside = set_aside(&config.data).map_err(|error| failed(config.node, &error))?;
        if let Some(aside) = aside {
            eprintln!("moved {} to {}", config.data.display(), aside.display());
        }
    }
    Ok(())
}

/// No node starts before its restore has ended: nobody else has what it would lack.
pub fn expect_data(config: &NodeConfig) -> Result<()> {
    Directory::expect_data(&config.data)
        .map_err(|error| refused(format!("cannot write to {}: {error}", config.data.display())))
}

/// Restores the data directory of one node and shows a progress bar.
pub async fn restore(
    set: &BackupSet,
    config: &NodeConfig,
    extent: Extent,
    args: &RestoreArgs,
    access: &Access,
) -> Result<Restored> {
    let node = config.node;
    let style =
        ProgressStyle::with_template("{msg} {bar:30} {human_pos} of {human_len} rows  {eta}");
    let rows = set.node(node).map_or(0, |said| said.rows);
    let progress = ProgressBar::new(rows).with_style(style.expect("a good template"));
    progress.set_message(node.to_string());
    let restored = async {
        let plan = Restore::plan(set, config, extent)?.with_access(access.clone());
        let plan = plan.above_revision(args.highest_revision.unwrap_or(0));
        plan.run(|rows| progress.set_position(rows)).await
    };
    let restored = restored.await;
    progress.finish_and_clear();
    restored.map_err(|error| failed(node, &error))
}

/// Prints the result of a restore.
pub fn say(
    set: &BackupSet,
    testnet: Option<&str>,
    done: &[(NodeConfig, Restored)],
    format: Format,
) {
    let manifest = set.manifest();
    let nodes = done.iter().map(|(config, restored)| {
        object! {
            node: config.node.to_string(),
            rows: restored.rows,
            epoch: restored.epoch.0,
            directory: &config.data,
        }
    });
    let floors = || done.iter().filter_map(|(_, restored)| restored.revision_floor);
    let revision_floor = floors().map(|raised| raised.floor).max();
    if let Some(floor) = revision_floor
        && floors().any(|raised| !raised.is_recorded_in_backup)
    {
        output::warn(format_args!(
            "cannot record the revision floor in the backup directory; if you restore this cluster \
             again on other hosts, pass --highest-revision {floor}"
        ));
    }
    let access = done.first().map(|(config, restored)| Report::of(&restored.access, config));
    let document = object! {
        schema: "atoll.cluster-restore/v1",
        cluster: manifest.cluster.to_string(),
        taken: &manifest.taken,
        ?testnet: testnet,
        ?revision_floor: revision_floor,
        nodes: nodes.collect::<Vec<_>>(),
        access: &access,
    };
    let names: Vec<String> = done.iter().map(|(config, _)| config.node.to_string()).collect();
    let rows: u64 = done.iter().map(|(_, restored)| restored.rows).sum();
    let (nodes, taken) = (names.join(", "), &manifest.taken);
    let said = format!("\x1b[1mrestored\x1b[0m {nodes}, {rows} rows, as of {taken}");
    let said = match revision_floor {
        Some(floor) => format!("{said}; revisions and log offsets continue above {floor}"),
        None => said,
    };
    let said = access.iter().fold(said, |said, access| format!("{said}\n{}", access.lines()));
    output::answer(format, &document, names.join("\n"), said);
    access.iter().for_each(Report::warn_if_suspended);
}

/// Returns an error that states that nothing was restored.
pub fn refused(what: String) -> Failed {
    Failed::refused(format!("{what}\n  nothing was restored"))
}

fn failed(node: NodeId, error: &RestoreError) -> Failed {
    let failed = refused(error.to_string());
    match error {
        RestoreError::OtherCluster { .. } => {
            failed.hint("the backup of this cluster, or the settings of a node of the other one")
        }
        RestoreError::NotInBackup { .. } => failed.hint(format!(
            "start {node} with an empty data directory: the others bring it what it owned"
        )),
        RestoreError::Address { .. } => failed.hint(
            "correct `listen`; if the cluster moves to other addresses: atoll cluster credentials --help",
        ),
        RestoreError::HoldsData { .. } => {
            failed.hint("the same with --set-aside: it is moved away, and not removed")
        }
        RestoreError::File(_) => {
            failed.hint("another copy of this backup, or an earlier one")
        }
        RestoreError::FloorRecord { .. } => failed.hint(
            "remove that file, and pass the highest revision or token issued with --highest-revision",
        ),
        RestoreError::Directory(DirectoryError::Format { .. }) => failed,
        RestoreError::Directory(_) => failed.hint(format!("stop {node}, then the same again")),
        RestoreError::View { .. }
        | RestoreError::Ring(_)
        | RestoreError::Storage(_)
        | RestoreError::System(_) => failed,
    }
}
