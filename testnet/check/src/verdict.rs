//! The results of checking a history.

use std::{collections::BTreeMap, fmt};

use itertools::Itertools;
use serde::Serialize;

use crate::history::{FailureEffect, Op};

/// A property that the checker verifies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Property {
    /// Each certain put survives, or a write that observed it took effect.
    NoLostWrites,
    /// The final state contains the dot of each certain write, including deletes.
    DotsRetained,
    /// Only written values are read or stored.
    NoPhantom,
    /// A value superseded by a certain write does not reappear.
    NoResurrection,
    /// No two writes share a dot, and a write is executed once.
    DotsUnique,
    /// A write reported as `not applied` is never observed.
    ErrorsAccurate,
    /// A read observes every earlier write whose quorum it overlaps.
    ReadsSeeWrites,
    /// A read with a staleness bound is no older than the bound and than its receipt states.
    BoundedStaleness,
    /// Receipts confirm the requested consistency levels.
    ReceiptsAccurate,
    /// In the final state all owners of a key agree, and no hints or orphaned copies remain.
    Convergence,
    /// A session sees its own writes.
    ReadYourWrites,
    /// A session never sees less than it has seen.
    MonotonicReads,
    /// A read that observes a write also observes the earlier writes of its session.
    MonotonicWrites,
    /// A read that observes a write also observes what its session had read before.
    WritesFollowReads,
    /// A counter includes each increment exactly once.
    CountedOnce,
    /// Operations on strong keys are linearizable.
    Linearizable,
}

impl fmt::Display for Property {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Property::NoLostWrites => "no acknowledged write is lost",
            Property::DotsRetained => "the dot of every write is retained",
            Property::NoPhantom => "only written values are read",
            Property::NoResurrection => "superseded values do not reappear",
            Property::DotsUnique => "dots are unique",
            Property::ErrorsAccurate => "errors are accurate",
            Property::ReadsSeeWrites => "overlapping quorums see each other",
            Property::BoundedStaleness => "reads are no staler than their bound",
            Property::ReceiptsAccurate => "receipts are accurate",
            Property::Convergence => "replicas converge",
            Property::ReadYourWrites => "a session reads its own writes",
            Property::MonotonicReads => "a session's reads are monotonic",
            Property::MonotonicWrites => "a session's writes are seen in order",
            Property::WritesFollowReads => "a session's writes follow its reads",
            Property::CountedOnce => "a counter counts each change once",
            Property::Linearizable => "strong keys are linearizable",
        })
    }
}

/// One violation of a property.
#[derive(Debug, PartialEq, Eq, Serialize)]
pub struct PropertyViolation {
    /// The violated property.
    pub property: Property,
    /// The affected key, unless the violation concerns a node or several keys.
    pub key: Option<String>,
    /// The operations involved. The first is the one that was affected.
    pub operations: Vec<Op>,
    /// A description of the anomaly.
    pub description: String,
}

impl fmt::Display for PropertyViolation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: ", self.property)?;
        if let Some(key) = &self.key {
            write!(f, "key {key}, ")?;
        }
        match self.operations.as_slice() {
            [] => {}
            [one] => write!(f, "operation {one}: ")?,
            several => write!(f, "operations {}: ", several.iter().join(", "))?,
        }
        f.write_str(&self.description)
    }
}

/// Counts of what was checked. A history with few operations is weak evidence.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct CheckStats {
    /// Operations started.
    pub operations: u64,
    /// Register puts started.
    pub puts: u64,
    /// Register deletes started.
    pub deletes: u64,
    /// Updates of CRDT values and strong keys started.
    pub changes: u64,
    /// Reads started.
    pub gets: u64,
    /// Writes acknowledged.
    pub acknowledged: u64,
    /// Successful reads.
    pub reads: u64,
    /// Reads that were required to observe at least one write.
    pub guaranteed_reads: u64,
    /// The guaranteed reads that had a staleness bound.
    pub bounded_reads: u64,
    /// Failed operations reported as `not applied`.
    pub not_applied: u64,
    /// Failed writes known to be fsynced somewhere.
    pub applied: u64,
    /// Failed operations with an unknown outcome.
    pub unknown: u64,
    /// Operations without a response.
    pub unanswered: u64,
    /// Exempt operations.
    pub exempt: u64,
    /// Distinct keys.
    pub keys: u64,
    /// Replica records compared in the final state.
    pub records_compared: u64,
    /// The work done by the checks, which grows linearly with the history.
    pub steps: u64,
}

/// The result of checking a history.
#[derive(Debug, Default, PartialEq, Eq, Serialize)]
pub struct CheckResult {
    /// Whether the history includes the final state. Without it, lost writes and convergence are
    /// not checked.
    pub has_final_state: bool,
    /// The violations, at most [`CheckResult::MAX_VIOLATIONS`] per property.
    pub violations: Vec<PropertyViolation>,
    /// The number of violations of each violated property.
    pub violation_counts: BTreeMap<Property, u64>,
    /// Counts of what was checked.
    pub stats: CheckStats,
    /// The number of injected faults by kind, if the history records them.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub faults: BTreeMap<String, u64>,
}

impl CheckResult {
    /// The maximum number of violations stored per property. All violations are counted.
    pub const MAX_VIOLATIONS: u64 = 100;

    /// Returns true if no property was violated.
    pub fn is_clean(&self) -> bool {
        self.violation_counts.is_empty()
    }

    /// Returns the violation whose affected operation started first. Violations without an
    /// operation come from the final state and sort last.
    pub fn first(&self) -> Option<&PropertyViolation> {
        self.violations.iter().min_by_key(|it| it.operations.first().copied().unwrap_or(Op::MAX))
    }

    /// Returns the number of violations that were counted but not stored.
    pub fn omitted_violations(&self) -> u64 {
        self.violation_counts.values().sum::<u64>() - self.violations.len() as u64
    }

    /// Counts one unit of work, so that tests can verify the complexity.
    pub(crate) fn step(&mut self) {
        self.stats.steps += 1;
    }

    pub(crate) fn add<'k>(
        &mut self,
        property: Property,
        key: impl Into<Option<&'k str>>,
        operations: &[Op],
        description: impl fmt::Display,
    ) {
        let count = self.violation_counts.entry(property).or_default();
        *count += 1;
        if *count <= CheckResult::MAX_VIOLATIONS {
            self.violations.push(PropertyViolation {
                property,
                key: key.into().map(str::to_owned),
                operations: operations.to_vec(),
                description: description.to_string(),
            });
        }
    }
}

impl CheckStats {
    /// Returns the count of the requests that failed with the given effect.
    pub(crate) fn failures_mut(&mut self, effect: FailureEffect) -> &mut u64 {
        match effect {
            FailureEffect::NotApplied => &mut self.not_applied,
            FailureEffect::Applied(0) | FailureEffect::Unknown => &mut self.unknown,
            FailureEffect::Applied(_) => &mut self.applied,
        }
    }
}
