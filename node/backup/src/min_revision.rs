//! Chooses the minimum revision of a cluster that is restored from a backup.
//!
//! The backup lacks the revisions, log offsets and fencing tokens issued after it was taken. The
//! new minimum is [`MinRevision::RESTORE_GAP`] above the highest of:
//!
//! - the minimum and high-water mark in the backup;
//! - the minimum of any earlier restore, from the record files that each restore leaves in the
//!   backup directory, next to the data directory and next to the node's `view.json`;
//! - the revision that the operator specifies.
//!
//! It is also at least the wall clock in microseconds, which orders two restores that left no
//! record for each other. A wrong clock cannot lower the minimum.
//!
//! Nodes may compute different values. They exchange them when they start and again before they
//! accept the loss, and all use the highest.

use std::{collections::BTreeSet, io, path::Path, time::SystemTime};

use atoll_node::{
    RESTORED, read_min_revision,
    storage::{commit::CommitQueue, meta, rows},
};
use atoll_node_process::config::NodeConfig;
use atoll_transport::{
    small_file::{self, SETTINGS_BYTES_MAX},
    volume,
};
use atoll_wire::bucket::MinRevision;
use serde::{Deserialize, Serialize};

use crate::{restore::RestoreError, set::BackupSet, storage::BackupLocation};

/// A clock beyond this (the year 2084, in microseconds) is ignored: it would use up the revisions.
const CLOCK_MAX: u64 = 3_600_000_000_000_000;

const HEADING: &str = "\
# Written by `atoll cluster restore`. Keep this file: the next restore of this cluster reads it, so
# that revisions, log offsets and fencing tokens continue above those of this one.
";

/// The minimum revision chosen for one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RaisedMinRevision {
    /// All new revisions and log offsets are greater than this.
    pub minimum: u64,
    /// True if it was recorded in the backup directory, which may be read-only.
    pub is_recorded_in_backup: bool,
}

/// The contents of a record file: the latest restore that could write to that directory.
#[derive(Debug, Serialize, Deserialize)]
struct RestoreRecord {
    minimum: u64,
    /// The ID of the restored backup.
    backup: String,
    /// The nodes restored so far. The nodes of one restore share one gap; a node that appears a
    /// second time begins the next restore.
    nodes: BTreeSet<u32>,
}

/// Raises the minimum revision in a node's restored store. `highest` is the highest revision that
/// the operator knows to have been issued, or 0.
pub(super) async fn raise(
    set: &BackupSet,
    config: &NodeConfig,
    highest: u64,
    disk: &CommitQueue,
) -> Result<RaisedMinRevision, RestoreError> {
    let name = format!("min-revision-{}.toml", set.manifest().cluster);
    let settings = config.view.as_ref().unwrap_or(&config.secret);
    let beside = |path: &Path| BackupLocation::from(path).sibling(&name);
    let files = [set.dir().join(&name), beside(&config.data), beside(settings)];
    let stored = read_min_revision(disk)?;
    #[expect(clippy::disallowed_methods, reason = "it can only raise a minimum that is stored")]
    let now_us = SystemTime::UNIX_EPOCH.elapsed().map_or(0, |since| since.as_micros());
    let now_us = u64::try_from(now_us).unwrap_or(u64::MAX);
    let backup = &set.manifest().backup;
    let node = config.node.0;
    let raised = choose(&files, backup, node, stored.highest().max(highest), now_us)?;
    let minimum = MinRevision { minimum: raised.minimum, ..stored };
    let writes = vec![
        meta::write(rows::MIN_REVISION, &minimum.encode()),
        meta::write_number(rows::REVISION_LOSS, RESTORED),
    ];
    disk.write_durably(writes).await?;
    Ok(raised)
}

/// Computes the minimum revision and records it in each of `files` that is writable. The first file
/// is the one in the backup directory.
fn choose(
    files: &[BackupLocation],
    backup: &str,
    node: u32,
    highest: u64,
    now_us: u64,
) -> Result<RaisedMinRevision, RestoreError> {
    let above = |used: u64| used.saturating_add(MinRevision::RESTORE_GAP);
    let mut minimum = above(highest).max(if now_us <= CLOCK_MAX { now_us } else { 0 });
    let mut nodes = Vec::new();
    for file in files {
        nodes.push(match read(file)? {
            Some(record) if record.backup == backup && !record.nodes.contains(&node) => {
                minimum = minimum.max(record.minimum);
                record.nodes
            }
            Some(record) => {
                minimum = minimum.max(above(record.minimum));
                BTreeSet::new()
            }
            None => BTreeSet::new(),
        });
    }
    let written = files.iter().zip(nodes).map(|(file, mut nodes)| {
        nodes.insert(node);
        write(file, node, &RestoreRecord { minimum, backup: backup.into(), nodes }).is_ok()
    });
    let written: Vec<bool> = written.collect();
    Ok(RaisedMinRevision { minimum, is_recorded_in_backup: written[0] })
}

fn read(file: &BackupLocation) -> Result<Option<RestoreRecord>, RestoreError> {
    let unreadable = |reason| RestoreError::MinRevisionRecord { path: file.path.clone(), reason };
    let text = match file.read_text(SETTINGS_BYTES_MAX) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        text => text.map_err(|error| unreadable(error.to_string()))?,
    };
    match toml::from_str::<RestoreRecord>(&text) {
        Ok(record) if record.minimum < 1 << 61 => Ok(Some(record)),
        Ok(_) => Err(unreadable("the minimum revision is out of range".into())),
        Err(error) => Err(unreadable(small_file::truncate_message(error))),
    }
}

/// Replaces a record file atomically. Several hosts may share the directory.
fn write(file: &BackupLocation, node: u32, record: &RestoreRecord) -> io::Result<()> {
    let BackupLocation { storage, path } = file;
    let text = HEADING.to_owned() + &toml::to_string(record).map_err(io::Error::other)?;
    if storage.is_remote() {
        return storage.write(path, text.into());
    }
    let temporary = path.with_extension(format!("n{node}.tmp"));
    volume::replace(path, &temporary, text.as_bytes(), volume::DEFAULT_FILE_MODE)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    const GAP: u64 = MinRevision::RESTORE_GAP;
    const NOW: u64 = 1_800_000_000_000_000;

    #[test]
    fn repeated_restores_raise_min_revision_regardless_of_clock() {
        let dir = tempfile::tempdir().unwrap();
        let files = [BackupLocation::from(dir.path()).join("backup")];
        let mut previous = 0;
        for clock in [0, NOW, 0, CLOCK_MAX, NOW, u64::MAX] {
            let minimums =
                [2, 1, 3].map(|node| choose(&files, "a", node, 7, clock).unwrap().minimum);
            assert_eq!(minimums, [minimums[0]; 3], "the nodes of one restore agree");
            assert!(minimums[0] >= previous + GAP && minimums[0] < MinRevision::REVISION_MAX);
            previous = minimums[0];
        }
    }

    #[test]
    fn record_on_the_host_covers_another_backup_that_is_read_only() {
        let dir = tempfile::tempdir().unwrap();
        let files =
            ["missing/backup", "host"].map(|name| BackupLocation::from(dir.path()).join(name));
        let first = choose(&files, "a", 1, 0, NOW).unwrap();
        assert_eq!(first, RaisedMinRevision { minimum: NOW, is_recorded_in_backup: false });
        assert_eq!(choose(&files, "b", 2, 0, 0).unwrap().minimum, NOW + GAP);
        assert_eq!(choose(&files, "b", 2, 2 * NOW, 0).unwrap().minimum, 2 * NOW + GAP);
    }

    #[test]
    fn corrupt_record_fails_the_restore() {
        let dir = tempfile::tempdir().unwrap();
        let files = [BackupLocation::from(dir.path()).join("backup")];
        fs::write(&files[0].path, "minimum = 18").unwrap();
        assert!(matches!(
            choose(&files, "a", 1, 0, NOW),
            Err(RestoreError::MinRevisionRecord { .. })
        ));
    }
}
