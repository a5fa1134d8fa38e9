//! The causal context of a key, presented as a vector clock with one entry per node.
//!
//! A context is a dotted version vector (Preguiça et al., "Dotted Version Vectors: Logical Clocks
//! for Optimistic Replication", 2010) that permits gaps. Where a classic vector clock has one
//! counter per node, it has the ranges of counters that were observed, usually exactly one.

use atoll_client::{Actor, CANCELLATIONS, CausalContext, NodeId, ReadReply, ReadValue};
use serde::Serialize;

use crate::{format::non_empty, object};

/// The writes coordinated by one incarnation of one node that a context includes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClockEntry {
    /// The node and its incarnation.
    pub actor: Actor,
    /// The first and last counter of each range, both inclusive, in ascending order. A node's
    /// counter is shared by the keys of a partition, so the length of a range is not a write count.
    pub ranges: Vec<[u64; 2]>,
}

/// Returns the vector clock of a read, ordered by node.
///
/// The result is empty if the reply has no context, and for a strong key, whose versions are
/// ordered by their revision.
pub fn for_read(read: &ReadReply) -> Vec<ClockEntry> {
    if matches!(read.value, ReadValue::Strong { .. }) {
        return Vec::new();
    }
    let context = read.context.as_ref().and_then(|token| token.peek().ok());
    context.as_ref().map_or_default(entries)
}

/// Groups the intervals of a context by actor, without the cancellations, which are not writes.
pub fn entries(context: &CausalContext) -> Vec<ClockEntry> {
    let intervals: Vec<_> = context.iter().filter(|it| it.actor != CANCELLATIONS).collect();
    let by_actor = intervals.chunk_by(|a, b| a.actor == b.actor);
    by_actor
        .map(|intervals| ClockEntry {
            actor: intervals[0].actor,
            ranges: intervals.iter().map(|interval| [interval.lo + 1, interval.hi]).collect(),
        })
        .collect()
}

/// Returns the `vector_clock` field of a read document, or `None` if the clock is empty.
pub(crate) fn document(read: &ReadReply) -> Option<Vec<impl Serialize + use<>>> {
    let entry = |ClockEntry { actor, ranges }| {
        object! { node: NodeId(actor.node).to_string(), incarnation: actor.incarnation, ranges }
    };
    non_empty(for_read(read).into_iter().map(entry).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_keep_gaps_and_separate_incarnations() {
        let (n1, n1_after_data_loss, n2) = (Actor::new(1, 0), Actor::new(1, 1), Actor::new(2, 0));
        let mut context = CausalContext::new();
        for (actor, lo, hi) in [(n2, 0, 1), (n1, 8, 9), (n1_after_data_loss, 4, 6), (n1, 2, 5)] {
            context.add_interval(actor, lo, hi);
        }
        let expected = [
            ClockEntry { actor: n1, ranges: vec![[3, 5], [9, 9]] },
            ClockEntry { actor: n1_after_data_loss, ranges: vec![[5, 6]] },
            ClockEntry { actor: n2, ranges: vec![[1, 1]] },
        ];
        assert_eq!(entries(&context), expected);
    }
}
