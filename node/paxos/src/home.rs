//! The home of a key: the node that changes it.
//!
//! Any owner can be the home at any time; ballots keep two of them apart. It is quick for the one that changed the key last: nobody has
//! promised anything since, so it goes on without asking.

use std::collections::{BTreeMap, VecDeque};

use atoll_ring::{Epoch, NodeId};

use crate::{
    Acceptor, Ballot, Majority, Outcome, Phase, Record, Request, Stamped, Unanswerable, Verdict,
    request::OF_CHANGE, transaction::Known,
};

/// What the home of a key remembers of operations on it since it took its ballot.
#[derive(Clone, Debug, Default)]
pub struct Home {
    ballot: Ballot,
    /// What came of each operation and transaction that the record has forgotten since then; none: the transaction was cancelled.
    done: BTreeMap<u128, Option<Outcome>>,
    /// Their ids and steps, oldest first.
    order: VecDeque<(u128, u64)>,
    /// The greatest step of an operation that may be known to nobody.
    forgotten: u64,
    /// Transactions that were committed at this key, and of which all keys know.
    finished: Vec<u128>,
    memory: Memory,
}

/// How many operations are remembered, so that each counts once however late it is repeated.
#[derive(Clone, Copy, Debug)]
pub struct Memory {
    /// With the key, [`Memory::WITH_RECORD`]: they outlive the home.
    pub with_record: usize,
    /// By the home of a key, 4096. A client whose round trip lasts longer than 64 changes would never get through otherwise.
    pub at_home: usize,
}

impl Memory {
    /// How many the record of a key remembers. No round has more requests: if it is begun again, under whatever ballot, each is found there.
    pub const WITH_RECORD: usize = 64;
}

impl Default for Memory {
    fn default() -> Self {
        Memory { with_record: Memory::WITH_RECORD, at_home: 4096 }
    }
}

/// How a home begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Plan {
    /// It was the last to change the key, and goes on from its own record.
    GoOn(Ballot),
    /// It asks a majority to promise this ballot first.
    Prepare(Ballot),
}

impl Home {
    /// A home that remembers so much.
    #[must_use]
    pub fn with(memory: Memory) -> Home {
        Home { memory, ..Home::default() }
    }

    /// How many operations it remembers.
    #[must_use]
    pub fn remembered(&self) -> usize {
        self.done.len() + self.finished.len()
    }

    /// All keys of a transaction know that it was committed here, so the key's next record may forget it. If this is forgotten first, somebody will
    /// tell them again.
    pub fn finished(&mut self, transaction: u128) {
        self.finished.push(transaction);
    }

    /// Whether the next record may forget this transaction.
    #[must_use]
    pub fn has_finished(&self, transaction: u128) -> bool {
        self.finished.contains(&transaction)
    }

    /// How this node changes the key now, given its own copy and the era. `refused_by` is the highest ballot for which others have refused it:
    /// the next one is above that.
    #[must_use]
    pub fn plan<R: Stamped>(
        own: &Acceptor<R>,
        refused_by: Ballot,
        era: Epoch,
        node: NodeId,
        start: u64,
    ) -> Plan {
        let ballot = own.record().stamp().ballot;
        let is_ours = (ballot.era, ballot.node, ballot.start) == (era, node, start);
        match is_ours && own.promised() == ballot && refused_by <= ballot {
            true => Plan::GoOn(ballot),
            false => {
                let highest = own.promised().max(refused_by);
                Plan::Prepare(Ballot::above(highest, era, node, start))
            }
        }
    }

    /// Makes the next record from the one that a majority has, or from the own one while the ballot is the same. Without requests it is the same
    /// record under this ballot: that ends what a home has begun that died. What came of each request is true when a majority has accepted the record, also if nothing has changed.
    ///
    /// `heard` is the greatest step that this node has heard of. In the same breath the record goes into the own copy
    /// ([`Acceptor::accept`]), which refuses it if something else was promised meanwhile.
    pub fn next(
        &mut self,
        ballot: Ballot,
        base: &Record,
        requests: &[Request],
        heard: u64,
    ) -> (Record, Vec<Result<Outcome, Unanswerable>>) {
        if self.ballot != ballot {
            let forgotten = base.forgotten().max(base.transactions.forgotten);
            let finished = std::mem::take(&mut self.finished);
            *self = Home { ballot, forgotten, finished, ..Home::with(self.memory) };
        }
        let mut record = base.clone().under(ballot);
        record.forget_committed(&std::mem::take(&mut self.finished), heard);
        self.remember_ended(&mut record);
        let outcomes = requests.iter().map(|request| {
            if request.phase != Phase::Alone {
                let ended = self.done.get(&request.id).copied();
                let known = Known { ended, is_late: request.since < self.forgotten };
                let outcome = record.take_part(request, known, heard);
                self.remember_ended(&mut record);
                return outcome;
            }
            if let Some((id, outcome)) = self.under_number(&record, request.id) {
                return if id == request.id { Ok(outcome) } else { Err(Unanswerable::NumberUsed) };
            }
            if request.since < self.forgotten {
                return Err(Unanswerable::Forgotten);
            }
            if let Some(intent) = record.intent() {
                return Err(Unanswerable::Held(intent.id));
            }
            let outcome = record.apply(request, heard);
            if let Some((id, step, outcome)) = record.forget(self.memory.with_record) {
                self.remember(id, step, Some(outcome));
            }
            Ok(outcome)
        });
        let outcomes = outcomes.collect();
        (record, outcomes)
    }

    /// What was done under the number of this id: with the key's record or, if that has forgotten it, here.
    fn under_number(&self, record: &Record, id: u128) -> Option<(u128, Outcome)> {
        let of_number = |other: &u128| (other ^ id) & !OF_CHANGE == 0;
        let in_record = record.remembered().find(|(other, ..)| of_number(other));
        in_record.map(|(other, _, outcome)| (*other, *outcome)).or_else(|| {
            let mut here = self.done.range(id & !OF_CHANGE..=id | OF_CHANGE);
            here.next().and_then(|(other, outcome)| outcome.map(|outcome| (*other, outcome)))
        })
    }

    fn remember_ended(&mut self, record: &mut Record) {
        while let Some(ended) = record.transactions.forget(self.memory.with_record) {
            self.remember(ended.id, ended.step, ended.outcome);
        }
    }

    fn remember(&mut self, id: u128, step: u64, outcome: Option<Outcome>) {
        self.done.insert(id, outcome);
        self.order.push_back((id, step));
        if self.order.len() > self.memory.at_home
            && let Some((id, step)) = self.order.pop_front()
        {
            self.done.remove(&id);
            self.forgotten = self.forgotten.max(step); // a transaction is remembered for longer than the changes around it
        }
    }
}

/// The answers to a `prepare`.
#[derive(Clone, Debug)]
pub struct Promises<R = Record> {
    majority: Majority,
    newest: R,
}

impl<R: Stamped> Promises<R> {
    /// Nobody has answered yet. `oldest` is what owners have that have accepted nothing.
    #[must_use]
    pub fn of(nobody: Majority, oldest: R) -> Self {
        Promises { majority: nobody, newest: oldest }
    }

    /// An owner has promised, and has this record.
    pub fn promised(&mut self, owner: NodeId, record: &R) -> Verdict {
        if record.stamp() > self.newest.stamp() {
            self.newest = record.clone();
        }
        self.majority.agree(owner)
    }

    /// An owner has not.
    pub fn refused(&mut self, owner: NodeId) -> Verdict {
        self.majority.refuse(owner)
    }

    /// How it stands.
    #[must_use]
    pub fn verdict(&self) -> Verdict {
        self.majority.verdict()
    }

    /// From which record to go on when a majority has promised: the newest of theirs. It may have been accepted by a majority, or not.
    #[must_use]
    pub fn base(&self) -> &R {
        &self.newest
    }
}
