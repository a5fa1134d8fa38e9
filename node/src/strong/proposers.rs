//! Per-key proposer state: the pending requests and the in-memory state that is not part of the
//! record.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Weak},
};

use atoll_paxos::{
    Ballot, ChangeRequest as ProposalRequest, DedupLimits, Proposer, TransactionPhase,
};
use atoll_wire::Failure;
use bytes::Bytes;
use foldhash::HashMap;
use parking_lot::Mutex;
use tokio::sync::{Notify, OnceCell, OwnedSemaphorePermit, Semaphore, oneshot};

use super::proposer::RoundDecision;
use crate::request::RequestContext;

/// The maximum number of requests in one round. It equals the number of operations that a record
/// remembers, so any proposer that retries the round finds all of them there.
const MAX_BATCH_SIZE: usize = DedupLimits::IN_RECORD;

/// The maximum total number of operations remembered for idle keys.
const IDLE_OPERATIONS_MAX: usize = 64 << 10;

/// The maximum number of anchors whose cleanup is deferred. Each has a task of about 1 KiB.
const DEFERRED_CLEANUPS_MAX: usize = 16 << 10;

/// The state of all keys for which this node is the proposer.
#[derive(Default)]
pub(crate) struct Proposers(Mutex<ProposerTable>);

#[derive(Default)]
struct ProposerTable {
    /// Never iterated, because the order would differ from run to run.
    keys: HashMap<Bytes, Box<ProposerKeyState>>,
    /// Keys with no round in progress, ordered by when they became idle, oldest first.
    idle: BTreeMap<u64, Bytes>,
    idle_operations: usize,
    idle_sequence: u64,
    /// Keys that are locked by a transaction and are monitored in case it stalls.
    monitored: BTreeSet<Bytes>,
    /// The transactions that this node is coordinating.
    coordinated: BTreeSet<u128>,
    /// The anchors whose cleanup is deferred, each with its last finished transaction.
    cleanups: HashMap<Bytes, u128>,
}

/// The way in which the cleanup of an anchor was deferred.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Deferral {
    /// The caller must run it later, after calling [`Proposers::take_cleanup`].
    New,
    /// It is part of a cleanup that was already waiting.
    Joined,
}

/// The in-memory proposer state of one key.
#[derive(Default)]
pub(super) struct ProposerKeyState {
    pub(super) proposer: Proposer,
    /// The highest ballot for which an owner has rejected this proposer.
    pub(super) refused_by: Ballot,
    /// Notifies waiters when a transaction releases the key.
    pub(super) unlocked: Arc<Notify>,
    /// The transactions that wait to lock the key.
    queue: Vec<Weak<QueuePosition>>,
    pending: Vec<PendingProposal>,
    /// True while a round is in progress.
    is_busy: bool,
    /// For an idle key: its position in [`ProposerTable::idle`] and the number of operations it
    /// remembers.
    idle: Option<(u64, usize)>,
}

/// A transaction's position in the first-in, first-out queue for a key. Concurrent attempts of one
/// transaction share a position, so that a retry never waits behind transactions that wait for it.
/// Dropping the last reference admits the next transaction.
pub(super) struct QueuePosition {
    transaction: u128,
    /// Has one permit, and is shared by all positions of the queue.
    head: Arc<Semaphore>,
    permit: OnceCell<OwnedSemaphorePermit>,
}

impl QueuePosition {
    /// Waits until all earlier transactions have left the queue.
    pub(super) async fn reach_head(&self) {
        let acquire = async || self.head.clone().acquire_owned().await.expect("it is never closed");
        self.permit.get_or_init(acquire).await;
    }
}

/// Marks a transaction as coordinated by this node until it is dropped.
pub(super) struct CoordinationGuard<'a>(&'a Proposers, u128);

impl Drop for CoordinationGuard<'_> {
    fn drop(&mut self) {
        self.0.0.lock().coordinated.remove(&self.1);
    }
}

/// A request that is waiting for a round.
pub(super) struct PendingProposal {
    /// `None` only completes any unfinished round.
    pub(super) proposal: Option<ProposalRequest>,
    pub(super) ctx: RequestContext,
    pub(super) reply_tx: oneshot::Sender<Result<RoundDecision, Failure>>,
    /// True once a record that contains this request was sent or queued for the local disk.
    pub(super) is_sent: bool,
}

impl Proposers {
    /// Queues a request. Returns true if the key was idle, in which case the caller must start
    /// running rounds.
    pub(super) fn enqueue(&self, row: &Bytes, request: PendingProposal) -> bool {
        let mut state = self.0.lock();
        let key = state.keys.entry(row.clone()).or_default();
        key.pending.push(request);
        let was_idle = !std::mem::replace(&mut key.is_busy, true);
        if let Some((since, operations)) = key.idle.take() {
            state.idle.remove(&since);
            state.idle_operations -= operations;
        }
        was_idle
    }

    /// Takes the batch for the next round. If no requests are pending, marks the key idle and
    /// returns an empty batch.
    pub(super) fn next_batch(&self, row: &Bytes) -> Vec<PendingProposal> {
        let mut state = self.0.lock();
        let Some(key) = state.keys.get_mut(row) else { return Vec::new() };
        if key.pending.is_empty() {
            state.mark_idle(row);
            return Vec::new();
        }
        let remaining = key.pending.split_off(key.pending.len().min(MAX_BATCH_SIZE));
        let mut batch = std::mem::replace(&mut key.pending, remaining);
        // An intent blocks the writes after it, so a stream of transactions would starve them.
        batch.sort_by_key(|pending| {
            let phase = pending.proposal.as_ref().map(|proposal| &proposal.phase);
            matches!(phase, Some(TransactionPhase::Prepare { .. }))
        });
        batch
    }

    /// Returns a transaction's position in the queue for a key, or `None` if this node has not
    /// proposed for the key recently.
    pub(super) fn join_queue(&self, row: &Bytes, transaction: u128) -> Option<Arc<QueuePosition>> {
        let mut state = self.0.lock();
        let queue = &mut state.keys.get_mut(row)?.queue;
        queue.retain(|position| position.strong_count() > 0);
        let mut head = None;
        for position in queue.iter().filter_map(Weak::upgrade) {
            if position.transaction == transaction {
                return Some(position);
            }
            head.get_or_insert_with(|| position.head.clone());
        }
        let head = head.unwrap_or_else(|| Arc::new(Semaphore::new(1)));
        let position = Arc::new(QueuePosition { transaction, head, permit: OnceCell::new() });
        queue.push(Arc::downgrade(&position));
        Some(position)
    }

    /// Records that this node coordinates a transaction.
    pub(super) fn start_coordinating(&self, transaction: u128) -> CoordinationGuard<'_> {
        self.0.lock().coordinated.insert(transaction);
        CoordinationGuard(self, transaction)
    }

    pub(super) fn is_coordinating(&self, transaction: u128) -> bool {
        self.0.lock().coordinated.contains(&transaction)
    }

    /// Calls `access` with the state of a key that has a round in progress.
    pub(super) fn with<T>(
        &self,
        row: &Bytes,
        access: impl FnOnce(&mut ProposerKeyState) -> T,
    ) -> T {
        access(
            self.0
                .lock()
                .keys
                .get_mut(row)
                .expect("a key with a round in progress has proposer state"),
        )
    }

    /// Records that an owner has promised a higher ballot. If this node is the key's proposer, its
    /// next ballot will exceed it.
    pub(super) fn outbid(&self, row: &Bytes, promised: Ballot) {
        if let Some(key) = self.0.lock().keys.get_mut(row) {
            key.refused_by = key.refused_by.max(promised);
        }
    }

    /// Returns the notification that fires when a transaction releases the key. It never fires if
    /// the key's state is evicted first.
    pub(super) fn unlock_notification(&self, row: &Bytes) -> Arc<Notify> {
        self.0.lock().keys.get(row).map_or_else(Arc::default, |key| key.unlocked.clone())
    }

    /// Records that all keys of a transaction have learned of its commit at this anchor.
    pub(super) fn mark_finished(&self, row: &Bytes, transaction: u128) {
        let mut state = self.0.lock();
        if !state.keys.contains_key(row) {
            state.mark_idle(row);
        }
        if let Some(key) = state.keys.get_mut(row) {
            key.proposer.mark_finished(transaction);
        }
    }

    /// Defers the cleanup after a finished transaction. Returns `None` if too many are waiting.
    pub(super) fn defer_cleanup(&self, row: &Bytes, transaction: u128) -> Option<Deferral> {
        let cleanups = &mut self.0.lock().cleanups;
        if let Some(latest) = cleanups.get_mut(row) {
            *latest = transaction;
            return Some(Deferral::Joined);
        }
        (cleanups.len() < DEFERRED_CLEANUPS_MAX).then(|| {
            cleanups.insert(row.clone(), transaction);
            Deferral::New
        })
    }

    /// Ends the deferral of a cleanup, and returns the anchor's last finished transaction.
    pub(super) fn take_cleanup(&self, row: &Bytes) -> Option<u128> {
        self.0.lock().cleanups.remove(row)
    }

    /// Returns true if the key's next record may drop this transaction.
    pub(super) fn has_finished(&self, row: &Bytes, transaction: u128) -> bool {
        self.0.lock().keys.get(row).is_some_and(|key| key.proposer.has_finished(transaction))
    }

    /// Starts monitoring a key that is locked by a transaction. Returns false if another task
    /// already does.
    pub(super) fn start_monitoring(&self, row: &Bytes) -> bool {
        self.0.lock().monitored.insert(row.clone())
    }

    pub(super) fn stop_monitoring(&self, row: &Bytes) {
        self.0.lock().monitored.remove(row);
    }

    /// Like `outbid`, but also creates the state if this node has never been the key's proposer.
    pub(super) fn raise_ballot(&self, row: &Bytes, promised: Ballot) {
        let mut state = self.0.lock();
        if !state.keys.contains_key(row) {
            state.mark_idle(row);
        }
        drop(state);
        self.outbid(row, promised);
    }
}

impl ProposerTable {
    /// Marks a key as idle. Evicts the longest-idle keys if idle keys together remember too many
    /// operations.
    fn mark_idle(&mut self, row: &Bytes) {
        self.idle_sequence += 1;
        let key = self.keys.entry(row.clone()).or_default();
        let operations = 1 + key.proposer.cached_count();
        (key.is_busy, key.idle) = (false, Some((self.idle_sequence, operations)));
        self.idle.insert(self.idle_sequence, row.clone());
        self.idle_operations += operations;
        while self.idle_operations > IDLE_OPERATIONS_MAX
            && let Some((_, row)) = self.idle.pop_first()
            && let Some((_, operations)) = self.keys.remove(&row).and_then(|key| key.idle)
        {
            self.idle_operations -= operations;
        }
    }
}
