//! What a node has to copy, as a view says it. Pure.

use atoll_ring::{Epoch, MemberState, NodeId, Owners, Partition, View, copies};

use crate::{
    mutation::{self, Mutation},
    replica::{LocalReplica, strong::moves},
};

/// A copy that a node has to make.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Job {
    pub(super) partition: Partition,
    /// The epoch in which the partition became joint.
    pub(super) session: Epoch,
    /// From whom: the owner whose seat is taken, or goes. If that one is dead, or nobody held the seat, every other old owner
    /// that is not dead: each may alone have what was acknowledged with few copies.
    pub(super) sources: Vec<NodeId>,
}

impl Job {
    /// What a node has to copy of a partition; none if it needs nothing of others. There are strong keys with these numbers of copies.
    pub(super) fn of(
        view: &View,
        node: NodeId,
        partition: Partition,
        strong: &[u8],
    ) -> Option<Job> {
        let Owners::Joint { old, .. } = view.owners(partition) else { return None };
        let needed = needed(view, partition).into_iter().filter(|(_, to)| *to == node);
        let needed: Vec<Option<NodeId>> = needed.map(|(from, _)| from).collect();
        if needed.is_empty() {
            return None;
        }
        let is_dead = |owner: &NodeId| {
            view.member(*owner).is_none_or(|member| member.state == MemberState::Dead)
        };
        let needs_all = needed.iter().any(|from| from.as_ref().is_none_or(is_dead));
        let of_strong: Vec<NodeId> =
            strong.iter().flat_map(|n| moves::sources(view, node, partition, *n)).collect();
        let is_source = |owner: &NodeId| {
            let is_needed =
                needs_all || needed.contains(&Some(*owner)) || of_strong.contains(owner);
            *owner != node && !is_dead(owner) && is_needed
        };
        let sources = old.iter().copied().filter(is_source).collect();
        Some(Job { partition, session: view.last_changed(partition), sources })
    }

    /// Whether the node's present view wants this very copy.
    pub(super) fn is_wanted(&self, replica: &LocalReplica) -> bool {
        let view = replica.cluster.view();
        view.last_changed(self.partition) == self.session
            && Job::of(&view, replica.cluster.id, self.partition, &moves::copies(replica)).as_ref()
                == Some(self)
    }
}

/// What has to be copied before a partition's move is over: whose rows, and who needs them. None = those of every old owner.
pub(crate) fn needed(view: &View, partition: Partition) -> Vec<(Option<NodeId>, NodeId)> {
    let Owners::Joint { old, new } = view.owners(partition) else { return Vec::new() };
    let mut needed = copies(old, new);
    if mutation::is_on(Mutation::EnterEmpty) {
        needed.retain(|(from, to)| from.is_some() && !old.contains(to));
    }
    needed
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use atoll_ring::{ClusterId, Command, Entry, Member, Partitions, Wish};

    use super::*;

    const P: Partition = Partition(0);

    fn apply(view: &View, command: Command) -> View {
        let epoch = Epoch(view.epoch().0 + 1);
        view.apply(&Entry { epoch, at_ms: 0, command }).expect("it fits")
    }

    /// A partition on its way from the first owners to these, given as places: 0 to 2 are the old owners, 3 and 4 others.
    fn joint(target: [usize; 3]) -> (View, Vec<NodeId>) {
        let member = |id: u32| Member {
            id: NodeId(id),
            incarnation: 0,
            address: ([127, 0, 0, 1], u16::try_from(id).expect("small")).into(),
            zone: "z".into(),
            weight: 1,
            state: MemberState::Active,
        };
        let partitions = Partitions::new(1).expect("a power of two");
        let members = (1..=5).map(member).collect();
        let (view, _) = View::create(ClusterId([7; 16]), partitions, 3, members).expect("good");
        let mut places = view.owners(P).all();
        let others = view.members().iter().map(|member| member.id);
        places.extend(others.filter(|id| !view.owners(P).contains(*id)).collect::<Vec<_>>());
        let moves = BTreeMap::from([(P, target.map(|place| places[place]).to_vec())]);
        let view =
            apply(&view, Command::Change { base: view.epoch(), wish: Wish::Rebalance, moves });
        (apply(&view, Command::Begin { partitions: vec![P] }), places)
    }

    fn sources(view: &View, node: NodeId) -> Option<Vec<NodeId>> {
        Job::of(view, node, P, &[]).map(|job| job.sources)
    }

    /// Who takes a seat copies from the one who held it, also when the two only change places; nobody else copies.
    #[test]
    fn each_seat_is_copied_from_its_holder() {
        let (view, at) = joint([3, 1, 2]);
        assert_eq!(sources(&view, at[3]), Some(vec![at[0]]));
        assert!([0, 1, 2, 4].iter().all(|place| sources(&view, at[*place]).is_none()));
        let (view, at) = joint([1, 0, 2]);
        assert_eq!(sources(&view, at[0]), Some(vec![at[1]]));
        assert_eq!(sources(&view, at[1]), Some(vec![at[0]]));
        assert_eq!(sources(&view, at[2]), None);
    }

    /// Seats that come are copied from all, and what lies in those that go goes to the owners that stay. Five owners, then
    /// three, then five: who was the fourth and comes back copies too.
    #[test]
    fn seats_that_come_and_go_are_copied() {
        let (view, at) = joint([3, 1, 2]);
        let view = apply(&view, Command::Cancel);
        let begin = |view: &View, places: &[usize]| {
            let target: Vec<NodeId> = places.iter().map(|place| at[*place]).collect();
            let replicas = u8::try_from(places.len()).expect("few");
            let (base, wish) = (view.epoch(), Wish::Replicas { replicas });
            let moves = BTreeMap::from([(P, target)]);
            let view = apply(view, Command::Change { base, wish, moves });
            apply(&view, Command::Begin { partitions: vec![P] })
        };
        let finish = |view: &View| {
            apply(view, Command::Finish { partitions: vec![(P, view.last_changed(P))] })
        };
        let more = begin(&view, &[0, 1, 2, 3, 4]);
        assert_eq!(sources(&more, at[3]), Some(at[..3].to_vec()));
        assert_eq!(sources(&more, at[0]), None);
        let fewer = begin(&finish(&more), &[0, 1, 2]);
        let by_place = [0, 1, 2, 3, 4].map(|place| sources(&fewer, at[place]));
        assert_eq!(by_place, [Some(vec![at[3]]), Some(vec![at[4]]), None, None, None]);
        let again = begin(&finish(&fewer), &[0, 1, 2, 3, 4]);
        assert_eq!(sources(&again, at[3]), Some(at[..3].to_vec()));
    }

    /// In the place of a dead leaver stand all old owners that live.
    #[test]
    fn the_dead_are_replaced_by_all_others() {
        let (view, at) = joint([3, 1, 2]);
        let moves = view.wanted().clone();
        let dead = Command::Change {
            base: view.epoch(),
            wish: Wish::RemoveDead { node: at[0] },
            moves: moves.clone(),
        };
        let view = apply(&view, dead);
        assert_eq!(sources(&view, at[3]), Some(vec![at[1], at[2]]));
    }
}
