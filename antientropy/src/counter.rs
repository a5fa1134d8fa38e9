//! A counter CRDT that stores a running total and a reset point per session.
//!
//! A session sends a sequence number and its running *total* instead of a difference. The higher
//! sequence number wins, so duplicate, late or reordered increments are harmless at any
//! coordinator, and an increment with an unknown outcome is confirmed by the session's next one. A
//! reset records the totals that it observed; later and concurrent increments survive.
//!
//! ```text
//!   value = sum over all sessions of (total now - total at the last reset)
//! ```
//!
//! Sessions are never folded into a sum, because a late retry would then count twice. An increment
//! with an operation ID is a session of one increment.
//!
//! **Increments without a session** are grouped by their coordinator into a *chain*, which is
//! identified by its first dot and uses event counters as sequence numbers. An event may extend the
//! actor's chain only if no later event has already extended it. Otherwise the chain would fork,
//! and the branch with the higher sequence number would overwrite the other.
//!
//! The coordinator can verify this: the event asserts that its actor has no other event on this key
//! in (after, counter], and the context shows which events up to `after` the state contains. If it
//! contains *all* events since the last link, the chain has not been extended. After a crash, a
//! role change or data loss, the event covers only itself or the context has a gap. A new chain
//! then starts, and the old one remains unchanged.

use crate::{
    CausalContext, ChangeError, Dot, DotEvent, Increment, SESSIONS_FREE, SESSIONS_MAX,
    codec::{ByteReader, DecodeError, write_signed, write_varint},
    dots::{DOT_BYTES_MIN, PREALLOCATED_MAX, decode_dot, encode_dot, find, merge_sorted},
};

/// A map from each session to its totals.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Counter {
    /// Sorted by session, without duplicates.
    sessions: Vec<(CounterSource, CounterSessionTotals)>,
}

/// The source of a series of increments.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum CounterSource {
    /// A coordinator's chain for clients without a session, identified by its first dot.
    Chain(Dot),
    /// A client session with a client-chosen ID.
    Client(u128),
}

/// The current total of a session and its total at the last reset.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct CounterSessionTotals {
    current: SequencedTotal,
    /// The total observed by the last reset. Never newer than `current`.
    reset: Option<SequencedTotal>,
}

/// A running total, ordered by sequence number. Ties are broken by the total so that replicas
/// converge. A tie requires a client that reuses a sequence number at two disconnected
/// coordinators, because a coordinator that knows the first total rejects the second.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct SequencedTotal {
    sequence: u64,
    total: i64,
}

impl CounterSessionTotals {
    fn new(sequence: u64, total: i64) -> CounterSessionTotals {
        CounterSessionTotals { current: SequencedTotal { sequence, total }, reset: None }
    }

    fn join(&mut self, other: CounterSessionTotals) {
        self.current = self.current.max(other.current);
        self.reset = self.reset.max(other.reset);
    }

    /// Returns this session's contribution to the counter.
    fn value(&self) -> i128 {
        i128::from(self.current.total) - self.reset.map_or(0, |reset| i128::from(reset.total))
    }

    fn is_beyond_reset(&self) -> bool {
        self.reset != Some(self.current)
    }
}

impl Counter {
    /// Returns the sum. Increments beyond 64 bits are rejected, but merging replicas can exceed
    /// that range.
    pub fn value(&self) -> i128 {
        self.sessions.iter().map(|(_, totals)| totals.value()).sum()
    }

    /// Returns true if there was an increment since the last reset.
    pub fn is_alive(&self) -> bool {
        self.sessions.iter().any(|(_, totals)| totals.is_beyond_reset())
    }

    pub fn is_empty(&self) -> bool {
        self.sessions.is_empty()
    }

    /// Returns the delta for an increment. `context` is the context of the state that contains this
    /// counter.
    pub fn increment(
        &self,
        context: &CausalContext,
        event: &DotEvent,
        increment: &Increment,
    ) -> Result<Counter, ChangeError> {
        let (session, totals) = match *increment {
            Increment::Session { session, sequence, total } => {
                (CounterSource::Client(session), CounterSessionTotals::new(sequence, total))
            }
            Increment::Once(number) => match self.chain(context, event) {
                Some((first, total)) => {
                    let total = total.checked_add(number).ok_or(ChangeError::CounterOverflow)?;
                    (CounterSource::Chain(first), CounterSessionTotals::new(event.counter, total))
                }
                None => (
                    CounterSource::Chain(event.dot()),
                    CounterSessionTotals::new(event.counter, number),
                ),
            },
        };
        let before = find(&self.sessions, &session);
        if before.is_none() && !self.has_capacity(&session) {
            return Err(ChangeError::TooManySessions { sessions_max: SESSIONS_MAX });
        }
        let other_total = |before: &CounterSessionTotals| {
            before.current.sequence == totals.current.sequence
                && before.current.total != totals.current.total
        };
        if before.is_some_and(other_total) {
            return Err(ChangeError::OperationIdReused);
        }
        let mut after = totals;
        before.into_iter().for_each(|before| after.join(*before));
        let value_before = self.value();
        let value = value_before - before.map_or(0, CounterSessionTotals::value) + after.value();
        let range = i128::from(i64::MIN)..=i128::from(i64::MAX);
        let overflow = |value: i128| (value - value.clamp(*range.start(), *range.end())).abs();
        if overflow(value) > overflow(value_before) {
            return Err(ChangeError::CounterOverflow);
        }
        Ok(Counter { sessions: vec![(session, totals)] })
    }

    /// Returns true if another session or chain fits. They have separate limits, so increments
    /// without a session still work when the session limit is reached.
    fn has_capacity(&self, new: &CounterSource) -> bool {
        let is_chain = |session: &CounterSource| matches!(session, CounterSource::Chain(_));
        self.sessions.len() < SESSIONS_MAX || {
            let same = |(session, _): &&(CounterSource, CounterSessionTotals)| {
                is_chain(session) == is_chain(new)
            };
            self.sessions.iter().filter(same).count() < SESSIONS_MAX
        }
    }

    /// Returns true if this client session is new and the counter already has `SESSIONS_FREE`
    /// client sessions.
    pub fn needs_reserved_slot(&self, session: u128) -> bool {
        self.sessions.len() >= SESSIONS_FREE && {
            let is_client = |(session, _): &&(CounterSource, CounterSessionTotals)| {
                matches!(session, CounterSource::Client(_))
            };
            find(&self.sessions, &CounterSource::Client(session)).is_none()
                && self.sessions.iter().filter(is_client).count() >= SESSIONS_FREE
        }
    }

    /// Returns the chain that the event may extend, and its latest total.
    fn chain(&self, context: &CausalContext, event: &DotEvent) -> Option<(Dot, i64)> {
        let chains = self.sessions.iter().filter_map(|(session, totals)| match session {
            CounterSource::Chain(first) if first.actor == event.actor => {
                Some((first, totals.current))
            }
            CounterSource::Chain(_) | CounterSource::Client(_) => None,
        });
        let (first, last) = chains.max_by_key(|(_, total)| total.sequence)?;
        // The context must contain all events of this actor between the last link and the event's
        // interval.
        let is_contiguous = last.sequence == event.after
            || (last.sequence < event.after && {
                let mut required = CausalContext::new();
                required.add_interval(event.actor, last.sequence, event.after);
                context.covers(&required)
            });
        is_contiguous.then(|| (first.clone(), last.total))
    }

    /// Returns the delta that resets the observed totals. It includes the totals themselves, so
    /// that a replica that receives the reset first does not become negative.
    pub fn reset(&self) -> Counter {
        let to_reset = |(session, totals): &(CounterSource, CounterSessionTotals)| {
            (
                session.clone(),
                CounterSessionTotals { current: totals.current, reset: Some(totals.current) },
            )
        };
        Counter { sessions: self.sessions.iter().map(to_reset).collect() }
    }

    pub fn join(&mut self, other: Counter) {
        let mut new = Vec::new();
        for (session, remote) in other.sessions {
            match self.sessions.binary_search_by(|(local, _)| local.cmp(&session)) {
                Ok(index) => self.sessions[index].1.join(remote),
                Err(_) => new.push((session, remote)),
            }
        }
        merge_sorted(&mut self.sessions, new);
    }

    /// Returns true if a join with `other` would change nothing.
    pub fn absorbs(&self, other: &Counter) -> bool {
        other.sessions.iter().all(|(session, remote)| {
            find(&self.sessions, session)
                .is_some_and(|local| remote.current <= local.current && remote.reset <= local.reset)
        })
    }

    /// Appends the canonical bytes.
    ///
    /// ```text
    ///   number of sessions
    ///   per session:
    ///     source   0 | first dot of a chain, or 1 | client session ID (16 bytes)
    ///     current  sequence number | total (signed)
    ///     reset    0 (none), 1 (equal to current), or 2 | sequence number | total (signed)
    /// ```
    pub fn encode(&self, out: &mut Vec<u8>) {
        write_varint(out, self.sessions.len() as u64);
        for (session, totals) in &self.sessions {
            match session {
                CounterSource::Chain(first) => {
                    out.push(0);
                    encode_dot(first, out);
                }
                CounterSource::Client(session) => {
                    out.push(1);
                    out.extend_from_slice(&session.to_be_bytes());
                }
            }
            totals.current.encode(out);
            match totals.reset {
                None => out.push(0),
                Some(reset) if reset == totals.current => out.push(1),
                Some(reset) => {
                    out.push(2);
                    reset.encode(out);
                }
            }
        }
    }

    /// Decodes the canonical encoding and rejects any other.
    pub fn decode(reader: &mut ByteReader) -> Result<Counter, DecodeError> {
        let count = reader.count(SESSION_BYTES_MIN)?;
        let mut sessions: Vec<(CounterSource, CounterSessionTotals)> =
            Vec::with_capacity(count.min(PREALLOCATED_MAX));
        for _ in 0..count {
            let session = match reader.byte()? {
                0 => CounterSource::Chain(decode_dot(reader)?),
                1 => CounterSource::Client(reader.u128()?),
                other => return Err(DecodeError::Tag(other)),
            };
            if sessions.last().is_some_and(|(last, _)| *last >= session) {
                return Err(DecodeError::Order);
            }
            let now = SequencedTotal::decode(reader)?;
            let reset = match reader.byte()? {
                0 => None,
                1 => Some(now),
                2 => match SequencedTotal::decode(reader)? {
                    reset if reset < now => Some(reset),
                    _ => return Err(DecodeError::Reset),
                },
                other => return Err(DecodeError::Tag(other)),
            };
            sessions.push((session, CounterSessionTotals { current: now, reset }));
        }
        Ok(Counter { sessions })
    }
}

impl SequencedTotal {
    fn encode(&self, out: &mut Vec<u8>) {
        write_varint(out, self.sequence);
        write_signed(out, self.total);
    }

    fn decode(reader: &mut ByteReader) -> Result<SequencedTotal, DecodeError> {
        Ok(SequencedTotal { sequence: reader.varint()?, total: reader.signed()? })
    }
}

/// The minimum size of a tag, first dot, sequence number, total and reset marker.
const SESSION_BYTES_MIN: usize = 1 + DOT_BYTES_MIN + 3;
