//! A bounded cache of what a get returns for a record.
//!
//! A hit saves verifying and decoding the record, encoding its value and signing its context. As in
//! the [causal cache](super::causal_cache), any write to a record atomically invalidates its entry.

use std::sync::atomic::{AtomicU8, Ordering};

use atoll_transport::memory_limit::MemoryShare;
use bytes::Bytes;
use quick_cache::Weighter;

use super::causal_cache::{CachedRowKey, RowKeyCache, row_key_cache};

/// The memory of an entry, without its row key, token and value.
const ENTRY_BYTES: usize = 256;
const READING_BYTES_MAX: usize = 8 << 10;

/// A full cache admits one in this many misses, so that random reads rarely pay for an eviction.
const ADMIT_EVERY: u8 = 8;

/// The fields of a [`ReadResponse`](atoll_wire::ReadResponse) that depend only on the record.
#[derive(Clone)]
pub(crate) struct CachedReply {
    pub(crate) context: Bytes,
    pub(crate) reading: Bytes,
}

/// Replies by row key.
pub(super) struct ReplyCache {
    pub(super) replies: RowKeyCache<CachedReply, ReplyWeigher>,
    offers: AtomicU8,
}

#[derive(Clone)]
pub(super) struct ReplyWeigher;

impl Weighter<CachedRowKey, CachedReply> for ReplyWeigher {
    fn weight(&self, row: &CachedRowKey, reply: &CachedReply) -> u64 {
        (ENTRY_BYTES + row.len() + reply.context.len() + reply.reading.len()) as u64
    }
}

impl Default for ReplyCache {
    fn default() -> Self {
        let replies = row_key_cache(MemoryShare::REPLY_CACHE, 1 << 10, ReplyWeigher);
        ReplyCache { replies, offers: AtomicU8::new(0) }
    }
}

impl ReplyCache {
    /// Offers a reply that has missed the cache.
    pub(super) fn offer(&self, row: &[u8], reply: CachedReply) {
        let is_admitted = self.offers.fetch_add(1, Ordering::Relaxed).is_multiple_of(ADMIT_EVERY)
            || self.replies.weight() < MemoryShare::REPLY_CACHE.bytes() as u64 / 16 * 15;
        if is_admitted && reply.reading.len() <= READING_BYTES_MAX {
            self.replies.insert(CachedRowKey::from(row), reply);
        }
    }
}
