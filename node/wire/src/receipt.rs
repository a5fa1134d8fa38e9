//! Whether the receipt of an acknowledged write shows what the write asked for. Whoever records a history asks this of every
//! receipt: the simulator and the load generator.

use std::collections::BTreeSet;

use atoll_ring::Quorum;

use crate::{Outcome, Receipt};

impl Receipt {
    /// What is wrong with it, if it came with an acknowledged write that asked for this.
    pub fn untrue_of_write(&self, quorum: &Quorum) -> Option<&'static str> {
        let acks = |durable: bool| {
            let counts = move |outcome| match outcome {
                Outcome::Durable => true,
                Outcome::Written => !durable,
                _ => false,
            };
            self.replicas.iter().filter(move |line| counts(line.outcome))
        };
        let seats = |durable| {
            let seats = acks(durable).map(|line| line.stands_in_for.unwrap_or(line.node));
            seats.collect::<BTreeSet<u32>>().len()
        };
        let owners = acks(false).filter(|line| line.stands_in_for.is_none()).count();
        let nodes: BTreeSet<u32> = self.replicas.iter().map(|line| line.node).collect();
        if seats(false) < usize::from(quorum.w()) {
            Some("shows too few seats")
        } else if seats(true) < usize::from(quorum.dw()) {
            Some("shows too few fsyncs")
        } else if owners < usize::from(quorum.pw()) {
            Some("shows too few owners")
        } else if nodes.len() < self.replicas.len() {
            Some("names a node twice")
        } else if self.hinted.iter().any(|owner| self.unhinted.contains(owner)) {
            Some("calls an owner hinted and unhinted")
        } else {
            None
        }
    }
}
