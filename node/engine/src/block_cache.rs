//! The block cache: blocks of tables that were read lately, with their checksums verified.
//!
//! A hit saves a system call, a copy of 4 KiB and its hash. Tables never change and an open engine uses no number twice, so nothing is
//! ever invalidated: blocks of a merged table just age out. Scans and merges go to the disk. They evict nothing, and still find damage,
//! which is then repaired from the cached copy.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

use quick_cache::{Weighter, sync::Cache};

use crate::table::BLOCK_BYTES;

/// Enough for the names of some 130,000 rows. Values are left to the system's page cache.
const BYTES_MAX: usize = 8 << 20;

/// One of so many blocks that were read is kept. Keeping one costs more than a hit saves, so keeping all would slow a store down whose
/// reads go everywhere. A block that is read often still gets in soon.
const KEEP_EVERY: usize = 16;

/// The number of a table, and the index of a block in it.
type BlockId = (u32, usize);

pub(crate) struct BlockCache {
    blocks: Cache<BlockId, Arc<[u8]>, Weight>,
    offers: AtomicUsize,
}

#[derive(Clone)]
struct Weight;

impl Weighter<BlockId, Arc<[u8]>> for Weight {
    fn weight(&self, _: &BlockId, block: &Arc<[u8]>) -> u64 {
        block.len() as u64
    }
}

impl Default for BlockCache {
    fn default() -> Self {
        let blocks = Cache::with_weighter(BYTES_MAX / BLOCK_BYTES, BYTES_MAX as u64, Weight);
        BlockCache { blocks, offers: AtomicUsize::new(0) }
    }
}

impl BlockCache {
    pub fn get(&self, id: BlockId) -> Option<Arc<[u8]>> {
        self.blocks.get(&id)
    }

    /// May keep a block that had to be read.
    pub fn offer(&self, id: BlockId, block: &[u8]) {
        if self.offers.fetch_add(1, Ordering::Relaxed).is_multiple_of(KEEP_EVERY) {
            self.blocks.insert(id, block.into());
        }
    }
}
