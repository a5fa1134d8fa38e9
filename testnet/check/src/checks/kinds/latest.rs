//! Checks maxima and last-write-wins values.

use std::collections::BTreeMap;

use super::{CrdtField, Removals, values::Puts};
use crate::{
    history::{
        Op,
        kinds::{CrdtAction, CrdtValue},
    },
    verdict::{CheckResult, Property},
};

/// Checks a maximum. The final value must have been written and be at least every acknowledged
/// number. A read must return a number whose write had started, and a session's reads must not
/// decrease.
pub(super) fn check_max(field: &CrdtField<'_>, findings: &mut CheckResult) {
    let number = |observed: Option<&CrdtValue>| match observed {
        Some(CrdtValue::Greatest(number)) => Some(*number),
        _ => None,
    };
    let mut started: BTreeMap<i64, u64> = BTreeMap::new();
    let mut highest_certain: Option<(i64, Op)> = None;
    let mut own: BTreeMap<u32, Vec<(Op, i64)>> = BTreeMap::new();
    for (request, action) in field.actions {
        let CrdtAction::Raise(number) = action else { continue };
        if request.may_have_applied() {
            started.entry(*number).or_insert(request.started);
        }
        if request.is_certain() {
            highest_certain = highest_certain.max(Some((*number, request.op)));
        }
        if request.dot().is_some() {
            own.entry(request.session).or_default().push((request.op, *number));
        }
    }
    let mut highest_observed: BTreeMap<u32, i64> = BTreeMap::new();
    for (read, observed) in field.key.reads(field.path) {
        findings.step();
        let observed = number(observed);
        if let Some(number) = observed
            && started.get(&number).is_none_or(|started| *started > read.ended)
        {
            findings.add(
                Property::NoPhantom,
                field.name,
                &[read.op],
                format_args!("the read returned {number}, which had not been written yet"),
            );
        }
        if field.key.is_in_session(read) {
            let highest = highest_observed.entry(read.session).or_insert(i64::MIN);
            let own = own.entry(read.session).or_default();
            for (_, number) in own.extract_if(.., |(op, _)| *op < read.op) {
                *highest = (*highest).max(number);
            }
            if observed.unwrap_or(i64::MIN) < *highest {
                findings.add(
                    Property::MonotonicReads,
                    field.name,
                    &[read.op],
                    format_args!(
                        "session {} had observed {highest} and later read {observed:?}",
                        read.session
                    ),
                );
            }
            *highest = observed.unwrap_or(i64::MIN).max(*highest);
        }
    }
    for (node, observed) in field.key.final_values(field.path) {
        findings.step();
        let observed = number(observed);
        if let Some((highest, op)) =
            highest_certain.filter(|(highest, _)| observed.is_none_or(|value| value < *highest))
        {
            findings.add(
                Property::NoLostWrites,
                field.name,
                &[op],
                format_args!(
                    "node {node} holds {observed:?}, although the write of {highest} took effect"
                ),
            );
        }
        if let Some(number) = observed.filter(|number| !started.contains_key(number)) {
            findings.add(
                Property::NoPhantom,
                field.name,
                &[],
                format_args!("node {node} holds {number}, which was never written"),
            );
        }
    }
}

/// Checks an LWW value. The final value must have been written and not be superseded by a certain
/// write. It may be absent only if a delete may have applied.
pub(super) fn check_lww(field: &CrdtField<'_>, findings: &mut CheckResult) {
    let puts = Puts::new(field, &CrdtAction::PutLww);
    let value = |observed: Option<&CrdtValue>| match observed {
        Some(CrdtValue::Latest(op)) => Some(*op),
        _ => None,
    };
    for (read, observed) in field.key.reads(field.path) {
        findings.step();
        if let Some(value) = value(observed) {
            puts.check_read(read, value, findings);
        }
    }

    let removals = Removals::new(field.actions.iter().map(|(request, _)| *request));
    let deleted = field
        .actions
        .iter()
        .any(|(request, action)| **action == CrdtAction::Clear && request.may_have_applied());
    let certain = puts.requests.iter().find(|request| request.is_certain());
    for (node, observed) in field.key.final_values(field.path) {
        findings.step();
        match (value(observed), certain) {
            (None, Some(certain)) if !deleted => {
                findings.add(
                    Property::NoLostWrites,
                    field.name,
                    &[certain.op],
                    format_args!("node {node} holds no value, although it was never deleted"),
                );
            }
            (None, _) => {}
            (Some(value), _) => puts.check_stored(node, value, &removals, findings),
        }
    }
}
