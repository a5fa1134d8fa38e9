//! Request handlers for listing and dropping buckets, and for changing access.
//!
//! A change is applied locally, persisted, and pushed to all reachable nodes before the reply,
//! which lists the nodes that have it. Unreachable nodes receive it later ([`super::gossip`]).
//! These changes need no consensus, because they can be merged in any order. The others are in
//! [`crate::strong::catalog`].

use std::sync::Arc;

use atoll_ring::NodeId;
use atoll_transport::{Caller, CertificateHolder};
use atoll_wire::{
    AccessChange, AccessControl, BucketChange, BucketChangeReply, BucketId, BucketsQuery,
    BucketsReply, ErrorCode, Failure, RegistryChange, Reply, Role, TokenChange, TokenCreator,
    WriteEffect,
    bucket::{
        BucketChangeError, BuildState, DEFAULT_BUCKET, Definition, DefinitionError, IndexBuild,
        REPORTED_BUILDS_MAX, Registry,
    },
};
use bytes::Bytes;
use itertools::Itertools;
use tokio::time::Instant;

use super::{
    BucketCatalog,
    builds::{Build, IndexId},
    completion, gossip,
};
use crate::{
    audit::AuditLog,
    catalog::permissions::{self, Permissions},
    request::{RequestContext, failed},
    storage::commit::CommitTicket,
};

/// Returns the registry. Users receive only their own grants, and the buckets on which they have a
/// right.
pub(crate) fn list(
    catalog: &BucketCatalog,
    permissions: &Permissions,
    query: &BucketsQuery,
    caller: &Caller,
) -> Result<BucketsReply, Failure> {
    if query.tokens.is_some() {
        catalog.check_access_is_current()?;
    }
    if let Some(name) = &query.name {
        permissions::check_name(permissions, caller, name)?;
    }
    let is_visible = permissions::visible_names(permissions, caller);
    let mut reply = BucketsReply {
        digest: catalog.digest(),
        time_ms: catalog.cluster.time.now_ms().ok(),
        builds: Vec::new(),
        hides_default: !is_visible(DEFAULT_BUCKET),
        registry: Bytes::new(),
    };
    if query.known_digest == reply.digest {
        return Ok(reply);
    }
    if let Some(hashes) = &query.tokens {
        let access = catalog.access_snapshot();
        let mut registry = Registry::new(catalog.cluster.view().bucket_n());
        registry.set_access(access.for_tokens(hashes));
        return Ok(BucketsReply { registry: registry.encode().into(), ..reply });
    }
    let mut registry = catalog.registry();
    if query.known_digest == 0 {
        reply.builds = report_builds(catalog);
    }
    if !permissions::has_all_rights(caller) {
        reply
            .builds
            .retain(|build| registry.entry(build.bucket).is_some_and(|it| is_visible(it.name())));
        registry = registry.with_names(is_visible);
        registry.set_access(registry.access().visible_to(&caller.holder.name));
    }
    Ok(BucketsReply { registry: registry.encode().into(), ..reply })
}

/// Returns the progress of the unfinished builds.
fn report_builds(catalog: &BucketCatalog) -> Vec<IndexBuild> {
    let count = catalog.cluster.view().partitions().count();
    let describe = |((bucket, index), build): (IndexId, Build)| {
        let state = match build.definition {
            None => BuildState::Removing,
            Some(_) if catalog.disk_space.check().is_err() => BuildState::DiskFull,
            Some(_) => BuildState::Building,
        };
        let percent = (100 * build.remaining.start / count) as u8;
        IndexBuild { bucket, index, state, percent, rows: build.rows }
    };
    catalog.builds.unfinished().into_iter().take(REPORTED_BUILDS_MAX).map(describe).collect()
}

/// Applies a change that needs no consensus, or merges another node's registry.
pub(crate) async fn change(
    catalog: Arc<BucketCatalog>,
    permissions: Arc<Permissions>,
    caller: Caller,
    request: BucketChange,
    ctx: RequestContext,
) -> Reply {
    // The other nodes would not learn of the change, and this one may have missed theirs.
    if let Err(release) = catalog.cluster.check_peers(ctx.may_release).await {
        return failed(release);
    }
    let deadline = ctx.deadline;
    let needs_newest_state = match &request.change {
        RegistryChange::Access(change) => !matches!(change, AccessChange::Revoke(_)),
        change => matches!(change, RegistryChange::Token(_)),
    };
    if needs_newest_state {
        // The change depends on the newest version of a grant or a token, which only a peer may
        // have.
        let now = catalog.cluster.clock.now();
        let limit = gossip::RESPONSE_TIMEOUT.min(deadline.saturating_duration_since(now) / 3);
        gossip::pull_all(&catalog, now + limit).await;
    }
    let me = catalog.cluster.id;
    if let Err(refusal) =
        permissions::check_bucket_change(&permissions, &caller, &request.change, me)
    {
        return failed(refusal);
    }
    let time = &catalog.cluster.time;
    let requested_ms = request.requested_ms;
    let result = match &request.change {
        RegistryChange::Join => {
            merge_registry(&catalog, permissions.audit(), &caller, &request.registry).await
        }
        RegistryChange::Access(change) => {
            let at_ms = if requested_ms > 0 { requested_ms } else { time.estimate_ms() };
            change_access(&catalog, deadline, |access| access.apply_change(change, me.0, at_ms))
                .await
        }
        RegistryChange::Token(change) => {
            let creator = token_creator(&caller.holder);
            let mut now_ms = time.estimate_ms();
            // Creating a token may permanently remove expired ones, so both clocks must agree on
            // expiry.
            if matches!(change, TokenChange::Create(..)) && requested_ms > 0 {
                now_ms = now_ms.min(requested_ms);
            }
            change_access(&catalog, deadline, |access| {
                access.apply_token_change(change, &creator, now_ms)
            })
            .await
        }
        RegistryChange::Drop(bucket) => drop_bucket(&catalog, *bucket, deadline).await,
        RegistryChange::Create(_)
        | RegistryChange::Alter(..)
        | RegistryChange::Stage(_)
        | RegistryChange::Publish { .. } => unreachable!("the catalog orders these changes"),
    };
    result.map_or_else(failed, Reply::BucketChanged)
}

async fn merge_registry(
    catalog: &BucketCatalog,
    audit: Option<&AuditLog>,
    caller: &Caller,
    registry: &Bytes,
) -> Result<BucketChangeReply, Failure> {
    let registry = Registry::decode(registry, catalog.cluster.view().bucket_n())
        .map_err(|error| Failure::refused(ErrorCode::Malformed, error.to_string()))?;
    let (before, access) = (catalog.digest(), catalog.access_snapshot());
    let commit = catalog.join(&registry);
    if let Some(log) = audit
        && *catalog.access().borrow() != access
    {
        log.record_gossip(&caller.holder, caller.address, "push grants and revocations");
    }
    commit.done().await?;
    Ok(BucketChangeReply {
        bucket: BucketId([0; 16]),
        changed: before != catalog.digest(),
        acknowledged: vec![catalog.cluster.id.0],
        missing: Vec::new(),
    })
}

async fn drop_bucket(
    catalog: &BucketCatalog,
    bucket: BucketId,
    deadline: Instant,
) -> Result<BucketChangeReply, Failure> {
    catalog.disk_space.check_change_allowed(true)?;
    let entry = catalog.entry(bucket);
    let result = catalog.change(|registry| registry.drop_bucket(bucket));
    let (changed, commit) = result.map_err(|refused| failure(&refused))?;
    let reply = commit_and_push(catalog, bucket, changed, commit, deadline).await?;
    if let Some(entry) = entry.filter(|entry| !entry.is_staged) {
        check_complete(catalog, &entry.definition, &reply)?;
    }
    Ok(reply)
}

/// Fails if the members that lack a stored change could still acknowledge writes under the
/// definition that it has replaced.
pub(crate) fn check_complete(
    catalog: &BucketCatalog,
    replaced: &Definition,
    reply: &BucketChangeReply,
) -> Result<(), Failure> {
    let view = catalog.cluster.view();
    let missing = completion::living(&view, reply.missing.iter().copied().map(NodeId));
    if completion::is_complete(&view, replaced, &missing) {
        return Ok(());
    }
    let detail = format!(
        "the change of bucket `{}` is stored and cannot be undone, but {}",
        replaced.name,
        describe_missing(&missing)
    );
    let effect = WriteEffect::Applied(u8::try_from(reply.acknowledged.len()).unwrap_or(u8::MAX));
    Err(Failure { effect, ..Failure::refused(ErrorCode::ChangeIncomplete, detail) })
}

/// Describes the members that keep a change from completing, and the next step.
pub(crate) fn describe_missing(missing: &[NodeId]) -> String {
    let names = missing.iter().join(", ");
    format!(
        "{names} could not be reached and may still acknowledge writes under the previous \
         definition; repeat the command when `atoll status` shows every member as up, or remove \
         lost members with `atoll cluster leave --dead`"
    )
}

/// Changes the grants, the revocations or the tokens, and spreads the result.
async fn change_access<E: ToString>(
    catalog: &BucketCatalog,
    deadline: Instant,
    apply: impl FnOnce(&mut AccessControl) -> Result<bool, E>,
) -> Result<BucketChangeReply, Failure> {
    let (changed, commit) = catalog
        .change_access(apply)
        .map_err(|reason| Failure::refused(ErrorCode::BadGrant, reason.to_string()))?;
    commit_and_push(catalog, BucketId([0; 16]), changed, commit, deadline).await
}

fn token_creator(holder: &CertificateHolder) -> TokenCreator {
    TokenCreator {
        user: holder.name.clone(),
        aliases: holder.aliases.clone(),
        serials: holder.serials().collect(),
        issued_after: holder.issued_after.clone(),
        is_operator: holder.roles.contains(Role::Operator),
    }
}

/// Waits until a change is durable, then pushes the registry to all reachable nodes.
pub(crate) async fn commit_and_push(
    catalog: &BucketCatalog,
    bucket: BucketId,
    changed: bool,
    commit: CommitTicket,
    deadline: Instant,
) -> Result<BucketChangeReply, Failure> {
    commit.done().await?;
    let (mut acknowledged, missing) = gossip::push_all(catalog, deadline).await;
    acknowledged.push(catalog.cluster.id.0);
    acknowledged.sort_unstable();
    Ok(BucketChangeReply { bucket, changed, acknowledged, missing })
}

/// Converts the reason for which the registry has refused a change.
pub(crate) fn failure(error: &BucketChangeError) -> Failure {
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
