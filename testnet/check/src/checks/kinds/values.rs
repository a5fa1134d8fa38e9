//! Checks registers inside maps.
//!
//! An acknowledged value must be present unless a later write or removal may have observed it, and
//! must be absent if one certainly did.

use super::{CrdtField, Removals};
use crate::{
    history::{
        Op,
        kinds::{CrdtAction, CrdtValue},
    },
    kinds::CrdtEntry,
    verdict::{CheckResult, Property},
};

/// The puts of one field, which are the only source of its values.
pub(super) struct Puts<'a> {
    field_name: &'a str,
    /// The requests, in the order of their operation numbers.
    pub(super) requests: Vec<&'a CrdtEntry>,
}

impl<'a> Puts<'a> {
    pub(super) fn new(field: &'a CrdtField<'_>, put: &CrdtAction) -> Self {
        let puts = field.actions.iter().filter(|(_, action)| *action == put);
        Puts { field_name: field.name, requests: puts.map(|(request, _)| *request).collect() }
    }

    fn writer(&self, value: Op) -> Option<&CrdtEntry> {
        self.requests.binary_search_by_key(&value, |put| put.op).ok().map(|at| self.requests[at])
    }

    /// Checks that the put of a value had started when a read returned it.
    pub(super) fn check_read(&self, read: &CrdtEntry, value: Op, findings: &mut CheckResult) {
        if self.writer(value).is_none_or(|put| put.started > read.ended) {
            findings.add(
                Property::NoPhantom,
                self.field_name,
                &[read.op],
                format_args!(
                    "the read returned value {value}, which had not been written to this field"
                ),
            );
        }
    }

    /// Checks that a value that a node finally holds was written and not superseded.
    pub(super) fn check_stored(
        &self,
        node: u32,
        value: Op,
        removals: &Removals,
        findings: &mut CheckResult,
    ) {
        let name = self.field_name;
        match self.writer(value) {
            None => findings.add(
                Property::NoPhantom,
                name,
                &[],
                format_args!(
                    "node {node} holds value {value}, which was never written to this field"
                ),
            ),
            Some(put) if !put.may_have_applied() => {
                findings.add(
                    Property::ErrorsAccurate,
                    name,
                    &[put.op],
                    format_args!(
                        "node {node} holds the value, although its write was reported as `not \
                         applied`"
                    ),
                );
            }
            Some(put) if removals.context_covers(put) => {
                findings.add(
                    Property::NoResurrection,
                    name,
                    &[put.op],
                    format_args!(
                        "node {node} holds the value, although a later write superseded it"
                    ),
                );
            }
            Some(_) => {}
        }
    }
}

pub(super) fn check(field: &CrdtField<'_>, findings: &mut CheckResult) {
    let puts = Puts::new(field, &CrdtAction::Put);
    let values = |observed: Option<&CrdtValue>| match observed {
        Some(CrdtValue::Values(values)) => values.clone(),
        _ => Vec::new(),
    };
    for (read, observed) in field.key.reads(field.path) {
        for value in values(observed) {
            findings.step();
            puts.check_read(read, value, findings);
        }
    }

    // A put replaces the values it observed, so it also acts as a removal.
    let removals = Removals::new(field.actions.iter().map(|(request, _)| *request));
    for (node, observed) in field.key.final_values(field.path) {
        let stored = values(observed);
        for value in &stored {
            findings.step();
            puts.check_stored(node, *value, &removals, findings);
        }
        for put in puts.requests.iter().filter(|put| put.is_certain() && !stored.contains(&put.op))
        {
            findings.step();
            if !removals.may_have_observed(put) {
                findings.add(
                    Property::NoLostWrites,
                    field.name,
                    &[put.op],
                    format_args!(
                        "node {node} does not hold the value, although no write can have \
                         superseded it"
                    ),
                );
            }
        }
    }
}
