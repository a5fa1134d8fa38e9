//! The owners of the key, as they change: one after the other, by way of a joint view.

use atoll_ring::{Epoch, NodeId, Owners};

/// All nodes. Three of them own the key.
pub const NODES: [NodeId; 5] = [NodeId(0), NodeId(1), NodeId(2), NodeId(3), NodeId(4)];

/// The owners in one era.
#[derive(Clone, Debug)]
pub struct View {
    old: Vec<NodeId>,
    /// While one leaves and another joins.
    new: Option<Move>,
}

#[derive(Clone, Debug)]
pub struct Move {
    pub owners: Vec<NodeId>,
    pub leaver: usize,
    pub joiner: usize,
    /// The era in which it began. Eras may end within it.
    pub began: Epoch,
}

impl View {
    pub fn first() -> View {
        View { old: NODES[..3].to_vec(), new: None }
    }

    pub fn owners(&self) -> Owners<'_> {
        match &self.new {
            None => Owners::One(&self.old),
            Some(step) => Owners::Joint { old: &self.old, new: &step.owners },
        }
    }

    pub fn contains(&self, node: usize) -> bool {
        self.owners().contains(NODES[node])
    }

    pub fn step(&self) -> Option<&Move> {
        self.new.as_ref()
    }

    /// One owner gives its seat to another node.
    pub fn begin(&self, leaver: usize, joiner: usize, began: Epoch) -> View {
        let mut owners = self.old.clone();
        let seat = owners.iter_mut().find(|owner| **owner == NODES[leaver]).expect("it owns");
        *seat = NODES[joiner];
        View { old: self.old.clone(), new: Some(Move { owners, leaver, joiner, began }) }
    }

    pub fn finish(&self) -> View {
        let owners = self.new.as_ref().expect("it moves").owners.clone();
        View { old: owners, new: None }
    }

    pub fn cancel(&self) -> View {
        View { old: self.old.clone(), new: None }
    }

    pub fn old(&self) -> &[NodeId] {
        &self.old
    }
}
