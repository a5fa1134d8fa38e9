//! A cache of recently read, verified table blocks. A second instance holds the index pages.
//!
//! A hit saves a system call, a 4 KiB copy and a checksum. Tables are immutable and their numbers
//! are not reused while the engine is open, so blocks are never invalidated and simply age out
//! after compaction. Long scans and compactions bypass the cache, so they evict nothing and still
//! detect corruption, which is then repaired from the cached copy.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

use quick_cache::{Weighter, sync::Cache};

use crate::table::BLOCK_BYTES;

/// Enough for 2,000 blocks. Separated values rely on the OS page cache.
pub(crate) const BYTES_MAX: usize = 8 << 20;

/// Only one in this many blocks read is cached. An insertion costs more than a hit saves, so
/// caching every block would slow down uniformly random reads. Hot blocks are still admitted
/// quickly.
const ADMIT_EVERY: usize = 16;

/// The number of a table, and the index of a block or page in it.
type BlockId = (u32, usize);

pub(crate) struct BlockCache {
    blocks: Cache<BlockId, Arc<[u8]>, BlockWeighter>,
    offers: AtomicUsize,
}

#[derive(Clone)]
struct BlockWeighter;

impl Weighter<BlockId, Arc<[u8]>> for BlockWeighter {
    fn weight(&self, _: &BlockId, block: &Arc<[u8]>) -> u64 {
        block.len() as u64
    }
}

impl Default for BlockCache {
    fn default() -> Self {
        BlockCache::new(BYTES_MAX)
    }
}

impl BlockCache {
    /// Creates a cache of at most `bytes`.
    pub fn new(bytes: usize) -> BlockCache {
        let blocks = Cache::with_weighter(bytes / BLOCK_BYTES, bytes as u64, BlockWeighter);
        BlockCache { blocks, offers: AtomicUsize::new(0) }
    }

    pub fn get(&self, id: BlockId) -> Option<Arc<[u8]>> {
        self.blocks.get(&id)
    }

    pub fn insert(&self, id: BlockId, block: Arc<[u8]>) {
        self.blocks.insert(id, block);
    }

    pub fn remove(&self, id: BlockId) {
        self.blocks.remove(&id);
    }

    /// Returns the size of all entries.
    pub fn bytes(&self) -> u64 {
        self.blocks.weight()
    }

    /// Offers a block that missed the cache for insertion.
    pub fn offer(&self, id: BlockId, block: &[u8]) {
        if self.offers.fetch_add(1, Ordering::Relaxed).is_multiple_of(ADMIT_EVERY) {
            self.blocks.insert(id, block.into());
        }
    }
}
