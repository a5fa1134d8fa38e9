//! Checks that revisions define one order of all changes that is consistent with real time.

use std::collections::BTreeMap;

use itertools::Itertools;

use crate::{
    history::{
        FailureEffect,
        strong::{
            StrongOperation::{Add, Check, Delete, Get, Put},
            StrongPrecondition, StrongResult,
        },
    },
    history_index::NEVER,
    strong::StrongEntry,
    verdict::{CheckResult, Property},
};

/// The operation that created a revision, the revision it replaced, and its value.
#[derive(Clone, Copy)]
struct RevisionInfo<'a> {
    by: &'a StrongEntry,
    before: u64,
    value: Option<i64>,
}

pub(super) fn check(key: &str, entries: &[StrongEntry], findings: &mut CheckResult) {
    let mut revisions: BTreeMap<u64, RevisionInfo<'_>> = BTreeMap::new();
    let mut report = |entries: &[&StrongEntry], description: String| {
        let ops: Vec<u64> = entries.iter().map(|entry| entry.op).collect();
        findings.add(Property::Linearizable, key, &ops, description);
    };
    for entry in entries {
        let StrongResult::Done { revision, before, sum } = entry.reply else { continue };
        let value = match entry.operation {
            Put(_) => i64::try_from(entry.op).ok(),
            Add(_) => sum,
            Delete(_) | Get | Check(_) => None,
        };
        if before >= revision {
            report(&[entry], format!("revision {revision} replaced {before}, which is not older"));
        }
        if let Some(other) = revisions.insert(revision, RevisionInfo { by: entry, before, value }) {
            report(&[entry, other.by], format!("both created revision {revision}"));
        }
    }
    // Each change must have replaced the latest revision.
    for ((&revision, last), (_, current)) in revisions.iter().tuple_windows() {
        if current.before < revision
            && !(current.before == 0 && may_be_collected(entries, revision, current.by))
        {
            report(
                &[current.by, last.by],
                format!(
                    "the write replaced revision {}, although revision {revision} existed",
                    current.before
                ),
            );
        }
    }
    check_fencing(entries, revisions.values().map(|info| info.by), &mut report);
    for entry in entries {
        let value_at = |revision: u64| match revision {
            0 => Some(None),
            revision => revisions.get(&revision).map(|info| info.value),
        };
        match (entry.operation, &entry.reply) {
            (_, StrongResult::Found { revision, value }) => match value_at(*revision) {
                Some(written) if written != *value => {
                    report(
                        &[entry],
                        format!(
                            "revision {revision} has value {written:?}, but the read returned \
                             {value:?}"
                        ),
                    );
                }
                Some(_) => {}
                None => {
                    if let Some(reason) = unexplained_value(entries, *value) {
                        report(&[entry], format!("the read returned {value:?}, {reason}"));
                    }
                }
            },
            (Put(only_if) | Delete(only_if), StrongResult::Done { before: current, .. })
            | (Check(only_if), StrongResult::Met { revision: current }) => {
                let is_met = match only_if {
                    StrongPrecondition::Always => true,
                    StrongPrecondition::Revision(wanted) => wanted == *current,
                    StrongPrecondition::Absent => {
                        value_at(*current).is_none_or(|value| value.is_none())
                    }
                    StrongPrecondition::Value(wanted) => {
                        value_at(*current).is_none_or(|value| value == Some(wanted))
                    }
                };
                if !is_met {
                    report(
                        &[entry],
                        format!(
                            "the operation succeeded at revision {current}, where its condition \
                             was false"
                        ),
                    );
                }
            }
            (
                Put(StrongPrecondition::Revision(wanted))
                | Delete(StrongPrecondition::Revision(wanted)),
                StrongResult::NotMet { revision },
            ) if wanted == *revision => {
                report(
                    &[entry],
                    format!(
                        "the operation was rejected at revision {revision}, which its condition \
                         required"
                    ),
                );
            }
            _ => {}
        }
    }
    check_real_time(entries, &mut report);
}

/// Returns true if `observer` may find revision 0 after the key had `revision`, because a delete at
/// or after that revision may have been collected.
fn may_be_collected(entries: &[StrongEntry], revision: u64, observer: &StrongEntry) -> bool {
    let deletes = entries.iter().filter(|entry| matches!(entry.operation, Delete(_)));
    deletes.filter(|delete| delete.op != observer.op && delete.started < observer.ended).any(
        |delete| match delete.reply {
            StrongResult::Done { revision: deleted, .. } => {
                let precedes_observer = match observer.reply {
                    StrongResult::Done { revision: written, .. } => deleted < written,
                    _ => true,
                };
                deleted >= revision && precedes_observer
            }
            _ => delete.is_outcome_unknown(),
        },
    )
}

/// Checks fencing: no write succeeds after one with a higher token, and a token is rejected only if
/// a higher one was used.
fn check_fencing<'a>(
    entries: &'a [StrongEntry],
    in_order: impl Iterator<Item = &'a StrongEntry>,
    report: &mut impl FnMut(&[&StrongEntry], String),
) {
    let mut latest: Option<(u64, &StrongEntry)> = None;
    for entry in in_order {
        let Some(token) = entry.token else { continue };
        if let Some((greatest, other)) = latest.filter(|(greatest, _)| token < *greatest) {
            report(
                &[entry, other],
                format!("the write succeeded with fencing token {token} after token {greatest}"),
            );
        } else {
            latest = Some((token, entry));
        }
    }
    for entry in entries {
        let is_greater =
            |other: &StrongEntry| other.token > entry.token && other.started < entry.ended;
        if entry.reply == StrongResult::Outdated && !entries.iter().any(is_greater) {
            report(
                &[entry],
                "its fencing token was rejected, although no higher token had been used".to_owned(),
            );
        }
    }
}

/// Returns the reason why `value` cannot come from a write with an unknown outcome, if there is
/// one. Any counter sum can.
fn unexplained_value(entries: &[StrongEntry], value: Option<i64>) -> Option<&'static str> {
    let is_counter = entries.iter().any(|entry| matches!(entry.operation, Add(_)));
    let Some(value) = value.filter(|_| !is_counter) else {
        let removes = |entry: &StrongEntry| {
            matches!(entry.operation, Delete(_)) && entry.is_outcome_unknown()
        };
        return (!is_counter && !entries.iter().any(removes))
            .then_some("but no delete can explain that");
    };
    let writer = entries.iter().find(|entry| i64::try_from(entry.op) == Ok(value));
    match writer.map(|entry| (&entry.operation, &entry.reply)) {
        Some((Put(_), StrongResult::Failed { effect: FailureEffect::NotApplied, .. })) => {
            Some("whose put was reported as `not applied`")
        }
        Some((Put(_), StrongResult::NotMet { .. })) => Some("whose put was rejected"),
        Some((Put(_), _)) => None,
        _ => Some("which was never written"),
    }
}

/// Checks that no operation observes a revision older than one that was returned before it started.
fn check_real_time(entries: &[StrongEntry], report: &mut impl FnMut(&[&StrongEntry], String)) {
    let mut events = Vec::new();
    for entry in entries {
        events.push((entry.started, false, entry));
        if entry.ended != NEVER {
            events.push((entry.ended, true, entry));
        }
    }
    events.sort_by_key(|(at, ..)| *at);
    let mut latest: Option<(u64, &StrongEntry)> = None;
    let mut latest_at_start: BTreeMap<u64, Option<(u64, &StrongEntry)>> = BTreeMap::new();
    for (_, is_end, entry) in events {
        if !is_end {
            latest_at_start.insert(entry.op, latest);
            continue;
        }
        let Some(revision) = entry.reply.revision() else { continue };
        let min_increase = u64::from(matches!(entry.reply, StrongResult::Done { .. }));
        if let Some(Some((before, other))) = latest_at_start.get(&entry.op)
            && revision < before + min_increase
            && !(revision == 0 && may_be_collected(entries, *before, entry))
        {
            report(
                &[entry, other],
                format!(
                    "the operation returned revision {revision} after revision {before} had been \
                     returned"
                ),
            );
        }
        if latest.is_none_or(|(latest, _)| revision > latest) {
            latest = Some((revision, entry));
        }
    }
}
