//! Locks for state that all request threads use, which keep them from contending with each other.

use std::sync::PoisonError;

use crossbeam_utils::{
    CachePadded,
    sync::{ShardedLock, ShardedLockReadGuard, ShardedLockWriteGuard},
};
use parking_lot::{Mutex, MutexGuard};

/// A reader-writer lock for state that requests read and rarely change. A reader locks the shard of
/// its thread, and a writer locks all eight shards. Neither may lock it again.
#[derive(Default)]
pub(crate) struct ReadMostly<T>(ShardedLock<T>);

// A panic aborts the node, so poisoning can be ignored.
impl<T> ReadMostly<T> {
    pub(crate) fn new(value: T) -> Self {
        ReadMostly(ShardedLock::new(value))
    }

    pub(crate) fn read(&self) -> ShardedLockReadGuard<'_, T> {
        self.0.read().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn write(&self) -> ShardedLockWriteGuard<'_, T> {
        self.0.write().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The number of stripes of a [`Striped`] table.
pub(crate) const STRIPE_COUNT: usize = 32;

/// A table that is divided into stripes, each with its own mutex.
#[derive(Default)]
pub(crate) struct Striped<T>([CachePadded<Mutex<T>>; STRIPE_COUNT]);

impl<T> Striped<T> {
    /// Locks the stripe of a key, such as the index of a partition.
    pub(crate) fn lock(&self, key: usize) -> MutexGuard<'_, T> {
        self.0[key % self.0.len()].lock()
    }

    /// Locks one stripe after the other.
    pub(crate) fn lock_each(&self) -> impl Iterator<Item = MutexGuard<'_, T>> {
        self.0.iter().map(|stripe| stripe.lock())
    }
}
