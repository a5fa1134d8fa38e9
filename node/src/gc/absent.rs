//! Garbage collection while members are down.
//!
//! A member that is down may hold hints and orphaned rows of shards that it does not own. Its
//! obsolete values are harmless, because the owners' watermarks reject them. The risk is a live
//! value of which it has the only copy: a watermark that covers its dot would reject it too.
//!
//! A coordinator stores each of its events, and deletes its copy only after an owner has fsynced
//! it. An event therefore exists only on an absent member in two cases:
//!
//! 1. Its coordinator is absent as well, or has been removed.
//! 2. Its coordinator or an owner has lost data since the event was sent to the absent member.
//!
//! To rule them out, every node regularly obtains a *handoff report* from each member: the
//! partitions of which the member holds nothing for other nodes, and the dots that it has assigned
//! there. A round covers an absent member's dots only up to its report (1). A node discards its
//! reports whenever it may have lost data, so a report shows that the member has delivered whatever
//! it received before the loss (2). Reports survive a clean stop, but not a crash.
//!
//! None of this applies to a shard that [needs all members](Shard::needs_all_members). An absent
//! member may have coordinated a write there that only the tombstone itself can suppress.
//!
//! A member never coordinates or stores a write of a bucket that has always been pinned to other
//! datacenters, so its absence does not affect the shards of such buckets.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::RangeInclusive,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use atoll_antientropy::{CausalContext, GcWatermark};
use atoll_ring::{DatacenterId, DatacenterSet, Epoch, NodeId, Partition, View};
use atoll_wire::{GcStep, Shard, ShardWatermarks, relay::hinted_datacenter};
use itertools::Itertools;
use parking_lot::MutexGuard;
use serde::{Deserialize, Serialize};
use tokio::{time::Instant, time::sleep};

use super::{GarbageCollector, call_member, partition_ranges, step_request};
use crate::{
    cluster::{Cluster, probe_schedule},
    config::RECOVERY_DELAY,
    mutation::{self, Mutation},
    replica::{
        LocalReplica,
        watermarks::{datacenters_of, owns},
    },
    storage::{Keyspace, RowWrite, StoreError, meta, rows},
    threads::{self, Scope},
};

/// For this many GC periods after a start, a missing report is requested at short intervals.
const STARTUP_PERIODS: u32 = 4;

/// Number of requests per GC period during that time.
const STARTUP_REQUESTS_PER_PERIOD: u32 = 64;

/// The handoff reports that this node has obtained since it last may have lost data.
#[derive(Default)]
pub(super) struct HandoffReports {
    by_member: BTreeMap<NodeId, HandoffReport>,
    /// The value under which the reports were obtained; `None` before the first use.
    losses: Option<LossCounters>,
    /// Writes that were in flight during a loss may reach other members until this time.
    valid_from: Option<Instant>,
}

/// Values that change when a running node finds that it has lost a record or a hint.
#[derive(Clone, Copy, PartialEq, Eq)]
struct LossCounters {
    continuity: u64,
    corrupt_rows: u64,
    has_lost_data: bool,
}

/// The accumulated reports of one member.
#[derive(Clone, Serialize, Deserialize)]
struct HandoffReport {
    /// The epoch of the latest report. It does not apply to partitions that have changed since.
    epoch: Epoch,
    /// The members in that epoch.
    members: Vec<NodeId>,
    /// The partitions of which the member had hints or orphaned rows in every report.
    pending: BTreeSet<Partition>,
    /// The member's own dots that it has delivered, in partitions where it can be a fallback.
    delivered: BTreeMap<Partition, GcWatermark>,
}

impl HandoffReport {
    fn covers(&self, view: &View, partition: Partition) -> bool {
        view.last_changed(partition) <= self.epoch && !self.pending.contains(&partition)
    }
}

/// The value of [`rows::HANDOFF_REPORTS`].
#[derive(Serialize, Deserialize)]
struct SavedReports {
    /// The start ID, incarnation and corruption count of the process that stopped.
    process: (u64, u32, u64),
    by_member: BTreeMap<NodeId, HandoffReport>,
}

/// Locks the reports, after discarding them if this node has lost data.
fn reports(collector: &GarbageCollector) -> MutexGuard<'_, HandoffReports> {
    let replica = &collector.replica;
    let losses = LossCounters {
        continuity: replica.continuity(),
        corrupt_rows: replica.trust.corrupt_count(),
        has_lost_data: replica.trust.has_lost_data(),
    };
    let mut reports = collector.reports.lock();
    let has_lost = match reports.losses.replace(losses) {
        Some(before) => before != losses,
        None => losses.has_lost_data || losses.corrupt_rows > 0,
    };
    if has_lost && !mutation::is_on(Mutation::TrustAbsentMember) {
        reports.by_member.clear();
        reports.valid_from = Some(collector.clock.now() + RECOVERY_DELAY);
    }
    reports
}

/// Returns the write that keeps the reports across a clean stop.
pub(crate) fn save_reports(collector: &GarbageCollector) -> Option<RowWrite> {
    let lifecycle = &collector.replica.lifecycle;
    let guard = collector.replica.disk.guard();
    let process = (lifecycle.start_id(), lifecycle.incarnation(), guard.damage_count());
    let saved = SavedReports { process, by_member: reports(collector).by_member.clone() };
    (!saved.by_member.is_empty()).then(|| meta::write_value(rows::HANDOFF_REPORTS, &saved))
}

/// Loads the reports that the previous process saved, unless data may have been lost since, or the
/// disk may have been rolled back.
pub(crate) fn load_reports(collector: &GarbageCollector) -> Result<(), StoreError> {
    let lifecycle = &collector.replica.lifecycle;
    let disk = &collector.replica.disk;
    let sealed = disk.get(Keyspace::Meta, &rows::HANDOFF_REPORTS.into())?;
    let saved = sealed
        .and_then(|sealed| meta::open_value::<SavedReports>(rows::HANDOFF_REPORTS, &sealed).ok());
    let previous =
        (lifecycle.boot_info.previous.id, lifecycle.incarnation(), disk.guard().damage_count());
    let mut reports = reports(collector);
    if let Some(saved) = saved.filter(|saved| saved.process == previous)
        && reports.valid_from.is_none()
        && collector.replica.trust.may_rely_on_disk()
    {
        reports.by_member = saved.by_member;
    }
    Ok(())
}

/// Keeps the report of one member current. Returns when the member has left the cluster.
pub(crate) async fn report_loop(
    collector: Arc<GarbageCollector>,
    member: NodeId,
    period: Duration,
) {
    let cluster = &collector.cluster;
    let started_at = collector.clock.now();
    let mut refresh_at = started_at;
    if cluster.is_large() {
        // Spread the requests over one period, because all members may have started together.
        let (position, peers) = probe_schedule::position(&cluster.view(), cluster.id, member);
        sleep(period * position / peers).await;
    }
    while cluster.view().member(member).is_some() {
        let is_starting = collector.clock.now() < started_at + period * STARTUP_PERIODS;
        let is_complete = reports(&collector).by_member.get(&member).is_some_and(|report| {
            report.epoch == cluster.view().epoch() && report.pending.is_empty()
        });
        // The failure detector may not know yet that a member has just started.
        let is_reachable =
            (is_starting && !cluster.is_large()) || cluster.failure_detector.is_up(member);
        if is_reachable && (!is_complete || collector.clock.now() >= refresh_at) {
            request_report(&collector, member).await;
            // This amounts to one request per node and period, whatever the size of the cluster.
            let members = u32::try_from(cluster.others().len()).unwrap_or(u32::MAX);
            refresh_at = collector.clock.now() + period * members;
        }
        let is_missing = !reports(&collector).by_member.contains_key(&member);
        let divisor = if is_starting && is_missing { STARTUP_REQUESTS_PER_PERIOD } else { 1 };
        let slowdown = probe_schedule::slowdown(&cluster.view());
        sleep(period / (divisor / slowdown).max(1)).await;
    }
    reports(&collector).by_member.remove(&member);
}

/// Requests a member's report and adds it to the earlier ones. Returns `None` on failure.
async fn request_report(collector: &Arc<GarbageCollector>, member: NodeId) -> Option<()> {
    let view = collector.cluster.view();
    let losses = {
        let reports = reports(collector);
        let is_settled = reports.valid_from.is_none_or(|from| collector.clock.now() >= from);
        reports.losses.filter(|_| is_settled)?
    };
    let mut clean = BTreeMap::new();
    for range in partition_ranges(&collector.replica) {
        let request = step_request(GcStep::Report, 0, range, &ShardWatermarks::new());
        let (_, shards) = call_member(collector, member, request).await.ok()?;
        clean.extend(shards.into_iter().map(|(shard, dots)| (shard.partition, dots)));
    }
    let is_same_view = collector.cluster.view().epoch() == view.epoch();
    let mut reports = reports(collector);
    if clean.is_empty() || !is_same_view || reports.losses != Some(losses) {
        return None;
    }
    // The events of a removed member may exist only in hints that arrived after the older report.
    let is_usable =
        |older: &HandoffReport| older.members.iter().all(|node| view.member(*node).is_some());
    let older = reports.by_member.remove(&member).filter(is_usable);
    let is_pending = |partition: &Partition| {
        !clean.contains_key(partition)
            && older.as_ref().is_none_or(|older| !older.covers(&view, *partition))
    };
    let pending = view.partitions().all().filter(is_pending).collect();
    let mut delivered = older.map_or_default(|older| older.delivered);
    for (partition, dots) in clean.into_iter().filter(|(_, dots)| !dots.is_none()) {
        delivered.entry(partition).or_default().join(&dots);
    }
    let members = view.member_ids().collect();
    let report = HandoffReport { epoch: view.epoch(), members, pending, delivered };
    reports.by_member.insert(member, report);
    Some(())
}

/// Builds this node's reply to [`GcStep::Report`] under the view of `epoch`.
pub(super) fn build_report(
    replica: &LocalReplica,
    range: RangeInclusive<Partition>,
    epoch: Epoch,
) -> ShardWatermarks {
    let view = replica.cluster.view();
    let incarnation = replica.lifecycle.incarnation_state();
    let mut report = ShardWatermarks::new();
    // The dots come first: the hint of each is stored in the step that assigns it.
    for partition in view.partitions().all().filter(|partition| range.contains(partition)) {
        let dots = match view.owners(partition).min_n(replica.cluster.id) {
            Some(1) => GcWatermark::NONE, // It owns every shard that it can have hints of.
            _ => Scope::Partition(partition).run(|| incarnation.reservations.issued(partition)),
        };
        let datacenters = DatacenterSet::ALL;
        report.insert(
            Shard { partition, copies: 1, datacenters, needs_all_members: false, altered: None },
            dots,
        );
    }
    let hinted = partitions_with_hints(replica);
    report.retain(|Shard { partition, .. }, _| {
        !hinted.contains_key(partition) && !replica.orphans().may_exist(*partition, epoch)
    });
    report
}

/// Returns the partitions for which this node has hints, including queued ones, each with the
/// datacenters to which they may be addressed. It reads no rows, because all members request a
/// report at once when an outage ends.
pub(super) fn partitions_with_hints(replica: &LocalReplica) -> BTreeMap<Partition, DatacenterSet> {
    let counted_at = replica.hints.counted_at.load(Ordering::SeqCst);
    let mut found = BTreeMap::new();
    for target in replica.hints.targets() {
        let datacenter =
            hinted_datacenter(target).or_else(|| replica.cluster.view().datacenter_of(target));
        let addressed = datacenter.map_or(DatacenterSet::ALL, DatacenterSet::only);
        for partition in replica.hints.partitions(target) {
            let datacenters = found.entry(partition).or_insert(addressed);
            *datacenters = datacenters.union(addressed);
        }
    }
    if counted_at != replica.disk.guard().damage_count() {
        // Until the hints are counted again, any partition may have some.
        found.extend(replica.cluster.view().partitions().all().map(|it| (it, DatacenterSet::ALL)));
    }
    threads::wait_for_steps(); // The deletion of every hint that is no longer counted is queued.
    found
}

/// Returns the other members that this node cannot reach.
pub(super) fn down_members(cluster: &Cluster) -> Vec<NodeId> {
    cluster.others().into_iter().filter(|other| !cluster.failure_detector.is_up(*other)).collect()
}

/// Returns the absent members that may hold data of a shard: those in its datacenters.
fn in_datacenters_of(view: &View, me: NodeId, absent: &[NodeId], shard: Shard) -> Vec<NodeId> {
    let datacenters = match view.datacenter_of(me) {
        Some(own) if mutation::is_on(Mutation::CollectWithinDatacenter) => DatacenterSet::only(own),
        _ => datacenters_of(view, shard),
    };
    let may_hold =
        |member: &NodeId| view.datacenter_of(*member).is_none_or(|id| datacenters.contains(id));
    absent.iter().copied().filter(may_hold).collect()
}

/// Names the absent members without which no round can include the shard, if there are any.
pub(super) fn find_needed(
    view: &View,
    me: NodeId,
    absent: &[NodeId],
    shard: Shard,
) -> Option<String> {
    let absent = &in_datacenters_of(view, me, absent, shard);
    let is_cut_off = |id: &DatacenterId| {
        let mut members = view.member_ids().filter(|node| view.datacenter_of(*node) == Some(*id));
        members.all(|member| absent.contains(&member) && !view.is_dead(member))
    };
    let storing = view.bucket_owners(shard.partition, shard.on_ring()).datacenters();
    if let Some(id) = storing.iter().find(is_cut_off) {
        let name = view.datacenter_names(DatacenterSet::only(id));
        return Some(format!(
            "datacenter {name} is unreachable; collection resumes when it returns"
        ));
    }
    let owners: Vec<NodeId> =
        absent.iter().copied().filter(|member| owns(view, *member, shard)).collect();
    if !owners.is_empty() {
        return Some(advice(view, &owners));
    }
    let needs_all = shard.needs_all_members && !mutation::is_on(Mutation::CollectStampsWhileAbsent);
    (needs_all && !absent.is_empty()).then(|| {
        let advice = advice(view, absent);
        format!("{advice}; `lww`, `map` and `counter` buckets need all members")
    })
}

/// Checks that raising a shard's watermark to `proposed` covers no event that exists only on the
/// absent members, as far as this node is responsible. Otherwise returns the reason, which the
/// leader puts after this node's name.
pub(super) fn find_risk(
    collector: &GarbageCollector,
    absent: &[NodeId],
    shard: Shard,
    proposed: &GcWatermark,
) -> Option<String> {
    let me = collector.cluster.id;
    let view = collector.cluster.view();
    let absent = in_datacenters_of(&view, me, absent, shard);
    let is_owner = owns(&view, me, shard);
    if !is_owner && proposed.context().iter().all(|interval| interval.actor.node != me.0) {
        return None; // Any other event that this node has held is also on its coordinator.
    }
    let new_dots = if is_owner && !mutation::is_on(Mutation::CoverAbsentDots) {
        proposed.context().without(collector.replica.watermarks.get(shard).context())
    } else {
        CausalContext::new()
    };
    let reports = reports(collector);
    absent.iter().find_map(|member| {
        let report = reports.by_member.get(member);
        let Some(report) = report.filter(|report| report.covers(&view, shard.partition)) else {
            return (!mutation::is_on(Mutation::TrustAbsentMember)).then(|| {
                format!(
                    "has not confirmed since its last crash, data loss or partition move that \
                     {member} holds no undelivered writes; {}",
                    advice(&view, &[*member])
                )
            });
        };
        // Dots that the member itself has lost may still be in the hints of another absent member.
        let delivered = report.delivered.get(&shard.partition).filter(|_| absent.len() == 1);
        let unknown = new_dots.without(delivered.unwrap_or(&GcWatermark::NONE).context());
        let coordinator =
            unknown.iter().map(|interval| NodeId(interval.actor.node)).find(|node| {
                absent.contains(node)
                    || (view.member(*node).is_none() && report.members.contains(node))
            })?;
        Some(format!(
            "has tombstones of writes that {coordinator} coordinated, and {member} may hold others \
             that are undelivered; {}",
            advice(&view, &[*member])
        ))
    })
}

/// Tells the operator what to do about absent members.
fn advice(view: &View, absent: &[NodeId]) -> String {
    let (dead, down): (Vec<&NodeId>, Vec<&NodeId>) =
        absent.iter().partition(|id| view.is_dead(**id));
    let (nodes, advice) = if down.is_empty() {
        (dead, "must finish leaving the ring first (see `atoll ring moves`)")
    } else {
        (
            down,
            "must be started or reconnected before the next round; use `atoll cluster leave \
             --dead` only for a node that is permanently lost",
        )
    };
    let names = nodes.iter().join(" and ");
    format!("{names} {advice}")
}
