//! What is to be done next: drawn from a session's own chance, so that the seed decides it and not the answers. Only which keys
//! there are depends on them, if some are inserted.

use atoll_client::NodeId;
use bytes::Bytes;
use rand::{Rng as _, SeedableRng as _, rngs::SmallRng};

use crate::{
    KEYS_MAX, Requests, Through,
    load::{shared::Load, typed::Request},
};

/// A session's dice.
pub(crate) struct SeededRng {
    pub session: u32,
    dice: SmallRng,
}

/// An operation that is drawn and not yet done.
pub(crate) struct Operation {
    /// Whose turn it was.
    pub session: u32,
    pub deed: Deed,
}

/// What is done, to which key, with which value, and through which node; `None`: through an owner.
pub(crate) enum Deed {
    Read(u32, Option<NodeId>),
    /// A write of a key that is there.
    Update(u32, Bytes),
    /// A write of a new key. Which one is decided when it begins, because an operation that is drawn may be skipped.
    Insert(Bytes),
    /// A read, and then a write that replaces what was found.
    ReadModifyWrite(u32, Option<NodeId>, Bytes),
    /// A request of the counter, set, mget or transfers workload.
    Typed(Request),
}

impl SeededRng {
    /// The session with this number, from 0. Its chance branches off from `dice`.
    pub fn new(session: u32, dice: &mut SmallRng) -> SeededRng {
        SeededRng { session, dice: SmallRng::from_rng(dice) }
    }

    /// The session's next operation.
    pub fn draw(&mut self, load: &Load) -> Operation {
        if let Some(request) = Request::draw(load, self.session, &mut self.dice) {
            return Operation { session: self.session, deed: Deed::Typed(request) };
        }
        let (run, keys) = (&load.run, load.keys.borrow());
        let lot: f64 = self.dice.random(); // 0 to below 1
        let (reads, inserts) = (run.read_ratio, run.read_ratio + run.insert_ratio);
        let deed = if lot < reads {
            Deed::Read(keys.any(&mut self.dice), self.coordinator(load))
        } else if lot < inserts && keys.begun() < KEYS_MAX {
            Deed::Insert(self.value(load))
        } else {
            let key = match run.shared_keys {
                true => keys.any(&mut self.dice),
                false => keys.own(self.session, &mut self.dice),
            };
            if inserts <= lot && lot < inserts + run.rmw_ratio {
                Deed::ReadModifyWrite(key, self.coordinator(load), self.value(load))
            } else {
                Deed::Update(key, self.value(load))
            }
        };
        Operation { session: self.session, deed }
    }

    /// A write of this key.
    pub fn write(&mut self, key: u32, load: &Load) -> Operation {
        let deed = match Request::preload(load.run.requests, key) {
            Some(request) => Deed::Typed(request),
            None => Deed::Update(key, self.value(load)),
        };
        Operation { session: self.session, deed }
    }

    /// All keys that this session writes.
    pub fn own_keys(&self, load: &Load) -> impl Iterator<Item = u32> + use<> {
        let has_counter = matches!(load.run.requests, Requests::Transfers { .. });
        let counter = has_counter.then_some(load.run.keys + self.session);
        counter.into_iter().chain(load.keys.borrow().all_of(self.session))
    }

    fn coordinator(&mut self, load: &Load) -> Option<NodeId> {
        match load.run.through {
            Through::Owners => None,
            Through::Any => Some(load.members[self.dice.random_range(0..load.members.len())]),
        }
    }

    fn value(&mut self, load: &Load) -> Bytes {
        let bytes = match load.run.value_bytes_max {
            None => load.run.value_bytes,
            Some(max) => self.dice.random_range(load.run.value_bytes..=max),
        };
        load.noise.value(bytes, &mut self.dice)
    }
}
