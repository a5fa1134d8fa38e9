//! `atoll cluster backup`: writes a consistent backup of a running cluster, or verifies one.
//!
//! The protocol is in [`atoll_node::backup::cut`] and the checks are in
//! [`atoll_node::backup::verify`].

use std::{
    fs,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use atoll_client::{Client, ErrorCode, NodeId, RequestError};
use atoll_node::backup::{
    PAUSE_MAX,
    cut::{BackupError, Cut, Nodes},
    set::{About, BackupSet, Manifest, NewSet, SetError},
    verify::{self, Files, Report},
};
use atoll_ring::View;
use atoll_wire::{Backup, BackupPage};
use clap::{Args, ValueHint};
use indicatif::{ProgressBar, ProgressStyle};

use crate::{
    change::{self, plan::bytes},
    exit::{Exit, Failed, Result},
    output::{self, Format, cells, object},
};

/// The arguments of `atoll cluster backup`.
#[derive(Args)]
#[command(after_help = "\
Examples:
  atoll cluster backup                       back up into a new directory named after the time
  atoll cluster backup /backups/monday --without n3
                                             n3 is down; the other nodes have replicas of its data
  atoll cluster backup /backups/new --verify
                                             missing or empty directory: back up, then verify
  atoll cluster backup /backups/monday --verify
                                             any other directory: only verify, without a cluster
  atoll cluster restore --help               how to restore a backup

A backup is the state of all nodes at one instant. It contains every write that was acknowledged
before the command began, and every transaction entirely or not at all. Writes are delayed for one
network round trip while that instant is fixed. Each node then sends up to 4 MB per second while
it serves clients, and retains overwritten data on disk until the command ends.

The backup is not encrypted and contains no keys: also keep the directory that `atoll cluster init`
created. Taking a backup requires an operator's certificate.")]
pub struct BackupArgs {
    /// The directory of the backup; a new backup requires a missing or empty one [default:
    /// atoll-DATE-TIME]
    #[arg(value_name = "DIR", value_hint = ValueHint::DirPath)]
    folder: Option<PathBuf>,

    /// A node to leave out, because it is down; repeat it for each
    #[arg(long, value_name = "NODE")]
    without: Vec<NodeId>,

    /// Verify the backup in DIR offline; if DIR is missing or empty, take a backup first
    #[arg(long)]
    verify: bool,

    /// Longest time for which writes may be delayed, from 10ms to 5s; must exceed the round-trip
    /// time to the slowest node [default: 500ms]
    #[arg(long, value_name = "DURATION", value_parser = parse_max_pause)]
    max_pause: Option<Duration>,
}

/// The default of `--max-pause`: half of the default request timeout.
const MAX_PAUSE: Duration = Duration::from_millis(500);

fn parse_max_pause(text: &str) -> Result<Duration, String> {
    let pause = humantime::parse_duration(text).map_err(|error| error.to_string())?;
    let is_valid = (Duration::from_millis(10)..=PAUSE_MAX).contains(&pause);
    is_valid.then_some(pause).ok_or_else(|| "the pause must be from 10ms to 5s".into())
}

/// Runs the command.
pub async fn run(args: BackupArgs, cluster: Option<&str>, format: Format) -> Result<()> {
    let now = SystemTime::now();
    let taken = humantime::format_rfc3339_seconds(now).to_string();
    let folder = args.folder.clone().unwrap_or_else(|| default_folder(&taken));
    let has_files = fs::read_dir(&folder).is_ok_and(|mut entries| entries.next().is_some());
    if args.verify && has_files && args.folder.is_some() {
        if !args.without.is_empty() || args.max_pause.is_some() {
            let what = format!(
                "--without and --max-pause apply only to a new backup, but {} is not empty",
                folder.display()
            );
            let hint = "omit them to verify the existing backup, or name a new directory";
            return Err(Failed::refused(what).hint(hint));
        }
        eprintln!("verifying the existing backup in {}; no new backup is taken", folder.display());
        return verify_and_print(&folder, None, format);
    }
    if args.verify {
        eprintln!("{} holds no backup: taking a new one, then verifying it", folder.display());
    }
    let client = Connection(change::connect(cluster).await?);
    let since = now.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis();
    let about = About {
        testnet: testnet(cluster),
        taken: (taken, u64::try_from(since).unwrap_or(u64::MAX)),
    };
    let manifest = back_up(&client, &folder, &args, about).await;
    client.0.close().await;
    let manifest = manifest?;
    if args.verify {
        return verify_and_print(&folder, Some(&client.view()), format);
    }
    say(&folder, Some(&manifest), Some(&client.view()), None, format);
    Ok(())
}

struct Connection(Arc<Client>);

impl Nodes for Connection {
    type Error = RequestError;

    fn view(&self) -> Arc<View> {
        self.0.view()
    }

    async fn call(
        &self,
        node: NodeId,
        request: Backup,
        timeout: Duration,
    ) -> Result<BackupPage, RequestError> {
        self.0.backup_page(node, request, timeout).await
    }
}

/// Writes a new backup. On failure, removes the files that it has written.
async fn back_up(
    client: &Connection,
    folder: &Path,
    args: &BackupArgs,
    about: About,
) -> Result<Manifest> {
    let view = client.view();
    if let Some(unknown) = args.without.iter().find(|node| view.member(**node).is_none()) {
        let names: Vec<String> =
            view.members().iter().map(|member| member.id.to_string()).collect();
        let what =
            format!("there is no {unknown} to leave out; the nodes are {}", names.join(", "));
        return Err(Failed::refused(what));
    }
    let set = NewSet::create(folder, rand::random())?;
    let mut nodes = Vec::new();
    let written = async {
        let max_pause = args.max_pause.unwrap_or(MAX_PAUSE);
        let cut = Cut::take(client, set.backup, &args.without, max_pause).await?;
        nodes.extend(cut.coverage.nodes.keys().copied());
        let progress = progress_bar("{bar:30} {human_pos} of about {human_len} rows  {eta}");
        progress.set_length(cut.rows);
        let written = cut.write(client, &set, about, |rows| progress.inc(rows)).await;
        progress.finish_and_clear();
        written
    };
    let written = written.await;
    if written.is_err() {
        set.discard(nodes.into_iter());
    }
    written.map_err(not_made)
}

fn progress_bar(template: &str) -> ProgressBar {
    ProgressBar::new(0).with_style(ProgressStyle::with_template(template).expect("a good template"))
}

/// Verifies files of a backup and shows a progress bar.
pub(super) fn verify_with_progress(set: &BackupSet, files: Files) -> Report {
    let progress = progress_bar("verifying {bar:30} {human_pos} of {human_len} rows  {eta}");
    let report = verify::verify(set, files, |done, total| {
        progress.set_length(total);
        progress.set_position(done);
    });
    progress.finish_and_clear();
    report
}

/// The result of `--verify`.
struct Verification {
    damaged_rows: u64,
    problems: Vec<String>,
}

/// Verifies a backup and prints the result. `view` is the cluster's view if the backup is new.
fn verify_and_print(folder: &Path, view: Option<&View>, format: Format) -> Result<()> {
    let set = BackupSet::open(folder);
    let verification = match &set {
        Ok(set) => {
            let report = verify_with_progress(set, Files::All);
            let problems = report.problems.iter().map(ToString::to_string).collect();
            Verification { damaged_rows: report.damaged_rows, problems }
        }
        Err(error) => Verification { damaged_rows: 0, problems: vec![error.to_string()] },
    };
    let Verification { damaged_rows, problems } = &verification;
    if problems.is_empty() || format == Format::Json {
        say(folder, set.as_ref().ok().map(BackupSet::manifest), view, Some(&verification), format);
    }
    if !problems.is_empty() {
        let what =
            format!("verification of {} failed:\n  {}", folder.display(), problems.join("\n  "));
        let hint = "use another copy of this backup, or take a new one into a new directory";
        return Err(Failed::new(Exit::Other, what).hint(hint));
    }
    if *damaged_rows > 0 {
        output::warn(format!(
            "{damaged_rows} rows or key ranges were already damaged on their nodes; after a \
             restore they are repaired from other replicas, or unreadable if there is none"
        ));
    }
    Ok(())
}

/// The name of a folder for a backup of this time.
fn default_folder(taken: &str) -> PathBuf {
    let plain: String = taken.trim_end_matches('Z').replace('T', "-").replace(':', "");
    PathBuf::from(format!("atoll-{plain}"))
}

/// The name of the testnet that is meant, if it is one.
fn testnet(cluster: Option<&str>) -> Option<String> {
    let profile = atoll_pki::home::resolve(cluster).ok()?;
    let folder = profile.parent()?;
    let is_testnet = folder.join(atoll_pki::home::SPEC_FILE).is_file();
    is_testnet.then(|| folder.file_name()?.to_str().map(str::to_owned)).flatten()
}

/// Prints the result. `view` is the cluster's view if this command has taken the backup.
fn say(
    folder: &Path,
    manifest: Option<&Manifest>,
    view: Option<&View>,
    verification: Option<&Verification>,
    format: Format,
) {
    let nodes = manifest.map_or(&[][..], |manifest| &manifest.nodes);
    let documents = nodes.iter().map(|node| {
        object! {
            node: &node.node,
            rows: node.rows,
            bytes: node.bytes,
        }
    });
    let verified = verification.map(|verification| {
        object! {
            ok: verification.problems.is_empty(),
            damaged_rows: verification.damaged_rows,
            problems: &verification.problems,
        }
    });
    let document = object! {
        schema: "atoll.cluster-backup/v1",
        directory: folder,
        created: view.is_some(),
        ?cluster: manifest.map(|manifest| manifest.cluster.to_string()),
        ?taken: manifest.map(|manifest| &manifest.taken),
        ?epoch: manifest.map(|manifest| manifest.epoch),
        nodes: documents.collect::<Vec<_>>(),
        ?verification: verified,
    };
    let folder = folder.display();
    if format == Format::Plain {
        return println!("{folder}");
    }
    let all = bytes(nodes.iter().map(|node| node.bytes).sum());
    let mut beneath = "\n".to_owned();
    if let Some(view) = view {
        beneath +=
            &format!("\x1b[1mbacked up\x1b[0m {} nodes, {all}, into {folder}\n", nodes.len());
        let members = view.members().iter().map(|member| member.id.to_string());
        for name in members.filter(|name| nodes.iter().all(|node| node.node != *name)) {
            beneath += &format!("{name} is not in it, nor is what only {name} holds\n");
        }
    }
    if let Some(Manifest { taken, .. }) = manifest.filter(|_| verification.is_some()) {
        beneath +=
            &format!("\x1b[1mverified\x1b[0m {folder}, taken at {taken}: no problems found\n");
    }
    beneath += &format!("To bring it back: atoll cluster restore {folder} (--help tells how)");
    let rows = nodes.iter().map(|node| cells![node.node, node.rows, bytes(node.bytes)]);
    output::table(format, &document, &["NODE", "ROWS", "BYTES"], rows, &beneath);
}

/// Explains why no backup was made.
fn not_made(error: BackupError<RequestError>) -> Failed {
    let (exit, cause, hint) = match error {
        BackupError::Node(node, error) => return not_sent(node, &error),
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
                    "start these nodes and include them; if a node is lost, remove it with \
                         `atoll cluster leave --dead` and wait until its partitions have moved"
                }
                false => {
                    "retry when `atoll status` shows that recovery has finished; if it \
                          cannot finish, see `atoll repair run --accept-loss`"
                }
            }
            .into(),
        ),
        BackupError::Write(path, error) => (
            Exit::Other,
            format!("cannot write {}: {error}", path.display()),
            "a folder on a disk with more room".into(),
        ),
    };
    Failed::new(exit, format!("{cause}\n  no backup was made")).hint(hint)
}

/// Why a node has sent no page.
fn not_sent(node: NodeId, error: &RequestError) -> Failed {
    let failed = change::not_asked(error);
    let is_refused = matches!(error, RequestError::Failed(failure)
        if failure.code == ErrorCode::NotPermitted);
    if is_refused {
        return failed;
    }
    let what = format!("{node} cannot be backed up: {}\n  no backup was made", failed.what);
    let is_down = matches!(error, RequestError::Unreachable { .. } | RequestError::TimedOut { .. });
    match is_down {
        true => Failed::new(failed.exit, what).hint(format!(
            "start {node}, or leave it out: --without {node}; the others have copies of what it holds"
        )),
        false => Failed::new(failed.exit, what).hint("the same again; atoll status tells how the nodes are"),
    }
}

/// A folder that cannot be used.
impl From<SetError> for Failed {
    fn from(error: SetError) -> Self {
        let failed = Failed::refused(&error);
        match error {
        SetError::NotEmpty { .. } => failed.hint("name a new directory, or add --verify to verify the existing backup"),
        SetError::NotWhole { .. } => failed.hint(
            "the folder that `atoll cluster backup` has named; if that was interrupted, an earlier backup",
        ),
        SetError::Damaged { .. } => failed.hint("another copy of this backup, or an earlier one"),
        SetError::Format { .. } | SetError::Io { .. } => failed,
    }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A name that needs no quotes and sorts by time.
    #[test]
    fn a_folder_is_named_by_its_time() {
        let folder = default_folder("2026-12-20T10:05:09Z");
        assert_eq!(folder, Path::new("atoll-2026-12-20-100509"));
    }
}
