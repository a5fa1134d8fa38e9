//! Generates operations. Each session has its own random number generator, so the sequence depends
//! on the seed and not on responses. The exception is the set of existing keys, if the workload has
//! inserts.

use atoll_client::NodeId;
use bytes::Bytes;
use rand::{RngExt as _, SeedableRng as _, rngs::SmallRng};

use crate::{
    KEYS_MAX, ReadCoordinator, Requests,
    load::{scans::SCAN_ROWS_MAX, shared::LoadState, typed::WorkloadRequest},
};

/// The operation generator of one session.
pub(crate) struct OperationGenerator {
    pub session: u32,
    rng: SmallRng,
}

/// A generated operation that has not been performed yet.
pub(crate) struct LoadOperation {
    /// The session that generated it.
    pub session: u32,
    pub action: LoadAction,
}

/// The action of an operation, with its key, value and coordinator (`None` for any owner).
pub(crate) enum LoadAction {
    Read(u32, Option<NodeId>),
    /// A write of an existing key.
    Update(u32, Bytes),
    /// A write of a new key. The key is allocated when the write starts, because the operation may
    /// be skipped.
    Insert(Bytes),
    /// A read, and then a write that replaces what was found.
    ReadModifyWrite(u32, Option<NodeId>, Bytes),
    /// A request of the scan, counter, set, mget or transfers workload.
    Typed(WorkloadRequest),
}

impl OperationGenerator {
    /// Creates the generator of a session (numbered from 0), seeded from `rng`.
    pub fn new(session: u32, rng: &mut SmallRng) -> OperationGenerator {
        OperationGenerator { session, rng: SmallRng::from_rng(rng) }
    }

    /// Generates the session's next operation.
    pub fn draw(&mut self, load: &LoadState) -> LoadOperation {
        if let Some(request) = WorkloadRequest::draw(load, self.session, &mut self.rng) {
            return LoadOperation { session: self.session, action: LoadAction::Typed(request) };
        }
        let (run, keys) = (&load.run, load.keys.borrow());
        let roll: f64 = self.rng.random(); // 0 to below 1
        let (reads, inserts) = (run.read_ratio, run.read_ratio + run.insert_ratio);
        let action = if roll < reads {
            LoadAction::Read(keys.any(&mut self.rng), self.coordinator(load))
        } else if roll < inserts && keys.allocated() < KEYS_MAX {
            LoadAction::Insert(self.value(load))
        } else {
            let key = match run.shared_keys {
                true => keys.any(&mut self.rng),
                false => keys.own(self.session, &mut self.rng),
            };
            if inserts <= roll && roll < inserts + run.rmw_ratio {
                LoadAction::ReadModifyWrite(key, self.coordinator(load), self.value(load))
            } else {
                LoadAction::Update(key, self.value(load))
            }
        };
        self.operation(action, load)
    }

    /// Returns the operation that preloads a key.
    pub fn write(&mut self, key: u32, load: &LoadState) -> LoadOperation {
        let action = match WorkloadRequest::preload(load.run.requests, key) {
            Some(request) => LoadAction::Typed(request),
            None => LoadAction::Update(key, self.value(load)),
        };
        self.operation(action, load)
    }

    /// Returns an action as an operation. In a run of scans, it applies to rows instead of keys.
    fn operation(&mut self, action: LoadAction, load: &LoadState) -> LoadOperation {
        let action = match action {
            action if load.run.requests != Requests::Scans => action,
            LoadAction::Read(first, _) => {
                let count = self.rng.random_range(1..=SCAN_ROWS_MAX);
                LoadAction::Typed(WorkloadRequest::Scan { first, count })
            }
            LoadAction::Insert(value) => LoadAction::Typed(WorkloadRequest::PutRow(None, value)),
            LoadAction::Update(key, value) => {
                LoadAction::Typed(WorkloadRequest::PutRow(Some(key), value))
            }
            other => other,
        };
        LoadOperation { session: self.session, action }
    }

    /// Returns all keys that this session writes.
    pub fn own_keys(&self, load: &LoadState) -> impl Iterator<Item = u32> + use<> {
        let has_counter = matches!(load.run.requests, Requests::Transfers { .. });
        let counter = has_counter.then_some(load.run.keys + self.session);
        counter.into_iter().chain(load.keys.borrow().owned_by(self.session))
    }

    fn coordinator(&mut self, load: &LoadState) -> Option<NodeId> {
        match load.run.read_coordinator {
            ReadCoordinator::Owners => None,
            ReadCoordinator::Any => {
                let members = &load.sites.all[load.sites.reader(self.session)].members;
                members.get(self.rng.random_range(0..members.len().max(1))).copied()
            }
        }
    }

    fn value(&mut self, load: &LoadState) -> Bytes {
        let bytes = match load.run.value_bytes_max {
            None => load.run.value_bytes,
            Some(max) => self.rng.random_range(load.run.value_bytes..=max),
        };
        load.value_pool.value(bytes, &mut self.rng)
    }
}
