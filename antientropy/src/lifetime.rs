//! The lifecycle of a record: expiry, deletion and garbage collection.
//!
//! ```text
//!   Expires ──CrdtState::expire──▶ Tombstone ──GC watermark covers it──▶ no record
//!   Alive ────────delete─────────▶ Tombstone or PermanentTombstone
//! ```

use crate::{CausalContext, CrdtState, DotEvent, GcWatermark, cell::ValueCell, store::ValueStore};

/// The lifecycle stage of a record, which determines when it expires or is collected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lifetime {
    /// It has values that do not expire.
    Alive,
    /// Its first value expires at this time, in milliseconds since the Unix epoch.
    Expires(u64),
    /// It is deleted and will be removed once the GC watermark covers it.
    Tombstone,
    /// It is a deleted strong key that must be kept, for its fencing token or for a transaction.
    PermanentTombstone,
}

impl CrdtState {
    /// Returns the lifetime of a record with this state. Expiry of values inside maps is ignored.
    pub fn lifetime(&self) -> Lifetime {
        if self.is_tombstone() {
            return if self.store().is_collectable() {
                Lifetime::Tombstone
            } else {
                Lifetime::PermanentTombstone
            };
        }
        let first_expiry = match self.store() {
            ValueStore::Register(values) => {
                values.iter().filter_map(|(_, cell)| cell.expires_ms).min()
            }
            ValueStore::Lww(Some(latest)) => latest.value.as_ref().and_then(|cell| cell.expires_ms),
            ValueStore::Strong(Some(record)) => record.expires_ms,
            _ => self.first_deadline_ms(),
        };
        first_expiry.map_or(Lifetime::Alive, Lifetime::Expires)
    }

    /// Returns true if a read has the same result at any time.
    pub fn never_expires(&self) -> bool {
        !matches!(self.lifetime(), Lifetime::Expires(_))
            && self.expires_ms(0).is_none()
            && (self.kind() != crate::Kind::Map || self.read(0) == self.read(u64::MAX))
    }

    /// Returns the lowest watermark at which this tombstone can be removed, or `None` for any other
    /// [`Lifetime`].
    pub fn watermark_to_collect(&self) -> Option<GcWatermark> {
        (self.lifetime() == Lifetime::Tombstone).then(|| {
            if let Some(record) = self.paxos_record() {
                return record.position().watermark();
            }
            let mut known = self.effective_context().into_owned();
            self.store().add_extra_contexts(&mut known);
            GcWatermark::covering(&known)
        })
    }

    /// Returns the wall clock time of the latest LWW timestamp, if any. A tombstone must be kept
    /// until then, because without the record only the clock orders a later put after the delete.
    /// For a counter, returns the end of the [retry window](crate::RETRY_WINDOW_MS) of its
    /// sessions.
    pub fn latest_stamp_ms(&self) -> Option<u64> {
        self.store().latest_stamp_ms()
    }

    /// Returns true if the state contains a counter that must recognize retries.
    pub fn has_retry_window(&self) -> bool {
        self.store().has_retry_window()
    }

    /// Returns the delta that deletes the values that have expired by `wall_ms`, if any.
    ///
    /// The delta also covers the values that they replaced, so a replica that missed them does not
    /// keep an older value. It covers no live value, known or unknown, but does cover the values
    /// that live ones replaced. The caller must therefore replicate the resulting state, not just
    /// the delta.
    pub fn expire(&self, wall_ms: u64, event: &DotEvent) -> Option<CrdtState> {
        if !matches!(self.lifetime(), Lifetime::Expires(end) if end <= wall_ms) {
            return None;
        }
        let is_live = |cell: &ValueCell| cell.expires_ms.is_none_or(|end| wall_ms < end);
        let (content, covered) = match self.store() {
            ValueStore::Register(values) => {
                let mut live = CausalContext::new();
                for (dot, _) in values.iter().filter(|(_, cell)| is_live(cell)) {
                    live.add_dot(dot);
                }
                (ValueStore::empty(self.kind()), self.context().without(&live))
            }
            // Reuse the value's timestamp. A new one could beat a later put that has not arrived
            // yet.
            ValueStore::Lww(Some(latest)) => (latest.deletion(), self.context().clone()),
            ValueStore::Strong(_) => return None, // Strong keys change only through consensus.
            _ => return Some(self.removal_of_expired(wall_ms, event)),
        };
        Some(CrdtState::delta(event, content, covered, CausalContext::new()))
    }
}

impl ValueStore {
    fn is_collectable(&self) -> bool {
        match self {
            ValueStore::Strong(Some(record)) => !record.is_pinned,
            _ => true,
        }
    }

    fn latest_stamp_ms(&self) -> Option<u64> {
        match self {
            ValueStore::Lww(latest) => latest.as_ref().map(|latest| latest.at.ms()),
            ValueStore::Counter(counter) => counter.retry_window_end_ms(),
            ValueStore::Map(fields) => {
                fields.iter().filter_map(|(_, field)| field.latest_stamp_ms()).max()
            }
            _ => None,
        }
    }

    fn has_retry_window(&self) -> bool {
        match self {
            ValueStore::Counter(counter) => counter.retry_window_end_ms().is_some(),
            ValueStore::Map(fields) => fields.iter().any(|(_, field)| field.has_retry_window()),
            _ => false,
        }
    }

    /// Adds the extra contexts of all nested positions, and the increments that counters have
    /// reset, which may not have arrived either.
    fn add_extra_contexts(&self, known: &mut CausalContext) {
        match self {
            ValueStore::Counter(counter) => counter.dots().for_each(|dot| known.add_dot(dot)),
            ValueStore::Set(elements) => {
                elements.iter_extra_contexts().for_each(|(_, extra)| known.join(extra))
            }
            ValueStore::Map(fields) => {
                fields.iter_extra_contexts().for_each(|(_, extra)| known.join(extra));
                fields.iter().for_each(|(_, field)| field.add_extra_contexts(known));
            }
            _ => {}
        }
    }
}
