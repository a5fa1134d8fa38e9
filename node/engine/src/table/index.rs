//! The trailer of a table: the pages of its block index and Bloom filter, and their root.
//!
//! ```text
//!   trailer:   key pages ... | filter pages ... | root | length of the root u64 | checksum u64
//!   key page:  offset of each key and of the end, u32 | the first keys of up to 64 blocks
//! ```
//!
//! Only the root stays in memory, at about seven bytes per block. It holds the checksums of the
//! pages, which [`super::pages`] loads on demand, like the partitioned indexes of RocksDB.

use std::{collections::BTreeMap, ops::Range};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{
    BLOCK_BYTES, CHECKSUM_BYTES, EMPTY_BLOCK_BYTES, LENGTH_BYTES, UNKNOWN_END,
    block::{BlockReader, shared_bytes},
    checksum, is_intact,
};
use crate::{
    EngineFile,
    files::{BufferedReader, read_checked},
    filter::{self, FilteredPrefix, key_hash},
    key::{EncodedValue, ValuePointer},
    log::WalPosition,
};

const FOOTER_BYTES: u64 = 16;

/// The length to which a block's first key is cut, if that still separates it from the block
/// before.
const SEPARATOR_BYTES: usize = 64;

/// The number of blocks whose first keys share a page.
pub(super) const BLOCKS_PER_PAGE: usize = 64;

/// The root of a table's index.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct TableIndex {
    /// The end offset of each block in the file, and its number of rows.
    block_ends: Vec<u32>,
    block_rows: Vec<u8>,
    /// The first key in each key page.
    pub(super) page_keys: Vec<Bytes>,
    /// The last key of each block for which the next block's first key is no close bound.
    pub(super) last_keys: BTreeMap<usize, Bytes>,
    /// The end offset of each page in the trailer, and its checksum.
    pages: Vec<(u32, u32)>,
    /// The size of the filter; 0 if the table may contain any key.
    pub(super) filter_bytes: usize,
    /// The content of the pages, if they were built in memory and may be in no file.
    #[serde(skip)]
    pub(super) unwritten_pages: Vec<u8>,
    /// The prefixes that the filter holds in addition to the keys.
    pub filtered_prefix: Option<FilteredPrefix>,
    /// The size of all rows in bytes before prefix compression, without separated values.
    pub row_bytes: u64,
    /// The size of the largest row in bytes, including a separated value, for each first byte of
    /// the keys.
    largest_rows: Vec<(Option<u8>, u64)>,
    /// The WAL position after the table's newest row. It orders tables if the manifest is lost.
    pub end: WalPosition,
}

impl TableIndex {
    pub fn block_count(&self) -> usize {
        self.block_ends.len()
    }

    fn start_of(&self, block: usize) -> u32 {
        block.checked_sub(1).map_or(0, |previous| self.block_ends[previous])
    }

    /// Returns the location of consecutive blocks in the file.
    pub fn extent(&self, blocks: Range<usize>) -> Range<u64> {
        self.start_of(blocks.start).into()..self.start_of(blocks.end).into()
    }

    /// Returns the number of blocks, not counting one that represents unknown keys.
    pub fn known_blocks(&self) -> usize {
        self.block_count() - usize::from(self.block_ends.last() == Some(&UNKNOWN_END))
    }

    /// Returns the number of rows in consecutive blocks.
    pub fn count(&self, blocks: Range<usize>) -> u64 {
        self.block_rows.get(blocks).unwrap_or_default().iter().copied().map(u64::from).sum()
    }

    /// Returns the size of the largest row whose key has this first byte.
    pub fn largest_row(&self, first_byte: Option<u8>) -> Option<u64> {
        self.largest_rows.iter().find(|(byte, _)| *byte == first_byte).map(|(_, bytes)| *bytes)
    }

    pub(super) fn page_count(&self) -> usize {
        self.pages.len()
    }

    /// Returns the size of all pages.
    pub fn page_bytes(&self) -> usize {
        self.pages.last().map_or(0, |(end, _)| *end as usize)
    }

    /// Returns the location of a page in the trailer.
    pub(super) fn page_extent(&self, page: usize) -> Range<usize> {
        let start = page.checked_sub(1).map_or(0, |previous| self.pages[previous].0);
        start as usize..self.pages[page].0 as usize
    }

    pub(super) fn is_page_intact(&self, page: usize, bytes: &[u8]) -> bool {
        ValuePointer::checksum_of(bytes) == self.pages[page].1
    }

    fn push_page(&mut self, bytes: &[u8]) {
        self.unwritten_pages.extend_from_slice(bytes);
        self.pages.push((self.unwritten_pages.len() as u32, ValuePointer::checksum_of(bytes)));
    }

    /// Returns the part of the trailer that follows the pages.
    pub fn encode(&self, table: u32) -> Vec<u8> {
        let mut bytes = postcard::to_vec(self).expect("plain data");
        bytes.extend_from_slice(&(bytes.len() as u64).to_le_bytes());
        bytes.extend_from_slice(&checksum(table, u64::MAX, &bytes));
        bytes
    }

    /// Reads the root at the end of a file; `None` if it is corrupt.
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
    /// block that ends at [`UNKNOWN_END`].
    pub fn rebuild(file: &dyn EngineFile, table: u32) -> TableIndex {
        let mut reader = BufferedReader::new(file);
        let mut builder = IndexBuilder::default();
        let mut offset = 0;
        let mut key = Vec::new();
        while let Some(length) = reader.get(offset, LENGTH_BYTES) {
            let length = u32::from_le_bytes(length.try_into().expect("four bytes")) as usize;
            // A block exceeds its nominal size by one row at most.
            let is_plausible = (EMPTY_BLOCK_BYTES..32 * BLOCK_BYTES).contains(&length);
            let bytes = is_plausible.then(|| reader.get(offset, length)).flatten();
            let Some(bytes) = bytes.filter(|bytes| is_intact(table, offset, bytes)) else { break };
            if length == LENGTH_BYTES + CHECKSUM_BYTES {
                return builder.finish();
            }
            let mut rows = BlockReader::new(bytes, &mut key);
            while let Some((key, value)) = rows.next_row() {
                builder.add_row(key, value);
            }
            offset += length as u64;
            builder.end_block(offset as u32, true);
        }
        let first = if offset == 0 { Vec::new() } else { [&key[..], &[0]].concat() };
        builder.begin_block(&first);
        builder.end_block(UNKNOWN_END, false);
        TableIndex { filter_bytes: 0, ..builder.finish() }
    }
}

/// Builds an index from rows in key order.
#[derive(Default)]
pub(super) struct IndexBuilder {
    pub index: TableIndex,
    pub previous_key: Vec<u8>,
    /// The number of rows in the current block.
    pub block_rows: u8,
    first_keys: Vec<Bytes>,
    hashes: Vec<u64>,
}

impl IndexBuilder {
    fn begin_block(&mut self, key: &[u8]) {
        let length = (shared_bytes(&self.previous_key, key) + 1).max(SEPARATOR_BYTES);
        self.first_keys.push(Bytes::copy_from_slice(&key[..length.min(key.len())]));
    }

    pub fn add_row(&mut self, key: &[u8], value: EncodedValue) {
        if self.block_rows == 0 {
            self.begin_block(key);
        }
        self.block_rows += 1;
        self.hashes.push(key_hash(key));
        if let Some(filtered) = self.index.filtered_prefix {
            let new = filtered.of(key).filter(|prefix| !self.previous_key.starts_with(prefix));
            new.for_each(|prefix| self.hashes.push(key_hash(prefix)));
        }
        let (table_bytes, wal_bytes) = value.sizes(key);
        self.index.row_bytes += table_bytes;
        let first_byte = key.first().copied();
        let bytes = table_bytes + wal_bytes;
        match self.index.largest_rows.last_mut() {
            Some((byte, largest)) if *byte == first_byte => *largest = bytes.max(*largest),
            _ => self.index.largest_rows.push((first_byte, bytes)),
        }
        key.clone_into(&mut self.previous_key);
    }

    /// Ends the current block at a file offset.
    pub fn end_block(&mut self, end: u32, records_last: bool) {
        if records_last {
            self.index.last_keys.insert(self.index.block_count(), self.previous_key.clone().into());
        }
        self.index.block_rows.push(std::mem::take(&mut self.block_rows));
        self.index.block_ends.push(end);
    }

    pub fn finish(self) -> TableIndex {
        let mut index = self.index;
        let filter = filter::build(&self.hashes);
        for keys in self.first_keys.chunks(BLOCKS_PER_PAGE) {
            index.page_keys.push(Bytes::copy_from_slice(&keys[0]));
            index.push_page(&encode_key_page(keys));
        }
        filter.chunks(filter::PAGE_BYTES).for_each(|page| index.push_page(page));
        index.block_ends.shrink_to_fit();
        index.block_rows.shrink_to_fit();
        TableIndex { filter_bytes: filter.len(), ..index }
    }
}

fn encode_key_page(keys: &[Bytes]) -> Vec<u8> {
    let mut offset = 4 * (keys.len() as u32 + 1);
    let mut page = offset.to_le_bytes().to_vec();
    for key in keys {
        offset += key.len() as u32;
        page.extend_from_slice(&offset.to_le_bytes());
    }
    keys.iter().for_each(|key| page.extend_from_slice(key));
    page
}

/// Returns the first key of a block from its key page.
pub(super) fn key_in_page(page: &[u8], block: usize) -> &[u8] {
    let offsets = &page.as_chunks().0[block % BLOCKS_PER_PAGE..];
    &page[u32::from_le_bytes(offsets[0]) as usize..u32::from_le_bytes(offsets[1]) as usize]
}
