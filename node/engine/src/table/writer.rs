//! Writes a table and the copy of its index.

use std::sync::Arc;

use super::{
    BLOCK_BYTES, CHECKSUM_BYTES, CHUNK_BYTES, LENGTH_BYTES, SsTable, block::encode_row, checksum,
    empty_block, index::IndexBuilder,
};
use crate::{
    EngineDir, EngineError, EngineFile, EngineResult, damage::SharedEngineState, io_error,
    key::EncodedValue, log::WalPosition,
};

/// The maximum number of rows in a block, which bounds the linear search.
const BLOCK_ROWS_MAX: u8 = 96;

/// Writes a table from rows in key order. The caller removes the files after an error.
pub(crate) struct TableWriter<'a> {
    dir: &'a dyn EngineDir,
    shared: &'a Arc<SharedEngineState>,
    number: u32,
    /// Created by the first write.
    file: Option<Arc<dyn EngineFile>>,
    /// Buffered output, which starts at file offset `written`.
    bytes: Vec<u8>,
    written: u64,
    /// The start of the current block in `bytes`.
    block_at: usize,
    builder: IndexBuilder,
}

impl<'a> TableWriter<'a> {
    pub fn new(
        dir: &'a dyn EngineDir,
        shared: &'a Arc<SharedEngineState>,
        number: u32,
        end: WalPosition,
    ) -> TableWriter<'a> {
        let mut builder = IndexBuilder::default();
        let bytes = Vec::new();
        builder.index.end = end;
        builder.index.filtered_prefix = shared.filtered_prefix;
        TableWriter { dir, shared, number, file: None, bytes, written: 0, block_at: 0, builder }
    }

    /// Returns the size of the blocks so far.
    pub fn bytes(&self) -> u64 {
        self.written + self.bytes.len() as u64
    }

    pub fn add(&mut self, key: &[u8], value: EncodedValue) -> EngineResult<()> {
        debug_assert!(
            self.bytes() == 0 || *self.builder.previous_key < *key,
            "the keys of a table ascend"
        );
        if self.builder.block_rows > 0 {
            let is_other_prefix = self.builder.previous_key.first() != key.first();
            let is_full = self.bytes.len() - self.block_at + value.0.len() >= BLOCK_BYTES;
            if is_other_prefix || is_full || self.builder.block_rows == BLOCK_ROWS_MAX {
                self.end_block(is_other_prefix)?;
            }
        }
        let mut previous = &self.builder.previous_key[..];
        if self.builder.block_rows == 0 {
            self.bytes.extend_from_slice(&[0; LENGTH_BYTES]);
            previous = &[];
        }
        encode_row(previous, key, value, &mut self.bytes);
        self.builder.add_row(key, value);
        Ok(())
    }

    fn end_block(&mut self, records_last: bool) -> EngineResult<()> {
        assert!(self.builder.block_rows > 0, "an empty block would mark the end of the table");
        let block = &mut self.bytes[self.block_at..];
        let length = (block.len() + CHECKSUM_BYTES) as u32;
        block[..LENGTH_BYTES].copy_from_slice(&length.to_le_bytes());
        let checksum = checksum(self.number, self.written + self.block_at as u64, block);
        self.bytes.extend_from_slice(&checksum);
        let end = u32::try_from(self.bytes() + 1).map(|after| after - 1);
        let end = end.map_err(|_| EngineError::new("cannot write a table of more than 4 GiB"))?;
        self.builder.end_block(end, records_last);
        self.block_at = self.bytes.len();
        if self.bytes.len() >= CHUNK_BYTES { self.flush_buffer().map(drop) } else { Ok(()) }
    }

    fn flush_buffer(&mut self) -> EngineResult<Arc<dyn EngineFile>> {
        let name = SsTable::name(self.number);
        let file = self.file.take().map_or_else(|| self.dir.create(&name), Ok);
        let file = file.and_then(|file| file.write_at(&self.bytes, self.written).map(|()| file));
        self.written = self.bytes();
        self.block_at = 0;
        self.bytes.clear();
        Ok(self.file.insert(file.map_err(io_error(format!("write {name}")))?).clone())
    }

    /// Syncs the files, but not the directory. Returns `None` if no row was added.
    pub fn finish(mut self) -> EngineResult<Option<Arc<SsTable>>> {
        if self.builder.block_rows == 0 {
            return Ok(None); // a block ends only when the next row is added
        }
        self.end_block(true)?;
        let mut index = std::mem::take(&mut self.builder).finish();
        let mut trailer = std::mem::take(&mut index.unwritten_pages);
        trailer.extend(index.encode(self.number));
        self.bytes.extend(empty_block(self.number, self.bytes()));
        self.bytes.extend_from_slice(&trailer);
        let file = self.flush_buffer()?;
        file.sync().map_err(io_error(format!("sync {}", SsTable::name(self.number))))?;
        let name = SsTable::index_name(self.number);
        let copy = self.dir.create(&name);
        let copied = copy.and_then(|copy| copy.write_at(&trailer, 0).and_then(|()| copy.sync()));
        copied.map_err(io_error(format!("write {name}")))?;
        let table = SsTable::from_index(self.number, file, self.shared, index);
        for page in 0..table.index.page_count() {
            table.retain_page(page, trailer[table.index.page_extent(page)].into());
        }
        Ok(Some(Arc::new(table)))
    }
}
