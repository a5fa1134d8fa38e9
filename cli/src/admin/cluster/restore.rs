//! `atoll cluster restore`: restores nodes, or with `--bucket` one bucket, from a backup.
//!
//! Without `--config`, the command restores an entire testnet. With `--config`, it restores that
//! node on its host, either into a running cluster or, with `--whole-cluster`, as part of a cluster
//! that has lost every node.
//!
//! These two modes differ in which copy of the ring is authoritative, and the wrong one would
//! freeze or split the ring. The command therefore contacts the other nodes: a single-node restore
//! requires that one responds, and a whole-cluster restore that none does.

use std::{
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    sync::Arc,
};

use atoll_client::{Client, LockNumber, NodeId, Profile, bucket::MinRevision};
use atoll_node::storage::directory::{DataDirectory, DirectoryError};
use atoll_node_backup::{
    restore::{RestoreError, RestorePlan, RestoreResult, RestoreScope, contains_data, set_aside},
    set::BackupSet,
    verify::{FileSelection, RecordSelection},
};
use atoll_node_process::{NodeConfig, known_node};
use atoll_wire::AccessControl;
use clap::{Args, ValueHint};
use itertools::Itertools;

use super::{
    access::merged_access,
    restore_access::{AccessArgs, AccessReport, AccessSinceBackup},
    restore_bucket::{self, BucketRestoreArgs},
};
use crate::{
    CliError, CliResult, Context, Report,
    admin::{
        change::{NODE_TIMEOUT, is_reachable, plan::format_bytes, responding, statuses},
        pki::credentials::user_profile,
    },
    object, program,
    terminal::output,
};

/// The arguments of `atoll cluster restore`.
#[derive(Args)]
#[command(after_help = "\
Restore one bucket into a running cluster, under its own or another name:
  atoll cluster restore /backups/monday --bucket carts
  atoll cluster restore /backups/monday --bucket carts --as carts-monday
  atoll cluster restore /backups/monday --bucket carts --overwrite     replace the current bucket
  atoll cluster restore s3://backups/prod/backup-000042 --bucket carts --as carts-old

Restore one node of a running cluster (on its host, while it is stopped):
  atoll cluster restore /backups/monday --config /etc/atoll/n2/node.toml
  atolld run --config /etc/atoll/n2/node.toml

Restore a cluster that has lost every node (on each host, before starting any node):
  atoll cluster restore /backups/monday --config /etc/atoll/n1/node.toml --whole-cluster

To restore a cluster at new addresses, first reissue its credentials and copy each node directory
to its host:
  atoll cluster credentials prod --backup /backups/monday --node n1=10.1.0.1:7400 --out prod-new

Restore a testnet (if it no longer exists, it is recreated on free ports):
  atoll cluster restore atoll-2026-12-20-100509 && atoll testnet up

Revocations and ungrants made since the backup are kept if the old data or a removed-access-* file
has them. If a whole cluster is restored without its old data, only one operator (see --operator) is
served until `atoll cluster grants --confirm`.

Before a node is restored, the backup is verified. Existing data is never overwritten:
the command fails unless --set-aside is given, which moves it to another directory.
Each host needs only its node's subdirectory, backup.toml and view.json.
See docs/operate/backup.md.")]
pub struct RestoreArgs {
    /// Backup directory, or s3://BUCKET/PREFIX
    #[arg(value_name = "DIR", value_hint = ValueHint::DirPath)]
    backup: PathBuf,

    /// The options that restore one bucket
    #[command(flatten)]
    pub(super) one_bucket: BucketRestoreArgs,

    /// Configuration file of the node on this host; if omitted, a testnet is restored
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    config: Option<PathBuf>,

    /// Restore this node as part of a cluster that has lost every node
    #[arg(long = "whole-cluster", requires = "config")]
    entire_cluster: bool,

    /// Name of the testnet [default: its name in the backup]
    #[arg(long, value_name = "NAME", conflicts_with = "config")]
    pub testnet: Option<String>,

    /// Move existing data to a directory next to the data directory, or inside it if it is a mount
    /// point
    #[arg(long)]
    pub set_aside: bool,

    /// The options that concern grants and revocations
    #[command(flatten)]
    pub access: AccessArgs,

    /// For a bucket or a whole cluster, continue above this revision, log offset or fencing token.
    /// Required if an earlier restore left no record on this host and ran with a clock that may
    /// have been ahead [default: from the backup and the records of earlier restores]
    #[arg(long, value_name = "NUMBER", value_parser = parse_revision, hide_short_help = true)]
    pub highest_revision: Option<u64>,
}

impl RestoreArgs {
    /// Opens the backup.
    ///
    /// # Errors
    /// There is no complete backup at that location.
    pub fn open(&self) -> CliResult<BackupSet> {
        super::backup::open(&self.backup)
    }
}

/// Parses a revision, a log offset or a fencing token, and returns the revision.
fn parse_revision(text: &str) -> Result<u64, String> {
    let number: u64 = text.parse().map_err(|_| "expected a non-negative integer")?;
    let revision = LockNumber::revision_of(number).unwrap_or(number);
    let max = MinRevision::REVISION_MAX - MinRevision::RESTORE_GAP;
    if revision > max {
        return Err(format!("expected a revision of at most {max}, or a fencing token of one"));
    }
    Ok(revision)
}

/// Runs the command.
pub async fn run(args: RestoreArgs, cx: &Context) -> CliResult<Report> {
    let set = args.open()?;
    if let Some(name) = &args.one_bucket.bucket {
        let highest = args.highest_revision.unwrap_or(0);
        return restore_bucket::run(set, name, &args.one_bucket, highest, cx).await;
    }
    match &args.config {
        Some(config) => restore_one_node(&args, &set, config, cx).await,
        None => Err(program::exec_tools()),
    }
}

/// Restores the node on this host.
async fn restore_one_node(
    args: &RestoreArgs,
    set: &BackupSet,
    path: &Path,
    cx: &Context,
) -> CliResult<Report> {
    let mut config = NodeConfig::load(path)
        .map_err(|error| refused(error).hint("pass the node's configuration file with --config"))?;
    let known = known_node(&config).map_err(refused)?;
    let address = atoll_node_process::advertised_address(&config, None).await;
    let by_address = set.view().members().iter().find(|member| member.address == address);
    config.node = known.or(by_address.map(|member| member.id)).ok_or_else(|| {
        refused(format!("the backup has no node at {address}"))
            .hint("name the node to restore on this host, for example with ATOLL_NODE=n2")
    })?;
    let scope = if args.entire_cluster { RestoreScope::Cluster } else { RestoreScope::OneNode };
    if args.highest_revision.is_some() && !args.entire_cluster {
        return Err(refused("--highest-revision applies only to a whole-cluster restore")
            .hint("omit it: a single node receives the minimum revision from the other nodes"));
    }
    check(set, &config, scope, args.set_aside)?;
    let files = if args.entire_cluster { FileSelection::Present } else { FileSelection::Only };
    verify(set, files(config.node))?;
    let peer_access = check_peers(set, &config, scope).await?;
    let recent =
        AccessSinceBackup::collect(set, std::slice::from_ref(&config), &args.access, cx.cluster())?;
    let mut access = match scope {
        RestoreScope::OneNode => recent.access,
        RestoreScope::Cluster => recent.for_entire_cluster(set, &args.access, None)?,
    };
    access.join(&peer_access);
    let warning = ownership_warning(&config.data);
    set_aside_existing_data(&config, args.set_aside)?;
    if args.entire_cluster {
        mark_restoring(&config)?;
    }
    let restored = restore(set, &config, scope, args, &access).await?;
    let start = format!("atolld run --config {} --data {}", path.display(), config.data.display());
    let next_step = match scope {
        RestoreScope::OneNode => "Start the node as usual",
        RestoreScope::Cluster => "Restore the other nodes the same way, then start all of them",
    };
    Ok(report(set, None, &[(config, restored)], &format!("{next_step}: {start}")).warnings(warning))
}

/// Returns a warning if the data directory, or else its parent, belongs to another unprivileged
/// user, who cannot open the files that this process creates.
fn ownership_warning(data: &Path) -> Option<String> {
    let metadata = data.ancestors().take(2).flat_map(Path::metadata).find(|dir| dir.uid() != 0)?;
    let user = metadata.uid();
    let group = metadata.gid();
    let data = data.display();
    (user != rustix::process::geteuid().as_raw()).then(|| {
        format!(
            "user {user} cannot open the restored files; if the node runs as that user, first run: \
             chown -R {user}:{group} '{data}/'"
        )
    })
}

/// Checks the state of the other nodes, connecting as the restored node. Returns their access
/// state.
async fn check_peers(
    set: &BackupSet,
    config: &NodeConfig,
    scope: RestoreScope,
) -> CliResult<AccessControl> {
    let node = config.node;
    let plan = RestorePlan::new(set, config, scope).map_err(|error| restore_error(node, &error))?;
    let seeds = plan.view().members().iter().map(|member| member.address_for_clients().clone());
    let profile = Profile {
        ca: config.ca.clone(),
        certificate: config.certificate.clone(),
        key: config.key.clone(),
        ..user_profile(set.manifest().cluster, seeds.collect())
    };
    let client = match Client::connect_for_node(&profile, node).await {
        Ok(client) => Arc::new(client),
        Err(atoll_client::ConnectError::Unreachable { .. }) => {
            return match scope {
                RestoreScope::Cluster => Ok(AccessControl::default()),
                RestoreScope::OneNode => Err(refused("no other node is reachable").hint(
                    "start the other nodes first; if every node is lost, restore each with \
                     --whole-cluster",
                )),
            };
        }
        Err(error) => return Err(refused(error)),
    };
    let view = client.refresh(NODE_TIMEOUT).await;
    let (statuses, access) = tokio::join!(statuses(&client, &view), merged_access(&client));
    client.close().await;
    if let Some(since) = view.removal_epoch(node) {
        let message =
            format!("{node} was removed from the ring in epoch {since}, after the backup");
        return Err(refused(message)
            .hint("add this host as a new node; see `atoll cluster credentials --help`"));
    }
    if is_reachable(node, &statuses) {
        let message = format!("{node} is still running, on this host or another one");
        return Err(refused(message).hint(format!("stop {node}, wait a few seconds and retry")));
    }
    if scope == RestoreScope::Cluster
        && let Some((running, _)) = responding(&statuses).next()
    {
        let message = format!("{running} is running, so the cluster has not lost every node");
        return Err(refused(message)
            .hint("rerun without --whole-cluster; the node will catch up from the others"));
    }
    Ok(access)
}

/// Validates a restore before anything is changed.
pub fn check(
    set: &BackupSet,
    config: &NodeConfig,
    scope: RestoreScope,
    may_set_aside: bool,
) -> CliResult {
    RestorePlan::new(set, config, scope).map_err(|error| restore_error(config.node, &error))?;
    check_data(config, may_set_aside)
}

/// Verifies files of the backup. Must be called before anything is changed.
pub fn verify(set: &BackupSet, files: FileSelection) -> CliResult {
    let problems =
        super::backup::verify_with_progress(set, files, RecordSelection::Strong).problems;
    if problems.is_empty() {
        return Ok(());
    }
    let problems = problems.iter().join("\n  ");
    Err(refused(problems).hint(
        "use another copy of this backup or an earlier backup; docs/operate/backup.md explains \
         how to salvage it",
    ))
}

/// Fails if the data directory contains data that cannot be set aside.
pub fn check_data(config: &NodeConfig, may_set_aside: bool) -> CliResult {
    if may_set_aside || !contains_data(&config.data) {
        return Ok(());
    }
    let error = match DataDirectory::check_format(&config.data) {
        Ok(()) => RestoreError::DataExists { data: config.data.clone() },
        Err(unsupported) => unsupported.into(),
    };
    Err(restore_error(config.node, &error))
}

/// Moves existing data aside, if permitted. Repeats the check, because the node may have been
/// started in the meantime.
pub fn set_aside_existing_data(config: &NodeConfig, may_set_aside: bool) -> CliResult {
    check_data(config, may_set_aside)?;
    if contains_data(&config.data)
        && let Some(aside) =
            set_aside(&config.data).map_err(|error| restore_error(config.node, &error))?
    {
        eprintln!("moved {} to {}", config.data.display(), aside.display());
    }
    Ok(())
}

/// Prevents the node from starting before its restore completes, since no other node could supply
/// the missing data.
pub fn mark_restoring(config: &NodeConfig) -> CliResult {
    DataDirectory::mark_restoring(&config.data)
        .map_err(|error| refused(format!("cannot write to {}: {error}", config.data.display())))
}

/// Restores the data directory of one node and shows a progress bar.
pub async fn restore(
    set: &BackupSet,
    config: &NodeConfig,
    scope: RestoreScope,
    args: &RestoreArgs,
    access: &AccessControl,
) -> CliResult<RestoreResult> {
    let node = config.node;
    let progress = output::progress_bar("{msg} {bar:30} {bytes} of {total_bytes}  {eta}");
    progress.set_length(set.node(node).map_or(0, |entry| entry.bytes));
    progress.set_message(node.to_string());
    let restored = async {
        let mut plan = RestorePlan::new(set, config, scope)?;
        plan.later_access = access.clone();
        plan.highest_revision = args.highest_revision.unwrap_or(0);
        plan.run(|bytes| progress.set_position(bytes)).await
    };
    let restored = restored.await;
    progress.finish_and_clear();
    restored.map_err(|error| restore_error(node, &error))
}

/// Returns the result of a restore. `next_step` ends its summary.
pub fn report(
    set: &BackupSet,
    testnet: Option<&str>,
    results: &[(NodeConfig, RestoreResult)],
    next_step: &str,
) -> Report {
    let manifest = set.manifest();
    let nodes = results.iter().map(|(config, restored)| {
        object! {
            node: config.node.to_string(),
            bytes: restored.bytes,
            epoch: restored.epoch.0,
            directory: &config.data,
        }
    });
    let min_revisions = || results.iter().filter_map(|(_, restored)| restored.min_revision);
    let min_revision = min_revisions().map(|entry| entry.minimum).max();
    if let Some(minimum) = min_revision
        && min_revisions().any(|entry| !entry.is_recorded_in_backup)
    {
        output::warn(format_args!(
            "cannot record the minimum revision in the backup directory; if you restore this \
             cluster again on other hosts, pass --highest-revision {minimum}"
        ));
    }
    let access =
        results.first().map(|(config, restored)| AccessReport::new(&restored.access, config));
    let document = object! {
        schema: "atoll.cluster-restore/v1",
        cluster: manifest.cluster,
        taken: &manifest.taken,
        ?testnet: testnet,
        ?min_revision: min_revision,
        nodes: nodes.collect_vec(),
        access: &access,
    };
    let names = output::strings(results.iter().map(|(config, _)| config.node));
    let size = format_bytes(results.iter().map(|(_, restored)| restored.bytes).sum());
    let nodes = names.join(", ");
    let taken = &manifest.taken;
    let mut text = format!("\x1b[1mrestored\x1b[0m {nodes}, {size}, as of {taken}");
    text.extend(min_revision.map(|it| format!("; revisions and log offsets continue above {it}")));
    text.extend(access.iter().map(|access| format!("\n{}", access.lines())));
    text += &format!("\n{next_step}");
    if min_revision.is_some() {
        text += "\nWhen all nodes are up, enable strong buckets and bucket changes: atoll repair \
                 run --accept-loss";
    }
    Report::new(&document, names.join("\n"), text)
        .warnings(access.as_ref().and_then(AccessReport::warning))
}

/// The last line of an error that has ended a restore before its first change.
pub const NOTHING_RESTORED: &str = "nothing was restored";

/// Returns an error that states that nothing was restored.
pub fn refused(message: impl std::fmt::Display) -> CliError {
    CliError::refused(message).and(NOTHING_RESTORED)
}

fn restore_error(node: NodeId, error: &RestoreError) -> CliError {
    let failed = refused(error);
    match error {
        RestoreError::OtherCluster { .. } => {
            failed.hint("use a backup and a configuration file of the same cluster")
        }
        RestoreError::NotInBackup { .. } => failed.hint(format!(
            "start {node} with an empty data directory; it will be repaired from the other nodes"
        )),
        RestoreError::Address { .. } => failed.hint(
            "correct `advertise`; to move the cluster to new addresses, see `atoll cluster \
             credentials --help`",
        ),
        RestoreError::DataExists { .. }
        | RestoreError::Directory(DirectoryError::Format { .. }) => {
            failed.hint("rerun with --set-aside to move the existing data to another directory")
        }
        RestoreError::File(_) => {
            failed.hint("use another copy of this backup, or an earlier backup")
        }
        RestoreError::MinRevisionRecord { .. } => failed.hint(
            "remove that file, and pass the highest revision or token issued with \
             --highest-revision",
        ),
        RestoreError::Write { .. } => {
            failed.hint("check the free space and permissions of the data directory, then retry")
        }
        RestoreError::Directory(_) => failed.hint(format!("stop {node} and retry")),
        RestoreError::View { .. }
        | RestoreError::Config(_)
        | RestoreError::Ring(_)
        | RestoreError::Storage(_)
        | RestoreError::System(_) => failed,
    }
}
