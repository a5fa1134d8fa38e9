//! Expiry of whole keys: counters, sets, flags, maxima and maps.
//!
//! Content is hidden once the [deadline](crate::deadlines) of its event has passed. Reads and
//! changes see only the rest, so a write after the deadline starts from an empty value.
//!
//! Such a write does not remove the hidden content, because another replica may hold an extension
//! that was acknowledged in time. An owner removes it with [`CrdtState::expire`] after it has read
//! all owners. If hidden content [accumulates](CrdtState::has_excess_expired_content), a write
//! removes it after a read that overlaps every extension.

use std::borrow::Cow;

use crate::{
    CausalContext, ChangeError, CrdtState, Dot, DotEvent, HybridTimestamp, Kind, Operation,
    WriteStamp,
    deadlines::{Deadline, Deadlines},
    dots::DotMap,
    store::ValueStore,
};

/// The effect of a change on the deadline of its key. Times are milliseconds since the Unix epoch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ExpiryRule {
    /// Keeps the deadline. A key without a value gets none.
    #[default]
    Keep,
    /// Replaces the deadline, or removes it if `None`.
    Set(Option<u64>),
    /// Sets the deadline unless the key has a later one or was explicitly made permanent. It
    /// never overrides a `Set` or `Initial` that it has not observed.
    Extend(u64),
    /// Sets the deadline only if the key has none.
    Initial(u64),
}

/// Expired content is excessive if it has this many distinct deadlines, or if the state is this
/// large. Both bound a busy key while one of its owners is down.
const EXPIRED_DEADLINES_MAX: usize = 16;
const STATE_BYTES_WITH_EXPIRED_MAX: usize = 256 << 10;

/// The events that determine the deadline of one piece of content.
#[derive(Clone, Copy)]
pub(crate) struct ContentEvents<'a> {
    pub latest: &'a Dot,
    /// The first increment that a running total includes. Extending it extends the total, even if
    /// the total has grown concurrently.
    pub first: Option<&'a Dot>,
}

impl<'a> From<&'a Dot> for ContentEvents<'a> {
    fn from(latest: &'a Dot) -> Self {
        ContentEvents { latest, first: None }
    }
}

impl Kind {
    /// Returns true if a time to live applies to the whole key instead of to single values.
    pub fn expires_as_a_whole(self) -> bool {
        match self {
            Kind::Counter | Kind::Set | Kind::Flag | Kind::Max | Kind::Map => true,
            Kind::Register | Kind::Lww | Kind::Strong => false,
        }
    }
}

impl Deadlines {
    pub(crate) fn of_content(&self, events: ContentEvents) -> Option<Deadline> {
        let latest = self.of(events.latest)?;
        let first = events.first.and_then(|first| self.of(first));
        Some(first.filter(|first| first.end_ms > latest.end_ms).unwrap_or(latest))
    }

    fn has_expired(&self, events: ContentEvents, now_ms: u64) -> bool {
        self.of_content(events).is_some_and(|deadline| deadline.end_ms <= now_ms)
    }
}

impl CrdtState {
    /// Returns the time at which the value of a key that [expires as a
    /// whole](Kind::expires_as_a_whole) disappears, or `None` if it has no value at `now_ms` or
    /// does not expire. After concurrent writes, parts of the value may expire earlier.
    pub fn expires_ms(&self, now_ms: u64) -> Option<u64> {
        let end_ms = self.key_deadline(now_ms)?.end_ms;
        (end_ms != Deadline::NEVER_MS).then_some(end_ms)
    }

    /// Returns true if the key expires as a whole and holds content that has expired by `now_ms`.
    pub fn has_expired_content(&self, now_ms: u64) -> bool {
        self.first_deadline_ms().is_some_and(|end_ms| end_ms <= now_ms)
    }

    /// Returns true if so much content has expired by `now_ms` that a write should remove it.
    pub fn has_excess_expired_content(&self, now_ms: u64) -> bool {
        self.has_expired_content(now_ms)
            && (self.deadlines.expired(now_ms).count() >= EXPIRED_DEADLINES_MAX
                || self.encode().len() > STATE_BYTES_WITH_EXPIRED_MAX)
    }

    /// Returns true if joining `delta` gives another expiry time to content that remains.
    pub fn is_expiry_changed_by(&self, delta: &CrdtState) -> bool {
        let mut after = self.clone();
        after.join(delta.clone());
        let end_ms = |state: &CrdtState, dot: &Dot| Some(state.deadlines.of(dot)?.end_ms);
        let mut is_changed = false;
        after.store().visit_content(&mut |events| {
            for dot in events.first.into_iter().chain([events.latest]) {
                is_changed |=
                    self.context().contains(dot) && end_ms(self, dot) != end_ms(&after, dot);
            }
        });
        is_changed
    }

    /// Returns [`elements`](CrdtState::elements) without those that have expired by `now_ms`.
    pub fn unexpired_elements(&self, now_ms: u64) -> usize {
        self.unexpired_store(now_ms).elements()
    }

    /// Like [`change`](CrdtState::change), but also applies `rule` to the key's deadline. The rule
    /// is ignored unless the kind [expires as a whole](Kind::expires_as_a_whole).
    pub fn change_with_expiry(
        &self,
        operation: &Operation,
        observed: Option<&CausalContext>,
        stamp: &WriteStamp,
        rule: ExpiryRule,
    ) -> Result<CrdtState, ChangeError> {
        let now_ms = stamp.wall_ms;
        let store = match operation {
            Operation::Clear => Cow::Borrowed(self.store()),
            _ => self.unexpired_store(now_ms),
        };
        let mut delta = self.content_delta(&store, operation, observed, stamp)?;
        let has_no_deadline = self.deadlines.is_empty() && rule == ExpiryRule::Keep;
        if has_no_deadline || !self.kind().expires_as_a_whole() {
            return Ok(delta);
        }
        let mut deadlines = self.deadlines_delta(stamp, rule);
        // A retried increment repeats the content of an earlier event, which needs its deadline.
        delta.store().visit_content(&mut |events| {
            if let Some(deadline) = self.deadlines.of(events.latest) {
                let mut earlier = CausalContext::new();
                earlier.add_dot(events.latest);
                deadlines.assign(deadline, earlier);
            }
        });
        delta.deadlines = deadlines;
        Ok(delta)
    }

    fn deadlines_delta(&self, stamp: &WriteStamp, rule: ExpiryRule) -> Deadlines {
        let now_ms = stamp.wall_ms;
        let current = self.key_deadline(now_ms);
        let current_ms = current.map(|current| current.end_ms);
        let new_ms = match rule {
            ExpiryRule::Keep => None,
            ExpiryRule::Set(end_ms) => Some(end_ms.unwrap_or(Deadline::NEVER_MS)),
            ExpiryRule::Extend(end_ms) => (current_ms < Some(end_ms)).then_some(end_ms),
            ExpiryRule::Initial(end_ms) => self.expires_ms(now_ms).is_none().then_some(end_ms),
        };
        let mut delta = Deadlines::default();
        if let Some(end_ms) = new_ms {
            let mut events = self.context().clone();
            // An extension outranks only the deadlines that it has observed. Concurrent extensions
            // then have the same time of assignment, and the one that ends later wins.
            let is_extension = matches!(rule, ExpiryRule::Extend(_));
            let mut at = if is_extension { HybridTimestamp::default() } else { stamp.at };
            for (deadline, assigned) in self.deadlines.iter() {
                if deadline.end_ms <= now_ms {
                    events = events.without(assigned);
                } else if is_extension && deadline.end_ms < end_ms {
                    at = at.max(deadline.at);
                } else {
                    at = at.max(deadline.at.next_after(0));
                }
            }
            events.add(&stamp.event);
            delta.assign(Deadline { at, end_ms }, events);
        } else if let Some(current) = current {
            delta.assign(current, stamp.event.context());
        }
        // Merge the entries of past windows into one. They cannot be dropped: a later extension
        // would then cover their content on a replica that has missed its removal.
        let mut removed = CausalContext::new();
        for events in self.deadlines.expired(now_ms) {
            removed.join(&events.without(&events.without(self.context())));
        }
        if !removed.is_empty() {
            delta.assign(Deadline::REMOVED, removed.without(&self.store().content_dots()));
        }
        delta
    }

    /// Returns the latest deadline of the unexpired content, or `None` if there is no such content
    /// or some of it has no deadline.
    fn key_deadline(&self, now_ms: u64) -> Option<Deadline> {
        if self.deadlines.is_empty() {
            return None;
        }
        let mut latest = None;
        let mut has_permanent = false;
        self.store().visit_content(&mut |events| match self.deadlines.of_content(events) {
            Some(deadline) => latest = latest.max(Some((deadline.end_ms, deadline))),
            None => has_permanent = true,
        });
        let (end_ms, deadline) = latest?;
        (now_ms < end_ms && (!has_permanent || end_ms == Deadline::NEVER_MS)).then_some(deadline)
    }

    /// Returns the time at which the first content expires.
    pub fn first_deadline_ms(&self) -> Option<u64> {
        if self.deadlines.is_empty() {
            return None;
        }
        let mut first_ms = Deadline::NEVER_MS;
        self.store().visit_content(&mut |events| {
            if let Some(deadline) = self.deadlines.of_content(events) {
                first_ms = first_ms.min(deadline.end_ms);
            }
        });
        (first_ms != Deadline::NEVER_MS).then_some(first_ms)
    }

    /// Returns the content without the parts that have expired by `now_ms`.
    pub(crate) fn unexpired_store(&self, now_ms: u64) -> Cow<'_, ValueStore> {
        if !self.has_expired_content(now_ms) {
            return Cow::Borrowed(self.store());
        }
        let mut store = self.store().clone();
        store.hide(&|events| self.deadlines.has_expired(events, now_ms));
        Cow::Owned(store)
    }

    /// Returns the delta that removes the content that has expired by `now_ms`. The state must
    /// include every acknowledged extension.
    pub fn removal_of_expired(&self, now_ms: u64, event: &DotEvent) -> CrdtState {
        let mut removed = CausalContext::new();
        let has_expired = |events: ContentEvents| self.deadlines.has_expired(events, now_ms);
        let content = self.store().removal_where(&has_expired, &mut removed);
        CrdtState::delta(event, content, CausalContext::new(), removed)
    }
}

impl ValueStore {
    /// Calls `visit` for each value, element, enable and running total that is not deleted.
    fn visit_content(&self, visit: &mut dyn FnMut(ContentEvents)) {
        match self {
            ValueStore::Register(values) => values.iter().for_each(|(dot, _)| visit(dot.into())),
            ValueStore::Flag(dots) => dots.iter().for_each(|(dot, _)| visit(dot.into())),
            ValueStore::Max(numbers) => numbers.iter().for_each(|(dot, _)| visit(dot.into())),
            ValueStore::Set(elements) => {
                let dots = elements.iter().flat_map(|(_, dots)| dots.iter());
                dots.for_each(|(dot, _)| visit(dot.into()));
            }
            ValueStore::Lww(Some(latest)) if latest.value.is_some() => visit((&latest.dot).into()),
            ValueStore::Counter(counter) => counter.content().for_each(visit),
            ValueStore::Map(fields) => {
                fields.iter().for_each(|(_, field)| field.visit_content(visit));
            }
            ValueStore::Lww(_) | ValueStore::Strong(_) => {}
        }
    }

    fn content_dots(&self) -> CausalContext {
        let mut dots = CausalContext::new();
        self.visit_content(&mut |events| {
            events.first.into_iter().chain([events.latest]).for_each(|dot| dots.add_dot(dot));
        });
        dots
    }

    /// Drops the expired content, but keeps what a change must continue from.
    fn hide(&mut self, has_expired: &dyn Fn(ContentEvents) -> bool) {
        let is_live = |dot: &Dot| !has_expired(dot.into());
        match self {
            ValueStore::Register(values) => values.retain(is_live),
            ValueStore::Flag(dots) => dots.retain(is_live),
            ValueStore::Max(numbers) => numbers.retain(is_live),
            ValueStore::Set(elements) => elements.update(|_, dots| dots.retain(is_live)),
            ValueStore::Lww(Some(latest)) if !is_live(&latest.dot) => latest.value = None,
            ValueStore::Counter(counter) => counter.hide(has_expired),
            ValueStore::Map(fields) => fields.update(|_, field| field.hide(has_expired)),
            ValueStore::Lww(_) | ValueStore::Strong(_) => {}
        }
    }

    /// Returns the counter resets and LWW deletes for the expired content, and adds the dots of all
    /// other expired content to `removed`.
    fn removal_where(
        &self,
        has_expired: &dyn Fn(ContentEvents) -> bool,
        removed: &mut CausalContext,
    ) -> ValueStore {
        match self {
            // Reuse the value's timestamp, so that the delete loses to any later put.
            ValueStore::Lww(Some(latest))
                if latest.value.is_some() && has_expired((&latest.dot).into()) =>
            {
                latest.deletion()
            }
            ValueStore::Counter(counter) => ValueStore::Counter(counter.reset_where(has_expired)),
            ValueStore::Map(fields) => {
                let parts = fields
                    .iter()
                    .map(|(name, field)| (name.clone(), field.removal_where(has_expired, removed)));
                ValueStore::Map(DotMap::from_sorted(parts, []))
            }
            other => {
                other.visit_content(&mut |events| {
                    if has_expired(events) {
                        removed.add_dot(events.latest);
                    }
                });
                ValueStore::empty(other.kind())
            }
        }
    }
}
