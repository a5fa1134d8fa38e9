//! The revisions that a gateway has read, which spare a snapshot its second pass.
//!
//! A key never returns to an earlier revision. If a read finds a revision that was already known
//! when the read began, the key therefore had that revision at that instant.

use std::{collections::HashMap, hash::BuildHasher as _};

use atoll_client::BucketId;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::KeyVersions;

/// At this number of entries, all are forgotten.
const ENTRIES_MAX: usize = 50_000;

/// The time since which each revision is known, by a keyed hash of its bucket, key and number.
#[derive(Default)]
pub(super) struct KnownRevisions(Mutex<HashMap<u64, Instant>>);

impl KnownRevisions {
    /// Records the result of a pass, and returns the time since which all of it is known.
    pub(super) fn record(&self, bucket: BucketId, versions: &KeyVersions) -> Option<Instant> {
        let mut known = self.0.lock();
        if known.len() >= ENTRIES_MAX {
            known.clear();
        }
        let now = Instant::now();
        let known_since = |version| {
            let hash = known.hasher().hash_one((bucket, version));
            *known.entry(hash).or_insert(now)
        };
        versions.iter().map(known_since).max()
    }
}
