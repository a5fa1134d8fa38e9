//! The trailer of a table: its block index and Bloom filter, in the same form as in memory.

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
    filter::{BloomFilter, FilteredPrefix, key_hash},
    key::{EncodedValue, KeySpan},
    log::WalPosition,
};

const FOOTER_BYTES: u64 = 16;

/// The length to which a block's first key is cut, if that still separates it from the block
/// before.
const SEPARATOR_BYTES: usize = 64;

/// The metadata stored after the blocks.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct TableIndex {
    /// The first keys of the blocks, concatenated.
    keys: Bytes,
    blocks: Vec<IndexEntry>,
    /// The last key of each block for which the next block's first key is no close bound.
    last_keys: BTreeMap<usize, Bytes>,
    pub filter: BloomFilter,
    /// The prefixes that the filter holds in addition to the keys.
    pub filtered_prefix: Option<FilteredPrefix>,
    /// The size of all rows in bytes before prefix compression, without separated values.
    pub row_bytes: u64,
    /// The size of the largest row in bytes, including a separated value.
    pub largest_row: u64,
    /// The WAL position after the table's newest row. It orders tables if the manifest is lost.
    pub end: WalPosition,
}

/// The location of a block's first key in `keys`, and the file offset and row count at its end.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
struct IndexEntry {
    key_at: u32,
    key_bytes: u32,
    end: u32,
    rows: u32,
}

impl TableIndex {
    pub fn block_count(&self) -> usize {
        self.blocks.len()
    }

    /// Returns a lower bound of the keys in a block that is above all keys of earlier blocks.
    pub fn first_key(&self, block: usize) -> &[u8] {
        self.key_of(&self.blocks[block])
    }

    fn key_of(&self, entry: &IndexEntry) -> &[u8] {
        &self.keys[entry.key_at as usize..][..entry.key_bytes as usize]
    }

    /// Returns an inclusive upper bound of the keys in a block, if there is one.
    pub fn last_key(&self, block: usize) -> Option<&[u8]> {
        let next = || self.blocks.get(block + 1).map(|next| self.key_of(next));
        self.last_keys.get(&block).map(|last| &last[..]).or_else(next)
    }

    fn before(&self, block: usize) -> IndexEntry {
        block.checked_sub(1).map_or_else(IndexEntry::default, |previous| self.blocks[previous])
    }

    /// Returns the location of consecutive blocks in the file.
    pub fn extent(&self, blocks: Range<usize>) -> Range<u64> {
        self.before(blocks.start).end.into()..self.before(blocks.end).end.into()
    }

    /// Returns the number of blocks, not counting one that represents unknown keys.
    pub fn known_blocks(&self) -> usize {
        self.blocks.len() - usize::from(self.before(self.blocks.len()).end == UNKNOWN_END)
    }

    /// Returns the only block that may contain the key.
    pub fn block_of(&self, key: &[u8]) -> Option<usize> {
        let block =
            self.blocks.partition_point(|entry| self.key_of(entry) <= key).checked_sub(1)?;
        self.last_key(block).is_none_or(|last| key <= last).then_some(block)
    }

    fn blocks_starting_before(&self, key: Option<&[u8]>) -> usize {
        self.blocks.partition_point(|entry| key.is_none_or(|key| self.key_of(entry) < key))
    }

    /// Returns the blocks that may contain keys of the span.
    pub fn blocks_in(&self, span: &KeySpan) -> Range<usize> {
        let start = self.block_of(&span.start);
        let start = start.unwrap_or_else(|| self.blocks_starting_before(Some(&span.start)));
        start..self.blocks_starting_before(span.end.as_deref()).max(start)
    }

    /// Estimates the number of rows in a span, to within one block.
    pub fn count(&self, span: &KeySpan) -> u64 {
        let before = |key| self.before(self.blocks_starting_before(key)).rows;
        before(span.end.as_deref()).saturating_sub(before(Some(&span.start))).into()
    }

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
        let mut index: TableIndex = postcard::from_bytes(&bytes[..length as usize]).ok()?;
        index.blocks.shrink_to_fit();
        Some(index)
    }

    /// Builds the index from the blocks. Everything from the first corrupt block on becomes one
    /// block that ends at [`UNKNOWN_END`].
    pub fn rebuild(file: &dyn EngineFile, table: u32) -> TableIndex {
        let mut reader = BufferedReader::new(file);
        let (mut builder, mut offset, mut key) = (IndexBuilder::default(), 0, Vec::new());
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
        TableIndex { filter: BloomFilter::default(), ..builder.finish() }
    }
}

/// Builds an index from rows in key order.
#[derive(Default)]
pub(super) struct IndexBuilder {
    pub index: TableIndex,
    pub previous_key: Vec<u8>,
    /// The number of rows in the current block.
    pub block_rows: u32,
    entry: IndexEntry,
    keys: Vec<u8>,
    hashes: Vec<u64>,
}

impl IndexBuilder {
    fn begin_block(&mut self, key: &[u8]) {
        let length = (shared_bytes(&self.previous_key, key) + 1).max(SEPARATOR_BYTES);
        let separator = &key[..length.min(key.len())];
        (self.entry.key_at, self.entry.key_bytes) =
            (self.keys.len() as u32, separator.len() as u32);
        self.keys.extend_from_slice(separator);
    }

    pub fn add_row(&mut self, key: &[u8], value: EncodedValue) {
        if self.block_rows == 0 {
            self.begin_block(key);
        }
        self.block_rows += 1;
        self.hashes.push(key_hash(key));
        let prefix = self.index.filtered_prefix.and_then(|prefix| prefix.of(key));
        self.hashes.extend(prefix.filter(|new| !self.previous_key.starts_with(new)).map(key_hash));
        let (table_bytes, wal_bytes) = value.sizes(key);
        self.index.row_bytes += table_bytes;
        self.index.largest_row = self.index.largest_row.max(table_bytes + wal_bytes);
        key.clone_into(&mut self.previous_key);
    }

    /// Ends the current block at a file offset.
    pub fn end_block(&mut self, end: u32, records_last: bool) {
        if records_last {
            self.index.last_keys.insert(self.index.blocks.len(), self.previous_key.clone().into());
        }
        self.entry.rows += std::mem::take(&mut self.block_rows);
        self.index.blocks.push(IndexEntry { end, ..self.entry });
    }

    pub fn finish(mut self) -> TableIndex {
        self.index.blocks.shrink_to_fit();
        let keys = self.keys.into_boxed_slice().into();
        TableIndex { keys, filter: BloomFilter::new(&self.hashes), ..self.index }
    }
}
