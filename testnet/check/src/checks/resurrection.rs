//! Checks that superseded values do not reappear: a value observed by a certain write is absent
//! from the final state and is never a sibling of that write. The `reads` module checks reads that
//! had to observe the write.

use std::collections::BTreeSet;

use crate::{
    history::{HistoryDot, ValueId},
    history_index::HistoryIndex,
    provenance::{SupersededValues, UNKNOWN, directly_observed},
    verdict::{CheckResult, Property},
};

pub(crate) fn check(history: &HistoryIndex, findings: &mut CheckResult) {
    let superseded = SupersededValues::new(history, findings, |index| {
        if history.entries[index].is_certain() { (0, index) } else { UNKNOWN }
    });
    for replicas in history.replicas.values() {
        let mut reported = BTreeSet::new();
        for record in replicas.iter().filter(|record| record.owner) {
            for pair in &record.values {
                findings.step();
                let Some((_, by)) =
                    superseded.value_with_dot(*pair).filter(|_| reported.insert(*pair))
                else {
                    continue;
                };
                let by = history.entries[by].op;
                findings.add(
                    Property::NoResurrection,
                    record.key.as_str(),
                    &[pair.0, by],
                    format_args!(
                        "node {} holds the value, although {by} superseded it",
                        record.node
                    ),
                );
            }
        }
    }
}

/// Checks that no state contains both a write and a value that it superseded. Needs no final state.
pub(crate) fn check_siblings(history: &HistoryIndex, findings: &mut CheckResult) {
    for read in &history.entries {
        for (value, by) in superseded_siblings(history, findings, read.key, read.read_values()) {
            let description = format_args!(
                "operation {} read the value as a sibling of {by}, which superseded it",
                read.op
            );
            let operations = [value, by, read.op];
            findings.add(Property::NoResurrection, history.key_of(read), &operations, description);
        }
    }
    for (key, replicas) in &history.replicas {
        for record in replicas {
            for (value, by) in superseded_siblings(history, findings, *key, &record.values) {
                findings.add(
                    Property::NoResurrection,
                    record.key.as_str(),
                    &[value, by],
                    format_args!(
                        "node {} holds the value as a sibling of {by}, which superseded it",
                        record.node
                    ),
                );
            }
        }
    }
}

/// Returns pairs of a value and the sibling that superseded it. Each distinct context source of the
/// siblings is examined once.
fn superseded_siblings(
    history: &HistoryIndex,
    findings: &mut CheckResult,
    key: usize,
    state: &[(ValueId, HistoryDot)],
) -> Vec<(ValueId, ValueId)> {
    let mut superseded = Vec::new();
    if state.len() < 2 {
        return superseded;
    }
    let present = BTreeSet::from_iter(state);
    let mut sources = BTreeSet::new();
    for (by, _) in state {
        let context_from =
            history.writer(key, *by).and_then(|put| history.entries[put].context_from);
        let source = context_from.filter(|source| sources.insert(*source));
        for pair in directly_observed(history, source) {
            findings.step();
            if present.contains(&pair) {
                superseded.push((pair.0, *by));
            }
        }
    }
    superseded
}
