//! Sorted tables: names in order, each with its value or the place where that lies.
//!
//! ```text
//!   blocks ... | index: where each block begins, filter, needs | offset of the index u64 | checksum of index and offset u64
//!
//!   block:   rows ... | offset of each row u16 | number of rows u16 | checksum u64
//!   row:     length of the name u16 | name | 0: removed   1: length u8, value   2: segment u32, offset u32, length u32
//! ```
//!
//! In memory are the first name of each block of about 4 KiB, and the filter. A read takes one block. *Needs* says how many bytes of each
//! log segment the table refers to: when nobody needs a segment any more, it can go.

use std::{cell::RefCell, collections::BTreeMap, ops::Bound, sync::Arc};

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::{
    EngineError, File, Folder, Result,
    block_cache::BlockCache,
    cannot,
    filter::{Filter, FilterWriter},
    key::{Key, Place, Slot},
    log::in_log,
};

/// A table whose rows can be read.
pub(crate) struct Table {
    pub number: u32,
    file: Arc<dyn File>,
    blocks: Vec<Block>,
    filter: Option<Filter>,
    pub rows: u64,
    /// Bytes that its rows with long values take in each log segment.
    pub needs: BTreeMap<u32, u64>,
    /// Bytes on the disk.
    pub bytes: u64,
}

/// Where a block lies.
struct Block {
    first: Key,
    offset: u64,
    length: u32,
    rows_before: u64,
}

/// What is written behind the blocks.
#[derive(Serialize, Deserialize)]
struct Index {
    /// The first name, length and number of rows of each block.
    blocks: Vec<(Bytes, u32, u16)>,
    filter: Bytes,
    needs: BTreeMap<u32, u64>,
}

/// A block is full with so many bytes of rows.
pub(crate) const BLOCK_BYTES: usize = 4 << 10;
const CHECKSUM_BYTES: usize = 8;
const FOOTER_BYTES: u64 = 16;

/// So much is written at a time.
const PIECE_BYTES: usize = 256 << 10;

thread_local! {
    /// The block that was read last, to be written over by the next one.
    static READ: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
}

impl Table {
    pub fn name(number: u32) -> String {
        format!("table-{number:010}")
    }

    /// Opens a table that was written whole.
    pub fn open(folder: &dyn Folder, number: u32) -> Result<Table> {
        let name = Table::name(number);
        let failed = || cannot(format!("read {name}"));
        let damaged = || EngineError::new(format!("{name} is damaged"));
        let file = folder.open(&name).map_err(failed())?;
        let end = file.bytes().map_err(failed())?;
        let mut footer = [0; FOOTER_BYTES as usize];
        let index_end = end.checked_sub(FOOTER_BYTES).ok_or_else(damaged)?;
        file.read_at(&mut footer, index_end).map_err(failed())?;
        let (offset, checksum) = footer.split_at(8);
        let offset = u64::from_le_bytes(offset.try_into().expect("eight bytes"));
        let length = index_end.checked_sub(offset).ok_or_else(damaged)?;
        let mut index = vec![0; length as usize];
        file.read_at(&mut index, offset).map_err(failed())?;
        if index_checksum(number, offset, &index) != *checksum {
            return Err(damaged());
        }
        let index = postcard::from_bytes(&index).map_err(|_| damaged())?;
        Ok(Table::of(number, file, index))
    }

    fn of(number: u32, file: Arc<dyn File>, index: Index) -> Table {
        let (mut offset, mut rows) = (0, 0);
        let place = |(first, length, count): (Bytes, u32, u16)| {
            let block = Block { first: Key::new(&first[..]), offset, length, rows_before: rows };
            offset += u64::from(length);
            rows += u64::from(count);
            block
        };
        let blocks = index.blocks.into_iter().map(place).collect();
        let filter = Filter::of(index.filter);
        Table { number, file, blocks, filter, rows, needs: index.needs, bytes: offset }
    }

    /// What is known of a row here.
    pub fn get(&self, key: &Key, cache: &BlockCache) -> Result<Option<Slot>> {
        if self.filter.as_ref().is_some_and(|filter| !filter.may_have(key.name())) {
            return Ok(None);
        }
        let Some(block) = self.block_of(key) else { return Ok(None) };
        let find = |bytes: &[u8]| {
            let rows = BlockRows::of(bytes);
            rows.search(key.name()).ok().map(|index| rows.row(index).1)
        };
        if let Some(bytes) = cache.get((self.number, block)) {
            return Ok(find(&bytes));
        }
        READ.with_borrow_mut(|bytes| {
            self.read(block, bytes)?;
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

    fn read(&self, block: usize, bytes: &mut Vec<u8>) -> Result<()> {
        let Block { offset, length, .. } = self.blocks[block];
        bytes.resize(length as usize, 0);
        let read = self.file.read_at(bytes, offset);
        read.map_err(cannot(format!("read {}", Table::name(self.number))))?;
        let rows = bytes.len() - CHECKSUM_BYTES;
        if block_checksum(self.number, &bytes[..rows]) != bytes[rows..] {
            return Err(EngineError::new(format!("{} is damaged", Table::name(self.number))));
        }
        bytes.truncate(rows);
        Ok(())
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

    /// The name of a row, and what is behind it.
    fn split(&self, index: usize) -> (&'a [u8], &'a [u8]) {
        let number = |bytes: &[u8], at| usize::from(u16::from_le_bytes([bytes[at], bytes[at + 1]]));
        let row = &self.rows[number(self.offsets, 2 * index)..];
        row[2..].split_at(number(row, 0))
    }

    fn row(&self, index: usize) -> (&'a [u8], Slot) {
        let (name, slot) = self.split(index);
        let number = |at: usize| u32::from_le_bytes(slot[at..at + 4].try_into().expect("four"));
        let slot = match slot[0] {
            0 => Slot::Gone,
            1 => Slot::Beside(slot[2..][..usize::from(slot[1])].into()),
            _ => Slot::Apart(Place { segment: number(1), offset: number(5), length: number(9) }),
        };
        (name, slot)
    }

    /// Where a name is, or where it would be.
    fn search(&self, name: &[u8]) -> std::result::Result<usize, usize> {
        let (mut low, mut high) = (0, self.len());
        while low < high {
            let middle = usize::midpoint(low, high);
            match self.split(middle).0.cmp(name) {
                std::cmp::Ordering::Less => low = middle + 1,
                std::cmp::Ordering::Greater => high = middle,
                std::cmp::Ordering::Equal => return Ok(middle),
            }
        }
        Err(low)
    }
}

/// The rows of a table in order.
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
    type Item = Result<(Key, Slot)>;

    fn next(&mut self) -> Option<Self::Item> {
        while self.left == 0 {
            if self.block == self.table.blocks.len() {
                return None;
            }
            if let Err(error) = self.table.read(self.block, &mut self.bytes) {
                self.block = self.table.blocks.len();
                return Some(Err(error));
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

/// Writes a table, row by row in order.
pub(crate) struct TableWriter {
    number: u32,
    file: Arc<dyn File>,
    /// What is not written yet, and where that begins.
    bytes: Vec<u8>,
    written: u64,
    /// Where the block under way begins in `bytes`, its first name and the offsets of its rows.
    block_at: usize,
    first: Bytes,
    offsets: Vec<u16>,
    blocks: Vec<(Bytes, u32, u16)>,
    filter: Option<FilterWriter>,
    needs: BTreeMap<u32, u64>,
}

impl TableWriter {
    /// A new table, with a filter for so many rows if any.
    pub fn create(folder: &dyn Folder, number: u32, filtered: Option<u64>) -> Result<TableWriter> {
        let name = Table::name(number);
        Ok(TableWriter {
            number,
            file: folder.create(&name).map_err(cannot(format!("create {name}")))?,
            bytes: Vec::new(),
            written: 0,
            block_at: 0,
            first: Bytes::new(),
            offsets: Vec::new(),
            blocks: Vec::new(),
            filter: filtered.map(FilterWriter::for_rows),
            needs: BTreeMap::new(),
        })
    }

    pub fn add(&mut self, key: &Key, slot: &Slot) -> Result<()> {
        let name = key.name();
        if self.offsets.is_empty() {
            self.first = Bytes::copy_from_slice(name);
        }
        self.offsets.push((self.bytes.len() - self.block_at) as u16);
        self.bytes.extend_from_slice(&(name.len() as u16).to_le_bytes());
        self.bytes.extend_from_slice(name);
        match slot {
            Slot::Gone => self.bytes.push(0),
            Slot::Beside(value) => {
                self.bytes.extend_from_slice(&[1, value.len() as u8]);
                self.bytes.extend_from_slice(value);
            }
            Slot::Apart(Place { segment, offset, length }) => {
                self.bytes.push(2);
                for number in [segment, offset, length] {
                    self.bytes.extend_from_slice(&number.to_le_bytes());
                }
                *self.needs.entry(*segment).or_default() += in_log(name.len(), *length);
            }
        }
        if let Some(filter) = &mut self.filter {
            filter.add(name);
        }
        if self.bytes.len() - self.block_at >= BLOCK_BYTES {
            self.end_block()?;
        }
        Ok(())
    }

    fn end_block(&mut self) -> Result<()> {
        let rows = self.offsets.len() as u16;
        for offset in self.offsets.drain(..).chain([rows]) {
            self.bytes.extend_from_slice(&offset.to_le_bytes());
        }
        let checksum = block_checksum(self.number, &self.bytes[self.block_at..]);
        self.bytes.extend_from_slice(&checksum);
        let length = (self.bytes.len() - self.block_at) as u32;
        self.blocks.push((std::mem::take(&mut self.first), length, rows));
        self.block_at = self.bytes.len();
        if self.bytes.len() >= PIECE_BYTES {
            self.write_out()?;
        }
        Ok(())
    }

    fn write_out(&mut self) -> Result<()> {
        let written = self.file.write_at(&self.bytes, self.written);
        written.map_err(cannot(format!("write {}", Table::name(self.number))))?;
        self.written += self.bytes.len() as u64;
        self.bytes.clear();
        self.block_at = 0;
        Ok(())
    }

    /// The table, on stable storage but for its name.
    pub fn finish(mut self) -> Result<Table> {
        if !self.offsets.is_empty() {
            self.end_block()?;
        }
        let filter = self.filter.take().map(FilterWriter::finish).unwrap_or_default();
        let blocks = std::mem::take(&mut self.blocks);
        let index = Index { blocks, filter, needs: std::mem::take(&mut self.needs) };
        let offset = self.written + self.bytes.len() as u64;
        let bytes = postcard::to_stdvec(&index).expect("plain data");
        self.bytes.extend_from_slice(&bytes);
        self.bytes.extend_from_slice(&offset.to_le_bytes());
        self.bytes.extend_from_slice(&index_checksum(self.number, offset, &bytes));
        self.write_out()?;
        self.file.sync().map_err(cannot(format!("sync {}", Table::name(self.number))))?;
        Ok(Table::of(self.number, self.file, index))
    }
}

fn block_checksum(table: u32, rows: &[u8]) -> [u8; CHECKSUM_BYTES] {
    xxh3_64_with_seed(rows, u64::from(table)).to_le_bytes()
}

fn index_checksum(table: u32, offset: u64, index: &[u8]) -> [u8; CHECKSUM_BYTES] {
    xxh3_64_with_seed(index, u64::from(table) ^ offset.rotate_left(32)).to_le_bytes()
}
