//! What a node answers about buckets: which there are, that one is created, altered, dropped, and who may use them.
//!
//! A change is made here alone, kept, and told to everybody within reach before the answer leaves; the answer says who has
//! it. Whoever was out of reach hears of it later ([`super::gossip`]). Nobody votes: what two sides decide differently is
//! joined when they meet.

use std::sync::Arc;

use atoll_transport::Caller;
use atoll_wire::{
    AccessChange, BadGrant, BucketChange, BucketChanged, BucketId, Buckets as BucketsReply,
    BucketsQuery, Change, ErrorCode, Failure, Reply, Role,
    bucket::{Refused, Registry},
};
use bytes::Bytes;
use tokio::time::Instant;

use super::gossip;
use crate::{
    audit::AuditLog,
    replica::{
        LocalReplica,
        permissions::{self, Permissions},
        stopping,
        strong::revision_floor,
    },
    request::failed,
    storage::commit::Ticket,
};

/// Answers a query. Nodes and operators are told who may do what, users what they may do themselves.
pub(crate) fn all(replica: &LocalReplica, query: &BucketsQuery, caller: &Caller) -> Reply {
    let digest = replica.buckets.digest();
    if query.have == digest {
        return Reply::Buckets(BucketsReply { digest, registry: Bytes::new() });
    }
    let mut registry = replica.buckets.registry();
    if !caller.holder.roles.contains(Role::Node) && !caller.holder.roles.contains(Role::Operator) {
        let own = registry.access().concerning(&caller.holder.name);
        registry.set_access(own);
    }
    Reply::Buckets(BucketsReply { digest, registry: registry.encode().into() })
}

/// Makes a change, or takes over what another node knows.
pub(crate) async fn change(
    replica: Arc<LocalReplica>,
    permissions: Arc<Permissions>,
    caller: Caller,
    asked: BucketChange,
    deadline: Instant,
) -> Reply {
    if let Change::Access(change) = &asked.change
        && !matches!(change, AccessChange::Revoke(_))
    {
        // The change must supersede the newest version of a grant, which only a peer may have.
        let now = replica.clock.now();
        let limit = gossip::ANSWER_LIMIT.min(deadline.saturating_duration_since(now) / 3);
        gossip::pull_all(&replica, now + limit).await;
    }
    let me = replica.cluster.id;
    if let Err(refusal) = permissions::may_change(&permissions, &caller, &asked.change, me) {
        return failed(refusal);
    }
    let made = match &asked.change {
        Change::Join => take_over(&replica, permissions.audit(), &caller, &asked.registry).await,
        Change::Access(change) => make_access(&replica, change, asked.asked_ms, deadline).await,
        Change::Create(_) | Change::Alter(..) | Change::Drop(_) => {
            make(&replica, &asked.change, deadline).await
        }
    };
    made.map_or_else(failed, Reply::BucketChanged)
}

async fn take_over(
    replica: &LocalReplica,
    audit: Option<&AuditLog>,
    caller: &Caller,
    registry: &Bytes,
) -> Result<BucketChanged, Failure> {
    let registry = Registry::decode(registry, replica.cluster.view().bucket_n())
        .map_err(|error| Failure::refused(ErrorCode::Malformed, error.to_string()))?;
    let (before, access) = (replica.buckets.digest(), replica.buckets.access().borrow().clone());
    let kept = replica.buckets.join(&registry);
    if let Some(log) = audit
        && *replica.buckets.access().borrow() != access
    {
        log.told(&caller.holder, caller.address, "tell of grants and revocations");
    }
    kept.done().await.map_err(|error| stopping(&error))?;
    Ok(BucketChanged {
        bucket: BucketId([0; 16]),
        changed: before != replica.buckets.digest(),
        known: vec![replica.cluster.id.0],
        missing: Vec::new(),
    })
}

async fn make(
    replica: &LocalReplica,
    change: &Change,
    deadline: Instant,
) -> Result<BucketChanged, Failure> {
    replica.takes_change(matches!(change, Change::Drop(_)))?;
    let (me, replicas) = (replica.cluster.id.0, replica.cluster.view().replicas());
    if matches!(change, Change::Create(_)) {
        replica.buckets.make_room();
    }
    let made = replica.buckets.change(|registry| {
        let (bucket, changed) = match change {
            Change::Create(wanted) => {
                let (bucket, is_new) = registry.create(wanted, replicas, me)?;
                if is_new {
                    revision_floor::for_new_bucket(replica, registry, wanted);
                }
                (bucket, is_new)
            }
            Change::Alter(bucket, alteration) => {
                (*bucket, registry.alter(*bucket, alteration, me)?)
            }
            Change::Drop(bucket) => (*bucket, registry.drop_bucket(*bucket)?),
            Change::Join | Change::Access(_) => unreachable!("these have ways of their own"),
        };
        Ok(((bucket, changed), changed.then_some(bucket)))
    });
    let ((bucket, changed), kept) = made.map_err(|refused| failure(&refused))?;
    tell(replica, bucket, changed, kept, deadline).await
}

async fn make_access(
    replica: &LocalReplica,
    change: &AccessChange,
    asked_ms: u64,
    deadline: Instant,
) -> Result<BucketChanged, Failure> {
    let me = replica.cluster.id.0;
    let at_ms = if asked_ms > 0 { asked_ms } else { replica.clock.wall_ms() };
    let made = replica.buckets.change_access(|access| access.change(change, me, at_ms));
    let refused = |why: BadGrant| Failure::refused(ErrorCode::BadGrant, why.to_string());
    let (changed, kept) = made.map_err(refused)?;
    tell(replica, BucketId([0; 16]), changed, kept, deadline).await
}

/// Waits until a change is kept, and tells everybody within reach.
async fn tell(
    replica: &LocalReplica,
    bucket: BucketId,
    changed: bool,
    kept: Ticket,
    deadline: Instant,
) -> Result<BucketChanged, Failure> {
    kept.done().await.map_err(|error| stopping(&error))?;
    let (mut known, missing) = gossip::tell_all(replica, deadline).await;
    known.push(replica.cluster.id.0);
    known.sort_unstable();
    Ok(BucketChanged { bucket, changed, known, missing })
}

fn failure(refused: &Refused) -> Failure {
    let code = match refused {
        Refused::Bad(_) | Refused::DefaultStays => ErrorCode::BadBucket,
        Refused::Exists { .. } => ErrorCode::BucketExists,
        Refused::Unknown { .. } => ErrorCode::UnknownBucket,
        Refused::Dropped { .. } => ErrorCode::BucketDropped,
        Refused::TooMany => ErrorCode::TooManyBuckets,
    };
    Failure::refused(code, refused.to_string())
}
