//! Checks that the final contexts of the owners contain the dot of every write that certainly took
//! effect. A delete leaves no value, so its dot is the only evidence of it.

use std::collections::BTreeMap;

use crate::{
    history::RegisterReplica,
    history_index::HistoryIndex,
    spans::DotRanges,
    verdict::{CheckResult, Property},
};

pub(crate) fn check(history: &HistoryIndex, findings: &mut CheckResult) {
    let mut contexts = BTreeMap::new();
    for (key, replicas) in &history.replicas {
        let owners = replicas.iter().filter(|record| record.owner && record.readable);
        contexts.insert(*key, merged_context(owners, findings));
    }
    for write in &history.entries {
        findings.step();
        let Some(dot) = write.dot().filter(|_| write.is_certain()) else { continue };
        if !contexts.get(&write.key).is_some_and(|context| context.contains(dot)) {
            let description = format_args!("no owner's context contains its dot {dot:?}");
            findings.add(Property::DotsRetained, history.key_of(write), &[write.op], description);
        }
    }
}

/// Returns the union of the records' contexts.
pub(crate) fn merged_context<'a>(
    records: impl Iterator<Item = &'a RegisterReplica>,
    findings: &mut CheckResult,
) -> DotRanges {
    DotRanges::from_ranges(records.flat_map(|record| &record.context).inspect(|_| findings.step()))
}
