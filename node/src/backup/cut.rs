//! The client's side of a backup: takes snapshots of all nodes that form a consistent cut.
//!
//! ```text
//!   client                    every node
//!     |  Prepare ---------------> reports its epoch, buckets and incomplete partitions
//!     |  Pause -----------------> stops applying commits and takes a snapshot
//!     |  (all have answered)
//!     |  Resume ----------------> confirms that it has applied nothing since, and continues
//!     |  (all have confirmed)
//!     v  Page, Page, ... -------> returns the snapshot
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

use std::{collections::BTreeMap, io, path::PathBuf, sync::Arc, time::Duration};

use atoll_ring::{MemberState, NodeId, View};
use atoll_wire::{BackupPage, BackupRequest, BackupStatus, BackupStep};
use futures_util::future::{join_all, try_join_all};
use tokio::task::spawn_blocking;

use super::{
    coverage::{BackupCoverage, CoverageGap},
    file::{BackupFileHeader, BackupFileWriter},
    set::{BackupManifest, BackupMetadata, BackupSetError, BackupSetWriter},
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

/// The timeout of a page, which includes the node's throttling.
const PAGE_TIMEOUT: Duration = Duration::from_secs(20);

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
    /// A node's file could not be written.
    Write(PathBuf, io::Error),
    /// The manifest could not be written.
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
    /// An estimate of the number of rows in all snapshots.
    pub rows: u64,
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
            let live = view.members().iter().filter(|member| member.state != MemberState::Dead);
            let mut coverage = BackupCoverage::default();
            for member in live.filter(|member| !excluded.contains(&member.id)) {
                coverage.add(member.id, &BackupStatus::default());
            }
            coverage.buckets.insert((view.bucket_n(), false));
            let mut cut = ConsistentCut { backup, view, coverage, rows: 0 };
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
        let limit_ms = u32::try_from(limit.as_millis()).unwrap_or(u32::MAX);
        let paused = self.call_all(nodes, BackupStep::Pause { attempt, limit_ms }, limit).await;
        let resumed = self.call_all(nodes, BackupStep::Resume { attempt }, RESUME_TIMEOUT).await;
        let confirmed = paused.and(resumed);
        self.add_statuses(confirmed.map_err(|(node, error)| BackupError::NotPaused(node, error))?)
    }

    fn add_statuses<E>(
        &mut self,
        replies: Vec<(NodeId, BackupPage)>,
    ) -> Result<(), BackupError<E>> {
        self.rows = replies.iter().map(|(_, reply)| reply.total_rows).sum();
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

    /// Reads all snapshots concurrently. For each node, `open` creates a sink, and `add` receives
    /// the sink with each page and returns it. Returns the sinks.
    ///
    /// # Errors
    /// Fails if a node or a callback fails, or if the nodes found so much corruption in their
    /// snapshots that a partition is no longer covered.
    pub async fn read<N: BackupTransport, S>(
        &mut self,
        nodes: &N,
        open: impl Fn(NodeId) -> Result<S, BackupError<N::Error>>,
        add: impl AsyncFn(NodeId, S, BackupPage) -> Result<S, BackupError<N::Error>>,
    ) -> Result<BTreeMap<NodeId, S>, BackupError<N::Error>> {
        let backup = self.backup;
        let read_node = async |node: NodeId| {
            let (mut sink, mut damage, mut number) = (open(node)?, BackupStatus::default(), 0);
            loop {
                number += 1;
                let request = BackupRequest { backup, step: BackupStep::Page(number) };
                let page = nodes.call(node, request, PAGE_TIMEOUT).await;
                let page = page.map_err(|error| BackupError::Node(node, error))?;
                page.status
                    .incomplete_partitions()
                    .for_each(|partition| damage.mark_incomplete(partition));
                let is_last = page.is_last;
                sink = add(node, sink, page).await?;
                if is_last {
                    return Ok((node, sink, damage));
                }
            }
        };
        let read = try_join_all(self.coverage.nodes.keys().map(|node| read_node(*node))).await;
        if read.is_err() {
            self.cancel(nodes).await;
        }
        let mut sinks = BTreeMap::new();
        for (node, sink, damage) in read? {
            self.coverage.add(node, &damage);
            sinks.insert(node, sink);
        }
        self.coverage.check(&self.view).map_err(BackupError::Uncovered)?;
        Ok(sinks)
    }

    /// Writes the snapshots to `set`, and then the manifest. `progress` receives the number of rows
    /// in each page.
    ///
    /// # Errors
    /// See [`BackupError`]. The caller removes the files that were written.
    pub async fn write<N: BackupTransport>(
        mut self,
        nodes: &N,
        set: &BackupSetWriter,
        metadata: BackupMetadata,
        progress: impl Fn(u64),
    ) -> Result<BackupManifest, BackupError<N::Error>> {
        let (cluster, backup) = (self.view.cluster(), self.backup);
        let failed = |node, error| BackupError::Write(set.file(node), error);
        let open = |node| {
            let writer = BackupFileWriter::create(
                &set.file(node),
                BackupFileHeader { cluster, node, backup },
            );
            writer.map_err(|error| failed(node, error))
        };
        let add = async |node, mut writer: BackupFileWriter, page: BackupPage| {
            let before = writer.rows();
            // A sync may be slow, and must not delay the pages of other nodes.
            let added = spawn_blocking(move || writer.add(&page).map(|()| writer)).await;
            let writer =
                added.expect("writing does not panic").map_err(|error| failed(node, error))?;
            progress(writer.rows() - before);
            Ok(writer)
        };
        let mut written = BTreeMap::new();
        for (node, writer) in self.read(nodes, open, add).await? {
            written.insert(node, writer.finish().map_err(|error| failed(node, error))?);
        }
        set.finish(&written, &self.coverage, metadata).map_err(BackupError::Set)
    }
}
