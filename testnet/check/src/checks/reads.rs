//! Checks that overlapping quorums see each other; [`crate::levels`] defines which ones overlap. A
//! read that starts after such a write was acknowledged must return its value, unless a superseding
//! write had started, and must not return the values it superseded. A blocking read counts as a
//! write of the values it returned. For a read with a staleness bound, the same holds for the
//! writes that were acknowledged earlier than the bound, or than the age in its receipt, before it
//! started.
//!
//! **Complexity.** Reads are grouped into a few classes of equal levels. For each class, one
//! pass over the history maintains the required values of each key, ordered by time. A read
//! examines those older than itself and stops at the first missing one, so the work is linear.

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    history::RegisterOperation,
    history_index::{EntryIndex, EventTime, HistoryIndex, RegisterEntry},
    levels::Participants,
    provenance::{KnownSince, ReplacementTimes, SupersededValues, UNKNOWN},
    verdict::{CheckResult, Property},
};

pub(crate) fn check(history: &HistoryIndex, findings: &mut CheckResult) {
    let replaceable = ReplacementTimes::new(history, findings);
    let reads = history.entries.iter().filter(|entry| entry.is_successful_read());
    let classes: BTreeSet<Participants> = reads
        .map(|read| read.levels.answering_owners())
        .filter(|class| !class.is_empty())
        .collect();
    for class in classes {
        ReadClass { history, class, visible_since: visibility_times(history, findings, class) }
            .check(&replaceable, findings);
    }
}

/// Returns, for each write, the time from which reads of this class must observe it.
fn visibility_times(
    history: &HistoryIndex,
    findings: &mut CheckResult,
    class: Participants,
) -> Vec<KnownSince> {
    let mut visible_since = vec![UNKNOWN; history.entries.len()];
    for (index, entry) in history.entries.iter().enumerate() {
        findings.step();
        if entry.dot().is_some()
            && entry.is_certain()
            && entry.levels.durable_owners().overlaps(class)
        {
            visible_since[index] = visible_since[index].min((entry.ended, index));
        }
        if entry.levels.blocking
            && !entry.is_exempt
            && entry.levels.answering_owners().overlaps(class)
        {
            for (value, _) in entry.read_values() {
                findings.step();
                if let Some(put) = history.writer(entry.key, *value) {
                    visible_since[put] = visible_since[put].min((entry.ended, put));
                }
            }
        }
    }
    visible_since
}

/// Returns the property that a read violates if it is too old.
fn violated(read: &RegisterEntry, without_bound: Property) -> Property {
    read.levels.max_staleness_ms.map_or(without_bound, |_| Property::BoundedStaleness)
}

/// The reads of one class.
struct ReadClass<'a> {
    history: &'a HistoryIndex,
    class: Participants,
    visible_since: Vec<KnownSince>,
}

impl ReadClass<'_> {
    fn check(&self, replaceable: &ReplacementTimes, findings: &mut CheckResult) {
        let superseded =
            SupersededValues::new(self.history, findings, |index| self.visible_since[index]);
        let mut required: BTreeMap<usize, BTreeSet<(EventTime, EntryIndex)>> = BTreeMap::new();
        for (now, index, entry, is_end) in self.history.events() {
            findings.step();
            let required = required.entry(entry.key).or_default();
            match (entry.operation, is_end) {
                (RegisterOperation::Put | RegisterOperation::Delete, false) => {
                    for put in replaceable.first_replaced_by(self.history, entry) {
                        findings.step();
                        required.remove(&(self.visible_since[put].0, put));
                    }
                }
                (RegisterOperation::Put, true)
                    if self.visible_since[index].0 == now && replaceable.since(index) > now =>
                {
                    required.insert((now, index));
                }
                (RegisterOperation::Get, true) => {
                    if entry.levels.answering_owners() == self.class && entry.is_successful_read() {
                        self.check_required_values(entry, required, findings);
                        self.check_superseded_values(entry, &superseded, findings);
                    }
                    let is_durable = entry.levels.blocking && !entry.is_exempt;
                    for (value, _) in entry.read_values().iter().filter(|_| is_durable) {
                        findings.step();
                        let put = self.history.writer(entry.key, *value);
                        let put = put.filter(|put| {
                            self.visible_since[*put].0 == now && replaceable.since(*put) > now
                        });
                        required.extend(put.map(|put| (now, put)));
                    }
                }
                _ => {}
            }
        }
    }

    fn check_required_values(
        &self,
        read: &RegisterEntry,
        required: &BTreeSet<(EventTime, EntryIndex)>,
        findings: &mut CheckResult,
    ) {
        let history = self.history;
        let key = self.history.key_of(read);
        let mut returned: Option<BTreeSet<EntryIndex>> = None;
        for (since, put) in required.range(..(history.visibility_horizon(read), 0)) {
            findings.step();
            let returned = returned.get_or_insert_with(|| {
                findings.stats.guaranteed_reads += 1;
                findings.stats.bounded_reads += u64::from(read.levels.max_staleness_ms.is_some());
                super::sessions::returned_puts(history, read)
            });
            if !returned.contains(put) {
                let op = history.entries[*put].op;
                let through = history.entries[history.timeline[*since as usize].0].op;
                let description = format_args!(
                    "the read missed {op}, which was guaranteed to be visible after the \
                         response to {through}"
                );
                findings.add(
                    violated(read, Property::ReadsSeeWrites),
                    key,
                    &[read.op, op],
                    description,
                );
                break;
            }
        }
    }

    fn check_superseded_values(
        &self,
        read: &RegisterEntry,
        superseded: &SupersededValues,
        findings: &mut CheckResult,
    ) {
        let horizon = self.history.visibility_horizon(read);
        for pair in read.read_values() {
            findings.step();
            let Some((since, by)) =
                superseded.value_with_dot(*pair).filter(|(since, _)| *since < horizon)
            else {
                continue;
            };
            let by = self.history.entries[by].op;
            let operations = [read.op, pair.0, by];
            let property = violated(read, Property::NoResurrection);
            let through = self.history.entries[self.history.timeline[since as usize].0].op;
            let value = pair.0;
            let description = format_args!(
                "the read returned {value}, which {by} superseded; that was guaranteed to be \
                     visible after the response to {through}"
            );
            findings.add(property, self.history.key_of(read), &operations, description);
        }
    }
}
