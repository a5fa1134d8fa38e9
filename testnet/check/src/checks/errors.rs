//! Checks that errors are accurate: a write reported as `not applied` is never read or stored.

use crate::{
    history::ValueId,
    history_index::{HistoryIndex, RegisterEntry},
    verdict::{CheckResult, Property},
};

pub(crate) fn check(history: &HistoryIndex, findings: &mut CheckResult) {
    for read in &history.entries {
        for (value, _) in read.read_values() {
            findings.step();
            if let Some(put) = unapplied_put(history, read.key, *value) {
                let description = format_args!(
                    "the write was reported as `not applied`, but operation {} read it",
                    read.op
                );
                findings.add(
                    Property::ErrorsAccurate,
                    history.key_of(read),
                    &[put.op, read.op],
                    description,
                );
            }
        }
    }
    for (key, replicas) in &history.replicas {
        for record in replicas {
            for (value, _) in &record.values {
                findings.step();
                if let Some(put) = unapplied_put(history, *key, *value) {
                    let description = format_args!(
                        "the write was reported as `not applied`, but node {} holds it",
                        record.node
                    );
                    findings.add(
                        Property::ErrorsAccurate,
                        record.key.as_str(),
                        &[put.op],
                        description,
                    );
                }
            }
        }
    }
}

fn unapplied_put(history: &HistoryIndex, key: usize, value: ValueId) -> Option<&RegisterEntry> {
    let put = &history.entries[history.writer(key, value)?];
    Some(put).filter(|put| put.is_not_applied())
}
