//! The ring changes under the key: owners give their seats to others, lose their memory, and copy what they lack.

use atoll_paxos::{Acceptor, Majority, Record, Recovery};
use atoll_ring::{Epoch, Owners};
use rand::Rng as _;

use super::{Body, Bug, Node, World};
use crate::histories::ring::{NODES, View};

impl World {
    pub(super) fn view(&self, era: Epoch) -> &View {
        &self.views[era.0 as usize - 1]
    }

    pub(super) fn majority(&self, era: Epoch) -> Majority {
        let view = self.view(era);
        match self.is(Bug::OldMajority) {
            true => Majority::among(Owners::One(view.old())),
            false => Majority::among(view.owners()),
        }
    }

    /// A node hears of a newer era.
    pub(super) fn adopt(&mut self, node: usize, era: Epoch) {
        while self.nodes[node].era < era {
            let next = Epoch(self.nodes[node].era.0 + 1);
            let view = self.view(next).clone();
            let own = &mut self.nodes[node];
            own.era = next;
            // what it has of a time in which it was an owner once is of no use to anybody
            if let Some(step) = view.step().filter(|step| step.joiner == node)
                && own.joined.is_none_or(|(began, _)| began != step.began)
            {
                (own.memory, own.disk) = (Acceptor::default(), Acceptor::default());
                own.joined = Some((step.began, false));
            }
            if own.recovery.is_some() {
                let owners = view.owners();
                own.recovery = view.contains(node).then(|| Recovery::of(NODES[node], owners));
            }
        }
    }

    pub(super) fn change_ring(&mut self) {
        let last = self.views.last().expect("one at least").clone();
        let next = match last.step() {
            Some(step) if self.nodes[step.joiner].joined == Some((step.began, true)) => {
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

    /// An owner loses its disk, and comes back as somebody new: that is an era of its own. Never two at a time: what a majority has lost
    /// nobody can know.
    pub(super) fn lose_memory(&mut self) {
        let node = self.any_node();
        let last = self.views.last().expect("one at least").clone();
        if self.nodes.iter().any(|node| node.recovery.is_some()) || !last.contains(node) {
            return;
        }
        if let Some(task) = self.nodes[node].task.take() {
            self.give_up(task.ask);
        }
        let recovery =
            (!self.is(Bug::EmptyVotes)).then(|| Recovery::of(NODES[node], last.owners()));
        let joined = last.step().filter(|step| step.joiner == node).map(|step| (step.began, false));
        self.views.push(last);
        let era = Epoch(self.views.len() as u64);
        self.nodes[node] = Node { recovery, joined, ..Node::new(era) };
    }

    /// Who joins asks the owner whose seat it takes, and who has lost its memory everybody.
    pub(super) fn copy_what_is_missing(&mut self) {
        for node in 0..NODES.len() {
            let view = self.view(self.nodes[node].era).clone();
            if let Some(step) = view.step()
                && self.nodes[node].joined == Some((step.began, false))
            {
                self.send(node, step.leaver, 0, Body::Copy);
            }
            if self.nodes[node].recovery.is_some() {
                for from in (0..NODES.len()).filter(|from| *from != node && view.contains(*from)) {
                    self.send(node, from, 0, Body::Copy);
                }
            }
        }
        // somebody must tell those who hear of nothing else
        let (node, last) = (self.any_node(), Epoch(self.views.len() as u64));
        self.adopt(node, last);
    }

    pub(super) fn copied(&mut self, node: usize, from: usize, era: Epoch, record: &Record) {
        let view = self.view(era).clone();
        let obeys = self.is(Bug::CopyObeysPromise);
        let own = &mut self.nodes[node];
        let joins = view
            .step()
            .filter(|step| step.leaver == from && own.joined == Some((step.began, false)));
        // a late page counts for nothing
        if own.era != era || (joins.is_none() && own.recovery.is_none()) {
            return;
        }
        match obeys {
            true => drop(own.memory.accept(record)),
            false => own.memory.copy(record),
        }
        own.heard = own.heard.max(record.stamp.step);
        own.disk = own.memory.clone();
        if let Some(step) = joins {
            own.joined = Some((step.began, true));
        }
        if let Some(recovery) = &mut own.recovery {
            recovery.copied(NODES[from]);
            own.recovery.take_if(|recovery| recovery.is_over());
        }
    }
}
