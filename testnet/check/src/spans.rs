//! Exact sets of dots, stored as ranges.

use std::collections::BTreeMap;

use crate::history::HistoryDot;

/// The union of some causal contexts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct DotRanges {
    /// For each actor, sorted and disjoint ranges: (exclusive start, inclusive end).
    by_actor: BTreeMap<(u32, u32), Vec<(u64, u64)>>,
}

impl DotRanges {
    /// Returns the union of ranges given as (node, incarnation, exclusive start, inclusive end).
    pub fn from_ranges<'a>(all: impl IntoIterator<Item = &'a (u32, u32, u64, u64)>) -> Self {
        let mut by_actor: BTreeMap<(u32, u32), Vec<(u64, u64)>> = BTreeMap::new();
        for (node, incarnation, after, up_to) in all {
            by_actor.entry((*node, *incarnation)).or_default().push((*after, *up_to));
        }
        for spans in by_actor.values_mut() {
            spans.sort_unstable();
            let mut joined: Vec<(u64, u64)> = Vec::with_capacity(spans.len());
            for (after, up_to) in spans.drain(..) {
                match joined.last_mut() {
                    Some(last) if after <= last.1 => last.1 = last.1.max(up_to),
                    Some(_) | None => joined.push((after, up_to)),
                }
            }
            *spans = joined;
        }
        DotRanges { by_actor }
    }

    pub fn contains(&self, (node, incarnation, counter): HistoryDot) -> bool {
        self.by_actor.get(&(node, incarnation)).is_some_and(|spans| {
            let before = spans.partition_point(|(after, _)| *after < counter);
            before > 0 && counter <= spans[before - 1].1
        })
    }

    /// Returns the ranges in the form that [`Self::from_ranges`] accepts.
    pub fn parts(&self) -> impl Iterator<Item = (u32, u32, u64, u64)> {
        let spans = self.by_actor.iter();
        spans.flat_map(|(actor, spans)| {
            spans.iter().map(|(after, up_to)| (actor.0, actor.1, *after, *up_to))
        })
    }

    /// Returns true if this set contains every dot of `other`.
    pub fn covers(&self, other: &DotRanges) -> bool {
        other.parts().all(|(node, incarnation, after, up_to)| {
            self.by_actor.get(&(node, incarnation)).is_some_and(|spans| {
                let before = spans.partition_point(|(own, _)| *own <= after);
                before > 0 && up_to <= spans[before - 1].1
            })
        })
    }
}
