//! Keeps the members that have missed a change of a bucket from acknowledging writes.
//!
//! A member that is cut off serves requests under the definitions that it has. Instead of stopping
//! that member, the change waits: it is *complete* when the members that lack it cannot acknowledge
//! a write at the bucket's default level among themselves ([`is_complete`]). Such a write then
//! needs a replica that has the change, and that replica rejects it.
//!
//! A replica cannot undo what the coordinator has already applied, so a rejection fails the write.
//! It therefore accepts the previous properties for [`GRACE_PERIOD`], in which the writes that were
//! concurrent with the alteration arrive. If a member has missed the alteration, the reply to it
//! waits for the end of that period.

use std::{collections::BTreeMap, time::Duration};

use atoll_antientropy::Kind;
use atoll_ring::{MemberState, NodeId, QuorumRequest, View};
use atoll_wire::{
    BucketId, Envelope, ErrorCode, Failure,
    bucket::{Definition, Properties, Registry},
};
use tokio::time::Instant;

use super::BucketCatalog;
use crate::mutation::{self, Mutation};

/// The time for which a replica accepts writes under properties that it knows to be replaced.
pub(crate) const GRACE_PERIOD: Duration = Duration::from_secs(1);

/// Returns those of the nodes that are members and were not declared dead.
pub(crate) fn living(view: &View, nodes: impl IntoIterator<Item = NodeId>) -> Vec<NodeId> {
    let is_living =
        |node: &NodeId| view.member(*node).is_some_and(|member| member.state != MemberState::Dead);
    nodes.into_iter().filter(is_living).collect()
}

/// Returns true if the `missing` members, which still use this definition, cannot acknowledge a
/// write at its default level.
pub(crate) fn is_complete(view: &View, definition: &Definition, missing: &[NodeId]) -> bool {
    match missing {
        _ if mutation::is_on(Mutation::EveryChangeIsComplete) => true,
        [] => true,
        [node] => !acknowledges_alone(view, definition, *node),
        _ => false,
    }
}

/// Returns true if a write at the default level that this member coordinates needs one replica.
fn acknowledges_alone(view: &View, definition: &Definition, node: NodeId) -> bool {
    let member = view.member(node).filter(|_| view.has_several_datacenters());
    let datacenter = member.map(|member| member.datacenter);
    let request = QuorumRequest { datacenter, ..QuorumRequest::default() };
    definition.quorum(&request, view).is_ok_and(|quorum| match definition.kind {
        Kind::Strong => quorum.replicas() == 1,
        _ => quorum.w() == 1,
    })
}

/// The latest change of each bucket's properties. A change of its indexes does not affect writes.
pub(super) struct PropertyChanges(BTreeMap<BucketId, PropertyChange>);

struct PropertyChange {
    properties: Properties,
    /// The first version that this node knows to have these properties.
    version: u64,
    /// The end of the grace period.
    required_from: Instant,
}

impl PropertyChanges {
    /// Requires the stored versions, whose history is unknown.
    pub(super) fn at_start(registry: &Registry) -> Self {
        let mut changes = PropertyChanges(BTreeMap::new());
        for (bucket, _) in registry.entries() {
            changes.record(registry, bucket, Instant::now());
        }
        changes
    }

    /// Begins the grace period of each of these buckets whose properties have changed.
    pub(super) fn follow(&mut self, registry: &Registry, changed: &[BucketId]) {
        for bucket in changed {
            self.record(registry, *bucket, Instant::now() + GRACE_PERIOD);
        }
    }

    fn record(&mut self, registry: &Registry, bucket: BucketId, required_from: Instant) {
        let Some(entry) = registry.entry(bucket).filter(|entry| !entry.dropped) else {
            self.0.remove(&bucket);
            return;
        };
        let properties = entry.definition.properties;
        if self.0.get(&bucket).is_none_or(|latest| latest.properties != properties) {
            let version = entry.version.number;
            self.0.insert(bucket, PropertyChange { properties, version, required_from });
        }
    }
}

impl BucketCatalog {
    /// Rejects a replicated write whose coordinator has missed an alteration.
    pub(crate) fn check_coordinator(&self, envelope: &Envelope) -> Result<(), Failure> {
        let Some(used) = envelope.definition else { return Ok(()) };
        let is_stale = self.read(|state| {
            let latest = state.property_changes.0.get(&envelope.bucket);
            latest.is_some_and(|it| used < it.version && it.required_from <= Instant::now())
        });
        if is_stale && !mutation::is_on(Mutation::AcceptStaleDefinition) {
            let detail = "the coordinator has missed an alteration of the bucket";
            return Err(Failure::refused(ErrorCode::StaleDefinition, detail));
        }
        Ok(())
    }
}
