//! Whether a node that has lost memory knows again every view that it ever spoke of.
//!
//! Whoever has said that it knows a view refuses for ever what was planned before it ([`crate::replica::fence`]); a partition
//! leaves its owner on the strength of that word. A node whose disk was exchanged or set back begins with an older view and has
//! forgotten its word: what it acknowledged as an owner, the owners of today would never see. So its acknowledgements count as
//! those of a fallback until it has caught up with so many members that one of them must know the view.
//!
//! A view is agreed on by a majority of the voters, and this node may have been one of them. So it has heard enough when those
//! voters that it has not heard are too few to have been the rest of a majority; or when nobody is left to be heard.

use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicBool, Ordering},
};

use atoll_ring::{Epoch, MemberState, NodeId, View};
use bytes::Bytes;
use parking_lot::Mutex;

use crate::storage::{Space, StoreError, Write, commit::Disk, meta, rows};

/// Whom this node has heard since it started, and whether it needs them.
pub(crate) struct ViewConfirmation {
    /// The newest epoch that each has spoken of.
    heard: Mutex<BTreeMap<NodeId, Epoch>>,
    /// It has lost memory, now or before an earlier start, and had not heard enough since.
    has_forgotten: AtomicBool,
    /// Enough were heard once. What was promised before the start does not grow, so this stays.
    is_confirmed: AtomicBool,
}

impl ViewConfirmation {
    pub(crate) fn open(disk: &Disk) -> Result<Self, StoreError> {
        let has_forgotten = disk.get(Space::Meta, &Bytes::from_static(rows::OUTDATED))?.is_some();
        Ok(ViewConfirmation {
            heard: Mutex::default(),
            has_forgotten: AtomicBool::new(has_forgotten),
            is_confirmed: AtomicBool::new(false),
        })
    }

    /// Memory is lost. What to write into the commit that says so.
    pub(crate) fn forget(&self) -> Option<Write> {
        self.has_forgotten.store(true, Ordering::Relaxed);
        let is_needed = !self.is_confirmed.load(Ordering::Relaxed);
        is_needed.then(|| meta::write(Bytes::from_static(rows::OUTDATED), &[]))
    }

    /// Whether the view may be older than one that was forgotten.
    pub(crate) fn is_forgetful(&self) -> bool {
        self.has_forgotten.load(Ordering::Relaxed) && !self.is_confirmed()
    }

    /// Whether enough have been heard.
    pub(crate) fn is_confirmed(&self) -> bool {
        self.is_confirmed.load(Ordering::Relaxed)
    }

    /// A peer has spoken of this epoch.
    pub(crate) fn heard(&self, peer: NodeId, epoch: Epoch) {
        if !self.is_confirmed() {
            let mut heard = self.heard.lock();
            let newest = heard.entry(peer).or_insert(epoch);
            *newest = epoch.max(*newest);
        }
    }

    /// Looks whether enough have been heard by now, and this view of ours is as new as theirs. What to write then, sooner or
    /// later.
    pub(crate) fn confirm(&self, me: NodeId, view: &View) -> Option<Write> {
        if self.is_confirmed() || !is_enough(me, view, &self.heard.lock()) {
            return None;
        }
        self.is_confirmed.store(true, Ordering::Relaxed);
        let row = Bytes::from_static(rows::OUTDATED);
        let was_needed = self.has_forgotten.load(Ordering::Relaxed);
        was_needed.then_some(Write { space: Space::Meta, row, value: None })
    }
}

fn is_enough(me: NodeId, view: &View, heard: &BTreeMap<NodeId, Epoch>) -> bool {
    let is_missing = |node: &NodeId| {
        *node != me && heard.get(node).is_none_or(|spoken_of| *spoken_of > view.epoch())
    };
    let may_return = view.members().iter().filter(|member| member.state != MemberState::Dead);
    if !may_return.map(|member| member.id).any(|node| is_missing(&node)) {
        return true;
    }
    let voters = view.voters();
    let majority = voters.len() / 2 + 1;
    let rest_of_majority = majority - usize::from(voters.contains(&me));
    voters.iter().filter(|voter| is_missing(voter)).count() < rest_of_majority
}

#[cfg(test)]
mod tests {
    use atoll_ring::{ClusterId, Member, Partitions};

    use super::*;

    fn view(members: u32) -> View {
        let member = |id: u32| Member {
            id: NodeId(id),
            incarnation: 0,
            address: ([127, 0, 0, 1], u16::try_from(id).expect("small")).into(),
            zone: "z".into(),
            weight: 1,
            state: MemberState::Active,
        };
        let partitions = Partitions::new(8).expect("a power of two");
        let members = (1..=members).map(member).collect();
        View::create(ClusterId([7; 16]), partitions, 1, members).expect("good").0
    }

    /// Whom a node must have heard: each row is a cluster, who asks, and the fewest that are enough.
    #[test]
    fn one_of_those_who_were_heard_must_know_the_view() {
        let cases: [(u32, u32, &[u32], &[u32]); 6] = [
            (1, 1, &[], &[]),
            (2, 1, &[2], &[]),           // the only voter has forgotten
            (2, 2, &[1], &[]),           // the only voter knows
            (3, 1, &[2, 3], &[2]),       // it may have agreed together with n3 alone
            (4, 4, &[1, 2], &[1]),       // no voter: two of three must have agreed
            (7, 1, &[2, 3, 4], &[2, 3]), // of five voters two others may have agreed with it
        ];
        for (members, me, enough, too_few) in cases {
            let view = view(members);
            let is_enough = |heard: &[u32]| {
                let heard = heard.iter().map(|peer| (NodeId(*peer), view.epoch())).collect();
                is_enough(NodeId(me), &view, &heard)
            };
            assert!(is_enough(enough), "n{me} of {members} has heard {enough:?}");
            assert_eq!(is_enough(too_few), enough == too_few, "n{me} of {members}: {too_few:?}");
        }
    }

    /// A peer that is ahead confirms nothing until this node has what it speaks of.
    #[test]
    fn who_is_ahead_must_be_caught_up_with() {
        let view = view(2);
        let is_enough = |epoch| is_enough(NodeId(2), &view, &BTreeMap::from([(NodeId(1), epoch)]));
        assert!(!is_enough(Epoch(view.epoch().0 + 1)));
        assert!(is_enough(view.epoch()));
    }
}
