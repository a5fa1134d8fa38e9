//! Replica selection for reads: picks the minimum number of owners for each clause. Does no I/O.
//!
//! A moving partition has each clause for two owner sets. Most owners are in both, and their
//! responses count for each.
//!
//! ```text
//!   r = 2    old  n1 n2 n3     n1 and n2 are queried; n3 and n4 are in reserve
//!            new  n1 n2 n4     if n1 fails, n3 is queried for old and n4 for new
//! ```

use std::collections::VecDeque;

use atoll_ring::{NodeId, QuorumClause};
use smallvec::SmallVec;

/// Returns the owners in query order and the number to query initially. `order` lists them by
/// preference.
pub(super) fn select_owners(
    order: &[NodeId],
    clauses: &[QuorumClause],
) -> (VecDeque<NodeId>, usize) {
    let mut shortfall: SmallVec<u8, 2> = clauses.iter().map(|clause| clause.acks).collect();
    let (mut selected, mut reserve) = (VecDeque::new(), VecDeque::new());
    for owner in order {
        let counts = |clause: &QuorumClause| clause.owners.contains(owner);
        if !clauses.iter().zip(&shortfall).any(|(clause, missing)| *missing > 0 && counts(clause)) {
            reserve.push_back(*owner);
            continue;
        }
        selected.push_back(*owner);
        for (clause, missing) in clauses.iter().zip(&mut shortfall) {
            *missing = missing.saturating_sub(u8::from(counts(clause)));
        }
    }
    let initial_count = selected.len();
    selected.append(&mut reserve);
    (selected, initial_count)
}

/// Removes from `reserve` one more owner for each affected clause. Prefers a single owner that
/// counts toward all of them. Also returns whether every affected clause got an owner.
pub(super) fn select_replacements(
    reserve: &mut VecDeque<NodeId>,
    affected: &[&QuorumClause],
) -> (Vec<NodeId>, bool) {
    if affected.is_empty() {
        return (Vec::new(), false);
    }
    let counts_for_all = |next: &NodeId| affected.iter().all(|clause| clause.owners.contains(next));
    if let Some(index) = reserve.iter().position(counts_for_all) {
        return (reserve.remove(index).into_iter().collect(), true);
    }
    let (mut next, mut covers_all) = (Vec::new(), true);
    for clause in affected {
        if next.iter().any(|owner| clause.owners.contains(owner)) {
            continue;
        }
        match reserve.iter().position(|owner| clause.owners.contains(owner)) {
            Some(index) => next.extend(reserve.remove(index)),
            None => covers_all = false,
        }
    }
    (next, covers_all)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn nodes(ids: &[u32]) -> Vec<NodeId> {
        ids.iter().copied().map(NodeId).collect()
    }

    fn clause(owners: &[u32], acks: u8) -> QuorumClause {
        let owners = nodes(owners).into();
        QuorumClause { owners, datacenter: None, acks, owner_acks: 0, durable: 0 }
    }

    /// The selection is the first owners that belong to a set that still needs responses.
    #[test]
    fn initial_selection_is_minimal_and_meets_the_quorum_in_both_sets() {
        let check = |order: &[u32], sets: &[&[u32]], needed: u8, first: &[u32], rest: &[u32]| {
            let sets: Vec<_> = sets.iter().map(|set| clause(set, needed)).collect();
            let (mut selected, initial_count) = select_owners(&nodes(order), &sets);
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
        let sets = [clause(&[1, 2, 3], 2), clause(&[1, 2, 4], 2)];
        let check = |reserve: &[u32],
                     unresponsive: Option<u32>,
                     next: &[u32],
                     covers_all_sets: bool,
                     remaining: &[u32]| {
            let mut queue = VecDeque::from(nodes(reserve));
            let is_affected = |set: &&QuorumClause| {
                unresponsive.is_none_or(|id| set.owners.contains(&NodeId(id)))
            };
            let affected: Vec<_> = sets.iter().filter(is_affected).collect();
            let outcome = select_replacements(&mut queue, &affected);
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
