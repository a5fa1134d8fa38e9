//! Room for large states: however many ask for one at the same time, a node holds few of them.
//!
//! A read of 60 MB holds that several times: as it came from each owner, joined, and as an answer. So a read that meets a large
//! state puts it down, waits for room, and begins again; others are not held up. Whoever answers says how long the state is
//! instead of sending it ([`atoll_wire::Fetch::bytes_max`]).

use std::{sync::Arc, time::Duration};

use atoll_wire::{ErrorCode, Failure, limits::VALUE_BYTES_MAX};
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::Instant,
};

use super::Read;

/// States up to this length need no room: a value of the largest size, and what stands around it.
pub(super) const LARGE_BYTES: usize = 2 * VALUE_BYTES_MAX;

/// Bytes that all reads of larger states hold together. One that is larger than that is read alone.
pub const LARGE_READS_BYTES_MAX: usize = 256 << 20;

/// How often a read holds a state: from two owners, joined, and as an answer.
const COPIES: usize = 4;

/// Permits are counted in kilobytes.
const UNIT: usize = 1 << 10;

/// Room for one read, and for what it mends afterwards.
pub(super) type Room = Arc<OwnedSemaphorePermit>;

/// The room of a node.
pub(crate) struct LargeReads(Arc<Semaphore>);

impl Default for LargeReads {
    fn default() -> Self {
        LargeReads(Arc::new(Semaphore::new(LARGE_READS_BYTES_MAX / UNIT)))
    }
}

impl LargeReads {
    /// Waits for room to read a state of so many bytes, in the order in which it was asked for.
    pub(super) async fn room_to_read(
        &self,
        bytes: usize,
        deadline: Instant,
    ) -> Result<Room, Failure> {
        let units = (bytes * COPIES).min(LARGE_READS_BYTES_MAX) / UNIT;
        let units = u32::try_from(units).expect("it is bounded");
        let room = self.0.clone().acquire_many_owned(units);
        match tokio::time::timeout_at(deadline, room).await {
            Ok(room) => Ok(Arc::new(room.expect("it is never closed"))),
            Err(_) => {
                let detail = format!(
                    "the key holds {} MiB, and others read such keys just now; read fewer at a time, or take a longer --timeout",
                    bytes >> 20
                );
                let retry_after_ms = RETRY_AFTER.as_millis() as u32;
                Err(Failure { retry_after_ms, ..Failure::refused(ErrorCode::Overloaded, detail) })
            }
        }
    }
}

const RETRY_AFTER: Duration = Duration::from_secs(1);

impl Read {
    /// How long a state may be that is taken; 0 = as long as it likes.
    pub(super) fn bytes_max(&self) -> usize {
        if self.room.is_some() { 0 } else { LARGE_BYTES }
    }
}
