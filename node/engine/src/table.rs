//! Sorted tables: names in order, each with its value or the place where that lies.
//!
//! ```text
//!   table-N:  blocks ... | empty block | trailer
//!   index-N:  trailer
//!
//!   block:    length u32 | rows ... | offset of each row u16 | number of rows u16 | checksum u64
//!   trailer:  block index, filter, needs | their length u64 | checksum u64
//! ```
//!
//! Rows are encoded by [`crate::key::encode_row`]. The trailer has a copy in a file of its own, so
//! the key ranges and the filter survive even the loss of the table. If both copies are corrupt,
//! the index is rebuilt from the blocks. A block holds only keys with the same first byte, so
//! a caller can keep redundant rows in separate blocks.
//!
//! In memory are the first name of each block of about 4 KiB, and the filter. A read takes one block. *Needs* says how many bytes of each
//! log segment the table refers to: when nobody needs a segment any more, it can go.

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

use index::{Index, IndexEntry};
pub(crate) use writer::write_table;

use crate::{
    Damage, File, Folder, Mutation,
    damage::{Shared, correct_bit, id_of},
    files::{missing, open_or_missing, read_checked},
    filter::Filter,
    key::{Key, Slot, decode_row, split_name},
    log::Position,
};

/// A table whose rows can be read.
pub(crate) struct Table {
    pub number: u32,
    file: Arc<dyn File>,
    shared: Arc<Shared>,
    blocks: Vec<Block>,
    filter: Option<Filter>,
    holes: RwLock<Vec<Hole>>,
    pub rows: u64,
    /// Bytes that its rows with long values take in each log segment.
    pub needs: BTreeMap<u32, u64>,
    /// Bytes on the disk.
    pub bytes: u64,
    /// The WAL position after the table's newest row. It orders tables if the manifest is lost.
    pub end: Position,
}

/// A run of blocks that cannot be read.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Hole {
    /// The extent of the blocks in the file.
    bytes: Range<u64>,
    pub damage: Damage,
}

/// Where a block lies.
struct Block {
    first: Key,
    last: Option<Box<Key>>,
    offset: u64,
    length: u32,
    rows_before: u64,
}

/// A block is full with so many bytes of rows.
pub(crate) const BLOCK_BYTES: usize = 4 << 10;
const LENGTH_BYTES: usize = 4;
const CHECKSUM_BYTES: usize = 8;
const EMPTY_BLOCK_BYTES: usize = LENGTH_BYTES + 2 + CHECKSUM_BYTES;

/// The length of a last block that stands for an unknown remainder of the table.
const UNKNOWN_LENGTH: u32 = u32::MAX;

thread_local! {
    /// The block that was read last, to be written over by the next one.
    static READ: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
}

impl Table {
    pub fn name(number: u32) -> String {
        format!("table-{number:010}")
    }

    pub fn index_name(number: u32) -> String {
        format!("index-{number:010}")
    }

    /// Opens a table with the holes that the manifest lists for it. Damage is not an error. An
    /// unresolved hole whose blocks are readable again is dropped.
    pub fn open(
        folder: &dyn Folder,
        shared: &Arc<Shared>,
        number: u32,
        holes: &[Hole],
        resolved: &[u64],
    ) -> crate::Result<Table> {
        let file = open_or_missing(folder, &Table::name(number))?;
        let index = match Index::read(&*file, number) {
            Some(index) => index,
            None => Index::read(&*open_or_missing(folder, &Table::index_name(number))?, number)
                .unwrap_or_else(|| Index::rebuild(&*file, number)),
        };
        let table = Table::of(number, file, shared, index);
        let mut bytes = Vec::new();
        for hole in holes {
            let mut blocks = (0..table.blocks.len()).filter(|block| table.lies_in(*block, hole));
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

    /// Returns a table without a file, which stands for lost rows with unknown keys.
    pub fn gap(shared: &Arc<Shared>, number: u32, cause: String) -> Table {
        let table = Table::of(number, missing(), shared, Index::rebuild(&*missing(), number));
        table.holes.write().push(table.new_hole(0, 0, cause));
        table
    }

    fn of(number: u32, file: Arc<dyn File>, shared: &Arc<Shared>, index: Index) -> Table {
        let (mut bytes, mut rows) = (0, 0);
        let place = |entry: IndexEntry| {
            let first = Key::new(&entry.first[..]);
            let last = entry.last.map(|last| Box::new(Key::new(&last[..])));
            let length = entry.length;
            let block = Block { first, last, offset: bytes, length, rows_before: rows };
            bytes += if length == UNKNOWN_LENGTH { 0 } else { u64::from(length) };
            rows += u64::from(entry.rows);
            block
        };
        let blocks = index.blocks.into_iter().map(place).collect();
        let (filter, needs, end) = (Filter::of(index.filter), index.needs, index.end);
        let (shared, holes) = (shared.clone(), RwLock::default());
        Table { number, file, shared, blocks, filter, holes, rows, needs, bytes, end }
    }

    /// Returns false if the table certainly has no row with this key.
    pub fn may_have(&self, key: &Key) -> bool {
        self.filter.as_ref().is_none_or(|filter| filter.may_have(key.name()))
    }

    /// Returns true if some of the table's keys are lost together with its index.
    pub fn has_unknown_keys(&self) -> bool {
        self.blocks.last().is_some_and(|block| block.length == UNKNOWN_LENGTH)
    }

    /// Returns the holes found so far, resolved or not.
    pub fn holes(&self) -> Vec<Hole> {
        self.holes.read().clone()
    }

    /// What is known of a row here.
    pub fn get(&self, key: &Key) -> Result<Option<Slot>, Damage> {
        if !self.may_have(key) {
            return Ok(None);
        }
        let Some(block) = self.block_of(key) else { return Ok(None) };
        if self.blocks[block].last.as_ref().is_some_and(|last| **last < *key) {
            return Ok(None);
        }
        let find = |bytes: &[u8]| {
            let rows = BlockRows::of(bytes);
            rows.search(key.name()).ok().map(|index| rows.row(index).1)
        };
        let cache = &self.shared.blocks;
        if let Some(bytes) = cache.get((self.number, block))
            && self.hole_at(&self.holes.read(), block).is_none()
        {
            return Ok(find(&bytes));
        }
        READ.with_borrow_mut(|bytes| {
            self.load(block, bytes)?;
            cache.offer((self.number, block), bytes);
            Ok(find(bytes))
        })
    }

    /// Rows between two keys, a block more or less.
    pub fn count(&self, from: &Key, to: Option<&Key>) -> u64 {
        let before = |key: &Key| match self.blocks.partition_point(|block| block.first < *key) {
            0 => 0,
            after if after == self.blocks.len() => self.rows,
            after => self.blocks[after].rows_before,
        };
        to.map_or(self.rows, before).saturating_sub(before(from))
    }

    /// Rows in order.
    pub fn rows(self: Arc<Self>, from: Bound<&Key>) -> TableRows {
        let bytes = Vec::new();
        let mut rows = TableRows { block: 0, bytes, next: 0, left: 0, behind: None, table: self };
        let (Bound::Included(key) | Bound::Excluded(key)) = from else { return rows };
        let Some(block) = rows.table.block_of(key) else { return rows };
        rows.block = block;
        rows.behind = Some((key.clone(), matches!(from, Bound::Excluded(_))));
        rows
    }

    /// The block in which a row lies if it is here.
    fn block_of(&self, key: &Key) -> Option<usize> {
        self.blocks.partition_point(|block| block.first <= *key).checked_sub(1)
    }

    /// Reads a block from the file, without its checksum. A corrupt block is rewritten from the
    /// block cache if possible.
    fn read(&self, block: usize, bytes: &mut Vec<u8>) -> Result<(), String> {
        let Block { offset, length, .. } = self.blocks[block];
        if length == UNKNOWN_LENGTH {
            return Err("the rest of the table and both copies of its index are lost".into());
        }
        bytes.resize(length as usize, 0);
        let is_valid = |bytes: &[u8]| is_intact(self.number, offset, bytes);
        if let Err(fault) = read_checked(&*self.file, bytes, offset, is_valid) {
            let cached = self.shared.blocks.get((self.number, block)).ok_or(fault)?;
            *bytes = [&cached[..], &checksum(self.number, offset, &cached)].concat();
            rewrite(&Table::name(self.number), Ok(self.file.clone()), bytes, offset);
        }
        bytes.truncate(length as usize - CHECKSUM_BYTES);
        Ok(())
    }

    /// Repairs a block that [`Table::read`] has just rejected, if only one bit is wrong. Returns
    /// true on success.
    fn correct(&self, block: usize, bytes: &mut Vec<u8>) -> bool {
        let Block { offset, length, .. } = self.blocks[block];
        let is_valid = |bytes: &[u8]| is_intact(self.number, offset, bytes);
        let is_corrected = length != UNKNOWN_LENGTH
            && self.shared.mutation != Some(Mutation::HideDamagedBlock)
            && self.file.read_at(bytes, offset).is_ok()
            && correct_bit(bytes, is_valid).is_some();
        if is_corrected {
            rewrite(&Table::name(self.number), Ok(self.file.clone()), bytes, offset);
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
        let (name, offset) = (Table::name(self.number), self.blocks[first].offset);
        let cause = format!("{} block(s) in {name} at offset {offset}: {fault}", last - first + 1);
        let hole = self.new_hole(first, last, cause);
        holes.push(hole.clone());
        Err(hole.damage)
    }

    fn new_hole(&self, first: usize, last: usize, cause: String) -> Hole {
        let bytes = self.blocks[first].offset..self.end_of(last);
        let next = self.blocks.get(last + 1).map(|next| &next.first);
        let damage = Damage {
            id: id_of([self.number.into(), bytes.start, bytes.end]),
            first: name_of(&self.blocks[first].first),
            last: self.blocks[last].last.as_deref().or(next).map(name_of),
            cause,
        };
        self.shared.announce(&damage);
        Hole { bytes, damage }
    }

    fn end_of(&self, block: usize) -> u64 {
        match self.blocks[block] {
            Block { length: UNKNOWN_LENGTH, .. } => u64::MAX,
            Block { offset, length, .. } => offset + u64::from(length),
        }
    }

    fn lies_in(&self, block: usize, hole: &Hole) -> bool {
        hole.bytes.start <= self.blocks[block].offset && self.end_of(block) <= hole.bytes.end
    }

    fn hole_at(&self, holes: &[Hole], block: usize) -> Option<Damage> {
        holes.iter().find(|hole| self.lies_in(block, hole)).map(|hole| hole.damage.clone())
    }

    /// Checks one block in the file, and returns its size; `None` if there is no such block.
    pub fn verify_block(&self, block: usize) -> Option<u64> {
        let length = self.blocks.get(block)?.length;
        drop(READ.with_borrow_mut(|bytes| self.load(block, bytes)));
        Some(if length == UNKNOWN_LENGTH { 0 } else { length.into() })
    }

    /// Checks both copies of the trailer, and rewrites a corrupt one from memory. Returns the
    /// number of bytes checked.
    pub fn verify_index(&self, folder: &dyn Folder) -> u64 {
        if self.has_unknown_keys() {
            return 0;
        }
        let entry = |(index, block): (usize, &Block)| {
            let rows_until = self.blocks.get(index + 1).map_or(self.rows, |next| next.rows_before);
            let (first, last) = (name_of(&block.first), block.last.as_deref().map(name_of));
            let rows = (rows_until - block.rows_before) as u16;
            IndexEntry { first, last, length: block.length, rows }
        };
        let index = Index {
            blocks: self.blocks.iter().enumerate().map(entry).collect(),
            filter: self.filter.as_ref().map(Filter::bytes).unwrap_or_default(),
            needs: self.needs.clone(),
            end: self.end,
        };
        let trailer = index.encode(self.number);
        let tail = [&empty_block(self.number, self.bytes)[..], &trailer].concat();
        let holds = |file: &dyn File, bytes: &[u8], offset| {
            read_checked(file, &mut vec![0; bytes.len()], offset, |found| found == bytes).is_ok()
        };
        if self.file.bytes().is_ok() && !holds(&*self.file, &tail, self.bytes) {
            rewrite(&Table::name(self.number), Ok(self.file.clone()), &tail, self.bytes);
        }
        let name = Table::index_name(self.number);
        if open_or_missing(folder, &name).is_ok_and(|copy| !holds(&*copy, &trailer, 0)) {
            let copy = folder.create(&name).and_then(|copy| folder.sync().map(|()| copy));
            rewrite(&name, copy, &trailer, 0);
        }
        2 * trailer.len() as u64
    }
}

fn name_of(key: &Key) -> Bytes {
    Bytes::copy_from_slice(key.name())
}

/// Repairs part of a file from a redundant copy. A failure loses nothing, so it is only logged.
fn rewrite(name: &str, file: std::io::Result<Arc<dyn File>>, bytes: &[u8], offset: u64) {
    match file.and_then(|file| file.write_at(bytes, offset).and_then(|()| file.sync())) {
        Ok(()) => tracing::warn!("repaired corrupt data in {name} at offset {offset}"),
        Err(error) => tracing::warn!("cannot repair {name} at offset {offset}: {error}"),
    }
}

/// The rows of a block whose checksum is right. What is wrong with them nevertheless is our own mistake.
struct BlockRows<'a> {
    rows: &'a [u8],
    offsets: &'a [u8],
}

impl<'a> BlockRows<'a> {
    fn of(bytes: &'a [u8]) -> BlockRows<'a> {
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

    fn row(&self, index: usize) -> (&'a [u8], Slot) {
        let (name, slot, _) = decode_row(self.encoded(index));
        (name, slot)
    }

    /// Where a name is, or where it would be.
    fn search(&self, name: &[u8]) -> Result<usize, usize> {
        let (mut low, mut high) = (0, self.len());
        while low < high {
            let middle = usize::midpoint(low, high);
            match split_name(self.encoded(middle)).0.cmp(name) {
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
    table: Arc<Table>,
    /// The next one to be read.
    block: usize,
    bytes: Vec<u8>,
    next: usize,
    left: usize,
    /// The rows before this one are left out, and it itself if so said.
    behind: Option<(Key, bool)>,
}

impl Iterator for TableRows {
    type Item = Result<(Key, Slot), Damage>;

    fn next(&mut self) -> Option<Self::Item> {
        while self.left == 0 {
            if self.block == self.table.blocks.len() {
                return None;
            }
            if let Err(damage) = self.table.load(self.block, &mut self.bytes) {
                let holes = self.table.holes.read();
                let hole = holes.iter().find(|hole| hole.damage.id == damage.id).expect("recorded");
                self.block = self.table.blocks.partition_point(|next| next.offset < hole.bytes.end);
                self.behind = None;
                return Some(Err(damage));
            }
            self.block += 1;
            let rows = BlockRows::of(&self.bytes);
            self.next = match self.behind.take() {
                None => 0,
                Some((key, is_excluded)) => match rows.search(key.name()) {
                    Ok(index) => index + usize::from(is_excluded),
                    Err(index) => index,
                },
            };
            self.left = rows.len() - self.next;
        }
        let (name, slot) = BlockRows::of(&self.bytes).row(self.next);
        self.next += 1;
        self.left -= 1;
        Some(Ok((Key::new(name), slot)))
    }
}

/// Returns the checksum of a block or trailer. It depends on the location, so that a misdirected
/// write is detected.
fn checksum(table: u32, offset: u64, bytes: &[u8]) -> [u8; CHECKSUM_BYTES] {
    (xxh3_64(bytes) ^ u64::from(table).rotate_right(24) ^ offset).to_le_bytes()
}

fn is_intact(table: u32, offset: u64, bytes: &[u8]) -> bool {
    let parts = bytes.split_last_chunk::<CHECKSUM_BYTES>();
    parts.is_some_and(|(content, found)| checksum(table, offset, content) == *found)
}

/// Returns the block that marks the end of the rows.
fn empty_block(table: u32, offset: u64) -> Vec<u8> {
    let content = [&(EMPTY_BLOCK_BYTES as u32).to_le_bytes()[..], &[0, 0]].concat();
    [&content[..], &checksum(table, offset, &content)].concat()
}
