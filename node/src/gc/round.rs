//! The leader side of a garbage collection round. The leader is the member with the lowest node ID.
//!
//! ```text
//!   propose   owners        report the watermarks that their tombstones need
//!   fence     all members   reject changes below them; check for hints and orphaned rows
//!   compare   owners        fetch the data of every other owner and fsync it
//!   confirm   owners        check that no data was lost since the fence
//!   raise     owners        raise the watermarks
//! ```
//!
//! Each step starts after all members have finished the previous one. A shard that any member
//! cannot verify is deferred to the next round.
//!
//! **Safety.** An actor assigns its counters in order, and a proposed watermark ends at a counter
//! contained in a tombstone, so every event below it was created before the round. An acknowledged
//! event is on some disk. After the fence it is on an owner's disk, and after the comparison it is
//! on every owner's disk. If an event is not on any disk, the fence prevents it from being
//! acknowledged later.
//!
//! Any member may hold a hint, so a round requires all members. For the same reason, the leader
//! does not need to be elected.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use atoll_antientropy::GcWatermark;
use atoll_ring::{NodeId, View};
use atoll_wire::{
    GcReply, GcRequest, GcStep, Shard, ShardWatermarks, limits::ROUND_PARTITIONS_MAX,
};
use futures_util::future::try_join_all;

use super::{
    GarbageCollector, GcStepError, RING_CHANGING, call_member, describe_absent_members, leader,
    step_request,
};

/// The delay before the fence is the GC period divided by this. It lets in-flight changes arrive
/// instead of being rejected.
const FENCE_DELAY_DIVISOR: u32 = 4;

/// Number of times per GC period that the leader polls for finished comparisons.
const POLLS_PER_PERIOD: u32 = 16;

/// Runs a round every period while this node is the leader and all members are up. Never returns.
pub(crate) async fn leader_loop(collector: Arc<GarbageCollector>, period: Duration) {
    let (mut number, mut blocker) = (collector.replica.lifecycle.start_id(), String::new());
    loop {
        tokio::time::sleep(period).await;
        if leader(&collector.cluster) != collector.cluster.id
            || describe_absent_members(&collector.cluster).is_some()
        {
            continue;
        }
        let reported = std::mem::take(&mut blocker);
        for first in
            collector.cluster.view().partitions().all().step_by(ROUND_PARTITIONS_MAX.into())
        {
            number = number.wrapping_add(1);
            let mut round = GcRound {
                collector: &collector,
                view: collector.cluster.view(),
                number,
                partitions: (first.0, first.0 + (ROUND_PARTITIONS_MAX - 1)),
                watermarks: ShardWatermarks::new(),
                last_blocker: &reported,
                blocker: &mut blocker,
            };
            if let Err(reason) = round.run(period).await {
                blocker = reason.to_string();
                break;
            }
        }
    }
}

struct GcRound<'a> {
    collector: &'a Arc<GarbageCollector>,
    view: Arc<View>,
    number: u64,
    partitions: (u16, u16),
    /// The watermarks to raise. Each step may remove shards.
    watermarks: ShardWatermarks,
    /// The reason that the previous rounds were blocked. Members show it in their status.
    last_blocker: &'a str,
    /// The reason that this round is blocked.
    blocker: &'a mut String,
}

type StepResponses = BTreeMap<NodeId, (GcReply, ShardWatermarks)>;

impl GcRound<'_> {
    async fn run(&mut self, period: Duration) -> Result<(), GcStepError> {
        self.propose().await?;
        if self.watermarks.is_empty() {
            return Ok(());
        }
        tokio::time::sleep(period / FENCE_DELAY_DIVISOR).await;
        self.retain_verified(self.call_all(GcStep::Fence).await?);
        while self.call_all(GcStep::Compare).await?.values().any(|(response, _)| response.pending) {
            tokio::time::sleep(period / POLLS_PER_PERIOD).await;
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
            let Shard { partition, copies } = shard;
            let has_watermark = |owner| {
                current.get(owner).and_then(|(_, watermarks)| watermarks.get(&shard))
                    == Some(&watermark)
            };
            if self.view.owners(partition).first(copies).all().iter().all(has_watermark) {
                continue;
            }
            if self.view.moves().contains_key(&partition) {
                *self.blocker = format!("partition {partition} is moving");
            } else if watermark.context().intervals() > GcWatermark::ACTORS_MAX {
                *self.blocker = format!(
                    "more than {} node incarnations have written to partition {partition}",
                    GcWatermark::ACTORS_MAX
                );
            } else {
                self.watermarks.insert(shard, watermark);
            }
        }
        Ok(())
    }

    /// Keeps only the shards that every member listed in its response.
    fn retain_verified(&mut self, responses: StepResponses) {
        for (member, (response, verified)) in responses {
            self.watermarks.retain(|shard, _| verified.contains_key(shard));
            if !response.blocked_reason.is_empty() {
                *self.blocker = format!("{member} {}", response.blocked_reason);
            }
        }
    }

    async fn call_all(&self, step_kind: GcStep) -> Result<StepResponses, GcStepError> {
        if self.collector.cluster.view().epoch() != self.view.epoch() {
            return Err(GcStepError::Refused(self.collector.cluster.id, RING_CHANGING.into()));
        }
        let request = step_request(step_kind, self.number, self.partitions, &self.watermarks);
        let request = GcRequest { blocked_reason: self.last_blocker.into(), ..request };
        let members: Vec<NodeId> = self.view.members().iter().map(|member| member.id).collect();
        let calls: Vec<_> = members
            .iter()
            .map(|member| call_member(self.collector, *member, request.clone()))
            .collect();
        Ok(members.into_iter().zip(try_join_all(calls).await?).collect())
    }
}
