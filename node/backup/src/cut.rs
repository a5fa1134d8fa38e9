//! The client's side of a backup: takes snapshots of all nodes that form a consistent cut.
//!
//! ```text
//!   client                    every node
//!     |  Prepare ---------------> reports its epoch, buckets and incomplete partitions
//!     |  Pause -----------------> stops applying commits and takes a snapshot
//!     |  (all have answered)
//!     |  Resume ----------------> confirms that it has applied nothing since, and continues
//!     |  (all have confirmed)
//!     v  List, Check, Read -----> returns the snapshot's files
//! ```
//!
//! The first `Resume` is sent after the last snapshot was taken, and no store changed between its
//! snapshot and its `Resume`. The snapshots are therefore the contents of all stores at one
//! instant: a state that a simultaneous power failure could have left. A write is acknowledged only
//! after it was applied, so that state contains everything that a client or a later step of a
//! transaction had observed. Undecided Paxos records and intents are resolved after a restore as
//! after a crash. Both outcomes of an undecided record are consistent, because nothing in the
//! backup depends on it.
//!
//! A node resumes by itself when the time limit of the pause expires, so a failed client cannot
//! block it. The limit affects only liveness: the confirmation compares commit counters, not times.
//! If any node does not confirm, the client discards the attempt and tries again.

use std::{cell::Cell, collections::BTreeMap, num::NonZeroU64, sync::Arc, time::Duration};

use atoll_ring::{NodeId, View};
use atoll_wire::{BackupPage, BackupRequest, BackupStatus, BackupStep, millis_u32};
use futures_util::future::{join_all, try_join_all};
use tokio::time::Instant;

use crate::{
    coverage::{BackupCoverage, CoverageGap},
    set::BackupSetError,
    transfer::{BackupSink, CopiedSnapshot, SnapshotTransfer},
};

/// The number of attempts to obtain a cut.
const ATTEMPTS: u32 = 6;

/// The time between two attempts. It exceeds the default request timeout, so that one request is
/// not delayed by two pauses.
const RETRY_DELAY: Duration = Duration::from_millis(1200);

/// The timeout of `Prepare`, which may wait for one sync.
const PREPARE_TIMEOUT: Duration = Duration::from_secs(8);

/// The timeout of `Resume` and `Cancel`.
const RESUME_TIMEOUT: Duration = Duration::from_secs(2);

/// A connection to the cluster that is backed up.
pub trait BackupTransport {
    /// The error of a request.
    type Error;

    /// Returns the newest view that is known.
    fn view(&self) -> Arc<View>;

    /// Sends a request to a node and waits up to `timeout` for the reply.
    fn call(
        &self,
        node: NodeId,
        request: BackupRequest,
        timeout: Duration,
    ) -> impl Future<Output = Result<BackupPage, Self::Error>>;
}

/// The reason why no backup was made.
#[derive(Debug)]
pub enum BackupError<E> {
    /// A node was unreachable or refused a request.
    Node(NodeId, E),
    /// The nodes could not be paused together. Contains an error of the last attempt.
    NotPaused(NodeId, E),
    /// The ring changed during every attempt, or this node has a different view than the others.
    RingChanged(NodeId),
    /// Too few owners of some partitions are included.
    Uncovered(CoverageGap),
    /// The bytes that a node sent are malformed or do not have the checksum that it reported.
    Mismatch(NodeId, String),
    /// The backup's directory could not be written.
    Set(BackupSetError),
}

/// Snapshots that the nodes hold and that form a consistent cut.
#[derive(Debug)]
pub struct ConsistentCut {
    backup: u128,
    /// The view that every snapshot contains.
    pub view: Arc<View>,
    /// The included nodes.
    pub coverage: BackupCoverage,
}

impl ConsistentCut {
    /// Takes a snapshot on every live member except those in `excluded`. Each attempt pauses
    /// commits for one round trip and for at most `max_pause`.
    ///
    /// # Errors
    /// See [`BackupError`].
    pub async fn take<N: BackupTransport>(
        nodes: &N,
        backup: u128,
        excluded: &[NodeId],
        max_pause: Duration,
    ) -> Result<ConsistentCut, BackupError<N::Error>> {
        let mut attempt = 1;
        loop {
            let view = nodes.view();
            let live = view.living_members();
            let mut coverage = BackupCoverage::default();
            for member in live.filter(|member| !excluded.contains(&member.id)) {
                coverage.add(member.id, &BackupStatus::default());
            }
            coverage.buckets.insert((view.default_bucket(), false));
            let mut cut = ConsistentCut { backup, view, coverage };
            // A short limit suffices on most networks, and costs least if the client dies.
            let limit = max_pause / (1 << 3_u32.saturating_sub(attempt));
            match cut.attempt(nodes, attempt, limit).await {
                Ok(()) => return Ok(cut),
                Err(BackupError::NotPaused(..) | BackupError::RingChanged(_))
                    if attempt < ATTEMPTS => {}
                Err(error) => {
                    cut.cancel(nodes).await;
                    return Err(error);
                }
            }
            attempt += 1;
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    async fn attempt<N: BackupTransport>(
        &mut self,
        nodes: &N,
        attempt: u32,
        limit: Duration,
    ) -> Result<(), BackupError<N::Error>> {
        let prepared = self.call_all(nodes, BackupStep::Prepare, PREPARE_TIMEOUT).await;
        self.add_statuses(prepared.map_err(|(node, error)| BackupError::Node(node, error))?)?;
        let limit_ms = millis_u32(limit);
        let paused = self.call_all(nodes, BackupStep::Pause { attempt, limit_ms }, limit).await;
        let resumed = self.call_all(nodes, BackupStep::Resume { attempt }, RESUME_TIMEOUT).await;
        let confirmed = paused.and(resumed);
        self.add_statuses(confirmed.map_err(|(node, error)| BackupError::NotPaused(node, error))?)
    }

    fn add_statuses<E>(
        &mut self,
        replies: Vec<(NodeId, BackupPage)>,
    ) -> Result<(), BackupError<E>> {
        for (node, reply) in replies {
            // A restore gives all nodes one view, which must be the one that describes their rows.
            if reply.status.epoch != self.view.epoch().0 {
                return Err(BackupError::RingChanged(node));
            }
            self.coverage.add(node, &reply.status);
        }
        self.coverage.check(&self.view).map_err(BackupError::Uncovered)
    }

    /// Sends a step to all included nodes concurrently and waits for all of them.
    async fn call_all<N: BackupTransport>(
        &self,
        nodes: &N,
        step: BackupStep,
        timeout: Duration,
    ) -> Result<Vec<(NodeId, BackupPage)>, (NodeId, N::Error)> {
        let call = async |node: NodeId| {
            let reply =
                nodes.call(node, BackupRequest { backup: self.backup, step }, timeout).await;
            reply.map(|page| (node, page)).map_err(|error| (node, error))
        };
        join_all(self.coverage.nodes.keys().map(|node| call(*node))).await.into_iter().collect()
    }

    /// Discards the snapshots on the nodes that can be reached. The others do so after a timeout.
    async fn cancel<N: BackupTransport>(&self, nodes: &N) {
        drop(self.call_all(nodes, BackupStep::Cancel, RESUME_TIMEOUT).await);
    }

    /// Copies all snapshots to `sink` concurrently. Each node reads at most `rate` bytes per
    /// second. `progress` receives the number of bytes that are complete, and the total.
    ///
    /// # Errors
    /// Fails if a node or the sink fails, or if the snapshots have so many corrupt keys that a
    /// partition is no longer covered.
    pub async fn copy<N: BackupTransport>(
        &mut self,
        nodes: &N,
        sink: &impl BackupSink,
        rate: Option<NonZeroU64>,
        progress: impl Fn(u64, u64),
    ) -> Result<BTreeMap<NodeId, CopiedSnapshot>, BackupError<N::Error>> {
        let backup = self.backup;
        let done = Cell::new(0);
        let total = Cell::new(0);
        let progress = &|bytes| {
            done.set(done.get() + bytes);
            progress(done.get(), total.get());
        };
        let transfer = |&node: &NodeId| {
            let paced_until = Cell::new(Instant::now());
            SnapshotTransfer { nodes, sink, node, backup, rate, paced_until, progress }
        };
        let transfers: Vec<_> = self.coverage.nodes.keys().map(transfer).collect();
        let copied = async {
            let lists = try_join_all(transfers.iter().map(SnapshotTransfer::list)).await?;
            for (transfer, (listed, status)) in transfers.iter().zip(&lists) {
                self.coverage.add(transfer.node, status);
                total.set(total.get() + listed.files.iter().map(|file| file.bytes).sum::<u64>());
            }
            self.coverage.check(&self.view).map_err(BackupError::Uncovered)?;
            let copies = transfers.iter().zip(lists);
            try_join_all(copies.map(|(transfer, (listed, _))| transfer.copy(listed))).await
        };
        let copied = copied.await;
        if copied.is_err() {
            self.cancel(nodes).await;
        }
        Ok(transfers.iter().map(|transfer| transfer.node).zip(copied?).collect())
    }
}

/// Sends a step to all members. Returns the number of those that have performed it.
pub async fn notify_all(nodes: &impl BackupTransport, backup: u128, step: BackupStep) -> usize {
    let view = nodes.view();
    let request = BackupRequest { backup, step };
    join_all(view.member_ids().map(|node| nodes.call(node, request.clone(), RESUME_TIMEOUT)))
        .await
        .iter()
        .flatten()
        .count()
}
