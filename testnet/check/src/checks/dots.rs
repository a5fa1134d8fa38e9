//! Checks that dots are unique: no two writes of a key share a dot, and each write has only one.
//! Counters are per actor and *partition*, so keys in different partitions may have equal dots.
//!
//! A put may have two dots only if its outcome is unknown, so that it may have been duplicated on
//! the way, or if the client has resent it after a failure of its coordinator.

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    history::{FailureEffect, RegisterReply},
    history_index::HistoryIndex,
    verdict::{CheckResult, Property},
};

pub(crate) fn check(history: &HistoryIndex, findings: &mut CheckResult) {
    // Take the acknowledged dots first, and compare all observed ones with them.
    let acknowledged =
        history.entries.iter().enumerate().map(|(index, write)| Some((index, write.dot()?)));
    let read = history
        .entries
        .iter()
        .flat_map(|read| read.read_values().iter().map(move |pair| (read.key, pair)));
    let stored = history.replicas.iter().flat_map(|(key, replicas)| {
        replicas.iter().flat_map(|record| &record.values).map(move |pair| (*key, pair))
    });
    let observed =
        read.chain(stored).map(|(key, (value, dot))| Some((history.writer(key, *value)?, *dot)));
    let mut owners = BTreeMap::new();
    let mut first_dots = BTreeMap::new();
    let mut reported = BTreeSet::new();
    for write_and_dot in acknowledged.chain(observed) {
        findings.step();
        let Some((write, dot)) = write_and_dot else { continue };
        let entry = &history.entries[write];
        let (node, incarnation, counter) = dot;
        let first = *first_dots.entry(write).or_insert(dot);
        if first != dot && !may_be_duplicated(&entry.reply) && reported.insert((write, dot)) {
            findings.add(
                Property::DotsUnique,
                history.key_of(entry),
                &[entry.op],
                format_args!(
                    "the write has two dots, {first:?} and {dot:?}, although its outcome is known"
                ),
            );
        }
        let owner = *owners.entry((entry.key, dot)).or_insert(write);
        if owner != write && reported.insert((write, dot)) {
            findings.add(
                Property::DotsUnique,
                history.key_of(entry),
                &[entry.op, history.entries[owner].op],
                format_args!("both have dot {counter} of node {node}, incarnation {incarnation}"),
            );
        }
    }
}

fn may_be_duplicated(reply: &RegisterReply) -> bool {
    match reply {
        RegisterReply::NoResponse
        | RegisterReply::Failed {
            effect: FailureEffect::Unknown | FailureEffect::Applied(0),
            ..
        } => true,
        RegisterReply::Stored { maybe_resent, .. } => *maybe_resent,
        _ => false,
    }
}
