//! The recovery status of a replica's keys, and the reads in which each status counts.
//!
//! A replica counts toward local levels before it has synchronized with the other datacenters.
//! A local read must see the writes that a majority of the owners in its datacenter acknowledged.
//! Each such write is also on another owner there, provided that there is one and that it has kept
//! its data. A replica that has synchronized with all of them therefore holds it again.

use atoll_ring::{MemberState, NodeId, Partition, PartitionOwners, Quorum, QuorumScope};
use atoll_wire::{BucketId, RecoveryStatus};

use super::{LocalReplica, route::KeyRoute, strong::is_strong};
use crate::mutation::{self, Mutation};

/// Returns the recovery status of a bucket's keys in a partition, apart from corruption.
pub(crate) fn for_bucket(
    replica: &LocalReplica,
    partition: Partition,
    bucket: BucketId,
) -> RecoveryStatus {
    let status = match replica.unverified.covers_partition(partition) {
        true => RecoveryStatus::Recovering,
        false => since_start(replica, partition, bucket),
    };
    refine(replica, partition, bucket, status)
}

/// Returns the extent to which a bucket's keys in this partition have been verified since startup.
fn since_start(replica: &LocalReplica, partition: Partition, bucket: BucketId) -> RecoveryStatus {
    let recovery = &replica.lifecycle.recovery;
    let is_outdated =
        replica.lifecycle.may_be_outdated() && !mutation::is_on(Mutation::SkipRecovery);
    if recovery.is_complete() && !is_outdated {
        return RecoveryStatus::Verified;
    }
    let (view, is_strong) = (replica.cluster.view(), is_strong(replica, bucket));
    let owners = view.owners(partition).of(replica.buckets.replication(bucket));
    match recovery.status(partition, owners) {
        _ if is_strong && !replica.lifecycle.has_lost_data() && recovery.is_witnessed(owners) => {
            RecoveryStatus::Verified
        }
        _ if is_outdated => RecoveryStatus::Unconfirmed,
        RecoveryStatus::Partial if is_strong => RecoveryStatus::Verified,
        recovery_status => recovery_status,
    }
}

/// Returns the status of a bucket's keys in a partition, given their status with respect to all
/// owners. The two differ if only owners in other datacenters remain to be synchronized with.
fn refine(
    replica: &LocalReplica,
    partition: Partition,
    bucket: BucketId,
    status: RecoveryStatus,
) -> RecoveryStatus {
    let refined = match status {
        RecoveryStatus::Recovering => RecoveryStatus::RecoveringRemotely,
        RecoveryStatus::Unconfirmed => RecoveryStatus::UnconfirmedRemotely,
        RecoveryStatus::Partial => RecoveryStatus::PartialRemotely,
        _ => return status,
    };
    let (view, me) = (replica.cluster.view(), replica.cluster.id);
    if !view.has_several_datacenters() || is_strong(replica, bucket) {
        return status;
    }
    let owners = view.owners(partition).of(replica.buckets.replication(bucket));
    let (PartitionOwners::One(owners), Some(datacenter)) = (owners, owners.datacenter_of(me))
    else {
        return status; // The partition is moving.
    };
    let local = owners.in_datacenter(datacenter);
    let is_synchronized = |peer: NodeId| {
        view.member(peer).is_some_and(|member| member.state != MemberState::Dead)
            && replica.unverified.has_recovered_from(partition, peer)
            && replica.lifecycle.recovery.has_synchronized(partition, peer)
    };
    let is_recovered = local.len() > 1
        && local.iter().all(|owner| *owner == me || is_synchronized(*owner))
        && (!replica.lifecycle.may_be_outdated()
            || replica.cluster.view_confirmation.is_confirmed_locally(me, &view));
    match is_recovered {
        false => status,
        true if local.len() == owners.len() => RecoveryStatus::Verified,
        true => refined,
    }
}

impl KeyRoute {
    /// Returns how a response with this status counts in a read with this quorum: as `Verified`,
    /// `Unconfirmed`, `Recovering` or `Corrupt`.
    pub(crate) fn status_for(&self, quorum: &Quorum, status: RecoveryStatus) -> RecoveryStatus {
        status_for(self.bucket_n(), quorum, status)
    }
}

fn status_for(bucket_n: u8, quorum: &Quorum, status: RecoveryStatus) -> RecoveryStatus {
    use RecoveryStatus::{
        Corrupt, Partial, PartialRemotely, Recovering, RecoveringRemotely, Unconfirmed,
        UnconfirmedRemotely, Verified,
    };
    if status == Verified {
        return Verified;
    }
    let requirements = quorum.read_requirements();
    let scopes = || {
        let thresholds = [requirements.acks, requirements.owners].into_iter();
        thresholds.filter(|threshold| threshold.total > 0).map(|threshold| threshold.scope)
    };
    let is_local = scopes().all(|scope| matches!(scope, QuorumScope::Local(_)))
        || mutation::is_on(Mutation::CountLocalRecoveryEverywhere);
    let is_global = scopes().all(|scope| scope == QuorumScope::Global)
        || mutation::is_on(Mutation::CountPartialRecoveryLocally);
    // False if the read must see writes that no majority of its scope has acknowledged.
    let meets_only_majorities = quorum.n() == bucket_n
        && (requirements.owners.scope != QuorumScope::Global
            || quorum.pr() <= quorum.replicas().div_ceil(2));
    match status {
        RecoveringRemotely | UnconfirmedRemotely | PartialRemotely if is_local => Verified,
        PartialRemotely if meets_only_majorities => Verified,
        Partial if is_global && meets_only_majorities => Verified,
        Partial | PartialRemotely | Unconfirmed | UnconfirmedRemotely => Unconfirmed,
        Recovering | RecoveringRemotely => Recovering,
        Verified | Corrupt => status,
    }
}
