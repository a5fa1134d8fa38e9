//! Requests for counters, sets, flags, maxima, LWW values and maps.
//!
//! A worker writes with the context that it received last, with another worker's, or with none. It
//! increments a counter in a session, with an operation ID, or plainly. Requests and responses are
//! recorded per field, with the exact contexts from the tokens.

use std::collections::BTreeMap;

use atoll_check::{
    HistoryEvent, Levels, Op, convert,
    history::kinds::{CrdtReply, CrdtRequest, CrdtResponse},
};
use atoll_client::{
    ContextToken, Increment, Kind, Operation, Options, QuorumRequest, ReadRepairMode, ReadReply,
    ReadValue, RequestError, Session, WriteEffect, WriteReply,
};
use atoll_ring::Quorum;
use bytes::Bytes;

use crate::{Worker, count, keys::Key, record};

mod changes;

/// The number of recent contexts from which a worker picks another worker's.
const SHARED_CONTEXTS_MAX: usize = 20;

/// Added to the number of an operation to make its operation ID. The history would otherwise
/// confuse it with the number of a session.
const FIRST_OPERATION_ID: u128 = 1 << 32;

struct TypedWorker<'a> {
    worker: Worker<'a>,
    /// If false, the session only makes increments idempotent, and most requests bypass it.
    in_session: bool,
    session: Session<'a>,
    /// The sequence number and the total that the session must have for each counter.
    totals: BTreeMap<&'a str, (u64, i64)>,
}

/// A request that is about to be sent.
struct TypedRequest<'a> {
    key: &'a Key,
    context: Option<ContextToken>,
    options: Options,
    quorum: Quorum,
}

pub(crate) async fn run(worker: Worker<'_>, in_session: bool) {
    let keys =
        worker.workload.keys_where(|key| !matches!(key.bucket.kind, Kind::Register | Kind::Strong));
    let mut session = worker.client.session();
    if in_session {
        worker.declare_session()
    } else {
        session = session.for_counting()
    }
    let mut this = TypedWorker { worker, in_session, session, totals: BTreeMap::new() };
    while this.worker.pause().await {
        let key = this.worker.rng.choose(&keys);
        let is_write = this.worker.rng.happens(600);
        let Some(request) = this.plan(key, is_write) else { continue };
        let worker = &mut this.worker;
        if key.bucket.layout.sorted && !in_session && worker.rng.happens(600) {
            send_for_set(worker, request, is_write).await;
        } else if is_write {
            this.change(request).await;
        } else {
            read(worker, in_session.then_some(&mut this.session), &request).await;
        }
    }
}

pub(crate) async fn read_from_all_owners(worker: &mut Worker<'_>, key: &Key) {
    let options = worker.all_owners(key);
    let Some(quorum) = worker.resolve(&options.quorum, key) else { return };
    let request = TypedRequest { key, context: None, options, quorum };
    for _ in 0..3 {
        if read(worker, None, &request).await {
            return;
        }
    }
}

impl<'a> TypedWorker<'a> {
    fn plan(&mut self, key: &'a Key, is_write: bool) -> Option<TypedRequest<'a>> {
        use ReadRepairMode::Async;
        let number = self.worker.number;
        let rng = &mut self.worker.rng;
        let issued = key.issued.borrow();
        let mut newest_first = issued.iter().rev().filter(|_| is_write);
        let context = match rng.below(10) {
            0..=5 => newest_first.find(|issued| issued.worker == number),
            6 => newest_first.nth(rng.index(SHARED_CONTEXTS_MAX)),
            _ => None,
        };
        let required = key.bucket.initial_n.min(if self.in_session {
            rng.choose(&[1, 1, 1, 1, 1, 2])
        } else {
            rng.choose(&[1, 2, 2, 2, 3])
        });
        let dw = count(rng.choose(&[required, required, 1]));
        let counted = QuorumRequest { sloppy: Some(rng.happens(500)), ..Default::default() };
        let counted = if is_write {
            QuorumRequest { w: count(required), dw, ..counted }
        } else {
            QuorumRequest { r: count(required), ..counted }
        };
        let mut options = key.options(rng.choose(&[150, 400, 1000, 2000]));
        options.repair = Some(rng.choose(&[Async, Async, ReadRepairMode::None]));
        options.quorum = self.worker.levels(counted, key, is_write);
        let quorum = self.worker.resolve(&options.quorum, key)?;
        Some(TypedRequest { key, context: context.map(|it| it.token.clone()), options, quorum })
    }

    async fn change(&mut self, mut request: TypedRequest<'a>) {
        let key = request.key;
        let op = self.worker.history().next_op();
        let padding = self.worker.environment.value_padding(&mut self.worker.rng);
        let change = changes::draw(&mut self.worker.rng, key, op, padding);
        let Operation::Increment(Increment::Once(by)) = change else {
            self.send(op, &request, &change, &change, self.in_session).await;
            return;
        };
        if self.in_session || self.worker.rng.happens(400) {
            let (sequence, before) = self.totals.get(&*key.id).copied().unwrap_or_default();
            let session = self.worker.number.into();
            let sequence = sequence + 1;
            let total = before + by;
            let counted = Operation::Increment(Increment::Session { session, sequence, total });
            let effect = self.send(op, &request, &change, &counted, true).await;
            let total = if effect == Some(WriteEffect::NotApplied) { before } else { total };
            self.totals.insert(&key.id, (sequence, total));
        } else if self.worker.rng.happens(500) {
            let operation = FIRST_OPERATION_ID + u128::from(op);
            request.options.operation = Some(operation);
            let counted = Operation::Increment(Increment::Identified { operation, by });
            let mut effect = self.send(op, &request, &change, &counted, false).await;
            for _ in 0..2 {
                if effect.is_some() && self.worker.rng.happens(600) {
                    let op = self.worker.history().next_op();
                    effect = self.send(op, &request, &change, &counted, false).await;
                }
            }
        } else {
            self.send(op, &request, &change, &change, false).await;
        }
    }

    /// Sends a change, and records it as `recorded`, which is the form that the client must give
    /// it. Returns its effect if it has failed.
    async fn send(
        &mut self,
        op: Op,
        request: &TypedRequest<'_>,
        change: &Operation,
        recorded: &Operation,
        through_session: bool,
    ) -> Option<WriteEffect> {
        let worker = &mut self.worker;
        let key = request.key;
        let context = request.context.as_ref();
        let options = &worker.with_failover(&request.options);
        request.begin(worker, op, key, Some(recorded));
        let reply = if through_session {
            self.session.change(&key.row, change, context, options).await
        } else {
            worker.client.change(&key.row, change, context, options).await
        };
        worker.count("writes of other kinds", &reply);
        end_write(worker, op, &reply);
        key.issue(op, worker.number, reply.as_ref().ok().map(WriteReply::session_context));
        reply.err().map(|error| error.effect())
    }
}

/// Sends and records a read. Returns true if it has succeeded.
async fn read(
    worker: &mut Worker<'_>,
    session: Option<&mut Session<'_>>,
    request: &TypedRequest<'_>,
) -> bool {
    let key = request.key;
    let op = worker.history().next_op();
    let options = &worker.with_coordinator(&request.options);
    request.begin(worker, op, key, None);
    let reply = match session {
        Some(session) => session.read(&key.row, options).await,
        None => worker.client.read(&key.row, options).await,
    };
    worker.count("reads of other kinds", &reply);
    end_read(worker, op, &reply);
    key.issue(op, worker.number, reply.as_ref().ok().and_then(|read| read.context.as_ref()));
    reply.is_ok()
}

/// Reads or changes the set whose elements are the rows of a sorted bucket of flags. The history
/// records one operation for each flag.
async fn send_for_set(worker: &mut Worker<'_>, request: TypedRequest<'_>, is_write: bool) {
    let set = request.key;
    let request = TypedRequest { context: None, ..request };
    let mut flags = worker.workload.keys_where(|key| key.bucket.name == set.bucket.name);
    flags.retain(|flag| !is_write || flag.id == set.id || worker.rng.happens(500));
    let elements = Vec::from_iter(flags.iter().map(|flag| Bytes::from(flag.sort_key.clone())));
    let (change, recorded) = if worker.rng.happens(500) {
        (Operation::Add(elements.clone()), Operation::Enable)
    } else {
        (Operation::Remove(elements.clone()), Operation::Disable)
    };
    let ops = Vec::from_iter(flags.iter().map(|flag| {
        let op = worker.history().next_op();
        request.begin(worker, op, flag, is_write.then_some(&recorded));
        op
    }));
    let options = &worker.with_coordinator(&request.options);
    if is_write {
        let reply = worker.client.change(&set.key, &change, None, options).await;
        worker.count("changes of sets of rows", &reply);
        return ops.into_iter().for_each(|op| end_write(worker, op, &reply));
    }
    let reply = worker.client.read(&set.key, options).await;
    worker.count("reads of sets of rows", &reply);
    for (op, element) in ops.into_iter().zip(&elements) {
        let as_flag = |read: ReadReply| {
            let is_on = matches!(&read.value, ReadValue::Set(all) if all.contains(element));
            ReadReply { value: ReadValue::Flag(is_on), ..read }
        };
        end_read(worker, op, &reply.clone().map(as_flag));
    }
}

impl TypedRequest<'_> {
    /// Records the start of a change of `key`, or of a read.
    fn begin(&self, worker: &Worker<'_>, op: Op, key: &Key, change: Option<&Operation>) {
        let context = self.context.as_ref().and_then(|token| token.peek().ok());
        let (updates, levels) = match change {
            Some(change) => {
                (convert::to_updates(change, key.bucket.kind), Levels::for_write(&self.quorum))
            }
            None => (Vec::new(), Levels::for_read(&self.quorum)),
        };
        worker.history().write(HistoryEvent::CrdtBegin(CrdtRequest {
            op,
            at_us: worker.history().now_us(),
            session: worker.number,
            key: key.name.clone(),
            updates,
            context: context.as_ref().map(convert::to_ranges),
            levels,
        }));
    }
}

fn end_write(worker: &Worker<'_>, op: Op, reply: &Result<WriteReply, RequestError>) {
    end(
        worker,
        op,
        reply.as_ref().map(|stored| CrdtReply::Stored { dot: convert::dot(&stored.dot) }),
    );
}

fn end_read(worker: &Worker<'_>, op: Op, reply: &Result<ReadReply, RequestError>) {
    let found = |read: &ReadReply| {
        // Without a token, the key was never written.
        let context = read.context.as_ref().and_then(|token| token.peek().ok()).unwrap_or_default();
        let fields = convert::to_fields(&read.value);
        CrdtReply::Found { fields, context: convert::to_ranges(&context) }
    };
    end(worker, op, reply.as_ref().map(found));
}

fn end(worker: &Worker<'_>, op: Op, reply: Result<CrdtReply, &RequestError>) {
    let reply = reply.unwrap_or_else(|error| match record::failure(error) {
        Some((effect, code)) => CrdtReply::Failed { effect, code },
        None => CrdtReply::NoResponse,
    });
    let at_us = worker.history().now_us();
    worker.history().write(HistoryEvent::CrdtEnd(CrdtResponse { op, at_us, reply }));
}
