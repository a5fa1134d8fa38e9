//! The owners of the key, which change one at a time through a joint view.

use atoll_ring::{Epoch, NodeId, PartitionOwners};

/// All nodes. Three of them own the key.
pub const NODES: [NodeId; 5] = [NodeId(0), NodeId(1), NodeId(2), NodeId(3), NodeId(4)];

/// The owners in one partition epoch.
#[derive(Clone, Debug)]
pub struct ModelView {
    old: Vec<NodeId>,
    /// The active move, if any.
    new: Option<ModelMove>,
}

#[derive(Clone, Debug)]
pub struct ModelMove {
    pub owners: Vec<NodeId>,
    pub leaver: usize,
    pub joiner: usize,
    /// The partition epoch in which the move started. A move may span several epochs.
    pub started: Epoch,
}

impl ModelView {
    pub fn first() -> ModelView {
        ModelView { old: NODES[..3].to_vec(), new: None }
    }

    pub fn owners(&self) -> PartitionOwners {
        match &self.new {
            None => PartitionOwners::single(&self.old),
            Some(active_move) => PartitionOwners::joint(&self.old, &active_move.owners),
        }
    }

    pub fn contains(&self, node: usize) -> bool {
        self.owners().contains(NODES[node])
    }

    pub fn active_move(&self) -> Option<&ModelMove> {
        self.new.as_ref()
    }

    /// Starts moving one owner's slot to another node.
    pub fn begin(&self, leaver: usize, joiner: usize, started: Epoch) -> ModelView {
        let mut owners = self.old.clone();
        let slot = owners
            .iter_mut()
            .find(|owner| **owner == NODES[leaver])
            .expect("the leaving node is an owner");
        *slot = NODES[joiner];
        ModelView {
            old: self.old.clone(),
            new: Some(ModelMove { owners, leaver, joiner, started }),
        }
    }

    pub fn finish(&self) -> ModelView {
        let owners = self.new.as_ref().expect("a move is active").owners.clone();
        ModelView { old: owners, new: None }
    }

    pub fn cancel(&self) -> ModelView {
        ModelView { old: self.old.clone(), new: None }
    }

    pub fn old(&self) -> &[NodeId] {
        &self.old
    }
}
