//! Validates the receipt of an acknowledged write against the requested quorum. The simulator and
//! the load generator check every receipt that they record.

use std::collections::BTreeSet;

use atoll_ring::Quorum;

use crate::{Receipt, ReplicaOutcome};

impl Receipt {
    /// Returns a description of the violation if this receipt does not satisfy the write's quorum.
    pub fn write_violation(&self, quorum: &Quorum) -> Option<&'static str> {
        let acks = |durable: bool| {
            let counts = move |outcome| match outcome {
                ReplicaOutcome::Durable => true,
                ReplicaOutcome::Written => !durable,
                _ => false,
            };
            self.replicas.iter().filter(move |report| counts(report.outcome))
        };
        let slots = |durable| {
            let slots = acks(durable).map(|report| report.fallback_for.unwrap_or(report.node));
            slots.collect::<BTreeSet<u32>>().len()
        };
        let owners = acks(false).filter(|report| report.fallback_for.is_none()).count();
        let nodes: BTreeSet<u32> = self.replicas.iter().map(|report| report.node).collect();
        if slots(false) < usize::from(quorum.w()) {
            Some("shows too few replica slots")
        } else if slots(true) < usize::from(quorum.dw()) {
            Some("shows too few fsyncs")
        } else if owners < usize::from(quorum.pw()) {
            Some("shows too few owners")
        } else if nodes.len() < self.replicas.len() {
            Some("lists a node twice")
        } else if self.hinted.iter().any(|owner| self.unhinted.contains(owner)) {
            Some("lists an owner as both hinted and unhinted")
        } else {
            None
        }
    }
}
