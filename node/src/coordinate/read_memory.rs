//! Limits the memory used by concurrent reads of large values and states.
//!
//! A read holds several copies: one per owner response, the joined state and the reply. There are
//! two budgets, which a read acquires in this order:
//!
//! 1. A value is reserved before it is read, with the size of the local record.
//! 2. A read that encounters a state above [`LARGE_BYTES`] drops it, waits for a permit and
//!    restarts, without delaying other reads. Replicas report the size of such a state instead of
//!    sending it ([`atoll_wire::FetchRequest::bytes_max`]).

use std::sync::Arc;

use atoll_transport::memory_limit::MemoryShare;
use atoll_wire::{ErrorCode, Failure, limits::VALUE_BYTES_MAX};
use bytes::Bytes;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::Instant,
};

use super::Coordinator;
use crate::{
    catalog::placement::row_of,
    replica::{self, KeyState},
    request::RequestContext,
};

/// States up to this size need no second permit. It fits a maximum-size value plus metadata.
pub(super) const LARGE_BYTES: usize = 2 * VALUE_BYTES_MAX;

/// Values up to this size are not reserved. Admission limits their number.
const SMALL_BYTES: usize = 16 << 10;

/// Copies of a state that a read holds: two owner responses, the joined state and the reply.
const COPIES: usize = 4;

/// Bytes per semaphore permit.
const UNIT: usize = 1 << 10;

const RETRY_AFTER_MS: u32 = 1000;

/// A memory reservation for one large read and its read repair.
pub(super) type LargeReadPermit = Arc<OwnedSemaphorePermit>;

/// A node's memory budget for large reads.
pub(crate) struct LargeReads(Arc<Semaphore>);

impl Default for LargeReads {
    fn default() -> Self {
        LargeReads(Arc::new(Semaphore::new(MemoryShare::LARGE_READS.bytes() / UNIT)))
    }
}

impl LargeReads {
    /// Waits, in FIFO order, for a permit to read a state of `bytes` bytes.
    pub(super) async fn acquire_permit(
        &self,
        bytes: usize,
        deadline: Instant,
    ) -> Result<LargeReadPermit, Failure> {
        let units = (bytes * COPIES).min(MemoryShare::LARGE_READS.bytes()) / UNIT;
        let units = u32::try_from(units).expect("the permit count is bounded");
        let permit = self.0.clone().acquire_many_owned(units);
        match tokio::time::timeout_at(deadline, permit).await {
            Ok(permit) => Ok(Arc::new(permit.expect("the semaphore is never closed"))),
            Err(_) => {
                let detail = format!(
                    "cannot read the key ({} KiB): too many large keys are being read \
                     concurrently; read fewer at a time or increase --timeout",
                    bytes >> 10
                );
                let failure = Failure::refused(ErrorCode::Overloaded, detail);
                Err(Failure { retry_after_ms: RETRY_AFTER_MS, ..failure })
            }
        }
    }
}

/// Reserves the memory for a read of a key. A node that is no owner assumes the largest value.
/// Must run in the scope of the key.
pub(super) async fn reserve_value(
    coordinator: &Coordinator,
    key: &Bytes,
    ctx: RequestContext,
) -> Result<Option<LargeReadPermit>, Failure> {
    let replica = &coordinator.replica;
    let (partition, row) = row_of(&coordinator.cluster, ctx.bucket, key);
    let local_bytes = || match replica::key_state(replica, &row) {
        Ok((KeyState::State(record), _)) => record.bytes.len().min(LARGE_BYTES),
        _ => 0,
    };
    let bytes = match replica.buckets.owners_of(partition, ctx.bucket).contains(replica.cluster.id)
    {
        // A slow disk is left to the read, which can use other owners.
        true => replica.disk.run_step(ctx.halfway(Instant::now()), local_bytes).await.ok(),
        false => None,
    };
    match bytes.unwrap_or(VALUE_BYTES_MAX) {
        ..SMALL_BYTES => Ok(None),
        bytes => coordinator.value_reads.acquire_permit(bytes, ctx.deadline).await.map(Some),
    }
}
