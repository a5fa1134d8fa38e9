//! Selects the rows of a snapshot that belong in a backup.
//!
//! Damage is never skipped. A record with a bad checksum is sent as a quarantined row, so the
//! restored node repairs the key from its other owners. A damaged hint is sent unchanged, and the
//! restored node handles it as this node would. Any other damage fails the backup.

use atoll_wire::{BackupRow, limits::DUMP_ROWS_MAX};
use bytes::Bytes;

use crate::storage::{Snapshot, Space, StoreError, guard, meta, record::Record, rows};

/// The spaces that are sent, in order. Digests have no checksum, so a restore recomputes them.
pub(super) const ORDER: [Space; 4] = [Space::Meta, Space::Data, Space::Hints, Space::Quarantine];

/// A position in a snapshot.
#[derive(Clone, Default)]
pub(super) struct Cursor {
    /// An index into [`ORDER`].
    space: usize,
    /// The last row of that space that was read.
    after: Option<Bytes>,
}

impl Cursor {
    /// Reads up to `bytes_max` bytes of rows, or one larger row, and advances past them.
    pub(super) fn next_rows(
        &mut self,
        snapshot: &dyn Snapshot,
        bytes_max: usize,
    ) -> Result<Vec<BackupRow>, StoreError> {
        let (mut page, mut bytes) = (Vec::new(), 0);
        while let Some(space) = ORDER.get(self.space).copied() {
            for row in snapshot.rows_after(space, self.after.as_deref()) {
                let (row, value) = row?;
                if space != Space::Meta || rows::is_of_any_life(&row) {
                    let size = BackupRow::HEAD_BYTES + row.len() + value.len();
                    if !page.is_empty() && (bytes + size > bytes_max || page.len() == DUMP_ROWS_MAX)
                    {
                        return Ok(page);
                    }
                    bytes += size;
                    page.push(checked(space, row.clone(), value)?);
                }
                self.after = Some(row);
            }
            *self = Cursor { space: self.space + 1, after: None };
        }
        Ok(page)
    }

    pub(super) fn is_at_end(&self) -> bool {
        self.space == ORDER.len()
    }
}

/// Verifies the checksum of a row and returns the row as it is sent.
fn checked(space: Space, row: Bytes, value: Bytes) -> Result<BackupRow, StoreError> {
    let is_range = space == Space::Meta && row.starts_with(rows::RANGE);
    let value = if is_range { guard::range_without_digests(&row, &value)? } else { value };
    let space = match space {
        Space::Meta => meta::open(&row, &value).map(|_| space)?,
        Space::Data if Record::decode(&row, &value).is_err() => Space::Quarantine,
        _ => space,
    };
    Ok(BackupRow { space: space as u8, row, value })
}
