//! Searches a table's block index and Bloom filter, whose pages are loaded on demand.
//!
//! A page comes from the cache, the table or the copy of the index. If all three fail, the search
//! only becomes less precise: any key passes the filter, and may be in any block of the page.
//! Compaction then replaces the table.
//!
//! A new key is looked up in every filter, where a search of the cache would cost a tenth of the
//! put. Half of the memory therefore holds *pinned* pages, which their table reaches without a lock
//! and keeps until it is removed.

use std::{
    borrow::Cow,
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

use bytes::Bytes;

use super::{
    EMPTY_BLOCK_BYTES, SsTable, empty_block,
    index::{BLOCKS_PER_PAGE, key_in_page},
    rewrite,
};
use crate::{
    EngineDir, EngineFile,
    block_cache::BlockCache,
    files::{ReadFailure, ReadMode, open_or_missing, read_checked},
    filter::{self, PAGE_BYTES, key_hash},
    key::KeySpan,
};

/// The memory for the index pages of all tables.
#[derive(Default)]
pub(crate) struct IndexMemory {
    cache: BlockCache,
    pinned_bytes: AtomicUsize,
    pinned_bytes_max: usize,
}

impl IndexMemory {
    pub fn new(bytes: usize) -> IndexMemory {
        IndexMemory {
            cache: BlockCache::new(bytes / 2),
            pinned_bytes: 0.into(),
            pinned_bytes_max: bytes / 2,
        }
    }

    /// Returns the size of the pages in memory.
    pub fn bytes(&self) -> u64 {
        self.cache.bytes() + self.pinned_bytes.load(Ordering::Relaxed) as u64
    }
}

/// A page that is pinned in its table or shared with the cache.
type IndexPage<'a> = Cow<'a, Arc<[u8]>>;

impl SsTable {
    /// Pins a page if there is room, and otherwise caches it.
    pub(super) fn retain_page(&self, page: usize, bytes: Arc<[u8]>) {
        let memory = &self.shared.index_pages;
        let length = bytes.len();
        if memory.pinned_bytes.load(Ordering::Relaxed) + length > memory.pinned_bytes_max {
            memory.cache.insert((self.number, page), bytes);
        } else if self.pinned_pages[page].set(bytes).is_ok() {
            memory.pinned_bytes.fetch_add(length, Ordering::Relaxed);
        }
    }

    /// Returns the offset of the trailer in the table's file.
    fn trailer_offset(&self) -> u64 {
        self.bytes + EMPTY_BLOCK_BYTES as u64
    }

    /// Returns a page, or `None` if it is lost. Fails only in [`ReadMode::CachedOnly`].
    fn page(&self, page: usize, mode: ReadMode) -> Result<Option<IndexPage<'_>>, ReadFailure> {
        match self.pinned_pages[page].get() {
            Some(pinned) => Ok(Some(Cow::Borrowed(pinned))),
            None => Ok(self.load_page(page, mode)?.map(Cow::Owned)),
        }
    }

    fn load_page(&self, page: usize, mode: ReadMode) -> Result<Option<Arc<[u8]>>, ReadFailure> {
        if let Some(cached) = self.shared.index_pages.cache.get((self.number, page)) {
            return Ok(Some(cached));
        }
        let extent = self.index.page_extent(page);
        let (start, mut bytes) = (extent.start as u64, vec![0; extent.len()]);
        let is_intact = |bytes: &[u8]| self.index.is_page_intact(page, bytes);
        let offset = self.trailer_offset() + start;
        if let Some(unwritten) = self.index.unwritten_pages.get(extent) {
            bytes.copy_from_slice(unwritten);
        } else if mode == ReadMode::CachedOnly {
            if !self.file.read_cached_at(&mut bytes, offset) || !is_intact(&bytes) {
                return Err(ReadFailure::WouldBlock);
            }
        } else if read_checked(&*self.file, &mut bytes, offset, is_intact).is_err() {
            let name = SsTable::index_name(self.number);
            let copy = self.shared.dir.as_ref().and_then(|dir| dir.open(&name).ok());
            if copy.is_none_or(|copy| read_checked(&*copy, &mut bytes, start, is_intact).is_err()) {
                self.has_lost_pages.store(true, Ordering::Relaxed);
                return Ok(None);
            }
        }
        let bytes: Arc<[u8]> = bytes.into();
        self.retain_page(page, bytes.clone());
        Ok(Some(bytes))
    }

    /// Returns false if the table certainly has no row whose key has this [hash](key_hash).
    pub fn may_contain(&self, hash: u64) -> bool {
        self.check_filter(hash, ReadMode::Blocking).unwrap_or(true)
    }

    /// Like [`SsTable::may_contain`], in either mode.
    pub fn check_filter(&self, hash: u64, mode: ReadMode) -> Result<bool, ReadFailure> {
        if self.index.filter_bytes == 0 {
            return Ok(true);
        }
        let offset = filter::line_offset(hash, self.index.filter_bytes);
        let page = self.page(self.index.page_keys.len() + offset / PAGE_BYTES, mode)?;
        Ok(page.is_none_or(|page| filter::may_contain(&page[offset % PAGE_BYTES..], hash)))
    }

    /// Returns false if the table certainly has no row whose key starts with these bytes.
    pub fn may_contain_prefix(&self, prefix: &[u8], mode: ReadMode) -> Result<bool, ReadFailure> {
        let longest = self.index.filtered_prefix.and_then(|filtered| filtered.of(prefix).last());
        longest.map_or(Ok(true), |prefix| self.check_filter(key_hash(prefix), mode))
    }

    /// Returns the last block whose first key satisfies a condition that holds up to some key, or
    /// all blocks of its page if that is lost. The result is `0..0` if there is no such block.
    fn last_block_where(
        &self,
        is_before: impl Fn(&[u8]) -> bool,
        mode: ReadMode,
    ) -> Result<Range<usize>, ReadFailure> {
        let index = &self.index;
        let count = self.index.block_count();
        let Some(page) = index.page_keys.partition_point(|key| is_before(key)).checked_sub(1)
        else {
            return Ok(0..0);
        };
        if index.last_keys.get(&(count - 1)).is_some_and(|last| is_before(last)) {
            return Ok(count - 1..count);
        }
        let mut blocks = page * BLOCKS_PER_PAGE..count.min((page + 1) * BLOCKS_PER_PAGE);
        let Some(page) = self.page(page, mode)? else { return Ok(blocks) };
        while blocks.len() > 1 {
            let middle = blocks.start.midpoint(blocks.end);
            if is_before(key_in_page(&page, middle)) {
                blocks.start = middle
            } else {
                blocks.end = middle
            }
        }
        Ok(blocks)
    }

    /// Returns the blocks that may contain a key: at most one, unless a page is lost. No earlier
    /// block has a later key.
    pub fn blocks_of(&self, key: &[u8], mode: ReadMode) -> Result<Range<usize>, ReadFailure> {
        let blocks = self.last_block_where(|first| first <= key, mode)?;
        let ends_earlier = self.index.last_keys.get(&blocks.start).is_some_and(|last| key > last);
        Ok(blocks.start + usize::from(ends_earlier)..blocks.end)
    }

    /// Returns the blocks that may contain keys of the span.
    pub fn blocks_in(&self, span: &KeySpan, mode: ReadMode) -> Result<Range<usize>, ReadFailure> {
        let start = self.blocks_of(&span.start, mode)?.start;
        let is_before = |first: &[u8]| span.end.as_ref().is_none_or(|end| first < end);
        Ok(start..self.last_block_where(is_before, mode)?.end.max(start))
    }

    fn exact_first_key(&self, block: usize) -> Option<Bytes> {
        let page = self.page(block / BLOCKS_PER_PAGE, ReadMode::Blocking).ok()??;
        Some(Bytes::copy_from_slice(key_in_page(&page, block)))
    }

    /// Returns a lower bound of the keys in a block.
    pub fn first_key(&self, block: usize) -> Bytes {
        let of_page = || self.index.page_keys[block / BLOCKS_PER_PAGE].clone();
        self.exact_first_key(block).unwrap_or_else(of_page)
    }

    /// Returns an inclusive upper bound of the keys in a block, if there is one.
    pub(super) fn last_key(&self, block: usize) -> Option<Bytes> {
        let index = &self.index;
        let last = self.index.block_count() - 1;
        if block == last || index.last_keys.contains_key(&block) {
            return index.last_keys.get(&block).cloned();
        }
        let of_page =
            index.page_keys.get(block / BLOCKS_PER_PAGE + 1).or(index.last_keys.get(&last));
        self.exact_first_key(block + 1).or_else(|| of_page.cloned())
    }

    /// Returns the correct content of the trailer, unless a page is lost.
    fn trailer(&self) -> Option<Vec<u8>> {
        let mut trailer = vec![0; self.index.page_bytes()];
        drop(self.file.read_at(&mut trailer, self.trailer_offset())); // each page is checked
        for page in 0..self.index.page_count() {
            let bytes = &mut trailer[self.index.page_extent(page)];
            if !self.index.is_page_intact(page, bytes) {
                bytes.copy_from_slice(&self.page(page, ReadMode::Blocking).ok()??);
            }
        }
        trailer.extend(self.index.encode(self.number));
        Some(trailer)
    }

    /// Checks both copies of the trailer, and rewrites a corrupt one. Returns the number of bytes
    /// checked.
    pub fn verify_index(&self, dir: &dyn EngineDir) -> u64 {
        let Some(trailer) = self.trailer().filter(|_| !self.has_unknown_keys()) else { return 0 };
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

impl Drop for SsTable {
    fn drop(&mut self) {
        let memory = &self.shared.index_pages;
        for (page, pinned) in self.pinned_pages.iter().enumerate() {
            memory.cache.remove((self.number, page));
            memory.pinned_bytes.fetch_sub(pinned.get().map_or(0, |it| it.len()), Ordering::Relaxed);
        }
    }
}
