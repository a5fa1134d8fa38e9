//! Reads the rows and the metadata of a store in a backup.

use std::collections::BTreeSet;

use atoll_node::storage::{
    Keyspace, RowScan, Store, StoreError, StoreReadError,
    guard::{RangeLoss, RowRange},
    meta, rows,
};
use atoll_ring::{Epoch, View};
use atoll_wire::{
    BucketId,
    bucket::{Registry, RegistryEntry},
};
use bytes::Bytes;

/// The size of a page. Restoring a bucket holds one page for each replica and each set of hints.
const PAGE_BYTES: usize = 256 << 10;

/// Returns the rows with a prefix in order, reading one page at a time. Corruption is an error.
pub(crate) fn scan<'a>(
    store: &'a dyn Store,
    space: Keyspace,
    prefix: &[u8],
) -> impl Iterator<Item = Result<(Bytes, Bytes), StoreError>> + use<'a> {
    let mut next = Some(RowScan { bytes_max: PAGE_BYTES, ..RowScan::new(space, prefix, None) });
    let pages = std::iter::from_fn(move || {
        let scan = next.take()?;
        let mut page = match store.read_page(&scan) {
            Ok(page) => page,
            Err(error) => return Some(vec![Err(error)]),
        };
        if let Some(damage) = page.damage.pop() {
            return Some(vec![Err(StoreReadError::Damaged(damage).into())]);
        }
        next = page.next.map(|after| RowScan { after: Some(after), ..scan });
        Some(page.rows.into_iter().map(Ok).collect())
    });
    pages.flatten()
}

/// The metadata that describes the records of one node.
pub(crate) struct StoredMetadata {
    /// The epoch of its view.
    pub epoch: Option<Epoch>,
    pub registry: Registry,
    /// The quarantined ranges of data rows.
    pub ranges: Vec<(RowRange, RangeLoss)>,
    /// The quarantined data rows.
    pub quarantined: BTreeSet<Bytes>,
}

impl StoredMetadata {
    /// Reads the metadata, and verifies every row that a restore keeps.
    pub(crate) fn read(store: &dyn Store, view: &View) -> Result<StoredMetadata, StoreError> {
        let mut epoch = None;
        let mut ranges = Vec::new();
        let mut quarantined = BTreeSet::new();
        let mut registry = Registry::new(view.bucket_n());
        for row in scan(store, Keyspace::Meta, b"") {
            let (row, sealed) = row?;
            if !rows::belongs_in_backup(&row) {
                continue;
            }
            let invalid = || StoreError(format!("invalid metadata row {}", row.escape_ascii()));
            let value = meta::open(&row, &sealed).map_err(|_| invalid())?;
            if row == rows::VIEW {
                epoch = meta::open_value::<View>(rows::VIEW, &sealed).ok().map(|view| view.epoch());
            } else if row.starts_with(rows::BUCKET) {
                let entry = RegistryEntry::decode(&value).map_err(|_| invalid())?;
                registry.restore(entry).map_err(|_| invalid())?;
            } else if row.starts_with(rows::RETIRED) {
                let id = BucketId(*row.last_chunk().ok_or_else(invalid)?);
                registry.retire(id, Registry::decode_retired(&value).ok_or_else(invalid)?);
            } else if row.starts_with(rows::RANGE) {
                ranges.push(meta::open_value(&row, &sealed)?);
            } else if row.starts_with(rows::QUARANTINED) {
                quarantined.insert(row.slice(rows::QUARANTINED.len()..));
            }
        }
        Ok(StoredMetadata { epoch, registry, ranges, quarantined })
    }
}
