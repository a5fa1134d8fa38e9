//! SSTables: sorted keys, each with an inline value or a value pointer.
//!
//! ```text
//!   table-N:  blocks ... | empty block | trailer
//!   index-N:  trailer
//!
//!   block:    length u32 | rows ... | offset of each row u16 | number of rows u16 | checksum u64
//!   trailer:  block index, filter, segment usage | their length u64 | checksum u64
//! ```
//!
//! Rows are encoded by [`crate::key::encode_row`]. The trailer has a copy in a file of its own, so
//! the key ranges and the filter survive even the loss of the table. If both copies are corrupt,
//! the index is rebuilt from the blocks. A block holds only keys with the same first byte, so a
//! caller can keep redundant rows in separate blocks.
//!
//! The Bloom filter and the first key of each 4 KiB block are held in memory, so a lookup reads one
//! block. *Segment usage* is the number of bytes that the table references in each WAL segment. A
//! segment that no table references can be removed.

mod index;
mod writer;

use std::{
    cell::RefCell,
    collections::BTreeMap,
    ops::{Bound, Range},
    sync::Arc,
};

use bytes::Bytes;
use parking_lot::RwLock;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use index::{IndexEntry, TableIndex};
pub(crate) use writer::write_table;

use crate::{
    Damage, EngineDir, EngineFile, EngineMutation,
    damage::{SharedEngineState, correct_bit, damage_id},
    files::{ReadFailure, ReadMode, missing, open_or_missing, read_checked},
    filter::BloomFilter,
    key::{RowKey, StoredValue, decode_row, split_key},
    log::WalPosition,
};

/// An open SSTable.
pub(crate) struct SsTable {
    pub number: u32,
    pub file: Arc<dyn EngineFile>,
    shared: Arc<SharedEngineState>,
    blocks: Vec<BlockHandle>,
    filter: Option<BloomFilter>,
    holes: RwLock<Vec<Hole>>,
    pub rows: u64,
    /// Bytes that its rows with long values take in each log segment.
    pub segment_usage: BTreeMap<u32, u64>,
    /// Bytes on the disk.
    pub bytes: u64,
    /// The WAL position after the table's newest row. It orders tables if the manifest is lost.
    pub end: WalPosition,
}

/// A run of blocks that cannot be read.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Hole {
    /// The extent of the blocks in the file.
    bytes: Range<u64>,
    pub damage: Damage,
}

/// The key range and file location of a block.
struct BlockHandle {
    first: RowKey,
    last: Option<Box<RowKey>>,
    offset: u64,
    length: u32,
    rows_before: u64,
}

/// The target size of a block's rows.
pub(crate) const BLOCK_BYTES: usize = 4 << 10;
const LENGTH_BYTES: usize = 4;
const CHECKSUM_BYTES: usize = 8;
const EMPTY_BLOCK_BYTES: usize = LENGTH_BYTES + 2 + CHECKSUM_BYTES;

/// The length of a last block that represents an unknown remainder of the table.
const UNKNOWN_LENGTH: u32 = u32::MAX;

thread_local! {
    /// A reusable buffer for block reads.
    static READ_BUFFER: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
}

impl SsTable {
    pub fn name(number: u32) -> String {
        format!("table-{number:010}")
    }

    pub fn index_name(number: u32) -> String {
        format!("index-{number:010}")
    }

    /// Opens a table with the holes that the manifest lists for it. Damage is not an error. An
    /// unresolved hole whose blocks are readable again is dropped.
    pub fn open(
        dir: &dyn EngineDir,
        shared: &Arc<SharedEngineState>,
        number: u32,
        holes: &[Hole],
        resolved: &[u64],
    ) -> crate::EngineResult<SsTable> {
        let file = open_or_missing(dir, &SsTable::name(number))?;
        let index = match TableIndex::read(&*file, number) {
            Some(index) => index,
            None => TableIndex::read(&*open_or_missing(dir, &SsTable::index_name(number))?, number)
                .unwrap_or_else(|| TableIndex::rebuild(&*file, number)),
        };
        let table = SsTable::from_index(number, file, shared, index);
        let mut bytes = Vec::new();
        for hole in holes {
            let mut blocks = (0..table.blocks.len()).filter(|block| table.is_in_hole(*block, hole));
            if resolved.contains(&hole.damage.id)
                || blocks.any(|block| table.read(block, &mut bytes).is_err())
            {
                table.holes.write().push(hole.clone());
            }
        }
        // A truncated or missing file is reported at once.
        drop(table.blocks.len().checked_sub(1).map(|last| table.load(last, &mut bytes)));
        Ok(table)
    }

    /// Returns a table without a file, which represents lost rows with unknown keys.
    pub fn gap(shared: &Arc<SharedEngineState>, number: u32, cause: String) -> SsTable {
        let table = SsTable::from_index(
            number,
            missing(),
            shared,
            TableIndex::rebuild(&*missing(), number),
        );
        table.holes.write().push(table.new_hole(0, 0, cause));
        table
    }

    fn from_index(
        number: u32,
        file: Arc<dyn EngineFile>,
        shared: &Arc<SharedEngineState>,
        index: TableIndex,
    ) -> SsTable {
        let (mut bytes, mut rows) = (0, 0);
        let to_block = |entry: IndexEntry| {
            let first = RowKey::new(&entry.first[..]);
            let last = entry.last.map(|last| Box::new(RowKey::new(&last[..])));
            let length = entry.length;
            let block = BlockHandle { first, last, offset: bytes, length, rows_before: rows };
            bytes += if length == UNKNOWN_LENGTH { 0 } else { u64::from(length) };
            rows += u64::from(entry.rows);
            block
        };
        let blocks = index.blocks.into_iter().map(to_block).collect();
        let (filter, segment_usage, end) =
            (BloomFilter::from_bytes(index.filter), index.segment_usage, index.end);
        let (shared, holes) = (shared.clone(), RwLock::default());
        SsTable { number, file, shared, blocks, filter, holes, rows, segment_usage, bytes, end }
    }

    /// Returns false if the table certainly has no row with this key.
    pub fn may_contain(&self, key: &RowKey) -> bool {
        self.filter.as_ref().is_none_or(|filter| filter.may_contain(key.as_bytes()))
    }

    /// Returns true if some of the table's keys are lost together with its index.
    pub fn has_unknown_keys(&self) -> bool {
        self.blocks.last().is_some_and(|block| block.length == UNKNOWN_LENGTH)
    }

    /// Returns the holes found so far, resolved or not.
    pub fn holes(&self) -> Vec<Hole> {
        self.holes.read().clone()
    }

    /// Looks up a row.
    pub fn get(&self, key: &RowKey, mode: ReadMode) -> Result<Option<StoredValue>, ReadFailure> {
        if !self.may_contain(key) {
            return Ok(None);
        }
        let Some(block) = self.block_of(key) else { return Ok(None) };
        if self.blocks[block].last.as_ref().is_some_and(|last| **last < *key) {
            return Ok(None);
        }
        let find = |bytes: &[u8]| {
            let rows = BlockRows::new(bytes);
            rows.search(key.as_bytes()).ok().map(|index| rows.row(index).1)
        };
        let cache = &self.shared.blocks;
        if let Some(bytes) = cache.get((self.number, block))
            && self.hole_at(&self.holes.read(), block).is_none()
        {
            return Ok(find(&bytes));
        }
        READ_BUFFER.with_borrow_mut(|bytes| {
            match mode {
                ReadMode::Blocking => self.load(block, bytes).map_err(ReadFailure::Damaged)?,
                ReadMode::CachedOnly => self.load_cached(block, bytes)?,
            }
            cache.offer((self.number, block), bytes);
            Ok(find(bytes))
        })
    }

    /// Estimates the number of rows between two keys, to within one block.
    pub fn count(&self, from: &RowKey, to: Option<&RowKey>) -> u64 {
        let before = |key: &RowKey| match self.blocks.partition_point(|block| block.first < *key) {
            0 => 0,
            after if after == self.blocks.len() => self.rows,
            after => self.blocks[after].rows_before,
        };
        to.map_or(self.rows, before).saturating_sub(before(from))
    }

    /// Returns the rows in order, beginning at `from`.
    pub fn rows(self: Arc<Self>, from: Bound<&RowKey>) -> TableRows {
        let bytes = Vec::new();
        let mut rows =
            TableRows { block: 0, bytes, next: 0, remaining: 0, lower_bound: None, table: self };
        let (Bound::Included(key) | Bound::Excluded(key)) = from else { return rows };
        let Some(block) = rows.table.block_of(key) else { return rows };
        rows.block = block;
        rows.lower_bound = Some((key.clone(), matches!(from, Bound::Excluded(_))));
        rows
    }

    /// Returns the only block that may contain the key.
    fn block_of(&self, key: &RowKey) -> Option<usize> {
        self.blocks.partition_point(|block| block.first <= *key).checked_sub(1)
    }

    /// Reads a block from the file, without its checksum. A corrupt block is rewritten from the
    /// block cache if possible.
    fn read(&self, block: usize, bytes: &mut Vec<u8>) -> Result<(), String> {
        let BlockHandle { offset, length, .. } = self.blocks[block];
        if length == UNKNOWN_LENGTH {
            return Err("the rest of the table and both copies of its index are lost".into());
        }
        bytes.resize(length as usize, 0);
        let is_valid = |bytes: &[u8]| is_intact(self.number, offset, bytes);
        if let Err(fault) = read_checked(&*self.file, bytes, offset, is_valid) {
            let cached = self.shared.blocks.get((self.number, block)).ok_or(fault)?;
            *bytes = [&cached[..], &checksum(self.number, offset, &cached)].concat();
            rewrite(&SsTable::name(self.number), Ok(self.file.clone()), bytes, offset);
        }
        bytes.truncate(length as usize - CHECKSUM_BYTES);
        Ok(())
    }

    /// Repairs a block that [`SsTable::read`] has just rejected, if only one bit is wrong. Returns
    /// true on success.
    fn correct(&self, block: usize, bytes: &mut Vec<u8>) -> bool {
        let BlockHandle { offset, length, .. } = self.blocks[block];
        let is_valid = |bytes: &[u8]| is_intact(self.number, offset, bytes);
        let is_corrected = length != UNKNOWN_LENGTH
            && self.shared.mutation != Some(EngineMutation::HideDamagedBlock)
            && self.file.read_at(bytes, offset).is_ok()
            && correct_bit(bytes, is_valid).is_some();
        if is_corrected {
            rewrite(&SsTable::name(self.number), Ok(self.file.clone()), bytes, offset);
            bytes.truncate(length as usize - CHECKSUM_BYTES);
        }
        is_corrected
    }

    /// Reads a block, or returns the hole that contains it. A new hole includes the unreadable
    /// blocks on both sides.
    fn load(&self, block: usize, bytes: &mut Vec<u8>) -> Result<(), Damage> {
        self.hole_at(&self.holes.read(), block).map_or(Ok(()), Err)?;
        let Err(fault) = self.read(block, bytes) else { return Ok(()) };
        if self.correct(block, bytes) {
            return Ok(());
        }
        let mut holes = self.holes.write();
        self.hole_at(&holes, block).map_or(Ok(()), Err)?;
        let mut is_bad = |block: &usize| {
            self.hole_at(&holes, *block).is_none() && self.read(*block, bytes).is_err()
        };
        let first = (0..block).rev().take_while(&mut is_bad).last().unwrap_or(block);
        let last = (block + 1..self.blocks.len()).take_while(is_bad).last().unwrap_or(block);
        let (name, offset) = (SsTable::name(self.number), self.blocks[first].offset);
        let cause = format!("{} block(s) in {name} at offset {offset}: {fault}", last - first + 1);
        let hole = self.new_hole(first, last, cause);
        holes.push(hole.clone());
        Err(hole.damage)
    }

    /// Reads a block from the page cache. Any fault is left to a blocking read to diagnose.
    fn load_cached(&self, block: usize, bytes: &mut Vec<u8>) -> Result<(), ReadFailure> {
        let hole = self.hole_at(&*self.holes.try_read().ok_or(ReadFailure::WouldBlock)?, block);
        hole.map_or(Ok(()), |hole| Err(ReadFailure::Damaged(hole)))?;
        let BlockHandle { offset, length, .. } = self.blocks[block];
        if length != UNKNOWN_LENGTH {
            bytes.resize(length as usize, 0);
            if self.file.read_cached_at(bytes, offset) && is_intact(self.number, offset, bytes) {
                bytes.truncate(length as usize - CHECKSUM_BYTES);
                return Ok(());
            }
        }
        Err(ReadFailure::WouldBlock)
    }

    fn new_hole(&self, first: usize, last: usize, cause: String) -> Hole {
        let bytes = self.blocks[first].offset..self.end_of(last);
        let next = self.blocks.get(last + 1).map(|next| &next.first);
        let damage = Damage {
            id: damage_id([self.number.into(), bytes.start, bytes.end]),
            first: key_bytes(&self.blocks[first].first),
            last: self.blocks[last].last.as_deref().or(next).map(key_bytes),
            cause,
        };
        self.shared.record_damage(&damage);
        Hole { bytes, damage }
    }

    fn end_of(&self, block: usize) -> u64 {
        match self.blocks[block] {
            BlockHandle { length: UNKNOWN_LENGTH, .. } => u64::MAX,
            BlockHandle { offset, length, .. } => offset + u64::from(length),
        }
    }

    fn is_in_hole(&self, block: usize, hole: &Hole) -> bool {
        hole.bytes.start <= self.blocks[block].offset && self.end_of(block) <= hole.bytes.end
    }

    fn hole_at(&self, holes: &[Hole], block: usize) -> Option<Damage> {
        holes.iter().find(|hole| self.is_in_hole(block, hole)).map(|hole| hole.damage.clone())
    }

    /// Checks one block in the file, and returns its size; `None` if there is no such block.
    pub fn verify_block(&self, block: usize) -> Option<u64> {
        let length = self.blocks.get(block)?.length;
        drop(READ_BUFFER.with_borrow_mut(|bytes| self.load(block, bytes)));
        Some(if length == UNKNOWN_LENGTH { 0 } else { length.into() })
    }

    /// Checks both copies of the trailer, and rewrites a corrupt one from memory. Returns the
    /// number of bytes checked.
    pub fn verify_index(&self, dir: &dyn EngineDir) -> u64 {
        if self.has_unknown_keys() {
            return 0;
        }
        let entry = |(index, block): (usize, &BlockHandle)| {
            let rows_until = self.blocks.get(index + 1).map_or(self.rows, |next| next.rows_before);
            let (first, last) = (key_bytes(&block.first), block.last.as_deref().map(key_bytes));
            let rows = (rows_until - block.rows_before) as u16;
            IndexEntry { first, last, length: block.length, rows }
        };
        let index = TableIndex {
            blocks: self.blocks.iter().enumerate().map(entry).collect(),
            filter: self.filter.as_ref().map(BloomFilter::bytes).unwrap_or_default(),
            segment_usage: self.segment_usage.clone(),
            end: self.end,
        };
        let trailer = index.encode(self.number);
        let tail = [&empty_block(self.number, self.bytes)[..], &trailer].concat();
        let contains = |file: &dyn EngineFile, bytes: &[u8], offset| {
            read_checked(file, &mut vec![0; bytes.len()], offset, |actual| actual == bytes).is_ok()
        };
        if self.file.bytes().is_ok() && !contains(&*self.file, &tail, self.bytes) {
            rewrite(&SsTable::name(self.number), Ok(self.file.clone()), &tail, self.bytes);
        }
        let name = SsTable::index_name(self.number);
        if open_or_missing(dir, &name).is_ok_and(|copy| !contains(&*copy, &trailer, 0)) {
            let copy = dir.create(&name).and_then(|copy| dir.sync().map(|()| copy));
            rewrite(&name, copy, &trailer, 0);
        }
        2 * trailer.len() as u64
    }
}

fn key_bytes(key: &RowKey) -> Bytes {
    Bytes::copy_from_slice(key.as_bytes())
}

/// Repairs part of a file from a redundant copy. A failure loses nothing, so it is only logged.
fn rewrite(name: &str, file: std::io::Result<Arc<dyn EngineFile>>, bytes: &[u8], offset: u64) {
    match file.and_then(|file| file.write_at(bytes, offset).and_then(|()| file.sync())) {
        Ok(()) => tracing::warn!("repaired corrupt data in {name} at offset {offset}"),
        Err(error) => tracing::warn!("cannot repair {name} at offset {offset}: {error}"),
    }
}

/// The rows of a block with a valid checksum. Malformed content at this point is a bug.
struct BlockRows<'a> {
    rows: &'a [u8],
    offsets: &'a [u8],
}

impl<'a> BlockRows<'a> {
    fn new(bytes: &'a [u8]) -> BlockRows<'a> {
        let (bytes, count) = bytes.split_last_chunk::<2>().expect("a number of rows");
        let (rows, offsets) =
            bytes.split_at(bytes.len() - 2 * usize::from(u16::from_le_bytes(*count)));
        BlockRows { rows, offsets }
    }

    fn len(&self) -> usize {
        self.offsets.len() / 2
    }

    /// Returns the bytes from the start of a row on.
    fn encoded(&self, index: usize) -> &'a [u8] {
        let offset = [self.offsets[2 * index], self.offsets[2 * index + 1]];
        &self.rows[usize::from(u16::from_le_bytes(offset))..]
    }

    fn row(&self, index: usize) -> (&'a [u8], StoredValue) {
        let (key, stored, _) = decode_row(self.encoded(index));
        (key, stored)
    }

    /// Returns the index of a key, or its insertion point.
    fn search(&self, key: &[u8]) -> Result<usize, usize> {
        let (mut low, mut high) = (0, self.len());
        while low < high {
            let middle = usize::midpoint(low, high);
            match split_key(self.encoded(middle)).0.cmp(key) {
                std::cmp::Ordering::Less => low = middle + 1,
                std::cmp::Ordering::Greater => high = middle,
                std::cmp::Ordering::Equal => return Ok(middle),
            }
        }
        Err(low)
    }
}

/// The rows of a table in order. An error is a hole; the iterator continues after it.
pub(crate) struct TableRows {
    table: Arc<SsTable>,
    /// The next block to read.
    block: usize,
    bytes: Vec<u8>,
    next: usize,
    remaining: usize,
    /// The key at which to start, and true if that key is excluded.
    lower_bound: Option<(RowKey, bool)>,
}

impl Iterator for TableRows {
    type Item = Result<(RowKey, StoredValue), Damage>;

    fn next(&mut self) -> Option<Self::Item> {
        while self.remaining == 0 {
            if self.block == self.table.blocks.len() {
                return None;
            }
            if let Err(damage) = self.table.load(self.block, &mut self.bytes) {
                let holes = self.table.holes.read();
                let hole = holes.iter().find(|hole| hole.damage.id == damage.id).expect("recorded");
                self.block = self.table.blocks.partition_point(|next| next.offset < hole.bytes.end);
                self.lower_bound = None;
                return Some(Err(damage));
            }
            self.block += 1;
            let rows = BlockRows::new(&self.bytes);
            self.next = match self.lower_bound.take() {
                None => 0,
                Some((key, is_excluded)) => match rows.search(key.as_bytes()) {
                    Ok(index) => index + usize::from(is_excluded),
                    Err(index) => index,
                },
            };
            self.remaining = rows.len() - self.next;
        }
        let (key, stored) = BlockRows::new(&self.bytes).row(self.next);
        self.next += 1;
        self.remaining -= 1;
        Some(Ok((RowKey::new(key), stored)))
    }
}

/// Returns the checksum of a block or trailer. It depends on the location, so that a misdirected
/// write is detected.
fn checksum(table: u32, offset: u64, bytes: &[u8]) -> [u8; CHECKSUM_BYTES] {
    (xxh3_64(bytes) ^ u64::from(table).rotate_right(24) ^ offset).to_le_bytes()
}

fn is_intact(table: u32, offset: u64, bytes: &[u8]) -> bool {
    let parts = bytes.split_last_chunk::<CHECKSUM_BYTES>();
    parts.is_some_and(|(content, stored)| checksum(table, offset, content) == *stored)
}

/// Returns the block that marks the end of the rows.
fn empty_block(table: u32, offset: u64) -> Vec<u8> {
    let content = [&(EMPTY_BLOCK_BYTES as u32).to_le_bytes()[..], &[0, 0]].concat();
    [&content[..], &checksum(table, offset, &content)].concat()
}
