//! The deadlines of the writes to a counter, set, flag, max or map.
//!
//! A time to live belongs to the key, but it is stored per event: each event has a last-write-wins
//! register that holds its deadline. A write that sets the key's deadline assigns the registers of
//! its own event and of all unexpired events that its coordinator knows. It therefore neither
//! revives expired content nor affects a write that it has not observed.
//!
//! The join takes the greater register for each event. Events with equal registers share one
//! context, so a key normally stores a single entry.

use std::collections::BTreeMap;

use crate::{
    CausalContext, Dot, HybridTimestamp,
    codec::{ByteReader, DecodeError, write_varint},
};

/// The deadline of an event. A later assignment is greater.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Deadline {
    /// The time of the assignment.
    pub at: HybridTimestamp,
    /// The time from which the event's content is hidden, in milliseconds since the Unix epoch.
    pub end_ms: u64,
}

impl Deadline {
    /// The `end_ms` of content that does not expire.
    pub const NEVER_MS: u64 = u64::MAX;

    /// The final deadline of events that have expired and whose content has been removed.
    pub const REMOVED: Deadline = Deadline { at: HybridTimestamp(u64::MAX), end_ms: 0 };
}

/// A map from events to deadlines. An event without an entry does not expire.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Deadlines {
    /// The contexts are disjoint and not empty.
    events: BTreeMap<Deadline, CausalContext>,
}

impl Deadlines {
    pub fn is_empty(&self) -> bool {
        self.events.is_empty()
    }

    pub fn iter(&self) -> impl DoubleEndedIterator<Item = (&Deadline, &CausalContext)> {
        self.events.iter()
    }

    /// Returns the deadline of an event, if one was assigned.
    pub fn of(&self, dot: &Dot) -> Option<Deadline> {
        self.iter().find(|(_, events)| events.contains(dot)).map(|(deadline, _)| *deadline)
    }

    /// Returns the entries that have expired by `now_ms` and may still have content.
    pub fn expired(&self, now_ms: u64) -> impl Iterator<Item = &CausalContext> {
        let is_expired = move |(deadline, _): &(&Deadline, &CausalContext)| {
            deadline.end_ms <= now_ms && **deadline != Deadline::REMOVED
        };
        self.iter().filter(is_expired).map(|(_, events)| events)
    }

    /// Assigns a deadline to those of `events` that have no greater one.
    pub fn assign(&mut self, deadline: Deadline, mut events: CausalContext) {
        self.events.retain(|other, assigned| {
            if *other < deadline {
                *assigned = assigned.without(&events)
            } else {
                events = events.without(assigned)
            }
            !assigned.is_empty()
        });
        if !events.is_empty() {
            self.events.entry(deadline).or_default().join(&events);
        }
    }

    pub fn join(&mut self, other: Deadlines) {
        other.events.into_iter().for_each(|(deadline, events)| self.assign(deadline, events));
    }

    /// Returns true if a join with `other` would change nothing.
    pub fn covers(&self, other: &Deadlines) -> bool {
        other.iter().all(|(deadline, events)| {
            let at_least = self.events.range(deadline..);
            at_least.fold(events.clone(), |rest, (_, assigned)| rest.without(assigned)).is_empty()
        })
    }

    /// Appends the canonical bytes.
    ///
    /// ```text
    ///   number of entries, then per entry in ascending order: assigned (8 bytes) | end | context
    /// ```
    pub fn encode(&self, out: &mut Vec<u8>) {
        write_varint(out, self.events.len() as u64);
        for (deadline, events) in self.iter() {
            out.extend_from_slice(&deadline.at.0.to_be_bytes());
            write_varint(out, deadline.end_ms);
            events.encode_into(out);
        }
    }

    /// Decodes the canonical encoding of a map that is not empty, and rejects any other.
    pub fn decode(reader: &mut ByteReader) -> Result<Deadlines, DecodeError> {
        let mut deadlines = Deadlines::default();
        let mut intervals = Vec::new();
        for _ in 0..reader.count(ENTRY_BYTES_MIN)? {
            let deadline =
                Deadline { at: HybridTimestamp(reader.u64()?), end_ms: reader.varint()? };
            let events = CausalContext::decode_from(reader)?;
            if events.is_empty() {
                return Err(DecodeError::Empty);
            }
            if deadlines.events.last_key_value().is_some_and(|(last, _)| *last >= deadline) {
                return Err(DecodeError::Order);
            }
            intervals.extend(events.iter().map(|each| (each.actor, each.lo, each.hi)));
            deadlines.events.insert(deadline, events);
        }
        intervals.sort_unstable();
        if intervals.windows(2).any(|pair| pair[0].0 == pair[1].0 && pair[0].2 > pair[1].1) {
            return Err(DecodeError::Interval);
        }
        if deadlines.is_empty() { Err(DecodeError::Empty) } else { Ok(deadlines) }
    }
}

/// The size of a timestamp, a number and a context with one interval.
const ENTRY_BYTES_MIN: usize = 8 + 1 + 6;
