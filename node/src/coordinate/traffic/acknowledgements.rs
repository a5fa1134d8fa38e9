//! The times at which this node has acknowledged its latest writes.
//!
//! Only the coordinator of a write knows when its client was told. The log keeps the latest 131,072
//! acknowledgements in 3 MiB. Of older ones it knows, by partition, the highest counter and the
//! time by which all of them had been acknowledged.

use std::collections::{BTreeMap, VecDeque};

use atoll_antientropy::DotInterval;
use atoll_ring::Partition;

use crate::{catalog::route::KeyRoute, threads::Striped};

/// The number of acknowledgements in each of the 32 stripes.
const STRIPE_ENTRIES_MAX: usize = 4096;

/// The log of acknowledgements. Times are in microseconds since the node started.
#[derive(Default)]
pub(super) struct Acknowledgements(Striped<Stripe>);

#[derive(Default)]
struct Stripe {
    /// In the order of time.
    entries: VecDeque<Entry>,
    /// The highest counter and the latest time of the entries that were removed.
    removed: BTreeMap<Partition, (u64, u64)>,
}

struct Entry {
    partition: Partition,
    key_hash: u32,
    /// The number of replicas that the write has waited for.
    acks: u8,
    counter: u64,
    micros: u64,
}

impl Acknowledgements {
    /// Records the acknowledgement of the write that has this counter.
    pub(super) fn add(&self, route: &KeyRoute, counter: u64, acks: u8, micros: u64) {
        let entry =
            Entry { partition: route.partition, key_hash: hash(route), acks, counter, micros };
        let mut stripe = self.0.lock(route.partition.index());
        if stripe.entries.len() == STRIPE_ENTRIES_MAX
            && let Some(oldest) = stripe.entries.pop_front()
        {
            let removed = stripe.removed.entry(oldest.partition).or_default();
            *removed = (removed.0.max(oldest.counter), oldest.micros);
        }
        stripe.entries.push_back(entry);
    }

    /// Returns the time of the first acknowledgement among some of this node's events of a key, and
    /// its number of replicas. If it is too old for the log, these are an upper bound and 0.
    /// Returns `None` if none was acknowledged.
    pub(super) fn earliest(&self, route: &KeyRoute, events: DotInterval) -> Option<(u64, u8)> {
        let (stripe, key_hash) = (self.0.lock(route.partition.index()), hash(route));
        // The interval also spans the counters of other keys, but ends with an event of this one.
        // That finds the row of a batch, whose entry has the hash of the batch's key.
        let is_among = |entry: &&Entry| {
            let is_within = events.lo < entry.counter && entry.counter < events.hi;
            entry.partition == route.partition
                && (entry.counter == events.hi || (is_within && entry.key_hash == key_hash))
        };
        let logged = stripe.entries.iter().find(is_among).map(|entry| (entry.micros, entry.acks));
        let removed = stripe.removed.get(&route.partition).filter(|(last, _)| events.hi <= *last);
        logged.or(removed.map(|(_, micros)| (*micros, 0)))
    }
}

fn hash(route: &KeyRoute) -> u32 {
    xxhash_rust::xxh3::xxh3_64(&route.row) as u32
}
