//! Tracks which writes had observed which values. This determines which values may or must be
//! superseded.
//!
//! A write's context comes from a response. The response to a read covers its values. The response
//! to a write covers that write and everything it had observed. Contexts therefore form chains:
//!
//! ```text
//! get 4 reads {1, 2} ◄── put 5 ◄── put 6          put 6 covers 5, and all that 5 covered: 1 and 2
//!                    ◄── delete 7                 and so does any write after a read of 6
//! ```
//!
//! Storing the covered set of each write would be quadratic: a chain of a thousand puts covers half
//! a million values. Instead the history is processed **in reverse**, and each response records
//! only its direct successors. When the start of a write is reached, everything that covers it has
//! already been processed.

use std::collections::BTreeMap;

use crate::{
    history::{HistoryDot, RegisterOperation, ValueId},
    history_index::{EntryIndex, EventTime, HistoryIndex, NEVER, RegisterEntry},
    verdict::CheckResult,
};

/// The time from which a fact is known, and the write that established it.
pub(crate) type KnownSince = (EventTime, EntryIndex);

/// Marks a fact that is never known.
pub(crate) const UNKNOWN: KnownSince = (NEVER, EntryIndex::MAX);

/// The time from which each value is superseded by a known write.
pub(crate) struct SupersededValues {
    /// Indexed by the put's entry.
    values: Vec<KnownSince>,
    /// By value and dot. A put that was executed twice has two dots, and a write may have observed
    /// only one.
    by_dot: BTreeMap<(ValueId, HistoryDot), KnownSince>,
}

impl SupersededValues {
    /// `known` returns the time from which a write itself is known. A write also becomes known
    /// through any write that covers it.
    pub fn new(
        history: &HistoryIndex,
        findings: &mut CheckResult,
        known: impl Fn(EntryIndex) -> KnownSince,
    ) -> Self {
        let mut values = vec![UNKNOWN; history.entries.len()];
        let mut followed = vec![UNKNOWN; history.entries.len()];
        let mut by_dot = BTreeMap::new();
        for (index, is_end) in history.timeline.iter().rev().copied() {
            findings.step();
            let entry = &history.entries[index];
            match (entry.operation, is_end) {
                (RegisterOperation::Get, true) if followed[index] != UNKNOWN => {
                    for pair in entry.read_values() {
                        findings.step();
                        let since = by_dot.entry(*pair).or_insert(UNKNOWN);
                        *since = (*since).min(followed[index]);
                        if let Some(writer) = history.writer(entry.key, pair.0) {
                            values[writer] = values[writer].min(followed[index]);
                        }
                    }
                }
                (RegisterOperation::Get, _) => {}
                (RegisterOperation::Put | RegisterOperation::Delete, true) => {
                    values[index] = values[index].min(followed[index]);
                    if let Some(dot) = entry.dot().filter(|_| followed[index] != UNKNOWN) {
                        let since = by_dot.entry((entry.op, dot)).or_insert(UNKNOWN);
                        *since = (*since).min(followed[index]);
                    }
                }
                (RegisterOperation::Put | RegisterOperation::Delete, false) => {
                    if let Some(source) = entry.context_from {
                        let since = known(index).min(values[index]);
                        followed[source] = followed[source].min(since);
                    }
                }
            }
        }
        SupersededValues { values, by_dot }
    }

    /// Returns the time from which the put's value is superseded, under any dot.
    pub fn value(&self, put: EntryIndex) -> Option<KnownSince> {
        Some(self.values[put]).filter(|since| *since != UNKNOWN)
    }

    /// Returns the time from which this value with this dot is superseded.
    pub fn value_with_dot(&self, pair: (ValueId, HistoryDot)) -> Option<KnownSince> {
        self.by_dot.get(&pair).copied()
    }
}

/// The earliest time at which each value may have been superseded: the start of the first write
/// that had observed it. Writes reported as `not applied` supersede nothing.
pub(crate) struct ReplacementTimes {
    values: Vec<EventTime>,
    followed: Vec<EventTime>,
}

impl ReplacementTimes {
    pub fn new(history: &HistoryIndex, findings: &mut CheckResult) -> Self {
        let mut followed = vec![NEVER; history.entries.len()];
        for entry in history.entries.iter().filter(|entry| entry.is_write()) {
            findings.step();
            if let Some(source) = entry.context_from.filter(|_| !entry.is_not_applied()) {
                followed[source] = followed[source].min(entry.started);
            }
        }
        let mut values = followed.clone();
        for (entry, followed) in history.entries.iter().zip(&followed) {
            if *followed != NEVER {
                for (value, _) in entry.read_values() {
                    findings.step();
                    if let Some(writer) = history.writer(entry.key, *value) {
                        values[writer] = values[writer].min(*followed);
                    }
                }
            }
        }
        ReplacementTimes { values, followed }
    }

    /// Returns [`NEVER`] if no write had observed the put.
    pub fn since(&self, put: EntryIndex) -> EventTime {
        self.values[put]
    }

    /// Returns the puts that this write is the first to supersede.
    pub fn first_replaced_by(
        &self,
        history: &HistoryIndex,
        entry: &RegisterEntry,
    ) -> Vec<EntryIndex> {
        let source = entry.context_from.filter(|source| self.followed[*source] == entry.started);
        directly_observed(history, source)
            .into_iter()
            .filter_map(|(value, _)| history.writer(entry.key, value))
            .filter(|put| self.values[*put] == entry.started)
            .collect()
    }
}

/// Returns the values that the source of a context covers directly: those of a read, or a put's own
/// value. A write without a context has no source.
pub(crate) fn directly_observed(
    history: &HistoryIndex,
    source: Option<EntryIndex>,
) -> Vec<(ValueId, HistoryDot)> {
    let Some(source) = source else { return Vec::new() };
    let entry = &history.entries[source];
    match (entry.operation, entry.dot()) {
        (RegisterOperation::Get, _) => entry.read_values().to_vec(),
        (RegisterOperation::Put, Some(dot)) => vec![(entry.op, dot)],
        (RegisterOperation::Put | RegisterOperation::Delete, _) => Vec::new(),
    }
}
