//! One round of a range read: scans a quorum of owners and aligns their rows.
//!
//! The coordinator reads its own rows first and sends their hash. An owner with the same rows
//! confirms that from the heads of its records, without reading or sending a value.

use std::collections::BTreeMap;

use atoll_antientropy::Kind;
use atoll_paxos::Ballot;
use atoll_ring::NodeId;
use atoll_wire::{
    ConsensusResult, Failure, ReadRepairMode, Receipt, RecoveryStatus, ReplicaOutcome,
    ReplicaReport, WriteEffect,
    range::{Intervals, OwnerRow, RangeContent, RangeScan},
};
use bytes::Bytes;
use parking_lot::Mutex;
use smallvec::SmallVec;
use tokio::time::timeout_at;

use super::{RESOLVE_ROWS_MAX, RangeRead, repair::Repairs, resolve_quorum};
use crate::{
    cluster::call::{CallFailure, Policy},
    coordinate::{
        PLANS_MAX, replanning_exhausted,
        scan_quorum::{ScanResponse, is_counted, scan_quorum},
    },
    mutation::{self, Mutation},
    replica::range_scan::{OwnerPage, OwnerScan},
    request::{RESPONSE_TIMEOUT_DIVISOR, micros},
};

/// The responses of one round.
pub(super) struct Round {
    /// The pages of all owners that responded and can name their rows.
    pub(super) pages: BTreeMap<NodeId, OwnerPage>,
    /// The rows of the owners whose hash matched.
    local_rows: Vec<OwnerRow>,
    /// The boundary up to which every page is complete; `None` at the end of the range.
    pub(super) frontier: Option<Bytes>,
    pub(super) has_states: bool,
    reports: Vec<ReplicaReport>,
}

/// The owners' copies of one row, in the order of [`Round::pages`].
pub(super) struct RowCopies<'a> {
    pub(super) position: &'a Bytes,
    /// `None` for an owner that has no record.
    pub(super) copies: SmallVec<[Option<&'a OwnerRow>; 3]>,
}

impl<'a> RowCopies<'a> {
    /// Returns a copy if all owners have the same intact one.
    pub(super) fn agreed(&self) -> Option<&'a OwnerRow> {
        let first = self.copies[0].filter(|first| first.digest.is_some())?;
        let is_same = |copy: &Option<&OwnerRow>| copy.is_some_and(|it| it.digest == first.digest);
        self.copies.iter().all(is_same).then_some(first)
    }
}

impl ScanResponse for OwnerPage {
    fn recovery_status(&self) -> RecoveryStatus {
        self.header.recovery_status
    }
}

impl Round {
    /// Merges the owners' rows up to the frontier.
    pub(super) fn rows(&self, intervals: &Intervals) -> Vec<RowCopies<'_>> {
        let covered = intervals.before(self.frontier.as_ref());
        let lists = self.pages.values().map(|page| match page.header.hash_matches {
            true => self.local_rows.iter().peekable(),
            false => page.rows.iter().peekable(),
        });
        let (mut lists, mut rows) = (lists.collect::<Vec<_>>(), Vec::new());
        loop {
            let heads = lists.iter_mut().filter_map(|list| list.peek().map(|&row| &row.position));
            let next = if intervals.reverse { heads.max() } else { heads.min() };
            let Some(position) = next.filter(|position| covered.contains(position)) else {
                return rows;
            };
            let copies = lists.iter_mut().map(|list| list.next_if(|row| row.position == position));
            rows.push(RowCopies { position, copies: copies.collect() });
        }
    }
}

impl RangeRead<'_> {
    /// Scans up to `rows_max` rows on each owner of a quorum, under the current view.
    pub(super) async fn scan(
        &mut self,
        intervals: &Intervals,
        rows_max: usize,
    ) -> Result<Round, Failure> {
        let (cluster, is_strong) = (&self.coordinator.cluster, self.route.kind == Kind::Strong);
        let needs_values =
            !matches!(self.request.content, RangeContent::Count | RangeContent::SortKeys);
        let mut scan = RangeScan {
            key: self.route.key.clone(),
            limit: u16::try_from(rows_max).expect("a round has at most 10,000 rows"),
            by_value: self.request.by_value,
            // Without states, a row that may have expired needs a get, and thus a quorum.
            with_states: needs_values || is_strong || self.request.by_value || self.proof.is_some(),
            durable: is_strong || self.request.repair == ReadRepairMode::Blocking,
            ..RangeScan::default()
        };
        let mut plans = 1;
        loop {
            if self.route.epoch() != cluster.view().epoch() {
                self.route = self.route.refresh(cluster);
                self.quorum = resolve_quorum(self.request, &self.route)?;
            }
            let fence = cluster.restart_fence.mark();
            let round = self.scan_once(intervals, scan.clone()).await;
            if self.route.is_stale(cluster) {
                plans += 1;
                if plans > PLANS_MAX {
                    return Err(replanning_exhausted(WriteEffect::NotApplied));
                }
                continue;
            }
            let round = round?;
            let needs_state =
                |row: &&RowCopies| row.agreed().is_none_or(|it| it.has_value.is_none());
            if !scan.with_states
                && round.rows(intervals).iter().filter(needs_state).count() > RESOLVE_ROWS_MAX
            {
                scan.with_states = true; // Another scan is cheaper than so many gets.
            } else if !scan.durable || !cluster.restart_fence.has_changed_since(fence) {
                return Ok(round);
            }
        }
    }

    async fn scan_once(
        &self,
        intervals: &Intervals,
        mut scan: RangeScan,
    ) -> Result<Round, Failure> {
        let (replica, route) = (&*self.coordinator.replica, &self.route);
        let (me, started_at) = (route.local_id, replica.clock.now());
        let owners = route.owners(self.quorum.n());
        let (mut local, mut local_rows) = (None, Vec::new());
        if owners.contains(me) {
            let time = self.ctx.deadline.saturating_duration_since(started_at);
            let read = OwnerScan { replica, route, request: &scan, intervals }.run(route.epoch());
            let read = timeout_at(started_at + time / RESPONSE_TIMEOUT_DIVISOR, read).await;
            local = read.ok().and_then(Result::ok);
        }
        if let Some(local) = &mut local {
            scan.known_hash = Some(OwnerRow::hash_all(&local.rows));
            scan.limit = scan.limit.max(local.rows.len().try_into().unwrap_or(u16::MAX));
            (local_rows, local.header.hash_matches) = (std::mem::take(&mut local.rows), true);
        }
        let local_end = local.as_ref().and_then(|local| local.header.end.clone());
        let intervals = &intervals.before(local_end.as_ref());
        scan.intervals = intervals.encode();

        let report = |owner: NodeId| ReplicaReport {
            node: owner.0,
            fallback_for: None,
            outcome: ReplicaOutcome::NotContacted,
            micros: 0,
        };
        let reports = Mutex::new(Vec::from_iter(owners.all().into_iter().map(report)));
        let record = &|owner: NodeId, outcome| {
            for report in reports.lock().iter_mut().filter(|report| report.node == owner.0) {
                (report.outcome, report.micros) =
                    (outcome, micros(started_at, replica.clock.now()));
            }
        };
        let (local, scan) = (&local, &scan);
        let query = |owner| async move {
            record(owner, ReplicaOutcome::Pending);
            let response = match local.as_ref().filter(|_| owner == me) {
                Some(local) => Ok(local.clone()),
                None => self.scan_owner(owner, intervals, scan).await,
            };
            let (outcome, page) = match response {
                Ok(page) => self.classify(page),
                Err(outcome) => (outcome, None),
            };
            record(owner, outcome);
            page
        };
        let pages = scan_quorum(replica, route, &self.quorum, self.proof, query).await;
        let reports = reports.into_inner();
        let mut pages = pages.map_err(|failure| {
            let receipt = Receipt::for_read(&route.view, owners, &self.quorum, me, reports.clone());
            Failure { receipt: Some(Box::new(receipt)), ..failure }
        })?;
        // Under such an owner's watermark, a row that it has lost would appear deleted.
        pages.retain(|_, page| page.header.recovery_status != RecoveryStatus::Corrupt);
        let ends = pages.values().filter_map(|page| page.header.end.clone());
        let frontier = match mutation::is_on(Mutation::RangeWithoutFrontier) && local.is_some() {
            true => local_end,
            false => intervals.nearest(ends.chain(local_end)),
        };
        Ok(Round { pages, local_rows, frontier, has_states: scan.with_states, reports })
    }

    /// Returns the outcome of a response for the receipt, and the page unless it must be ignored.
    fn classify(&self, mut page: OwnerPage) -> (ReplicaOutcome, Option<OwnerPage>) {
        if mutation::is_on(Mutation::RangeCountsUnverified) {
            page.header.recovery_status = RecoveryStatus::Verified;
        }
        match page.header.recovery_status {
            RecoveryStatus::Verified => (ReplicaOutcome::Current, Some(page)),
            RecoveryStatus::Corrupt => (ReplicaOutcome::Corrupt, Some(page)),
            _ if self.route.kind == Kind::Strong => (ReplicaOutcome::Unverified, None),
            _ if is_counted(&self.route, &self.quorum, &page) => {
                (ReplicaOutcome::Current, Some(page))
            }
            _ => (ReplicaOutcome::Unverified, Some(page)),
        }
    }

    async fn scan_owner(
        &self,
        owner: NodeId,
        intervals: &Intervals,
        request: &RangeScan,
    ) -> Result<OwnerPage, ReplicaOutcome> {
        let (replica, route, deadline) =
            (&*self.coordinator.replica, &self.route, self.ctx.deadline);
        let cluster = &replica.cluster;
        if owner == cluster.id {
            let read = OwnerScan { replica, route, request, intervals }.run(route.epoch());
            let read = timeout_at(deadline, read).await.map_err(|_| ReplicaOutcome::Silent)?;
            return read.map_err(|_| ReplicaOutcome::Refused);
        }
        if cluster.failure_detector.is_down(owner) {
            return unreachable_owner();
        }
        match cluster.call(owner, request.clone(), route.terms(Policy::REQUEST, self.ctx)).await {
            Ok(header) => {
                let rows = OwnerRow::decode_all(&header.rows).ok_or(ReplicaOutcome::Refused)?;
                Ok(OwnerPage { header, rows })
            }
            Err(CallFailure::Refused(_) | CallFailure::Outdated(..)) => {
                Err(ReplicaOutcome::Refused)
            }
            Err(CallFailure::Unreachable(_)) => unreachable_owner(),
            Err(CallFailure::TimedOut) => Err(ReplicaOutcome::Silent),
        }
    }

    pub(super) fn receipt(&self, round: &Round, repairs: &Repairs) -> Receipt {
        let (route, mut reports) = (&self.route, round.reports.clone());
        for report in reports.iter_mut().filter(|report| report.outcome == ReplicaOutcome::Current)
        {
            if repairs.is_behind(NodeId(report.node)) {
                report.outcome = ReplicaOutcome::Behind;
            }
        }
        // Each row has its own revision.
        let consensus = (route.kind == Kind::Strong).then(|| {
            let (previous_revision, sum, ballot) = (None, None, Ballot::NONE);
            Box::new(ConsensusResult {
                revision: 0,
                previous_revision,
                sum,
                ballot,
                round_trips: 1,
            })
        });
        let owners = route.owners(self.quorum.n());
        let receipt = Receipt::for_read(&route.view, owners, &self.quorum, route.local_id, reports);
        let staleness = self.bounded.as_ref().map(|it| it.staleness(self.proof, round.pages.len()));
        Receipt { consensus, staleness, ..receipt }
    }
}

/// Returns the result for an owner that is down. A fallback cannot replace it, because the absence
/// of a hint says nothing about a row.
fn unreachable_owner() -> Result<OwnerPage, ReplicaOutcome> {
    if !mutation::is_on(Mutation::RangeCountsFallback) {
        return Err(ReplicaOutcome::Down);
    }
    let (end, hash_matches, watermark, fence, rows) = Default::default();
    let recovery_status = RecoveryStatus::Verified;
    let header = atoll_wire::range::RangeScanReply {
        end,
        hash_matches,
        recovery_status,
        watermark,
        fence,
        rows,
    };
    Ok(OwnerPage { header, rows: Vec::new() })
}
