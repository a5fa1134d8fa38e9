//! Creates, alters, stages and publishes buckets, in one order for each name.
//!
//! Each name has a *register*: a strong key in the [catalog bucket](decisions::catalog_bucket),
//! whose value is [the name's part of the registry](Registry::state_of_name). A change
//!
//! 1. merges the registries of a majority of the members and the register into the local registry,
//! 2. is applied to a copy of it and stored in the register by a compare-and-set, and
//! 3. is merged into the local registry and pushed to the other members.
//!
//! If the node crashes before the last step, the next change of the name completes it. The
//! registries remain the storage of the definitions, and a change is acknowledged only when a
//! majority has stored it. A register that is lost, or was never written, is therefore refilled by
//! the first step.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use atoll_paxos::ChangeCondition;
use atoll_ring::{NodeId, QuorumRequest};
use atoll_transport::Caller;
use atoll_wire::{
    BucketChangeReply, BucketId, ErrorCode, Failure, Feature, RegistryChange, StatusQuery,
    WriteEffect, WriteRequest,
    bucket::{BucketChangeError, Definition, Registry, decisions},
};
use bytes::Bytes;
use futures_util::future::join_all;
use tokio::{
    sync::Semaphore,
    time::{Instant, sleep, sleep_until, timeout_at},
};

use super::{StrongCoordinator, read, write};
use crate::{
    catalog::{
        completion,
        gossip::{self, Reach},
        handlers,
        permissions::{self, Permissions},
    },
    cluster::call::Policy,
    flow::Backoff,
    mutation::{self, Mutation},
    replica::{LocalReplica, strong::min_revision},
    request::{RESPONSE_TIMEOUT_DIVISOR, RequestContext, indeterminate, trace::TraceHandle},
};

/// The initial and the maximum delay before another attempt to use an unavailable register.
const RETRY_DELAY: Duration = Duration::from_millis(20);
const RETRY_DELAY_MAX: Duration = Duration::from_millis(320);

/// The number of changes that a node decides at once. Each checks the limits on buckets without the
/// others, so together they can exceed a limit by almost this number.
const CONCURRENT_CHANGES_MAX: usize = 16;

/// The state that the changes on one node share.
pub(super) struct CatalogWriter {
    /// Admits [`CONCURRENT_CHANGES_MAX`] changes.
    turn: Semaphore,
    /// Counts the writes of registers, each of which needs its own operation ID.
    writes: AtomicU64,
}

impl Default for CatalogWriter {
    fn default() -> Self {
        CatalogWriter { turn: Semaphore::new(CONCURRENT_CHANGES_MAX), writes: AtomicU64::new(0) }
    }
}

/// Returns true if a change must be ordered among the others of its name.
pub(crate) fn orders(change: &RegistryChange) -> bool {
    matches!(
        change,
        RegistryChange::Create(_)
            | RegistryChange::Alter(..)
            | RegistryChange::Stage(_)
            | RegistryChange::Publish { .. }
    )
}

/// Executes a change that the catalog [orders].
pub(crate) async fn change(
    strong: &Arc<StrongCoordinator>,
    permissions: &Permissions,
    caller: &Caller,
    change: &RegistryChange,
    ctx: RequestContext,
) -> Result<BucketChangeReply, Failure> {
    let replica = &*strong.replica;
    replica.cluster.check_peers(ctx.may_release).await?;
    let now = replica.clock.now();
    let step_time = ctx.deadline.saturating_duration_since(now) / RESPONSE_TIMEOUT_DIVISOR;
    let reach =
        gossip::pull_until(&replica.buckets, now + step_time, |it| it == Reach::Majority).await;

    let turn = timeout_at(ctx.deadline, strong.catalog.turn.acquire()).await.map_err(|_| {
        let detail = "timed out while waiting for other changes of buckets; nothing was changed";
        Failure::refused(ErrorCode::DeadlinePassed, detail)
    })?;
    permissions::check_bucket_change(permissions, caller, change, replica.cluster.id)?;
    replica.disk_space.check_change_allowed(adds_no_data(change))?;
    check_members_support(replica, change, ctx).await?;
    if matches!(change, RegistryChange::Create(_) | RegistryChange::Stage(_)) {
        replica.buckets.free_capacity();
    }
    let draft = match Draft::new(replica, change) {
        // An application that creates its buckets at every start needs no majority for that.
        Ok(draft) if !draft.changed && matches!(change, RegistryChange::Create(_)) => draft,
        Ok(draft) if mutation::is_on(Mutation::UnorderedBucketChanges) => draft,
        _ if reach < Reach::Majority => return Err(no_majority(replica)),
        draft => {
            let register = Register::new(strong, draft?.definition().name.as_str(), ctx);
            register.agree(change, replica.clock.now() + step_time).await?
        }
    };
    let commit = replica.buckets.adopt(&draft.registry);
    drop(turn);

    let reply = handlers::commit_and_push(
        &replica.buckets,
        draft.bucket,
        draft.changed,
        commit,
        ctx.deadline,
    )
    .await?;
    await_completion(replica, change, &draft, &reply, ctx.deadline).await?;
    Ok(reply)
}

/// Returns true if a node with a full disk accepts the change. Removing an index frees space.
fn adds_no_data(change: &RegistryChange) -> bool {
    let RegistryChange::Alter(_, update) = change else { return false };
    let adds_index = update.index.is_some() || update.indexes.values().any(Option::is_some);
    !update.feed && !adds_index && update.set == Default::default()
}

/// Checks that every member supports a change's feature, unless the cluster has used it before.
pub(crate) async fn check_members_support(
    replica: &LocalReplica,
    change: &RegistryChange,
    RequestContext { deadline, .. }: RequestContext,
) -> Result<(), Failure> {
    let is_new = |feature: &Feature| !feature.is_available(replica.buckets.min_protocol());
    let Some(feature) = change.feature().filter(is_new) else { return Ok(()) };
    let cluster = &replica.cluster;
    let terms = Policy::CONTROL.until(deadline.min(cluster.clock.now() + gossip::RESPONSE_TIMEOUT));
    let (detector, mut others) =
        (&cluster.failure_detector, completion::living(&cluster.view(), cluster.others()));
    // If such a node returns with an older release, it is refused until it is upgraded again.
    others.retain(|it| !detector.is_down(*it) || detector.protocol(*it) < Some(feature.protocol));
    let status =
        async |node| (node, cluster.call(node, StatusQuery {}, terms).await.ok().map(|it| *it));
    feature.check_members(join_all(Vec::from_iter(others.into_iter().map(status))).await)
}

/// Fails unless a majority has stored a change and it is [complete](completion).
async fn await_completion(
    replica: &LocalReplica,
    change: &RegistryChange,
    draft: &Draft,
    reply: &BucketChangeReply,
    deadline: Instant,
) -> Result<(), Failure> {
    let missing =
        completion::living(&replica.cluster.view(), reply.missing.iter().copied().map(NodeId));
    if let Some(replaced) = &draft.replaced {
        handlers::check_complete(&replica.buckets, replaced, reply)?;
    }
    if draft.changed
        && missing.len() >= reply.acknowledged.len()
        && !mutation::is_on(Mutation::UnorderedBucketChanges)
    {
        return Err(may_take_effect("it has not reached a majority of the members"));
    }
    if matches!(change, RegistryChange::Alter(..)) && !missing.is_empty() {
        sleep_until(deadline.min(replica.clock.now() + completion::GRACE_PERIOD)).await;
    }
    Ok(())
}

/// A copy of the local registry to which a change was applied.
struct Draft {
    registry: Registry,
    bucket: BucketId,
    changed: bool,
    /// The definition that an alteration or a restore replaces.
    replaced: Option<Definition>,
}

impl Draft {
    fn new(replica: &LocalReplica, change: &RegistryChange) -> Result<Draft, Failure> {
        Draft::apply(replica, change).map_err(|refused| handlers::failure(&refused))
    }

    fn apply(replica: &LocalReplica, change: &RegistryChange) -> Result<Draft, BucketChangeError> {
        let me = replica.cluster.id.0;
        let view = replica.cluster.view();
        let mut registry = replica.buckets.registry();
        let mut replaced = None;
        let (bucket, changed) = match change {
            RegistryChange::Create(spec) => {
                let (bucket, is_new) = registry.create_in(spec, &view, me)?;
                if is_new {
                    min_revision::for_new_bucket(replica, &mut registry, spec);
                }
                (bucket, is_new)
            }
            RegistryChange::Stage(spec) => (registry.stage(spec, view.datacenters(), me)?, true),
            RegistryChange::Publish { bucket, overwrite, used_revision } => {
                let is_new = registry.publish(*bucket, *overwrite)?;
                if is_new {
                    min_revision::for_restored_bucket(
                        replica,
                        &mut registry,
                        *bucket,
                        *used_revision,
                    );
                }
                let name = registry.entry(*bucket).map(|entry| entry.definition.name.as_str());
                let dropped = name.and_then(|name| registry.last_dropped(name));
                replaced = dropped.map(|(_, entry)| entry.definition.clone());
                (*bucket, is_new)
            }
            RegistryChange::Alter(bucket, update) => {
                replaced = registry.entry(*bucket).map(|entry| entry.definition.clone());
                (*bucket, registry.alter(*bucket, update, me)?)
            }
            _ => unreachable!("the catalog orders no other change"),
        };
        let mut draft = Draft { registry, bucket, changed, replaced };
        if changed {
            draft.definition().check_levels(&view)?;
            draft.registry.raise_min_protocol(change.feature().map_or(0, |used| used.protocol));
        }
        Ok(draft)
    }

    fn definition(&self) -> &Definition {
        &self.registry.entry(self.bucket).expect("the change has succeeded").definition
    }

    /// Returns the bucket that last had the name. If it is retired, only `agreed` still has it.
    fn predecessor<'a>(&'a self, agreed: &'a Registry) -> Option<&'a Definition> {
        let name = self.definition().name.as_str();
        let retired = agreed.user_entries().filter(|(id, entry)| {
            self.registry.retired().contains_key(id)
                && !entry.is_staged
                && entry.definition.name.as_str() == name
        });
        let former = retired.chain(self.registry.last_dropped(name));
        former.map(|(_, entry)| &entry.definition).max_by_key(|definition| definition.generation)
    }

    /// Refuses a change after which nothing would show that a member is still dangerous: the reuse
    /// of a name whose drop is incomplete, and the increase of a default W of 1.
    async fn check_can_complete(
        &self,
        replica: &LocalReplica,
        change: &RegistryChange,
        agreed: &Registry,
        deadline: Instant,
    ) -> Result<(), Failure> {
        let is_alteration = matches!(change, RegistryChange::Alter(..));
        let view = replica.cluster.view();
        let raises_w = |replaced: &&Definition| {
            view.members().iter().any(|member| {
                !completion::is_complete(&view, replaced, &[member.id])
                    && completion::is_complete(&view, self.definition(), &[member.id])
            })
        };
        let previous = match is_alteration {
            true => self.replaced.as_ref().filter(raises_w),
            false => self.predecessor(agreed),
        };
        let Some(previous) = previous else { return Ok(()) };
        let (_, missing) = gossip::push_all(&replica.buckets, deadline).await;
        let missing = completion::living(&view, missing.into_iter().map(NodeId));
        if completion::is_complete(&view, previous, &missing) {
            return Ok(());
        }
        let action = if is_alteration { "alter the bucket" } else { "reuse the name" };
        let detail = format!(
            "cannot {action} `{}`, and nothing was changed: {}",
            previous.name,
            handlers::describe_missing(&missing)
        );
        Err(Failure::refused(ErrorCode::ChangeIncomplete, detail))
    }
}

/// The register of a name.
struct Register<'a> {
    strong: &'a Arc<StrongCoordinator>,
    key: Bytes,
    ctx: RequestContext,
}

/// The result of reading a register.
struct RegisterState {
    registry: Registry,
    revision: u64,
    context: Bytes,
}

impl<'a> Register<'a> {
    fn new(strong: &'a Arc<StrongCoordinator>, name: &str, ctx: RequestContext) -> Self {
        let bucket = decisions::catalog_bucket();
        strong.replica.buckets.define_decision_bucket(bucket, &strong.cluster.view());
        let ctx = RequestContext { bucket, traced: TraceHandle::Off, may_release: false, ..ctx };
        Register { strong, key: decisions::catalog_key(name), ctx }
    }

    /// Stores a change in the register. It starts again after each conflict, and until `give_up_at`
    /// if the register is unavailable, as it is for a moment after a restart.
    async fn agree(&self, change: &RegistryChange, give_up_at: Instant) -> Result<Draft, Failure> {
        let replica = &*self.strong.replica;
        let mut backoff = Backoff::default();
        let mut may_be_stored = false;
        loop {
            let failure = match self.read().await {
                Ok(state) => {
                    drop(replica.buckets.adopt(&state.registry));
                    let draft = Draft::new(replica, change)?;
                    if !draft.changed {
                        return Ok(Draft { changed: may_be_stored, ..draft });
                    }
                    let deadline = self.ctx.deadline;
                    draft.check_can_complete(replica, change, &state.registry, deadline).await?;
                    match self.replace(&state, &draft).await {
                        Ok(()) => return Ok(draft),
                        Err(failure) => failure,
                    }
                }
                Err(failure) => failure,
            };
            may_be_stored |= failure.effect != WriteEffect::NotApplied;
            let now = replica.clock.now();
            if failure.code == ErrorCode::ConditionNotMet && now < self.ctx.deadline {
                continue;
            }
            let delay = backoff.next_delay(RETRY_DELAY, RETRY_DELAY_MAX);
            if now + delay < give_up_at.min(self.ctx.deadline) {
                sleep(delay).await;
            } else if may_be_stored {
                return Err(may_take_effect(&failure.detail));
            } else {
                return Err(unavailable(&failure));
            }
        }
    }

    async fn read(&self) -> Result<RegisterState, Failure> {
        let scope = self.strong.cluster.scope_of(self.ctx.bucket, &self.key);
        let read = scope.wrap(read::get_with_record(self.strong, self.key.clone(), self.ctx));
        let (_, stored) = Box::pin(read).await?;
        let record = stored.record()?;
        let replicas = self.strong.cluster.view().bucket_n();
        let registry = match &record.value {
            Some(value) => Registry::decode(value, replicas)
                .map_err(|error| Failure::refused(ErrorCode::Internal, error.to_string()))?,
            None => Registry::new(replicas),
        };
        let context =
            self.strong.replica.paxos.seal_at_least(&self.strong.cluster, record.stamp.step);
        Ok(RegisterState { registry, revision: record.revision, context })
    }

    /// Stores a draft, unless the register has changed since it was read.
    async fn replace(&self, state: &RegisterState, draft: &Draft) -> Result<(), Failure> {
        let value = draft.registry.state_of_name(draft.definition().name.as_str()).encode();
        let request = WriteRequest {
            condition: ChangeCondition::Revision(state.revision),
            context: state.context.clone(),
            ..WriteRequest::put(self.key.clone(), QuorumRequest::default(), value.into())
        };
        let start = u128::from(self.strong.replica.lifecycle.start_id());
        let number = u128::from(self.strong.catalog.writes.fetch_add(1, Ordering::Relaxed));
        let ctx = RequestContext { operation: (start << u64::BITS) | number, ..self.ctx };
        let scope = self.strong.cluster.scope_of(ctx.bucket, &self.key);
        Box::pin(scope.wrap(write::write(self.strong, request.into(), ctx))).await.map(drop)
    }
}

fn no_majority(replica: &LocalReplica) -> Failure {
    let detail = format!(
        "cannot create or alter a bucket, and nothing was changed: {} does not reach a majority of \
         the members; start or reconnect those that `atoll status` shows as down, or remove lost \
         members with `atoll cluster leave --dead`",
        replica.cluster.id
    );
    Failure::refused(ErrorCode::BucketsFrozen, detail)
}

fn unavailable(cause: &Failure) -> Failure {
    let detail = format!(
        "cannot create or alter the bucket, and nothing was changed: the nodes that order its \
         changes have no majority ({}); start or reconnect those that `atoll status` shows as \
         down. After a restore, a loss of data, or a power failure from which a node does not \
         return, run `atoll repair run --accept-loss`",
        cause.detail
    );
    Failure::refused(ErrorCode::BucketsFrozen, detail)
}

fn may_take_effect(cause: &str) -> Failure {
    let detail = format!(
        "the change of the bucket may still take effect, but {cause}; repeat the command when \
         `atoll status` shows that the members are up"
    );
    indeterminate(ErrorCode::ChangeIncomplete, detail)
}
