//! A model of one write and one later read while a partition moves.
//!
//! The model explores every order of protocol steps and every pattern of lost messages. Nodes learn
//! of views as late as the protocol allows: a node with an older view accepts more requests, so
//! this covers every failure of a better informed node. For the same reason, an owner acknowledges
//! a view immediately before its data is copied.

use std::collections::BTreeSet;

use super::path::{JointCounting, NodeMask, ViewHistory, ViewTransition};

/// The protocol rules. Each can be disabled to show that it is necessary.
#[derive(Debug, Clone, Copy)]
pub struct MoveRules {
    /// A node rejects requests planned before the last partition change known to it.
    pub fence: bool,
    /// The nodes that must acknowledge the joint view before data is copied.
    pub barrier: Barrier,
    /// The counting rule for reads of a joint partition.
    pub reads: JointCounting,
    /// The counting rule for writes to a joint partition.
    pub writes: JointCounting,
    /// A copy counts only in the move that it was made for.
    pub copies_per_move: bool,
    /// The sources that substitute for a dead owner.
    pub after_death: AfterDeath,
    /// The holder of a new slot copies from all old owners.
    pub copy_to_new_slots: bool,
    /// If a slot is removed, the remaining owners copy from all old owners.
    pub copy_removed_slots: bool,
    /// Nodes that are declared dead really are down.
    pub dead_nodes_stay_down: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Barrier {
    /// The leaving owner.
    Leaver,
    /// Incorrect: any majority of the old owners.
    Majority,
    /// Incorrect: no node.
    Disabled,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AfterDeath {
    /// All other old owners.
    AllOthers,
    /// Incorrect: any one other old owner.
    AnyOther,
}

pub const CORRECT_RULES: MoveRules = MoveRules {
    fence: true,
    barrier: Barrier::Leaver,
    reads: JointCounting::Both,
    writes: JointCounting::Both,
    copies_per_move: true,
    after_death: AfterDeath::AllOthers,
    copy_to_new_slots: true,
    copy_removed_slots: true,
    dead_nodes_stay_down: true,
};

/// The quorum settings n, r and w.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Quorums {
    pub n: u8,
    pub r: u8,
    pub w: u8,
}

impl Quorums {
    /// Returns all settings with r + w > n for a partition with `replicas` owners.
    pub fn all(replicas: u8) -> impl Iterator<Item = Quorums> {
        (1..=replicas).flat_map(|n| {
            (1..=n).flat_map(move |w| (n - w + 1..=n).map(move |r| Quorums { n, r, w }))
        })
    }

    /// Returns the settings with the smallest r for each w. These find every violation, because a
    /// read that misses a write also misses it with fewer responses.
    pub fn tight(replicas: u8) -> impl Iterator<Item = Quorums> {
        Quorums::all(replicas).filter(|quorums| quorums.r + quorums.w == quorums.n + 1)
    }
}

/// One step of the model.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MoveModelStep {
    /// The next view is committed.
    Next(ViewTransition),
    /// A node acknowledges the current view.
    Ack(usize),
    /// The first node's data has been copied to the second node.
    Copy(usize, usize),
    /// A former owner has handed its data to an owner and deleted it.
    HandOff(usize, usize),
    /// A coordinator with this view starts the write.
    Write(usize),
    /// A node stores the write.
    Store(usize),
    /// A coordinator with this view starts a read after the write was acked.
    Read(usize),
    /// A node responds that it has no value.
    EmptyResponse(usize),
}

/// The progress of the write and the read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum RequestPhase {
    Before,
    /// The write's view and the nodes that have acked.
    Writing(u8, NodeMask),
    Acked,
    /// The read's view and the nodes that returned no value.
    Reading(u8, NodeMask),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct MoveModelState {
    view: u8,
    phase: RequestPhase,
    /// The nodes that have the write on disk.
    holders: NodeMask,
    dead: NodeMask,
    /// The newest view that each node is certain to know.
    known_view: [u8; 8],
    /// For each required copy, the sources that have completed.
    copied: [NodeMask; 4],
}

/// The steps that lead to a read missing an acknowledged write.
pub type MissedWriteTrace = Vec<MoveModelStep>;

pub struct MoveModel<'a> {
    history: &'a ViewHistory,
    rules: MoveRules,
    /// For each view, the targets of a write and the ack sets that form a quorum.
    writes: Vec<(NodeMask, Vec<bool>)>,
    reads: Vec<(NodeMask, Vec<bool>)>,
    last_changed: Vec<u8>,
    /// For each view, the source and destination of each required copy.
    required_copies: Vec<Vec<(Option<usize>, usize)>>,
    /// For each view, the owners of the key.
    key_owners: Vec<NodeMask>,
    old_owners: Vec<Vec<usize>>,
    visited: BTreeSet<MoveModelState>,
    steps: Vec<MoveModelStep>,
}

impl<'a> MoveModel<'a> {
    /// Explores all states. Returns their number, or a trace in which a read misses the write.
    pub fn explore(
        history: &'a ViewHistory,
        rules: MoveRules,
        quorums: Quorums,
    ) -> Result<usize, MissedWriteTrace> {
        let Quorums { n, r, w } = quorums;
        let views = || 0..history.views.len();
        let mut model = MoveModel {
            history,
            rules,
            writes: views().map(|view| history.quorum_table(view, n, w, rules.writes)).collect(),
            reads: views().map(|view| history.quorum_table(view, n, r, rules.reads)).collect(),
            last_changed: views().map(|view| history.last_changed(view) as u8).collect(),
            required_copies: views()
                .map(|view| MoveModel::required_copies(history, view, rules))
                .collect(),
            key_owners: views().map(|view| history.bucket_owners(view, n)).collect(),
            old_owners: views().map(|view| history.old_owners(view)).collect(),
            visited: BTreeSet::new(),
            steps: Vec::new(),
        };
        let state = MoveModelState {
            view: 0,
            phase: RequestPhase::Before,
            holders: 0,
            dead: 0,
            known_view: [0; 8],
            copied: [0; 4],
        };
        if model.visit(state) { Ok(model.visited.len()) } else { Err(model.steps) }
    }

    fn required_copies(
        history: &ViewHistory,
        view: usize,
        rules: MoveRules,
    ) -> Vec<(Option<usize>, usize)> {
        let removes_slots = history.target_owners(view).len() < history.old_owners(view).len();
        let mut needed = history.copies(view);
        needed.retain(|(from, _)| match from {
            None if removes_slots => rules.copy_removed_slots,
            None => rules.copy_to_new_slots,
            Some(_) => true,
        });
        needed
    }

    /// Returns true if no violation is reachable from `state`. Otherwise `steps` holds the trace.
    fn visit(&mut self, state: MoveModelState) -> bool {
        if !self.visited.insert(state) {
            return true;
        }
        let mut next = Vec::new();
        self.add_view_steps(state, &mut next);
        self.add_copy_steps(state, &mut next);
        self.add_handoff_steps(state, &mut next);
        let result = self.add_request_steps(state, &mut next);
        if let Err(step) = result {
            self.steps.push(step);
            return false;
        }
        if let Some(copy) = next.iter().copied().find(|next| self.is_idle_copy(state, *next)) {
            next = vec![copy];
        }
        for (step, state) in next {
            self.steps.push(step);
            if !self.visit(state) {
                return false;
            }
            self.steps.pop();
        }
        true
    }

    /// Returns true for a copy that changes nothing but its own progress, in a move that removes
    /// slots. Such a move needs a copy per pair of owners, too many to explore in every order.
    /// Completing the copy at once loses no violation: a later copy could only add a holder.
    fn is_idle_copy(
        &self,
        state: MoveModelState,
        (step, after): (MoveModelStep, MoveModelState),
    ) -> bool {
        let view = usize::from(state.view);
        matches!(step, MoveModelStep::Copy(..))
            && (after.holders, after.known_view) == (state.holders, state.known_view)
            && self.history.target_owners(view).len() < self.old_owners[view].len()
    }

    /// Adds the transition to the next view if its preconditions hold.
    fn add_view_steps(
        &self,
        state: MoveModelState,
        next: &mut Vec<(MoveModelStep, MoveModelState)>,
    ) {
        let view = usize::from(state.view);
        let Some(transition) = self.history.transitions.get(view).copied() else { return };
        let mut after = MoveModelState { view: state.view + 1, ..state };
        match transition {
            ViewTransition::Begin if self.rules.copies_per_move => after.copied = [0; 4],
            ViewTransition::Begin | ViewTransition::Cancel => {}
            ViewTransition::Finish => {
                if !(0..self.required_copies[view].len()).all(|slot| self.is_done(state, slot)) {
                    return;
                }
                after.copied = [0; 4];
            }
            ViewTransition::Death(node) => {
                after.dead |= 1 << node;
                if self.rules.dead_nodes_stay_down {
                    after.holders &= !(1 << node);
                }
                let is_acked =
                    matches!(state.phase, RequestPhase::Acked | RequestPhase::Reading(..));
                if is_acked && !self.is_write_recoverable(after) {
                    return;
                }
            }
        }
        next.push((MoveModelStep::Next(transition), after));
    }

    /// Returns true if a remaining owner has the write or will receive it by a copy. Otherwise the
    /// only disk that acknowledged it (w = 1) has failed, and the write is lost or only on a former
    /// owner. That owner hands it off before deleting it, but reads may miss it until then.
    fn is_write_recoverable(&self, state: MoveModelState) -> bool {
        let view = usize::from(state.view);
        let will_copy = |slot: usize| {
            let is_missing = |node: &usize| state.copied[slot] >> node & 1 == 0;
            let mut sources = self.sources(state, slot).into_iter().filter(is_missing);
            !self.is_done(state, slot) && sources.any(|node| state.holders >> node & 1 == 1)
        };
        let is_on_target_owner =
            self.history.target_owners(view).into_iter().any(|node| state.holders >> node & 1 == 1);
        is_on_target_owner || (0..self.required_copies[view].len()).any(will_copy)
    }

    /// Returns the sources that the slot must copy from.
    fn sources(&self, state: MoveModelState, slot: usize) -> Vec<usize> {
        let view = usize::from(state.view);
        let (from, _) = self.required_copies[view][slot];
        let is_dead = |node: &usize| state.dead >> node & 1 == 1;
        match from.filter(|node| !is_dead(node)) {
            Some(from) => vec![from],
            None => self.old_owners[view].iter().copied().filter(|node| !is_dead(node)).collect(),
        }
    }

    fn is_done(&self, state: MoveModelState, slot: usize) -> bool {
        let (from, _) = self.required_copies[usize::from(state.view)][slot];
        let copied = state.copied[slot];
        let sources = self.sources(state, slot);
        let has = |node: &usize| copied >> node & 1 == 1;
        let is_dead = from.is_some_and(|node| state.dead >> node & 1 == 1);
        from.as_ref().is_some_and(has)
            || match self.rules.after_death {
                AfterDeath::AnyOther if is_dead => sources.iter().any(has),
                AfterDeath::AllOthers | AfterDeath::AnyOther => sources.iter().all(has),
            }
    }

    /// Adds the copies that can complete, each after its source has acknowledged the view.
    fn add_copy_steps(
        &self,
        state: MoveModelState,
        next: &mut Vec<(MoveModelStep, MoveModelState)>,
    ) {
        let view = usize::from(state.view);
        if !self.history.is_joint(view) {
            return;
        }
        let knows = |node: usize| state.known_view[node] >= self.last_changed[view];
        if self.rules.barrier == Barrier::Majority {
            for &node in &self.old_owners[view] {
                if !knows(node) {
                    let mut after = state;
                    after.known_view[node] = state.view;
                    next.push((MoveModelStep::Ack(node), after));
                }
            }
        }
        let majority = self.old_owners[view].iter().filter(|node| knows(**node)).count() * 2;
        for (slot, &(_, destination)) in self.required_copies[view].iter().enumerate() {
            for source in self.sources(state, slot) {
                if state.copied[slot] >> source & 1 == 1 {
                    continue;
                }
                let mut after = state;
                match self.rules.barrier {
                    Barrier::Leaver => after.known_view[source] = state.view,
                    Barrier::Majority if majority <= self.old_owners[view].len() => continue,
                    Barrier::Majority | Barrier::Disabled => {}
                }
                after.copied[slot] |= 1 << source;
                after.holders |= (state.holders >> source & 1) << destination;
                next.push((MoveModelStep::Copy(source, destination), after));
            }
        }
    }

    /// Adds handoffs: a non-owner that has the key may send it to any owner and delete it.
    fn add_handoff_steps(
        &self,
        state: MoveModelState,
        next: &mut Vec<(MoveModelStep, MoveModelState)>,
    ) {
        // With a constant owner count, a returning node copies its slot regardless of its old data.
        if self.old_owners.iter().all(|row| row.len() == self.old_owners[0].len()) {
            return;
        }
        let key_owners = self.key_owners[usize::from(state.view)];
        let each =
            |nodes: NodeMask| (0..self.history.nodes()).filter(move |at| nodes >> at & 1 == 1);
        for from in each(state.holders & !key_owners & !state.dead) {
            for to in each(key_owners & !state.dead) {
                let mut after =
                    MoveModelState { holders: state.holders & !(1 << from) | 1 << to, ..state };
                after.known_view[from] = state.view;
                next.push((MoveModelStep::HandOff(from, to), after));
            }
        }
    }

    /// Adds the steps of the write and the read. An error is the last step of a read that missed
    /// the write.
    fn add_request_steps(
        &self,
        state: MoveModelState,
        next: &mut Vec<(MoveModelStep, MoveModelState)>,
    ) -> Result<(), MoveModelStep> {
        match state.phase {
            RequestPhase::Before => {
                for view in 0..=state.view {
                    let phase = RequestPhase::Writing(view, 0);
                    next.push((
                        MoveModelStep::Write(view.into()),
                        MoveModelState { phase, ..state },
                    ));
                }
            }
            RequestPhase::Writing(view, acks) => {
                let (targets, is_quorum) = &self.writes[usize::from(view)];
                for node in self.accepting(state, view, targets & !acks) {
                    let acks = acks | 1 << node;
                    let is_acked = is_quorum[usize::from(acks)];
                    let phase = if is_acked {
                        RequestPhase::Acked
                    } else {
                        RequestPhase::Writing(view, acks)
                    };
                    let after =
                        MoveModelState { phase, holders: state.holders | 1 << node, ..state };
                    if !is_acked || state.dead == 0 || self.is_write_recoverable(after) {
                        next.push((MoveModelStep::Store(node), after));
                    }
                }
            }
            RequestPhase::Acked => {
                for view in 0..=state.view {
                    let phase = RequestPhase::Reading(view, 0);
                    next.push((
                        MoveModelStep::Read(view.into()),
                        MoveModelState { phase, ..state },
                    ));
                }
            }
            RequestPhase::Reading(view, responses) => {
                let (targets, is_quorum) = &self.reads[usize::from(view)];
                for node in self.accepting(state, view, targets & !responses & !state.holders) {
                    let responses = responses | 1 << node;
                    if is_quorum[usize::from(responses)] {
                        return Err(MoveModelStep::EmptyResponse(node));
                    }
                    let phase = RequestPhase::Reading(view, responses);
                    next.push((
                        MoveModelStep::EmptyResponse(node),
                        MoveModelState { phase, ..state },
                    ));
                }
            }
        }
        Ok(())
    }

    /// Returns those of `nodes` that accept a request planned with this view.
    fn accepting(
        &self,
        state: MoveModelState,
        view: u8,
        nodes: NodeMask,
    ) -> impl Iterator<Item = usize> + '_ {
        (0..self.history.nodes()).filter(move |node| {
            let fence = self.last_changed[usize::from(state.known_view[*node])];
            let is_up = !self.rules.dead_nodes_stay_down || state.dead >> node & 1 == 0;
            nodes >> node & 1 == 1 && is_up && (!self.rules.fence || view >= fence)
        })
    }
}
