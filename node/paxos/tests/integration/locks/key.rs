//! A strong key among three owners, any of which may act as its home. Rounds may stop halfway; `histories` also interleaves them.

use atoll_paxos::{Acceptor, Ballot, Home, Memory, Outcome, Plan, Record, Request};
use atoll_ring::{Epoch, NodeId};
use rand::{Rng as _, rngs::SmallRng};

#[derive(Default)]
pub struct Key {
    owners: [Acceptor; 3],
    refused_by: [Ballot; 3],
    home: usize,
    /// A deliberate bug: a new home goes on from its own record.
    pub skips_prepare: bool,
}

impl Key {
    /// One round; without a request it is a read. `None`: no majority was reached, and the request may count or not.
    pub fn round(
        &mut self,
        request: Option<&Request>,
        chance: &mut SmallRng,
    ) -> Option<(Record, Option<Outcome>)> {
        if chance.random_bool(0.1) {
            self.home = chance.random_range(0..3);
        }
        let (own, node) = (&self.owners[self.home], NodeId(self.home as u32 + 1));
        let (ballot, base) = match Home::plan(own, self.refused_by[self.home], Epoch(1), node, 0) {
            Plan::Prepare(ballot) if !self.skips_prepare => {
                let records = self.majority(chance, |owner| owner.prepare(ballot).ok().cloned())?;
                (ballot, records.into_iter().max_by_key(|record| record.stamp)?)
            }
            Plan::Prepare(ballot) | Plan::GoOn(ballot) => (ballot, own.record().clone()),
        };
        let mut home = Home::with(Memory { with_record: usize::MAX, at_home: 0 });
        let (record, outcomes) = home.next(ballot, &base, request.cloned().as_slice(), 0);
        self.majority(chance, |owner| owner.accept(&record).ok())?;
        Some((record, outcomes.first().map(|outcome| outcome.expect("nothing is forgotten"))))
    }

    /// The answers of the owners that are reached and agree, if they are a majority.
    fn majority<T>(
        &mut self,
        chance: &mut SmallRng,
        ask: impl Fn(&mut Acceptor) -> Option<T>,
    ) -> Option<Vec<T>> {
        let mut answers = Vec::new();
        for (index, owner) in self.owners.iter_mut().enumerate() {
            if index == self.home || chance.random_bool(0.7) {
                answers.extend(ask(owner));
                self.refused_by[self.home] = self.refused_by[self.home].max(owner.promised());
            }
        }
        (answers.len() >= 2).then_some(answers)
    }
}
