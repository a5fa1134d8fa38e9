//! Ring changes in the model: owners are replaced, lose their disks, and copy missing data.

use atoll_paxos::{Acceptor, AcceptorRecovery, Majority, RegisterRecord};
use atoll_ring::{Epoch, PartitionOwners};
use rand::RngExt as _;

use super::{MessageBody, RegisterBug, RegisterModel, RegisterNode};
use crate::histories::ring::{ModelView, NODES};

impl RegisterModel {
    pub(super) fn view(&self, partition_epoch: Epoch) -> &ModelView {
        &self.views[partition_epoch.0 as usize - 1]
    }

    pub(super) fn majority(&self, partition_epoch: Epoch) -> Majority {
        let view = self.view(partition_epoch);
        match self.has_bug(RegisterBug::OldMajority) {
            true => Majority::new(PartitionOwners::single(view.old())),
            false => Majority::new(view.owners()),
        }
    }

    /// Advances a node to a newer partition epoch.
    pub(super) fn adopt(&mut self, node: usize, partition_epoch: Epoch) {
        while self.nodes[node].partition_epoch < partition_epoch {
            let next = Epoch(self.nodes[node].partition_epoch.0 + 1);
            let view = self.view(next).clone();
            let state = &mut self.nodes[node];
            state.partition_epoch = next;
            // A joining node discards any data from an earlier period of ownership.
            if let Some(active_move) =
                view.active_move().filter(|active_move| active_move.joiner == node)
                && state.joined.is_none_or(|(started, _)| started != active_move.started)
            {
                (state.memory, state.disk) = (Acceptor::default(), Acceptor::default());
                state.joined = Some((active_move.started, false));
            }
            if state.recovery.is_some() {
                let owners = view.owners();
                state.recovery =
                    view.contains(node).then(|| AcceptorRecovery::new(NODES[node], owners));
            }
        }
    }

    pub(super) fn change_ring(&mut self) {
        let last = self.views.last().expect("there is at least one view").clone();
        let next = match last.active_move() {
            Some(active_move)
                if self.nodes[active_move.joiner].joined == Some((active_move.started, true)) =>
            {
                last.finish()
            }
            Some(_) if self.rng.random_bool(0.1) => last.cancel(),
            Some(_) => return,
            None => {
                let owns = |node: &usize| last.contains(*node);
                let (owners, others): (Vec<usize>, Vec<usize>) = (0..NODES.len()).partition(owns);
                let leaver = owners[self.rng.random_range(0..owners.len())];
                let joiner = others[self.rng.random_range(0..others.len())];
                last.begin(leaver, joiner, Epoch(self.views.len() as u64 + 1))
            }
        };
        self.views.push(next);
    }

    /// Wipes an owner's disk and restarts it as a new incarnation in a new epoch. Only one owner
    /// recovers at a time, because data lost by a majority is unrecoverable.
    pub(super) fn lose_disk(&mut self) {
        let node = self.any_node();
        let last = self.views.last().expect("one at least").clone();
        if self.nodes.iter().any(|node| node.recovery.is_some()) || !last.contains(node) {
            return;
        }
        if let Some(task) = self.nodes[node].task.take() {
            self.give_up(task.op_index);
        }
        let recovery = (!self.has_bug(RegisterBug::EmptyVotes))
            .then(|| AcceptorRecovery::new(NODES[node], last.owners()));
        let joined = last
            .active_move()
            .filter(|active_move| active_move.joiner == node)
            .map(|active_move| (active_move.started, false));
        self.views.push(last);
        let partition_epoch = Epoch(self.views.len() as u64);
        self.nodes[node] = RegisterNode { recovery, joined, ..RegisterNode::new(partition_epoch) };
    }

    /// Requests copies: a joining owner from the owner it replaces, a recovering owner from all
    /// others.
    pub(super) fn request_copies(&mut self) {
        for node in 0..NODES.len() {
            let view = self.view(self.nodes[node].partition_epoch).clone();
            if let Some(active_move) = view.active_move()
                && self.nodes[node].joined == Some((active_move.started, false))
            {
                self.send(node, active_move.leaver, 0, MessageBody::Copy);
            }
            if self.nodes[node].recovery.is_some() {
                for from in (0..NODES.len()).filter(|from| *from != node && view.contains(*from)) {
                    self.send(node, from, 0, MessageBody::Copy);
                }
            }
        }
        // Gossip the latest epoch, so that idle nodes also learn of it.
        let (node, last) = (self.any_node(), Epoch(self.views.len() as u64));
        self.adopt(node, last);
    }

    pub(super) fn on_copied(
        &mut self,
        node: usize,
        from: usize,
        partition_epoch: Epoch,
        record: &RegisterRecord,
    ) {
        let view = self.view(partition_epoch).clone();
        let obeys_promise = self.has_bug(RegisterBug::CopyObeysPromise);
        let state = &mut self.nodes[node];
        let joins = view.active_move().filter(|active_move| {
            active_move.leaver == from && state.joined == Some((active_move.started, false))
        });
        // Ignore a late response.
        if state.partition_epoch != partition_epoch || (joins.is_none() && state.recovery.is_none())
        {
            return;
        }
        match obeys_promise {
            true => drop(state.memory.accept(record)),
            false => state.memory.copy(record),
        }
        state.max_step = state.max_step.max(record.stamp.step);
        state.disk = state.memory.clone();
        if let Some(active_move) = joins {
            state.joined = Some((active_move.started, true));
        }
        if let Some(recovery) = &mut state.recovery {
            recovery.copied(NODES[from]);
            state.recovery.take_if(|recovery| recovery.is_complete());
        }
    }
}
