//! Request handlers for listing, creating, altering and dropping buckets, and for changing access.
//!
//! A change is applied locally, persisted, and pushed to all reachable nodes before the reply,
//! which lists the nodes that have it. Unreachable nodes receive it later ([`super::gossip`]).
//! There is no consensus: concurrent changes are merged when the nodes reconnect.

use std::sync::Arc;

use atoll_ring::{MemberState, NodeId};
use atoll_transport::Caller;
use atoll_wire::{
    AccessChange, BucketChange, BucketChangeReply, BucketId, BucketsQuery, BucketsReply, ErrorCode,
    Failure, Feature, GrantError, RegistryChange, Reply, Role, StatusQuery, TokenChange,
    TokenCreator, TokenError, WriteEffect,
    bucket::{
        BucketChangeError, DEFAULT_BUCKET, DefinitionError, IndexKind, PropertyUpdate, Registry,
    },
};
use bytes::Bytes;
use futures_util::future::join_all;
use tokio::time::Instant;

use super::gossip;
use crate::{
    audit::AuditLog,
    cluster::call::Policy,
    replica::{
        LocalReplica, index_builder,
        permissions::{self, Permissions},
        strong::min_revision,
    },
    request::{RequestContext, failed},
    storage::commit::CommitTicket,
};

/// The number of times that an alteration may be replaced by a concurrent one before it fails.
const ALTERATION_ATTEMPTS_MAX: usize = 8;

/// Returns the registry. Users receive only their own grants, and the buckets on which they have a
/// right.
pub(crate) fn list(
    replica: &LocalReplica,
    permissions: &Permissions,
    query: &BucketsQuery,
    caller: &Caller,
) -> Result<BucketsReply, Failure> {
    if query.tokens.is_some() {
        check_tokens_are_current(replica)?;
    }
    if let Some(name) = &query.name {
        permissions::check_name(permissions, caller, name)?;
    }
    let is_visible = permissions::visible_names(permissions, caller);
    let mut reply = BucketsReply {
        digest: replica.buckets.digest(),
        time_ms: replica.cluster.time.now_ms().ok(),
        builds: Vec::new(),
        hides_default: !is_visible(DEFAULT_BUCKET),
        registry: Bytes::new(),
    };
    if query.known_digest == reply.digest {
        return Ok(reply);
    }
    if let Some(hashes) = &query.tokens {
        let access = replica.buckets.access().borrow().clone();
        let mut registry = Registry::new(replica.cluster.view().bucket_n());
        registry.set_access(access.for_tokens(hashes));
        return Ok(BucketsReply { registry: registry.encode().into(), ..reply });
    }
    let mut registry = replica.buckets.registry();
    if query.known_digest == 0 {
        reply.builds = index_builder::report(replica);
    }
    if caller.protocol < Feature::SECONDARY_INDEXES.protocol {
        reply.builds.retain(|build| !matches!(build.index, IndexKind::Secondary(_)));
    }
    if !permissions::has_all_rights(caller) {
        reply.builds.retain(|build| {
            registry.entry(build.bucket).is_some_and(|it| is_visible(it.definition.name.as_str()))
        });
        registry = registry.with_names(is_visible);
        registry.set_access(registry.access().visible_to(&caller.holder.name));
    }
    Ok(BucketsReply { registry: registry.encode().into(), ..reply })
}

/// Fails while the node is starting, because it may not have the revocations that it missed yet.
fn check_tokens_are_current(replica: &LocalReplica) -> Result<(), Failure> {
    if replica.lifecycle.actor().is_none() {
        return Err(Failure::refused(ErrorCode::Starting, "the node is starting"));
    }
    replica.buckets.check_access_is_current()
}

/// Applies a change or merges another node's registry.
pub(crate) async fn change(
    replica: Arc<LocalReplica>,
    permissions: Arc<Permissions>,
    caller: Caller,
    request: BucketChange,
    ctx: RequestContext,
) -> Reply {
    // The other nodes would not learn of the change, and this one may have missed theirs.
    if let Err(release) = replica.cluster.check_peers(ctx.may_release).await {
        return failed(release);
    }
    let deadline = ctx.deadline;
    let needs_newest_state = match &request.change {
        RegistryChange::Access(change) => !matches!(change, AccessChange::Revoke(_)),
        change if change.feature().is_some() => true,
        change => matches!(
            change,
            RegistryChange::Token(_) | RegistryChange::Stage(_) | RegistryChange::Publish { .. }
        ),
    };
    if needs_newest_state {
        // The change depends on the newest version of a grant, a token, or a bucket's name or
        // indexes, which only a peer may have.
        let now = replica.clock.now();
        let limit = gossip::RESPONSE_TIMEOUT.min(deadline.saturating_duration_since(now) / 3);
        gossip::pull_all(&replica, now + limit).await;
    }
    let me = replica.cluster.id;
    if let Err(refusal) =
        permissions::check_bucket_change(&permissions, &caller, &request.change, me)
    {
        return failed(refusal);
    }
    let result = match &request.change {
        RegistryChange::Join => {
            merge_registry(&replica, permissions.audit(), &caller, &request.registry).await
        }
        RegistryChange::Access(change) => {
            apply_access_change(&replica, change, request.requested_ms, deadline).await
        }
        RegistryChange::Token(change) => {
            apply_token_change(&replica, change, &caller, request.requested_ms, deadline).await
        }
        RegistryChange::Alter(bucket, update) => {
            apply_alteration(&replica, *bucket, update, deadline).await
        }
        RegistryChange::Create(_)
        | RegistryChange::Drop(_)
        | RegistryChange::Stage(_)
        | RegistryChange::Publish { .. } => apply_change(&replica, &request.change, deadline).await,
    };
    result.map_or_else(failed, Reply::BucketChanged)
}

async fn merge_registry(
    replica: &LocalReplica,
    audit: Option<&AuditLog>,
    caller: &Caller,
    registry: &Bytes,
) -> Result<BucketChangeReply, Failure> {
    let registry = Registry::decode(registry, replica.cluster.view().bucket_n())
        .map_err(|error| Failure::refused(ErrorCode::Malformed, error.to_string()))?;
    let (before, access) = (replica.buckets.digest(), replica.buckets.access().borrow().clone());
    let commit = replica.buckets.join(&registry);
    if let Some(log) = audit
        && *replica.buckets.access().borrow() != access
    {
        log.record_gossip(&caller.holder, caller.address, "push grants and revocations");
    }
    commit.done().await?;
    Ok(BucketChangeReply {
        bucket: BucketId([0; 16]),
        changed: before != replica.buckets.digest(),
        acknowledged: vec![replica.cluster.id.0],
        missing: Vec::new(),
    })
}

/// Applies an alteration, and repeats it if a concurrent one has replaced it. A node that has
/// acknowledged the push either has that other alteration by now, or builds on this one.
async fn apply_alteration(
    replica: &LocalReplica,
    bucket: BucketId,
    update: &PropertyUpdate,
    deadline: Instant,
) -> Result<BucketChangeReply, Failure> {
    let change = &RegistryChange::Alter(bucket, update.clone());
    let mut reply = apply_change(replica, change, deadline).await?;
    for _ in 0..ALTERATION_ATTEMPTS_MAX {
        let until = deadline.min(replica.clock.now() + gossip::RESPONSE_TIMEOUT);
        let peers = reply.acknowledged.iter().filter(|node| **node != replica.cluster.id.0);
        join_all(peers.map(|peer| gossip::pull(replica, NodeId(*peer), until))).await;
        if replica.buckets.registry().alter(bucket, update, replica.cluster.id.0) == Ok(false) {
            return Ok(reply);
        }
        let repeated = apply_change(replica, change, deadline).await?;
        reply = BucketChangeReply { changed: true, ..repeated };
    }
    let detail = "other alterations of the bucket keep replacing this one; check it with `atoll \
                  bucket list`";
    Err(Failure { effect: WriteEffect::Unknown, ..Failure::refused(ErrorCode::Overloaded, detail) })
}

async fn apply_change(
    replica: &LocalReplica,
    change: &RegistryChange,
    deadline: Instant,
) -> Result<BucketChangeReply, Failure> {
    replica.check_change_allowed(match change {
        // Removing an index frees space.
        RegistryChange::Alter(_, it) => {
            let adds_index = it.index.is_some() || it.indexes.values().any(Option::is_some);
            !it.feed && !adds_index && it.set == Default::default()
        }
        other => matches!(other, RegistryChange::Drop(_)),
    })?;
    if let Some(feature) = change.feature() {
        check_members_support(replica, feature, deadline).await?;
    }
    let (me, view) = (replica.cluster.id.0, replica.cluster.view());

    if matches!(change, RegistryChange::Create(_) | RegistryChange::Stage(_)) {
        replica.buckets.free_capacity();
    }
    let result = replica.buckets.change(|registry| {
        let before = registry.clone();
        let (bucket, changed) = match change {
            RegistryChange::Create(spec) => {
                let (bucket, is_new) = registry.create_in(spec, &view, me)?;
                if is_new {
                    min_revision::for_new_bucket(replica, registry, spec);
                }
                (bucket, is_new)
            }
            RegistryChange::Stage(spec) => (registry.stage(spec, view.datacenters(), me)?, true),
            RegistryChange::Publish { bucket, overwrite, used_revision } => {
                let is_new = registry.publish(*bucket, *overwrite)?;
                if is_new {
                    min_revision::for_restored_bucket(replica, registry, *bucket, *used_revision);
                }
                (*bucket, is_new)
            }
            RegistryChange::Alter(bucket, alteration) => {
                (*bucket, registry.alter(*bucket, alteration, me)?)
            }
            RegistryChange::Drop(bucket) => (*bucket, registry.drop_bucket(*bucket)?),
            RegistryChange::Join | RegistryChange::Access(_) | RegistryChange::Token(_) => {
                unreachable!("joins and access changes are handled separately")
            }
        };
        if let Some(entry) = registry.entry(bucket).filter(|entry| changed && !entry.dropped)
            && let Err(error) = entry.definition.check_levels(&replica.cluster.view())
        {
            *registry = before;
            return Err(error.into());
        }
        if let Some(feature) = change.feature().filter(|_| changed) {
            registry.raise_min_protocol(feature.protocol);
        }
        Ok((bucket, changed))
    });
    let ((bucket, changed), commit) = result.map_err(|refused| failure(&refused))?;
    commit_and_push(replica, bucket, changed, commit, deadline).await
}

/// Checks that every member supports a feature, unless the cluster has used it before.
async fn check_members_support(
    replica: &LocalReplica,
    feature: Feature,
    deadline: Instant,
) -> Result<(), Failure> {
    if replica.buckets.min_protocol() >= feature.protocol {
        return Ok(());
    }
    let (cluster, view) = (&replica.cluster, replica.cluster.view());
    let terms = Policy::CONTROL.until(deadline.min(cluster.clock.now() + gossip::RESPONSE_TIMEOUT));
    let others =
        view.members().iter().filter(|it| it.id != cluster.id && it.state != MemberState::Dead);
    let status =
        async |node| (node, cluster.call(node, StatusQuery {}, terms).await.ok().map(|it| *it));
    feature.check_members(join_all(Vec::from_iter(others.map(|member| status(member.id)))).await)
}

async fn apply_access_change(
    replica: &LocalReplica,
    change: &AccessChange,
    requested_ms: u64,
    deadline: Instant,
) -> Result<BucketChangeReply, Failure> {
    let me = replica.cluster.id.0;
    let at_ms = if requested_ms > 0 { requested_ms } else { replica.cluster.time.estimate_ms() };
    let result = replica.buckets.change_access(|access| access.apply_change(change, me, at_ms));
    let refused = |reason: GrantError| Failure::refused(ErrorCode::BadGrant, reason.to_string());
    let (changed, commit) = result.map_err(refused)?;
    commit_and_push(replica, BucketId([0; 16]), changed, commit, deadline).await
}

async fn apply_token_change(
    replica: &LocalReplica,
    change: &TokenChange,
    caller: &Caller,
    requested_ms: u64,
    deadline: Instant,
) -> Result<BucketChangeReply, Failure> {
    let holder = &caller.holder;
    let creator = TokenCreator {
        user: holder.name.clone(),
        aliases: holder.aliases.clone(),
        serials: holder.serials().collect(),
        issued_after: holder.issued_after.clone(),
        is_operator: holder.roles.contains(Role::Operator),
    };
    // Creating a token may permanently remove expired ones, so both clocks must agree on expiry.
    let now_ms = match change {
        TokenChange::Create(..) if requested_ms > 0 => {
            replica.cluster.time.estimate_ms().min(requested_ms)
        }
        _ => replica.cluster.time.estimate_ms(),
    };
    let result =
        replica.buckets.change_access(|access| access.apply_token_change(change, &creator, now_ms));
    let refused = |reason: TokenError| Failure::refused(ErrorCode::BadGrant, reason.to_string());
    let (changed, commit) = result.map_err(refused)?;
    commit_and_push(replica, BucketId([0; 16]), changed, commit, deadline).await
}

/// Waits until a change is durable, then pushes the registry to all reachable nodes.
async fn commit_and_push(
    replica: &LocalReplica,
    bucket: BucketId,
    changed: bool,
    commit: CommitTicket,
    deadline: Instant,
) -> Result<BucketChangeReply, Failure> {
    commit.done().await?;
    let (mut acknowledged, missing) = gossip::push_all(replica, deadline).await;
    acknowledged.push(replica.cluster.id.0);
    acknowledged.sort_unstable();
    Ok(BucketChangeReply { bucket, changed, acknowledged, missing })
}

fn failure(error: &BucketChangeError) -> Failure {
    let code = match error {
        BucketChangeError::Invalid(DefinitionError::Datacenter { .. }) => ErrorCode::BadDatacenter,
        BucketChangeError::Invalid(_) | BucketChangeError::CannotDropDefault => {
            ErrorCode::BadBucket
        }
        BucketChangeError::Exists { .. } => ErrorCode::BucketExists,
        BucketChangeError::Unknown { .. } => ErrorCode::UnknownBucket,
        BucketChangeError::Dropped { .. } => ErrorCode::BucketDropped,
        BucketChangeError::TooMany => ErrorCode::TooManyBuckets,
    };
    Failure::refused(code, error.to_string())
}
