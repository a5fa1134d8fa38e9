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
    verdict::{Findings, Property},
};

pub(super) fn check(field: &CrdtField<'_>, findings: &mut Findings) {
    let name = field.name();
    let puts: Vec<&CrdtEntry> = field
        .actions
        .iter()
        .filter(|(_, action)| **action == CrdtAction::Put)
        .map(|(request, _)| *request)
        .collect();
    let writer = |op: Op| puts.binary_search_by_key(&op, |put| put.op).ok().map(|at| puts[at]);
    let values = |observed: Option<&CrdtValue>| match observed {
        Some(CrdtValue::Values(values)) => values.clone(),
        _ => Vec::new(),
    };
    for (read, observed) in field.key.reads(field.path) {
        for value in values(observed) {
            findings.step();
            if writer(value).is_none_or(|put| put.started > read.ended) {
                findings.add(Property::NoPhantom, Some(&name), &[read.op], || {
                    format!(
                        "the read returned value {value}, which had not been written to \
                             this field"
                    )
                });
            }
        }
    }
    if !field.has_final_state {
        return;
    }
    // A put replaces the values it observed, so it also acts as a removal.
    let removals = Removals::new(field.actions.iter().map(|(request, _)| *request));
    for (node, observed) in field.key.final_values(field.path) {
        let stored = values(observed);
        for value in &stored {
            findings.step();
            match writer(*value) {
                None => findings.add(Property::NoPhantom, Some(&name), &[], || {
                    format!(
                        "node {node} holds value {value}, which was never written to this field"
                    )
                }),
                Some(put) if !put.may_have_applied() => {
                    findings.add(Property::ErrorsAccurate, Some(&name), &[put.op], || {
                        format!(
                            "node {node} holds the value, although its write was reported as `not \
                             applied`"
                        )
                    });
                }
                Some(put) if removals.context_covers(put) => {
                    findings.add(Property::NoResurrection, Some(&name), &[put.op], || {
                        format!("node {node} holds the value, although a later write superseded it")
                    });
                }
                Some(_) => {}
            }
        }
        for put in puts.iter().filter(|put| put.is_certain() && !stored.contains(&put.op)) {
            findings.step();
            if !removals.may_have_observed(put) {
                findings.add(Property::NoLostWrites, Some(&name), &[put.op], || {
                    format!(
                        "node {node} does not hold the value, although no write can have \
                         superseded it"
                    )
                });
            }
        }
    }
}
