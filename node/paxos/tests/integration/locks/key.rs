//! A strong key with three owners, any of which may propose. Rounds may stop halfway; `histories`
//! also interleaves them.

use atoll_paxos::{
    Acceptor, Ballot, ChangeOutcome, ChangeRequest, DedupLimits, ProposalPlan, Proposer,
    RegisterRecord,
};
use atoll_ring::{Epoch, NodeId};
use rand::{RngExt as _, rngs::SmallRng};

#[derive(Default)]
pub struct ModelKey {
    owners: [Acceptor; 3],
    refused_by: [Ballot; 3],
    proposer: usize,
    /// A deliberate bug: a new proposer skips the prepare phase.
    pub skips_prepare: bool,
}

impl ModelKey {
    /// Runs one round, which is a read if there is no request. Returns `None` if no majority was
    /// reached, in which case the outcome is unknown.
    pub fn round(
        &mut self,
        request: Option<&ChangeRequest>,
        rng: &mut SmallRng,
    ) -> Option<(RegisterRecord, Option<ChangeOutcome>)> {
        if rng.random_bool(0.1) {
            self.proposer = rng.random_range(0..3);
        }
        let (acceptor, node) = (&self.owners[self.proposer], NodeId(self.proposer as u32 + 1));
        let (ballot, base) =
            match Proposer::plan(acceptor, self.refused_by[self.proposer], Epoch(1), node, 0) {
                ProposalPlan::Prepare(ballot) if !self.skips_prepare => {
                    let records =
                        self.majority(rng, |owner| owner.prepare(ballot).ok().cloned())?;
                    (ballot, records.into_iter().max_by_key(|record| record.stamp)?)
                }
                ProposalPlan::Prepare(ballot) | ProposalPlan::SkipPrepare(ballot) => {
                    (ballot, acceptor.record().clone())
                }
            };
        let mut proposer =
            Proposer::with_limits(DedupLimits { in_record: usize::MAX, in_proposer: 0 });
        let (record, outcomes) = proposer.next(ballot, &base, request.cloned().as_slice(), 0);
        self.majority(rng, |owner| owner.accept(&record).ok())?;
        Some((record, outcomes.first().map(|outcome| outcome.expect("no outcome is evicted"))))
    }

    /// Returns the responses of the reachable owners that agree, if they form a majority.
    fn majority<T>(
        &mut self,
        rng: &mut SmallRng,
        call: impl Fn(&mut Acceptor) -> Option<T>,
    ) -> Option<Vec<T>> {
        let mut responses = Vec::new();
        for (index, owner) in self.owners.iter_mut().enumerate() {
            if index == self.proposer || rng.random_bool(0.7) {
                responses.extend(call(owner));
                self.refused_by[self.proposer] =
                    self.refused_by[self.proposer].max(owner.promised());
            }
        }
        (responses.len() >= 2).then_some(responses)
    }
}
