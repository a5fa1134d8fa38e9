//! The leader side of a garbage collection round. The leader is the live member with the lowest
//! node ID.
//!
//! ```text
//!   propose   owners        report the watermarks that their tombstones need
//!   fence     live members  reject changes below them; check for hints and orphaned rows
//!   compare   owners        fetch the data of every other owner and fsync it
//!   confirm   owners        check that no data was lost since the fence
//!   raise     owners        raise the watermarks
//! ```
//!
//! Each step starts after all live members have finished the previous one. A shard that any member
//! cannot verify is deferred to the next round.
//!
//! **Safety.** An actor assigns its counters in order, and a proposed watermark ends at a counter
//! contained in a tombstone, so every event below it was created before the round. An acknowledged
//! event is on some disk. After the fence it is on an owner's disk, and after the comparison it is
//! on every owner's disk. If an event is not on any disk, the fence prevents it from being
//! acknowledged later.
//!
//! A member that is down may hold hints too; [`super::absent`] selects the shards in which none of
//! them can be the only copy of an event. Every owner of a shard takes part and follows one round
//! at a time, so the leader does not need to be elected.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use atoll_antientropy::GcWatermark;
use atoll_ring::{NodeId, Partition, View};
use atoll_wire::{GcBlocker, GcReply, GcRequest, GcStep, ShardWatermarks};
use futures_util::future::try_join_all;
use tokio::time::sleep;

use super::{
    BlockedPartitions, GarbageCollector, GcStepError, RING_CHANGING, absent, call_member, leader,
    partition_ranges, step_request, ungroup,
};
use crate::cluster::probe_schedule;

/// The delay before the fence is the GC period divided by this. It lets in-flight changes arrive
/// instead of being rejected.
const FENCE_DELAY_DIVISOR: u32 = 4;

/// Number of times per GC period that the leader polls for finished comparisons.
const POLLS_PER_PERIOD: u32 = 16;

/// Runs a round every period while this node is the leader. Never returns.
///
/// A round contacts every member. In a large cluster in which no member reports tombstones, the
/// leader therefore skips periods. The remaining rounds find owners that have missed a watermark.
pub(crate) async fn leader_loop(collector: Arc<GarbageCollector>, period: Duration) {
    let cluster = &collector.cluster;
    let mut number = collector.replica.lifecycle.start_id();
    let mut blocked = BlockedPartitions::new();
    let mut idle_periods = 0;
    loop {
        sleep(period).await;
        let previous = std::mem::take(&mut blocked);
        let is_requested = std::mem::take(&mut collector.state.lock().is_round_requested);
        if leader(cluster) != cluster.id {
            continue;
        }
        idle_periods += 1;
        let has_work = is_requested || collector.needs_round() || !previous.is_empty();
        if !has_work && idle_periods < probe_schedule::slowdown(&cluster.view()) {
            continue;
        }
        idle_periods = 0;
        for (first, last) in partition_ranges(&collector.replica) {
            number = number.wrapping_add(1);
            let mut round = GcRound {
                collector: &collector,
                view: cluster.view(),
                absent: absent::down_members(cluster),
                number,
                partitions: (first, last),
                watermarks: ShardWatermarks::new(),
                to_report: GcBlocker::group(previous.range(Partition(first)..=Partition(last))),
                blocked: &mut blocked,
            };
            if let Err(reason) = round.run(period).await {
                for partition in first..=last {
                    blocked.entry(Partition(partition)).or_insert_with(|| reason.to_string());
                }
            }
        }
    }
}

struct GcRound<'a> {
    collector: &'a Arc<GarbageCollector>,
    view: Arc<View>,
    /// The members that do not take part.
    absent: Vec<NodeId>,
    number: u64,
    partitions: (u16, u16),
    /// The watermarks to raise. Each step may remove shards.
    watermarks: ShardWatermarks,
    /// The conditions that blocked the previous round. Members show them in their status.
    to_report: Vec<GcBlocker>,
    /// The partitions that this round skips.
    blocked: &'a mut BlockedPartitions,
}

type StepResponses = BTreeMap<NodeId, (GcReply, ShardWatermarks)>;

impl GcRound<'_> {
    async fn run(&mut self, period: Duration) -> Result<(), GcStepError> {
        self.propose().await?;
        if self.watermarks.is_empty() {
            return Ok(());
        }
        sleep(period / FENCE_DELAY_DIVISOR).await;
        self.retain_verified(self.call_all(GcStep::Fence).await?);
        while self.call_all(GcStep::Compare).await?.values().any(|(response, _)| response.pending) {
            sleep(period / POLLS_PER_PERIOD).await;
        }
        // Confirm: an owner that finished early may have lost a record before the last owner
        // fetched it.
        self.retain_verified(self.call_all(GcStep::Compare).await?);
        self.call_all(GcStep::Raise).await.map(drop)
    }

    /// Selects the shards in which an owner lacks a watermark that a tombstone needs or that
    /// another owner has.
    async fn propose(&mut self) -> Result<(), GcStepError> {
        let current = self.call_all(GcStep::Watermarks).await?;
        let required = self.call_all(GcStep::Propose).await?;
        let mut highest = ShardWatermarks::new();
        for (shard, watermark) in
            current.values().chain(required.values()).flat_map(|(_, watermarks)| watermarks)
        {
            highest.entry(*shard).or_default().join(watermark);
        }
        for (shard, watermark) in highest {
            let partition = shard.partition;
            let has_watermark = |owner| {
                current.get(owner).and_then(|(_, watermarks)| watermarks.get(&shard))
                    == Some(&watermark)
            };
            if self.view.bucket_owners(partition, shard.on_ring()).all().iter().all(has_watermark) {
                continue;
            }
            let me = self.collector.cluster.id;
            let reason =
                if let Some(reason) = absent::find_needed(&self.view, me, &self.absent, shard) {
                    reason
                } else if self.view.moves().contains_key(&partition) {
                    "the partition is moving".into()
                } else if watermark.context().intervals() > GcWatermark::ACTORS_MAX {
                    let limit = GcWatermark::ACTORS_MAX;
                    format!("more than {limit} node incarnations have written to the partition")
                } else {
                    self.watermarks.insert(shard, watermark);
                    continue;
                };
            self.blocked.entry(partition).or_insert(reason);
        }
        Ok(())
    }

    /// Keeps only the shards that every member listed in its response.
    fn retain_verified(&mut self, responses: StepResponses) {
        for (member, (response, verified)) in responses {
            self.watermarks.retain(|shard, _| verified.contains_key(shard));
            for (partition, reason) in ungroup(&response.blockers) {
                self.blocked.entry(partition).or_insert_with(|| format!("{member} {reason}"));
            }
        }
    }

    async fn call_all(&self, step_kind: GcStep) -> Result<StepResponses, GcStepError> {
        if self.collector.cluster.view().epoch() != self.view.epoch() {
            return Err(GcStepError::Refused(self.collector.cluster.id, RING_CHANGING.into()));
        }
        let request = GcRequest {
            absent: self.absent.iter().map(|member| member.0).collect(),
            blockers: match step_kind {
                GcStep::Watermarks => self.to_report.clone(),
                _ => Vec::new(),
            },
            ..step_request(step_kind, self.number, self.partitions, &self.watermarks)
        };
        let members: Vec<NodeId> =
            self.view.member_ids().filter(|id| !self.absent.contains(id)).collect();
        let calls: Vec<_> = members
            .iter()
            .map(|member| call_member(self.collector, *member, request.clone()))
            .collect();
        Ok(members.into_iter().zip(try_join_all(calls).await?).collect())
    }
}
