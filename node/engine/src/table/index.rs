//! The trailer of a table: its block index, its filter and the segments that it needs.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{
    BLOCK_BYTES, BlockRows, CHECKSUM_BYTES, EMPTY_BLOCK_BYTES, LENGTH_BYTES, UNKNOWN_LENGTH,
    checksum, is_intact,
};
use crate::{
    File,
    files::{Reader, read_checked},
    filter::FilterWriter,
    key::Slot,
    log::{Position, in_log},
};

const FOOTER_BYTES: u64 = 16;

/// What is written behind the blocks.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Index {
    pub blocks: Vec<IndexEntry>,
    pub filter: Bytes,
    pub needs: BTreeMap<u32, u64>,
    pub end: Position,
}

#[derive(Default, Serialize, Deserialize)]
pub(super) struct IndexEntry {
    pub first: Bytes,
    /// The last key, unless the next block's first key is a close enough bound.
    pub last: Option<Bytes>,
    pub length: u32,
    pub rows: u16,
}

impl Index {
    /// Returns the trailer.
    pub fn encode(&self, table: u32) -> Vec<u8> {
        let mut bytes = postcard::to_stdvec(self).expect("plain data");
        bytes.extend_from_slice(&(bytes.len() as u64).to_le_bytes());
        bytes.extend_from_slice(&checksum(table, u64::MAX, &bytes));
        bytes
    }

    /// Reads the trailer at the end of a file; `None` if it is corrupt.
    pub fn read(file: &dyn File, table: u32) -> Option<Index> {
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
    pub fn rebuild(file: &dyn File, table: u32) -> Index {
        /// An underestimate of the size of a typical row, for sizing the filter.
        const ROW_BYTES: u64 = 16;
        let mut reader = Reader::of(file);
        let mut filter = FilterWriter::for_rows(reader.bytes / ROW_BYTES);
        let (mut index, mut offset) = (Index::default(), 0);
        while let Some(length) = reader.get(offset, LENGTH_BYTES) {
            let length = u32::from_le_bytes(length.try_into().expect("four bytes"));
            // A block exceeds its nominal size by one row at most.
            let is_plausible = (EMPTY_BLOCK_BYTES..32 * BLOCK_BYTES).contains(&(length as usize));
            let bytes = is_plausible.then(|| reader.get(offset, length as usize)).flatten();
            let Some(bytes) = bytes.filter(|bytes| is_intact(table, offset, bytes)) else { break };
            let rows = BlockRows::of(&bytes[..bytes.len() - CHECKSUM_BYTES]);
            if rows.len() == 0 {
                return Index { filter: filter.finish(), ..index };
            }
            for (name, slot) in (0..rows.len()).map(|row| rows.row(row)) {
                filter.add(name);
                index.add_needs(name, &slot);
            }
            let name = |row| Bytes::copy_from_slice(rows.row(row).0);
            let (first, last) = (name(0), Some(name(rows.len() - 1)));
            index.blocks.push(IndexEntry { first, last, length, rows: rows.len() as u16 });
            offset += u64::from(length);
        }
        let last = index.blocks.last().and_then(|block| block.last.as_ref());
        let first = last.map(|last| [&last[..], &[0]].concat()).unwrap_or_default().into();
        index.blocks.push(IndexEntry { first, last: None, length: UNKNOWN_LENGTH, rows: 0 });
        index
    }

    pub fn add_needs(&mut self, name: &[u8], slot: &Slot) {
        if let Slot::Apart(place) = slot {
            *self.needs.entry(place.segment).or_default() += in_log(name.len(), place.length);
        }
    }
}
