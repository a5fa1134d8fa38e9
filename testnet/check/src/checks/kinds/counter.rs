//! Checks counters. The value must include every acknowledged increment exactly once, and may
//! include increments with an unknown outcome. A session increment carries the session's total, so
//! a certain one makes all earlier ones certain.
//!
//! A session that was rolled back or duplicated reuses a sequence number, and one of the two
//! increments is lost even on a correct cluster. This is reported as a violation.
//!
//! A reset removes what its coordinator had observed: at least what it certainly saw, and at most
//! what started before it ended. With resets, the value is therefore checked against bounds. If a
//! counter only increases, a read must not exceed the sum of the increments started so far, and a
//! session's reads must not decrease.

use std::collections::BTreeMap;

use itertools::Itertools;

use super::{CrdtField, Removals};
use crate::{
    history::kinds::{CrdtAction, CrdtValue},
    history_index::NEVER,
    kinds::CrdtEntry,
    verdict::{CheckResult, Property},
};

/// One increment of a session, combined over all its retries.
#[derive(Clone, Copy)]
struct SessionIncrement {
    total: i64,
    started: u64,
    is_certain: bool,
    may_have_applied: bool,
    /// A reset certainly observed it.
    is_reset: bool,
}

pub(super) fn check(field: &CrdtField<'_>, findings: &mut CheckResult) {
    let resets = field
        .actions
        .iter()
        .filter(|(_, action)| **action == CrdtAction::Clear)
        .map(|(request, _)| *request);
    let resets = Removals::new(resets);
    let reset_until = resets.all.last().map_or(0, |(_, until)| *until);
    let mut sessions: BTreeMap<u64, BTreeMap<u64, SessionIncrement>> = BTreeMap::new();
    let mut plain_increments: Vec<(&CrdtEntry, i64)> = Vec::new();
    let mut last: BTreeMap<u64, (u64, i64, u32)> = BTreeMap::new();
    for (request, action) in field.actions {
        findings.step();
        match action {
            CrdtAction::Count { by, sequence, total } => {
                let current = (*sequence, *total, request.session);
                let previous = last.insert(*by, current).unwrap_or(current);
                if previous.0 > current.0 || (previous.0 == current.0 && previous != current) {
                    findings.add(
                        Property::CountedOnce,
                        field.name,
                        &[request.op],
                        format_args!(
                            "session {by} reuses sequence number {sequence} for another increment: \
                             it was rolled back or duplicated"
                        ),
                    );
                }
                let increment = SessionIncrement {
                    total: *total,
                    started: request.started,
                    is_certain: request.is_certain(),
                    may_have_applied: request.may_have_applied(),
                    is_reset: resets.have_observed(request),
                };
                let increments = sessions.entry(*by).or_default();
                let merged = increments.entry(*sequence).or_insert(increment);
                merged.is_certain |= increment.is_certain;
                merged.may_have_applied |= increment.may_have_applied;
                merged.is_reset |= increment.is_reset;
            }
            CrdtAction::Once(by) => plain_increments.push((request, *by)),
            _ => {}
        }
    }
    let mut min = 0_i128;
    let mut max = 0_i128;
    for increments in sessions.values() {
        let (low, high) = session_bounds(increments, reset_until);
        min += low;
        max += high;
    }
    for (request, by) in &plain_increments {
        let by = i128::from(*by);
        let may_be_reset = request.started < reset_until;
        let (low, high) = match (request.is_certain(), request.may_have_applied()) {
            (_, false) => (0, 0),
            (true, _) if resets.have_observed(request) => (0, 0),
            (true, _) if !may_be_reset => (by, by),
            (true | false, true) => (by.min(0), by.max(0)),
        };
        min += low;
        max += high;
    }
    for (node, observed) in field.key.final_values(field.path) {
        findings.step();
        let value = number(observed);
        if value < min || value > max {
            findings.add(
                Property::CountedOnce,
                field.name,
                &[],
                format_args!("node {node} holds {value}, expected {min} to {max}"),
            );
        }
    }
    let only_increases = sessions.values().all(|increments| {
        std::iter::once(0).chain(increments.values().map(|increment| increment.total)).is_sorted()
    });
    if resets.all.is_empty() && only_increases && plain_increments.iter().all(|(_, by)| *by >= 0) {
        check_reads(field, findings);
    }
}

/// Returns the minimum and maximum contribution of a session.
fn session_bounds(increments: &BTreeMap<u64, SessionIncrement>, reset_until: u64) -> (i128, i128) {
    // Returns the lowest and highest possible total, from the last known increment on. If none is
    // known, the total may also be 0.
    let bounds = |is_known: fn(&SessionIncrement) -> bool, started_before: u64| {
        let known = increments.iter().rfind(|(_, increment)| is_known(increment));
        let from = known.map_or(0, |(sequence, _)| *sequence);
        let possible = increments
            .range(from..)
            .filter(|(_, it)| it.may_have_applied && it.started < started_before);
        let totals = possible.map(|(_, increment)| i128::from(increment.total));
        totals.chain(known.is_none().then_some(0)).minmax().into_option().unwrap_or_default()
    };
    let (total_min, total_max) = bounds(|increment| increment.is_certain, NEVER);
    // A reset removed at least what it certainly observed, which may be nothing.
    let (reset_min, reset_max) = bounds(|increment| increment.is_reset, reset_until);
    (total_min - reset_max, total_max - reset_min)
}

/// Checks the reads of a counter that only increases.
fn check_reads(field: &CrdtField<'_>, findings: &mut CheckResult) {
    // The sum of the increments started up to each point in time.
    let mut sum = 0_i128;
    let mut totals = BTreeMap::new();
    let mut started: Vec<(u64, i128)> = vec![(0, 0)];
    for (request, action) in field.actions.iter().filter(|(request, _)| request.may_have_applied())
    {
        sum += match action {
            CrdtAction::Count { by, total, .. } => {
                let before: &mut i64 = totals.entry(*by).or_default();
                let more = (*total - *before).max(0);
                *before += more;
                i128::from(more)
            }
            CrdtAction::Once(by) => i128::from(*by),
            _ => 0,
        };
        started.push((request.started, sum));
    }
    let mut highest_read: BTreeMap<u32, i128> = BTreeMap::new();
    for (read, observed) in field.key.reads(field.path) {
        findings.step();
        let value = number(observed);
        let max = started[started.partition_point(|(at, _)| *at < read.ended) - 1].1;
        if value > max {
            findings.add(
                Property::CountedOnce,
                field.name,
                &[read.op],
                format_args!(
                    "the read returned {value}, but the increments started by then total only \
                     {max}"
                ),
            );
        }
        if field.key.is_in_session(read) {
            let highest = highest_read.entry(read.session).or_default();
            if value < *highest {
                findings.add(
                    Property::MonotonicReads,
                    field.name,
                    &[read.op],
                    format_args!("session {} read {highest} and later {value}", read.session),
                );
            }
            *highest = value.max(*highest);
        }
    }
}

/// Returns the value of a counter, which is 0 if the field is absent.
fn number(observed: Option<&CrdtValue>) -> i128 {
    match observed {
        Some(CrdtValue::Number(number)) => i128::from(*number),
        _ => 0,
    }
}
