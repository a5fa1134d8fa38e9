//! Selects the rows of a snapshot that belong in a backup.
//!
//! Corruption is never skipped. A record with a bad checksum is sent as a quarantined row, so the
//! restored node repairs the key from its other owners. A corrupt hint is sent unchanged, and the
//! restored node handles it as this node would. Any other corruption fails the backup.

use atoll_wire::{BackupRow, limits::DUMP_ROWS_MAX};
use bytes::Bytes;

use crate::storage::{
    Keyspace, StoreError, StoreSnapshot, guard, meta, record::StoredRecord, rows,
};

/// The keyspaces that are sent, in order. Digests have no checksum, so a restore recomputes them.
pub(super) const ORDER: [Keyspace; 4] =
    [Keyspace::Meta, Keyspace::Data, Keyspace::Hints, Keyspace::Quarantine];

/// A position in a snapshot.
#[derive(Clone, Default)]
pub(super) struct SnapshotCursor {
    /// An index into [`ORDER`].
    space: usize,
    /// The last row that was read from that keyspace.
    after: Option<Bytes>,
}

impl SnapshotCursor {
    /// Reads up to `bytes_max` bytes of rows, or one larger row, and advances past them.
    pub(super) fn next_rows(
        &mut self,
        snapshot: &dyn StoreSnapshot,
        bytes_max: usize,
    ) -> Result<Vec<BackupRow>, StoreError> {
        let (mut page, mut bytes) = (Vec::new(), 0);
        while let Some(space) = ORDER.get(self.space).copied() {
            for row in snapshot.rows_after(space, self.after.as_deref()) {
                let (row, value) = row?;
                if space != Keyspace::Meta || rows::belongs_in_backup(&row) {
                    let size = BackupRow::HEADER_BYTES + row.len() + value.len();
                    if !page.is_empty() && (bytes + size > bytes_max || page.len() == DUMP_ROWS_MAX)
                    {
                        return Ok(page);
                    }
                    bytes += size;
                    page.push(checked(space, row.clone(), value)?);
                }
                self.after = Some(row);
            }
            *self = SnapshotCursor { space: self.space + 1, after: None };
        }
        Ok(page)
    }

    pub(super) fn is_at_end(&self) -> bool {
        self.space == ORDER.len()
    }
}

/// Verifies the checksum of a row and returns the row as it is sent.
fn checked(space: Keyspace, row: Bytes, value: Bytes) -> Result<BackupRow, StoreError> {
    let is_range = space == Keyspace::Meta && row.starts_with(rows::RANGE);
    let value = if is_range { guard::range_without_digests(&row, &value)? } else { value };
    let space = match space {
        Keyspace::Meta => meta::open(&row, &value).map(|_| space)?,
        Keyspace::Data if StoredRecord::decode(&row, &value).is_err() => Keyspace::Quarantine,
        _ => space,
    };
    Ok(BackupRow { keyspace: space as u8, key: row, value })
}
