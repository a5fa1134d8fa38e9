//! Strong keys whose partition moves: from whom a joining owner copies, and what a former one keeps.
//!
//! Of a bucket with N copies the first N owners decide, before and after. **Who enters copies from who leaves**, never from an owner that stays:
//! what was agreed on may lie with any majority, and the one who leaves takes its share of that away. If it is dead all others are asked.
//! Owners that stay and only change places copy nothing. They may have promised something, and to take in more would break that.
//!
//! What a former owner still holds is of no use to anybody: who took its place has it. If it becomes an owner again it begins empty,
//! in the same commit in which it learns of that.

use atoll_antientropy::Kind;
use atoll_ring::{MemberState, NodeId, Owners, Partition, View};

use super::is_strong;
use crate::{
    replica::{LocalReplica, buckets::of_row},
    storage::{Space, StoreError, Write, summary::Summary},
};

/// Rows looked at in one go.
const PAGE: usize = 1024;

/// The owners from which a node copies the strong keys with so many copies; nobody, if it enters none.
pub(crate) fn sources(view: &View, node: NodeId, partition: Partition, n: u8) -> Vec<NodeId> {
    let Owners::Joint { old, new } = view.owners(partition).first(n) else { return Vec::new() };
    let mut enters = new.iter().filter(|owner| !old.contains(owner));
    let Some(place) = enters.position(|owner| *owner == node) else { return Vec::new() };
    let is_dead =
        |owner: &NodeId| view.member(*owner).is_none_or(|member| member.state == MemberState::Dead);
    match old.iter().filter(|owner| !new.contains(owner)).nth(place) {
        Some(leaves) if !is_dead(leaves) => vec![*leaves],
        Some(_) | None => old.iter().copied().filter(|owner| !is_dead(owner)).collect(),
    }
}

/// How many copies there are of strong keys, in any bucket.
pub(crate) fn copies(replica: &LocalReplica) -> Vec<u8> {
    if !replica.buckets.any_strong() {
        return Vec::new();
    }
    let registry = replica.buckets.registry();
    let strong = registry.entries().filter(|(_, entry)| entry.definition.kind == Kind::Strong);
    let mut copies: Vec<u8> = strong.map(|(_, entry)| entry.definition.n).collect();
    copies.sort_unstable();
    copies.dedup();
    copies
}

/// Removes what is left of strong keys that this node once kept and begins to keep again in the next view. The writes belong into the commit of that
/// view.
///
/// Whoever enters has to copy, and no move ends before it has said so. So a node that has missed when it left, and when it was to enter again,
/// finds itself among those who enter here at the latest.
pub(crate) fn begin_empty(replica: &LocalReplica, next: &View) -> Result<Vec<Write>, StoreError> {
    let (copies, view, me) = (copies(replica), replica.cluster.view(), replica.cluster.id);
    let mut writes = Vec::new();
    if copies.is_empty() {
        return Ok(writes);
    }
    let keeps =
        |view: &View, partition: Partition, n: u8| view.owners(partition).first(n).contains(me);
    let is_new = |partition: Partition, n: u8| {
        let is_another_move = next.last_changed(partition) != view.last_changed(partition);
        keeps(next, partition, n)
            && (!keeps(&view, partition, n)
                || (is_another_move && !sources(next, me, partition, n).is_empty()))
    };
    let enters = |partition: &Partition| copies.iter().any(|n| is_new(*partition, *n));
    for partition in next.partitions().all().filter(enters) {
        let mut after = None;
        loop {
            let prefix = partition.0.to_be_bytes();
            let page = replica.disk.scan_queued(Space::Digests, &prefix, after.as_deref(), PAGE)?;
            let Some((last, _)) = page.last() else { break };
            after = Some(last.clone());
            for (row, said) in page {
                let bucket = of_row(&row);
                let n = replica.buckets.copies(bucket);
                if is_strong(replica, bucket) && is_new(partition, n) {
                    // the tree has to forget them too, or the copy that follows finds nothing missing
                    replica.trees.update(&row, Some(Summary::read(&said)), None);
                    let gone = |space| Write { space, row: row.clone(), value: None };
                    writes.extend([gone(Space::Data), gone(Space::Digests)]);
                }
            }
        }
    }
    Ok(writes)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use atoll_ring::{ClusterId, Command, Entry, Epoch, Member, Partitions, Wish};

    use super::*;

    const P: Partition = Partition(0);

    /// The partition on its way from the first three of five nodes to these, given as places. With who copies from whom, by place.
    fn copying(target: [usize; 3], n: u8, dead: Option<usize>) -> Vec<(usize, Vec<usize>)> {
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
        let (mut view, _) = View::create(ClusterId([7; 16]), partitions, 3, members).expect("good");
        let mut places = view.owners(P).all();
        let all = view.members().iter().map(|member| member.id);
        places.extend(all.filter(|id| !view.owners(P).contains(*id)).collect::<Vec<_>>());
        let moves = BTreeMap::from([(P, target.map(|place| places[place]).to_vec())]);
        let mut next = |command| {
            let entry = Entry { epoch: Epoch(view.epoch().0 + 1), at_ms: 0, command };
            view = view.apply(&entry).expect("it fits");
            view.epoch()
        };
        let wish = match dead {
            Some(place) => Wish::RemoveDead { node: places[place] },
            None => Wish::Rebalance,
        };
        next(Command::Change { base: Epoch(1), wish, moves });
        next(Command::Begin { partitions: vec![P] });
        let place = |node: &NodeId| places.iter().position(|other| other == node).expect("known");
        let of = |node: &NodeId| {
            let sources: Vec<usize> = sources(&view, *node, P, n).iter().map(place).collect();
            (!sources.is_empty()).then(|| (place(node), sources))
        };
        places.iter().filter_map(of).collect()
    }

    /// Who enters copies from who leaves, whatever seats they have. Who stays copies nothing.
    #[test]
    fn who_enters_copies_from_who_leaves() {
        assert_eq!(copying([3, 1, 2], 3, None), [(3, vec![0])]);
        assert_eq!(copying([1, 3, 2], 3, None), [(3, vec![0])], "not from the one that moves up");
        assert_eq!(copying([2, 1, 0], 3, None), []);
        assert_eq!(copying([2, 1, 0], 1, None), [(2, vec![0])], "of one copy");
        assert_eq!(copying([3, 4, 2], 3, None), [(3, vec![0]), (4, vec![1])]);
        assert_eq!(copying([3, 1, 2], 3, Some(0)), [(3, vec![1, 2])], "the dead leave nothing");
    }
}
