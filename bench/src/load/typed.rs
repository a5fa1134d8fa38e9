//! Workloads other than single gets and puts: scans, counters, sets, multi-key reads and transfers.
//!
//! They run in the same loops and are timed like gets and puts, but staleness is not measured.

use std::{ops::Range, time::Duration};

use atoll_client::{Increment, Kind, Operation, RequestError, Session};
use bytes::Bytes;
use rand::{RngExt as _, rngs::SmallRng};
use tokio::time::Instant;

use super::{
    scans,
    shared::LoadState,
    transfers::{self, Transfer},
    window::ScheduledStart,
    worker::LoadWorker,
};

/// The number of elements in each set.
const SET_ELEMENTS: u32 = 100;

/// The number of keys in a multi-key read.
pub(crate) const MULTI_GET_KEYS: usize = 100;

/// The requests that a run sends.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Requests {
    /// Gets and puts of single keys.
    #[default]
    GetPut,
    /// Range scans and puts of rows in a sorted bucket.
    Scans,
    /// Counter increments.
    Increment,
    /// Additions to sets of 100 elements.
    SetAdd,
    /// Reads of 100 keys per request.
    MultiGet,
    /// Transactions between accounts, and snapshot reads that check the total.
    Transfers {
        /// The number of accounts that one transfer changes, 2 to 10.
        accounts: u8,
    },
}

impl Requests {
    /// Returns true if the requests need a sorted bucket.
    pub(crate) fn uses_rows(self) -> bool {
        matches!(self, Requests::Scans | Requests::SetAdd)
    }

    /// Returns the kind of the bucket, if these requests need a specific one.
    pub(crate) fn kind(self) -> Option<Kind> {
        match self {
            Requests::GetPut | Requests::MultiGet => None,
            Requests::Scans => Some(Kind::Lww),
            Requests::Increment => Some(Kind::Counter),
            Requests::SetAdd => Some(Kind::Set),
            Requests::Transfers { .. } => Some(Kind::Strong),
        }
    }
}

/// One request, with the indexes of its keys.
pub(crate) enum WorkloadRequest {
    /// Reads this number of records, beginning with the first.
    Scan {
        first: u32,
        count: u32,
    },
    /// Writes the row of a record, or of a new one.
    PutRow(Option<u32>, Bytes),
    Increment(u32),
    /// Adds a range of elements to a set.
    SetAdd(u32, Range<u32>),
    MultiGet(Vec<u32>),
    /// Stores the initial value of an account or a transfer counter.
    Reset(u32),
    Transfer(Transfer),
    /// Checks the total of the group that contains this account.
    Snapshot(u32),
}

impl WorkloadRequest {
    /// Draws the next request of a session. Returns `None` if the run has a mix of operations.
    pub fn draw(load: &LoadState, session: u32, rng: &mut SmallRng) -> Option<WorkloadRequest> {
        let keys = load.keys.borrow();
        let written = |rng: &mut SmallRng| match load.run.shared_keys {
            true => keys.any(rng),
            false => keys.own(session, rng),
        };
        Some(match load.run.requests {
            Requests::GetPut | Requests::Scans => return None,
            Requests::Increment => WorkloadRequest::Increment(written(rng)),
            Requests::SetAdd => {
                let element = rng.random_range(0..SET_ELEMENTS);
                WorkloadRequest::SetAdd(written(rng), element..element + 1)
            }
            Requests::MultiGet => {
                WorkloadRequest::MultiGet((0..MULTI_GET_KEYS).map(|_| keys.any(rng)).collect())
            }
            Requests::Transfers { accounts } => match rng.random_bool(load.run.read_ratio) {
                true => WorkloadRequest::Snapshot(keys.any(rng)),
                false => WorkloadRequest::Transfer(Transfer::draw(keys.any(rng), accounts, rng)),
            },
        })
    }

    /// Returns the request that preloads a key, or `None` if a plain put does.
    pub fn preload(requests: Requests, key: u32) -> Option<WorkloadRequest> {
        match requests {
            Requests::GetPut | Requests::MultiGet | Requests::Scans => None,
            Requests::Increment => Some(WorkloadRequest::Increment(key)),
            Requests::SetAdd => Some(WorkloadRequest::SetAdd(key, 0..SET_ELEMENTS)),
            Requests::Transfers { .. } => Some(WorkloadRequest::Reset(key)),
        }
    }
}

impl LoadWorker {
    /// Returns the name of a key.
    pub fn key_name(&mut self, key: u32) -> Bytes {
        match self.load.run.requests {
            Requests::Transfers { .. } => transfers::key_name(&self.load, key),
            _ => Bytes::copy_from_slice(self.name.get(key)),
        }
    }

    /// Sends a request, and records its outcome if `measured_at` is set.
    ///
    /// Increments use `client_session` if there is one, as an application's would. An open loop has
    /// none, because the requests of a session must not overlap.
    pub async fn send(
        &mut self,
        (session, request): (u32, WorkloadRequest),
        client_session: Option<&mut Session<'_>>,
        scheduled: ScheduledStart,
        measured_at: Option<Duration>,
    ) -> Result<(), RequestError> {
        let is_read = matches!(
            request,
            WorkloadRequest::Scan { .. }
                | WorkloadRequest::MultiGet(_)
                | WorkloadRequest::Snapshot(_)
        );
        let started_at = Instant::now();
        let outcome = self.execute(session, request, client_session).await;
        let elapsed = started_at.elapsed();
        if let Some(at) = measured_at {
            let stats = &mut *self.load.stats.borrow_mut();
            let row = stats.time_line.at(at);
            let (total, step) = match is_read {
                true => (&mut stats.reads, &mut row.reads),
                false => (&mut stats.writes, &mut row.writes),
            };
            match &outcome {
                Ok(()) => {
                    total.succeeded(scheduled.latency(elapsed), elapsed);
                    step.succeeded(scheduled.latency(elapsed));
                }
                Err(error) => {
                    step.failed();
                    match is_read {
                        true => total.failed(error),
                        false => stats.write_failed(error, &error.effect()),
                    }
                }
            }
        }
        outcome
    }

    async fn execute(
        &mut self,
        session: u32,
        request: WorkloadRequest,
        client_session: Option<&mut Session<'_>>,
    ) -> Result<(), RequestError> {
        let load = self.load.clone();
        let client = load.client(session);
        let (key, operation) = match request {
            WorkloadRequest::Increment(key) => (key, Operation::Increment(Increment::Once(1))),
            WorkloadRequest::SetAdd(key, elements) => {
                let element = |number| Bytes::from(format!("element {number:012}"));
                (key, Operation::Add(elements.map(element).collect()))
            }
            WorkloadRequest::MultiGet(keys) => {
                let keys: Vec<Bytes> = keys.into_iter().map(|key| self.key_name(key)).collect();
                let replies = load.read_client(session).read_many(&keys, &self.read_options).await;
                return replies.into_iter().try_for_each(|reply| reply.map(drop));
            }
            WorkloadRequest::Scan { first, count } => {
                return scans::scan(load.read_client(session), first, count, &self.read_options)
                    .await;
            }
            WorkloadRequest::PutRow(existing, value) => {
                let record = existing.unwrap_or_else(|| load.new_key().1);
                let stored = client.put(scans::row(record), value, None, &self.options).await;
                if existing.is_none() {
                    load.keys.borrow_mut().inserted(record);
                }
                return stored.map(drop);
            }
            WorkloadRequest::Reset(key) => {
                return transfers::reset(&load, key, &self.options).await;
            }
            WorkloadRequest::Transfer(transfer) => {
                return transfer.commit(&load, session, &self.options).await;
            }
            WorkloadRequest::Snapshot(key) => {
                return transfers::check_group(&load, key, &self.options).await;
            }
        };
        let name = self.name.get(key);
        match client_session {
            Some(session) => session.change(name, &operation, None, &self.options).await.map(drop),
            None => client.change(name, &operation, None, &self.options).await.map(drop),
        }
    }
}
