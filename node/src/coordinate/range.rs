//! Range reads: returns one page of the rows of a key in a sorted bucket.
//!
//! The coordinator works in rounds. Each round scans `r` owners ([`round`]) and keeps the rows up
//! to the *frontier*, the nearest point at which an owner's response ends. It joins the owners'
//! copies of each row ([`resolve`]) and continues at the frontier until the page is full or half of
//! the time has passed. Tombstones therefore shorten a page but never fail it.
//!
//! For each position that it covers, a page shows what a get with the same `r` could have returned
//! while the page was read. See `docs/internals/rows.md`.

use std::sync::Arc;

use atoll_antientropy::{GcWatermark, Kind};
use atoll_ring::{ConsistencyLevel, Quorum, QuorumRequest};
use atoll_wire::{
    ErrorCode, Failure, PageToken, ReadRepairMode, Receipt, Reply,
    limits::{RANGE_PAGE_BYTES, RANGE_SCAN_ROWS_MAX, ROWS_MAX},
    range::{Intervals, RangeContent, RangeReply, RangeRequest},
    row_key,
};
use bytes::Bytes;
use tokio::time::Instant;

use super::{
    Coordinator,
    proof::{BoundedRead, Proof, bounded_quorum},
};
use crate::{
    mutation::{self, Mutation},
    replica::{freshness::Rows, route::KeyRoute},
    request::{RequestContext, failed},
    strong,
};

mod repair;
mod resolve;
mod round;

/// Maximum number of rows that are resolved at once, and hence of concurrent gets.
const RESOLVE_ROWS_MAX: usize = 32;
/// The factor by which a round exceeds the previous one, which met too many tombstones.
const ROUND_GROWTH: usize = 4;
/// The number of examined rows after which a page ends.
const SCANNED_ROWS_MAX: u64 = 200_000;

/// Returns one page of rows.
pub(crate) async fn range(
    coordinator: Arc<Coordinator>,
    request: RangeRequest,
    ctx: RequestContext,
) -> Reply {
    let read = std::pin::pin!(try_range(&coordinator, &request, ctx));
    match coordinator.cluster.read_unless_isolated(ctx, read).await {
        Ok(page) => Reply::Range(page),
        Err(failure) => {
            coordinator.request_stats.record_failure(&failure);
            failed(failure)
        }
    }
}

async fn try_range(
    coordinator: &Arc<Coordinator>,
    request: &RangeRequest,
    ctx: RequestContext,
) -> Result<RangeReply, Failure> {
    let route = KeyRoute::for_range(&coordinator.replica, ctx.bucket, request.key.clone())?;
    let scope = PageToken::scope(route.view.cluster(), ctx.bucket);
    let mut positions = validate(request, &route)?;
    if let Some(start) = request.start(scope)? {
        positions = positions.after(&start);
    }
    let quorum = resolve_quorum(request, &route)?;
    let bounded = request.max_staleness_ms.map(|bound_ms| {
        let replica = &coordinator.replica;
        BoundedRead::new(replica, route.clone(), Rows::WithPrefix, request.quorum, bound_ms)
    });
    let bounded = bounded.transpose()?;
    let proof = match &bounded {
        // With blocking repair, the rows must be on a quorum before they are returned.
        Some(bounded) if request.repair != ReadRepairMode::Blocking => bounded.proof(ctx).await,
        Some(_) | None => None,
    };
    let mut read = RangeRead { coordinator, request, ctx, route, quorum, bounded, proof };
    let page = if request.snapshot {
        Box::pin(read.snapshot(&positions)).await?
    } else {
        let now = coordinator.clock.now();
        let halfway = now + ctx.deadline.saturating_duration_since(now) / 2;
        let page = read.page(positions, read.limit(), halfway).await;
        page.map_err(|failure| match &read.bounded {
            Some(bounded) => bounded.explain(failure),
            None => failure,
        })?
    };
    coordinator.request_stats.count_read();
    Ok(RangeReply {
        next: page.end.map(|end| request.page_token(scope, &end)).unwrap_or_default(),
        count: page.count as u64,
        scanned: page.scanned,
        receipt: page.receipt.expect("a page has at least one round"),
        rows: page.rows.into(),
    })
}

/// Validates a request and returns the positions that it selects.
fn validate(request: &RangeRequest, route: &KeyRoute) -> Result<Intervals, Failure> {
    let bad_range = |detail: String| Failure::refused(ErrorCode::BadRange, detail);
    let mut intervals = Intervals::decode(&request.intervals)
        .ok_or_else(|| bad_range(format!("the ranges are malformed or more than {ROWS_MAX}")))?;
    intervals.check()?;
    if !(1..=ROWS_MAX).contains(&request.limit.into()) {
        let limit = request.limit;
        return Err(bad_range(format!("invalid limit {limit}: must be 1 to {ROWS_MAX} rows")));
    }
    let name = &route.definition().name;
    if request.by_value && !route.bucket.is_indexed() {
        let detail = format!("bucket `{name}` has no value index; create a bucket with --index");
        return Err(Failure::refused(ErrorCode::WrongKind, detail));
    }
    if request.snapshot && route.kind != Kind::Strong {
        let detail = format!("bucket `{name}` has no snapshots; create one with --kind strong");
        return Err(Failure::refused(ErrorCode::WrongKind, detail));
    }
    for interval in intervals.list.iter_mut().filter(|_| request.by_value) {
        for bound in interval.to.iter_mut().chain([&mut interval.from]) {
            *bound = row_key::escape(bound);
        }
    }
    Ok(intervals)
}

fn resolve_quorum(request: &RangeRequest, route: &KeyRoute) -> Result<Quorum, Failure> {
    if let Some(bound_ms) = request.max_staleness_ms {
        return bounded_quorum(&request.quorum, bound_ms, route);
    }
    if route.kind == Kind::Strong {
        strong::reject_quorum_options(&request.quorum)?;
        let (r, sloppy) = (Some(ConsistencyLevel::Quorum), Some(false));
        return super::quorum(&QuorumRequest { r, w: r, sloppy, ..request.quorum }, route);
    }
    let quorum = super::quorum(&request.quorum, route)?;
    Ok(match request.content {
        RangeContent::BeforeRemoval => quorum.read_before_removal(request.quorum.r.is_some()),
        _ => quorum,
    })
}

/// A range read in progress.
struct RangeRead<'a> {
    coordinator: &'a Arc<Coordinator>,
    request: &'a RangeRequest,
    ctx: RequestContext,
    /// The route and the quorum of the current round.
    route: KeyRoute,
    quorum: Quorum,
    bounded: Option<BoundedRead<'a>>,
    /// The owner that satisfies the staleness bound alone, if any.
    proof: Option<Proof>,
}

/// A page that is being filled.
#[derive(Default)]
struct Page {
    /// The encoded rows.
    rows: Vec<u8>,
    count: usize,
    /// The size of the rows' sort keys, contexts and values, whether they are returned or not.
    bytes: usize,
    scanned: u64,
    /// The boundary up to which the page is complete; `None` at the end of the range.
    end: Option<Bytes>,
    receipt: Option<Receipt>,
    /// For a snapshot: the revisions of all rows, deleted ones included.
    revisions: Vec<(Bytes, u64)>,
    /// For a snapshot: the join of the owners' watermarks. It changes if a row was created, deleted
    /// and collected between two passes.
    watermark: GcWatermark,
}

impl RangeRead<'_> {
    fn limit(&self) -> usize {
        match self.request.content {
            RangeContent::Count => usize::MAX,
            _ => self.request.limit.into(),
        }
    }

    /// Reads up to `limit` rows. After its first rows, the page ends at the time `stop_at`.
    async fn page(
        &mut self,
        mut remaining: Intervals,
        limit: usize,
        stop_at: Instant,
    ) -> Result<Page, Failure> {
        let (mut page, mut round_rows) = (Page::default(), limit.min(ROWS_MAX));
        let clock = &self.coordinator.clock;
        loop {
            let started_at = clock.now();
            let round = self.scan(&remaining, round_rows).await?;
            self.add_round(&mut page, &round, &remaining, limit, stop_at).await?;
            if let Some(end) = &page.end {
                remaining = remaining.after(end);
            }
            let is_short = page.count < limit && mutation::is_on(Mutation::RangeShortPageEnds);
            if remaining.list.is_empty() || is_short {
                page.end = None;
            }
            let now = clock.now();
            if page.end.is_none() || page.is_full(limit) || now >= stop_at {
                return Ok(page);
            }
            // A larger round must fit in the remaining time, also on a slow disk.
            if now + (now - started_at) * ROUND_GROWTH as u32 <= stop_at {
                round_rows =
                    (round_rows * ROUND_GROWTH).clamp(RESOLVE_ROWS_MAX, RANGE_SCAN_ROWS_MAX);
            }
        }
    }

    /// Adds the rows of a round to the page, as far as they fit, and sets the page's end.
    async fn add_round(
        &self,
        page: &mut Page,
        round: &round::Round,
        remaining: &Intervals,
        limit: usize,
        stop_at: Instant,
    ) -> Result<(), Failure> {
        let mut repairs = repair::Repairs::default();
        let all = round.rows(remaining);
        let mut unread = &all[..];
        page.end = round.frontier.clone();
        'rows: while !unread.is_empty() {
            let count = (limit - page.count).min(RESOLVE_ROWS_MAX).min(unread.len());
            let rows = unread.split_off(..count).expect("the count is within the length");
            for (copies, row) in rows.iter().zip(self.resolve(round, rows, &mut repairs).await?) {
                page.add(copies.position, row, self.request);
                if page.is_full(limit) {
                    if all.last().is_some_and(|last| last.position != copies.position) {
                        page.end = Some(remaining.boundary_after(copies.position));
                    }
                    break 'rows;
                }
            }
            if !unread.is_empty() && self.coordinator.clock.now() >= stop_at {
                page.end = rows.last().map(|last| remaining.boundary_after(last.position));
                break;
            }
        }
        if self.request.snapshot {
            round.pages.values().for_each(|owner| page.watermark.join(&owner.header.watermark));
        }
        let mut receipt = self.receipt(round, &repairs);
        receipt.repaired = repairs.start(self);
        if page.receipt.as_ref().is_none_or(|earlier| earlier.repaired.is_empty()) {
            page.receipt = Some(receipt);
        }
        Ok(())
    }

    /// Reads the whole range until two consecutive passes find the same revisions. All rows then
    /// had these revisions at the instant between the passes (the "double collect" of Afek et al.,
    /// *Atomic Snapshots of Shared Memory*, 1993).
    async fn snapshot(&mut self, positions: &Intervals) -> Result<Page, Failure> {
        let (limit, deadline) = (self.limit(), self.ctx.deadline);
        let (mut previous, mut has_changed) = (None::<Page>, false);
        loop {
            let page = self.page(positions.clone(), limit.saturating_add(1), deadline).await;
            if self.coordinator.clock.now() >= deadline && (has_changed || page.is_ok()) {
                let detail = "the snapshot timed out before two passes over the range were equal; \
                              narrow the range, raise the timeout or omit --snapshot";
                return Err(Failure::refused(ErrorCode::DeadlinePassed, detail));
            }
            let page = page?;
            if page.end.is_some() || page.count > limit {
                let detail = format!(
                    "a snapshot must fit in one page of {} rows and {RANGE_PAGE_BYTES} bytes; narrow \
                     the range or raise the limit",
                    self.request.limit
                );
                return Err(Failure::refused(ErrorCode::BadRange, detail));
            }
            if let Some(Page { revisions, watermark, .. }) = &previous {
                if (revisions, watermark) == (&page.revisions, &page.watermark) {
                    return Ok(page);
                }
                has_changed = true;
            }
            previous = Some(page);
        }
    }
}

impl Page {
    fn is_full(&self, limit: usize) -> bool {
        self.count == limit || self.bytes >= RANGE_PAGE_BYTES || self.scanned >= SCANNED_ROWS_MAX
    }

    fn add(&mut self, position: &Bytes, row: resolve::ResolvedRow, request: &RangeRequest) {
        self.scanned += 1;
        let is_ignored = row.shown.is_none() && mutation::is_on(Mutation::SnapshotIgnoresDeleted);
        if request.snapshot && row.revision > 0 && !is_ignored {
            self.revisions.push((Bytes::copy_from_slice(position), row.revision));
        }
        let Some(mut shown) = row.shown else { return };
        self.count += 1;
        if request.content != RangeContent::Count {
            self.bytes += shown.sort_key.len() + shown.context.len() + shown.reading.len();
            if request.content == RangeContent::BeforeRemoval && row.revision == 0 {
                shown.reading.clear();
            }
            self.rows = shown.encode_into(std::mem::take(&mut self.rows));
        }
    }
}
