//! The local part of a [batch](atoll_wire::row_batch).
//!
//! Each row is validated and read like a single write. Then, in one step, all changes are computed
//! under one counter and queued as one commit, so a rejected row leaves all others unchanged.

use std::sync::atomic::AtomicBool;

use atoll_antientropy::{DotEvent, GcWatermark};
use atoll_wire::{ErrorCode, Failure, ReturnedValue, WriteEffect, row_key};
use futures_util::future::join_all;

use super::{PendingWrite, PlannedWrite, check};
use crate::{
    coordinate::{local_write::LocalWrite, read_before_write::PriorRead},
    replica::{
        self,
        deltas::{self, Deltas},
    },
};

impl<'a> PlannedWrite<'a> {
    /// Applies all rows of a batch locally.
    pub(super) async fn apply_batch(
        &self,
        rows: &'a [PendingWrite],
    ) -> Result<LocalWrite, Failure> {
        let plan = |row| self.plan_row(row).map_err(|failure| name_row(row, failure));
        let rows = rows.iter().map(plan).collect::<Result<Vec<_>, _>>()?;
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

        deltas::load_copies(replica, row_keys, self.slot.hint_for()).await;
        if replica.disk.is_full() {
            return Err(replica::overloaded());
        }
        self.reserve_counters().await?;
        self.commit_rows(changes)
    }

    fn plan_row(&self, change: &'a PendingWrite) -> Result<PlannedWrite<'a>, Failure> {
        let route = self.route.for_row(change.request().key.clone());
        check(&route, change)?;
        let context =
            route.open_context(&self.coordinator.cluster, change.request().context.clone())?;
        let has_waited = AtomicBool::new(false);
        Ok(PlannedWrite { change, route, context, session: None, has_waited, ..*self })
    }

    fn commit_rows(
        &self,
        changes: Vec<(&PlannedWrite<'a>, PriorRead)>,
    ) -> Result<LocalWrite, Failure> {
        let replica = &self.coordinator.replica;
        self.check_preconditions()?;
        let counter = self.take_counter()?;
        let now_ms = replica.cluster.time.estimate_ms();
        let event =
            DotEvent::single(replica.lifecycle.actor_state(self.route.partition).actor, counter);
        let mut prepared = Vec::with_capacity(changes.len());
        let mut returned = ReturnedValue::default();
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
        let mut deltas = Deltas {
            rows: Default::default(),
            watermark: GcWatermark::NONE,
            is_batch: true,
            encoded: None,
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
            Ok(LocalWrite {
                event,
                deltas,
                on_disk: replica.disk.all_queued(self.local_ack()),
                returned,
            })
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
    let (_, mut sort_key) = row_key::decode(&row.request().key).unwrap_or_default();
    sort_key.truncate(64);
    let detail = format!("row `{}`: {}", sort_key.escape_ascii(), failure.detail);
    Failure { detail, ..failure }
}
