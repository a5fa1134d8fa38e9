//! Coordinates one page of a query of a secondary index.
//!
//! A *round* scans the index of the members until every partition meets the level ([`candidates`]),
//! and reads each listed record with an ordinary get. A current replica does not list a record that
//! has stopped matching, so it cannot overrule the entry of a stale one. The get does, like the
//! replica filtering protection of Cassandra (CASSANDRA-8272). It also applies expiry, resolves
//! intents and repairs replicas.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use atoll_antientropy::{Kind, ReadValue};
use atoll_ring::QuorumRequest;
use atoll_wire::{
    ErrorCode, Failure, GetRequest, PageToken, ReadRepairMode, Reply,
    bucket::{Extractor, IndexFormat, RegistryEntry, SecondaryIndex},
    find::{FindRequest, Selection},
    limits::{INDEX_SCAN_ENTRIES_MAX, NO_STALENESS_BOUND, RANGE_PAGE_BYTES},
    range::{self, Intervals, RangeReply, RangeRow},
    row_key,
};
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::{Coordinator, get::try_get, paging::read_rows, read_memory::reserve_value};
use crate::{
    catalog::{gossip, index_upgrade},
    index::secondary_index,
    mutation::{self, Mutation},
    replica::LocalReplica,
    request::{RequestContext, failed},
    strong::reject_quorum_options,
    threads::Scope,
};

pub(super) mod candidates;

/// The number of candidates after which a page ends, however few of them have matched.
const CANDIDATES_MAX: usize = 10_000;

/// Returns one page of a query.
pub(crate) async fn find(
    coordinator: Arc<Coordinator>,
    request: FindRequest,
    ctx: RequestContext,
) -> Reply {
    let read = std::pin::pin!(try_find(&coordinator, &request, ctx));
    let page = coordinator.cluster.read_unless_isolated(ctx, read).await;
    let page = page.inspect_err(|failure| coordinator.request_stats.record_failure(failure));
    page.map_or_else(failed, Reply::Range)
}

async fn try_find(
    coordinator: &Arc<Coordinator>,
    request: &FindRequest,
    ctx: RequestContext,
) -> Result<RangeReply, Failure> {
    let halfway = ctx.halfway(coordinator.clock.now());
    let entry = bucket_with_index(&coordinator.replica, &request.index, ctx, halfway).await?;
    let index = entry.definition.secondary_index(&request.index)?;
    let mut quorum = request.quorum;
    let mut repair = request.repair;
    if entry.definition.kind == Kind::Strong {
        reject_quorum_options(&quorum)?;
        quorum = super::strict_majority(quorum);
        repair = ReadRepairMode::default();
    }
    let selection = &request.select(index)?;
    let query = |format| Query {
        coordinator,
        request,
        index,
        format,
        selection,
        quorum,
        repair,
        repaired: Mutex::default(),
        positions_by_key: Mutex::default(),
        halfway,
        ctx,
    };
    if !request.counts_only
        && index_upgrade::format_for_queries(&coordinator.replica.buckets) == IndexFormat::Rounded
    {
        // Other members may have seen the end of the upgrade first.
        match Box::pin(query(IndexFormat::Rounded).page()).await {
            Err(it) if matches!(it.code, ErrorCode::IndexBuilding | ErrorCode::BadPage) => {}
            result => return result,
        }
    }
    query(IndexFormat::Exact).page().await
}

/// Returns the bucket's definition, after asking the other members if it lacks the index.
async fn bucket_with_index(
    replica: &LocalReplica,
    index: &str,
    ctx: RequestContext,
    until: Instant,
) -> Result<Arc<RegistryEntry>, Failure> {
    if !replica.buckets.active(ctx.bucket)?.definition.layout.indexes.contains_key(index) {
        Box::pin(Scope::Background.wrap(gossip::pull_all(&replica.buckets, until))).await;
    }
    replica.buckets.active(ctx.bucket)
}

/// A validated request for a page.
struct Query<'a> {
    coordinator: &'a Arc<Coordinator>,
    request: &'a FindRequest,
    index: SecondaryIndex<'a>,
    format: IndexFormat,
    selection: &'a Selection<'a>,
    /// The level of the scans.
    quorum: QuorumRequest,
    repair: ReadRepairMode,
    /// The owners that the gets have repaired.
    repaired: Mutex<BTreeSet<u32>>,
    /// The positions at which the records that were read belong. A record can have thousands of
    /// other entries, which need no further get.
    positions_by_key: Mutex<BTreeMap<Bytes, Vec<Bytes>>>,
    /// The time from which no further round or retry begins.
    halfway: Instant,
    ctx: RequestContext,
}

impl Query<'_> {
    /// Runs rounds until the page is full, the query has ended or half of the time has passed.
    async fn page(&self) -> Result<RangeReply, Failure> {
        let Query { coordinator, request, ctx, .. } = *self;
        let scope = PageToken::scope(coordinator.cluster.view().cluster(), ctx.bucket);
        let mut positions = self.selection.positions(self.format);
        positions.list.retain(|_| !request.counts_only);
        let token = |boundary: &Bytes| self.selection.page_token(scope, self.format, boundary);
        let mut boundary = (!request.page.is_empty()).then(|| range::page_boundary(&request.page));
        if boundary.as_ref().is_some_and(|boundary| token(boundary) != request.page) {
            let detail = "the page token is damaged or belongs to another bucket, index, range or \
                          direction; omit it to read from the start";
            return Err(Failure::refused(ErrorCode::BadPage, detail));
        }
        let limit = usize::from(request.limit);
        let mut rows = Vec::new();
        let mut count = 0;
        let mut examined = 0;
        let (mut receipt, mut left_out) = loop {
            let remaining = boundary.as_ref().map_or(positions.clone(), |it| positions.after(it));
            // The more candidates have failed to match, the more a round examines.
            let wanted = (limit - count + (examined - count)).min(INDEX_SCAN_ENTRIES_MAX - 1);
            let wanted = wanted.min(CANDIDATES_MAX - examined);
            let found = self.candidates(&remaining, wanted + 1).await?;
            let listed = &found.positions[..wanted.min(found.positions.len())];
            let mut passed = 0;
            for row in read_rows(listed, self.halfway, |position| self.read(position)).await? {
                if count < limit && rows.len() < RANGE_PAGE_BYTES {
                    (passed, count) = (passed + 1, count + usize::from(!row.is_empty()));
                    rows.extend(row);
                }
            }
            examined += passed;
            boundary = if passed < found.positions.len() {
                Some(positions.boundary_after(&found.positions[passed - 1]))
            } else {
                found.frontier
            };
            let is_full = count == limit || passed < listed.len() || rows.len() >= RANGE_PAGE_BYTES;
            let is_long = examined >= CANDIDATES_MAX || coordinator.clock.now() >= self.halfway;
            if boundary.is_none() || is_full || is_long {
                break (found.receipt, found.left_out);
            }
        };
        receipt.repaired = self.repaired.lock().iter().copied().collect();
        if count > 0 || boundary.is_some() || self.format == IndexFormat::Rounded {
            left_out = None;
        } else if examined > 0 {
            let nothing = Intervals { list: Vec::new(), reverse: false };
            left_out = self.candidates(&nothing, 1).await.ok().and_then(|found| found.left_out);
        }
        let next = boundary.as_ref().map(token).unwrap_or_default();
        Ok(RangeReply {
            next,
            count: count as u64,
            scanned: examined as u64,
            receipt,
            left_out,
            rows: rows.into(),
        })
    }

    /// Reads the record of a candidate. Returns its encoded row, or nothing unless the record
    /// belongs at this position now.
    async fn read(&self, position: &Bytes) -> Result<Vec<u8>, Failure> {
        let Query { coordinator, request, repair, ctx, .. } = *self;
        let malformed =
            || Failure::refused(ErrorCode::Internal, "a member returned a malformed row");
        let (indexed, key) = row_key::decode(position).ok_or_else(malformed)?;
        let belongs_here = |positions: &Vec<Bytes>| {
            positions.contains(position)
                || (!positions.is_empty() && mutation::is_on(Mutation::PlaceNotRechecked))
                || mutation::is_on(Mutation::TrustIndex)
        };
        if self.positions_by_key.lock().get(&key).is_some_and(|known| !belongs_here(known)) {
            return Ok(Vec::new());
        }
        let quorum = request.quorum;
        let max_staleness_ms = Some(NO_STALENESS_BOUND);
        let get = GetRequest {
            key: key.clone(),
            quorum,
            repair,
            max_staleness_ms,
            ..GetRequest::default()
        };
        let scope = coordinator.cluster.scope_of(ctx.bucket, &key);
        let _memory = scope.wrap(reserve_value(coordinator, &key, ctx)).await?;
        let response = scope.wrap(Box::pin(try_get(coordinator, get, ctx))).await?;
        self.repaired.lock().extend(&response.receipt.repaired);
        let record = ReadValue::decode(&response.reading).map_err(|_| malformed())?;
        let listing = secondary_index::list(&mut Extractor::default(), self.index, &record);
        let shown = self.selection.shown(&listing).into_iter();
        let positions = shown.map(|it| self.selection.position(self.format, &it, &key)).collect();
        let is_shown = belongs_here(&positions);
        self.positions_by_key.lock().insert(key.clone(), positions);
        if !is_shown {
            return Ok(Vec::new());
        }
        let mut row = RangeRow { sort_key: key, indexed, ..RangeRow::default() };
        if !request.keys_only {
            (row.context, row.expires_ms) = (response.context, response.expires_ms);
            row.reading = response.reading;
        }
        Ok(row.encode_into(Vec::new()))
    }
}
