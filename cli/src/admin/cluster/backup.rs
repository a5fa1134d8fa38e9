//! `atoll cluster backup`: writes a consistent backup of a running cluster, or verifies one.
//!
//! The protocol is in [`atoll_node_backup::cut`] and the checks are in
//! [`atoll_node_backup::verify`].

use std::{
    cell::Cell,
    io,
    num::NonZeroU64,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant, SystemTime},
};

use atoll_client::{Client, ErrorCode, NodeId, RequestError};
use atoll_node::backup::{IDLE_TIMEOUT, PAUSE_MAX};
use atoll_node_backup::{
    cut::{BackupError, BackupTransport, ConsistentCut, notify_all},
    set::{
        BackupManifest, BackupSet,
        BackupSetError::{
            self, Corrupt, Format, InUse, Incomplete, Io, NotEmpty, NotSibling, Write,
        },
        ManifestNode,
    },
    storage::BackupLocation,
    verify::{self, FileSelection, RecordSelection, VerifyReport},
    writer::{BackupMetadata, BackupSetWriter, io_error},
};
use atoll_ring::View;
use atoll_wire::{BackupPage, BackupRequest, BackupStep, unix_ms};
use clap::{Args, ValueHint};
use itertools::Itertools;
use tokio::time::{sleep, timeout};

use super::{
    s3::backup_location,
    series::{self, BackupSeries},
};
use crate::{
    CliError, CliResult, Context, Exit, Report,
    admin::{
        change::{self, plan::format_bytes},
        pki::state_dir,
    },
    cells,
    data::pipeline::unblocked,
    object,
    terminal::output::{self, OutputFormat},
};

/// The arguments of `atoll cluster backup`.
#[derive(Args)]
#[command(after_help = "\
Examples:
  atoll cluster backup                       back up into a new directory named after the time
  atoll cluster backup /backups/tuesday --incremental /backups/monday
                                             copy only the data that monday lacks
  atoll cluster backup s3://backups/prod --keep 14
                                             add an incremental backup, and keep the newest 14
  atoll cluster backup /backups/wednesday --without n3
                                             n3 is down; the other nodes have replicas of its data
  atoll cluster backup /backups/new --verify
                                             missing or empty directory: back up, then verify
  atoll cluster backup /backups/monday --verify
                                             any other directory: only verify, without a cluster
  atoll cluster restore --help               how to restore a backup

A backup is the state of all nodes at one instant. It contains every write that was acknowledged
before the command started, and every transaction entirely or not at all. Writes are delayed for one
network round trip while that instant is fixed. Each node then sends its files, and retains them on
disk until the command ends. To resume an interrupted backup, run the command again.

An incremental backup shares unchanged data with the previous one. In a file system it uses hard
links, so each directory can be deleted by itself. In S3 it refers to the objects of earlier
backups, which only --keep deletes safely.

For S3, set AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and AWS_REGION, unless the host has an IAM role.
For a server other than Amazon's, also set AWS_ENDPOINT_URL.

The backup is not encrypted and contains no private keys, so also keep the directory that
`atoll cluster init` created. Taking a backup requires an operator certificate.")]
pub struct BackupArgs {
    /// Backup directory or s3://BUCKET/PREFIX: new, empty, or an interrupted backup
    /// [default: atoll-DATE-TIME]
    #[arg(value_hint = ValueHint::DirPath)]
    dir: Option<PathBuf>,

    /// Reuse the unchanged data of this earlier backup, which is not modified
    #[arg(long, value_name = "PREVIOUS", value_hint = ValueHint::DirPath)]
    incremental: Option<PathBuf>,

    /// Add an incremental backup DIR/backup-NUMBER, then delete all but the newest COUNT of them
    #[arg(long, value_name = "COUNT", requires = "dir", conflicts_with = "incremental",
          value_parser = clap::value_parser!(u32).range(1..))]
    keep: Option<u32>,

    /// Maximum rate at which each node reads its files, in MiB per second; 0 means unlimited
    /// [default: 80]
    #[arg(long, value_name = "MIB", hide_short_help = true)]
    rate: Option<u32>,

    /// Exclude a node that is down; may be repeated
    #[arg(long, value_name = "NODE", hide_short_help = true)]
    without: Vec<NodeId>,

    /// Verify the backup in DIR offline; if DIR is missing or empty, take a backup first
    #[arg(long)]
    verify: bool,

    /// Maximum time for which writes may be delayed, from 10ms to 5s; must exceed the round-trip
    /// time to the slowest node [default: 500ms]
    #[arg(long, value_name = "DURATION", value_parser = parse_max_pause, hide_short_help = true)]
    max_pause: Option<Duration>,
}

/// The default of `--max-pause`: half of the default request timeout.
const DEFAULT_MAX_PAUSE: Duration = Duration::from_millis(500);

/// The default of `--rate`, in MiB per second.
const DEFAULT_RATE_MIB: u32 = 80;

/// The number of attempts, and the time between them, while nodes replace corrupt files.
const CORRUPTION_RETRIES: (u32, Duration) = (5, Duration::from_secs(3));

fn parse_max_pause(text: &str) -> Result<Duration, String> {
    let pause = humantime::parse_duration(text).map_err(|error| error.to_string())?;
    let is_valid = (Duration::from_millis(10)..=PAUSE_MAX).contains(&pause);
    if is_valid { Ok(pause) } else { Err("the pause must be from 10ms to 5s".into()) }
}

/// Runs the command.
pub async fn run(args: BackupArgs, cx: &Context) -> CliResult<Report> {
    let now = SystemTime::now();
    let taken = humantime::format_rfc3339_seconds(now).to_string();
    let mut dir = backup_location(&args.dir.clone().unwrap_or_else(|| default_dir(&taken)))?;
    let mut previous = args.incremental.as_deref().map(backup_location).transpose()?;
    let may_exist = args.dir.is_some() && args.keep.is_none();
    if args.verify && may_exist && !dir.list().map_err(io_error(&dir))?.is_empty() {
        let has_tuning = args.max_pause.is_some() || args.rate.is_some();
        if !args.without.is_empty() || args.incremental.is_some() || has_tuning {
            let message = format!(
                "--incremental, --rate, --without and --max-pause apply only to a new backup, but \
                 {dir} is not empty"
            );
            let hint = "omit them to verify the existing backup, omit --verify to resume an \
                        interrupted one, or name a new directory";
            return Err(CliError::refused(message).hint(hint));
        }
        let dir = series::newest_complete(&dir).map_or(dir, |newest| newest.dir().clone());
        if let Err(error @ Format { .. }) = BackupSet::open(dir.clone()) {
            return Err(error.into());
        }
        eprintln!("verifying the existing backup in {dir}; no new backup is taken");
        let (manifest, verification) = verify_backup(&dir);
        return Ok(report(&dir, manifest.as_ref(), None, Some(&verification), cx));
    }
    if args.verify && args.keep.is_none() {
        eprintln!("no backup found in {dir}: taking a new one, then verifying it");
    }
    let client = BackupSource(cx.connect_current().await?);
    let series =
        args.keep.map(|_| BackupSeries::open(dir.clone(), client.view().cluster())).transpose()?;
    if let Some(series) = &series {
        dir = series.next.clone();
        previous = series.previous.clone();
    }
    let metadata =
        BackupMetadata { testnet: testnet_name(cx.cluster()), taken: (taken, unix_ms(now)) };
    let backup = rand::random();
    check_excluded(&client.view(), &args.without)?;
    let set = BackupSetWriter::create(dir.clone(), backup, previous.clone())?;
    if let Some(Err(error @ (Format { .. } | Corrupt { .. }))) = previous.map(BackupSet::open) {
        output::warn(format!("this backup may have to copy all data: {error}"));
    }
    let manifest = back_up(&client, (set, &dir), &args, metadata).await?;
    let mut verification = None;
    if args.verify {
        let dir = dir.clone();
        verification = Some(unblocked(move || verify_backup(&dir).1).await);
    }
    let mut deleted = Vec::new();
    let mut failure = None;
    if verification.as_ref().is_none_or(|verification| verification.problems.is_empty()) {
        if notify_all(&client, backup, BackupStep::Completed).await == 0 {
            output::warn("no node has recorded the backup, so the alert on its age may fire");
        }
        match series.zip(args.keep).map(|(series, keep)| series.prune(keep)).transpose() {
            Ok(expired) => deleted = expired.unwrap_or_default(),
            Err(error) => {
                let message = format!("cannot delete the older backups: {}", error.message);
                let hint = "correct the cause, or move that backup out of the series; the next \
                            backup then deletes the older ones";
                failure = Some(CliError::other(message).hint(hint));
            }
        }
    }
    cx.close().await;
    let taken = NewBackup { view: client.view(), deleted };
    let report = report(&dir, Some(&manifest), Some(&taken), verification.as_ref(), cx);
    Ok(if failure.is_some() { report.failing(failure) } else { report })
}

/// Opens the backup that an argument names.
///
/// # Errors
/// The argument is invalid, or there is no complete backup at that location.
pub fn open(argument: &Path) -> CliResult<BackupSet> {
    let dir = backup_location(argument)?;
    BackupSet::open(dir.clone()).map_err(|error| {
        let is_missing = matches!(error, Incomplete { .. });
        match is_missing.then(|| series::newest_complete(&dir)).flatten() {
            // Hosts that each chose the newest one could restore different backups.
            Some(newest) => {
                CliError::refused(format!("{dir} is a series of backups")).hint(format!(
                    "name one of them; the newest is {}, taken at {}",
                    newest.dir(),
                    newest.manifest().taken
                ))
            }
            // Only a listing distinguishes a missing S3 bucket from a missing object.
            None => dir.list().map_or_else(io_error(&dir), |_| error).into(),
        }
    })
}

fn check_excluded(view: &View, excluded: &[NodeId]) -> CliResult {
    let Some(unknown) = excluded.iter().find(|node| view.member(**node).is_none()) else {
        return Ok(());
    };
    let names = output::list(view.member_ids());
    Err(CliError::refused(format!("cannot exclude unknown node {unknown}; the nodes are {names}")))
}

/// The context of a backup that this command has taken.
struct NewBackup {
    view: Arc<View>,
    /// The backups that `--keep` has deleted.
    deleted: Vec<String>,
}

struct BackupSource(Arc<Client>);

impl BackupTransport for BackupSource {
    type Error = RequestError;

    fn view(&self) -> Arc<View> {
        self.0.view()
    }

    async fn call(
        &self,
        node: NodeId,
        request: BackupRequest,
        timeout: Duration,
    ) -> Result<BackupPage, RequestError> {
        self.0.backup_page(node, request, timeout).await
    }
}

/// Writes a new backup. On failure, keeps the data with which it can be resumed.
async fn back_up(
    client: &BackupSource,
    (set, dir): (BackupSetWriter, &BackupLocation),
    args: &BackupArgs,
    metadata: BackupMetadata,
) -> CliResult<BackupManifest> {
    let view = client.view();
    if let Some(interrupted) = set.interrupted {
        eprintln!("resuming the interrupted backup in {dir} with a new snapshot");
        if set.is_locked() {
            notify_all(client, interrupted, BackupStep::Cancel).await;
        }
    }
    let max_pause = args.max_pause.unwrap_or(DEFAULT_MAX_PAUSE);
    let rate = NonZeroU64::new(u64::from(args.rate.unwrap_or(DEFAULT_RATE_MIB)) << 20);
    // A node that is down from the start is an error, but one that disconnects later may return.
    let has_started = Cell::new(false);
    let copy = async || {
        let mut cut = ConsistentCut::take(client, set.backup, &args.without, max_pause).await?;
        has_started.set(true);
        if let Err(error) = set.claim() {
            notify_all(client, set.backup, BackupStep::Cancel).await;
            return Err(BackupError::Set(error));
        }
        let bar = output::progress_bar("{bar:30} {bytes} of {total_bytes}  {bytes_per_sec}  {eta}");
        let copied = cut
            .copy(client, &set, rate, |done, total| output::show_progress(&bar, done, total))
            .await;
        bar.finish_and_clear();
        Ok((cut, copied?))
    };
    let mut copied = copy().await;
    // The nodes discard the snapshots of the other backup only if its command has ended.
    let deadline = Instant::now() + IDLE_TIMEOUT + RETRY_INTERVAL;
    while let Err(BackupError::Node(_, error)) = &copied
        && error.code() == Some(ErrorCode::Overloaded)
        && set.interrupted.is_some()
        && Instant::now() < deadline
    {
        sleep(RETRY_INTERVAL).await;
        copied = copy().await;
    }
    for _ in 1..CORRUPTION_RETRIES.0 {
        let Err(BackupError::Node(node, RequestError::Failed(failure))) = &copied else { break };
        if failure.code != ErrorCode::Corrupt {
            break;
        }
        output::warn(format!("{node}: {}; retrying with a new snapshot", failure.detail));
        sleep(CORRUPTION_RETRIES.1).await;
        copied = copy().await;
    }
    // A snapshot does not survive a restart of its node. The new one reuses the copied pieces.
    for _ in 0..view.members().len() {
        let Err(BackupError::Node(node, error) | BackupError::NotPaused(node, error)) = &copied
        else {
            break;
        };
        let Some(warning) = restart_warning(error, has_started.get()) else { break };
        output::warn(format!("{node} {warning}"));
        if timeout(RESTART_TIMEOUT, wait_for_restart(&client.0, *node)).await.is_err() {
            break;
        }
        copied = copy().await;
    }
    let written = copied.and_then(|(cut, snapshots)| {
        set.finish(&cut.view, &snapshots, &cut.coverage, metadata).map_err(BackupError::Set)
    });
    if set.has_found_damage() {
        output::warn(
            "the previous backup has missing or corrupt data, which was copied from the nodes \
             again; check the earlier backups with --verify",
        );
    }
    written.map_err(|error| {
        let mut failed = backup_error(error);
        if set.abandon() {
            failed.message += &match args.keep {
                Some(_) => "\n  run the command again to resume".into(),
                None => format!("\n  back up into {dir} again to resume, or delete it"),
            };
        }
        failed
    })
}

/// The interval at which a backup checks whether the nodes have discarded an interrupted one.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// The time for which a backup waits for a node that has drained or disconnected.
const RESTART_TIMEOUT: Duration = Duration::from_secs(120);

/// Returns a warning about a node if its error may result from a restart.
fn restart_warning(error: &RequestError, has_started: bool) -> Option<&'static str> {
    let is_restarting = matches!(error.code(), Some(ErrorCode::Starting | ErrorCode::Stopping));
    Some(match error {
        _ if is_restarting || error.is_draining() => {
            "is stopping or starting; the backup continues when it has restarted"
        }
        RequestError::Lost { .. } | RequestError::Unreachable { .. } if has_started => {
            "has disconnected; the backup continues when it is back"
        }
        // A node refuses the ranges of a snapshot that it does not have as malformed.
        _ if error.code() == Some(ErrorCode::Malformed) => {
            "has restarted or discarded its snapshot; continuing with a new one"
        }
        _ => return None,
    })
}

/// Waits until a node serves and has synchronized with its peers.
async fn wait_for_restart(client: &Client, node: NodeId) {
    let is_ready = |status: atoll_client::NodeStatus| {
        !status.is_draining && status.starting_reason.is_empty() && status.unconfirmed.is_empty()
    };
    while !client.status(node, Duration::from_secs(1)).await.is_ok_and(is_ready) {
        sleep(Duration::from_millis(250)).await;
    }
}

/// Verifies files of a backup and shows a progress bar.
pub(super) fn verify_with_progress(
    set: &BackupSet,
    files: FileSelection,
    records: RecordSelection,
) -> VerifyReport {
    let bar = output::progress_bar("verifying {bar:30} {percent}%  {eta}");
    let report =
        verify::verify(set, files, records, |done, total| output::show_progress(&bar, done, total));
    bar.finish_and_clear();
    report
}

/// The result of `--verify`.
struct Verification {
    damaged_rows: u64,
    problems: Vec<String>,
}

/// Verifies a backup. Also returns its manifest, if that is valid.
fn verify_backup(dir: &BackupLocation) -> (Option<BackupManifest>, Verification) {
    let set = match BackupSet::open(dir.clone()) {
        Ok(set) => set,
        Err(error) => {
            return (None, Verification { damaged_rows: 0, problems: vec![error.to_string()] });
        }
    };
    // Reading every record would take one request for each long value.
    let records =
        if dir.storage.is_remote() { RecordSelection::Strong } else { RecordSelection::All };
    let report = verify_with_progress(&set, FileSelection::All, records);
    let problems = output::strings(&report.problems);
    (Some(set.manifest().clone()), Verification { damaged_rows: report.damaged_rows, problems })
}

/// Returns the result of the command, which fails if the verification has found problems.
fn report(
    dir: &BackupLocation,
    manifest: Option<&BackupManifest>,
    taken: Option<&NewBackup>,
    verification: Option<&Verification>,
    cx: &Context,
) -> Report {
    let report = describe(&dir.path, manifest, taken, verification);
    let Some(Verification { damaged_rows, problems }) = verification else { return report };
    if !problems.is_empty() {
        let message = format!("verification of {dir} failed:\n  {}", problems.join("\n  "));
        let hint = "use another copy of this backup, or take a new one into a new directory";
        let report = if cx.format == OutputFormat::Json { report } else { Report::default() };
        return report.failing(Some(CliError::other(message).hint(hint)));
    }
    let warning = format!(
        "{damaged_rows} rows or key ranges were already corrupt on their nodes; after a restore \
         they are repaired from other replicas, or unreadable if there is none"
    );
    report.warnings((*damaged_rows > 0).then_some(warning))
}

/// Returns the default directory name for a backup taken at `taken`.
fn default_dir(taken: &str) -> PathBuf {
    let plain = taken.trim_end_matches('Z').replace('T', "-").replace(':', "");
    PathBuf::from(format!("atoll-{plain}"))
}

/// Returns the name of the selected cluster if it is a testnet.
fn testnet_name(cluster: Option<&str>) -> Option<String> {
    let profile = state_dir::resolve(cluster).ok()?;
    let dir = profile.parent()?;
    let is_testnet = dir.join(state_dir::SPEC_FILE).is_file();
    is_testnet.then_some(dir.file_name()?.to_str()?.to_owned())
}

/// Returns the document and the table that describe a backup.
fn describe(
    dir: &Path,
    manifest: Option<&BackupManifest>,
    taken: Option<&NewBackup>,
    verification: Option<&Verification>,
) -> Report {
    let nodes = manifest.map_or_default(|manifest| &manifest.nodes[..]);
    let documents = nodes.iter().map(|node| {
        object! {
            node: &node.node,
            bytes: node.bytes,
            copied_bytes: copied_bytes(node),
            reused_bytes: node.reused_bytes,
        }
    });
    let sum = |bytes: fn(&ManifestNode) -> u64| nodes.iter().map(bytes).sum::<u64>();
    let verified = verification.map(|verification| {
        object! {
            ok: verification.problems.is_empty(),
            damaged_rows: verification.damaged_rows,
            problems: &verification.problems,
        }
    });
    let document = object! {
        schema: "atoll.cluster-backup/v1",
        directory: dir,
        created: taken.is_some(),
        ?cluster: manifest.map(|manifest| manifest.cluster),
        ?taken: manifest.map(|manifest| &manifest.taken),
        ?epoch: manifest.map(|manifest| manifest.epoch),
        bytes: sum(|node| node.bytes),
        copied_bytes: sum(copied_bytes),
        reused_bytes: sum(|node| node.reused_bytes),
        nodes: documents.collect_vec(),
        ?verification: verified,
        deleted: taken.map_or(&[][..], |taken| &taken.deleted),
    };
    let dir = dir.display();
    let total_size = format_bytes(sum(|node| node.bytes));
    let mut footer = "\n".to_owned();
    if let Some(NewBackup { view, deleted }) = taken {
        footer +=
            &format!("\x1b[1mbacked up\x1b[0m {} nodes, {total_size}, into {dir}\n", nodes.len());
        let members = view.member_ids().map(|node| node.to_string());
        for name in members.filter(|name| nodes.iter().all(|node| node.node != *name)) {
            footer +=
                &format!("{name} was excluded; data stored only on {name} is not in the backup\n");
        }
        footer.extend(deleted.iter().map(|backup| format!("deleted {backup}\n")));
    }
    if let Some(BackupManifest { taken, .. }) = manifest.filter(|_| verification.is_some()) {
        footer += &format!("\x1b[1mverified\x1b[0m {dir}, taken at {taken}: no problems found\n");
    }
    let argument = atoll_ring::ShellWord(&dir);
    footer += &format!("To restore it, run: atoll cluster restore {argument} (see --help)");
    let rows = nodes.iter().map(|node| {
        let [bytes, copied, reused] =
            [node.bytes, copied_bytes(node), node.reused_bytes].map(format_bytes);
        cells![node.node, bytes, copied, reused]
    });
    let headings = ["NODE", "BYTES", "COPIED", "REUSED"];
    let table = output::render(OutputFormat::Table, &headings, &rows.collect_vec());
    Report::new(&document, dir, table + &footer)
}

/// Returns the number of bytes that a node has sent.
fn copied_bytes(node: &ManifestNode) -> u64 {
    node.bytes.saturating_sub(node.reused_bytes)
}

/// Converts the error of a failed backup.
fn backup_error(error: BackupError<RequestError>) -> CliError {
    let (exit, cause, hint) = match error {
        BackupError::Node(node, error) => return node_error(node, &error),
        BackupError::Set(error) => return error.into(),
        BackupError::NotPaused(node, error) => (
            Exit::Timeout,
            format!("cannot pause all nodes at the same time: {node}: {error}"),
            format!("retry closer to the cluster, with a longer --max-pause, or --without {node}"),
        ),
        BackupError::RingChanged(node) => (
            Exit::Other,
            format!("the ring keeps changing, or {node} has not received its latest change"),
            "check `atoll status`, and retry when all nodes have the same epoch".into(),
        ),
        BackupError::Uncovered(uncovered) => (
            Exit::Refused,
            format!("the backup would be incomplete: {uncovered}"),
            match uncovered.incomplete.is_empty() {
                true => {
                    "start these nodes and include them; if a node and the data that only it \
                     holds are lost, see docs/operate/recovery.md"
                }
                false => {
                    "retry when `atoll status` shows that recovery has finished; if it cannot \
                     finish, see `atoll repair run --accept-loss`"
                }
            }
            .into(),
        ),
        BackupError::Mismatch(node, what) => (
            Exit::Other,
            format!("{node} has sent corrupt data for {what}"),
            format!("retry; if the error persists, check the disk and memory of {node}"),
        ),
    };
    CliError::new(exit, cause).and("no backup was made").hint(hint)
}

/// Converts the error of a node that failed to send a backup page.
fn node_error(node: NodeId, error: &RequestError) -> CliError {
    let failed = change::request_error(error);
    if error.code() == Some(ErrorCode::NotPermitted) {
        return failed;
    }
    let is_down = matches!(error, RequestError::Unreachable { .. } | RequestError::TimedOut { .. });
    let (reason, hint) = if is_down {
        (
            error.reason(),
            format!(
                "start {node}, or exclude it with --without {node}; the other nodes have replicas \
                 of its data"
            ),
        )
    } else {
        (failed.message, "check `atoll status`, then retry".into())
    };
    let message = format!("cannot back up {node}: {reason}");
    CliError::new(failed.exit, message).and("no backup was made").hint(hint)
}

/// Converts the error of an unusable backup directory.
impl From<BackupSetError> for CliError {
    fn from(error: BackupSetError) -> Self {
        let failed = CliError::refused(&error);
        match error {
            Io { ref path, .. } | Write { ref path, .. }
                if path.starts_with("s3://") =>
            {
                CliError::other(error).hint(
                    "check the S3 server, the bucket and the AWS_* variables, then repeat the command",
                )
            }
            NotSibling { .. } => {
                failed.hint("choose a name beside the earlier backup, or omit --incremental")
            }
            NotEmpty { .. } => {
                failed.hint("name a new directory, or add --verify to verify the existing backup")
            }
            Incomplete { .. } => failed.hint(
                "use the directory that `atoll cluster backup` reported, or an earlier backup if \
                 that command was interrupted",
            ),
            Corrupt { .. } => {
                failed.hint("use another copy of this backup, or an earlier backup")
            }
            Write { ref source, .. } => {
                use io::ErrorKind::{FileTooLarge, QuotaExceeded, StorageFull};
                let hint = match source.kind() {
                    StorageFull | QuotaExceeded | FileTooLarge => {
                        "the backup's disk is full: free some space, or choose another directory"
                    }
                    _ => "check the directory's permissions and disk, or choose another one",
                };
                CliError::other(format!("{error}\n  no backup was made")).hint(hint)
            }
            InUse { .. } => failed.hint("wait for it, or name a new directory"),
            Format { .. } | Io { .. } => failed,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression test: a backup failed if its first request after a restart arrived too early.
    #[test]
    fn backup_waits_for_a_node_that_is_starting_or_stopping() {
        let waits = |code| {
            let error = RequestError::Failed(atoll_wire::Failure::refused(code, "detail").into());
            restart_warning(&error, true).is_some()
        };
        assert!(waits(ErrorCode::Starting) && waits(ErrorCode::Stopping));
        assert!(!waits(ErrorCode::NotPermitted));
    }

    /// The name needs no shell quoting and sorts chronologically.
    #[test]
    fn default_directory_is_named_after_the_time() {
        let dir = default_dir("2026-12-20T10:05:09Z");
        assert_eq!(dir, Path::new("atoll-2026-12-20-100509"));
    }
}
