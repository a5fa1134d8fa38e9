//! Limits the memory used by concurrent reads of large states.
//!
//! A read of a 60 MB state holds several copies: one per owner response, the joined state and the
//! reply. A read that encounters a large state therefore drops it, waits for a permit and restarts,
//! without delaying other reads. Replicas report the size of a large state instead of sending it
//! ([`atoll_wire::FetchRequest::bytes_max`]).

use std::{sync::Arc, time::Duration};

use atoll_wire::{ErrorCode, Failure, limits::VALUE_BYTES_MAX};
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::Instant,
};

use super::QuorumRead;

/// States up to this size need no permit. It fits a maximum-size value plus metadata.
pub(super) const LARGE_BYTES: usize = 2 * VALUE_BYTES_MAX;

/// Total memory budget in bytes for reads of large states. A read that exceeds it runs alone.
pub const LARGE_READS_BYTES_MAX: usize = 256 << 20;

/// Copies of a state that a read holds: two owner responses, the joined state and the reply.
const COPIES: usize = 4;

/// Bytes per semaphore permit.
const UNIT: usize = 1 << 10;

/// A memory reservation for one large read and its read repair.
pub(super) type LargeReadPermit = Arc<OwnedSemaphorePermit>;

/// A node's memory budget for large reads.
pub(crate) struct LargeReads(Arc<Semaphore>);

impl Default for LargeReads {
    fn default() -> Self {
        LargeReads(Arc::new(Semaphore::new(LARGE_READS_BYTES_MAX / UNIT)))
    }
}

impl LargeReads {
    /// Waits, in FIFO order, for a permit to read a state of `bytes` bytes.
    pub(super) async fn acquire_permit(
        &self,
        bytes: usize,
        deadline: Instant,
    ) -> Result<LargeReadPermit, Failure> {
        let units = (bytes * COPIES).min(LARGE_READS_BYTES_MAX) / UNIT;
        let units = u32::try_from(units).expect("the permit count is bounded");
        let permit = self.0.clone().acquire_many_owned(units);
        match tokio::time::timeout_at(deadline, permit).await {
            Ok(permit) => Ok(Arc::new(permit.expect("the semaphore is never closed"))),
            Err(_) => {
                let detail = format!(
                    "cannot read the key ({} MiB): too many large keys are being read \
                     concurrently; read fewer at a time or increase --timeout",
                    bytes >> 20
                );
                let retry_after_ms = RETRY_AFTER.as_millis() as u32;
                Err(Failure { retry_after_ms, ..Failure::refused(ErrorCode::Overloaded, detail) })
            }
        }
    }
}

const RETRY_AFTER: Duration = Duration::from_secs(1);

impl QuorumRead {
    /// Returns the maximum size of a state to fetch, or 0 for no limit.
    pub(super) fn bytes_max(&self) -> usize {
        if self.permit.is_some() { 0 } else { LARGE_BYTES }
    }
}
