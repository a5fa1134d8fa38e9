//! Checks sets and flags. A flag is treated as a set with one element.
//!
//! - No acknowledged addition is lost: the element is present unless a removal may have observed
//!   the addition. An addition can supersede an earlier one that its coordinator knew, and removing
//!   it then removes both.
//! - No removed element reappears: a present element has an addition that no removal certainly
//!   observed.
//! - A session reads its own additions.

use std::collections::{BTreeMap, BTreeSet};

use super::{CrdtField, Removals};
use crate::{
    history::kinds::{CrdtAction, CrdtValue},
    kinds::CrdtEntry,
    verdict::{CheckResult, Property},
};

const FLAG: &str = "on";

/// The additions and removals of one element.
struct ElementHistory<'a> {
    adds: Vec<&'a CrdtEntry>,
    removals: Removals<'a>,
    /// The start time of the first addition that may have applied.
    started: Option<u64>,
    /// The latest end time of an addition that may have been removed, together with any earlier
    /// ones it superseded.
    removable_until: u64,
}

pub(super) fn check(field: &CrdtField<'_>, findings: &mut CheckResult) {
    let elements = elements(field);
    check_reads(field, &elements, findings);
    check_final_state(field, &elements, findings);
}

fn elements<'a>(field: &CrdtField<'a>) -> BTreeMap<&'a str, ElementHistory<'a>> {
    let mut actions_by_element: BTreeMap<&str, (Vec<&CrdtEntry>, Vec<&CrdtEntry>)> =
        BTreeMap::new();
    let mut cleared: Vec<&CrdtEntry> = Vec::new();
    for (request, action) in field.actions {
        match action {
            CrdtAction::Add(names) => {
                names
                    .iter()
                    .for_each(|name| actions_by_element.entry(name).or_default().0.push(request));
            }
            CrdtAction::Enable => actions_by_element.entry(FLAG).or_default().0.push(request),
            CrdtAction::Remove(names) => {
                names
                    .iter()
                    .for_each(|name| actions_by_element.entry(name).or_default().1.push(request));
            }
            CrdtAction::Disable => actions_by_element.entry(FLAG).or_default().1.push(request),
            CrdtAction::Clear => cleared.push(request),
            _ => {}
        }
    }
    let element = |(adds, mut removals): (Vec<&'a CrdtEntry>, Vec<&'a CrdtEntry>)| {
        removals.extend(&cleared);
        removals.sort_by_key(|request| request.op);
        let removals = Removals::new(removals.into_iter());
        let possibly_applied = || adds.iter().filter(|add| add.may_have_applied());
        let removable =
            possibly_applied().filter(|add| removals.may_have_observed(add)).map(|add| add.ended);
        let removable_until = removable.max().unwrap_or(0);
        let started = possibly_applied().map(|add| add.started).min();
        ElementHistory { adds, removals, started, removable_until }
    };
    actions_by_element.into_iter().map(|(name, actions)| (name, element(actions))).collect()
}

fn elements_in(observed: Option<&CrdtValue>) -> BTreeSet<&str> {
    match observed {
        Some(CrdtValue::Elements(all)) => all.iter().map(String::as_str).collect(),
        Some(CrdtValue::IsOn(true)) => BTreeSet::from([FLAG]),
        _ => BTreeSet::new(),
    }
}

/// Checks that each element read was added, and that a session reads its own additions unless they
/// may have been removed.
fn check_reads(
    field: &CrdtField<'_>,
    elements: &BTreeMap<&str, ElementHistory<'_>>,
    findings: &mut CheckResult,
) {
    let mut own: BTreeMap<u32, BTreeMap<&str, &CrdtEntry>> = BTreeMap::new();
    let mut actions = field.actions.iter().peekable();
    for (read, observed) in field.key.reads(field.path) {
        while let Some((request, action)) = actions.next_if(|(request, _)| request.op < read.op) {
            if request.dot().is_some() && field.key.is_in_session(request) {
                let own = own.entry(request.session).or_default();
                match action {
                    CrdtAction::Add(names) => {
                        own.extend(names.iter().map(|element| (element.as_str(), *request)))
                    }
                    CrdtAction::Enable => drop(own.insert(FLAG, request)),
                    _ => {}
                }
            }
        }
        let observed = elements_in(observed);
        for element in &observed {
            findings.step();
            let started = elements.get(element).and_then(|element| element.started);
            if started.is_none_or(|started| started > read.ended) {
                findings.add(
                    Property::NoPhantom,
                    field.name,
                    &[read.op],
                    format_args!("the read returned {element}, which had not been added yet"),
                );
            }
        }
        let Some(own) = own.get_mut(&read.session) else { continue };
        own.retain(|element, add| {
            findings.step();
            if observed.contains(element) {
                return true;
            }
            // After a possible removal, nothing is guaranteed until the element is added again.
            if !elements[element].removals.overlaps_interval(add.started, read.ended) {
                findings.add(
                    Property::ReadYourWrites,
                    field.name,
                    &[read.op, add.op],
                    format_args!(
                        "session {} added {element}, but its read does not include it",
                        read.session
                    ),
                );
            }
            false
        });
    }
}

fn check_final_state(
    field: &CrdtField<'_>,
    elements: &BTreeMap<&str, ElementHistory<'_>>,
    findings: &mut CheckResult,
) {
    for (node, observed) in field.key.final_values(field.path) {
        let observed = elements_in(observed);
        if let Some(phantom) = observed.iter().find(|element| !elements.contains_key(*element)) {
            findings.add(
                Property::NoPhantom,
                field.name,
                &[],
                format_args!("node {node} holds {phantom}, which was never added"),
            );
        }
        for (element, element_history) in elements {
            findings.step();
            if !observed.contains(element) {
                let must_survive = |add: &&&CrdtEntry| {
                    add.is_certain() && element_history.removable_until < add.started
                };
                if let Some(add) = element_history.adds.iter().find(must_survive) {
                    findings.add(
                        Property::NoLostWrites,
                        field.name,
                        &[add.op],
                        format_args!(
                            "node {node} does not hold {element}, although no removal can have \
                             observed its addition"
                        ),
                    );
                }
            } else if element_history.started.is_none() {
                findings.add(
                    Property::ErrorsAccurate,
                    field.name,
                    &[],
                    format_args!(
                        "node {node} holds {element}, although its addition was reported as `not \
                         applied`"
                    ),
                );
            } else if !element_history
                .adds
                .iter()
                .any(|add| add.may_have_applied() && !element_history.removals.have_observed(add))
            {
                findings.add(
                    Property::NoResurrection,
                    field.name,
                    &[],
                    format_args!(
                        "node {node} holds {element}, although every addition of it was observed \
                         by a removal"
                    ),
                );
            }
        }
    }
}
