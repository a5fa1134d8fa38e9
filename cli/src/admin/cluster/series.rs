//! A series of backups, which `atoll cluster backup --keep` maintains.
//!
//! The backups are the subdirectories `backup-000001`, `backup-000002` and so on. Their order does
//! not depend on a clock. Each is incremental on the newest complete one before it.

use std::collections::BTreeSet;

use atoll_node_backup::{
    set::{BackupSet, BackupSetError, FILE_LIST, MANIFEST, VIEW},
    storage::BackupLocation,
    writer::{INCOMPLETE, io_error, node_dirs},
};
use atoll_ring::ClusterId;
use itertools::Itertools;

use crate::{CliError, CliResult};

const PREFIX: &str = "backup-";

/// The directory of a series, and the backup that is being added to it.
pub(super) struct BackupSeries {
    dir: BackupLocation,
    cluster: ClusterId,
    /// The earlier backups, newest first, including incomplete and partly deleted ones.
    earlier: Vec<BackupLocation>,
    /// The directory of the new backup.
    pub next: BackupLocation,
    /// The newest complete backup.
    pub previous: Option<BackupLocation>,
}

/// Returns the names in a directory.
fn names_in(dir: &BackupLocation) -> CliResult<BTreeSet<String>> {
    Ok(BTreeSet::from_iter(dir.list().map_err(io_error(dir))?))
}

/// Returns the numbers of the backups in a series, newest first.
fn numbers(names: &BTreeSet<String>) -> Vec<u32> {
    let parse = |name: &String| {
        name.strip_prefix(PREFIX)?.parse().ok().filter(|number| name_of(*number) == *name)
    };
    names.iter().filter_map(parse).sorted().rev().collect()
}

fn name_of(number: u32) -> String {
    format!("{PREFIX}{number:06}")
}

/// Returns the newest complete backup in `dir`, if that is a series.
pub(super) fn newest_complete(dir: &BackupLocation) -> Option<BackupSet> {
    let numbers = numbers(&names_in(dir).ok()?);
    numbers.into_iter().find_map(|number| BackupSet::open(dir.join(name_of(number))).ok())
}

fn check_cluster(backup: &BackupLocation, found: ClusterId, expected: ClusterId) -> CliResult {
    if found == expected {
        return Ok(());
    }
    let message = format!("{backup} is a backup of another cluster");
    Err(CliError::refused(message).hint("use one directory for each cluster"))
}

/// The state of an earlier backup that is known to belong to the series.
enum BackupState {
    Complete,
    /// Only the manifest is missing, because it was lost or a deletion was interrupted.
    WithoutManifest,
    /// An interrupted backup, or the pieces that a deletion has left.
    Remains,
}

/// Determines the state of an earlier backup. Fails if it may belong to another cluster or version.
fn identify(backup: &BackupLocation, cluster: ClusterId) -> CliResult<BackupState> {
    match BackupSet::open(backup.clone()) {
        Ok(set) => {
            check_cluster(backup, set.manifest().cluster, cluster)?;
            return Ok(BackupState::Complete);
        }
        Err(BackupSetError::Incomplete { .. }) => {}
        Err(error) => return Err(error.into()),
    }
    let is_interrupted = names_in(backup)?.contains(INCOMPLETE);
    match BackupSet::cluster_of_incomplete(backup) {
        Ok(Some(found)) => {
            check_cluster(backup, found, cluster)?;
            return Ok(if is_interrupted {
                BackupState::Remains
            } else {
                BackupState::WithoutManifest
            });
        }
        Ok(None) | Err(BackupSetError::Corrupt { .. }) if is_interrupted => {
            return Ok(BackupState::Remains);
        }
        Ok(None) => {}
        Err(error) => return Err(error.into()),
    }
    // A deletion removes the view after the lists of files.
    for (node, _) in node_dirs(backup).map_err(io_error(backup))? {
        let names = backup.join(node).list().map_err(io_error(backup))?;
        if names.iter().any(|name| name == FILE_LIST) {
            return Err(CliError::refused(format!("{backup} has neither {MANIFEST} nor {VIEW}")));
        }
    }
    Ok(BackupState::Remains)
}

impl BackupSeries {
    /// Chooses the directory of the next backup of a cluster. An interrupted one is resumed.
    pub(super) fn open(dir: BackupLocation, cluster: ClusterId) -> CliResult<BackupSeries> {
        let names = names_in(&dir)?;
        if names.contains(MANIFEST) || names.contains(INCOMPLETE) {
            return Err(CliError::refused(format!("{dir} is a single backup, not a series"))
                .hint("with --keep, name the directory that is to contain the backups"));
        }
        let previous = newest_complete(&dir);
        if let Some(set) = &previous {
            check_cluster(set.dir(), set.manifest().cluster, cluster)?;
        }
        let mut numbers = numbers(&names);
        let mut next = numbers.first().map_or(1, |newest| newest.saturating_add(1));
        if let Some(newest) = numbers.first().map(|newest| dir.join(name_of(*newest))) {
            let names = names_in(&newest)?;
            if names.contains(INCOMPLETE) && !names.contains(MANIFEST) {
                identify(&newest, cluster)?;
                next = numbers.remove(0);
            }
        }
        Ok(BackupSeries {
            earlier: numbers.into_iter().map(|number| dir.join(name_of(number))).collect(),
            next: dir.join(name_of(next)),
            previous: previous.map(|set| set.dir().clone()),
            dir,
            cluster,
        })
    }

    /// Deletes all but the newest `keep` backups, of which the first is the one just completed.
    /// Pieces to which another backup refers remain. Returns the deleted backups. Deletes
    /// nothing if any backup cannot be identified, because that one may refer to the others.
    ///
    /// Each manifest is deleted first, so a partly deleted backup does not appear complete. The
    /// next call continues an interrupted one.
    pub(super) fn prune(&self, keep: u32) -> CliResult<Vec<String>> {
        let mut kept = 1;
        let mut expired = Vec::new();
        let mut deleted = Vec::new();
        // The target of a link lies outside the series.
        for backup in self.earlier.iter().filter(|backup| !backup.path.is_symlink()) {
            match identify(backup, self.cluster)? {
                BackupState::Complete if kept < keep => kept += 1,
                BackupState::Complete => {
                    deleted.push(backup.to_string());
                    expired.push(backup);
                }
                // It would not have expired yet, so its manifest was lost and may be put back.
                BackupState::WithoutManifest if kept < keep => {}
                BackupState::WithoutManifest | BackupState::Remains => expired.push(backup),
            }
        }
        // Backups that were taken without --keep may refer to those of the series too.
        let mut needed = BTreeSet::new();
        let names = self.dir.list().map_err(io_error(&self.dir))?;
        for backup in names.iter().map(|name| self.dir.join(name)) {
            if !backup.storage.is_remote() || expired.iter().any(|old| old.path == backup.path) {
                continue;
            }
            let set = match BackupSet::open(backup) {
                Err(BackupSetError::Incomplete { .. }) => continue,
                set => set?,
            };
            for node in set.nodes() {
                let pieces = set.files(node)?.into_iter().flat_map(|file| file.pieces);
                needed.extend(pieces.map(|piece| piece.location(set.dir(), node).path));
            }
        }
        let remove = |file: BackupLocation| file.remove().map_err(io_error(&file));
        for backup in &expired {
            remove(backup.join(MANIFEST))?;
        }
        for backup in expired {
            for (node, pieces) in node_dirs(backup).map_err(io_error(backup))? {
                let files = pieces.iter().map(|piece| piece.location(backup, node));
                files.filter(|file| !needed.contains(&file.path)).try_for_each(remove)?;
                remove(backup.join(node).join(FILE_LIST))?;
                drop(backup.join(node).remove()); // has no effect unless it is empty
            }
            [VIEW, INCOMPLETE].map(|name| backup.join(name)).into_iter().try_for_each(remove)?;
            drop(backup.remove());
        }
        Ok(deleted)
    }
}
