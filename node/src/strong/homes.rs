//! The keys of which this node is the home: who waits for each, and what is remembered of it beside its record.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::Arc,
};

use atoll_paxos::{Ballot, Home, Memory, Request as Wish};
use atoll_wire::Failure;
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};

use super::home::Decided;
use crate::request::Due;

/// Requests in one round: as many operations as a record remembers. If the round is begun again, by whatever home, it finds them there.
const ROUND_MAX: usize = Memory::WITH_RECORD;

/// Operations that all homes remember together, in keys that nobody changes just now.
const IDLE_OPERATIONS_MAX: usize = 64 << 10;

/// The keys of which this node is the home.
#[derive(Default)]
pub(crate) struct Homes(Mutex<State>);

#[derive(Default)]
struct State {
    /// Never gone through: the order would differ from run to run.
    keys: HashMap<Bytes, Box<Key>>,
    /// Keys without a round, by when they came to that: longest idle first.
    idle: BTreeMap<u64, Bytes>,
    idle_operations: usize,
    pauses: u64,
    /// Keys that a transaction holds, and may hold for too long.
    looked_after: BTreeSet<Bytes>,
}

/// What is remembered of a key.
#[derive(Default)]
pub(super) struct Key {
    pub(super) home: Home,
    /// The highest ballot that an owner has refused this home for.
    pub(super) refused_by: Ballot,
    /// Tells those who wait until no transaction holds the key.
    pub(super) freed: Arc<Notify>,
    waiting: Vec<Waiting>,
    /// Whether there is a round under way.
    is_busy: bool,
    /// Otherwise: since when, as in [`State::idle`], and how much it remembers.
    idle: Option<(u64, usize)>,
}

/// Somebody who wants something of a key.
pub(super) struct Waiting {
    /// None: that whatever was begun is ended.
    pub(super) wish: Option<Wish>,
    pub(super) due: Due,
    pub(super) answer: oneshot::Sender<Result<Decided, Failure>>,
}

impl Homes {
    /// Lets somebody wait. Whether nobody works on the key.
    pub(super) fn enter(&self, row: &Bytes, waiting: Waiting) -> bool {
        let mut state = self.0.lock();
        let key = state.keys.entry(row.clone()).or_default();
        key.waiting.push(waiting);
        let begins = !std::mem::replace(&mut key.is_busy, true);
        if let Some((since, operations)) = key.idle.take() {
            state.idle.remove(&since);
            state.idle_operations -= operations;
        }
        begins
    }

    /// Who goes into the next round; nobody, if there is none.
    pub(super) fn next(&self, row: &Bytes) -> Vec<Waiting> {
        let mut state = self.0.lock();
        let Some(key) = state.keys.get_mut(row) else { return Vec::new() };
        if key.waiting.is_empty() {
            state.rest(row);
            return Vec::new();
        }
        let rest = key.waiting.split_off(key.waiting.len().min(ROUND_MAX));
        std::mem::replace(&mut key.waiting, rest)
    }

    /// Something of a key that is worked on.
    pub(super) fn with<T>(&self, row: &Bytes, look: impl FnOnce(&mut Key) -> T) -> T {
        look(self.0.lock().keys.get_mut(row).expect("it is worked on"))
    }

    /// An owner has promised more. If this node is the key's home its next ballot is above that.
    pub(super) fn outbid(&self, row: &Bytes, promised: Ballot) {
        if let Some(key) = self.0.lock().keys.get_mut(row) {
            key.refused_by = key.refused_by.max(promised);
        }
    }

    /// What tells that no transaction holds a key any more. It is silent if the key is forgotten meanwhile.
    pub(super) fn freed(&self, row: &Bytes) -> Arc<Notify> {
        self.0.lock().keys.get(row).map_or_else(Arc::default, |key| key.freed.clone())
    }

    /// All keys of a transaction know that it was committed at this one.
    pub(super) fn finished(&self, row: &Bytes, transaction: u128) {
        if let Some(key) = self.0.lock().keys.get_mut(row) {
            key.home.finished(transaction);
        }
    }

    /// Whether a key's next record may forget this transaction.
    pub(super) fn has_finished(&self, row: &Bytes, transaction: u128) -> bool {
        self.0.lock().keys.get(row).is_some_and(|key| key.home.has_finished(transaction))
    }

    /// Somebody looks after a key that a transaction holds. `false`: somebody else does.
    pub(super) fn look_after(&self, row: &Bytes) -> bool {
        self.0.lock().looked_after.insert(row.clone())
    }

    pub(super) fn looked_after(&self, row: &Bytes) {
        self.0.lock().looked_after.remove(row);
    }

    /// The same, also if the node was never the key's home.
    pub(super) fn begin_above(&self, row: &Bytes, promised: Ballot) {
        let mut state = self.0.lock();
        if !state.keys.contains_key(row) {
            state.rest(row);
        }
        drop(state);
        self.outbid(row, promised);
    }
}

impl State {
    /// Nobody waits for anything of a key. Those that rest for longest are forgotten, if all together remember too much.
    fn rest(&mut self, row: &Bytes) {
        self.pauses += 1;
        let key = self.keys.entry(row.clone()).or_default();
        let operations = 1 + key.home.remembered();
        (key.is_busy, key.idle) = (false, Some((self.pauses, operations)));
        self.idle.insert(self.pauses, row.clone());
        self.idle_operations += operations;
        while self.idle_operations > IDLE_OPERATIONS_MAX
            && let Some((_, row)) = self.idle.pop_first()
            && let Some((_, operations)) = self.keys.remove(&row).and_then(|key| key.idle)
        {
            self.idle_operations -= operations;
        }
    }
}
