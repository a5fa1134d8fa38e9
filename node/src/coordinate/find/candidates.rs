//! Scans a secondary index on the members, and merges their entries.
//!
//! Each member is scanned once for all its partitions. The scan is complete when every partition
//! meets each clause of the level, by the rules of [`scan_quorum`](super::super::scan_quorum).

use std::{
    cmp,
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use atoll_ring::{Epoch, NodeId, Partition, Quorum, QuorumScope};
use atoll_wire::{
    BucketId, ErrorCode, Failure, Receipt, RecoveryStatus, ReplicaOutcome, ReplicaReport,
    bucket::{IndexFormat, LeftOut},
    find::{IndexEntries, IndexScan, IndexScanReply, LeftOutByPartition},
    range::Intervals,
};
use bytes::Bytes;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use quick_cache::sync::Cache;
use tokio::time::{sleep, timeout_at};

use super::Query;
use crate::{
    catalog::route::KeyRoute,
    cluster::call::{CallFailure, Policy},
    coordinate::{self, scan_quorum::is_counted},
    flow::Backoff,
    index::{building_failure, secondary_index},
    mutation::{self, Mutation},
    request::micros,
};

/// The first and the longest delay before the members are scanned again.
const BACKOFF_MIN: Duration = Duration::from_millis(2);
const BACKOFF_MAX: Duration = Duration::from_millis(100);

/// The maximum number of members in a receipt, which must fit in the header of a reply.
const REPORTS_MAX: usize = 1024;

/// Sets of members that have met a level in every partition while all of them were verified and
/// had the coordinator's view. Checking a thousand partitions takes longer than the scans.
pub(in crate::coordinate) struct SufficientSets(Cache<(Epoch, BucketId, Quorum, Vec<NodeId>), ()>);

impl Default for SufficientSets {
    fn default() -> Self {
        SufficientSets(Cache::new(256))
    }
}

/// The merged entries of one scan of the members.
pub(super) struct Candidates {
    /// The distinct positions before the frontier, in the order of the query.
    pub(super) positions: Vec<Bytes>,
    /// The nearest end of a response, beyond which some member's entries are unknown.
    pub(super) frontier: Option<Bytes>,
    pub(super) receipt: Receipt,
    /// The records that the index has left out, if every response has counted them.
    pub(super) left_out: Option<LeftOut>,
}

/// The state of one scan of the members.
#[derive(Default)]
struct Responses {
    by_node: BTreeMap<NodeId, (IndexScanReply, IndexEntries)>,
    reports: BTreeMap<NodeId, ReplicaReport>,
    /// True if a member has refused its scan because its index is not complete.
    is_building: bool,
}

impl Query<'_> {
    /// Returns up to `limit` entries of each member. It scans again while members that respond do
    /// not count yet, because they are building the index, recovering or learning of a move.
    pub(super) async fn candidates(
        &self,
        positions: &Intervals,
        limit: usize,
    ) -> Result<Candidates, Failure> {
        let limit = u16::try_from(limit).expect("a scan has at most 1,001 entries");
        let scan =
            IndexScan { index: self.index.hash(self.format), limit, positions: positions.encode() };
        let mut backoff = Backoff::default();
        loop {
            let mut responses = Responses::default();
            let failure = match self.scan_members(&scan, &mut responses).await {
                Ok(receipt) => return Ok(responses.merge(positions, receipt)),
                Err(failure) => failure,
            };
            let epoch = self.coordinator.cluster.view().epoch();
            let delay = backoff.next_delay(BACKOFF_MIN, BACKOFF_MAX);
            let may_succeed = if responses.is_building {
                self.format == IndexFormat::Exact
            } else {
                !responses.are_current(epoch)
            };
            if !may_succeed || self.coordinator.clock.now() + delay >= self.halfway {
                return Err(failure);
            }
            sleep(delay).await;
        }
    }

    /// Scans the members that are up in the level's datacenters until their responses suffice.
    async fn scan_members(
        &self,
        scan: &IndexScan,
        responses: &mut Responses,
    ) -> Result<Receipt, Failure> {
        let cluster = &self.coordinator.cluster;
        let started = self.coordinator.clock.now();
        let replica = &self.coordinator.replica;
        let bucket = self.ctx.bucket;
        let mut route = KeyRoute::for_partition(&replica.buckets, bucket, Partition(0))?;
        let mut pending = FuturesUnordered::new();
        for node in members_to_scan(&route, &coordinate::quorum(&self.quorum, &route)?) {
            let is_up = !cluster.failure_detector.is_down(node);
            responses.report(
                node,
                if is_up { ReplicaOutcome::Pending } else { ReplicaOutcome::Down },
                0,
            );
            if is_up {
                pending.push(async move { (node, self.scan_member(node, scan).await) });
            }
        }
        let mut gap = self.find_gap(&mut route, responses)?;
        while gap.is_some()
            && let Ok(Some((node, result))) = timeout_at(self.ctx.deadline, pending.next()).await
        {
            responses.add(node, result, micros(started, cluster.clock.now()));
            // The partitions before the gap stay complete for as long as the view is the same.
            if route.epoch() != cluster.view().epoch() {
                route = KeyRoute::for_partition(&replica.buckets, bucket, Partition(0))?;
            }
            gap = self.find_gap(&mut route, responses)?;
        }
        let quorum = coordinate::quorum(&self.quorum, &route)?;
        for (node, (_, entries)) in responses.by_node.iter().filter(|_| gap.is_some()) {
            if !is_counted(&route, &quorum, &entries.status(route.partition)) {
                responses
                    .reports
                    .entry(*node)
                    .and_modify(|it| it.outcome = ReplicaOutcome::Unverified);
            }
        }
        let reports = responses.reports.values().take(REPORTS_MAX).cloned().collect();
        let receipt = coordinate::read_receipt(&route, &quorum, reports);
        let Some((received, needed)) = gap else { return Ok(receipt) };
        if responses.is_building {
            return Err(Failure { receipt: Some(Box::new(receipt)), ..building_failure() });
        }
        let detail = format!(
            "only {received} of {needed} required owners of partition {} responded with complete \
             data, and a query needs every partition; try again (`atoll status` shows the nodes \
             that are down or recovering)",
            route.partition
        );
        let failure = Failure::refused(ErrorCode::ReadQuorumNotMet, detail);
        Err(Failure { received, needed, receipt: Some(Box::new(receipt)), ..failure })
    }

    /// Scans one member. On success, the local view is at least as new as the member's.
    async fn scan_member(
        &self,
        node: NodeId,
        scan: &IndexScan,
    ) -> Result<IndexScanReply, CallFailure> {
        let Query { coordinator, ctx, .. } = *self;
        if node == coordinator.cluster.id {
            let scanned =
                secondary_index::scan(&coordinator.replica.indexes, ctx.bucket, scan).await;
            return scanned.map_err(|failure| CallFailure::Refused(Box::new(failure)));
        }
        let mut terms = Policy::REQUEST_IN_VIEW.until(ctx.deadline).bucket(ctx.bucket);
        terms.operation = ctx.operation;
        coordinator.cluster.call(node, scan.clone(), terms).await
    }

    /// Moves `route` on to the first partition that does not meet the level, and returns the
    /// numbers of responses that count and that are needed there. Returns `None` if there is none.
    fn find_gap(
        &self,
        route: &mut KeyRoute,
        responses: &Responses,
    ) -> Result<Option<(u8, u8)>, Failure> {
        let mut quorum = coordinate::quorum(&self.quorum, route)?;
        let is_altering = !route.view.replication(route.on_ring()).is_settled();
        let is_plain = !is_altering && responses.are_current(route.epoch());
        let members = (
            route.epoch(),
            route.bucket,
            quorum,
            Vec::from_iter(responses.by_node.keys().copied()),
        );
        let SufficientSets(sufficient) = &self.coordinator.sufficient_sets;
        if is_plain && sufficient.get(&members).is_some() {
            return Ok(None);
        }
        for partition in route.view.partitions().all().skip(route.partition.index()) {
            route.partition = partition;
            if is_altering {
                quorum = coordinate::quorum(&self.quorum, route)?;
            }
            if let Some(gap) = responses.shortfall(route, &quorum) {
                return Ok(Some(gap));
            }
        }
        if is_plain {
            sufficient.insert(members, ());
        }
        Ok(None)
    }
}

/// Returns the members that can count toward the quorum, beginning with this node.
fn members_to_scan(route: &KeyRoute, quorum: &Quorum) -> Vec<NodeId> {
    let view = &route.view;
    let required = quorum.read_requirements();
    let stored_in = view.replication(route.on_ring()).wider().datacenters;
    let can_count = |datacenter| {
        let mut thresholds = [required.acks, required.owners].into_iter().filter(|it| it.total > 0);
        stored_in.contains(datacenter)
            && thresholds.any(|it| !matches!(it.scope, QuorumScope::Local(id) if id != datacenter))
    };
    let members = view.living_members();
    let mut nodes = Vec::from_iter(members.map(|member| member.id));
    nodes.retain(|node| view.datacenter_of(*node).is_some_and(can_count));
    nodes.sort_by_key(|node| *node != route.local_id);
    nodes
}

impl Responses {
    fn report(&mut self, node: NodeId, outcome: ReplicaOutcome, micros: u32) {
        self.reports
            .insert(node, ReplicaReport { node: node.0, fallback_for: None, outcome, micros });
    }

    fn add(&mut self, node: NodeId, result: Result<IndexScanReply, CallFailure>, micros: u32) {
        let outcome = match result {
            Ok(reply) if let Some(entries) = IndexEntries::decode(&reply.entries) => {
                self.by_node.insert(node, (reply, entries));
                ReplicaOutcome::Current
            }
            Err(CallFailure::Unreachable(_)) => ReplicaOutcome::Down,
            Err(CallFailure::TimedOut) => ReplicaOutcome::Silent,
            Ok(_) | Err(_) => {
                self.is_building |=
                    result.is_err_and(|it| it.code() == Some(ErrorCode::IndexBuilding));
                ReplicaOutcome::Refused
            }
        };
        self.report(node, outcome, micros);
    }

    /// Returns true if every member that has responded is verified and knows this epoch.
    fn are_current(&self, epoch: Epoch) -> bool {
        self.by_node.values().all(|(reply, it)| reply.epoch >= epoch.0 && it.statuses.is_empty())
    }

    /// Returns the counted and the needed responses of a clause that the route's partition does not
    /// meet. A member counts only if it knew the present owners throughout its scan.
    fn shortfall(&self, route: &KeyRoute, quorum: &Quorum) -> Option<(u8, u8)> {
        let changed = route.view.last_changed(route.partition).0;
        let status = |node: &NodeId| {
            let (reply, entries) = self.by_node.get(node)?;
            (reply.epoch >= changed).then(|| entries.status(route.partition))
        };
        let counts = |node: &&NodeId| status(node).is_some_and(|it| is_counted(route, quorum, &it));
        let owners = route.owners(quorum.n());
        let gap = quorum.read_requirements().clauses(owners).iter().find_map(|clause| {
            let counted = if mutation::is_on(Mutation::AnyTwoInMove) {
                owners.all().iter().filter(counts).count()
            } else {
                clause.owners.iter().filter(counts).count()
            };
            (counted < clause.acks.into()).then_some((counted as u8, clause.acks))
        })?;
        // As in a get, no more data can exist once every owner has responded without corruption.
        let is_intact = |node| status(&node).is_some_and(|it| it != RecoveryStatus::Corrupt);
        (!route.owners(route.bucket_n()).all().into_iter().all(is_intact)).then_some(gap)
    }

    /// Adds up the partitions, each as the member with the highest count reports it.
    fn left_out(&self) -> Option<LeftOut> {
        let mut highest = LeftOutByPartition::new();
        for (_, entries) in self.by_node.values() {
            for (partition, counts) in entries.left_out.as_ref()? {
                let known = highest.entry(*partition).or_default();
                *known = cmp::max_by_key(*known, *counts, |it| it.total());
            }
        }
        Some(highest.into_values().fold(LeftOut::default(), LeftOut::plus))
    }

    fn merge(self, positions: &Intervals, receipt: Receipt) -> Candidates {
        let left_out = self.left_out();
        let ends = self.by_node.values().filter_map(|(reply, _)| reply.end.clone());
        let frontier = if mutation::is_on(Mutation::NoFrontier) {
            Intervals { reverse: !positions.reverse, list: Vec::new() }.nearest(ends)
        } else {
            positions.nearest(ends)
        };
        let covered = positions.before(frontier.as_ref());
        let listed = self.by_node.into_values().flat_map(|(_, entries)| entries.positions);
        let mut merged =
            Vec::from_iter(BTreeSet::from_iter(listed.filter(|it| covered.contains(it))));
        if positions.reverse {
            merged.reverse();
        }
        let frontier = frontier.filter(|it| !positions.after(it).list.is_empty());
        Candidates { positions: merged, frontier, receipt, left_out }
    }
}
