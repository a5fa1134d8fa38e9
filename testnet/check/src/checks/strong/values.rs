//! Searches for a linearization: an order of the operations that explains all their results.
//!
//! An operation with an unknown outcome may take effect at any time after its start, or never. The
//! search repeatedly applies an operation that is in progress, and backtracks when it reaches the
//! end of one that has not been applied. States (the applied set and the value) are memoized.

use std::collections::BTreeSet;

use crate::{
    history::{
        Op,
        strong::{StrongOperation, StrongPrecondition, StrongResult},
    },
    history_index::NEVER,
    strong::StrongEntry,
    verdict::{CheckResult, Property},
};

/// The search budget per key. Beyond it the key is not checked, because many concurrent operations
/// with unknown outcomes allow too many orders.
const STEPS_MAX: u64 = 200_000;

type KeyValueState = Option<i64>;

pub(super) fn check(key: &str, entries: &[StrongEntry], findings: &mut CheckResult) {
    let relevant: Vec<&StrongEntry> = entries.iter().filter(|entry| is_relevant(entry)).collect();
    let mut search = LinearizationSearch {
        entries: &relevant,
        steps: 0,
        visited: BTreeSet::new(),
        furthest: None,
    };
    let is_possible = search.run();
    findings.stats.steps += search.steps;
    if is_possible == Some(false) {
        let ops: Vec<Op> = search.furthest.into_iter().collect();
        findings.add(
            Property::Linearizable,
            key,
            &ops,
            "no order of the operations explains the result of this one",
        );
    }
}

/// Returns true if the operation has a result or may have changed the value.
fn is_relevant(entry: &StrongEntry) -> bool {
    let is_write = !matches!(entry.operation, StrongOperation::Get | StrongOperation::Check(_));
    // `Outdated` is neither, because this check ignores fencing tokens.
    entry.reply.revision().is_some() || (is_write && entry.is_outcome_unknown())
}

struct LinearizationSearch<'a> {
    entries: &'a [&'a StrongEntry],
    steps: u64,
    /// The visited states: the set of applied operations and the resulting value.
    visited: BTreeSet<(Vec<u64>, KeyValueState)>,
    /// The latest operation whose end the search has reached.
    furthest: Option<Op>,
}

/// A choice on the search stack.
struct SearchChoice {
    entry: usize,
    before: KeyValueState,
}

impl LinearizationSearch<'_> {
    /// Returns whether a linearization exists, or `None` if the budget is exhausted.
    fn run(&mut self) -> Option<bool> {
        let mut applied = vec![0u64; self.entries.len().div_ceil(64)];
        let mut value = None;
        let mut choices = Vec::new();
        let mut from = 0;
        let mut latest = 0;
        loop {
            // The next operation must have started before the earliest end of an unapplied one.
            let is_pending = |entry: usize| applied[entry / 64] & 1 << (entry % 64) == 0;
            let pending = (0..self.entries.len()).filter(|entry| is_pending(*entry));
            let Some((end, earliest)) = pending
                .map(|entry| (self.entries[entry].deadline(), entry))
                .min()
                .filter(|(end, _)| *end != NEVER)
            else {
                return Some(true);
            };
            if end > latest {
                latest = end;
                self.furthest = Some(self.entries[earliest].op);
            }
            let candidates =
                (from..self.entries.len()).take_while(|entry| self.entries[*entry].started < end);
            let mut next = None;
            for entry in candidates.filter(|entry| is_pending(*entry)) {
                self.steps += 1;
                if self.steps > STEPS_MAX {
                    return None;
                }
                let Some(after) = self.entries[entry].apply_to(value) else { continue };
                let mut next_applied = applied.clone();
                next_applied[entry / 64] |= 1 << (entry % 64);
                if self.visited.insert((next_applied, after)) {
                    next = Some((entry, after));
                    break;
                }
            }
            if let Some((entry, after)) = next {
                applied[entry / 64] |= 1 << (entry % 64);
                choices.push(SearchChoice { entry, before: value });
                value = after;
                from = 0;
            } else {
                let Some(last) = choices.pop() else { return Some(false) };
                applied[last.entry / 64] &= !(1 << (last.entry % 64));
                value = last.before;
                from = last.entry + 1;
            }
        }
    }
}

impl StrongEntry {
    /// Returns the time by which the operation must have taken effect.
    pub(super) fn deadline(&self) -> u64 {
        if self.is_outcome_unknown() { NEVER } else { self.ended }
    }

    /// Returns the value after applying the operation to `value`, or `None` if that contradicts its
    /// result.
    fn apply_to(&self, value: KeyValueState) -> Option<KeyValueState> {
        let only_if = self.operation.precondition();
        let is_certain = !matches!(only_if, StrongPrecondition::Revision(_));
        let is_met = match only_if {
            // revisions are ignored
            StrongPrecondition::Always | StrongPrecondition::Revision(_) => true,
            StrongPrecondition::Absent => value.is_none(),
            StrongPrecondition::Value(wanted) => value == Some(wanted),
        };
        let after = match self.operation {
            StrongOperation::Get => {
                let StrongResult::Found { value: returned, .. } = self.reply else { return None };
                return (returned == value).then_some(value);
            }
            StrongOperation::Put(_) => i64::try_from(self.op).ok(),
            StrongOperation::Delete(_) => None,
            StrongOperation::Check(_) => value,
            StrongOperation::Add(by) => Some(value.unwrap_or(0) + by),
        };
        match self.reply {
            StrongResult::Done { sum, .. } => {
                (is_met && (sum.is_none() || sum == after)).then_some(after)
            }
            StrongResult::Met { .. } => is_met.then_some(value),
            StrongResult::NotMet { .. } => (!is_met || !is_certain).then_some(value),
            StrongResult::Outdated | StrongResult::Found { .. } => None,
            StrongResult::Failed { .. } | StrongResult::NoResponse => is_met.then_some(after),
        }
    }
}
