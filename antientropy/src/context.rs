//! The causal context: a version vector with gaps that records exactly which events of a key are
//! known.
//!
//! A plain version vector claims all events of an actor up to some counter, such as 7. After a node
//! loses and partly regains its data, that claim is false and destroys writes: a replica that holds
//! event 5 concludes that it was overwritten. A [`CausalContext`] preserves the gaps:
//! `n1.0:(0,4] n1.0:(6,7]` contains events 1 to 4 and 7, but not 5 and 6. There is almost always
//! one interval per actor, which costs about the same as a version vector.
//!
//! The intervals are stored in one list sorted by (actor, lo), so every operation is a linear scan
//! or a binary search:
//!
//! ```text
//!   [ n1.0 (0,4] | n1.0 (6,7] | n2.0 (3,9] ]      disjoint and never adjacent:
//!                                                 (0,4] and (4,7] become (0,7]
//! ```

use std::fmt;

use bytes::Bytes;
use smallvec::SmallVec;

use crate::{
    Actor, Dot, DotEvent,
    codec::{ByteReader, DecodeError, write_varint},
};

/// The exact set of known events of one key.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CausalContext {
    /// Sorted by (actor, lo). Intervals of one actor are disjoint and not adjacent.
    intervals: SmallVec<DotInterval, 3>,
}

/// All events of `actor` on this key with a counter in (lo, hi].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DotInterval {
    /// The actor that issued the events.
    pub actor: Actor,
    /// The exclusive lower bound.
    pub lo: u64,
    /// The inclusive upper bound, greater than `lo`.
    pub hi: u64,
}

impl DotInterval {
    fn contains(&self, dot: &Dot) -> bool {
        self.actor == dot.actor && self.lo < dot.counter && dot.counter <= self.hi
    }
}

/// The interval count up to which a linear search beats a binary search. Most contexts have one
/// interval per owner, and a join performs a lookup for each set element.
const LINEAR_SEARCH_MAX: usize = 8;

impl CausalContext {
    /// Creates an empty context.
    pub const fn new() -> CausalContext {
        CausalContext { intervals: SmallVec::new() }
    }

    /// Returns true if the context contains no events.
    pub fn is_empty(&self) -> bool {
        self.intervals.is_empty()
    }

    /// Returns true if the context contains this dot.
    pub fn contains(&self, dot: &Dot) -> bool {
        if self.intervals.len() <= LINEAR_SEARCH_MAX {
            return self.intervals.iter().any(|interval| interval.contains(dot));
        }
        let before = self.intervals.partition_point(|i| (i.actor, i.lo) < (dot.actor, dot.counter));
        before > 0 && self.intervals[before - 1].contains(dot)
    }

    /// Returns true if the context contains every event of `other`.
    pub fn covers(&self, other: &CausalContext) -> bool {
        other.intervals.iter().all(|interval| {
            let upto = self
                .intervals
                .partition_point(|i| (i.actor, i.lo) <= (interval.actor, interval.lo));
            upto > 0 && {
                let nearest = self.intervals[upto - 1];
                nearest.actor == interval.actor && interval.hi <= nearest.hi
            }
        })
    }

    /// Adds the interval covered by an event.
    pub fn add(&mut self, event: &DotEvent) {
        self.add_interval(event.actor, event.after, event.counter);
    }

    /// Adds a single dot.
    pub(crate) fn add_dot(&mut self, dot: &Dot) {
        self.add_interval(dot.actor, dot.counter.saturating_sub(1), dot.counter);
    }

    /// Adds the events (lo, hi] of `actor`. Panics unless `lo < hi`.
    pub fn add_interval(&mut self, actor: Actor, lo: u64, hi: u64) {
        assert!(lo < hi, "an interval holds at least one event");
        // Find the overlapping or adjacent intervals, which end at or after `lo` and start at or
        // before `hi`.
        let start = self.intervals.partition_point(|i| (i.actor, i.hi) < (actor, lo));
        let end = self.intervals.partition_point(|i| (i.actor, i.lo) <= (actor, hi));
        let touched = &self.intervals[start..end];
        let lo = touched.first().map_or(lo, |first| lo.min(first.lo));
        let hi = touched.last().map_or(hi, |last| hi.max(last.hi));
        self.intervals.drain(start..end);
        self.intervals.insert(start, DotInterval { actor, lo, hi });
    }

    /// Adds all events of `other`, in linear time.
    pub fn join(&mut self, other: &CausalContext) {
        if self.covers(other) {
            return; // the common case: the record already covers the request's context
        }
        if other.covers(self) {
            return self.clone_from(other); // the writer had seen the whole record
        }
        let local = std::mem::take(&mut self.intervals);
        self.intervals.reserve(local.len().max(other.intervals.len()));
        let mut local = local.iter().peekable();
        let mut remote = other.intervals.iter().peekable();
        while let Some(next) = match (local.peek(), remote.peek()) {
            (Some(a), Some(b)) if (b.actor, b.lo) < (a.actor, a.lo) => remote.next(),
            (Some(_), _) => local.next(),
            (None, _) => remote.next(),
        } {
            self.append(*next);
        }
    }

    /// Returns the events of both contexts.
    pub(crate) fn union(&self, other: &CausalContext) -> CausalContext {
        let mut both = self.clone();
        both.join(other);
        both
    }

    /// Returns the events that are not in `other`, in linear time.
    pub fn without(&self, other: &CausalContext) -> CausalContext {
        let mut rest = SmallVec::new();
        let mut others = other.intervals.as_slice();
        for interval in &self.intervals {
            let passed =
                others.partition_point(|i| (i.actor, i.hi) <= (interval.actor, interval.lo));
            others = &others[passed..];
            let mut lo = interval.lo;
            for cut in
                others.iter().take_while(|cut| cut.actor == interval.actor && cut.lo < interval.hi)
            {
                if lo < cut.lo {
                    rest.push(DotInterval { actor: interval.actor, lo, hi: cut.lo });
                }
                lo = lo.max(cut.hi);
            }
            if lo < interval.hi {
                rest.push(DotInterval { lo, ..*interval });
            }
        }
        CausalContext { intervals: rest }
    }

    /// Returns at most `intervals_max` intervals, preferring those that contain one of `dots` and
    /// then those with the highest counters.
    ///
    /// A subset of a context is always safe to use, so this can substitute for a context that is
    /// too large for a client. A put with it still replaces the values under `dots`.
    #[must_use]
    pub fn truncated(&self, intervals_max: usize, dots: &[Dot]) -> CausalContext {
        let ranked =
            |interval: &DotInterval| (dots.iter().any(|dot| interval.contains(dot)), interval.hi);
        let mut intervals = self.intervals.clone();
        intervals.sort_by_key(|interval| std::cmp::Reverse(ranked(interval)));
        intervals.truncate(intervals_max);
        intervals.sort_by_key(|interval| (interval.actor, interval.lo));
        CausalContext { intervals }
    }

    /// Returns the number of intervals, which determines the size of the context.
    pub fn intervals(&self) -> usize {
        self.intervals.len()
    }

    /// Returns the distinct actors in ascending order.
    pub fn actors(&self) -> impl Iterator<Item = Actor> {
        self.intervals.chunk_by(|a, b| a.actor == b.actor).map(|interval| interval[0].actor)
    }

    /// Returns the greatest actor.
    pub(crate) fn last_actor(&self) -> Option<Actor> {
        self.intervals.last().map(|interval| interval.actor)
    }

    /// Returns all intervals in ascending order of (actor, lo).
    pub fn iter(&self) -> impl Iterator<Item = DotInterval> {
        self.intervals.iter().copied()
    }

    /// Appends an interval that sorts last, merging it with the previous one if they overlap or are
    /// adjacent.
    fn append(&mut self, next: DotInterval) {
        match self.intervals.last_mut() {
            Some(last) if last.actor == next.actor && next.lo <= last.hi => {
                last.hi = last.hi.max(next.hi);
            }
            _ => self.intervals.push(next),
        }
    }

    /// Appends the canonical bytes.
    ///
    /// ```text
    ///   number of actors
    ///   per actor:     node | incarnation | number of intervals
    ///   per interval:  lo - (hi of the one before, or 0) | hi - lo
    /// ```
    pub fn encode_into(&self, out: &mut Vec<u8>) {
        write_varint(out, self.actors().count() as u64);
        for group in self.intervals.chunk_by(|a, b| a.actor == b.actor) {
            write_varint(out, group[0].actor.node.into());
            write_varint(out, group[0].actor.incarnation.into());
            write_varint(out, group.len() as u64);
            let mut end = 0;
            for interval in group {
                write_varint(out, interval.lo - end);
                write_varint(out, interval.hi - interval.lo);
                end = interval.hi;
            }
        }
    }

    /// Returns the canonical encoding.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(1 + 8 * self.intervals.len());
        self.encode_into(&mut out);
        out
    }

    /// Decodes one context from the reader.
    pub fn decode_from(reader: &mut ByteReader) -> Result<CausalContext, DecodeError> {
        let mut context = CausalContext::new();
        for _ in 0..reader.count(ACTOR_BYTES_MIN)? {
            let actor = Actor::new(reader.varint_u32()?, reader.varint_u32()?);
            if context.intervals.last().is_some_and(|last| last.actor >= actor) {
                return Err(DecodeError::Order);
            }
            let count = reader.count(INTERVAL_BYTES_MIN)?;
            if count == 0 {
                return Err(DecodeError::Empty);
            }
            let mut end = 0u64;
            for index in 0..count {
                let gap = reader.varint()?;
                let len = reader.varint()?;
                if len == 0 || (gap == 0 && index > 0) {
                    return Err(DecodeError::Interval);
                }
                let lo = end.checked_add(gap).ok_or(DecodeError::Number)?;
                let hi = lo.checked_add(len).filter(|hi| *hi <= COUNTER_MAX);
                end = hi.ok_or(DecodeError::Number)?;
                context.intervals.push(DotInterval { actor, lo, hi: end });
            }
        }
        Ok(context)
    }

    /// Decodes exactly one canonically encoded context.
    pub fn decode(input: &Bytes) -> Result<CausalContext, DecodeError> {
        let mut reader = ByteReader::new(input);
        let context = CausalContext::decode_from(&mut reader)?;
        reader.finish()?;
        Ok(context)
    }
}

/// Formats as `n1.0:(0,4] n2.0:(3,9]`, or `nothing`.
impl fmt::Display for CausalContext {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_empty() {
            return f.write_str("nothing");
        }
        for (index, DotInterval { actor, lo, hi }) in self.iter().enumerate() {
            let space = if index == 0 { "" } else { " " };
            write!(f, "{space}{actor}:({lo},{hi}]")?;
        }
        Ok(())
    }
}

/// The largest counter that is decoded. Real counters follow the wall clock and reach it in 30,000
/// years. A larger one is forged and would exhaust its actor's counter space.
pub const COUNTER_MAX: u64 = 1 << 60;

/// One byte each for the gap and the length.
const INTERVAL_BYTES_MIN: usize = 2;
/// Node, incarnation, number of intervals and one interval.
const ACTOR_BYTES_MIN: usize = 3 + INTERVAL_BYTES_MIN;
