//! Checks that no acknowledged write is lost: each certain put is present on an owner in the final
//! state, or was superseded by a write that is certain or **took effect**.
//!
//! If a certain write is lost, only that write is reported, not the ones it superseded. For a write
//! with an unknown outcome, having started is not enough: a replica drops a value only when it
//! stores the superseding one, which must therefore survive or be superseded in turn. A delete
//! leaves no value, so one with an unknown outcome is assumed to have taken effect.

use std::collections::BTreeSet;

use crate::{
    history::RegisterOperation,
    history_index::{EntryIndex, HistoryIndex},
    provenance::{SupersededValues, UNKNOWN},
    verdict::{CheckResult, Property},
};

pub(crate) fn check(history: &HistoryIndex, findings: &mut CheckResult) {
    let surviving = surviving_puts(history, findings);
    let superseded = SupersededValues::new(history, findings, |index| {
        let entry = &history.entries[index];
        let has_effect = match entry.operation {
            RegisterOperation::Put => entry.is_certain() || surviving.contains(&index),
            RegisterOperation::Delete => true,
            RegisterOperation::Get => false,
        };
        if has_effect && !entry.is_not_applied() { (0, index) } else { UNKNOWN }
    });
    for (index, entry) in history.entries.iter().enumerate() {
        findings.step();
        let must_survive = entry.operation == RegisterOperation::Put && entry.is_certain();
        if must_survive && !surviving.contains(&index) && superseded.value(index).is_none() {
            findings.add(
                Property::NoLostWrites,
                history.key_of(entry),
                &[entry.op],
                "no replica has the value, and no write that superseded it took effect",
            );
        }
    }
}

/// Returns the puts whose values an owner holds in the final state.
fn surviving_puts(history: &HistoryIndex, findings: &mut CheckResult) -> BTreeSet<EntryIndex> {
    let mut surviving = BTreeSet::new();
    for (key, replicas) in &history.replicas {
        for record in replicas.iter().filter(|record| record.owner && record.readable) {
            for (value, _) in &record.values {
                findings.step();
                surviving.extend(history.writer(*key, *value));
            }
        }
    }
    surviving
}
