//! Checks for phantom values: every value that is read or stored must come from a put of that key
//! that had already started.

use crate::{
    history_index::HistoryIndex,
    verdict::{CheckResult, Property},
};

pub(crate) fn check(history: &HistoryIndex, findings: &mut CheckResult) {
    for read in &history.entries {
        for (value, _) in read.read_values() {
            findings.step();
            let key = history.key_of(read);
            match history.writer(read.key, *value) {
                None => findings.add(
                    Property::NoPhantom,
                    key,
                    &[read.op],
                    format_args!("the read returned value {value}, which no put of this key wrote"),
                ),
                Some(put) if history.entries[put].started > read.ended => {
                    findings.add(
                        Property::NoPhantom,
                        key,
                        &[read.op],
                        format_args!("the read returned value {value} before its put had started"),
                    );
                }
                Some(_) => {}
            }
        }
    }
    for (key, replicas) in &history.replicas {
        for record in replicas {
            for (value, _) in &record.values {
                findings.step();
                if history.writer(*key, *value).is_none() {
                    let node = record.node;
                    findings.add(
                        Property::NoPhantom,
                        record.key.as_str(),
                        &[],
                        format_args!(
                            "node {node} holds value {value}, which no put of this key wrote"
                        ),
                    );
                }
            }
        }
    }
}
