//! Checks the session guarantees for each key (Terry et al. 1994, "Session Guarantees for Weakly
//! Consistent Replicated Data").
//!
//! The guarantees apply to the clients that use a session; the operations of other clients only
//! provide context. The checks are based on the values that reads return. A write supersedes the
//! values that it observed, and chains of writes are followed for one step.

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    history::{HistoryDot, RegisterOperation, ValueId},
    history_index::{EntryIndex, EventTime, HistoryIndex, RegisterEntry},
    provenance::{ReplacementTimes, directly_observed},
    verdict::{CheckResult, Property},
};

/// Checks the four session guarantees for the clients that use a session.
pub(crate) fn check(history: &HistoryIndex, findings: &mut CheckResult) {
    check_observed(history, Property::ReadYourWrites, findings);
    check_observed(history, Property::MonotonicReads, findings);
    check_monotonic_writes(history, findings);
    check_writes_follow_reads(history, findings);
}

/// Checks that a session's reads return what it has observed, or values that superseded it: its
/// acknowledged writes for read-your-writes, and its earlier reads for monotonic reads.
fn check_observed(history: &HistoryIndex, property: Property, findings: &mut CheckResult) {
    let mut tracker = SessionObligationTracker {
        history,
        property,
        replaceable: ReplacementTimes::new(history, findings),
        by_session: BTreeMap::new(),
        sessions_by_put: BTreeMap::new(),
    };
    for (now, index, entry, is_end) in history.events() {
        match (entry.is_write(), is_end) {
            (true, false) => tracker.release_superseded(entry, findings),
            _ if !history.in_session.contains(&entry.session) => {}
            (true, true)
                if property == Property::ReadYourWrites
                    && entry.dot().is_some()
                    && !entry.is_exempt =>
            {
                tracker.record_observed(entry, index, now, findings);
            }
            (false, true) => {
                tracker.check(entry, findings);
                if property == Property::MonotonicReads {
                    for put in returned_puts(history, entry) {
                        tracker.record_observed(entry, put, now, findings);
                    }
                }
            }
            _ => {}
        }
    }
}

pub(super) fn returned_puts(history: &HistoryIndex, read: &RegisterEntry) -> BTreeSet<EntryIndex> {
    read.read_values().iter().filter_map(|(value, _)| history.writer(read.key, *value)).collect()
}

/// Tracks the values that each session must and must not read for each key.
struct SessionObligationTracker<'a> {
    history: &'a HistoryIndex,
    property: Property,
    replaceable: ReplacementTimes,
    by_session: BTreeMap<(u32, usize), SessionObligations>,
    /// The sessions that must read each put.
    sessions_by_put: BTreeMap<EntryIndex, Vec<(u32, EventTime)>>,
}

#[derive(Default)]
struct SessionObligations {
    observed: BTreeSet<EntryIndex>,
    required: BTreeSet<(EventTime, EntryIndex)>,
    forbidden: BTreeMap<(ValueId, HistoryDot), (EventTime, EntryIndex)>,
}

impl SessionObligationTracker<'_> {
    /// Records that the session of `entry` has observed this write.
    fn record_observed(
        &mut self,
        entry: &RegisterEntry,
        write: EntryIndex,
        now: EventTime,
        findings: &mut CheckResult,
    ) {
        let obligations = self.by_session.entry((entry.session, entry.key)).or_default();
        if !obligations.observed.insert(write) {
            return;
        }
        let write_entry = &self.history.entries[write];
        if write_entry.operation == RegisterOperation::Put && self.replaceable.since(write) > now {
            obligations.required.insert((now, write));
            self.sessions_by_put.entry(write).or_default().push((entry.session, now));
        }
        for pair in directly_observed(self.history, write_entry.context_from) {
            findings.step();
            obligations.forbidden.entry(pair).or_insert((now, write));
        }
    }

    fn release_superseded(&mut self, write: &RegisterEntry, findings: &mut CheckResult) {
        for put in self.replaceable.first_replaced_by(self.history, write) {
            for (session, since) in self.sessions_by_put.remove(&put).unwrap_or_default() {
                findings.step();
                if let Some(obligations) = self.by_session.get_mut(&(session, write.key)) {
                    obligations.required.remove(&(since, put));
                }
            }
        }
    }

    fn check(&self, read: &RegisterEntry, findings: &mut CheckResult) {
        findings.step();
        let obligations = self.by_session.get(&(read.session, read.key));
        let Some(obligations) = obligations.filter(|_| read.is_successful_read()) else { return };
        let history = self.history;
        let key = self.history.key_of(read);
        let returned = returned_puts(history, read);
        for (_, put) in obligations.required.range(..(read.started, 0)) {
            findings.step();
            if !returned.contains(put) {
                let op = history.entries[*put].op;
                findings.add(
                    self.property,
                    key,
                    &[read.op, op],
                    format_args!(
                        "session {} had observed {op}, but the read does not return it",
                        read.session
                    ),
                );
                break;
            }
        }
        for pair in read.read_values() {
            findings.step();
            if let Some((_, by)) =
                obligations.forbidden.get(pair).filter(|(since, _)| *since < read.started)
            {
                let by = history.entries[*by].op;
                findings.add(
                    self.property,
                    key,
                    &[read.op, pair.0, by],
                    format_args!(
                        "session {} had observed {by}, which superseded {}, but the read returns \
                         that value again",
                        read.session, pair.0
                    ),
                );
            }
        }
    }
}

/// Checks that a read that returns a write also returns the preceding write of the same session, or
/// a value that superseded it. Earlier writes follow by induction.
fn check_monotonic_writes(history: &HistoryIndex, findings: &mut CheckResult) {
    let replaceable = ReplacementTimes::new(history, findings);
    let mut last: BTreeMap<(u32, usize), EntryIndex> = BTreeMap::new();
    // For each write: the session's previous write, and its last put that is not superseded. The
    // second uses path compression.
    let mut before: Vec<Option<EntryIndex>> = vec![None; history.entries.len()];
    let mut surviving: Vec<Option<EntryIndex>> = vec![None; history.entries.len()];
    for (now, index, entry, is_end) in history.events() {
        findings.step();
        let session_key = (entry.session, entry.key);
        match (entry.operation, is_end) {
            (RegisterOperation::Put | RegisterOperation::Delete, false) => {
                before[index] = last.get(&session_key).copied();
                surviving[index] = before[index];
            }
            (RegisterOperation::Put | RegisterOperation::Delete, true)
                if entry.dot().is_some()
                    && !entry.is_exempt
                    && history.in_session.contains(&entry.session) =>
            {
                last.insert(session_key, index);
            }
            (RegisterOperation::Get, true) => {
                let returned = returned_puts(history, entry);
                let pairs = BTreeSet::from_iter(entry.read_values());
                for put in &returned {
                    let later_op = history.entries[*put].op;
                    let survivor = last_surviving_put(
                        history,
                        &replaceable,
                        &mut surviving,
                        *put,
                        now,
                        findings,
                    );
                    if let Some(first) = survivor.filter(|first| !returned.contains(first)) {
                        let earlier_op = history.entries[first].op;
                        findings.add(
                            Property::MonotonicWrites,
                            history.key_of(entry),
                            &[entry.op, earlier_op, later_op],
                            format_args!(
                                    "the read returned {later_op} but not {earlier_op}, which the same session \
                                     wrote earlier"
                                ),
                        );
                    }
                    let source = before[*put].and_then(|first| history.entries[first].context_from);
                    for pair in directly_observed(history, source) {
                        findings.step();
                        if pairs.contains(&pair) {
                            findings.add(
                                Property::MonotonicWrites,
                                history.key_of(entry),
                                &[entry.op, pair.0, later_op],
                                format_args!(
                                    "the read returned {later_op} and also {}, which the same \
                                         session had already superseded",
                                    pair.0
                                ),
                            );
                        }
                    }
                }
            }
            _ => {}
        }
    }
}

/// Returns the session's last put before `from` that cannot have been superseded by `now`.
/// Compresses the path.
fn last_surviving_put(
    history: &HistoryIndex,
    replaceable: &ReplacementTimes,
    surviving: &mut [Option<EntryIndex>],
    from: EntryIndex,
    now: EventTime,
    findings: &mut CheckResult,
) -> Option<EntryIndex> {
    let mut passed = vec![from];
    let mut next = surviving[from];
    while let Some(index) = next {
        findings.step();
        if history.entries[index].operation == RegisterOperation::Put
            && replaceable.since(index) > now
        {
            break;
        }
        passed.push(index);
        next = surviving[index];
    }
    for index in passed {
        surviving[index] = next;
    }
    next
}

/// Checks that a read that returns a write also returns the values its session had last read, or
/// values that superseded them.
fn check_writes_follow_reads(history: &HistoryIndex, findings: &mut CheckResult) {
    let replaceable = ReplacementTimes::new(history, findings);
    let mut last: BTreeMap<(u32, usize), EntryIndex> = BTreeMap::new();
    let mut before: Vec<Option<EntryIndex>> = vec![None; history.entries.len()];
    for (now, index, entry, is_end) in history.events() {
        findings.step();
        let session_key = (entry.session, entry.key);
        match (entry.operation, is_end) {
            (RegisterOperation::Put | RegisterOperation::Delete, false) => {
                before[index] = last.get(&session_key).copied()
            }
            (RegisterOperation::Get, true) => {
                let returned = returned_puts(history, entry);
                for put in &returned {
                    let Some(read) = before[*put].map(|read| &history.entries[read]) else {
                        continue;
                    };
                    for (value, _) in read.read_values() {
                        findings.step();
                        let earlier = history.writer(entry.key, *value);
                        if earlier.as_ref().is_some_and(|put| {
                            !returned.contains(put) && replaceable.since(*put) > now
                        }) {
                            let later_op = history.entries[*put].op;
                            findings.add(
                                Property::WritesFollowReads,
                                history.key_of(entry),
                                &[entry.op, *value, later_op],
                                format_args!(
                                    "the read returned {later_op} but not {value}, which that \
                                         write's session had read earlier"
                                ),
                            );
                        }
                    }
                }
                if entry.is_successful_read() && history.in_session.contains(&entry.session) {
                    last.insert(session_key, index);
                }
            }
            _ => {}
        }
    }
}
