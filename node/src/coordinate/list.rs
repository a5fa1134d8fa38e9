//! Lists the keys of a bucket. A listing costs one seek per partition plus its own keys.
//!
//! Keys are ordered only within a partition, so a listing visits each partition in sequence. For
//! each, it merges the rows of as many owners as a read would query ([`scan`] is the owner side).
//! If the owners disagree on a key, that key is resolved with a normal read. A page therefore
//! contains every key that a read with the same r would have found when the page was requested. A
//! listing is not a snapshot: it misses keys written to positions that it has already passed.
//!
//! An owner also returns its rows of the following partitions, so it is scanned about once per
//! page. An owner that returns only one partition, as Atoll 0.2.0 does, is scanned for each.
//!
//! In a strong bucket, a key that a transaction has locked is also resolved with a read, which
//! consults the transaction's anchor.

use std::{collections::BTreeMap, sync::Arc};

use atoll_antientropy::Kind;
use atoll_ring::{Epoch, NodeId, Partition, PartitionOwners, Quorum, QuorumRequest};
use atoll_wire::{
    ErrorCode, Failure, ListReply, ListRequest, PageToken, ReadRepairMode, Receipt, RecoveryStatus,
    Reply, ScanRequest, ScannedRow, limits::LIST_KEYS_MAX, row_key,
};
use bytes::Bytes;
use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::{
    Coordinator,
    get::{ReadOptions, read_state},
    proof::BoundedRead,
    scan_quorum::{ScanResponse, all_owners_responded, is_counted, scan_quorum},
};
use crate::{
    catalog::route::KeyRoute,
    cluster::call::Policy,
    replica::{freshness::Rows, listing::scan},
    request::{RequestContext, failed},
    storage::rows,
    strong,
};

/// Maximum number of rows scanned for one page. Most of them may be tombstones.
const PAGE_ROWS_MAX: usize = 20_000;

/// Minimum number of rows requested from an owner, so that tombstones cost few round trips.
const SCAN_ROWS_MIN: usize = 64;

/// Maximum number of concurrent reads of keys for which the scans do not suffice.
const CONCURRENCY: usize = 32;

/// The state of the listing of one page.
struct Listing<'a> {
    coordinator: &'a Arc<Coordinator>,
    list: &'a ListRequest,
    ctx: RequestContext,
    /// The time after which no further partition is scanned.
    halfway: Instant,
    /// The latest scan of each owner, by the epoch of its plan.
    ahead: Mutex<BTreeMap<(Epoch, NodeId), FollowingRows>>,
    /// The responses that have met the level. Equal responses meet it in every partition with this
    /// placement, and evaluating the clauses again would be most of the cost of an empty one.
    quorums: BTreeMap<Placement, Vec<(NodeId, RecoveryStatus)>>,
    /// The merged rows in the order of the listing.
    rows: Vec<MergedRow>,
    /// The indexes of the `rows` whose keys must be read.
    disputed: Vec<(usize, KeyRoute, Quorum)>,
    scanned: usize,
    receipts: Vec<Receipt>,
}

/// The epoch, the owners and the replication factor, which determine the clauses of a level.
type Placement = (Epoch, PartitionOwners, u8);

/// A row that at least one owner has returned.
struct MergedRow {
    partition: Partition,
    /// The data row key, or the digest row key in a listing by token.
    position: Bytes,
    key: Bytes,
    alive: bool,
}

/// An owner's rows in one partition.
struct OwnerRows {
    status: RecoveryStatus,
    /// The last row examined, if more may follow.
    last: Option<Bytes>,
    rows: Vec<ScannedRow>,
}

/// An owner's statuses and rows in consecutive partitions.
struct FollowingRows {
    first_partition: usize,
    statuses: Vec<RecoveryStatus>,
    rows: Vec<ScannedRow>,
}

/// Returns one page of keys.
pub(crate) async fn list(
    coordinator: &Arc<Coordinator>,
    list: &ListRequest,
    ctx: RequestContext,
) -> Reply {
    let read = std::pin::pin!(try_list(coordinator, list, ctx));
    coordinator.cluster.read_unless_isolated(ctx, read).await.map_or_else(failed, Reply::Listed)
}

async fn try_list(
    coordinator: &Arc<Coordinator>,
    list: &ListRequest,
    ctx: RequestContext,
) -> Result<ListReply, Failure> {
    let is_sorted = ctx.bucket.is_sorted();
    let prefix = if is_sorted { row_key::escape(&list.prefix) } else { list.prefix.clone() };
    let list = &ListRequest { prefix, ..list.clone() };
    let scope = PageToken::scope(coordinator.cluster.view().cluster(), ctx.bucket);
    let mut cursor = PageToken::decode(&list.page, scope, &list.prefix)
        .map_err(|error| Failure::refused(ErrorCode::BadPage, error.to_string()))?;
    let groups_rows = is_sorted && !list.rows && !cursor.by_token;
    let count = coordinator.cluster.view().partitions().count();
    if u32::from(cursor.partition) >= count {
        let detail = "the page token names a partition that does not exist; omit it to restart \
                      the listing";
        return Err(Failure::refused(ErrorCode::BadPage, detail));
    }
    let limit = usize::from(list.limit).clamp(1, LIST_KEYS_MAX);
    let halfway = ctx.halfway(coordinator.clock.now());
    let (ahead, quorums, rows, disputed, scanned, receipts) = Default::default();
    let mut listing = Listing {
        coordinator,
        list,
        ctx,
        halfway,
        ahead,
        quorums,
        rows,
        disputed,
        scanned,
        receipts,
    };
    let mut keys = Vec::new();
    let (page, done) = loop {
        let mut next = listing.scan_partitions(cursor.clone(), limit - keys.len()).await?;
        listing.resolve_disputes().await?;
        // In a sorted bucket, the listing skips the remaining rows of a key that it has found.
        let mut skip_to = Bytes::new();
        for MergedRow { partition, position, mut key, alive } in listing.rows.drain(..) {
            if alive && key.starts_with(&list.prefix) && position > skip_to {
                if groups_rows {
                    skip_to = rows::data(partition, ctx.bucket, &row_key::batch_of(&key));
                    key = row_key::decode(&key).map_or(key, |(key, _)| key);
                }
                keys.push(key);
            }
            if keys.len() == limit {
                next = Some(PageToken { partition: partition.0, after: position, ..cursor });
                break;
            }
        }
        let Some(next) = next else { break (Bytes::new(), count) };
        cursor = next;
        if !cursor.after.is_empty() {
            cursor.after = cursor.after.max(skip_to);
        }
        if keys.len() == limit || listing.is_exhausted() {
            break (cursor.encode(scope, &list.prefix), cursor.partition.into());
        }
    };
    let receipt = listing.receipts.into_iter().reduce(Receipt::weaker);
    Ok(ListReply {
        page,
        scanned: listing.scanned as u32,
        partitions: (done, count),
        receipt: receipt.expect("at least one partition was scanned"),
        keys: ListReply::encode_keys(&keys),
    })
}

impl Listing<'_> {
    /// Returns true if the page has used up its rows or its time.
    fn is_exhausted(&self) -> bool {
        self.scanned >= PAGE_ROWS_MAX || self.coordinator.clock.now() >= self.halfway
    }

    /// Merges the rows from `cursor` on until there are `wanted` of them, or enough keys to read
    /// concurrently. Returns the position that follows them, or `None` at the end of the bucket.
    async fn scan_partitions(
        &mut self,
        mut cursor: PageToken,
        wanted: usize,
    ) -> Result<Option<PageToken>, Failure> {
        let first = cursor.partition;
        loop {
            let limit = (wanted - self.rows.len()).max(SCAN_ROWS_MIN);
            // Keys are hashed, so the partitions so far tell how many more will fill the page.
            let needed =
                (limit * usize::from(cursor.partition - first)).checked_div(self.rows.len());
            let request = ScanRequest {
                partition: cursor.partition,
                after: cursor.after.clone(),
                limit: limit as u16,
                prefix: self.list.prefix.clone(),
                by_token: cursor.by_token,
                following: needed.and_then(|it| (it + 1).try_into().ok()).unwrap_or(u16::MAX),
            };
            // All keys of a partition have the same owners.
            let buckets = &self.coordinator.replica.buckets;
            let route =
                KeyRoute::for_partition(buckets, self.ctx.bucket, Partition(cursor.partition))?;
            if let Some(after) = self.scan_partition(&route, request).await? {
                return Ok(Some(PageToken { after, ..cursor }));
            }
            let Some(Partition(partition)) = self.next_partition(route) else { return Ok(None) };
            cursor = PageToken { partition, after: Bytes::new(), ..cursor };
            if self.rows.len() >= wanted
                || self.disputed.len() >= CONCURRENCY
                || self.is_exhausted()
            {
                return Ok(Some(cursor));
            }
        }
    }

    /// Merges the rows of the owners of one partition. Returns the last row up to which they are
    /// complete, if more may follow.
    async fn scan_partition(
        &mut self,
        route: &KeyRoute,
        mut request: ScanRequest,
    ) -> Result<Option<Bytes>, Failure> {
        let Listing { coordinator, list, ctx, .. } = *self;
        let replica = &coordinator.replica;
        let bound =
            route.definition().properties.staleness_bound(list.max_staleness_ms, &list.quorum);
        let (quorum, proof, bounded) = match bound {
            None => (super::quorum(&level(list.quorum, route), route)?, None, None),
            Some(bound_ms) => {
                let keys = route.for_row(list.prefix.clone());
                let read =
                    BoundedRead::new(replica, keys, Rows::WithPrefix, list.quorum, bound_ms)?;
                (read.quorum, read.proof(ctx).await, Some(read))
            }
        };
        if proof.is_some() {
            // A proof holds for one partition, and only for a scan that begins after it.
            request.following = 0;
        }
        let query = |owner| self.scan_owner(route, owner, &request);
        let responses =
            match (scan_quorum(replica, route, &quorum, proof, None, query).await, &bounded) {
                (Err(failure), Some(bounded)) => return Err(bounded.explain(failure)),
                (result, _) => result?.0,
            };
        let staleness = bounded.map(|bounded| bounded.staleness(proof, responses.len()));
        self.receipts
            .push(Receipt { staleness, ..super::read_receipt(route, &quorum, Vec::new()) });
        if proof.is_none() {
            let statuses = responses.iter().map(|(owner, response)| (*owner, response.status));
            self.quorums.insert(placement(route), statuses.collect());
        }

        let complete_to = responses.values().filter_map(|response| response.last.clone()).min();
        let mut entries_by_row: BTreeMap<&Bytes, Vec<(bool, &ScannedRow)>> = BTreeMap::new();
        let all_owners_responded = all_owners_responded(route, &responses);
        let mut counted = 0;
        for response in responses.values() {
            let counts = all_owners_responded || is_counted(route, &quorum, response);
            counted += usize::from(counts);
            self.scanned += response.rows.len();
            for row in &response.rows {
                if complete_to.as_ref().is_none_or(|end| row.row <= *end) {
                    entries_by_row.entry(&row.row).or_default().push((counts, row));
                }
            }
        }
        for (row, entries) in entries_by_row {
            let data_row = if request.by_token { &rows::data_of_digest(row) } else { row };
            let listed = rows::bucket_and_key(data_row)
                .filter(|(bucket, key)| *bucket == ctx.bucket && !route.is_reserved(key));
            let Some((_, key)) = listed else { continue };
            let first = entries[0].1;
            let is_on_all_counted = entries.iter().filter(|(counts, _)| *counts).count() == counted;
            let is_corrupt = first.digest == ScannedRow::DAMAGED;
            let agree = is_on_all_counted
                && !is_corrupt
                && entries.iter().all(|(_, entry)| entry.digest == first.digest);
            if !agree {
                self.disputed.push((self.rows.len(), route.for_row(key.clone()), quorum));
            }
            self.rows.push(MergedRow {
                partition: route.partition,
                position: row.clone(),
                key,
                alive: first.alive,
            });
        }
        Ok(complete_to)
    }

    /// Returns the first partition after the route's that is not known to be empty.
    fn next_partition(&self, mut route: KeyRoute) -> Option<Partition> {
        let mut later = route.view.partitions().all().skip(route.partition.index() + 1);
        later.find(|partition| {
            route.partition = *partition;
            let is_empty = |(owner, status): &(NodeId, RecoveryStatus)| {
                let response = self.scanned_ahead(&route, *owner);
                response.is_some_and(|it| it.status == *status && it.rows.is_empty())
            };
            !self.quorums.get(&placement(&route)).is_some_and(|quorum| quorum.iter().all(is_empty))
        })
    }

    /// Returns an owner's rows in a partition. Returns `None` if it does not respond or the scan
    /// fails.
    async fn scan_owner(
        &self,
        route: &KeyRoute,
        owner: NodeId,
        request: &ScanRequest,
    ) -> Option<OwnerRows> {
        if request.following > 0
            && request.after.is_empty()
            && let Some(response) = self.scanned_ahead(route, owner)
        {
            return Some(response);
        }
        let Coordinator { cluster, replica, .. } = &**self.coordinator;
        let terms = route.terms(Policy::BULK, self.ctx);
        let reply = match owner == cluster.id {
            true => scan(replica, &cluster.envelope(terms), request).await.ok(),
            false if cluster.failure_detector.is_down(owner) => None,
            false => cluster.call(owner, request.clone(), terms).await.ok(),
        }?;
        let rows = ScannedRow::decode_all(&reply.rows)?;
        let response = OwnerRows {
            status: reply.recovery_status,
            last: Some(reply.last).filter(|last| !last.is_empty()),
            rows: rows_in(&rows, route.partition),
        };
        let first_partition = route.partition.index() + 1;
        let following = FollowingRows { first_partition, statuses: reply.following, rows };
        self.ahead.lock().insert((route.epoch(), owner), following);
        Some(response)
    }

    /// Returns an owner's rows in a partition, if the scan of an earlier one has covered it.
    fn scanned_ahead(&self, route: &KeyRoute, owner: NodeId) -> Option<OwnerRows> {
        let ahead = self.ahead.lock();
        let following = ahead.get(&(route.epoch(), owner))?;
        let index = route.partition.index().checked_sub(following.first_partition)?;
        let status = *following.statuses.get(index)?;
        Some(OwnerRows { status, last: None, rows: rows_in(&following.rows, route.partition) })
    }

    /// Reads the keys for which the scans do not suffice.
    async fn resolve_disputes(&mut self) -> Result<(), Failure> {
        for batch in std::mem::take(&mut self.disputed).chunks(CONCURRENCY) {
            let reads: Vec<_> =
                batch.iter().map(|(_, route, quorum)| self.has_value(route, *quorum)).collect();
            for ((index, ..), alive) in batch.iter().zip(join_all(reads).await) {
                self.rows[*index].alive = alive?;
            }
        }
        Ok(())
    }

    /// Reads a key. Returns true if it has a value.
    async fn has_value(&self, route: &KeyRoute, quorum: Quorum) -> Result<bool, Failure> {
        let Listing { coordinator, ctx, .. } = *self;
        if route.kind == Kind::Strong {
            let read = strong::get(&coordinator.strong, route.key.clone(), ctx);
            // Only a Paxos round expires a strong value.
            return Ok(route.scope().wrap(read).await?.0.has_value(0));
        }
        let options = ReadOptions::new(quorum, ReadRepairMode::Async);
        let state = route.scope().wrap(read_state(coordinator, route, options, ctx)).await?.state;
        Ok(state.has_value(coordinator.cluster.time.for_state(&state)?))
    }
}

fn placement(route: &KeyRoute) -> Placement {
    let n = route.bucket_n();
    (route.epoch(), route.owners(n), n)
}

/// Returns those of the sorted rows that are in a partition.
fn rows_in(scanned: &[ScannedRow], partition: Partition) -> Vec<ScannedRow> {
    let prefix = partition.0.to_be_bytes();
    let rest = &scanned[scanned.partition_point(|it| *it.row < prefix[..])..];
    rest.iter().take_while(|it| it.row.starts_with(&prefix)).cloned().collect()
}

/// Returns the level of a listing. By default, that of a strong bucket needs a majority of owners
/// that may vote, like its reads.
fn level(requested: QuorumRequest, route: &KeyRoute) -> QuorumRequest {
    if route.kind != Kind::Strong || strong::reject_quorum_options(&requested).is_err() {
        return requested;
    }
    super::strict_majority(requested)
}

impl ScanResponse for OwnerRows {
    fn recovery_status(&self) -> RecoveryStatus {
        self.status
    }
}
