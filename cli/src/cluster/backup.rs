//! `atoll cluster backup`: what running nodes hold, in files.
//!
//! All nodes are told of it before the first fixes its moment, so that what one hands to another meanwhile is not missed;
//! `atoll_node::backup` says why. Then each node's rows come page behind page, from all nodes at the same time. The nodes set the
//! pace: while they serve clients they send little at a time.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use atoll_client::{Client, ErrorCode, NodeId, RequestError};
use atoll_node::backup::{
    file::{Head, Writer, Written},
    set::{About, Manifest, NewSet, SetError},
};
use atoll_ring::{MemberState, Partition};
use atoll_wire::{Backup, BackupPage};
use clap::{Args, ValueHint};
use indicatif::{ProgressBar, ProgressStyle};
use tokio::task::{JoinSet, spawn_blocking};

use crate::{
    change::{self, plan::bytes},
    exit::{Exit, Failed, Result},
    output::{self, Format, cells, object},
};

/// Where to, and of whom.
#[derive(Args)]
#[command(after_help = "\
Examples:
  atoll cluster backup                       of all nodes, into a new folder with the time as its name
  atoll cluster backup /backups/monday
  atoll cluster backup /backups/monday --without n3
                                             n3 is down; the others have copies of what it holds
  atoll cluster restore --help               the way back

The nodes go on serving. Everything that was acknowledged before the command began is in the backup; of what is
written meanwhile some is. Each node sends up to 4 MB per second while clients are served, and as fast as it can
otherwise. Until the command ends, its disk keeps what is overwritten and removed.

The backup holds the data, readable for whoever has the files, and no keys: keep the folder that `atoll cluster
init` has made as well. It needs an operator's certificate.")]
pub struct BackupArgs {
    /// The folder to make; it must be empty or not there [default: atoll-DATE-TIME]
    #[arg(value_name = "DIR", value_hint = ValueHint::DirPath)]
    folder: Option<PathBuf>,

    /// A node to leave out, because it is down; repeat it for each
    #[arg(long, value_name = "NODE")]
    without: Vec<NodeId>,
}

/// How long a node may take for a page. It waits between two of them by itself, and for its disk.
const PAGE_LIMIT: Duration = Duration::from_secs(20);

/// How long a node may take to say that it is ready.
const READY_LIMIT: Duration = Duration::from_secs(2);

/// Runs the command.
pub async fn run(args: BackupArgs, cluster: Option<&str>, format: Format) -> Result<()> {
    let now = SystemTime::now();
    let taken = humantime::format_rfc3339_seconds(now).to_string();
    let folder = args.folder.unwrap_or_else(|| default_folder(&taken));
    let client = change::connect(cluster).await?;
    let set = NewSet::create(&folder, rand::random())?;
    let since = now.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis();
    let about = About {
        testnet: testnet(cluster),
        taken: (taken, u64::try_from(since).unwrap_or(u64::MAX)),
    };
    let written = back_up(&client, &set, &args.without).await;
    client.close().await;
    let written = match written {
        Ok(written) => written,
        Err(failed) => {
            remove(&folder, client.view().members().iter().map(|member| set.file(member.id)));
            return Err(failed);
        }
    };
    let manifest = set.finish(&written, about)?;
    say(&folder, &manifest, &client, format);
    Ok(())
}

/// Writes the rows of all members that are not left out.
async fn back_up(
    client: &Arc<Client>,
    set: &NewSet,
    without: &[NodeId],
) -> Result<BTreeMap<NodeId, Written>> {
    let (view, backup) = (client.view(), set.backup);
    if let Some(unknown) = without.iter().find(|node| view.member(**node).is_none()) {
        let names: Vec<String> =
            view.members().iter().map(|member| member.id.to_string()).collect();
        let what =
            format!("there is no {unknown} to leave out; the nodes are {}", names.join(", "));
        return Err(Failed::refused(what));
    }
    let members = view.members().iter().filter(|member| member.state != MemberState::Dead);
    let members = members.map(|member| member.id).filter(|node| !without.contains(node));
    let members: Vec<NodeId> = members.collect();
    if members.is_empty() {
        return Err(Failed::refused("--without leaves nobody"));
    }
    let is_left_out =
        |at: &Partition| view.owners(*at).all().iter().all(|owner| !members.contains(owner));
    let left_out = view.partitions().all().filter(is_left_out).count();
    if left_out > 0 {
        output::warn(format!(
            "{left_out} partitions have no copy on the nodes that are backed up: their keys will be missing"
        ));
    }
    ask_all(client, &members, Backup { backup, page: 0 }, READY_LIMIT).await?;
    let first = ask_all(client, &members, Backup { backup, page: 1 }, PAGE_LIMIT).await?;

    let style =
        ProgressStyle::with_template("{bar:30} {human_pos} of about {human_len} rows  {eta}");
    let progress = ProgressBar::new(first.iter().map(|(_, page)| page.rows_in_all).sum());
    let progress = progress.with_style(style.expect("a good template"));
    let mut writing = JoinSet::new();
    for (node, page) in first {
        let head = Head { cluster: view.cluster(), node, backup };
        let (client, path, progress) = (client.clone(), set.file(node), progress.clone());
        writing.spawn(async move {
            write(&client, head, path, page, &progress).await.map(|written| (node, written))
        });
    }
    let mut written = BTreeMap::new();
    while let Some(one) = writing.join_next().await {
        match one.expect("writing does not panic") {
            Ok((node, one)) => drop(written.insert(node, one)),
            Err(failed) => {
                writing.shutdown().await;
                progress.finish_and_clear();
                return Err(failed);
            }
        }
    }
    progress.finish_and_clear();
    Ok(written)
}

/// Asks all nodes for the same page at once.
async fn ask_all(
    client: &Arc<Client>,
    members: &[NodeId],
    asked: Backup,
    limit: Duration,
) -> Result<Vec<(NodeId, BackupPage)>> {
    let mut asking = JoinSet::new();
    for node in members.iter().copied() {
        let (client, asked) = (client.clone(), asked.clone());
        asking.spawn(async move { (node, client.backup_page(node, asked, limit).await) });
    }
    let mut answers = asking.join_all().await;
    answers.sort_by_key(|(node, _)| *node);
    let page = |(node, answer): (NodeId, Result<_, _>)| {
        answer.map(|page| (node, page)).map_err(|error| not_sent(node, &error))
    };
    answers.into_iter().map(page).collect()
}

/// Writes one node's file, beginning with the page that is there.
async fn write(
    client: &Client,
    head: Head,
    path: PathBuf,
    mut page: BackupPage,
    progress: &ProgressBar,
) -> Result<Written> {
    let cannot = |error: std::io::Error| {
        let what = format!("cannot write {}: {error}", path.display());
        Failed::new(Exit::Other, what).hint("a folder on a disk with more room")
    };
    let mut writer = Writer::create(&path, head).map_err(cannot)?;
    let (mut number, mut rows) = (1, 0);
    loop {
        let ends = page.ends;
        // a sync may take its time, and the other nodes' pages shall not wait for it
        let (added, back) = spawn_blocking(move || (writer.add(&page), writer))
            .await
            .expect("writing does not panic");
        added.map_err(cannot)?;
        progress.inc(back.rows() - rows);
        (rows, writer) = (back.rows(), back);
        if ends {
            let finished = spawn_blocking(move || writer.finish()).await;
            return finished.expect("writing does not panic").map_err(cannot);
        }
        number += 1;
        let asked = Backup { backup: head.backup, page: number };
        let next = client.backup_page(head.node, asked, PAGE_LIMIT).await;
        page = next.map_err(|error| not_sent(head.node, &error))?;
    }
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

/// Removes what was written of a backup that will not be whole. The folder goes too, if nothing else is in it.
fn remove(folder: &Path, files: impl Iterator<Item = PathBuf>) {
    files.for_each(|file| drop(fs::remove_file(file)));
    let _ = fs::remove_dir(folder);
}

fn say(folder: &Path, manifest: &Manifest, client: &Client, format: Format) {
    let nodes = &manifest.nodes;
    let documents = nodes.iter().map(|node| {
        object! {
            node: &node.node,
            rows: node.rows,
            bytes: node.bytes,
        }
    });
    let document = object! {
        schema: "atoll.cluster-backup/v1",
        directory: folder,
        cluster: manifest.cluster.to_string(),
        taken: &manifest.taken,
        epoch: manifest.epoch,
        nodes: documents.collect::<Vec<_>>(),
    };
    let folder = folder.display();
    if format == Format::Plain {
        return println!("{folder}");
    }
    let all = bytes(nodes.iter().map(|node| node.bytes).sum());
    let mut beneath =
        format!("\n\x1b[1mbacked up\x1b[0m {} nodes, {all}, into {folder}\n", nodes.len());
    let view = client.view();
    let members = view.members().iter().map(|member| member.id.to_string());
    for name in members.filter(|name| nodes.iter().all(|node| node.node != *name)) {
        beneath += &format!("{name} is not in it, nor is what only {name} holds\n");
    }
    beneath += &format!("To bring it back: atoll cluster restore {folder} (--help tells how)");
    let rows = nodes.iter().map(|node| cells![node.node, node.rows, bytes(node.bytes)]);
    output::table(format, &document, &["NODE", "ROWS", "BYTES"], rows, &beneath);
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
        SetError::NotEmpty { .. } => failed.hint("name a folder that is not there yet"),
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
