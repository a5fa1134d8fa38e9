//! Folds old increments with operation IDs into sums, so that a counter forgets their IDs.
//!
//! Each such increment has its own entry, which makes its retries at different coordinators count
//! once. A coordinator's increments form a *run*, which starts at a dot and ends before that
//! actor's next run. The run has an entry too, which holds the sum of its increments up to some
//! event counter, in place of a sequence number and a running total:
//!
//! ```text
//!   events of n1    3    4    7    9    12
//!   increments      +1   +5   +1   +2   +1
//!   run from 3      └─ 7: +7 ─┘    still have their own entries
//! ```
//!
//! Any replica whose context has no gap in that range computes the same sum, so concurrent folds
//! join by taking the longer one. A coordinator whose own context has a gap starts a new run.
//!
//! The time in a run's entry is its *cutoff*: the increments in the sum that were written before it
//! are dropped. A reset extends the sum without moving the cutoff. It thereby remains valid if a
//! concurrent fold replaces the increments that it has observed.

use super::{Counter, CounterSessionTotals, CounterSource, SequencedTotal, TotalOrigin};
use crate::{
    CausalContext, CrdtState, Dot, DotEvent, OPERATION_RETENTION_MS, dots::DotMap,
    store::ValueStore,
};

impl CrdtState {
    /// Returns content that makes the counters in this state forget their old operation IDs, or
    /// `None` if they have none. It must be joined into the delta of `event`, which occurs at
    /// `now_ms`.
    ///
    /// The state should include everything that any replica had at `known_ms`. A retry that it
    /// lacks counts again.
    pub fn fold(&self, event: &DotEvent, known_ms: u64, now_ms: u64) -> Option<CrdtState> {
        let cutoff_ms = known_ms.saturating_sub(OPERATION_RETENTION_MS);
        let folded = self.unexpired_store(now_ms).fold(self.context(), &event.dot(), cutoff_ms);
        let content = CrdtState::unknown(self.kind()).with_store(folded);
        (!content.is_unknown()).then_some(content)
    }
}

impl ValueStore {
    fn fold(&self, context: &CausalContext, dot: &Dot, cutoff_ms: u64) -> ValueStore {
        match self {
            ValueStore::Counter(counter) => {
                ValueStore::Counter(counter.fold(context, dot, cutoff_ms))
            }
            ValueStore::Map(fields) => {
                let parts = fields
                    .iter()
                    .map(|(name, field)| (name.clone(), field.fold(context, dot, cutoff_ms)));
                ValueStore::Map(DotMap::from_sorted(parts, []))
            }
            other => ValueStore::empty(other.kind()),
        }
    }
}

impl Counter {
    /// Returns the first dot and the entry of each run, in the order of these dots.
    fn runs(&self) -> impl Iterator<Item = (&Dot, &CounterSessionTotals)> {
        self.sessions.iter().map_while(|(source, totals)| match source {
            CounterSource::Run(start) => Some((start, totals)),
            _ => None,
        })
    }

    /// Returns the increments with operation IDs that belong to a run, up to the counter `last`.
    fn increments_of<'a>(
        &'a self,
        start: &'a Dot,
        last: u64,
    ) -> impl Iterator<Item = &'a CounterSessionTotals> {
        let members = self.sessions.iter().filter(move |entry| is_member(entry, start, last));
        members.map(|(_, totals)| totals)
    }

    /// Returns the entry of a new run, unless the event can continue the last one of its actor.
    pub(super) fn new_run(
        &self,
        context: &CausalContext,
        event: &DotEvent,
    ) -> Option<(CounterSource, CounterSessionTotals)> {
        let last = self.runs().filter(|(start, _)| start.actor == event.actor).last();
        if last.is_some_and(|(start, run)| known_until(context, start, run) >= event.after) {
            return None;
        }
        let current = SequencedTotal { sequence: event.counter - 1, total: 0 };
        let origin = TotalOrigin { written_ms: 0, dot: event.dot(), first: event.dot() };
        let empty = CounterSessionTotals { current, origin, reset: Some(current) };
        Some((CounterSource::Run(event.dot()), empty))
    }

    /// Returns the sum of a run up to its first increment from `cutoff_ms` or later, as far as
    /// `context` has no gap. Returns `None` if the sum exceeds 64 bits.
    fn sum(
        &self,
        (start, run): (&Dot, &CounterSessionTotals),
        context: &CausalContext,
        cutoff_ms: u64,
    ) -> Option<SequencedTotal> {
        let known = known_until(context, start, run);
        let is_new = |it: &&CounterSessionTotals| it.origin.dot.counter > run.current.sequence;
        let recent = self.increments_of(start, known).filter(is_new);
        let recent = recent.filter(|it| it.origin.written_ms >= cutoff_ms).map(|it| &it.origin.dot);
        let next_runs = self.runs().map(|(next, _)| next);
        let next_runs = next_runs.filter(|next| next.actor == start.actor && *next > start);
        let sequence = recent.chain(next_runs).map(|dot| dot.counter - 1).fold(known, u64::min);
        let added = self.increments_of(start, sequence).filter(is_new);
        let total = i128::from(run.current.total) + added.map(|it| it.value()).sum::<i128>();
        Some(SequencedTotal { sequence, total: total.try_into().ok()? }.max(run.current))
    }

    /// Returns the counter with all known increments in the sums of their runs, for a reset.
    pub(super) fn with_complete_sums(&self, context: &CausalContext) -> Counter {
        let mut complete = self.clone();
        for (run, (_, totals)) in self.runs().zip(&mut complete.sessions) {
            totals.current = self.sum(run, context, u64::MAX).unwrap_or(totals.current);
        }
        complete
    }

    /// Returns the delta of the event `dot` that replaces the increments from before `cutoff_ms`.
    ///
    /// All runs advance together. An increment may have displaced an earlier attempt in another
    /// run, which a stale replica would otherwise bring back.
    fn fold(&self, context: &CausalContext, dot: &Dot, cutoff_ms: u64) -> Counter {
        let is_due = |run: (&Dot, &CounterSessionTotals)| {
            self.sum(run, context, cutoff_ms).is_some_and(|sum| {
                self.increments_of(run.0, sum.sequence).any(|it| it.origin.written_ms < cutoff_ms)
            })
        };
        if !self.runs().any(is_due) {
            return Counter::default();
        }
        let fold_run = |(start, run): (&Dot, &CounterSessionTotals)| {
            let current = self.sum((start, run), context, cutoff_ms)?;
            let mut members = self.increments_of(start, current.sequence);
            let is_alive = run.is_beyond_reset()
                || members
                    .any(|it| it.is_beyond_reset() && it.origin.dot.counter > run.current.sequence);
            let origin = TotalOrigin {
                written_ms: cutoff_ms.max(run.origin.written_ms),
                dot: dot.clone(),
                first: if run.is_beyond_reset() { &run.origin.first } else { dot }.clone(),
            };
            let reset = if is_alive { run.reset } else { Some(current) };
            Some((
                CounterSource::Run(start.clone()),
                CounterSessionTotals { current, origin, reset },
            ))
        };
        Counter { sessions: self.runs().filter_map(fold_run).collect() }
    }

    /// Returns true if the entry is an increment that the sum of a run has replaced.
    pub(super) fn has_folded(&self, entry: &(CounterSource, CounterSessionTotals)) -> bool {
        self.runs().any(|(start, run)| {
            entry.1.origin.written_ms < run.origin.written_ms
                && is_member(entry, start, run.current.sequence)
        })
    }

    /// Drops the increments that the sums have replaced.
    pub(super) fn drop_folded(&mut self) {
        let runs = Counter { sessions: self.sessions[..self.runs().count()].to_vec() };
        self.sessions.retain(|entry| !runs.has_folded(entry));
    }
}

/// Returns true for an increment with an operation ID whose dot is from `start` to `last`.
fn is_member(
    (source, totals): &(CounterSource, CounterSessionTotals),
    start: &Dot,
    last: u64,
) -> bool {
    let dot = &totals.origin.dot;
    matches!(source, CounterSource::Operation(_))
        && dot.actor == start.actor
        && (start.counter..=last).contains(&dot.counter)
}

/// Returns the counter up to which the context contains all events after the sum of a run.
fn known_until(context: &CausalContext, start: &Dot, run: &CounterSessionTotals) -> u64 {
    let summed = run.current.sequence;
    let reached = context.iter().filter(|it| it.actor == start.actor && it.lo <= summed);
    reached.map(|interval| interval.hi).fold(summed, u64::max)
}
