//! The trailer of a table: its block index, Bloom filter and segment usage.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{
    BLOCK_BYTES, BlockRows, CHECKSUM_BYTES, EMPTY_BLOCK_BYTES, LENGTH_BYTES, UNKNOWN_LENGTH,
    checksum, is_intact,
};
use crate::{
    EngineFile,
    files::{BufferedReader, read_checked},
    filter::BloomFilterWriter,
    key::StoredValue,
    log::{WalPosition, wal_bytes},
};

const FOOTER_BYTES: u64 = 16;

/// The metadata stored after the blocks.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct TableIndex {
    pub blocks: Vec<IndexEntry>,
    pub filter: Bytes,
    pub segment_usage: BTreeMap<u32, u64>,
    pub end: WalPosition,
}

#[derive(Default, Serialize, Deserialize)]
pub(super) struct IndexEntry {
    pub first: Bytes,
    /// The last key, unless the next block's first key is a close enough bound.
    pub last: Option<Bytes>,
    pub length: u32,
    pub rows: u16,
}

impl TableIndex {
    /// Returns the trailer.
    pub fn encode(&self, table: u32) -> Vec<u8> {
        let mut bytes = postcard::to_stdvec(self).expect("plain data");
        bytes.extend_from_slice(&(bytes.len() as u64).to_le_bytes());
        bytes.extend_from_slice(&checksum(table, u64::MAX, &bytes));
        bytes
    }

    /// Reads the trailer at the end of a file; `None` if it is corrupt.
    pub fn read(file: &dyn EngineFile, table: u32) -> Option<TableIndex> {
        let footer_at = file.bytes().ok()?.checked_sub(FOOTER_BYTES)?;
        let mut length = [0; 8];
        read_checked(file, &mut length, footer_at, |_| true).ok()?;
        let length = u64::from_le_bytes(length);
        let offset = footer_at.checked_sub(length)?;
        let mut bytes = vec![0; (length + FOOTER_BYTES) as usize];
        read_checked(file, &mut bytes, offset, |bytes| is_intact(table, u64::MAX, bytes)).ok()?;
        postcard::from_bytes(&bytes[..length as usize]).ok()
    }

    /// Builds the index from the blocks. Everything from the first corrupt block on becomes one
    /// block of [`UNKNOWN_LENGTH`].
    pub fn rebuild(file: &dyn EngineFile, table: u32) -> TableIndex {
        /// An underestimate of the size of a typical row, for sizing the filter.
        const ROW_BYTES: u64 = 16;
        let mut reader = BufferedReader::new(file);
        let mut filter = BloomFilterWriter::for_rows(reader.bytes / ROW_BYTES);
        let (mut index, mut offset) = (TableIndex::default(), 0);
        while let Some(length) = reader.get(offset, LENGTH_BYTES) {
            let length = u32::from_le_bytes(length.try_into().expect("four bytes"));
            // A block exceeds its nominal size by one row at most.
            let is_plausible = (EMPTY_BLOCK_BYTES..32 * BLOCK_BYTES).contains(&(length as usize));
            let bytes = is_plausible.then(|| reader.get(offset, length as usize)).flatten();
            let Some(bytes) = bytes.filter(|bytes| is_intact(table, offset, bytes)) else { break };
            let rows = BlockRows::new(&bytes[..bytes.len() - CHECKSUM_BYTES]);
            if rows.len() == 0 {
                return TableIndex { filter: filter.finish(), ..index };
            }
            for (key, stored) in (0..rows.len()).map(|row| rows.row(row)) {
                filter.add(key);
                index.add_segment_usage(key, &stored);
            }
            let key_at = |row| Bytes::copy_from_slice(rows.row(row).0);
            let (first, last) = (key_at(0), Some(key_at(rows.len() - 1)));
            index.blocks.push(IndexEntry { first, last, length, rows: rows.len() as u16 });
            offset += u64::from(length);
        }
        let last = index.blocks.last().and_then(|block| block.last.as_ref());
        let first = last.map(|last| [&last[..], &[0]].concat()).unwrap_or_default().into();
        index.blocks.push(IndexEntry { first, last: None, length: UNKNOWN_LENGTH, rows: 0 });
        index
    }

    pub fn add_segment_usage(&mut self, key: &[u8], stored: &StoredValue) {
        if let StoredValue::Separated(pointer) = stored {
            *self.segment_usage.entry(pointer.segment).or_default() +=
                wal_bytes(key.len(), pointer.length);
        }
    }
}
