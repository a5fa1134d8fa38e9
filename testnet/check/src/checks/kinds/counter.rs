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

use super::{CrdtField, Removals};
use crate::{
    history::kinds::{CrdtAction, CrdtValue},
    kinds::CrdtEntry,
    verdict::{Findings, Property},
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

pub(super) fn check(field: &CrdtField<'_>, findings: &mut Findings) {
    let name = field.name();
    let resets = field
        .actions
        .iter()
        .filter(|(_, action)| **action == CrdtAction::Clear)
        .map(|(request, _)| *request);
    let resets = Removals::new(resets);
    let reset_until = resets.all.last().map_or(0, |(_, until)| *until);
    let mut sessions: BTreeMap<u64, BTreeMap<u64, SessionIncrement>> = BTreeMap::new();
    let mut once: Vec<(&CrdtEntry, i64)> = Vec::new();
    let mut last: BTreeMap<u64, (u64, i64, u32)> = BTreeMap::new();
    for (request, action) in field.actions {
        findings.step();
        match action {
            CrdtAction::Count { by, sequence, total } => {
                let now = (*sequence, *total, request.session);
                let before = last.insert(*by, now).unwrap_or(now);
                if before.0 > now.0 || (before.0 == now.0 && before != now) {
                    findings.add(Property::CountedOnce, Some(&name), &[request.op], || {
                        format!(
                            "session {by} reuses sequence number {sequence} for another increment: \
                             it was rolled back or duplicated"
                        )
                    });
                }
                let step = SessionIncrement {
                    total: *total,
                    started: request.started,
                    is_certain: request.is_certain(),
                    may_have_applied: request.may_have_applied(),
                    is_reset: resets.have_seen(request),
                };
                let steps = sessions.entry(*by).or_default();
                let joined = steps.entry(*sequence).or_insert(step);
                joined.is_certain |= step.is_certain;
                joined.may_have_applied |= step.may_have_applied;
                joined.is_reset |= step.is_reset;
            }
            CrdtAction::Once(by) => once.push((request, *by)),
            _ => {}
        }
    }
    let (mut least, mut most) = (0_i128, 0_i128);
    for steps in sessions.values() {
        let (low, high) = session_bounds(steps, reset_until);
        (least, most) = (least + low, most + high);
    }
    for (request, by) in &once {
        let by = i128::from(*by);
        let may_be_reset = request.started < reset_until;
        let (low, high) = match (request.is_certain(), request.may_have_applied()) {
            (_, false) => (0, 0),
            (true, _) if resets.have_seen(request) => (0, 0),
            (true, _) if !may_be_reset => (by, by),
            (true | false, true) => (by.min(0), by.max(0)),
        };
        (least, most) = (least + low, most + high);
    }
    let number = |observed: Option<&CrdtValue>| match observed {
        Some(CrdtValue::Number(number)) => i128::from(*number),
        _ => 0,
    };
    for (node, observed) in field.key.final_values(field.path).filter(|_| field.has_final_state) {
        findings.step();
        let value = number(observed);
        if value < least || value > most {
            findings.add(Property::CountedOnce, Some(&name), &[], || {
                format!("node {node} holds {value}, expected {least} to {most}")
            });
        }
    }
    let only_up = sessions.values().all(|steps| {
        let mut before = 0;
        steps.values().all(|step| std::mem::replace(&mut before, step.total) <= step.total)
    });
    if resets.all.is_empty() && only_up && once.iter().all(|(_, by)| *by >= 0) {
        check_reads(field, &name, findings);
    }
}

/// Returns the minimum and maximum contribution of a session.
fn session_bounds(steps: &BTreeMap<u64, SessionIncrement>, reset_until: u64) -> (i128, i128) {
    let certain = steps.iter().rev().find(|(_, step)| step.is_certain);
    let from = certain.map_or(0, |(sequence, _)| *sequence);
    let nothing = certain.is_none().then_some(0);
    let now =
        steps.range(from..).filter(|(_, step)| step.may_have_applied).map(|(_, step)| step.total);
    let now: Vec<i64> = now.chain(nothing).collect();
    // A reset removed at least what it certainly observed, which may be nothing.
    let seen = steps.iter().rev().find(|(_, step)| step.is_reset);
    let reset_from = seen.map_or(0, |(sequence, _)| *sequence);
    let nothing = seen.is_none().then_some(0);
    let reset = steps.range(reset_from..).map(|(_, step)| step);
    let reset = reset.filter(|step| step.may_have_applied && step.started < reset_until);
    let reset: Vec<i64> = reset.map(|step| step.total).chain(nothing).collect();
    let ends = |all: &[i64]| {
        let least = all.iter().min().copied().unwrap_or(0);
        (i128::from(least), i128::from(all.iter().max().copied().unwrap_or(0)))
    };
    let ((now_least, now_most), (reset_least, reset_most)) = (ends(&now), ends(&reset));
    (now_least - reset_most, now_most - reset_least)
}

/// Checks the reads of a counter that only increases.
fn check_reads(field: &CrdtField<'_>, name: &str, findings: &mut Findings) {
    // The sum of the increments started up to each point in time.
    let (mut sum, mut totals) = (0_i128, BTreeMap::new());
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
    let mut seen: BTreeMap<u32, i128> = BTreeMap::new();
    for (read, observed) in field.key.reads(field.path) {
        findings.step();
        let value = match observed {
            Some(CrdtValue::Number(number)) => i128::from(*number),
            _ => 0,
        };
        let most = started[started.partition_point(|(at, _)| *at < read.ended) - 1].1;
        if value > most {
            findings.add(Property::CountedOnce, Some(name), &[read.op], || {
                format!(
                    "the read returned {value}, but the increments started by then total only \
                     {most}"
                )
            });
        }
        if field.key.is_in_session(read) {
            let seen = seen.entry(read.session).or_default();
            if value < *seen {
                findings.add(Property::MonotonicReads, Some(name), &[read.op], || {
                    format!("session {} read {seen} and later {value}", read.session)
                });
            }
            *seen = value.max(*seen);
        }
    }
}
