//! The block cache: blocks of tables that were read lately, with their checksums verified.
//!
//! A hit saves a system call, a copy of 4 KiB and its hash. Tables never change and an open engine uses no number twice, so nothing is
//! ever invalidated: blocks of a merged table just age out. Scans and merges go to the disk. They evict nothing, and still find damage.

use std::sync::Arc;

use quick_cache::{Weighter, sync::Cache};

use crate::{Result, table::BLOCK_BYTES};

/// Enough for the names of some 130,000 rows. Values are left to the system's page cache.
const BYTES_MAX: usize = 8 << 20;

/// The number of a table, and the index of a block in it.
type BlockId = (u32, usize);

pub(crate) struct BlockCache(Cache<BlockId, Arc<[u8]>, Weight>);

#[derive(Clone)]
struct Weight;

impl Weighter<BlockId, Arc<[u8]>> for Weight {
    fn weight(&self, _: &BlockId, block: &Arc<[u8]>) -> u64 {
        block.len() as u64
    }
}

impl Default for BlockCache {
    fn default() -> Self {
        BlockCache(Cache::with_weighter(BYTES_MAX / BLOCK_BYTES, BYTES_MAX as u64, Weight))
    }
}

impl BlockCache {
    /// A block from memory, or else from `read`.
    pub fn get(&self, id: BlockId, read: impl FnOnce() -> Result<Arc<[u8]>>) -> Result<Arc<[u8]>> {
        match self.0.get(&id) {
            Some(block) => Ok(block),
            None => read().inspect(|block| self.0.insert(id, block.clone())),
        }
    }
}
