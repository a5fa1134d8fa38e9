//! SSTables: sorted keys, each with an inline value or a value pointer.
//!
//! ```text
//!   table-N:  blocks ... | empty block | trailer
//!   index-N:  trailer
//!
//!   block:    length u32 | rows ... | checksum u64
//!   trailer:  block index | filter | root
//! ```
//!
//! Rows are encoded by [`block`]. The trailer has a copy in a file of its own, so the key ranges
//! and the filter survive even the loss of the table. If both copies are corrupt, the index is
//! rebuilt from the blocks. A block holds only keys with the same first byte, so a caller can keep
//! redundant rows in separate blocks.
//!
//! The Bloom filter and the first key of each 4 KiB block are cached ([`pages`]), so a lookup
//! normally reads one block.

mod block;
mod index;
mod pages;
mod writer;

use std::{
    cell::RefCell,
    ops::Range,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
};

use parking_lot::RwLock;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use block::BlockReader;
use index::TableIndex;
pub(crate) use pages::IndexMemory;
pub(crate) use writer::TableWriter;

use crate::{
    Damage, EngineDir, EngineFile, EngineMutation,
    damage::{SharedEngineState, correct_bit, damage_id},
    files::{ReadFailure, ReadMode, missing, open_or_missing, read_checked},
    key::{EncodedValue, KeySpan, StoredValue},
};

/// An open SSTable.
pub(crate) struct SsTable {
    pub number: u32,
    pub file: Arc<dyn EngineFile>,
    shared: Arc<SharedEngineState>,
    pub index: TableIndex,
    holes: RwLock<Vec<Hole>>,
    pinned_pages: Vec<OnceLock<Arc<[u8]>>>,
    /// True if a page of the index was unreadable in both files.
    has_lost_pages: AtomicBool,
    /// The size of the blocks on the disk.
    pub bytes: u64,
}

/// A run of blocks that cannot be read.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Hole {
    /// The extent of the blocks in the file.
    bytes: Range<u64>,
    pub damage: Damage,
}

/// The target size of a block's rows.
pub(crate) const BLOCK_BYTES: usize = 4 << 10;
/// The size of sequential reads and writes.
const CHUNK_BYTES: usize = 256 << 10;
const LENGTH_BYTES: usize = 4;
const CHECKSUM_BYTES: usize = 8;
const EMPTY_BLOCK_BYTES: usize = LENGTH_BYTES + CHECKSUM_BYTES;

/// The end offset of a last block that represents an unknown remainder of the table.
const UNKNOWN_END: u32 = u32::MAX;

thread_local! {
    /// Reusable buffers for a block and for a key.
    static READ_BUFFERS: RefCell<[Vec<u8>; 2]> = const { RefCell::new([Vec::new(), Vec::new()]) };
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
        let count = table.index.block_count();
        for hole in holes {
            let mut blocks = (0..count).filter(|block| table.is_in_hole(*block, hole));
            if resolved.contains(&hole.damage.id)
                || blocks.any(|block| table.read(block, &mut bytes).is_err())
            {
                table.holes.write().push(hole.clone());
            }
        }
        // A truncated or missing file is reported at once.
        drop(count.checked_sub(1).map(|last| table.load(last, &mut bytes)));
        Ok(table)
    }

    /// Returns a table without a file, which represents lost rows with unknown keys.
    pub fn gap(shared: &Arc<SharedEngineState>, number: u32, cause: String) -> SsTable {
        let index = TableIndex::rebuild(&*missing(), number);
        let table = SsTable::from_index(number, missing(), shared, index);
        table.holes.write().push(table.new_hole(0..1, cause));
        table
    }

    fn from_index(
        number: u32,
        file: Arc<dyn EngineFile>,
        shared: &Arc<SharedEngineState>,
        index: TableIndex,
    ) -> SsTable {
        let bytes = index.extent(0..index.known_blocks()).end;
        let (holes, has_lost_pages) = Default::default();
        let (shared, pinned_pages) = (shared.clone(), vec![OnceLock::new(); index.page_count()]);
        SsTable { number, file, shared, index, pinned_pages, holes, has_lost_pages, bytes }
    }

    /// Returns true if blocks or index pages are lost, so that the table should be written again.
    pub fn is_damaged(&self) -> bool {
        self.has_lost_pages.load(Ordering::Relaxed) || !self.holes.read().is_empty()
    }

    /// Returns true if some of the table's keys are lost together with its index.
    pub fn has_unknown_keys(&self) -> bool {
        self.index.known_blocks() < self.index.block_count()
    }

    /// Returns the holes found so far, resolved or not.
    pub fn holes(&self) -> Vec<Hole> {
        self.holes.read().clone()
    }

    /// Looks up a row in a block.
    pub fn get(
        &self,
        key: &[u8],
        block: usize,
        mode: ReadMode,
    ) -> Result<Option<StoredValue>, ReadFailure> {
        self.with_block(block, mode, |mut rows| {
            rows.seek(key).filter(|_| rows.key() == key).map(EncodedValue::decode)
        })
    }

    /// Reads a block through the block cache.
    fn with_block<T>(
        &self,
        block: usize,
        mode: ReadMode,
        read: impl FnOnce(BlockReader) -> T,
    ) -> Result<T, ReadFailure> {
        let holes = match mode {
            ReadMode::Blocking => self.holes.read(),
            ReadMode::CachedOnly => self.holes.try_read().ok_or(ReadFailure::WouldBlock)?,
        };
        self.check_holes(&holes, block).map_err(ReadFailure::Damaged)?;
        drop(holes);
        READ_BUFFERS.with_borrow_mut(|[bytes, buffer]| {
            let cached = self.shared.blocks.get((self.number, block));
            if cached.is_none() {
                match mode {
                    ReadMode::Blocking => self.load(block, bytes).map_err(ReadFailure::Damaged)?,
                    ReadMode::CachedOnly => self.read_cached(block, bytes)?,
                }
                self.shared.blocks.offer((self.number, block), bytes);
            }
            Ok(read(BlockReader::new(cached.as_deref().unwrap_or(bytes), buffer)))
        })
    }

    /// Resizes a buffer for a block and returns its offset, unless its extent is unknown.
    fn prepare(&self, block: usize, bytes: &mut Vec<u8>) -> Option<u64> {
        let extent = self.index.extent(block..block + 1);
        (extent.end <= self.bytes).then(|| {
            bytes.resize((extent.end - extent.start) as usize, 0);
            extent.start
        })
    }

    /// Reads a block from the page cache. Any fault is left to a blocking read to diagnose.
    fn read_cached(&self, block: usize, bytes: &mut Vec<u8>) -> Result<(), ReadFailure> {
        let is_read = self.prepare(block, bytes).is_some_and(|offset| {
            self.file.read_cached_at(bytes, offset) && is_intact(self.number, offset, bytes)
        });
        if is_read { Ok(()) } else { Err(ReadFailure::WouldBlock) }
    }

    /// Reads a block from the file. A corrupt block is rewritten from the block cache if possible.
    fn read(&self, block: usize, bytes: &mut Vec<u8>) -> Result<(), String> {
        let offset = self.prepare(block, bytes);
        let offset = offset.ok_or("the rest of the table and both copies of its index are lost")?;
        let is_valid = |bytes: &[u8]| is_intact(self.number, offset, bytes);
        if let Err(fault) = read_checked(&*self.file, bytes, offset, is_valid) {
            bytes.copy_from_slice(&self.shared.blocks.get((self.number, block)).ok_or(fault)?);
            rewrite(&SsTable::name(self.number), Ok(self.file.clone()), bytes, offset);
        }
        Ok(())
    }

    /// Reads a block, correcting a single wrong bit, or returns the hole that contains it. A new
    /// hole includes the unreadable blocks on both sides.
    fn load(&self, block: usize, bytes: &mut Vec<u8>) -> Result<(), Damage> {
        self.check_holes(&self.holes.read(), block)?;
        let Err(fault) = self.read(block, bytes) else { return Ok(()) };
        let name = SsTable::name(self.number);
        if let Some(offset) = self.prepare(block, bytes)
            && self.shared.mutation != Some(EngineMutation::HideDamagedBlock)
            && self.file.read_at(bytes, offset).is_ok()
            && correct_bit(bytes, |bytes| is_intact(self.number, offset, bytes)).is_some()
        {
            rewrite(&name, Ok(self.file.clone()), bytes, offset);
            return Ok(());
        }
        let mut holes = self.holes.write();
        self.check_holes(&holes, block)?;
        let mut is_bad = |block: &usize| {
            self.check_holes(&holes, *block).is_ok() && self.read(*block, bytes).is_err()
        };
        let before = (0..block).rev().take_while(&mut is_bad).count();
        let after = (block + 1..self.index.block_count()).take_while(is_bad).count();
        let blocks = block - before..block + after + 1;
        let offset = self.index.extent(blocks.clone()).start;
        let cause = format!("{} block(s) in {name} at offset {offset}: {fault}", blocks.len());
        let hole = self.new_hole(blocks, cause);
        holes.push(hole.clone());
        Err(hole.damage)
    }

    fn new_hole(&self, blocks: Range<usize>, cause: String) -> Hole {
        let bytes = self.index.extent(blocks.clone());
        let damage = Damage {
            id: damage_id([self.number.into(), bytes.start, bytes.end]),
            first: self.first_key(blocks.start),
            last: self.last_key(blocks.end - 1),
            cause,
        };
        self.shared.record_damage(&damage);
        Hole { bytes, damage }
    }

    fn is_in_hole(&self, block: usize, hole: &Hole) -> bool {
        let extent = self.index.extent(block..block + 1);
        hole.bytes.start <= extent.start && extent.end <= hole.bytes.end
    }

    fn check_holes(&self, holes: &[Hole], block: usize) -> Result<(), Damage> {
        let hole = holes.iter().find(|hole| self.is_in_hole(block, hole));
        hole.map_or(Ok(()), |hole| Err(hole.damage.clone()))
    }

    /// Checks about `budget_bytes` of blocks in the file, from block `first` on. Returns their size
    /// and the next block; `None` if there is no such block.
    pub fn verify_blocks(
        self: &Arc<Self>,
        first: usize,
        budget_bytes: u64,
    ) -> Option<(u64, usize)> {
        let mut blocks = first..self.index.block_count();
        let size = |end: usize| {
            let extent = self.index.extent(first..end);
            extent.end.min(self.bytes) - extent.start
        };
        let last = blocks.clone().find(|block| size(block + 1) >= budget_bytes);
        blocks.end = last.or(blocks.clone().last())? + 1;
        let mut reader = TableReader::new(self.clone(), blocks.clone(), false);
        reader.chunk_bytes = CHUNK_BYTES as u64;
        while reader.next_block().is_some() {}
        Some((size(blocks.end), blocks.end))
    }
}

/// Repairs part of a file from a redundant copy. A failure loses nothing, so it is only logged.
fn rewrite(name: &str, file: std::io::Result<Arc<dyn EngineFile>>, bytes: &[u8], offset: u64) {
    match file.and_then(|file| file.write_at(bytes, offset).and_then(|()| file.sync())) {
        Ok(()) => tracing::warn!("repaired corrupt data in {name} at offset {offset}"),
        Err(error) => tracing::warn!("cannot repair {name} at offset {offset}: {error}"),
    }
}

/// Reads consecutive blocks in either direction, bypassing the block cache. The first read fetches
/// one block, and each later one twice as many, up to [`CHUNK_BYTES`].
pub(crate) struct TableReader {
    pub table: Arc<SsTable>,
    /// The blocks that have not been returned.
    blocks: Range<usize>,
    is_reverse: bool,
    chunk_bytes: u64,
    /// The blocks that are in `chunk`.
    buffered: Range<usize>,
    chunk: Vec<u8>,
    single_block: Vec<u8>,
}

impl TableReader {
    pub fn new(table: Arc<SsTable>, blocks: Range<usize>, is_reverse: bool) -> TableReader {
        let (chunk, single_block) = Default::default();
        TableReader {
            table,
            blocks,
            is_reverse,
            chunk_bytes: 0,
            buffered: 0..0,
            chunk,
            single_block,
        }
    }

    /// Passes the rows of the next block that are in the span to `add`, in ascending order. Returns
    /// `None` at the end. In [`ReadMode::CachedOnly`], the block is read through the block cache.
    pub fn read_rows(
        &mut self,
        span: &KeySpan,
        mode: ReadMode,
        mut add: impl FnMut(&[u8], EncodedValue),
    ) -> Option<Result<(), ReadFailure>> {
        let mut read = |mut rows: BlockReader| {
            let mut row = rows.seek(&span.start).map(|value| (rows.key(), value));
            while let Some((key, value)) = row
                && span.end.as_ref().is_none_or(|end| key < end)
            {
                add(key, value);
                row = rows.next_row();
            }
        };
        if mode == ReadMode::CachedOnly {
            return self.advance().map(|block| self.table.with_block(block, mode, read));
        }
        Some(self.next_block()?.map_err(ReadFailure::Damaged).map(|bytes| {
            READ_BUFFERS.with_borrow_mut(|[_, buffer]| read(BlockReader::new(bytes, buffer)));
        }))
    }

    fn advance(&mut self) -> Option<usize> {
        if self.is_reverse { self.blocks.next_back() } else { self.blocks.next() }
    }

    fn next_block(&mut self) -> Option<Result<&[u8], Damage>> {
        let block = self.advance()?;
        if !self.buffered.contains(&block) {
            self.read_chunk(block);
        }
        let table = &self.table;
        let extent = table.index.extent(block..block + 1);
        let start = table.index.extent(self.buffered.clone()).start;
        let bytes = self.chunk.get((extent.start - start) as usize..(extent.end - start) as usize);
        Some(match bytes.filter(|bytes| is_intact(table.number, extent.start, bytes)) {
            Some(bytes) => table.check_holes(&table.holes.read(), block).map(|()| bytes),
            None => table.load(block, &mut self.single_block).map(|()| &self.single_block[..]),
        })
    }

    /// Buffers a block and some that follow it. After a failure, blocks are read one at a time.
    fn read_chunk(&mut self, block: usize) {
        let index = &self.table.index;
        let mut blocks = block..block + 1;
        let size = |extent: Range<u64>| extent.end - extent.start;
        while blocks.len() <= self.blocks.len()
            && size(index.extent(blocks.clone())) < self.chunk_bytes
        {
            if self.is_reverse { blocks.start -= 1 } else { blocks.end += 1 }
        }
        let extent = index.extent(blocks.clone());
        self.chunk.resize((extent.end.min(self.table.bytes) - extent.start) as usize, 0);
        if self.table.file.read_at(&mut self.chunk, extent.start).is_err() {
            self.chunk.clear();
        }
        self.chunk_bytes = (2 * size(extent)).min(CHUNK_BYTES as u64);
        self.buffered = blocks;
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
    let content = (EMPTY_BLOCK_BYTES as u32).to_le_bytes();
    [&content[..], &checksum(table, offset, &content)].concat()
}
