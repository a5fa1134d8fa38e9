//! Replica selection for reads: picks the minimum number of owners from each owner set. Does no
//! I/O.
//!
//! A moving partition has two owner sets. Most owners are in both, and their responses count for
//! each.
//!
//! ```text
//!   r = 2    old  n1 n2 n3     n1 and n2 are queried; n3 and n4 are in reserve
//!            new  n1 n2 n4     if n1 fails, n3 is queried for old and n4 for new
//! ```

use std::collections::VecDeque;

use atoll_ring::{NodeId, OwnerSet};
use smallvec::{SmallVec, smallvec};

/// Returns the owners in query order and the number to query initially. `order` lists them by
/// preference.
pub(super) fn select_owners(
    order: &[NodeId],
    sets: &[OwnerSet],
    needed: u8,
) -> (VecDeque<NodeId>, usize) {
    let mut shortfall: SmallVec<[u8; 2]> = smallvec![needed; sets.len()];
    let (mut selected, mut reserve) = (VecDeque::new(), VecDeque::new());
    for owner in order {
        let is_member = |set: &OwnerSet| set.contains(owner);
        if !sets.iter().zip(&shortfall).any(|(set, shortfall)| *shortfall > 0 && is_member(set)) {
            reserve.push_back(*owner);
            continue;
        }
        selected.push_back(*owner);
        for (set, shortfall) in sets.iter().zip(&mut shortfall) {
            *shortfall = shortfall.saturating_sub(u8::from(is_member(set)));
        }
    }
    let initial_count = selected.len();
    selected.append(&mut reserve);
    (selected, initial_count)
}

/// Removes from `reserve` the replacements for the owner `unresponsive`, or one extra owner per set
/// if it is `None`. Prefers a single owner that is in all affected sets. Also returns whether every
/// affected set got a replacement.
pub(super) fn select_replacements(
    reserve: &mut VecDeque<NodeId>,
    sets: &[OwnerSet],
    unresponsive: Option<NodeId>,
) -> (Vec<NodeId>, bool) {
    let affected =
        |set: &&OwnerSet| unresponsive.is_none_or(|unresponsive| set.contains(&unresponsive));
    let affected: Vec<&OwnerSet> = sets.iter().filter(affected).collect();
    if let Some(index) =
        reserve.iter().position(|next| affected.iter().all(|set| set.contains(next)))
    {
        return (reserve.remove(index).into_iter().collect(), true);
    }
    let mut next = Vec::new();
    for set in &affected {
        if let Some(index) = reserve.iter().position(|next| set.contains(next)) {
            next.extend(reserve.remove(index));
        }
    }
    let covers_all_sets = next.len() == affected.len();
    (next, covers_all_sets)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn nodes(ids: &[u32]) -> Vec<NodeId> {
        ids.iter().copied().map(NodeId).collect()
    }

    /// The selection is the first owners that belong to a set that still needs responses.
    #[test]
    fn initial_selection_is_minimal_and_meets_the_quorum_in_both_sets() {
        let check = |order: &[u32], sets: &[&[u32]], needed: u8, first: &[u32], rest: &[u32]| {
            let sets: Vec<OwnerSet> = sets.iter().map(|set| nodes(set).into()).collect();
            let (mut selected, initial_count) = select_owners(&nodes(order), &sets, needed);
            let reserve = selected.split_off(initial_count);
            assert_eq!(Vec::from(selected), nodes(first), "{order:?} in {sets:?}, {needed}");
            assert_eq!(Vec::from(reserve), nodes(rest), "{order:?} in {sets:?}, {needed}");
        };
        check(&[2, 1, 3], &[&[1, 2, 3]], 2, &[2, 1], &[3]);
        check(&[1, 2, 3], &[&[1, 2, 3]], 3, &[1, 2, 3], &[]);
        check(&[1, 2, 3, 4], &[&[1, 2, 3], &[1, 2, 4]], 2, &[1, 2], &[3, 4]);
        check(&[4, 3, 1, 2], &[&[1, 2, 3], &[1, 2, 4]], 2, &[4, 3, 1], &[2]);
        check(&[1, 2, 3, 4], &[&[1, 2, 3], &[1, 2, 4]], 3, &[1, 2, 3, 4], &[]);
        check(&[3, 4, 1, 2], &[&[1, 2, 3], &[1, 2, 4]], 1, &[3, 4], &[1, 2]);
        check(&[1, 2, 3, 4, 5, 6], &[&[1, 2, 3], &[4, 5, 6]], 2, &[1, 2, 4, 5], &[3, 6]);
    }

    #[test]
    fn unresponsive_owner_is_replaced_in_each_of_its_sets() {
        let sets = [nodes(&[1, 2, 3]).into(), nodes(&[1, 2, 4]).into()];
        let check = |reserve: &[u32],
                     unresponsive: Option<u32>,
                     next: &[u32],
                     covers_all_sets: bool,
                     remaining: &[u32]| {
            let mut queue = VecDeque::from(nodes(reserve));
            let outcome = select_replacements(&mut queue, &sets, unresponsive.map(NodeId));
            assert_eq!(outcome, (nodes(next), covers_all_sets), "{reserve:?} for {unresponsive:?}");
            assert_eq!(Vec::from(queue), nodes(remaining), "{reserve:?} for {unresponsive:?}");
        };
        check(&[3, 4], Some(1), &[3, 4], true, &[]);
        check(&[3, 4, 2], Some(1), &[2], true, &[3, 4]);
        check(&[3, 4], Some(4), &[4], true, &[3]);
        check(&[3], Some(1), &[3], false, &[]);
        check(&[], Some(1), &[], false, &[]);
        check(&[3, 4], None, &[3, 4], true, &[]);
        check(&[1], None, &[1], true, &[]);
    }
}
