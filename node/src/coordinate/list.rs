//! Lists the keys of a bucket. A listing costs one seek per partition plus its own keys.
//!
//! Keys are ordered only within a partition, so a listing visits each partition in sequence. For
//! each, it scans as many owners as a read would query ([`scan`] is the owner side) and merges
//! their rows. If the owners disagree on a key, that key is resolved with a normal read. A page
//! therefore contains every key that a read with the same r would have found when the partition was
//! scanned. A listing is not a snapshot: it misses keys written to positions that it has already
//! passed.
//!
//! If the level needs owners in another datacenter, several partitions are scanned at once, because
//! a round trip for each would take most of the time.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
    time::Duration,
};

use atoll_ring::{NodeId, Partition, Quorum};
use atoll_wire::{
    Channel, ErrorCode, Failure, ListReply, ListRequest, PageToken, ReadRepairMode, RecoveryStatus,
    Reply, Request, ScanReply, ScanRequest, ScannedRow, limits::LIST_KEYS_MAX,
};
use bytes::Bytes;
use futures_util::{StreamExt as _, future::join_all, stream::FuturesUnordered};

use super::{
    Coordinator,
    get::{ReadOptions, read_state},
    is_distant,
};
use crate::{
    replica::{LocalReplica, listing::scan, route::KeyRoute},
    request::{RequestContext, failed},
    storage::rows,
};

/// Maximum number of rows scanned for one page. Most of them may be tombstones.
const PAGE_ROWS_MAX: u32 = 20_000;

/// Minimum number of rows requested from an owner, so that tombstones cost few round trips.
const SCAN_ROWS_MIN: u16 = 64;

/// Time after which another owner is scanned in addition to one that has not responded. The failure
/// detector takes several seconds to notice a crash.
const SCAN_HEDGE_DELAY: Duration = Duration::from_millis(200);

/// Maximum number of concurrent scans or reads that cross the WAN.
const DISTANT_CONCURRENCY: usize = 32;

/// Returns one page of keys.
pub(crate) async fn list(
    coordinator: &Arc<Coordinator>,
    list: &ListRequest,
    ctx: RequestContext,
) -> Reply {
    match try_list(coordinator, list, ctx).await {
        Ok(listed) => Reply::Listed(listed),
        Err(failure) => failed(failure),
    }
}

async fn try_list(
    coordinator: &Arc<Coordinator>,
    list: &ListRequest,
    ctx: RequestContext,
) -> Result<ListReply, Failure> {
    let scope = PageToken::scope(coordinator.cluster.view().cluster(), ctx.bucket);
    let page = PageToken::decode(&list.page, scope, &list.prefix)
        .map_err(|error| Failure::refused(ErrorCode::BadPage, error.to_string()))?;
    let count = coordinator.cluster.view().partitions().count();
    let limit = usize::from(list.limit).clamp(1, LIST_KEYS_MAX);
    let started = coordinator.clock.now();
    let halfway = started + ctx.deadline.saturating_duration_since(started) / 2;
    let (mut keys, mut scanned, mut cursor) = (Vec::new(), 0, page);
    // The results for the partitions from the cursor on, and the number to scan at once.
    let (mut ahead, mut window) = (VecDeque::new(), 1);
    while u32::from(cursor.partition) < count {
        if ahead.is_empty() {
            let later = (cursor.partition + 1..).take_while(|next| u32::from(*next) < count);
            let later =
                later.map(|partition| PageToken { partition, after: Bytes::new(), ..cursor });
            let cursors: Vec<_> =
                std::iter::once(cursor.clone()).chain(later).take(window).collect();
            let scans: Vec<_> =
                cursors.iter().map(|from| list_partition(coordinator, list, from, ctx)).collect();
            ahead.extend(join_all(scans).await);
        }
        let partition_page = ahead.pop_front().expect("at least one partition was scanned")?;
        if partition_page.complete_to.is_some() {
            (ahead, window) = (VecDeque::new(), 1);
        } else if ahead.is_empty() && partition_page.is_distant {
            // Scan about as many partitions as it takes to fill the page. Keys are hashed, so one
            // partition is a fair sample, and a page lasts too few round trips for gradual growth.
            let rows = partition_page.rows_scanned as usize + 1;
            window = (2 * limit / rows).clamp(1, DISTANT_CONCURRENCY);
        }
        scanned += partition_page.rows_scanned;
        let mut last_row = None;
        for (row, alive) in partition_page.rows {
            let (_, key) =
                rows::bucket_and_key(&data_row(&row, &cursor)).expect("the row key was validated");
            if alive && key.starts_with(&list.prefix) {
                keys.push(key);
            }
            if keys.len() == limit {
                last_row = Some(row);
                break;
            }
        }
        cursor = match (last_row, partition_page.complete_to) {
            (Some(last), _) | (None, Some(last)) => PageToken { after: last, ..cursor },
            (None, None) if u32::from(cursor.partition) + 1 == count => {
                let (page, partitions) = (Bytes::new(), (count, count));
                return Ok(ListReply {
                    page,
                    scanned,
                    partitions,
                    keys: ListReply::encode_keys(&keys),
                });
            }
            (None, None) => {
                PageToken { partition: cursor.partition + 1, after: Bytes::new(), ..cursor }
            }
        };
        let is_late = ahead.is_empty() && coordinator.clock.now() >= halfway;
        if keys.len() == limit || scanned >= PAGE_ROWS_MAX || is_late {
            break;
        }
    }
    Ok(ListReply {
        page: cursor.encode(scope, &list.prefix),
        scanned,
        partitions: (u32::from(cursor.partition), count),
        keys: ListReply::encode_keys(&keys),
    })
}

/// The merged scan results of a partition's owners.
struct PartitionPage {
    /// Row keys in storage order, each with whether it has a value.
    rows: Vec<(Bytes, bool)>,
    /// The last row up to which the list is complete, if more rows may follow.
    complete_to: Option<Bytes>,
    rows_scanned: u32,
    /// True if an owner in another datacenter was scanned.
    is_distant: bool,
}

async fn list_partition(
    coordinator: &Arc<Coordinator>,
    list: &ListRequest,
    cursor: &PageToken,
    ctx: RequestContext,
) -> Result<PartitionPage, Failure> {
    // All keys of a partition have the same owners.
    let route =
        KeyRoute::for_partition(&coordinator.replica, ctx.bucket, Partition(cursor.partition))?;
    let quorum = super::quorum(&list.quorum, &route)?;
    let request = ScanRequest {
        partition: cursor.partition,
        after: cursor.after.clone(),
        limit: list.limit.max(SCAN_ROWS_MIN),
        through: Bytes::new(),
        prefix: list.prefix.clone(),
        by_token: cursor.by_token,
    };
    let responses = scan_quorum(&coordinator.replica, &route, &quorum, &request, ctx).await?;
    let rows_scanned = responses.values().map(|response| response.examined).sum();
    let is_distant = responses.keys().any(|owner| is_distant(&route, *owner));
    let ends = responses.values().filter(|response| !response.last.is_empty());
    let complete_to: Option<Bytes> = ends.map(|response| response.last.clone()).min();
    let mut entries_by_row: BTreeMap<Bytes, Vec<(bool, ScannedRow)>> = BTreeMap::new();
    let all_owners_responded = all_owners_responded(&route, &responses);
    let counts =
        |response: &ScanReply| all_owners_responded || is_counted(&route, &quorum, response);
    let counted = responses.values().filter(|response| counts(response)).count();
    for response in responses.into_values() {
        let counts = counts(&response);
        let rows = response.decode_rows().ok_or_else(|| {
            Failure::refused(ErrorCode::Internal, "an owner returned malformed rows")
        })?;
        for row in rows {
            let is_listed = rows::bucket_and_key(&data_row(&row.row, cursor))
                .is_some_and(|(bucket, key)| bucket == ctx.bucket && !route.is_reserved(&key));
            if is_listed && complete_to.as_ref().is_none_or(|end| row.row <= *end) {
                entries_by_row.entry(row.row.clone()).or_default().push((counts, row));
            }
        }
    }
    let (mut all, mut disputed) = (Vec::with_capacity(entries_by_row.len()), Vec::new());
    for (row, entries) in entries_by_row {
        let first = &entries[0].1;
        let is_on_all_counted = entries.iter().filter(|(counts, _)| *counts).count() == counted;
        let is_corrupt = first.digest == ScannedRow::DAMAGED;
        let agree = is_on_all_counted
            && !is_corrupt
            && entries.iter().all(|(_, entry)| entry.digest == first.digest);
        if !agree {
            disputed.push((all.len(), data_row(&row, cursor)));
        }
        all.push((row, first.alive));
    }
    for batch in disputed.chunks(if is_distant { DISTANT_CONCURRENCY } else { 1 }) {
        let reads: Vec<_> =
            batch.iter().map(|(_, row)| has_value(coordinator, &route, quorum, row, ctx)).collect();
        for ((index, _), alive) in batch.iter().zip(join_all(reads).await) {
            all[*index].1 = alive?;
        }
    }
    Ok(PartitionPage { rows: all, complete_to, rows_scanned, is_distant })
}

/// Returns the data row key of a scanned row.
fn data_row(scanned: &Bytes, cursor: &PageToken) -> Bytes {
    if cursor.by_token { rows::data_of_digest(scanned) } else { scanned.clone() }
}

/// Resolves a key on which the owners disagree by reading it. Returns true if it has a value.
async fn has_value(
    coordinator: &Arc<Coordinator>,
    route: &KeyRoute,
    quorum: Quorum,
    row: &Bytes,
    ctx: RequestContext,
) -> Result<bool, Failure> {
    let (_, key) = rows::bucket_and_key(row).expect("the row key was validated");
    let route = KeyRoute { key, row: row.clone(), ..route.clone() };
    let required_context = atoll_antientropy::CausalContext::new();
    let options =
        ReadOptions { quorum, repair: ReadRepairMode::Async, in_session: false, required_context };
    let state = route.scope().wrap(read_state(coordinator, &route, options, ctx)).await?.state;
    Ok(state.has_value(coordinator.clock.wall_ms()))
}

/// Scans enough owners to meet every clause of r. The result also includes the responses of
/// unverified owners, which do not count.
async fn scan_quorum(
    replica: &LocalReplica,
    route: &KeyRoute,
    quorum: &Quorum,
    request: &ScanRequest,
    ctx: RequestContext,
) -> Result<BTreeMap<NodeId, ScanReply>, Failure> {
    let owners = route.owners_to_read(quorum.n());
    let (mut order, clauses) = (owners.all(), quorum.read_requirements().clauses(owners));
    order.sort_by_key(|owner| {
        let (state, round_trip) = replica.cluster.failure_detector.rank(*owner);
        (*owner != replica.cluster.id, state, round_trip)
    });
    let mut responses: BTreeMap<NodeId, ScanReply> = BTreeMap::new();
    let mut tried: BTreeSet<NodeId> = BTreeSet::new();
    let mut pending = FuturesUnordered::new();
    loop {
        let (mut to_query, mut has_quorum) = (BTreeSet::new(), true);
        for clause in &clauses {
            let set = &clause.owners;
            let has_counted_response = |owner: &&NodeId| {
                responses.get(owner).is_some_and(|response| is_counted(route, quorum, response))
            };
            let missing = usize::from(clause.acks)
                .saturating_sub(set.iter().filter(has_counted_response).count());
            let next = order.iter().filter(|owner| set.contains(owner) && !tried.contains(*owner));
            to_query.extend(next.take(missing).copied());
            has_quorum &= missing == 0;
            if missing > 0
                && pending.is_empty()
                && order.iter().all(|owner| !set.contains(owner) || tried.contains(owner))
            {
                if all_owners_responded(route, &responses) {
                    return Ok(responses);
                }
                // The remaining owners can still complete the responses of unverified ones.
                let untried = || order.iter().filter(|owner| !tried.contains(*owner));
                if set.iter().all(|owner| responses.contains_key(owner)) && untried().count() > 0 {
                    to_query.extend(untried().copied());
                    continue;
                }
                let is_corrupt = |owner: &NodeId| {
                    responses
                        .get(owner)
                        .is_some_and(|response| response.recovery_status == RecoveryStatus::Corrupt)
                };
                if set.iter().all(is_corrupt) {
                    let detail = format!(
                        "cannot list partition {0}: a key range is corrupt on every replica. If \
                         this persists, accept the loss with `atoll repair run {0} --accept-loss`",
                        route.partition
                    );
                    return Err(Failure::refused(ErrorCode::Corrupt, detail));
                }
                let view = &route.view;
                let datacenter = clause.datacenter.filter(|_| view.has_several_datacenters());
                let datacenter = datacenter.and_then(|id| view.datacenter_name(id));
                let place = datacenter.map(|name| format!(" in datacenter {name}"));
                let detail = format!(
                    "only {} of {} required owners of partition {} responded{}; try again or lower \
                     -r (`atoll status` shows which nodes are down)",
                    set.iter().filter(has_counted_response).count(),
                    clause.acks,
                    route.partition,
                    place.unwrap_or_default()
                );
                return Err(Failure::refused(ErrorCode::ReadQuorumNotMet, detail));
            }
        }
        if has_quorum {
            return Ok(responses);
        }
        tried.extend(&to_query);
        pending
            .extend(to_query.iter().map(|owner| scan_owner(replica, route, *owner, request, ctx)));
        let receive = async {
            for _ in 0..to_query.len().max(1) {
                responses.extend(pending.next().await.flatten());
            }
        };
        // After the delay, the pending scans continue and the next iteration adds owners.
        let round_trip = |owner: &NodeId| replica.cluster.failure_detector.round_trip(*owner);
        let delay =
            tried.iter().map(|owner| 2 * round_trip(owner)).fold(SCAN_HEDGE_DELAY, Duration::max);
        let _ = tokio::time::timeout(delay, receive).await;
    }
}

/// Returns true if an owner's response counts toward the quorum, by the same rules as in a read.
fn is_counted(route: &KeyRoute, quorum: &Quorum, response: &ScanReply) -> bool {
    match route.status_for(quorum, response.recovery_status) {
        RecoveryStatus::Verified => true,
        status => status == RecoveryStatus::Unconfirmed && quorum.pr() == 0,
    }
}

/// Returns true if every owner responded and none reported corruption, so that no more data can
/// exist. See [`super::get`].
fn all_owners_responded(route: &KeyRoute, responses: &BTreeMap<NodeId, ScanReply>) -> bool {
    let has_responded = |owner: NodeId| {
        responses
            .get(&owner)
            .is_some_and(|response| response.recovery_status != RecoveryStatus::Corrupt)
    };
    route.owners(route.bucket_n()).all().into_iter().all(has_responded)
}

/// Scans one owner. Returns `None` if it does not respond or the scan fails.
async fn scan_owner(
    replica: &LocalReplica,
    route: &KeyRoute,
    owner: NodeId,
    request: &ScanRequest,
    ctx: RequestContext,
) -> Option<(NodeId, ScanReply)> {
    let envelope = route.envelope(&replica.cluster, ctx);
    let reply = match owner == replica.cluster.id {
        true => scan(replica, &envelope, request).await,
        false if replica.cluster.failure_detector.is_down(owner) => return None,
        false => {
            let call = replica.cluster.transport.call(
                owner,
                Channel::Bulk,
                envelope,
                Request::Scan(request.clone()),
            );
            let response = tokio::time::timeout_at(ctx.deadline, call).await.ok()?;
            replica.cluster.failure_detector.record_result(owner, &response);
            response.ok()?.1
        }
    };
    match reply {
        Reply::Scanned(scanned) => Some((owner, scanned)),
        _ => None,
    }
}
