//! Records a history for the checkers of `atoll-check`, and writes it to a file.
//!
//! Workers record each request before sending it and each response on arrival. Events pass through
//! a bounded queue to a writer thread. If the disk cannot keep up, the workers block: a history
//! with gaps is useless, and the delay is visible in the latencies. A write error ends the run.
//!
//! Each value identifies the operation that wrote it ([`ValueCodec`]). Each recorded run uses new
//! keys (`bench-3f9a01cc:0000000042`), because a history must include every write to its keys.

use std::{
    cell::{Cell, RefCell},
    fs::File,
    future::pending,
    io::{self, BufWriter, Write as _},
    path::Path,
    sync::mpsc::{Receiver, SyncSender, sync_channel},
    thread::{self, JoinHandle},
    time::Duration,
};

use atoll_check::{
    FailureEffect, HistoryEvent, Levels, Op, RegisterOperation, RegisterReply, ValueCodec, convert,
    history::strong::{StrongCompletion, StrongInvocation, StrongOperation, StrongResult},
    write_event,
};
use atoll_client::{
    ContextToken, Dot, ErrorCode, GetReply, Receipt, RequestError, WriteEffect, WriteReply,
};
use atoll_ring::Quorum;
use atoll_wire::micros_u64;
use tokio::{sync::oneshot, time::Instant};

/// The destination of the events of a history.
pub trait History {
    /// Appends an event.
    fn write(&self, event: HistoryEvent);

    /// Allocates an operation ID, which is also embedded in the written value.
    fn next_op(&self) -> Op;

    /// Returns the time since the start of the history, in microseconds.
    fn now_us(&self) -> u64;

    /// Records the start of a register operation and returns its ID.
    fn begin(
        &self,
        session: u32,
        key: &[u8],
        operation: RegisterOperation,
        context_from: Option<Op>,
        levels: Levels,
    ) -> Op {
        let op = self.next_op();
        let key = String::from_utf8_lossy(key).into_owned();
        self.write(HistoryEvent::Begin {
            op,
            at_us: self.now_us(),
            session,
            key,
            operation,
            context_from,
            levels,
        });
        op
    }

    /// Records the result of a register read.
    fn end_read(&self, op: Op, response: &Result<GetReply, RequestError>) {
        let reply = match response {
            Ok(read) => RegisterReply::Found {
                values: read
                    .values
                    .iter()
                    .map(|value| (ValueCodec::decode(&value.bytes), convert::dot(&value.dot)))
                    .collect(),
                context: read.context.is_some(),
            },
            Err(error) => register_failure(error),
        };
        self.end(op, reply);
        if let Some(proof) = response.as_ref().ok().and_then(|read| read.receipt.staleness) {
            self.write(HistoryEvent::ProvenAge { op, age_us: proof.age_micros });
        }
    }

    /// Records the result of a register write, checking its receipt against the quorum.
    fn end_write(&self, op: Op, response: &Result<WriteReply, RequestError>, quorum: &Quorum) {
        let reply = match response {
            Ok(WriteReply { dot, context, receipt, .. }) => {
                stored(dot, Some(context), receipt, quorum)
            }
            Err(error) => register_failure(error),
        };
        self.end(op, reply);
    }

    /// Records the result of a register operation.
    fn end(&self, op: Op, reply: RegisterReply) {
        self.write(HistoryEvent::End { op, at_us: self.now_us(), reply });
    }

    /// Records the start of an operation on each of these strong keys, and returns their IDs.
    /// `is_atomic` makes them a transaction or a snapshot. `token` is the fencing token, or 0.
    fn begin_strong(
        &self,
        session: u32,
        parts: &[(&str, StrongOperation)],
        is_atomic: bool,
        token: u64,
    ) -> Vec<Op> {
        let ops = Vec::from_iter(parts.iter().map(|_| self.next_op()));
        for (op, (key, operation)) in ops.iter().zip(parts) {
            self.write(HistoryEvent::StrongBegin(StrongInvocation {
                op: *op,
                at_us: self.now_us(),
                session,
                key: (*key).to_owned(),
                operation: *operation,
                transaction: is_atomic.then_some(ops[0]),
                token: (token > 0).then_some(token),
            }));
        }
        ops
    }

    /// Records the result of an operation on a strong key.
    fn end_strong(&self, op: Op, reply: StrongResult) {
        self.write(HistoryEvent::StrongEnd(StrongCompletion { op, at_us: self.now_us(), reply }));
    }
}

/// A history that is written to a file.
pub struct HistoryWriter {
    sender: RefCell<Option<SyncSender<HistoryEvent>>>,
    thread: Cell<Option<JoinHandle<io::Result<()>>>>,
    started_at: Instant,
    last_op: Cell<Op>,
}

impl HistoryWriter {
    /// Creates the history file. The receiver gets the error if a later write fails.
    ///
    /// # Errors
    /// Fails if the file already exists or cannot be created.
    pub fn create(path: &Path) -> io::Result<(HistoryWriter, oneshot::Receiver<io::Error>)> {
        let file = BufWriter::with_capacity(BUFFER_BYTES, File::create_new(path)?);
        let (sender, events) = sync_channel(EVENT_QUEUE_CAPACITY);
        let (error_channel, error_rx) = oneshot::channel();
        let thread = thread::Builder::new()
            .name("history".into())
            .spawn(move || write_all(file, &events, error_channel))?;
        let writer = HistoryWriter {
            sender: RefCell::new(Some(sender)),
            thread: Cell::new(Some(thread)),
            started_at: Instant::now(),
            last_op: Cell::new(0),
        };
        Ok((writer, error_rx))
    }

    /// Returns the number of operations started.
    pub fn operation_count(&self) -> Op {
        self.last_op.get()
    }

    /// Records that a fault was injected or healed.
    pub fn fault(&self, kind: Option<String>, description: String) {
        self.write(HistoryEvent::Fault { at_us: self.now_us(), kind, description });
    }

    /// Waits until all events are written to the file.
    ///
    /// # Errors
    /// Returns the write error, if there was one.
    pub fn finish(&self) -> io::Result<()> {
        self.sender.borrow_mut().take();
        self.thread.take().map_or(Ok(()), |thread| thread.join().expect("writing does not panic"))
    }
}

impl History for HistoryWriter {
    fn next_op(&self) -> Op {
        self.last_op.update(|op| op + 1);
        self.last_op.get()
    }

    fn now_us(&self) -> u64 {
        micros_u64(self.started_at.elapsed())
    }

    fn write(&self, event: HistoryEvent) {
        if let Some(sender) = &*self.sender.borrow() {
            let _ = sender.send(event); // write errors are reported through the error channel
        }
    }
}

/// Returns the first error in writing the history. Never completes if there is none.
pub async fn wait_for_error(error_channel: oneshot::Receiver<io::Error>) -> io::Error {
    match error_channel.await {
        Ok(error) => error,
        Err(_) => pending().await, // the history was written completely
    }
}

/// Returns the history's quorum levels for a read that may have a staleness bound.
pub fn read_levels(quorum: &Quorum, max_staleness: Option<Duration>) -> Levels {
    let max_staleness_ms = max_staleness.and_then(|bound| bound.as_millis().try_into().ok());
    Levels { max_staleness_ms, ..Levels::for_read(quorum) }
}

fn write_all(
    mut file: BufWriter<File>,
    events: &Receiver<HistoryEvent>,
    error_channel: oneshot::Sender<io::Error>,
) -> io::Result<()> {
    let written = events.iter().try_for_each(|event| write_event(&mut file, &event));
    written.and_then(|()| file.flush()).map_err(|error| {
        let copy = io::Error::new(error.kind(), error.to_string());
        let _ = error_channel.send(error); // if the run has ended, `finish` reports it
        copy
    })
}

/// Returns the result of an acknowledged write, and checks its receipt against the quorum.
pub(crate) fn stored(
    dot: &Dot,
    context: Option<&ContextToken>,
    receipt: &Receipt,
    quorum: &Quorum,
) -> RegisterReply {
    let receipt_error = receipt.write_violation(quorum).map(str::to_owned);
    let context = context.filter(|token| !token.as_bytes().is_empty());
    let observed = context.and_then(|token| token.peek().ok());
    RegisterReply::Stored {
        dot: convert::dot(dot),
        context: context.is_some(),
        maybe_resent: observed.is_some_and(|observed| observed.has_cancellations()),
        receipt_error,
    }
}

pub(crate) fn register_failure(error: &RequestError) -> RegisterReply {
    let failed = |(effect, code)| RegisterReply::Failed { effect, code };
    failure(error).map_or(RegisterReply::NoResponse, failed)
}

/// Returns the result of a failed operation on one strong key.
pub fn strong_failure(error: &RequestError) -> StrongResult {
    match (error.revision(), failure(error)) {
        (Some(revision), _) => StrongResult::NotMet { revision },
        _ if error.code() == Some(ErrorCode::TokenTooOld) => StrongResult::Outdated,
        (None, Some((effect, code))) => StrongResult::Failed { effect, code },
        (None, None) => StrongResult::NoResponse,
    }
}

/// Returns the effect and the code of an error, or `None` if there was no response.
pub(crate) fn failure(error: &RequestError) -> Option<(FailureEffect, String)> {
    let effect = match error.effect() {
        WriteEffect::NotApplied => FailureEffect::NotApplied,
        WriteEffect::Applied(acks) => FailureEffect::Applied(acks),
        WriteEffect::Unknown => FailureEffect::Unknown,
    };
    let is_unanswered = matches!(error, RequestError::TimedOut { .. } | RequestError::Lost { .. });
    (!is_unanswered).then(|| (effect, error.label().into()))
}

/// The capacity of the event queue, a few MiB. Workers block when it is full.
const EVENT_QUEUE_CAPACITY: usize = 16_384;

/// The size of the file's write buffer.
const BUFFER_BYTES: usize = 256 << 10;

#[cfg(test)]
mod tests {
    use atoll_ring::QuorumRequest;

    use super::*;

    /// A strict quorum consists only of owners. A sloppy one requires `pr` or `pw` owners.
    #[test]
    fn required_owners_follow_strictness_pr_and_pw() {
        let check = |request: QuorumRequest, expected: (u8, u8)| {
            let quorum = Quorum::new(&request, 3).unwrap();
            let (read, write) = (Levels::for_read(&quorum), Levels::for_write(&quorum));
            assert_eq!((read.owners, write.owners), expected, "{request:?}");
        };
        let default = QuorumRequest::default();
        check(default, (0, 0));
        check(QuorumRequest { sloppy: Some(false), ..default }, (2, 2));
        let one = Some(atoll_ring::ConsistencyLevel::Count(1));
        check(QuorumRequest { pr: one, ..default }, (1, 0));
        check(QuorumRequest { pw: one, ..default }, (0, 1));
    }

    #[test]
    fn existing_file_is_not_overwritten() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("h.jsonl");
        std::fs::write(&path, "evidence").unwrap();
        assert!(HistoryWriter::create(&path).is_err());
        assert_eq!(std::fs::read_to_string(&path).unwrap(), "evidence");
    }

    #[test]
    fn a_full_disk_is_reported() {
        let (error_channel, mut error_rx) = oneshot::channel();
        let (sender, events) = sync_channel(10);
        sender.send(HistoryEvent::Converged { at_us: 1 }).unwrap();
        drop(sender);
        let full = File::options().write(true).open("/dev/full").unwrap();
        assert!(write_all(BufWriter::new(full), &events, error_channel).is_err());
        assert_eq!(error_rx.try_recv().unwrap().kind(), io::ErrorKind::StorageFull);
    }
}
