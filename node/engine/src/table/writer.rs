//! Writes a table and the copy of its index.

use std::sync::Arc;

use bytes::Bytes;

use super::{
    BLOCK_BYTES, CHECKSUM_BYTES, IndexEntry, LENGTH_BYTES, SsTable, TableIndex, checksum,
    empty_block,
};
use crate::{
    EngineDir, EngineFile, EngineResult,
    damage::SharedEngineState,
    filter::BloomFilterWriter,
    io_error,
    key::{RowKey, StoredValue, encode_row, split_key},
    log::WalPosition,
    merge::MergeIterator,
};

/// The size of the write buffer.
const WRITE_CHUNK_BYTES: usize = 256 << 10;

/// The maximum row count for which the oldest table gets a Bloom filter (12 MB of memory). That
/// table holds nearly all rows, so a filter only saves one block read per new key.
const FILTERED_MAX: u64 = 8 << 20;

/// Writes at most `rows_max` rows as a table and syncs its files, but not the directory. Returns
/// `None` if no row is left. The oldest table omits tombstones, because no older rows exist.
///
/// # Errors
/// A write failed, or the input has an unresolved hole. No file is left behind.
pub(crate) fn write_table(
    dir: &dyn EngineDir,
    shared: &Arc<SharedEngineState>,
    number: u32,
    (rows, rows_max): (MergeIterator, u64),
    end: WalPosition,
    is_oldest: bool,
) -> EngineResult<Option<Arc<SsTable>>> {
    let (name, index_name) = (SsTable::name(number), SsTable::index_name(number));
    let fill = || {
        let is_filtered = !is_oldest || rows_max <= FILTERED_MAX;
        let mut writer = TableWriter {
            number,
            file: dir.create(&name).map_err(io_error(format!("create {name}")))?,
            bytes: Vec::new(),
            written: 0,
            block_at: 0,
            offsets: Vec::new(),
            filter: is_filtered.then(|| BloomFilterWriter::for_rows(rows_max)),
            index: TableIndex { end, ..TableIndex::default() },
        };
        for row in rows {
            let (key, stored) = row?;
            if !is_oldest || stored != StoredValue::Tombstone {
                writer.add(&key, &stored)?;
            }
        }
        writer.finish(dir, shared)
    };
    let table = fill();
    if !matches!(table, Ok(Some(_))) {
        // If this fails, the next opening removes the files.
        drop((dir.remove(&name), dir.remove(&index_name)));
    }
    table
}

/// Writes a table from rows in key order.
struct TableWriter {
    number: u32,
    file: Arc<dyn EngineFile>,
    /// Buffered output, which starts at file offset `written`.
    bytes: Vec<u8>,
    written: u64,
    /// The start of the current block in `bytes`. `offsets` holds the offsets of its rows.
    block_at: usize,
    offsets: Vec<u16>,
    filter: Option<BloomFilterWriter>,
    index: TableIndex,
}

impl TableWriter {
    fn add(&mut self, key: &RowKey, stored: &StoredValue) -> EngineResult<()> {
        let key_bytes = key.as_bytes();
        if let Some(offset) = self.offsets.first() {
            let is_other_prefix = self.key_at(*offset).first() != key_bytes.first();
            if is_other_prefix || self.bytes.len() - self.block_at >= BLOCK_BYTES {
                self.end_block(is_other_prefix)?;
            }
        }
        if self.offsets.is_empty() {
            self.bytes.extend_from_slice(&[0; LENGTH_BYTES]);
        }
        self.offsets.push((self.bytes.len() - self.block_at) as u16);
        encode_row(key_bytes, stored, &mut self.bytes);
        self.index.add_segment_usage(key_bytes, stored);
        if let Some(filter) = &mut self.filter {
            filter.add(key_bytes);
        }
        Ok(())
    }

    fn key_at(&self, offset: u16) -> &[u8] {
        split_key(&self.bytes[self.block_at + usize::from(offset)..]).0
    }

    fn end_block(&mut self, records_last: bool) -> EngineResult<()> {
        let rows = self.offsets.len();
        let key_of_row = |row: usize| Bytes::copy_from_slice(self.key_at(self.offsets[row]));
        let (first, last) = (key_of_row(0), records_last.then(|| key_of_row(rows - 1)));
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
        if self.bytes.len() >= WRITE_CHUNK_BYTES { self.flush_buffer() } else { Ok(()) }
    }

    fn flush_buffer(&mut self) -> EngineResult<()> {
        let written = self.file.write_at(&self.bytes, self.written);
        written.map_err(io_error(format!("write {}", SsTable::name(self.number))))?;
        self.written += self.bytes.len() as u64;
        self.bytes.clear();
        self.block_at = 0;
        Ok(())
    }

    fn finish(
        mut self,
        dir: &dyn EngineDir,
        shared: &Arc<SharedEngineState>,
    ) -> EngineResult<Option<Arc<SsTable>>> {
        if self.offsets.is_empty() {
            return Ok(None); // a block ends only when the next row is added
        }
        self.end_block(true)?;
        self.index.filter = self.filter.take().map(BloomFilterWriter::finish).unwrap_or_default();
        let trailer = self.index.encode(self.number);
        self.bytes.extend(empty_block(self.number, self.written + self.bytes.len() as u64));
        self.bytes.extend_from_slice(&trailer);
        self.flush_buffer()?;
        self.file.sync().map_err(io_error(format!("sync {}", SsTable::name(self.number))))?;
        let name = SsTable::index_name(self.number);
        let copy = dir.create(&name);
        let copied = copy.and_then(|copy| copy.write_at(&trailer, 0).and_then(|()| copy.sync()));
        copied.map_err(io_error(format!("write {name}")))?;
        Ok(Some(Arc::new(SsTable::from_index(self.number, self.file, shared, self.index))))
    }
}
