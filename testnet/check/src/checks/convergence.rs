//! Checks convergence: in the final state, all owners of a key have readable records with the same
//! values and context, no other node stores the key, and no hints remain.
//!
//! An owner without a record is listed with an empty state, so it differs from owners that have
//! one.

use std::collections::BTreeSet;

use crate::{
    checks::events::merged_context,
    history::RegisterReplica,
    history_index::HistoryIndex,
    verdict::{CheckResult, Property},
};

pub(crate) fn check(history: &HistoryIndex, findings: &mut CheckResult) {
    for (node, count) in history.hints.iter().filter(|(_, count)| **count > 0) {
        let description = format_args!("node {node} still has {count} hints");
        findings.add(Property::Convergence, None, &[], description);
    }
    for (key, replicas) in &history.replicas {
        check_key(&history.keys[*key], replicas, findings);
    }
    let mut missing = BTreeSet::new();
    for write in history.entries.iter().filter(|entry| entry.is_certain()) {
        findings.step();
        let is_stored = history
            .replicas
            .get(&write.key)
            .is_some_and(|replicas| replicas.iter().any(|replica| replica.owner));
        if !is_stored && missing.insert(write.key) {
            findings.add(
                Property::Convergence,
                history.key_of(write),
                &[write.op],
                "the write took effect, but no owner has a record of the key",
            );
        }
    }
}

fn check_key(name: &str, replicas: &[RegisterReplica], findings: &mut CheckResult) {
    let mut first: Option<RegisterReplica> = None;
    for record in replicas {
        findings.step();
        let node = record.node;
        let mut report = |message: String| findings.add(Property::Convergence, name, &[], message);
        if !record.owner {
            report(format!("node {node} stores the key but is not an owner"));
            continue;
        }
        if !record.readable {
            report(format!("node {node} cannot read its record"));
            continue;
        }
        let mut sorted = record.clone();
        sorted.values.sort();
        sorted.context.sort();
        let first = first.get_or_insert_with(|| sorted.clone());
        if sorted.values != first.values || sorted.context != first.context {
            let ids = |it: &RegisterReplica| Vec::from_iter(it.values.iter().map(|(id, _)| *id));
            let current_values = ids(&sorted);
            let first_values = ids(first);
            let other = first.node;
            report(if current_values == first_values {
                format!("nodes {other} and {node} have different contexts")
            } else {
                format!(
                    "node {other} holds {first_values:?} and node {node} holds {current_values:?}"
                )
            });
        }
        let context = merged_context(std::iter::once(record), findings);
        for (value, _) in record.values.iter().filter(|(_, dot)| !context.contains(*dot)) {
            findings.add(
                Property::Convergence,
                name,
                &[*value],
                format_args!("node {node} holds the value, but its context lacks the value's dot"),
            );
        }
    }
}
