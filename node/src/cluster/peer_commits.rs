//! The last commit that each other node was known to have fsynced, so that a node with amnesia can be told.
//!
//! A node cannot know by itself that its data directory is an older copy, or that its disk was exchanged for an empty one:
//! it asks the others (see `startup`). They know from its pings, which speak of fsynced commits only. What is told here may be
//! lost again in a crash. Commit numbers of a node only rise, also when it has lost its memory: it then goes on above
//! the highest that anybody remembers.
//!
//! ```text
//!   meta   peer/<node>    sequence u64 | chain u64     of the last commit
//! ```

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use atoll_ring::{NodeId, View};
use atoll_wire::{Commit, Recall, Recalled};
use bytes::{BufMut as _, Bytes, BytesMut};
use parking_lot::Mutex;

use crate::storage::{Space, StoreError, Write, commit::Disk, meta, rows};

/// What this node remembers of the members of its view.
pub(crate) struct PeerCommits {
    me: NodeId,
    disk: Arc<Disk>,
    state: Mutex<State>,
}

struct State {
    /// One entry per member, this node included.
    members: BTreeMap<NodeId, Commit>,
    /// Those who have served while this process ran: what is remembered of them is not from a disk that may be a copy.
    seen_serving: BTreeSet<NodeId>,
    /// Those who have said what they remember of us since we started. Until then they hear of no commit that could take
    /// the place of what they remember.
    have_said: BTreeSet<NodeId>,
}

impl PeerCommits {
    /// What was remembered when the node stopped.
    pub(crate) fn open(me: NodeId, view: &View, disk: Arc<Disk>) -> Result<Self, StoreError> {
        let mut members: BTreeMap<NodeId, Commit> =
            view.members().iter().map(|member| (member.id, Commit::default())).collect();
        for (row, value) in disk.scan(Space::Meta, rows::PEER, None, usize::MAX)? {
            let value = meta::open(&row, &value)?;
            let (Some(node), Some(kept)) = (rows::node_of_peer(&row), decode(&value)) else {
                return Err(StoreError("a row about another node cannot be read".into()));
            };
            if let Some(known) = members.get_mut(&node) {
                *known = kept;
            }
        }
        let state = State { members, seen_serving: BTreeSet::new(), have_said: BTreeSet::new() };
        Ok(PeerCommits { me, disk, state: Mutex::new(state) })
    }

    /// These are the members from now on; who is gone is forgotten.
    pub(crate) fn follow(&self, view: &View) {
        let mut state = self.state.lock();
        state.members.retain(|node, _| view.member(*node).is_some());
        for member in view.members() {
            state.members.entry(member.id).or_default();
        }
    }

    /// A node has told of its last fsynced commit. Remembered on disk with the next commit of ours.
    pub(crate) fn heard(&self, node: NodeId, commit: Commit) {
        self.learn(&mut self.state.lock(), node, commit);
    }

    /// A node that serves has told of its last fsynced commit.
    pub(crate) fn heard_serving(&self, node: NodeId, commit: Commit) {
        let mut state = self.state.lock();
        state.seen_serving.insert(node);
        self.learn(&mut state, node, commit);
    }

    /// Keeps what is later; of two chains under one number the first one stays.
    fn learn(&self, state: &mut State, node: NodeId, told: Commit) {
        if let Some(known) = state.members.get_mut(&node)
            && told.sequence > known.sequence
        {
            *known = told;
            self.disk.along(write_of(node, told));
        }
    }

    /// The answer to a node that has started and asks what is remembered of it. If that is no more than the node has found on
    /// its disk, this start is noted in the same step: whoever starts from the same copy later is told of it.
    ///
    /// The word of this node counts if it has memory of its own: `whole` says that nothing here can be from an older copy.
    pub(crate) fn recall(&self, asked: &Recall, whole: bool) -> Recalled {
        let node = NodeId(asked.node);
        let mut state = self.state.lock();
        let commit = state.members.get(&node).copied().unwrap_or_default();
        if !knows_more(commit, asked.found) {
            self.learn(&mut state, node, asked.commit);
        }
        let vouches = whole || state.seen_serving.contains(&node);
        Recalled { vouches, elsewhere: false, commit }
    }

    /// A node has said what it remembers of us, and it is nothing that we have not.
    pub(crate) fn has_said(&self, node: NodeId) {
        self.state.lock().have_said.insert(node);
    }

    /// Whether a node must still be asked what it remembers of us.
    pub(crate) fn must_ask(&self, node: NodeId) -> bool {
        node != self.me && !self.state.lock().have_said.contains(&node)
    }

    /// The members that must still be asked.
    pub(crate) fn unasked(&self) -> Vec<NodeId> {
        let state = self.state.lock();
        let unasked = |node: &&NodeId| **node != self.me && !state.have_said.contains(node);
        state.members.keys().filter(unasked).copied().collect()
    }

    /// What a node may be told to be our last commit. As long as it has not said what it remembers, no more than what was
    /// on the disk when we started: a later number would wipe out that we had lost something.
    pub(crate) fn to_tell(&self, node: NodeId) -> Commit {
        if self.must_ask(node) { self.disk.found() } else { self.disk.commit() }
    }
}

/// Whether whoever remembers this commit of a node knows more of it than the node that has found the other one on its disk:
/// a later commit, or another history of the same length.
pub(crate) fn knows_more(remembered: Commit, found: Commit) -> bool {
    remembered.sequence > found.sequence
        || (remembered.sequence == found.sequence && remembered.chain != found.chain)
}

fn write_of(node: NodeId, commit: Commit) -> Write {
    let mut bytes = BytesMut::with_capacity(COMMIT_BYTES);
    bytes.put_u64(commit.sequence);
    bytes.put_u64(commit.chain);
    meta::write(rows::peer(node), &bytes)
}

const COMMIT_BYTES: usize = 16;

fn decode(bytes: &Bytes) -> Option<Commit> {
    let (sequence, chain) = bytes.split_first_chunk()?;
    Some(Commit {
        sequence: u64::from_be_bytes(*sequence),
        chain: u64::from_be_bytes(chain.try_into().ok()?),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A later commit, and another history of the same length, are more; fewer commits are not.
    #[test]
    fn a_loss_is_seen_by_what_others_remember() {
        let found = Commit { sequence: 10, chain: 7 };
        for (sequence, chain, is_more) in
            [(0, 0, false), (9, 1, false), (10, 7, false), (10, 8, true), (11, 7, true)]
        {
            let remembered = Commit { sequence, chain };
            assert_eq!(knows_more(remembered, found), is_more, "{remembered:?}");
        }
        assert!(!knows_more(Commit::default(), Commit::default()));
    }

    #[test]
    fn peer_commit_row_round_trips() {
        let commit = Commit { sequence: 3, chain: 4 };
        let now =
            meta::open(&rows::peer(NodeId(1)), &write_of(NodeId(1), commit).value.expect("a row"));
        let now = now.expect("whole");
        assert_eq!(decode(&now), Some(commit));
        assert_eq!(decode(&Bytes::from_static(b"short")), None);
    }
}
