//! Waits for a cluster to converge, then records the final state of every replica for the history
//! checker.
//!
//! A cluster has converged when every node is ready, has no hints and no unverified data, and all
//! owners of each key store the same bytes. [`ConvergenceWaiter::wait_for_final_state`] waits for
//! this up to a limit and then records the state as it is; the checker decides whether it violates
//! a property. Only an unresponsive node is an error, because its state is unknown.
//!
//! Keys are named as in the history: `BUCKET/KEY`, or `KEY` in the default bucket. A partition dump
//! cannot distinguish equal keys in different buckets, so workloads must not use them.
//!
//! This works on any cluster for which the profile has the operator role.

use std::{
    collections::{BTreeMap, btree_map::Entry},
    time::Duration,
};

use atoll_antientropy::{CrdtState, GcWatermark, Kind};
use atoll_check::{Checker, HistoryEvent, convert};
use atoll_cli::{
    exit::{CliError, CliResult, Exit},
    terminal::failure::operator_required,
};
use atoll_client::{Client, ErrorCode, NodeId, NodeStatus, Options, RequestError};
use atoll_ring::{Partition, RingBucket};
use atoll_wire::micros_u64;
use bytes::Bytes;
use futures_util::future::try_join_all;
use tokio::time::{Instant, sleep};

/// Collects the final state of a history's keys from a cluster.
pub struct ConvergenceWaiter<'a> {
    client: &'a Client,
    /// Grouped by partition, because nodes are queried one partition at a time.
    keys: BTreeMap<Partition, BTreeMap<Bytes, HistoryKey>>,
    started_at: Instant,
}

/// A key of the history.
#[derive(Clone)]
struct HistoryKey {
    name: String,
    /// Its bucket.
    bucket: RingBucket,
    /// The kind of its bucket.
    kind: Kind,
    as_register: bool,
}

/// The final state of the replicas, and the time taken to converge.
pub struct FinalState {
    /// The closing events of the history: the marker, each replica's state and the hint counts.
    pub events: Vec<HistoryEvent>,
    /// The time waited.
    pub elapsed: Duration,
    /// The condition that was still pending, if the wait timed out.
    pub pending_reason: Option<String>,
}

/// The result of reading all replicas once.
struct ReplicaScan {
    events: Vec<HistoryEvent>,
    /// The number of keys whose owners differ.
    differing: usize,
}

impl<'a> ConvergenceWaiter<'a> {
    /// Prepares to collect the keys of the history that `checker` has processed.
    ///
    /// # Errors
    /// The bucket of a key cannot be looked up.
    pub async fn new(client: &'a Client, checker: &Checker) -> Result<Self, RequestError> {
        let started_at = Instant::now();
        let mut keys = BTreeMap::<_, BTreeMap<_, _>>::new();
        let registers = checker.keys().iter().map(|name| (name.as_str(), true));
        for (name, as_register) in registers.chain(checker.crdt_keys().map(|name| (name, false))) {
            let (bucket, bytes) =
                name.split_once('/').unwrap_or((atoll_wire::bucket::DEFAULT_BUCKET, name));
            let (id, definition) = client.bucket_named(bucket).await?;
            let bytes = Bytes::copy_from_slice(bytes.as_bytes());
            let partition = client.view().partition(id.token(&bytes));
            let key = HistoryKey {
                name: name.to_owned(),
                bucket: definition.on_ring(),
                kind: definition.kind,
                as_register,
            };
            keys.entry(partition).or_default().insert(bytes, key);
        }
        Ok(ConvergenceWaiter { client, keys, started_at })
    }

    /// Waits up to `limit` for convergence and returns the final state. Calls `on_pending` with the
    /// pending condition about once a second.
    ///
    /// # Errors
    /// A node does not return its status or data when the limit expires.
    pub async fn wait_for_final_state(
        &self,
        limit: Duration,
        mut on_pending: impl FnMut(&str),
    ) -> CliResult<FinalState> {
        let deadline = self.started_at + limit;
        loop {
            let is_last = Instant::now() >= deadline;
            let (hints, pending_reason) = match self.statuses().await {
                Ok(statuses) => {
                    let pending_reason = statuses.iter().find_map(|status| {
                        Some(format!("{} {}", NodeId(status.node), pending_work(status)?))
                    });
                    let hints = statuses.iter().map(|status| HistoryEvent::Hints {
                        node: status.node,
                        count: status.hints,
                    });
                    (hints.collect(), pending_reason)
                }
                Err(error) if is_last => return Err(error),
                Err(error) => (Vec::new(), Some(error.message)),
            };
            let pending_reason = match pending_reason {
                Some(reason) if !is_last => reason,
                waiting => match self.scan().await {
                    Err(error) if is_last || error.exit == Exit::Refused => return Err(error),
                    Err(error) => error.message,
                    Ok(ReplicaScan { mut events, differing }) => {
                        let differ = || format!("{differing} keys differ between their owners");
                        match waiting.or_else(|| (differing > 0).then(differ)) {
                            Some(reason) if !is_last => reason,
                            pending_reason => {
                                events.extend(hints);
                                let elapsed = self.started_at.elapsed();
                                return Ok(FinalState { events, elapsed, pending_reason });
                            }
                        }
                    }
                },
            };
            on_pending(&pending_reason);
            sleep(POLL_INTERVAL.min(deadline.saturating_duration_since(Instant::now()))).await;
        }
    }

    async fn statuses(&self) -> CliResult<Vec<NodeStatus>> {
        let status = async |node| {
            self.client.status(node, REQUEST_TIMEOUT).await.map_err(|error| {
                CliError::new(Exit::Degraded, format!("{node} did not respond: {error}"))
                    .hint(format!("atoll testnet start {node}; all nodes must be up for the check"))
            })
        };
        try_join_all(self.client.view().member_ids().map(status)).await
    }

    /// Reads every key from every node.
    async fn scan(&self) -> CliResult<ReplicaScan> {
        let at_us = micros_u64(self.started_at.elapsed());
        let mut scan =
            ReplicaScan { events: vec![HistoryEvent::Converged { at_us }], differing: 0 };
        for (partition, keys) in &self.keys {
            let view = self.client.view();
            // For each key: the first owner's state, and whether another owner differs.
            let mut first: BTreeMap<&Bytes, (_, bool)> = BTreeMap::new();
            for node in view.member_ids() {
                let rows = self
                    .client
                    .dump_all(node, partition.0, false, REQUEST_TIMEOUT)
                    .await
                    .map_err(|error| dump_failed(node, &error))?;
                let rows = BTreeMap::from_iter(rows.into_iter().map(|row| (row.key, row.state)));
                // read after the rows, so they cover collected rows
                let mut watermarks = BTreeMap::new();
                for (bytes, key) in keys {
                    let state = rows.get(bytes);
                    let is_owner = view.bucket_owners(*partition, key.bucket).contains(node);
                    let shard = (view.class_of(key.bucket), key.kind.deletes_unobserved_writes());
                    let watermark = match watermarks.entry(shard) {
                        Entry::Occupied(cached) => cached.into_mut(),
                        Entry::Vacant(new) => {
                            new.insert(self.fetch_watermark(node, key, bytes).await?)
                        }
                    };
                    if is_owner || state.is_some() {
                        scan.events.push(key.to_event(node, is_owner, state, watermark));
                    }
                    if is_owner {
                        let replica_state = (state.cloned(), watermark.clone());
                        let (first_state, differs) =
                            first.entry(bytes).or_insert((replica_state.clone(), false));
                        *differs |= *first_state != replica_state;
                    }
                }
            }
            scan.differing += first.values().filter(|(_, differs)| *differs).count();
        }
        Ok(scan)
    }

    /// Returns the GC watermark that applies to a key on a node.
    async fn fetch_watermark(
        &self,
        node: NodeId,
        key: &HistoryKey,
        bytes: &Bytes,
    ) -> CliResult<GcWatermark> {
        let bucket = key.name.split_once('/').map(|(bucket, _)| bucket.to_owned());
        let options = Options { bucket, timeout: Some(REQUEST_TIMEOUT), ..Options::default() };
        Ok(self
            .client
            .residual_records(node, bytes.clone(), &options)
            .await
            .map_err(|error| dump_failed(node, &error))?
            .watermark)
    }
}

fn dump_failed(node: NodeId, error: &RequestError) -> CliError {
    if error.code() == Some(ErrorCode::NotPermitted) {
        return operator_required("reading the state of replicas requires an operator certificate");
    }
    CliError::new(Exit::Degraded, format!("cannot read the data of {node}: {error}"))
        .hint("atoll status")
}

/// Describes the work that a node must finish before the cluster can converge, if any.
pub(crate) fn pending_work(status: &NodeStatus) -> Option<String> {
    let NodeStatus { starting_reason, unverified_partitions, unverified_keys, hints, .. } = status;
    if !starting_reason.is_empty() {
        Some(format!("is not ready yet: {starting_reason}"))
    } else if *hints > 0 {
        Some(format!("has {hints} pending hints"))
    } else if *unverified_partitions > 0 || *unverified_keys > 0 {
        Some(format!(
            "has {unverified_partitions} unverified partitions and {unverified_keys} unverified \
             keys"
        ))
    } else if status.quarantined_ranges > 0 {
        Some(format!("has {} quarantined key ranges", status.quarantined_ranges))
    } else {
        None
    }
}

impl HistoryKey {
    /// Returns the event for a node's copy of this key. A missing row is a readable, empty state
    /// whose context is the watermark.
    fn to_event(
        &self,
        node: NodeId,
        owner: bool,
        row: Option<&Option<Bytes>>,
        watermark: &GcWatermark,
    ) -> HistoryEvent {
        let state = match row {
            None => Some(CrdtState::unknown(self.kind)),
            Some(state) => state.as_ref().and_then(|state| CrdtState::decode(state).ok()),
        };
        let digest = (!self.as_register)
            .then(|| row.and_then(Option::as_ref).map_or(0, |bytes| digest(bytes)));
        convert::to_replica_event(node, self.name.clone(), owner, state.as_ref(), watermark, digest)
    }
}

/// Returns a hash that is stable across processes.
fn digest(bytes: &[u8]) -> u64 {
    let hash = blake3::hash(bytes);
    u64::from_le_bytes(*hash.as_bytes().first_chunk().expect("32 bytes"))
}

/// Interval between convergence checks.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Timeout of one status request or one page of a dump.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
