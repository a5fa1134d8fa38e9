//! Derives from a view which data a node must copy. Does no I/O.

use atoll_ring::{
    Epoch, MemberState, NodeId, Partition, PartitionOwners, RingBucket, View, copies,
};
use atoll_wire::CopyRequest;

use crate::{
    mutation::{self, Mutation},
    replica::{LocalReplica, strong::moves},
    trust::{Purpose, Rows},
};

/// A partition copy that a node must perform.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct CopyJob {
    pub(super) partition: Partition,
    /// The epoch in which the partition became joint.
    pub(super) session: Epoch,
    /// The nodes to copy from: normally the owner whose replica slot is taken over. If that owner
    /// is dead or the number of owners changes, these are all other live old owners, since any of
    /// them may have the only copy of a write with a low quorum.
    pub(super) sources: Vec<NodeId>,
    /// The first new owner in this node's datacenter, if both need sources in other datacenters. It
    /// is the first source, and serves the copy once its own is done, so that the data enters the
    /// datacenter once.
    pub(super) seed: Option<NodeId>,
}

impl CopyJob {
    /// Returns the copy that `node` must perform for a partition, if any. `strong` lists the
    /// classes of the strong buckets.
    pub(super) fn for_partition(
        view: &View,
        node: NodeId,
        partition: Partition,
        strong: &[RingBucket],
    ) -> Option<CopyJob> {
        let (old, new) = view.moving_owners(partition)?;
        let required = required_copies(view, partition);
        if required.iter().all(|(_, to)| *to != node) {
            return None;
        }
        let is_dead = |owner: &NodeId| {
            view.member(*owner).is_none_or(|member| member.state == MemberState::Dead)
        };
        let needs_all = |node: NodeId| {
            required.iter().any(|(from, to)| *to == node && from.as_ref().is_none_or(is_dead))
        };
        let strong_sources: Vec<NodeId> = strong
            .iter()
            .flat_map(|strong| moves::sources(view, node, partition, *strong))
            .collect();
        let is_source = |owner: &NodeId| {
            let is_needed = needs_all(node)
                || required.contains(&(Some(*owner), node))
                || strong_sources.contains(owner);
            *owner != node && !is_dead(owner) && is_needed
        };
        let mut sources: Vec<NodeId> = old.iter().copied().filter(is_source).collect();
        let datacenter = new.datacenter_of(node)?;
        let is_remote = |source: &NodeId| old.datacenter_of(*source) != Some(datacenter);
        if mutation::is_on(Mutation::CopyFromOwnDatacenterOnly) && !sources.iter().all(is_remote) {
            sources.retain(|source| !is_remote(source));
        }
        if mutation::is_on(Mutation::OneSource) && view.is_altering(partition) {
            sources.retain(|source| *source == old[0]);
        }
        let first = new.in_datacenter(datacenter)[0];
        let is_seeded = first != node && needs_all(first) && sources.iter().any(is_remote);
        if is_seeded {
            sources.retain(|source| *source != first);
            sources.insert(0, first);
        }
        let session = view.last_changed(partition);
        Some(CopyJob { partition, session, sources, seed: is_seeded.then_some(first) })
    }

    /// Returns the copy by which an owner that has lost data refills a partition from `source`.
    pub(super) fn rebuild(partition: Partition, source: NodeId) -> CopyJob {
        let session = Epoch(CopyRequest::REBUILD_SESSION);
        CopyJob { partition, session, sources: vec![source], seed: None }
    }

    pub(super) fn is_rebuild(&self) -> bool {
        self.session.0 == CopyRequest::REBUILD_SESSION
    }

    /// Returns true if the current view still requires exactly this copy.
    pub(super) fn is_required(&self, replica: &LocalReplica) -> bool {
        let view = replica.cluster.view();
        if self.is_rebuild() {
            return !replica.trust.counts(Rows::Partition(self.partition), Purpose::Repair)
                && matches!(view.owners(self.partition), PartitionOwners::One(_));
        }
        view.last_changed(self.partition) == self.session
            && CopyJob::for_partition(
                &view,
                replica.cluster.id,
                self.partition,
                &replica.buckets.strong_classes(&view),
            )
            .as_ref()
                == Some(self)
    }
}

/// Returns the (source, destination) copies that a partition's move requires. A source of `None`
/// means every old owner.
pub(crate) fn required_copies(view: &View, partition: Partition) -> Vec<(Option<NodeId>, NodeId)> {
    let Some((old, new)) = view.moving_owners(partition) else { return Vec::new() };
    if view.is_altering(partition) {
        let is_skipped = |owner: &NodeId| {
            mutation::is_on(Mutation::SwitchAtOnce)
                || (mutation::is_on(Mutation::NoCopyOnShrink) && old.contains(owner))
        };
        return new.iter().filter(|owner| !is_skipped(owner)).map(|owner| (None, *owner)).collect();
    }
    let mut needed = copies(&old, &new);
    if mutation::is_on(Mutation::CountBeforeCopy) {
        needed.retain(|(from, to)| from.is_some() && !old.contains(to));
    }
    needed
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use atoll_ring::{
        ClusterId, Member, MembershipCommand, MembershipEntry, Partitions, TopologyChange,
    };

    use super::*;

    const P: Partition = Partition(0);

    fn apply(view: &View, command: MembershipCommand) -> View {
        let epoch = Epoch(view.epoch().0 + 1);
        view.apply(&MembershipEntry { epoch, at_ms: 0, command }).expect("the command is valid")
    }

    /// Returns a view in which a partition is moving to `target`. Indices 0 to 2 are the old
    /// owners; 3 and 4 are other nodes.
    fn joint(target: [usize; 3]) -> (View, Vec<NodeId>) {
        let member = |id: u32| Member {
            id: NodeId(id),
            incarnation: 0,
            address: ([127, 0, 0, 1], u16::try_from(id).expect("member ID fits in a port number"))
                .into(),
            client_address: None,
            datacenter: atoll_ring::Datacenter::default(),
            zone: "z".into(),
            weight: 1,
            state: MemberState::Active,
        };
        let partitions = Partitions::new(1).expect("a power of two");
        let members = (1..=5).map(member).collect();
        let (view, _) =
            View::create(ClusterId([7; 16]), partitions, 3, members).expect("valid view");
        let mut nodes = view.owners(P).all();
        let others = view.member_ids();
        nodes.extend(others.filter(|id| !view.owners(P).contains(*id)).collect::<Vec<_>>());
        let moves = BTreeMap::from([(P, target.map(|index| nodes[index]).to_vec())]);
        let view = apply(
            &view,
            MembershipCommand::Change {
                base: view.epoch(),
                change: TopologyChange::Rebalance,
                moves,
            },
        );
        (apply(&view, MembershipCommand::Begin { partitions: vec![P] }), nodes)
    }

    fn sources(view: &View, node: NodeId) -> Option<Vec<NodeId>> {
        CopyJob::for_partition(view, node, P, &[]).map(|job| job.sources)
    }

    /// This also holds when two owners swap slots. No other node copies.
    #[test]
    fn new_slot_owner_copies_from_the_previous_slot_owner() {
        let (view, ids) = joint([3, 1, 2]);
        assert_eq!(sources(&view, ids[3]), Some(vec![ids[0]]));
        assert!([0, 1, 2, 4].iter().all(|index| sources(&view, ids[*index]).is_none()));
        let (view, ids) = joint([1, 0, 2]);
        assert_eq!(sources(&view, ids[0]), Some(vec![ids[1]]));
        assert_eq!(sources(&view, ids[1]), Some(vec![ids[0]]));
        assert_eq!(sources(&view, ids[2]), None);
    }

    /// Added slots are copied from all owners, and the data of removed slots goes to the remaining
    /// owners. With 5, then 3, then 5 owners, the returning fourth owner copies again.
    #[test]
    fn added_and_removed_slots_are_copied() {
        let (view, ids) = joint([3, 1, 2]);
        let view = apply(&view, MembershipCommand::Cancel);
        let begin = |view: &View, nodes: &[usize]| {
            let target: Vec<NodeId> = nodes.iter().map(|index| ids[*index]).collect();
            let replicas = u8::try_from(nodes.len()).expect("the count fits in u8");
            let (base, change) =
                (view.epoch(), TopologyChange::Replicas { replicas: replicas.into() });
            let moves = BTreeMap::from([(P, target)]);
            let view = apply(view, MembershipCommand::Change { base, change, moves });
            apply(&view, MembershipCommand::Begin { partitions: vec![P] })
        };
        let finish = |view: &View| {
            apply(view, MembershipCommand::Finish { partitions: vec![(P, view.last_changed(P))] })
        };
        let more = begin(&view, &[0, 1, 2, 3, 4]);
        assert_eq!(sources(&more, ids[3]), Some(ids[..3].to_vec()));
        assert_eq!(sources(&more, ids[0]), None);
        let fewer = begin(&finish(&more), &[0, 1, 2]);
        let by_index = [0, 1, 2, 3, 4].map(|index| sources(&fewer, ids[index]));
        let others = |index: usize| Some([&ids[..index], &ids[index + 1..]].concat());
        assert_eq!(by_index, [others(0), others(1), others(2), None, None]);
        let again = begin(&finish(&fewer), &[0, 1, 2, 3, 4]);
        assert_eq!(sources(&again, ids[3]), Some(ids[..3].to_vec()));
    }

    #[test]
    fn dead_source_is_replaced_by_all_live_old_owners() {
        let (view, ids) = joint([3, 1, 2]);
        let moves = view.scheduled_moves().clone();
        let dead = MembershipCommand::Change {
            base: view.epoch(),
            change: TopologyChange::RemoveDead { node: ids[0] },
            moves: moves.clone(),
        };
        let view = apply(&view, dead);
        assert_eq!(sources(&view, ids[3]), Some(vec![ids[1], ids[2]]));
    }
}
