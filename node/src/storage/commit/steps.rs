//! Repeatable steps, which read rows without ever waiting for the disk under a lock.
//!
//! A repeatable step runs at once and reads only what is cached. At the first row that is not, the
//! step is **abandoned**: this and all its later reads fail, and its result is discarded. The row
//! is loaded on the [I/O pool](super::io_pool) with no lock held, and the step runs again from the
//! start. No value is carried over, so the repeated step sees every write and every view change
//! that happened meanwhile. With cached rows, a step runs once and each row is looked up once.
//!
//! A step must have no effects before its last read. From its first change on ([`begin_changes`]),
//! it can no longer be abandoned, and a read that misses the cache blocks. The same holds if a row
//! is evicted again before the step is repeated, so every step finishes.

use std::{
    cell::{Cell, RefCell},
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering},
    },
};

use bytes::Bytes;
use futures_util::future::{Either, ready};
use parking_lot::Mutex;
use tokio::{
    sync::oneshot,
    time::{Instant, timeout_at},
};

use super::{CommitQueue, scope_of};
use crate::{
    mutation::assert_invariant,
    storage::{Keyspace, StoreError},
};

/// The maximum number of rows loaded for one step: a record, its digest and a hint per owner.
const LOADS_MAX: usize = 16;

/// The effect of a cache miss on the current step.
#[derive(Clone, Copy, PartialEq, Eq)]
enum StepMode {
    Blocking,
    Repeatable,
    Abandoned,
}

thread_local! {
    static MODE: Cell<StepMode> = const { Cell::new(StepMode::Blocking) };
    /// The row at which the current step was abandoned.
    static MISSED: RefCell<Option<ColdRow>> = const { RefCell::new(None) };
}

/// A row that a step needs and that is not cached.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct ColdRow(Keyspace, Bytes);

/// The deadline passed while a step was waiting for the disk. The step had no effect.
pub(crate) struct DiskTimeout;

/// Declares that the current step is about to change state, so it cannot be repeated.
///
/// # Panics
/// Panics if the step was abandoned. It would act on a read error that it has ignored.
pub(crate) fn begin_changes() {
    let mode = MODE.replace(StepMode::Blocking);
    assert!(mode != StepMode::Abandoned, "a step ignored a read error and then made a change");
}

/// Fails if the current step was abandoned.
pub(super) fn check_not_abandoned() -> Result<(), StoreError> {
    match MODE.get() {
        StepMode::Abandoned => Err(StoreError("the row is not cached".into())),
        StepMode::Blocking | StepMode::Repeatable => Ok(()),
    }
}

/// Abandons the current step and fails, if the step is repeatable.
pub(super) fn abandon(space: Keyspace, row: &Bytes) -> Result<(), StoreError> {
    if MODE.get() == StepMode::Repeatable {
        MODE.set(StepMode::Abandoned);
        MISSED.set(Some(ColdRow(space, row.clone())));
    }
    check_not_abandoned()
}

impl CommitQueue {
    /// Runs a repeatable step once, in the caller's scope. Repeatable steps do not nest.
    ///
    /// # Errors
    /// The step was abandoned at this row.
    pub(crate) fn try_step<T>(&self, step: impl FnOnce() -> T) -> Result<T, ColdRow> {
        let outer = MODE.replace(StepMode::Repeatable);
        // The default mode is restored after a panic too.
        let _reset = std::mem::DropGuard::new(StepMode::Blocking, |mode| MODE.set(mode));
        assert_invariant!(outer == StepMode::Blocking, "repeatable steps do not nest");
        let result = step();
        match MODE.get() {
            StepMode::Abandoned => Err(MISSED.take().expect("an abandoned step has missed a row")),
            StepMode::Blocking | StepMode::Repeatable => Ok(result),
        }
    }

    /// Loads the rows that an abandoned step needs and repeats it. The caller continues in the same
    /// step. A read that is still queued at the deadline never reaches the disk.
    pub(crate) async fn resume_step<T>(
        &self,
        cold: ColdRow,
        deadline: Instant,
        step: impl FnMut() -> T,
    ) -> Result<T, DiskTimeout> {
        self.load_and_repeat(cold, Some(deadline), step).await
    }

    async fn load_and_repeat<T>(
        &self,
        mut cold: ColdRow,
        deadline: Option<Instant>,
        mut step: impl FnMut() -> T,
    ) -> Result<T, DiskTimeout> {
        for _ in 0..LOADS_MAX {
            let ColdRow(space, row) = cold.clone();
            let load = self.load_row(space, row);
            match deadline {
                Some(deadline) if deadline <= Instant::now() => return Err(DiskTimeout),
                Some(deadline) => timeout_at(deadline, load).await.map_err(|_| DiskTimeout)?,
                None => load.await,
            }
            match self.try_step(&mut step) {
                Ok(result) => return Ok(result),
                Err(next) if next == cold => break,
                Err(next) => cold = next,
            }
        }
        Ok(step())
    }

    /// Runs a repeatable step in the caller's scope until it completes. The caller continues in the
    /// same step.
    pub(crate) async fn run_step<T>(
        &self,
        deadline: Instant,
        mut step: impl FnMut() -> T,
    ) -> Result<T, DiskTimeout> {
        let cold = match self.try_step(&mut step) {
            Ok(result) => return Ok(result),
            Err(cold) => cold,
        };
        Box::pin(self.resume_step(cold, deadline, step)).await
    }

    /// Like `run_step`, but makes the first attempt before it returns.
    pub(crate) fn start_step<T, F: FnMut() -> T>(
        self: &Arc<Self>,
        deadline: Instant,
        mut step: F,
    ) -> impl Future<Output = Result<T, DiskTimeout>> + use<T, F> {
        match self.try_step(&mut step) {
            Ok(result) => Either::Left(ready(Ok(result))),
            Err(cold) => {
                let disk = self.clone();
                Either::Right(async move { disk.resume_step(cold, deadline, step).await })
            }
        }
    }

    /// Like `run_step`, but steps for the same key complete in the order of their calls. Otherwise
    /// a write could overtake an earlier one that is waiting for the disk.
    ///
    /// `has_waited` is shared by the steps of one request. Once it has had its turn, the request
    /// does not queue again behind later ones.
    pub(crate) async fn run_step_in_order<T>(
        &self,
        row: &Bytes,
        has_waited: &AtomicBool,
        deadline: Instant,
        mut step: impl FnMut() -> T,
    ) -> Result<T, DiskTimeout> {
        let cold = match self.turns.has_waiters(row) && !has_waited.load(Ordering::Relaxed) {
            true => None,
            false => match self.try_step(&mut step) {
                Ok(result) => return Ok(result),
                Err(cold) => Some(cold),
            },
        };
        Box::pin(async move {
            has_waited.store(true, Ordering::Relaxed);
            let (_turn, previous) = self.turns.join(row);
            if let Some(previous) = previous {
                let _ = timeout_at(deadline, previous).await.map_err(|_| DiskTimeout)?;
            }
            match cold {
                Some(cold) => self.resume_step(cold, deadline, step).await,
                None => self.run_step(deadline, step).await,
            }
        })
        .await
    }

    /// Runs a repeatable step in the partition of a data row, without a deadline. For background
    /// work.
    pub(crate) async fn in_partition<T>(&self, data_row: &Bytes, mut step: impl FnMut() -> T) -> T {
        let scope = scope_of(Keyspace::Data, data_row);
        let mut scoped = move || scope.run(&mut step);
        let cold = match self.try_step(&mut scoped) {
            Ok(result) => return result,
            Err(cold) => cold,
        };
        let repeated = Box::pin(self.load_and_repeat(cold, None, scoped)).await;
        repeated.unwrap_or_else(|DiskTimeout| unreachable!("the step has no deadline"))
    }
}

/// The keys for which ordered steps are waiting. Each step waits for the one before it.
#[derive(Default)]
pub(super) struct RowTurns {
    /// The ID of each key's last waiter, and a channel that closes when it has finished.
    last: Mutex<HashMap<Bytes, (u64, oneshot::Receiver<()>)>>,
    /// The size of `last`, which lets most steps skip the lock.
    keys: AtomicUsize,
    next_id: AtomicU64,
}

/// A step's position in the queue of its key.
struct RowTurn<'a> {
    turns: &'a RowTurns,
    row: &'a Bytes,
    id: u64,
    _finished: oneshot::Sender<()>,
}

impl RowTurns {
    fn has_waiters(&self, row: &Bytes) -> bool {
        self.keys.load(Ordering::Relaxed) > 0 && self.last.lock().contains_key(row)
    }

    /// Joins a key's queue. Also returns the channel of the preceding step, if there is one.
    fn join<'a>(&'a self, row: &'a Bytes) -> (RowTurn<'a>, Option<oneshot::Receiver<()>>) {
        let (id, (sender, receiver)) =
            (self.next_id.fetch_add(1, Ordering::Relaxed), oneshot::channel());
        let mut last = self.last.lock();
        let previous = last.insert(row.clone(), (id, receiver)).map(|(_, previous)| previous);
        self.keys.store(last.len(), Ordering::Relaxed);
        (RowTurn { turns: self, row, id, _finished: sender }, previous)
    }
}

impl Drop for RowTurn<'_> {
    fn drop(&mut self) {
        let mut last = self.turns.last.lock();
        if last.get(self.row).is_some_and(|(id, _)| *id == self.id) {
            last.remove(self.row);
            self.turns.keys.store(last.len(), Ordering::Relaxed);
        }
    }
}
