//! The local part of a [batch](atoll_wire::row_batch).
//!
//! Each row is validated and read like a single write. Then, in one step, all changes are computed
//! under one counter and queued as one commit, so a rejected row leaves all others unchanged.

use std::sync::atomic::AtomicBool;

use atoll_antientropy::{DotEvent, ExpiryRule, GcWatermark, Operation};
use atoll_wire::{
    AckLevel, ErrorCode, Failure, ReturnedValue, WriteEffect, WriteRequest,
    row_batch::{self, BatchRow},
    row_key,
};
use futures_util::future::join_all;

use super::{PendingWrite, PlannedWrite, check};
use crate::{
    coordinate::{
        local_write::{LocalWrite, ReplicaSlot, local_ack},
        read_before_write::PriorRead,
    },
    replica::{
        self, LocalReplica,
        deltas::{self, Deltas},
    },
    request::RequestContext,
};

impl PendingWrite {
    /// Decodes and validates a batch.
    pub(super) fn from_batch(
        request: WriteRequest,
        replica: &LocalReplica,
        ctx: RequestContext,
    ) -> Result<Self, Failure> {
        let refused = |detail| Failure::refused(ErrorCode::BadOperation, detail);
        let rows = row_batch::decode(&request.operation)
            .ok_or_else(|| refused("the batch is malformed or has too many rows"))?;
        row_batch::check(&rows, &replica.buckets.active(ctx.bucket)?.definition)?;
        if request.session.is_some() {
            return Err(refused("a batch cannot be part of a session; write each row separately"));
        }
        let decode = |BatchRow { sort_key, context, change: operation }| {
            let key = row_key::with_sort_key(&request.key, &sort_key);
            let row = WriteRequest { key, context, operation, returning: false, ..request.clone() };
            PendingWrite::from_request(row, replica, ctx)
        };
        let rows: Vec<PendingWrite> = rows.into_iter().map(decode).collect::<Result<_, _>>()?;
        let only_removes = rows.iter().all(|row| row.operation.only_removes());
        let operation = if only_removes { Operation::Clear } else { Operation::Enable };
        Ok(PendingWrite {
            request,
            operation,
            expiry: ExpiryRule::Keep,
            expired_by_ms: None,
            rows,
            restored: None,
        })
    }
}

impl<'a> PlannedWrite<'a> {
    /// Applies all rows of a batch locally.
    pub(super) async fn apply_batch(&self) -> Result<LocalWrite, Failure> {
        let plan = |row| self.plan_row(row).map_err(|failure| name_row(row, failure));
        let rows = self.change.rows.iter().map(plan).collect::<Result<Vec<_>, _>>()?;
        let reads: Vec<_> = rows.iter().map(PlannedWrite::read_before).collect();
        let mut changes = Vec::with_capacity(rows.len());
        for (row, prior) in rows.iter().zip(join_all(reads).await) {
            match prior {
                Err(failure) if failure.code == ErrorCode::NothingToDelete => {}
                prior => changes.push((row, prior?)),
            }
        }
        let replica = &self.coordinator.replica;
        let row_keys = rows.iter().map(|row| row.route.row.clone()).collect();
        let hint_for = match self.slot {
            ReplicaSlot::Owner => None,
            ReplicaSlot::FallbackFor(owner) => Some(owner),
        };
        deltas::load_copies(replica, row_keys, hint_for).await;
        if replica.disk.is_full() {
            return Err(replica::overloaded());
        }
        self.reserve_counters().await?;
        self.commit_rows(changes)
    }

    fn plan_row(&self, change: &'a PendingWrite) -> Result<PlannedWrite<'a>, Failure> {
        row_key::check(&change.request.key, self.route.definition())?;
        let route = self.route.for_row(change.request.key.clone());
        check(&route, &change.operation)?;
        let context =
            route.open_context(&self.coordinator.cluster, change.request.context.clone())?;
        let has_waited = AtomicBool::new(false);
        Ok(PlannedWrite { change, route, context, session: None, has_waited, ..*self })
    }

    fn commit_rows(
        &self,
        changes: Vec<(&PlannedWrite<'a>, PriorRead)>,
    ) -> Result<LocalWrite, Failure> {
        let replica = &self.coordinator.replica;
        if self.coordinator.clock.now() >= self.ctx.deadline {
            let detail = "timed out while reading the rows; the batch was not started";
            return Err(Failure::refused(ErrorCode::DeadlinePassed, detail));
        }
        self.check_preconditions()?;
        let (counter, now_ms) = (self.take_counter()?, replica.cluster.time.estimate_ms());
        let event =
            DotEvent::single(replica.lifecycle.actor_state(self.route.partition).actor, counter);
        let (mut prepared, mut returned) =
            (Vec::with_capacity(changes.len()), ReturnedValue::default());
        let mut bytes = 0;
        for (row, prior) in changes {
            let local = row.read_local_copy(|_| None)?;
            bytes += local.as_ref().map_or(0, |local| local.bytes);
            check_stored_bytes(bytes)?;
            let known = prior.others.as_ref().map(|others| &others.state);
            let known = known.or(local.as_ref().map(|local| &local.state));
            let had_value = known.is_some_and(|state| state.has_value(now_ms));
            let write = row.prepare(prior, local, Some(counter));
            let write = write.map_err(|failure| name_row(row.change, failure))?;
            let has_value = write.state.has_value(now_ms);
            returned.added += u32::from(has_value && !had_value);
            returned.removed += u32::from(had_value && !has_value);
            prepared.push((row, write));
        }
        let mut deltas =
            Deltas { rows: Default::default(), watermark: GcWatermark::NONE, is_batch: true };
        let ack = match self.slot {
            ReplicaSlot::Owner => local_ack(&self.quorum),
            ReplicaSlot::FallbackFor(_) => AckLevel::Durable,
        };
        replica.disk.in_one_commit(|| {
            for (row, write) in prepared {
                match row.commit(write) {
                    Ok(write) => deltas.rows.extend(write.deltas.rows),
                    Err(failure) if deltas.rows.is_empty() => return Err(failure),
                    // The hints have reached their limit, and the earlier rows remain.
                    Err(failure) => {
                        return Err(Failure { effect: WriteEffect::Unknown, ..failure });
                    }
                }
            }
            Ok(LocalWrite { event, deltas, on_disk: replica.disk.all_queued(ack), returned })
        })
    }
}

/// Maximum size of the stored rows that a batch changes, all of which are in memory at once.
const STORED_BYTES_MAX: usize = 256 << 20;

fn check_stored_bytes(bytes: usize) -> Result<(), Failure> {
    if bytes <= STORED_BYTES_MAX {
        return Ok(());
    }
    let detail = format!("the rows of the batch hold more than {STORED_BYTES_MAX} bytes; split it");
    Err(Failure::refused(ErrorCode::BadOperation, detail))
}

/// Adds the beginning of a row's sort key to the error that rejects it.
fn name_row(row: &PendingWrite, failure: Failure) -> Failure {
    let (_, mut sort_key) = row_key::decode(&row.request.key).unwrap_or_default();
    sort_key.truncate(64);
    let detail = format!("row `{}`: {}", sort_key.escape_ascii(), failure.detail);
    Failure { detail, ..failure }
}
