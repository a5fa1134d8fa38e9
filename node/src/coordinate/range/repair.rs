//! Read repair after a range read: sends each stale owner its differing rows as one batch.

use std::collections::BTreeMap;

use atoll_antientropy::{GcWatermark, WatermarkedState};
use atoll_ring::NodeId;
use atoll_wire::{
    ReadRepairMode, ReplicateRequest,
    limits::ROWS_MAX,
    row_batch::{self, BatchRow},
    row_key,
};
use bytes::Bytes;

use super::{
    RangeRead,
    round::{Round, RowCopies},
};
use crate::{
    cluster::call::Policy,
    replica::transfer::send_row,
    request::{HOP_TIMEOUT, RequestContext, trace::TraceHandle},
};

/// The joined states that the owners of one round lack. Anti-entropy repairs the rows that do not
/// fit in one batch.
#[derive(Default)]
pub(super) struct Repairs {
    rows: BTreeMap<NodeId, Vec<BatchRow>>,
    /// The join of the owners' watermarks, which is the same for all rows of a round.
    watermark: GcWatermark,
}

impl Repairs {
    /// Notes the owners whose copy of a row differs from the joined state.
    pub(super) fn add(&mut self, round: &Round, row: &RowCopies, joined: &WatermarkedState) {
        if joined.watermark.subsumes(&joined.state) {
            return; // The row is being collected.
        }
        self.watermark = joined.watermark.clone();
        let state = Bytes::from(joined.state.encode());
        for (owner, copy) in round.pages.keys().zip(&row.copies) {
            if copy.is_none_or(|copy| copy.state != state) {
                let rows = self.rows.entry(*owner).or_default();
                if rows.len() < ROWS_MAX {
                    let (sort_key, change) = (row.position.clone(), state.clone());
                    rows.push(BatchRow { sort_key, context: Bytes::new(), change });
                }
            }
        }
    }

    pub(super) fn is_behind(&self, owner: NodeId) -> bool {
        self.rows.contains_key(&owner)
    }

    /// Sends the batches in the background, and returns the owners that receive one.
    pub(super) fn start(self, read: &RangeRead) -> Vec<u32> {
        let mut repaired = Vec::new();
        for (owner, rows) in self.rows {
            let permit = read.coordinator.try_acquire_repair_permit();
            let Some(permit) = permit.filter(|_| read.request.repair != ReadRepairMode::None)
            else {
                break;
            };
            repaired.push(owner.0);
            let coordinator = read.coordinator.clone();
            let deadline = coordinator.clock.now() + HOP_TIMEOUT;
            let ctx = RequestContext { deadline, traced: TraceHandle::Off, ..read.ctx };
            let terms = read.route.terms(Policy::BULK, ctx);
            let batch = ReplicateRequest {
                watermark: self.watermark.clone(),
                ..ReplicateRequest::durable(
                    row_key::batch_of(&read.route.key),
                    row_batch::encode(&rows),
                )
            };
            let repair = async move {
                if send_row(&coordinator.replica, owner, batch, terms).await.is_ok() {
                    coordinator.count_repair();
                }
                drop(permit);
            };
            read.coordinator.tasks.spawn_for_request(read.route.scope(), ctx.operation, repair);
        }
        repaired
    }
}
