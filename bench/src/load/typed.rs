//! Workloads other than single gets and puts: scans, counters, sets, multi-key reads, queries and
//! transactions.
//!
//! They run in the same loops and are timed like gets and puts, but staleness is not measured.

use std::{collections::BTreeSet, ops::Range};

use atoll_client::{Increment, Kind, Operation, RequestError, Session};
use bytes::Bytes;
use rand::{RngExt as _, rngs::SmallRng};
use tokio::time::Instant;

use super::{
    shared::{Address, LoadState},
    transfers::{self, Transfer},
    window::Timing,
    worker::LoadWorker,
};
use crate::target::Command;

/// The number of elements in each set.
const SET_ELEMENTS: u32 = 100;

/// The default number of keys in a multi-key read, and the most rows of a scan or a query.
pub(crate) const MULTI_GET_KEYS: u32 = 100;

/// The default number of keys in a transaction.
const TRANSACTION_KEYS: u32 = 3;

/// The number of consecutive records that are the rows of one key, in a sorted bucket.
pub(crate) const ROWS_PER_KEY: u32 = 1000;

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
    /// Queries of a secondary index for one value.
    Find,
    /// Transactions that write several keys.
    Transact,
    /// Transactions between accounts, and snapshot reads that check the total.
    Transfers {
        /// The number of accounts that one transfer changes, 2 to 10.
        accounts: u8,
    },
}

impl Requests {
    /// Returns the greatest number of keys or rows in one request.
    pub(crate) fn count_max(self) -> u32 {
        match self {
            Requests::Scans | Requests::Find => 1000,
            Requests::MultiGet => 256,
            Requests::Transact => 100,
            _ => 1,
        }
    }

    /// Returns the kind of the bucket, if these requests need a specific one.
    pub(crate) fn kind(self) -> Option<Kind> {
        match self {
            Requests::GetPut | Requests::MultiGet | Requests::Find => None,
            Requests::Scans => Some(Kind::Lww),
            Requests::Increment => Some(Kind::Counter),
            Requests::SetAdd => Some(Kind::Set),
            Requests::Transact | Requests::Transfers { .. } => Some(Kind::Strong),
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
    Increment(u32),
    /// Adds a range of elements to a set.
    SetAdd(u32, Range<u32>),
    MultiGet(Vec<u32>),
    /// Finds the records whose indexed field has this value.
    Find(u32),
    /// Sets distinct keys to one value.
    Transact(BTreeSet<u32>, Bytes),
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
        let written = |rng: &mut SmallRng| {
            if load.run.shared_keys { keys.any(rng) } else { keys.own(session, rng) }
        };
        Some(match load.run.requests {
            Requests::GetPut | Requests::Scans => return None,
            Requests::Increment => WorkloadRequest::Increment(written(rng)),
            Requests::SetAdd => {
                let element = rng.random_range(0..SET_ELEMENTS);
                WorkloadRequest::SetAdd(written(rng), element..element + 1)
            }
            Requests::MultiGet => {
                let count = load.run.count.unwrap_or(MULTI_GET_KEYS);
                WorkloadRequest::MultiGet((0..count).map(|_| keys.any(rng)).collect())
            }
            Requests::Find => {
                let values = load.run.index.as_ref().and_then(|it| load.run.shape.fields.get(it));
                WorkloadRequest::Find(rng.random_range(0..*values.expect("the file was checked")))
            }
            Requests::Transact => {
                let count = load.run.count.unwrap_or(TRANSACTION_KEYS);
                WorkloadRequest::Transact(
                    (0..count).map(|_| keys.any(rng)).collect(),
                    load.value(rng),
                )
            }
            Requests::Transfers { accounts } => {
                if rng.random_bool(load.run.read_ratio) {
                    WorkloadRequest::Snapshot(keys.any(rng))
                } else {
                    WorkloadRequest::Transfer(Transfer::draw(keys.any(rng), accounts, rng))
                }
            }
        })
    }

    /// Returns the request that preloads a key, or `None` if a plain put does.
    pub fn preload(requests: Requests, key: u32) -> Option<WorkloadRequest> {
        match requests {
            Requests::Increment => Some(WorkloadRequest::Increment(key)),
            Requests::SetAdd => Some(WorkloadRequest::SetAdd(key, 0..SET_ELEMENTS)),
            Requests::Transfers { .. } => Some(WorkloadRequest::Reset(key)),
            _ => None,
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

    /// Sends a command for a record through the driver.
    pub async fn call(
        &mut self,
        session: u32,
        record: u32,
        command: Command,
    ) -> Result<Option<Bytes>, RequestError> {
        let key = if self.load.run.has_sort_keys() { record / ROWS_PER_KEY } else { record };
        let options = match command {
            Command::Get | Command::GetMany(_) | Command::Range(_) | Command::Find { .. } => {
                &self.read_options
            }
            _ => &self.options,
        };
        let address = Address { session, key: self.name.get(key), row: record };
        self.load.call(address, command, options).await
    }

    /// Sends a request, and records its outcome if it is measured.
    ///
    /// Increments use `client_session` if there is one, as an application's would. An open loop has
    /// none, because the requests of a session must not overlap.
    pub async fn send(
        &mut self,
        session: u32,
        request: WorkloadRequest,
        client_session: Option<&mut Session<'_>>,
        timing: Timing,
    ) -> Result<(), RequestError> {
        let is_read = matches!(
            request,
            WorkloadRequest::Scan { .. }
                | WorkloadRequest::MultiGet(_)
                | WorkloadRequest::Find(_)
                | WorkloadRequest::Snapshot(_)
        );
        let started_at = Instant::now();
        let outcome = self.execute(session, request, client_session).await;
        let elapsed = started_at.elapsed();
        if let Some(at) = timing.measured_at {
            let stats = &mut *self.load.common.stats.borrow_mut();
            let row = stats.time_line.at(at);
            let (total, step) = if is_read {
                (&mut stats.reads, &mut row.reads)
            } else {
                (&mut stats.writes, &mut row.writes)
            };
            match &outcome {
                Ok(()) => {
                    total.succeeded(timing.latency(elapsed), elapsed);
                    step.succeeded(timing.latency(elapsed));
                }
                Err(error) => {
                    step.failed();
                    if is_read {
                        total.failed(error)
                    } else {
                        stats.write_failed(error, &error.effect())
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
        let mut name = |key| String::from_utf8_lossy(self.name.get(key)).into_owned();
        let (key, command) = match request {
            WorkloadRequest::Increment(key) if let Some(session) = client_session => {
                let operation = Operation::Increment(Increment::Once(1));
                return session
                    .change(self.name.get(key), &operation, None, &self.options)
                    .await
                    .map(drop);
            }
            WorkloadRequest::Increment(key) => (key, Command::Increment),
            WorkloadRequest::SetAdd(key, elements) => (
                key,
                Command::Add(elements.map(|number| format!("element {number:012}")).collect()),
            ),
            WorkloadRequest::MultiGet(keys) => {
                (0, Command::GetMany(keys.into_iter().map(name).collect()))
            }
            WorkloadRequest::Transact(keys, value) => {
                (0, Command::Transact(keys.into_iter().map(&mut name).collect(), value))
            }
            WorkloadRequest::Find(value) => {
                let index = load.run.index.clone().unwrap_or_default();
                (0, Command::Find { index, value, limit: load.run.count.unwrap_or(MULTI_GET_KEYS) })
            }
            WorkloadRequest::Scan { first, count } => {
                let in_first_key = count.min(ROWS_PER_KEY - first % ROWS_PER_KEY);
                if in_first_key < count {
                    self.call(session, first + in_first_key, Command::Range(count - in_first_key))
                        .await?;
                }
                (first, Command::Range(in_first_key))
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
        self.call(session, key, command).await.map(drop)
    }
}
