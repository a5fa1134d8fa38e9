//! Checks that transactions are strictly serializable across keys.
//!
//! Revisions order the operations on one key, and real time orders operations that do not overlap.
//! A cycle in the resulting graph means that no serial order exists (Adya, *Weak Consistency*,
//! 1999; for histories: Kingsbury and Alvaro, *Elle*, 2020). All parts of a transaction form one
//! vertex.

use std::{collections::BTreeMap, ops::Range};

use crate::{
    history::{
        Op,
        strong::{StrongOperation, StrongResult},
    },
    history_index::{EventTime, NEVER},
    strong::StrongEntry,
    verdict::{CheckResult, Property},
};

/// A precedence graph whose vertices are operations and their end times.
#[derive(Default)]
struct PrecedenceGraph {
    /// The successors of each vertex.
    successors: Vec<Vec<usize>>,
    /// The vertex of each operation, keyed by the first operation of its transaction.
    vertices: BTreeMap<Op, usize>,
}

pub(super) fn check(keys: &BTreeMap<String, Vec<StrongEntry>>, findings: &mut CheckResult) {
    let mut graph = PrecedenceGraph::default();
    let mut spans: BTreeMap<Op, Range<EventTime>> = BTreeMap::new();
    for entry in keys.values().flatten() {
        let ended = entry.deadline();
        let span = spans.entry(entry.group).or_insert(entry.started..ended);
        *span = span.start.min(entry.started)..span.end.max(ended);
    }
    graph.vertices = spans.keys().copied().zip(0..).collect();
    graph.successors.resize_with(spans.len(), Vec::new);
    keys.values().for_each(|entries| graph.add_revision_edges(entries));
    graph.add_real_time_edges(&spans);
    if let Some(cycle) = graph.find_cycle() {
        let by_vertex = Vec::from_iter(spans.into_keys());
        let ops: Vec<Op> =
            cycle.iter().filter_map(|vertex| by_vertex.get(*vertex)).copied().collect();
        findings.add(
            Property::Linearizable,
            None,
            &ops,
            "these operations form a cycle: each must precede the next, and the last must precede \
             the first",
        );
    }
}

impl PrecedenceGraph {
    /// Adds the edges implied by the revisions of one key.
    fn add_revision_edges(&mut self, entries: &[StrongEntry]) {
        let mut created_by = BTreeMap::new();
        let mut replaced_by = BTreeMap::new();
        let by_value: BTreeMap<i64, &StrongEntry> = entries
            .iter()
            .filter(|entry| matches!(entry.operation, StrongOperation::Put(_)))
            .filter_map(|entry| Some((i64::try_from(entry.op).ok()?, entry)))
            .collect();
        for entry in entries {
            match entry.reply {
                StrongResult::Done { revision, before, .. } => {
                    created_by.insert(revision, entry.group);
                    replaced_by.insert(before, entry.group);
                }
                // A put whose response was lost is identified by its value.
                StrongResult::Found { revision, value: Some(value) } => {
                    if let Some(writer) = by_value.get(&value) {
                        created_by.entry(revision).or_insert(writer.group);
                    }
                }
                _ => {}
            }
        }
        if entries.iter().any(|entry| matches!(entry.operation, StrongOperation::Delete(_))) {
            replaced_by.remove(&0); // Collection returns a deleted key to revision 0.
        }
        for entry in entries {
            let Some(revision) = entry.reply.revision() else { continue };
            let (observed_revision, has_changed) = match entry.reply {
                StrongResult::Done { before, .. } => (before, true),
                _ => (revision, false),
            };
            if let Some(writer) = created_by.get(&observed_revision) {
                self.add_edge(*writer, entry.group);
            }
            if let Some(next) = replaced_by.get(&observed_revision).filter(|_| !has_changed) {
                self.add_edge(entry.group, *next);
            }
        }
    }

    /// Adds real-time edges. Each end time is a vertex linked to the previous one, which keeps the
    /// number of edges linear.
    fn add_real_time_edges(&mut self, spans: &BTreeMap<Op, Range<EventTime>>) {
        let mut events: Vec<(EventTime, bool, usize)> = Vec::with_capacity(2 * spans.len());
        for (op, Range { start: started, end: ended }) in spans {
            events.push((*started, false, self.vertices[op]));
            if *ended != NEVER {
                events.push((*ended, true, self.vertices[op]));
            }
        }
        events.sort_unstable();
        let mut last_end: Option<usize> = None;
        for (_, is_end, vertex) in events {
            if !is_end {
                if let Some(end) = last_end {
                    self.successors[end].push(vertex);
                }
                continue;
            }
            let end = self.successors.len();
            self.successors.push(Vec::new());
            self.successors[vertex].push(end);
            if let Some(before) = last_end.replace(end) {
                self.successors[before].push(end);
            }
        }
    }

    fn add_edge(&mut self, source: Op, target: Op) {
        if source != target {
            let target = self.vertices[&target];
            self.successors[self.vertices[&source]].push(target);
        }
    }

    /// Returns the vertices of a cycle, if there is one.
    fn find_cycle(&self) -> Option<Vec<usize>> {
        #[derive(Clone, Copy, PartialEq)]
        enum VisitState {
            Unvisited,
            OnPath,
            Finished,
        }
        let mut states = vec![VisitState::Unvisited; self.successors.len()];
        for start in 0..self.successors.len() {
            if states[start] != VisitState::Unvisited {
                continue;
            }
            let mut path = vec![(start, 0)];
            states[start] = VisitState::OnPath;
            while let Some((vertex, next)) = path.last_mut() {
                let Some(target) = self.successors[*vertex].get(*next).copied() else {
                    states[*vertex] = VisitState::Finished;
                    path.pop();
                    continue;
                };
                *next += 1;
                match states[target] {
                    VisitState::Finished => {}
                    VisitState::Unvisited => {
                        states[target] = VisitState::OnPath;
                        path.push((target, 0));
                    }
                    VisitState::OnPath => {
                        let on_path = path.iter().map(|(vertex, _)| *vertex);
                        return Some(on_path.skip_while(|vertex| *vertex != target).collect());
                    }
                }
            }
        }
        None
    }
}
