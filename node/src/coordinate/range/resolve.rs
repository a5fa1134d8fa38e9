//! Determines the value of a row from the owners' copies, or else with a get.
//!
//! A row needs a get if a copy is damaged, or if the copies differ and joining them is not enough:
//! a strong or blocking read must first write the result back, and in a read by value an owner may
//! list the row at another position.

use atoll_antientropy::{
    CausalContext, CrdtState, Dot, GcWatermark, Kind, ReadValue, WatermarkedState,
};
use atoll_wire::{
    ErrorCode, Failure, ReadRepairMode,
    range::{OwnerRow, RangeContent, RangeRow},
    row_key,
};
use bytes::Bytes;
use futures_util::future::join_all;

use super::{
    RangeRead,
    repair::Repairs,
    round::{Round, RowCopies},
};
use crate::{
    coordinate::get::{ReadOptions, read_state},
    mutation::{self, Mutation},
    replica::{route::KeyRoute, strong::StrongState},
    strong,
};

/// The result for one position.
#[derive(Default)]
pub(super) struct ResolvedRow {
    /// The row, if it belongs in the page.
    pub(super) shown: Option<RangeRow>,
    /// The revision of a strong row, also if it is deleted; otherwise 0.
    pub(super) revision: u64,
}

impl RangeRead<'_> {
    /// Resolves rows, and notes the owners that are behind in `repairs`.
    pub(super) async fn resolve(
        &self,
        round: &Round,
        rows: &[RowCopies<'_>],
        repairs: &mut Repairs,
    ) -> Result<Vec<ResolvedRow>, Failure> {
        let (mut resolved, mut gets) = (Vec::with_capacity(rows.len()), Vec::new());
        for (index, row) in rows.iter().enumerate() {
            let known = self.resolve_from_copies(round, row, repairs)?;
            if known.is_none() {
                gets.push(async move { (index, self.get(row.position).await) });
            }
            resolved.push(known.unwrap_or_default());
        }
        for (index, state) in join_all(gets).await {
            resolved[index] = self.present(rows[index].position, &state?)?;
        }
        Ok(resolved)
    }

    /// Returns `None` if the row needs a get.
    fn resolve_from_copies(
        &self,
        round: &Round,
        row: &RowCopies,
        repairs: &mut Repairs,
    ) -> Result<Option<ResolvedRow>, Failure> {
        if self.route.kind == Kind::Strong {
            let record = self.chosen_record(row)?;
            return record.map(|record| self.present(row.position, &record.0)).transpose();
        }
        let is_blocking = self.request.repair == ReadRepairMode::Blocking;
        if is_blocking && self.quorum.r() <= self.quorum.replicas() / 2 {
            return Ok(None); // The next read may not meet any of these owners.
        }
        let state = match row.agreed() {
            Some(copy) if round.has_states => self.decode(copy)?,
            Some(copy) => {
                let shown = || RangeRow { sort_key: row.position.clone(), ..RangeRow::default() };
                let resolve =
                    |has_value: bool| ResolvedRow { shown: has_value.then(shown), revision: 0 };
                return Ok(copy.has_value.map(resolve));
            }
            None if is_blocking || self.request.by_value || !round.has_states => return Ok(None),
            None if row.copies.iter().flatten().any(|copy| copy.digest.is_none()) => {
                return Ok(None);
            }
            None => {
                let joined = self.join(round, row)?;
                repairs.add(round, row, &joined);
                joined.state
            }
        };
        self.present(row.position, &state).map(Some)
    }

    fn decode(&self, copy: &OwnerRow) -> Result<CrdtState, Failure> {
        let state = CrdtState::decode(&copy.state).ok();
        state.filter(|state| state.kind() == self.route.kind).ok_or_else(|| {
            Failure::refused(ErrorCode::Internal, "an owner returned an invalid state for a row")
        })
    }

    /// Joins the copies of a row. An owner without a record contributes its watermark, which
    /// removes the values whose tombstones it has collected.
    fn join(&self, round: &Round, row: &RowCopies) -> Result<WatermarkedState, Failure> {
        let mut joined = WatermarkedState::from(CrdtState::unknown(self.route.kind));
        for (page, copy) in round.pages.values().zip(&row.copies) {
            let state = match copy {
                Some(copy) => self.decode(copy)?,
                None => CrdtState::unknown(self.route.kind),
            };
            let watermark = match mutation::is_on(Mutation::RangeWithoutWatermarks) {
                true => GcWatermark::NONE,
                false => page.header.watermark.clone(),
            };
            joined.join(WatermarkedState { state, watermark });
        }
        Ok(joined)
    }

    /// Returns the record of a strong row if the majority has accepted it and it needs no further
    /// step. A deleted row is no exception: its tombstone may be on one owner only.
    fn chosen_record(&self, row: &RowCopies) -> Result<Option<StrongState>, Failure> {
        let copies = || row.copies.iter().flatten();
        if mutation::is_on(Mutation::RangeSkipsDeletedRows)
            && copies().all(|copy| copy.has_value == Some(false))
        {
            return Ok(Some(StrongState::empty()));
        }
        let record = if mutation::is_on(Mutation::RangeWithoutWriteBack) {
            let records = copies().filter_map(|copy| self.decode(copy).ok().map(StrongState));
            records.max_by_key(atoll_paxos::Stamped::stamp)
        } else {
            row.agreed().map(|copy| self.decode(copy)).transpose()?.map(StrongState)
        };
        Ok(record.filter(|record| strong::rows::is_readable(&self.coordinator.strong, record)))
    }

    /// Returns the indexed value, if the read is by value, and the sort key at a position.
    fn split(&self, position: &Bytes) -> (Bytes, Bytes) {
        match self.request.by_value {
            true => row_key::decode(position).unwrap_or_default(),
            false => (Bytes::new(), position.clone()),
        }
    }

    fn row_route(&self, sort_key: &[u8]) -> KeyRoute {
        self.route.for_row([&self.route.key, sort_key].concat().into())
    }

    async fn get(&self, position: &Bytes) -> Result<CrdtState, Failure> {
        let route = self.row_route(&self.split(position).1);
        if route.kind == Kind::Strong {
            return Ok(strong::rows::get(&self.coordinator.strong, route.key, self.ctx).await?.0);
        }
        let options = ReadOptions {
            quorum: self.quorum,
            repair: self.request.repair,
            in_session: false,
            required_context: CausalContext::new(),
        };
        Ok(read_state(self.coordinator, &route, options, self.ctx).await?.state)
    }

    /// Converts the state of a row to the content that the client has requested.
    fn present(&self, position: &Bytes, state: &CrdtState) -> Result<ResolvedRow, Failure> {
        let (cluster, is_strong) = (&self.coordinator.cluster, self.route.kind == Kind::Strong);
        // Only a Paxos round expires a strong value.
        let now_ms = if is_strong { 0 } else { cluster.time.for_state(state)? };
        let (value, (indexed, sort_key)) = (state.read(now_ms), self.split(position));
        let revision = if let ReadValue::Strong { revision, .. } = value { revision } else { 0 };
        let has_value = match value {
            ReadValue::Counter(_) | ReadValue::Flag(_) => state.has_value(now_ms),
            _ => !value.is_absent(),
        };
        let is_shown = if self.request.by_value && !mutation::is_on(Mutation::RangeTrustsIndex) {
            self.route.definition().layout.indexed_values(&value).contains(&indexed)
        } else if self.request.content == RangeContent::ValuesAndTombstones {
            if is_strong { revision > 0 } else { !state.is_unknown() }
        } else {
            has_value
        };
        let shown = is_shown.then(|| {
            if matches!(self.request.content, RangeContent::Count | RangeContent::SortKeys) {
                return RangeRow { sort_key, ..RangeRow::default() };
            }
            let (context, expires_ms) = if is_strong {
                (self.coordinator.replica.paxos.seal(cluster), None)
            } else {
                let live: Vec<Dot> = state.values().map(|(dot, _)| dot.clone()).collect();
                let context =
                    self.row_route(&sort_key).seal_context(cluster, state.context(), &live);
                (context, state.expires_ms(now_ms))
            };
            RangeRow { sort_key, context, expires_ms, reading: value.encode().into() }
        });
        Ok(ResolvedRow { shown, revision })
    }
}
