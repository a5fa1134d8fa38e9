//! Sequences of views for one partition, produced by the real membership state machine.

use std::collections::BTreeMap;

use atoll_ring::{
    ClusterId, Epoch, Member, MemberState, MembershipCommand, MembershipEntry, NodeId, Partition,
    PartitionOwners, Partitions, QuorumOutcome, QuorumRequirements, QuorumTally, ReplicaVote,
    TopologyChange, View, copies,
};

const P: Partition = Partition(0);

/// A set of nodes in which bit i represents node i of the history.
pub type NodeMask = u8;

/// The sequence of views that one partition passes through.
#[derive(Clone)]
pub struct ViewHistory {
    /// The node ID for each model index. The initial owners come first.
    node_ids: Vec<NodeId>,
    pub views: Vec<View>,
    /// The transition that produced each view after the first.
    pub transitions: Vec<ViewTransition>,
}

/// A transition from one view to the next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ViewTransition {
    Begin,
    Finish,
    Cancel,
    /// This node has failed, lost its disk, and been declared dead.
    Death(usize),
}

impl ViewHistory {
    /// Creates a partition with owners 0, 1, ... and an equal number of other nodes.
    pub fn new(replicas: usize) -> ViewHistory {
        ViewHistory::grown(replicas, replicas)
    }

    /// Like `new`, but the cluster was created with `from` replicas and may shrink to that count.
    pub fn grown(from: usize, replicas: usize) -> ViewHistory {
        let member = |id: u32| Member {
            id: NodeId(id),
            incarnation: 1,
            address: ([10, 0, 0, id as u8], 7400).into(),
            client_address: None,
            datacenter: atoll_ring::Datacenter::default(),
            zone: "a".to_owned(),
            weight: 1,
            state: MemberState::Active,
        };
        let members: Vec<Member> = (1..=2 * replicas as u32).map(member).collect();
        let one = Partitions::new(1).unwrap();
        let (view, _) = View::create(ClusterId([7; 16]), one, from as u8, members).unwrap();
        let mut node_ids = view.target_owners(P).to_vec();
        let others = view.members().iter().map(|member| member.id);
        let others: Vec<NodeId> = others.filter(|id| !node_ids.contains(id)).collect();
        node_ids.extend(others);
        let history = ViewHistory { node_ids, views: vec![view], transitions: Vec::new() };
        if from == replicas {
            return history;
        }
        let row: Vec<usize> = (0..replicas).collect();
        let grown = history.begin(&row).finish();
        ViewHistory { views: vec![grown.last().clone()], transitions: Vec::new(), ..grown }
    }

    fn last(&self) -> &View {
        self.views.last().expect("a history has an initial view")
    }

    fn apply(&self, view: &View, command: MembershipCommand) -> View {
        let entry = MembershipEntry { epoch: Epoch(view.epoch().0 + 1), at_ms: 0, command };
        view.apply(&entry).unwrap_or_else(|rejected| panic!("{entry:?}: {rejected}"))
    }

    /// Returns the final owner list.
    pub fn final_owners(&self) -> Vec<usize> {
        self.target_owners(self.views.len() - 1)
    }

    /// Returns the owners after the move that is active in this view.
    pub fn target_owners(&self, view: usize) -> Vec<usize> {
        self.views[view].target_owners(P).iter().map(|node| self.index(*node)).collect()
    }

    fn index(&self, node: NodeId) -> usize {
        self.node_ids.iter().position(|name| *name == node).expect("the node is part of the model")
    }

    fn to_node_ids(&self, row: &[usize]) -> Vec<NodeId> {
        row.iter().map(|index| self.node_ids[*index]).collect()
    }

    fn moves(&self, row: Option<&[usize]>) -> BTreeMap<Partition, Vec<NodeId>> {
        row.map(|row| (P, self.to_node_ids(row))).into_iter().collect()
    }

    fn then(mut self, transition: ViewTransition, view: View) -> ViewHistory {
        self.views.push(view);
        self.transitions.push(transition);
        self
    }

    /// Starts a move to this owner list.
    pub fn begin(self, row: &[usize]) -> ViewHistory {
        let base = self.last().epoch();
        let topology_change = if row.len() == usize::from(self.last().replicas()) {
            TopologyChange::Rebalance
        } else {
            TopologyChange::Replicas { replicas: (row.len() as u8).into() }
        };
        let change = MembershipCommand::Change {
            base,
            change: topology_change,
            moves: self.moves(Some(row)),
        };
        let scheduled = self.apply(self.last(), change);
        self.begin_scheduled(&scheduled)
    }

    /// Starts the move scheduled in the given view.
    fn begin_scheduled(self, scheduled: &View) -> ViewHistory {
        let view = self.apply(scheduled, MembershipCommand::Begin { partitions: vec![P] });
        self.then(ViewTransition::Begin, view)
    }

    /// Like [`ViewHistory::begin`], for a move scheduled by a node's death.
    pub fn begin_replacement(self) -> ViewHistory {
        let scheduled = self.last().clone();
        self.begin_scheduled(&scheduled)
    }

    pub fn finish(self) -> ViewHistory {
        let session = self.last().last_changed(P);
        let view =
            self.apply(self.last(), MembershipCommand::Finish { partitions: vec![(P, session)] });
        self.then(ViewTransition::Finish, view)
    }

    pub fn cancel(self) -> ViewHistory {
        let view = self.apply(self.last(), MembershipCommand::Cancel);
        self.then(ViewTransition::Cancel, view)
    }

    /// Declares the node dead and optionally schedules a move to this owner list.
    pub fn declare_dead(self, node: usize, row: Option<&[usize]>) -> ViewHistory {
        let (base, topology_change) =
            (self.last().epoch(), TopologyChange::RemoveDead { node: self.node_ids[node] });
        let change =
            MembershipCommand::Change { base, change: topology_change, moves: self.moves(row) };
        let view = self.apply(self.last(), change);
        self.then(ViewTransition::Death(node), view)
    }

    pub fn nodes(&self) -> usize {
        self.node_ids.len()
    }

    /// Returns the source and destination of each copy required in this view, including slots
    /// beyond a request's n.
    pub fn copies(&self, view: usize) -> Vec<(Option<usize>, usize)> {
        let index = |node: NodeId| self.index(node);
        match self.views[view].owners(P) {
            PartitionOwners::One(_) => Vec::new(),
            PartitionOwners::Joint { old, new } => copies(&old, &new)
                .into_iter()
                .map(|(from, to)| (from.map(index), index(to)))
                .collect(),
        }
    }

    /// Returns the nodes that store a bucket with replication factor `n` in this view.
    pub fn bucket_owners(&self, view: usize, n: u8) -> NodeMask {
        let bucket_owners = self.views[view].owners(P).first(n).all();
        bucket_owners.iter().fold(0, |bits, node| bits | 1 << self.index(*node))
    }

    /// Returns the owners before the move that is active in this view.
    pub fn old_owners(&self, view: usize) -> Vec<usize> {
        match self.views[view].owners(P) {
            PartitionOwners::One(old) | PartitionOwners::Joint { old, .. } => {
                old.iter().map(|node| self.index(*node)).collect()
            }
        }
    }

    /// Returns the index of the view in which the partition last changed, which is the fence.
    pub fn last_changed(&self, view: usize) -> usize {
        let changed = self.views[view].last_changed(P);
        self.views.iter().position(|view| view.epoch() >= changed).unwrap()
    }

    pub fn is_joint(&self, view: usize) -> bool {
        matches!(self.views[view].owners(P), PartitionOwners::Joint { .. })
    }

    /// Returns the targets of a request to the first n owners in this view, and for each node set
    /// whether its responses form a quorum.
    pub fn quorum_table(
        &self,
        view: usize,
        n: u8,
        needed: u8,
        count: JointCounting,
    ) -> (NodeMask, Vec<bool>) {
        let owners = self.views[view].owners(P).first(n);
        let all = owners.all();
        let counted = match (owners, count) {
            (PartitionOwners::One(_), _) | (PartitionOwners::Joint { .. }, JointCounting::Both) => {
                owners
            }
            (PartitionOwners::Joint { old, .. }, JointCounting::OldOnly) => {
                PartitionOwners::One(old)
            }
            (PartitionOwners::Joint { .. }, JointCounting::SingleSet) => {
                PartitionOwners::single(&all)
            }
        };
        let needs = QuorumRequirements::counts(needed, needed, 0);
        let targets = all.iter().fold(0, |bits, node| bits | 1 << self.index(*node));
        let is_quorum = |responses: usize| {
            let mut tally = QuorumTally::new(counted, needs, false);
            for (index, name) in self.node_ids.iter().enumerate() {
                if responses >> index & 1 == 1 {
                    tally.add(*name, ReplicaVote::Durable);
                }
            }
            tally.outcome() == QuorumOutcome::Reached
        };
        (targets, (0..1 << self.node_ids.len()).map(is_quorum).collect())
    }
}

/// The rule for counting responses while a partition is joint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum JointCounting {
    /// Correct: a quorum in both the old and the new set.
    Both,
    /// Incorrect: only the old owners count.
    OldOnly,
    /// Incorrect: joining nodes count as ordinary owners.
    SingleSet,
}

/// Formats as `[0 1] -Begin-> [0 1]+[0 2] -Finish-> [0 2]`.
impl std::fmt::Display for ViewHistory {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        for view in 0..self.views.len() {
            if let Some(before) = view.checked_sub(1) {
                write!(f, " -{:?}-> ", self.transitions[before])?;
            }
            if self.is_joint(view) {
                write!(f, "{:?}+", self.old_owners(view))?;
            }
            write!(f, "{:?}", self.target_owners(view))?;
        }
        Ok(())
    }
}
