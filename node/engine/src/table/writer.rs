//! Writes a table and the copy of its index.

use std::sync::Arc;

use bytes::Bytes;

use super::{
    BLOCK_BYTES, CHECKSUM_BYTES, Index, IndexEntry, LENGTH_BYTES, Table, checksum, empty_block,
};
use crate::{
    File, Folder, Result, cannot,
    damage::Shared,
    filter::FilterWriter,
    key::{Key, Slot, encode_row, split_name},
    log::Position,
    merge::Merged,
};

/// So much is written at a time.
const PIECE_BYTES: usize = 256 << 10;

/// The oldest table has a filter up to so many rows, which takes 12 MB of memory. It holds nearly all rows, so in a larger store only new
/// ones would gain by it: each costs the read of a block.
const FILTERED_MAX: u64 = 8 << 20;

/// Writes at most `rows_max` rows as a table, durably except for the file names. Returns `None` if
/// no row is left. The oldest table omits removed rows, because they have nothing to hide.
///
/// # Errors
/// A write failed, or the input has an unresolved hole. No file is left behind.
pub(crate) fn write_table(
    folder: &dyn Folder,
    shared: &Arc<Shared>,
    number: u32,
    (rows, rows_max): (Merged, u64),
    end: Position,
    is_oldest: bool,
) -> Result<Option<Arc<Table>>> {
    let (name, index_name) = (Table::name(number), Table::index_name(number));
    let fill = || {
        let is_filtered = !is_oldest || rows_max <= FILTERED_MAX;
        let mut writer = TableWriter {
            number,
            file: folder.create(&name).map_err(cannot(format!("create {name}")))?,
            bytes: Vec::new(),
            written: 0,
            block_at: 0,
            offsets: Vec::new(),
            filter: is_filtered.then(|| FilterWriter::for_rows(rows_max)),
            index: Index { end, ..Index::default() },
        };
        for row in rows {
            let (key, slot) = row?;
            if !is_oldest || slot != Slot::Gone {
                writer.add(&key, &slot)?;
            }
        }
        writer.finish(folder, shared)
    };
    let table = fill();
    if !matches!(table, Ok(Some(_))) {
        // If this fails, the next opening removes the files.
        drop((folder.remove(&name), folder.remove(&index_name)));
    }
    table
}

/// Writes a table, row by row in order.
struct TableWriter {
    number: u32,
    file: Arc<dyn File>,
    /// What is not written yet, and where that begins.
    bytes: Vec<u8>,
    written: u64,
    /// Where the block under way begins in `bytes`, and the offsets of its rows.
    block_at: usize,
    offsets: Vec<u16>,
    filter: Option<FilterWriter>,
    index: Index,
}

impl TableWriter {
    fn add(&mut self, key: &Key, slot: &Slot) -> Result<()> {
        let name = key.name();
        if let Some(offset) = self.offsets.first() {
            let is_other_prefix = self.name_at(*offset).first() != name.first();
            if is_other_prefix || self.bytes.len() - self.block_at >= BLOCK_BYTES {
                self.end_block(is_other_prefix)?;
            }
        }
        if self.offsets.is_empty() {
            self.bytes.extend_from_slice(&[0; LENGTH_BYTES]);
        }
        self.offsets.push((self.bytes.len() - self.block_at) as u16);
        encode_row(name, slot, &mut self.bytes);
        self.index.add_needs(name, slot);
        if let Some(filter) = &mut self.filter {
            filter.add(name);
        }
        Ok(())
    }

    fn name_at(&self, offset: u16) -> &[u8] {
        split_name(&self.bytes[self.block_at + usize::from(offset)..]).0
    }

    fn end_block(&mut self, records_last: bool) -> Result<()> {
        let rows = self.offsets.len();
        let name = |row: usize| Bytes::copy_from_slice(self.name_at(self.offsets[row]));
        let (first, last) = (name(0), records_last.then(|| name(rows - 1)));
        for offset in self.offsets.drain(..).chain([rows as u16]) {
            self.bytes.extend_from_slice(&offset.to_le_bytes());
        }
        let block = &mut self.bytes[self.block_at..];
        let length = (block.len() + CHECKSUM_BYTES) as u32;
        block[..LENGTH_BYTES].copy_from_slice(&length.to_le_bytes());
        let checksum = checksum(self.number, self.written + self.block_at as u64, block);
        self.bytes.extend_from_slice(&checksum);
        self.index.blocks.push(IndexEntry { first, last, length, rows: rows as u16 });
        self.block_at = self.bytes.len();
        if self.bytes.len() >= PIECE_BYTES { self.write_out() } else { Ok(()) }
    }

    fn write_out(&mut self) -> Result<()> {
        let written = self.file.write_at(&self.bytes, self.written);
        written.map_err(cannot(format!("write {}", Table::name(self.number))))?;
        self.written += self.bytes.len() as u64;
        self.bytes.clear();
        self.block_at = 0;
        Ok(())
    }

    fn finish(mut self, folder: &dyn Folder, shared: &Arc<Shared>) -> Result<Option<Arc<Table>>> {
        if self.offsets.is_empty() {
            return Ok(None); // a block ends only when the next row is added
        }
        self.end_block(true)?;
        self.index.filter = self.filter.take().map(FilterWriter::finish).unwrap_or_default();
        let trailer = self.index.encode(self.number);
        self.bytes.extend(empty_block(self.number, self.written + self.bytes.len() as u64));
        self.bytes.extend_from_slice(&trailer);
        self.write_out()?;
        self.file.sync().map_err(cannot(format!("sync {}", Table::name(self.number))))?;
        let name = Table::index_name(self.number);
        let copy = folder.create(&name);
        let copied = copy.and_then(|copy| copy.write_at(&trailer, 0).and_then(|()| copy.sync()));
        copied.map_err(cannot(format!("write {name}")))?;
        Ok(Some(Arc::new(Table::of(self.number, self.file, shared, self.index))))
    }
}
