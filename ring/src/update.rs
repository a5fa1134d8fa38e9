//! Updates for a node with an outdated view: the missing log entries, or the full view.
//!
//! Views are immutable and totally ordered, so any peer with a newer view can serve an update. A
//! node that is one epoch behind needs a few hundred bytes; a node that is far behind receives the
//! full view.

use serde::{Deserialize, Serialize};

use crate::{Epoch, MembershipCommand, MembershipEntry, Rejected, View, bounded};

/// The data needed to advance from an older view to a newer one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ViewUpdate {
    /// The full view, for a node that is far behind.
    View(Box<View>),
    /// The missing entries, oldest first. Empty if the node is up to date.
    Entries(#[serde(deserialize_with = "bounded::list::<_, _, ENTRIES_MAX>")] Vec<MembershipEntry>),
}

/// The maximum number of entries in one update. More entries would rarely be smaller than a view,
/// and they must be applied sequentially.
const ENTRIES_MAX: usize = 64;

/// The factor by which entries must be smaller than the view, since they cost more to apply.
const MIN_SIZE_RATIO: usize = 4;

impl ViewUpdate {
    /// Returns the update from epoch `base` to `view`. `log` looks up a recent entry by its epoch.
    /// Returns the full view if an entry is unavailable or the entries are too many or too large.
    pub fn since(
        view: &View,
        log: impl Fn(Epoch) -> Option<MembershipEntry>,
        base: Epoch,
    ) -> ViewUpdate {
        let missing = view.epoch().0.saturating_sub(base.0);
        let full_view = || ViewUpdate::View(Box::new(view.clone()));
        if missing > ENTRIES_MAX as u64 || base == Epoch(0) {
            return full_view();
        }
        let entries: Option<Vec<MembershipEntry>> =
            (1..=missing).map(|step| log(Epoch(base.0 + step))).collect();
        let max_partitions = view.partitions().count() as usize / MIN_SIZE_RATIO;
        match entries {
            Some(entries)
                if entries.iter().map(MembershipEntry::partition_count).sum::<usize>()
                    <= max_partitions.max(64) =>
            {
                ViewUpdate::Entries(entries)
            }
            Some(_) | None => full_view(),
        }
    }
}

impl View {
    /// Applies an update and returns the resulting view. Entries up to the current epoch are
    /// skipped, so duplicate and delayed updates are harmless.
    ///
    /// # Errors
    /// The update does not apply to this view. The caller should request a new one for this epoch.
    pub fn apply_update(&self, update: &ViewUpdate) -> Result<View, ViewUpdateError> {
        match update {
            ViewUpdate::View(view) if view.cluster() != self.cluster() => {
                Err(ViewUpdateError::OtherCluster)
            }
            ViewUpdate::View(view) if view.epoch() > self.epoch() => Ok((**view).clone()),
            ViewUpdate::View(_) => Ok(self.clone()),
            ViewUpdate::Entries(entries) => {
                let mut view = self.clone();
                for entry in entries.iter().filter(|entry| entry.epoch > self.epoch()) {
                    if entry.epoch.0 != view.epoch().0 + 1 {
                        return Err(ViewUpdateError::Gap { have: view.epoch(), next: entry.epoch });
                    }
                    let epoch = entry.epoch;
                    view.advance(entry)
                        .map_err(|rejected| ViewUpdateError::Diverged { epoch, rejected })?;
                }
                view.check().expect("commands must leave the view valid");
                Ok(view)
            }
        }
    }
}

impl MembershipEntry {
    /// Returns the number of partitions in the entry, as a measure of its size.
    fn partition_count(&self) -> usize {
        match &self.command {
            MembershipCommand::Change { moves, .. } => moves.len(),
            MembershipCommand::Begin { partitions } => partitions.len(),
            MembershipCommand::Finish { partitions } => partitions.len(),
            _ => 1,
        }
    }
}

/// The reason why an update could not be applied. The view is unchanged.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ViewUpdateError {
    /// The update belongs to another cluster.
    #[error("the view update belongs to another cluster")]
    OtherCluster,
    /// Entries are missing. The caller should request the entries after `have`.
    #[error(
        "gap in the view update: the view is at epoch {have}, but the next entry is for epoch \
         {next}"
    )]
    Gap {
        /// The last epoch that was applied.
        have: Epoch,
        /// The epoch of the next entry in the update.
        next: Epoch,
    },
    /// The sender has a different log, or one of the two nodes applied it incorrectly. Only a full
    /// view can resolve this.
    #[error("cannot apply the entry for epoch {epoch} to this view: {rejected}")]
    Diverged {
        /// The epoch of the entry.
        epoch: Epoch,
        /// The reason why the entry was rejected.
        rejected: Rejected,
    },
}
