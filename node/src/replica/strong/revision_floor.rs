//! Raises the [`RevisionFloor`] whenever the latest record of a strong key may be gone for good.
//!
//! | event | raised by |
//! |---|---|
//! | `repair run --accept-loss` | [`before_accepting_loss`] |
//! | a strong bucket is created under the name of a dropped one | [`for_new_bucket`] |
//! | a member is declared dead | [`follow_view`] |
//! | a node that is the only owner of strong keys loses data | [`maintain`] |
//! | the whole cluster is restored | `backup/revision_floor.rs` |
//!
//! In every other case of data loss a majority still holds the latest record.

use std::{sync::Arc, time::Duration};

use atoll_antientropy::Kind;
use atoll_ring::{MemberState, View};
use atoll_wire::{
    Failure,
    bucket::{Creation, Registry, RevisionFloor},
};
use tokio::time::Instant;

use super::owner;
use crate::{
    mutation::{self, Mutation},
    replica::{LocalReplica, buckets::gossip, place::Place},
};

/// The interval at which [`maintain`] runs.
const PERIOD: Duration = Duration::from_secs(1);

/// How far an accepted loss raises the floor. The surviving nodes may have missed not only changes,
/// but also several smaller raises.
const ACCEPTED_LOSS_GAP: u64 = 10 * RevisionFloor::GAP;

/// Returns the floor above which the next revision of a key must lie.
///
/// # Errors
/// This node is the only owner of the key, has lost data, and has not raised the floor yet.
pub(crate) fn for_key(replica: &LocalReplica, place: &Place) -> Result<u64, Failure> {
    if replica.steps.has_pending_loss() && has_one_owner(&place.view, place.bucket_n()) {
        return Err(owner::lost_data(replica));
    }
    Ok(replica.buckets.revision_floor())
}

/// Agrees on a new floor with all reachable members. The caller must not vote on the strength of
/// an accepted loss before this returns.
///
/// The floor is not raised again if this node has seen no step and lost no data since the previous
/// call, or since a whole-cluster restore. A node that did lose something raises it instead.
pub(crate) async fn before_accepting_loss(replica: &LocalReplica, deadline: Instant) {
    let now = replica.clock.now();
    gossip::pull_all(replica, now + deadline.saturating_duration_since(now) / 3).await;
    let is_covered = replica.steps.mark_covered();
    if !is_covered || replica.steps.heard() > replica.buckets.revision_floor() {
        raise_after_loss(replica, ACCEPTED_LOSS_GAP);
    }
    gossip::tell_all(replica, now + deadline.saturating_duration_since(now) * 2 / 3).await;
}

/// Raises the floor in the registry change that creates a bucket, if its name was used before.
/// Every node that knows the new bucket therefore knows the floor.
pub(crate) fn for_new_bucket(replica: &LocalReplica, registry: &mut Registry, created: &Creation) {
    if created.kind == Kind::Strong
        && registry.may_have_dropped(&created.name)
        && !mutation::is_on(Mutation::ReuseDroppedRevisions)
    {
        let floor = registry.revision_floor().raised(replica.steps.heard(), RevisionFloor::GAP);
        registry.raise_revision_floor(floor);
    }
}

/// Raises the floor if the new view declares a member dead: its records are given up.
pub(crate) fn follow_view(replica: &LocalReplica, before: &View, next: &View) {
    let is_dead = |view: &View, id| view.member(id).is_some_and(|it| it.state == MemberState::Dead);
    let mut members = next.members().iter().map(|member| member.id);
    if replica.buckets.any_strong() && members.any(|id| is_dead(next, id) && !is_dead(before, id)) {
        raise_after_loss(replica, RevisionFloor::GAP);
    }
}

/// Keeps the high-water mark current, and raises the floor after this node has lost data of keys
/// that have no other owner. Runs for the life of the node.
pub(crate) async fn maintain(replica: Arc<LocalReplica>) {
    loop {
        if replica.steps.has_pending_loss() && pull_from_any(&replica).await {
            let (view, registry) = (replica.cluster.view(), replica.buckets.registry());
            let mut definitions = registry.entries().map(|(_, entry)| &entry.definition);
            if definitions.any(|it| it.kind == Kind::Strong && has_one_owner(&view, it.n)) {
                raise_after_loss(&replica, RevisionFloor::GAP);
            }
            replica.steps.clear_pending_loss(&replica.disk);
        }
        let step = replica.steps.heard();
        let is_far_ahead = |known: RevisionFloor| {
            step.saturating_sub(known.highest()) > RevisionFloor::REPORT_EVERY
                && !mutation::is_on(Mutation::ForgetHighWater)
        };
        replica.buckets.change_revision_floor(|known| {
            is_far_ahead(known).then_some(RevisionFloor { high_water: step, ..known })
        });
        tokio::time::sleep(PERIOD).await;
    }
}

/// Fetches the registries of the other members, since this node's floor may be lost with its data.
/// Returns true if one of them answered, or if there are none.
async fn pull_from_any(replica: &LocalReplica) -> bool {
    let (others, until) = (replica.cluster.others(), replica.clock.now() + PERIOD);
    let pulls = others.iter().map(|peer| gossip::pull(replica, *peer, until));
    futures_util::future::join_all(pulls).await.contains(&true) || others.is_empty()
}

fn raise_after_loss(replica: &LocalReplica, gap: u64) {
    if !mutation::is_on(Mutation::ReuseLostRevisions) {
        let step = replica.steps.heard();
        replica.buckets.change_revision_floor(|known| Some(known.raised(step, gap)));
    }
}

fn has_one_owner(view: &View, bucket_n: u8) -> bool {
    bucket_n.min(view.replicas()) == 1
}
