//! Checks CRDT values: each field according to its kind, and each key for convergence and session
//! guarantees.
//!
//! The checks use exact contexts where available, and otherwise the real-time order of responses
//! and requests. They report only certain violations: an element that may or may not have been
//! removed is allowed to be present or absent.

mod counter;
mod elements;
mod latest;
mod values;

use std::collections::BTreeMap;

use itertools::Itertools;

use crate::{
    history::{
        HistoryDot,
        kinds::{CrdtAction, CrdtReply},
    },
    history_index::HistoryIndex,
    kinds::{CrdtEntry, CrdtKeyHistory, FieldActionRef},
    spans::DotRanges,
    verdict::{CheckResult, Property},
};

pub(crate) fn check(history: &HistoryIndex, findings: &mut CheckResult) {
    for (name, key) in history.kinds.by_key(&history.in_session) {
        for (path, actions) in &key.fields {
            let name = if path.is_empty() { name } else { &format!("{name} at {path}") };
            let field = CrdtField { name, path, actions, key: &key };
            match kind(actions) {
                Some(
                    CrdtAction::Add(_)
                    | CrdtAction::Remove(_)
                    | CrdtAction::Enable
                    | CrdtAction::Disable,
                ) => {
                    elements::check(&field, findings);
                }
                Some(CrdtAction::Count { .. } | CrdtAction::Once(_)) => {
                    counter::check(&field, findings)
                }
                Some(CrdtAction::Raise(_)) => latest::check_max(&field, findings),
                Some(CrdtAction::PutLww) => latest::check_lww(&field, findings),
                Some(CrdtAction::Put) => values::check(&field, findings),
                Some(CrdtAction::Clear) | None => {} // the field was never written
            }
        }
        check_sessions(name, &key, findings);
        if history.has_final_state() {
            check_final_state(name, &key, findings);
        }
    }
}

/// Returns the first action other than `Clear`, which determines the field's kind.
fn kind<'a>(actions: &[FieldActionRef<'a>]) -> Option<&'a CrdtAction> {
    actions.iter().map(|(_, action)| *action).find(|action| **action != CrdtAction::Clear)
}

/// One field of one key.
struct CrdtField<'a> {
    /// The key, followed by the path if the field is nested.
    name: &'a str,
    path: &'a str,
    actions: &'a [FieldActionRef<'a>],
    key: &'a CrdtKeyHistory<'a>,
}

/// Checks that all owners have the same readable state, that no other node stores the key, and that
/// the owners' contexts contain the dot of every certain update.
fn check_final_state(name: &str, key: &CrdtKeyHistory<'_>, findings: &mut CheckResult) {
    for replica in key.replicas {
        findings.step();
        let node = replica.node;
        let mut report = |message: String| findings.add(Property::Convergence, name, &[], message);
        if !replica.owner {
            report(format!("node {node} stores the key but is not an owner"));
        } else if !replica.readable {
            report(format!("node {node} cannot read its record"));
        }
    }
    let mut owners = key.readable_owners();
    if let Some(first) = owners.next()
        && let Some(other) = owners.find(|other| {
            (other.digest, &other.fields, &other.context)
                != (first.digest, &first.fields, &first.context)
        })
    {
        findings.add(
            Property::Convergence,
            name,
            &[],
            format_args!(
                "the states or contexts differ: node {} holds {:?} and node {} holds {:?}",
                first.node, first.fields, other.node, other.fields
            ),
        );
    }
    let context =
        DotRanges::from_ranges(key.readable_owners().flat_map(|replica| &replica.context));
    for request in key.requests.iter().filter(|request| request.is_certain()) {
        findings.step();
        if request.dot().is_some_and(|dot| !context.contains(dot)) {
            let description = "no owner's context contains its dot";
            findings.add(Property::DotsRetained, name, &[request.op], description);
        }
    }
}

/// Checks that each read of a session covers the session's earlier reads and its own updates.
fn check_sessions(name: &str, key: &CrdtKeyHistory<'_>, findings: &mut CheckResult) {
    let mut sessions: BTreeMap<u32, (DotRanges, Vec<(u64, HistoryDot)>)> = BTreeMap::new();
    for request in key.requests.iter().filter(|request| key.is_in_session(request)) {
        findings.step();
        let (previous, own) = sessions.entry(request.session).or_default();
        if let CrdtReply::Found { context, .. } = &request.reply {
            let context = DotRanges::from_ranges(context);
            if !context.covers(previous) {
                findings.add(
                    Property::MonotonicReads,
                    name,
                    &[request.op],
                    format_args!("session {} read an older context than before", request.session),
                );
            }
            if let Some((op, _)) = own.iter().find(|(_, dot)| !context.contains(*dot)) {
                findings.add(
                    Property::ReadYourWrites,
                    name,
                    &[request.op, *op],
                    format_args!(
                        "the read of session {} does not include its own update {op}",
                        request.session
                    ),
                );
            }
            *previous = context;
            *own = Vec::new();
        }
        own.extend(request.dot().map(|dot| (request.op, dot)));
    }
}

/// A summary of all removals on a field: the updates that they may have observed and those that
/// they certainly observed. Each query takes logarithmic time.
struct Removals<'a> {
    /// In start order, each with the latest end time up to and including it.
    all: Vec<(&'a CrdtEntry, u64)>,
    /// The union of the contexts of removals that may have applied, and of those that certainly
    /// did.
    possibly_observed: DotRanges,
    certainly_observed: DotRanges,
    /// Removals without a context: the two that ended last, and the last certain one for each
    /// consistency level.
    last_without_context: Vec<(u64, u64)>,
    certain_without_context: BTreeMap<(u8, u8), &'a CrdtEntry>,
}

impl<'a> Removals<'a> {
    fn new(requests: impl Iterator<Item = &'a CrdtEntry>) -> Self {
        let possibly_applied: Vec<&CrdtEntry> =
            requests.filter(|request| request.may_have_applied()).collect();
        let certain = possibly_applied.iter().copied().filter(|request| request.is_certain());
        let ranges = |request: &'a CrdtEntry| request.context.iter().flat_map(DotRanges::parts);
        let possibly_observed =
            DotRanges::from_ranges(possibly_applied.iter().copied().flat_map(ranges));
        let certainly_observed = DotRanges::from_ranges(certain.flat_map(ranges));
        let without_context =
            || possibly_applied.iter().copied().filter(|request| request.context.is_none());
        let last_without_context =
            without_context().map(|request| (request.ended, request.op)).k_largest(2).collect();
        let certain_without_context = without_context().filter(|request| request.is_certain());
        let certain_without_context = certain_without_context
            .map(|request| ((request.levels.n, request.levels.need), request))
            .collect();
        let mut latest = 0;
        let all = possibly_applied.iter().map(|request| {
            latest = latest.max(request.ended);
            (*request, latest)
        });
        Removals {
            all: all.collect(),
            possibly_observed,
            certainly_observed,
            last_without_context,
            certain_without_context,
        }
    }

    /// Returns true if a removal other than `change` itself may have observed `change`.
    fn may_have_observed(&self, change: &CrdtEntry) -> bool {
        self.last_without_context
            .iter()
            .any(|(ended, op)| *op != change.op && *ended > change.started)
            || match change.dot() {
                Some(dot) => self.possibly_observed.contains(dot),
                None => self.all.last().is_some_and(|(_, ended)| *ended > change.started),
            }
    }

    /// Returns true if a certain removal certainly observed `change`.
    fn have_observed(&self, change: &CrdtEntry) -> bool {
        self.context_covers(change)
            || self.certain_without_context.values().any(|removal| removal.has_observed(change))
    }

    /// Returns true if the explicit context of a certain removal covers `change`. Ignores removals
    /// that read first.
    fn context_covers(&self, change: &CrdtEntry) -> bool {
        change.dot().is_some_and(|dot| self.certainly_observed.contains(dot))
    }

    /// Returns true if a removal started before `until` and ended after `since`.
    fn overlaps_interval(&self, since: u64, until: u64) -> bool {
        let count = self.all.partition_point(|(removal, _)| removal.started < until);
        count > 0 && self.all[count - 1].1 > since
    }
}
