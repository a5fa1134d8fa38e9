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
//! with an operation ID is stored like a session of one increment, until it is [folded](fold).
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
//!
//! **Collection.** Each total has the dot of its latest increment, so a GC watermark recognizes a
//! stale copy of a collected counter. An increment repeats the reset that its coordinator knows,
//! for replicas that have already collected it. A tombstone is kept for [`RETRY_WINDOW_MS`] after
//! the last increment of a client session. A client that continues a session later must use
//! [`Increment::Resumed`].

use std::mem::discriminant;

use crate::{
    COUNTER_MAX, CausalContext, ChangeError, CrdtState, Dot, DotEvent, Increment,
    OPERATION_RETENTION_MS, RETRY_WINDOW_MS, SESSIONS_FREE, SESSIONS_MAX, WriteStamp,
    codec::{ByteReader, DecodeError, write_signed, write_varint},
    dots::{DOT_BYTES_MIN, DotMap, PREALLOCATED_MAX, decode_dot, encode_dot, find, merge_sorted},
    expiry::ContentEvents,
    store::ValueStore,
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
    /// The [folded](fold) increments of one coordinator, identified by the first one's dot. These
    /// entries sort first.
    Run(Dot),
    /// A coordinator's chain for clients without a session, identified by its first dot.
    Chain(Dot),
    /// A client session with a client-chosen ID.
    Client(u128),
    /// One increment with an operation ID.
    Operation(u128),
}

/// The current total of a session and its total at the last reset.
#[derive(Clone, Debug, PartialEq, Eq)]
struct CounterSessionTotals {
    current: SequencedTotal,
    origin: TotalOrigin,
    /// The total observed by the last reset. Never newer than `current`.
    reset: Option<SequencedTotal>,
}

/// The write that stored a running total. Of the retries of one increment, the greatest is kept.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct TotalOrigin {
    /// The coordinator's wall clock for a client's increment, 0 for a chain, and a run's cutoff.
    written_ms: u64,
    dot: Dot,
    /// The first increment since the last reset that the coordinator knew.
    first: Dot,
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
    fn join(&mut self, other: CounterSessionTotals) {
        if (other.current, &other.origin) > (self.current, &self.origin) {
            self.current = other.current;
            self.origin = other.origin;
        }
        self.reset = self.reset.max(other.reset);
    }

    fn events(&self) -> ContentEvents<'_> {
        ContentEvents { latest: &self.origin.dot, first: Some(&self.origin.first) }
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

    /// Returns the number of entries.
    pub fn len(&self) -> usize {
        self.sessions.len()
    }

    pub fn is_empty(&self) -> bool {
        self.sessions.is_empty()
    }

    /// Returns the delta for an increment. `context` is the context of the state that contains this
    /// counter.
    pub fn increment(
        &self,
        context: &CausalContext,
        stamp: &WriteStamp,
        increment: &Increment,
    ) -> Result<Counter, ChangeError> {
        let event = &stamp.event;
        let (session, sequence, total, written_ms) = match *increment {
            Increment::Resumed { session, .. } if self.written_ms(session).is_none() => {
                return Err(ChangeError::SessionEnded);
            }
            Increment::Session { session, sequence, total }
            | Increment::Resumed { session, sequence, total } => {
                (CounterSource::Client(session), sequence, total, stamp.wall_ms)
            }
            Increment::Identified { operation, by } => {
                (CounterSource::Operation(operation), 1, by, stamp.wall_ms)
            }
            Increment::Once(number) => {
                let (first, total) = self.chain(context, event).unwrap_or((event.dot(), 0));
                let total = total.checked_add(number).ok_or(ChangeError::CounterOverflow)?;
                (CounterSource::Chain(first), event.counter, total, 0)
            }
        };
        let before = find(&self.sessions, &session);
        let current = SequencedTotal { sequence, total };
        let continued = before.filter(|before| before.is_beyond_reset());
        let first = continued.map_or_else(|| event.dot(), |before| before.origin.first.clone());
        let totals = CounterSessionTotals {
            current,
            origin: TotalOrigin { written_ms, dot: event.dot(), first },
            reset: before.and_then(|before| before.reset).map(|reset| reset.min(current)),
        };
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
        let mut after = totals.clone();
        before.into_iter().for_each(|before| after.join(before.clone()));
        let value_before = self.value();
        let value = value_before - before.map_or(0, CounterSessionTotals::value) + after.value();
        let range = i128::from(i64::MIN)..=i128::from(i64::MAX);
        let overflow = |value: i128| (value - value.clamp(*range.start(), *range.end())).abs();
        if overflow(value) > overflow(value_before) {
            return Err(ChangeError::CounterOverflow);
        }
        let sessions = match (&session, before) {
            // A retry repeats the entry, which must stay in its run.
            (CounterSource::Operation(_), Some(before)) => vec![(session, before.clone())],
            (CounterSource::Operation(_), None) => {
                self.new_run(context, event).into_iter().chain([(session, totals)]).collect()
            }
            _ => vec![(session, totals)],
        };
        Ok(Counter { sessions })
    }

    /// Returns true if another session or chain fits. They have separate limits, so increments
    /// without a session still work when the session limit is reached. Operation IDs have no limit.
    fn has_capacity(&self, new: &CounterSource) -> bool {
        let same =
            self.sessions.iter().filter(|(other, _)| discriminant(other) == discriminant(new));
        self.sessions.len() < SESSIONS_MAX
            || matches!(new, CounterSource::Operation(_))
            || same.count() < SESSIONS_MAX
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
            _ => None,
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
    pub fn reset(&self, context: &CausalContext) -> Counter {
        self.with_complete_sums(context).reset_where(&|_| true)
    }

    /// Like [`reset`](Counter::reset), but only for the totals that satisfy `should_reset`.
    pub fn reset_where(&self, should_reset: &dyn Fn(ContentEvents) -> bool) -> Counter {
        let selected = self.sessions.iter().filter(|(_, totals)| should_reset(totals.events()));
        let mut sessions: Vec<_> = selected.cloned().collect();
        sessions.iter_mut().for_each(|(_, totals)| totals.reset = Some(totals.current));
        Counter { sessions }
    }

    /// Returns the events of each total that has increments since its last reset.
    pub fn content(&self) -> impl Iterator<Item = ContentEvents<'_>> {
        let totals = self.sessions.iter().map(|(_, totals)| totals);
        totals.filter(|totals| totals.is_beyond_reset()).map(CounterSessionTotals::events)
    }

    /// Returns the same totals under the dots that `new_dot` assigns. Each chain and run becomes a
    /// client session whose ID depends only on this counter, so that it counts once in a join of
    /// several results.
    pub fn reissued(&self, mut new_dot: impl FnMut(ContentEvents) -> Dot) -> Counter {
        let mut bytes = Vec::new();
        let mut sessions = self.sessions.clone();
        self.encode(&mut bytes);
        let hash = u128::from_be_bytes(crate::Digest::from_bytes(&bytes).0);
        for (index, (source, totals)) in sessions.iter_mut().enumerate() {
            let dot = new_dot(totals.events());
            totals.origin.first = dot.clone();
            totals.origin.dot = dot;
            if let CounterSource::Chain(_) | CounterSource::Run(_) = source {
                *source = CounterSource::Client(hash ^ index as u128);
            }
        }
        // The operation IDs form a new run, so that they still expire.
        let operations = sessions.iter().filter(|it| matches!(it.0, CounterSource::Operation(_)));
        if let Some(start) = operations.map(|(_, totals)| totals.origin.dot.clone()).min() {
            let event = DotEvent::single(start.actor, start.counter);
            sessions.extend(Counter::default().new_run(&CausalContext::new(), &event));
        }
        sessions.sort_by(|(a, _), (b, _)| a.cmp(b));
        Counter { sessions }
    }

    /// Returns the dot of the latest increment of each total.
    pub fn dots(&self) -> impl Iterator<Item = &Dot> {
        self.sessions.iter().map(|(_, totals)| &totals.origin.dot)
    }

    /// Hides the expired totals from reads and increments. A chain is omitted, so that its
    /// coordinator uses another. A client will continue its total, which is therefore reset.
    pub fn hide(&mut self, has_expired: &dyn Fn(ContentEvents) -> bool) {
        self.sessions.retain_mut(|(session, totals)| {
            if !totals.is_beyond_reset() || !has_expired(totals.events()) {
                return true;
            }
            totals.reset = Some(totals.current);
            !matches!(session, CounterSource::Chain(_))
        });
    }

    /// Returns true if this increment has an ID and is the latest one of its writer.
    pub fn has_counted(&self, increment: &Increment) -> bool {
        let (source, sequence) = match *increment {
            Increment::Session { session, sequence, .. }
            | Increment::Resumed { session, sequence, .. } => {
                (CounterSource::Client(session), sequence)
            }
            Increment::Identified { operation, .. } => (CounterSource::Operation(operation), 1),
            Increment::Once(_) => return false,
        };
        find(&self.sessions, &source).is_some_and(|totals| totals.current.sequence == sequence)
    }

    /// Returns the time of a client session's latest increment.
    pub fn written_ms(&self, session: u128) -> Option<u64> {
        find(&self.sessions, &CounterSource::Client(session)).map(|totals| totals.origin.written_ms)
    }

    /// Returns the time until which a client may resend one of the totals.
    pub fn retry_window_end_ms(&self) -> Option<u64> {
        let latest_ms = self.sessions.iter().map(|(_, totals)| totals.origin.written_ms).max()?;
        (latest_ms > 0).then(|| latest_ms.saturating_add(RETRY_WINDOW_MS))
    }

    /// Returns true if a replica with the counter `other` and the watermark `covered` has collected
    /// a total that still counts here.
    pub fn has_obsolete(&self, other: Option<&Counter>, covered: &CausalContext) -> bool {
        self.sessions.iter().any(|entry| is_obsolete(entry, other, covered))
    }

    /// Drops the totals that [`has_obsolete`](Counter::has_obsolete) finds.
    pub fn drop_obsolete(&mut self, other: Option<&Counter>, covered: &CausalContext) {
        self.sessions.retain(|entry| !is_obsolete(entry, other, covered));
    }

    pub fn join(&mut self, other: Counter) {
        let mut new = Vec::new();
        for (session, remote) in other.sessions {
            match self.sessions.binary_search_by(|(local, _)| local.cmp(&session)) {
                Ok(index) => {
                    let local = &mut self.sessions[index].1;
                    let cutoff_ms = local.origin.written_ms.max(remote.origin.written_ms);
                    local.join(remote);
                    // The longer sum of a concurrent reset must not take back a fold's cutoff.
                    if matches!(session, CounterSource::Run(_)) {
                        local.origin.written_ms = cutoff_ms;
                    }
                }
                Err(_) => new.push((session, remote)),
            }
        }
        merge_sorted(&mut self.sessions, new);
        self.drop_folded();
    }

    /// Returns true if a join with `other` would change nothing.
    pub fn absorbs(&self, other: &Counter) -> bool {
        other.sessions.iter().all(|entry @ (session, remote)| match find(&self.sessions, session) {
            Some(local) => {
                (remote.current, &remote.origin) <= (local.current, &local.origin)
                    && remote.reset <= local.reset
                    && (remote.origin.written_ms <= local.origin.written_ms
                        || !matches!(session, CounterSource::Run(_)))
            }
            None => self.has_folded(entry),
        })
    }

    /// Appends the canonical bytes.
    ///
    /// ```text
    ///   number of sessions
    ///   per session:
    ///     source   0 | first dot of a chain, 1 | client session ID (16 bytes),
    ///              2 | first dot of a run, or 3 | operation ID (16 bytes)
    ///     current  sequence number | total (signed)
    ///     origin   written (except for chains) | latest dot
    ///              | first dot since the reset (except for operation IDs)
    ///     reset    0 (none), 1 (equal to current), or 2 | sequence number | total (signed)
    /// ```
    pub fn encode(&self, out: &mut Vec<u8>) {
        write_varint(out, self.sessions.len() as u64);
        for (session, totals) in &self.sessions {
            match session {
                CounterSource::Chain(first) | CounterSource::Run(first) => {
                    out.push(if matches!(session, CounterSource::Chain(_)) { 0 } else { 2 });
                    encode_dot(first, out);
                }
                CounterSource::Client(id) | CounterSource::Operation(id) => {
                    out.push(if matches!(session, CounterSource::Client(_)) { 1 } else { 3 });
                    out.extend_from_slice(&id.to_be_bytes());
                }
            }
            totals.current.encode(out);
            if !matches!(session, CounterSource::Chain(_)) {
                write_varint(out, totals.origin.written_ms);
            }
            encode_dot(&totals.origin.dot, out);
            if !matches!(session, CounterSource::Operation(_)) {
                encode_dot(&totals.origin.first, out);
            }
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
                2 => CounterSource::Run(decode_dot(reader)?),
                3 => CounterSource::Operation(reader.u128()?),
                other => return Err(DecodeError::Tag(other)),
            };
            if sessions.last().is_some_and(|(last, _)| *last >= session) {
                return Err(DecodeError::Order);
            }
            let now = SequencedTotal::decode(reader)?;
            let written_ms = match session {
                CounterSource::Chain(_) => 0,
                _ => reader.varint()?,
            };
            let dot = decode_dot(reader)?;
            let first = match session {
                CounterSource::Operation(_) => dot.clone(),
                _ => decode_dot(reader)?,
            };
            if [&dot, &first].iter().any(|dot| !(1..=COUNTER_MAX).contains(&dot.counter)) {
                return Err(DecodeError::Interval);
            }
            let origin = TotalOrigin { written_ms, dot, first };
            let reset = match reader.byte()? {
                0 => None,
                1 => Some(now),
                2 => match SequencedTotal::decode(reader)? {
                    reset if reset < now => Some(reset),
                    _ => return Err(DecodeError::Reset),
                },
                other => return Err(DecodeError::Tag(other)),
            };
            sessions.push((session, CounterSessionTotals { current: now, origin, reset }));
        }
        Ok(Counter { sessions })
    }
}

fn is_obsolete(
    (session, totals): &(CounterSource, CounterSessionTotals),
    other: Option<&Counter>,
    covered: &CausalContext,
) -> bool {
    // A stale replica can bring back an earlier reset of the session after its collection.
    let is_earlier_reset =
        |other: &CounterSessionTotals| !other.is_beyond_reset() && other.current < totals.current;
    totals.is_beyond_reset()
        && covered.contains(&totals.origin.dot)
        && other.and_then(|other| find(&other.sessions, session)).is_none_or(is_earlier_reset)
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

/// The minimum size of a tag, three dots, a sequence number, a total and a reset marker.
const SESSION_BYTES_MIN: usize = 1 + 3 * DOT_BYTES_MIN + 3;

// Folds old increments with operation IDs into sums, so that a counter forgets their IDs.
//
// Each such increment has its own entry, which makes its retries at different coordinators count
// once. A coordinator's increments form a *run*, which starts at a dot and ends before that
// actor's next run. The run has an entry too, which holds the sum of its increments up to some
// event counter, in place of a sequence number and a running total:
//
// ```text
//   events of n1    3    4    7    9    12
//   increments      +1   +5   +1   +2   +1
//   run from 3      └─ 7: +7 ─┘    still have their own entries
// ```
//
// Any replica whose context has no gap in that range computes the same sum, so concurrent folds
// join by taking the longer one. A coordinator whose own context has a gap starts a new run.
//
// The time in a run's entry is its *cutoff*: the increments in the sum that were written before it
// are dropped. A reset extends the sum without moving the cutoff. It thereby remains valid if a
// concurrent fold replaces the increments that it has observed.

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
    fn new_run(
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
    fn with_complete_sums(&self, context: &CausalContext) -> Counter {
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
    fn has_folded(&self, entry: &(CounterSource, CounterSessionTotals)) -> bool {
        self.runs().any(|(start, run)| {
            entry.1.origin.written_ms < run.origin.written_ms
                && is_member(entry, start, run.current.sequence)
        })
    }

    /// Drops the increments that the sums have replaced.
    fn drop_folded(&mut self) {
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
