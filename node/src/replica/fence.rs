//! Fencing: what was planned before a partition last changed is refused.
//!
//! A move rests on what its leaving owner has promised: from the view on in which the partition is joint it takes no part in
//! anything that was planned before. So each replica asks here before it reads or writes, and so does the coordinator in its
//! own step. The question and the deed stand between the same two awaits, because a view may be adopted at any other time.
//! Whoever has waited asks again before it answers.
//!
//! Changes of other partitions refuse nothing: a plan is as old as the last change of its own partition allows.

use std::time::Duration;

use atoll_ring::{Epoch, MemberState, NodeId, Partition};
use atoll_wire::{BucketId, ErrorCode, Failure};
use tokio::time::Instant;

use crate::{
    cluster::{Cluster, catch_up},
    mutation::{self, Mutation},
    replica::LocalReplica,
};

/// The longest that a request waits for this node to learn a view that others have. Longer than a view takes to come, and
/// half of the time that a request has by default.
const CATCH_UP_LIMIT: Duration = Duration::from_millis(500);

/// Refuses what another node has planned before the partition last changed. Only a client may leave the epoch out: whoever
/// asks a replica has planned.
pub(crate) fn of_others(
    cluster: &Cluster,
    partition: Partition,
    planned: Epoch,
) -> Result<(), Failure> {
    match mutation::is_on(Mutation::SkipFence) {
        true => Ok(()),
        false => check(cluster, partition, planned),
    }
}

/// Refuses what this node itself has planned before the partition last changed.
pub(crate) fn of_own(
    cluster: &Cluster,
    partition: Partition,
    planned: Epoch,
) -> Result<(), Failure> {
    match mutation::is_on(Mutation::SkipFence) || mutation::is_on(Mutation::FenceOthersOnly) {
        true => Ok(()),
        false => check(cluster, partition, planned),
    }
}

fn check(cluster: &Cluster, partition: Partition, planned: Epoch) -> Result<(), Failure> {
    let changed = cluster.view().last_changed(partition);
    if planned >= changed {
        return Ok(());
    }
    Err(stale(format!(
        "planned at epoch {planned}, and partition {partition} changed at {changed}"
    )))
}

/// Refuses what was planned with a view that this node does not know yet. Only strong keys need that: a node that begins to own them drops what it had
/// before, in the commit of the view, and may not drop what it has acknowledged under that view.
pub(crate) fn not_ahead(cluster: &Cluster, planned: Epoch) -> Result<(), Failure> {
    let epoch = cluster.view().epoch();
    match planned <= epoch || mutation::is_on(Mutation::SkipFence) {
        true => Ok(()),
        false => {
            Err(stale(format!("planned at epoch {planned}, and {} knows {epoch}", cluster.id)))
        }
    }
}

/// Whether this node keeps a bucket's keys of the partition, as it knows now: in the old owner set, or in the new one.
pub(crate) fn keeps(replica: &LocalReplica, partition: Partition, bucket: BucketId) -> bool {
    keeps_as(replica, replica.cluster.id, partition, bucket)
}

/// Whether another node does: it is among the first owners, so many of them as the bucket has copies.
pub(crate) fn keeps_as(
    replica: &LocalReplica,
    owner: NodeId,
    partition: Partition,
    bucket: BucketId,
) -> bool {
    let copies = replica.buckets.copies(bucket);
    replica.cluster.view().owners(partition).first(copies).contains(owner)
}

/// Refuses what only an owner may do. Whoever has sent it knows another view; which of the two is the newer one, the epochs
/// beside request and reply tell.
pub(crate) fn owners_only(
    replica: &LocalReplica,
    partition: Partition,
    bucket: BucketId,
) -> Result<(), Failure> {
    match keeps(replica, partition, bucket) || mutation::is_on(Mutation::SkipFence) {
        true => Ok(()),
        false => {
            let (me, epoch) = (replica.cluster.id, replica.cluster.view().epoch());
            let copies = replica.buckets.copies(bucket);
            Err(stale(format!(
                "{me} is none of the first {copies} owners of partition {partition} at epoch {epoch}"
            )))
        }
    }
}

/// Refuses to stand in for a node that is no owner. If whoever asks knows a newer view than we do it may be right.
pub(crate) fn owned_by(
    replica: &LocalReplica,
    owner: NodeId,
    partition: Partition,
    bucket: BucketId,
    planned: Epoch,
) -> Result<(), Failure> {
    let epoch = replica.cluster.view().epoch();
    let detail =
        format!("{owner} does not own the key, of partition {partition}, at epoch {epoch}");
    match keeps_as(replica, owner, partition, bucket) {
        true => Ok(()),
        false if planned > epoch => Err(stale(detail)),
        false => Err(Failure::refused(ErrorCode::Malformed, detail)),
    }
}

/// Refuses to keep anything for others on a node that leaves: it has said, or is about to say, that it keeps nothing, and is
/// let go for that.
pub(crate) fn stays(cluster: &Cluster) -> Result<(), Failure> {
    let view = cluster.view();
    match view.member(cluster.id).map(|member| member.state) {
        Some(MemberState::Active | MemberState::Joining) => Ok(()),
        Some(MemberState::Leaving | MemberState::Dead) | None => {
            Err(stale(format!("{} leaves the ring at epoch {}", cluster.id, view.epoch())))
        }
    }
}

/// A peer speaks of a view that is newer than ours: waits until we have it, but never for long and not past the deadline.
pub(crate) async fn catch_up(cluster: &Cluster, peer: NodeId, epoch: Epoch, deadline: Instant) {
    cluster.heard_epoch(peer, epoch);
    wait_for(cluster, epoch, deadline).await;
}

/// The same, if somebody else has to say who knows that view.
pub(crate) async fn wait_for(cluster: &Cluster, epoch: Epoch, deadline: Instant) {
    let limit = deadline.min(cluster.clock.now() + CATCH_UP_LIMIT);
    catch_up::reached(cluster, epoch, limit).await;
}

fn stale(detail: String) -> Failure {
    Failure { retry_after_ms: 100, ..Failure::refused(ErrorCode::StaleView, detail) }
}
