//! Inserts and read-modify-writes.
//!
//! **An insert** writes a new key, so it needs no context. It is performed by the session that owns
//! the new key, regardless of which session generated it, because that session performs all later
//! updates.
//!
//! **A read-modify-write** passes the context of its read, as an application would. If the read was
//! stale, the new value becomes a sibling of the missed one. Such siblings are a real cost of fast
//! reads, so they are not hidden by passing a larger context. In a strong bucket, the write is
//! conditional on the revision that was read.

use atoll_client::{NodeId, RequestError, WriteEffect};
use bytes::Bytes;
use tokio::time::Instant;

use crate::load::{
    bucket::is_conflict,
    window::Timing,
    worker::{LoadWorker, WriteContext, covers},
};

impl LoadWorker {
    /// Writes a new key. The key can be selected afterward, even if the write failed.
    pub async fn insert(&mut self, value: Bytes, timing: Timing) -> Result<(), RequestError> {
        let (session, key) = self.load.new_key();
        let ticket = self.load.writer_context(key).begin();
        let result =
            self.write(session, key, value, WriteContext::Read(None), ticket, timing).await;
        self.load.keys.borrow_mut().inserted(key);
        result
    }

    /// Reads a key through `via` and overwrites the values that the read returned.
    pub async fn read_modify_write(
        &mut self,
        session: u32,
        key: u32,
        via: Option<NodeId>,
        value: Bytes,
        timing: Timing,
    ) -> Result<(), RequestError> {
        let started_at = Instant::now();
        // The ticket is taken before the read, because the read does not cover a write between the
        // two.
        let ticket = self.load.writer_context(key).begin();
        let result = match self.read(session, key, via, timing).await {
            Ok(context) => {
                let own = self.load.writer_context(key).token.clone();
                let read_token = context.as_ref().map(|context| &context.token);
                let ticket = match own {
                    Some(own) if !covers(read_token, &own.token) => ticket.as_sibling(),
                    _ => ticket,
                };
                let timing = Timing { scheduled: None, ..timing };
                self.write(session, key, value, WriteContext::Read(context), ticket, timing).await
            }
            Err(error) => {
                self.load.writer_context(key).failed(&WriteEffect::NotApplied);
                Err(error)
            }
        };
        if timing.measured_at.is_some() {
            let stats = &mut self.load.common.stats.borrow_mut().read_modify_writes;
            let elapsed = started_at.elapsed();
            match &result {
                Ok(()) => stats.succeeded(timing.latency(elapsed), elapsed),
                Err(error) if is_conflict(error) => {} // counted as a conflict
                Err(error) => stats.failed(error),
            }
        }
        result
    }
}
