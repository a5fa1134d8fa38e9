//! Requests for registers, with random levels, contexts and timeouts.
//!
//! A worker writes with its newest context, an old one, another worker's, or none. It repeats
//! failed requests, deletes keys and rewrites deleted keys. At times all workers contend for the
//! same key.

use std::time::Duration;

use atoll_check::{Levels, Op, RegisterOperation, convert};
use atoll_client::{
    ConsistencyLevel, Dot, GetReply, Kind, NodeId, Operation, Options, QuorumRequest,
    ReadRepairMode, Receipt, RequestError, Session,
};
use atoll_ring::Quorum;

use crate::{
    Worker, count,
    keys::{COLD_KEYS, HOT_KEYS, IssuedContext, Key, NARROW_KEYS, QUEUE_KEYS, WIDE_KEYS},
    record, rows, written_value,
};

/// The staleness bounds in milliseconds. Clock drift matters only for the longest.
const BOUNDS_MS: [u64; 7] = [20, 50, 200, 200, 200, 1000, 10_000];

/// The events of reads that have and have not covered every acknowledged put. A stale read is a
/// violation only if the levels guarantee freshness.
pub(crate) const FRESH_READ: &str = "register reads that were fresh";
pub(crate) const STALE_READ: &str = "register reads that were stale";

/// The variant of a worker for registers.
#[derive(Clone, Copy, Default)]
pub struct RegisterHabits {
    /// It uses session guarantees, with R = 1 and W = 1.
    pub in_session: bool,
    /// About half of its requests use [`QUEUE_KEYS`], where it deletes everything that it reads.
    pub uses_queue: bool,
    /// Most of its writes are strict majority writes, which a bounded read must reflect.
    pub prefers_majorities: bool,
    /// It sends only reads with a staleness bound, which have this timeout.
    pub bounded_timeout_ms: Option<u64>,
}

/// A request that is about to be sent.
#[derive(Clone)]
pub(crate) struct RegisterRequest<'a> {
    pub key: &'a Key,
    pub operation: RegisterOperation,
    pub context: Option<IssuedContext>,
    pub options: Options,
}

/// Selects the requests of one worker.
#[derive(Default)]
struct Planner<'a> {
    habits: RegisterHabits,
    /// The number of requests out of four that go to the first key. It changes occasionally.
    hot_key_share: u64,
    /// The queue key that the worker has just read and will delete next.
    dequeued: Option<&'a Key>,
    /// The coordinator and the bound of the last bounded read.
    bounded: Option<(NodeId, u64)>,
}

pub(crate) async fn run(mut worker: Worker<'_>, habits: RegisterHabits) {
    let mut planner = Planner { habits, ..Planner::default() };
    let mut session = habits.in_session.then(|| worker.client.session());
    if habits.in_session {
        worker.declare_session();
    }
    loop {
        let below_ms = match worker.rng.below(4) {
            0 => 1,
            1 => 4,
            _ if !moving_keys(&worker).is_empty() => 40,
            _ => worker.pause_ms,
        };
        if !worker.pause_below(below_ms).await {
            return;
        }
        let Some(request) = planner.next(&mut worker) else { continue };
        if request.key.bucket.layout.sorted && session.is_none() && worker.rng.happens(600) {
            rows::send_for_rows(&mut worker, &request).await;
            continue;
        }
        let mut is_done = send(&mut worker, session.as_mut(), &request).await;
        for _ in 0..2 {
            if !is_done && worker.rng.happens(400) {
                is_done = send(&mut worker, session.as_mut(), &request).await;
            }
        }
    }
}

pub(crate) async fn read_from_all_owners(worker: &mut Worker<'_>, key: &Key) {
    let request = RegisterRequest::get(key, worker.all_owners(key));
    for _ in 0..3 {
        if send(worker, None, &request).await {
            return;
        }
    }
}

fn registers<'a>(worker: &Worker<'a>) -> Vec<&'a Key> {
    worker.workload.keys_where(|key| key.bucket.kind == Kind::Register)
}

/// Returns the registers whose owners are changing or have changed recently.
fn moving_keys<'a>(worker: &Worker<'a>) -> Vec<&'a Key> {
    let view = worker.environment.view();
    let recent_epoch = view.epoch().0.saturating_sub(3).max(1);
    worker.workload.keys_where(|key| {
        let partition = view.partition(key.token);
        key.bucket.kind == Kind::Register
            && (view.moves().contains_key(&partition)
                || view.last_changed(partition).0 > recent_epoch)
    })
}

impl<'a> Planner<'a> {
    fn next(&mut self, worker: &mut Worker<'a>) -> Option<RegisterRequest<'a>> {
        if let Some(timeout_ms) = self.habits.bounded_timeout_ms {
            return Some(self.bounded_read(worker, timeout_ms));
        }
        let mut request = self.counted_request(worker)?;
        let mut quorum = request.options.quorum;
        if self.habits.prefers_majorities && worker.rng.happens(800) {
            quorum = QuorumRequest { sloppy: Some(false), ..QuorumRequest::default() };
        }
        let is_write = request.operation != RegisterOperation::Get;
        request.options.quorum = worker.levels(quorum, request.key, is_write);
        Some(request)
    }

    /// Keeps the coordinator and the bound for about a hundred requests, so that the coordinator
    /// polls its peers and then answers alone while faults separate it from them.
    fn bounded_read(&mut self, worker: &mut Worker<'a>, timeout_ms: u64) -> RegisterRequest<'a> {
        use ConsistencyLevel::{All, EachQuorum, LocalQuorum, Quorum};
        let moving = moving_keys(worker);
        let all = registers(worker);
        let datacenter = worker.datacenter();
        let rng = &mut worker.rng;
        let (via, bound_ms) = match self.bounded.filter(|_| !rng.happens(10)) {
            Some(current) => current,
            None => (rng.choose(&worker.environment.nodes()), rng.choose(&BOUNDS_MS)),
        };
        self.bounded = Some((via, bound_ms));
        let keys = if moving.is_empty() || rng.happens(500) { all } else { moving };
        let key = rng.choose(&keys);
        let r = Some(rng.choose(&[EachQuorum, EachQuorum, EachQuorum, Quorum, LocalQuorum, All]));
        let options = Options {
            quorum: QuorumRequest { r, sloppy: Some(false), datacenter, ..Default::default() },
            via: (!rng.happens(100)).then_some(via),
            // Without read repair, a stale copy stays stale for longer.
            repair: Some(rng.choose(&[ReadRepairMode::Async, ReadRepairMode::None])),
            max_staleness: Some(Duration::from_millis(bound_ms)),
            ..key.options(timeout_ms)
        };
        RegisterRequest::get(key, options)
    }

    /// Selects a key. Returns true with it if it was selected because it is moving.
    fn key(&mut self, worker: &mut Worker<'a>) -> (&'a Key, bool) {
        let workload = worker.workload;
        let moving = moving_keys(worker);
        let rng = &mut worker.rng;
        self.hot_key_share = if rng.happens(100) { rng.below(4) } else { self.hot_key_share };
        if !moving.is_empty() && rng.happens(700) {
            return (rng.choose(&moving), true);
        }
        // About a fifth of the requests use the bucket with fewer replicas, and as many use the one
        // with more.
        let ids: &[&str] = if rng.happens(200) {
            &NARROW_KEYS
        } else if workload.find(WIDE_KEYS[0]).is_some() && rng.happens(250) {
            &WIDE_KEYS
        } else if rng.below(4) < self.hot_key_share {
            &HOT_KEYS[..1]
        } else if rng.happens(850) {
            &HOT_KEYS
        } else {
            &COLD_KEYS
        };
        (rng.choose(&workload.keys_where(|key| ids.contains(&&*key.id))), false)
    }

    /// Selects a request whose levels are counts, as in a cluster with one datacenter.
    fn counted_request(&mut self, worker: &mut Worker<'a>) -> Option<RegisterRequest<'a>> {
        use ReadRepairMode::{Async, Blocking};
        use RegisterOperation::{Delete, Get, Put};
        let weak = worker.environment.weak_nodes();
        if weak.restarted.is_some() && worker.rng.happens(400) {
            let keys = registers(worker);
            let r = count(worker.rng.choose(&[1, 1, 2]));
            let key = worker.rng.choose(&keys);
            let quorum = QuorumRequest { r, sloppy: Some(false), ..Default::default() };
            let options = Options { quorum, via: weak.restarted, ..key.options(400) };
            return Some(RegisterRequest::get(key, options));
        }
        let (key, is_moving) = self.key(worker);
        let rng = &mut worker.rng;
        let (key, queue_operation) = match self.dequeued.take() {
            Some(dequeued) => (dequeued, Some(Delete)),
            None if self.habits.uses_queue && rng.happens(400) => {
                let key = worker.workload.key(rng.choose(&QUEUE_KEYS));
                let operation = rng.choose(&[Put, Get]);
                self.dequeued = (operation == Get).then_some(key);
                (key, Some(operation))
            }
            None => (key, None),
        };
        let issued = key.issued.borrow();
        let own = Vec::from_iter(issued.iter().filter(|issued| issued.worker == worker.number));
        let context = match rng.below(20) {
            _ if queue_operation == Some(Delete) => Some(*own.last()?),
            0..=10 => own.last().copied(),
            11..=13 if !own.is_empty() => Some(rng.choose(&own)),
            14 | 15 if !issued.is_empty() => rng.pick(&issued),
            _ => None,
        };
        let operation = queue_operation.unwrap_or(match rng.below(20) {
            0..=9 => Put,
            10..=12 if context.is_some() => Delete,
            _ => Get,
        });
        // Use overlapping quorums for moving keys, to expose a coordinator that counts the wrong
        // replicas.
        let strict = is_moving && rng.happens(700);
        // Write through nodes with a stale view, and read the result through any node.
        let via = match strict && operation != Get {
            true if !weak.lagging.is_empty() && rng.happens(600) => Some(rng.choose(&weak.lagging)),
            true if rng.happens(250) => weak.disrupted,
            _ => None,
        };
        let options = Options {
            via,
            repair: Some(rng.choose(&[Async, Async, Blocking, ReadRepairMode::None])),
            ..key.options(rng.choose(&[150, 400, 400, 1000, 1000, 3000]))
        };
        let quorum = self.counted_levels(worker, key.bucket.initial_n, operation == Get, strict);
        let context = context.filter(|_| operation != Get).cloned();
        Some(RegisterRequest { key, operation, context, options: Options { quorum, ..options } })
    }

    fn counted_levels(
        &self,
        worker: &mut Worker<'_>,
        copies: u8,
        is_read: bool,
        strict: bool,
    ) -> QuorumRequest {
        let rng = &mut worker.rng;
        let is_wide = copies > 3;
        let sloppy = rng.below(2) > 0 && !strict;
        // With fewer replicas, each one matters more.
        let n = copies.min(match strict {
            _ if is_wide => rng.choose(&[copies, copies, copies, 4, 3]),
            true => 3,
            false => rng.choose(&[3, 3, 3, 3, 2, 1]),
        });
        let required = n.min(match (strict, is_read) {
            _ if self.habits.in_session => 1,
            (_, true) if is_wide => rng.choose(&[1, 1, 2, 2, 3]),
            (_, false) if is_wide => rng.choose(&[5, 5, 4, 4, 3]),
            (true, true) => rng.choose(&[2, 2, 2, 3, 3, 1]),
            (true, false) => rng.choose(&[2, 2, 2, 1, 1, 3]),
            (false, _) => rng.choose(&[1, 1, 2, 2, 3, 3]),
        });
        let owners = count(rng.choose(&[0, 0, 1, 2]).min(required)).filter(|_| sloppy);
        let dw = count(rng.choose(&[required, required, required, required, 1, 0]));
        let request = QuorumRequest { n: Some(n), sloppy: Some(sloppy), ..Default::default() };
        if is_read {
            QuorumRequest { r: count(required), pr: owners, ..request }
        } else {
            QuorumRequest { w: count(required), pw: owners, dw, ..request }
        }
    }
}

/// Sends and records a request. Returns false if it has failed and may be repeated.
async fn send(
    worker: &mut Worker<'_>,
    session: Option<&mut Session<'_>>,
    request: &RegisterRequest<'_>,
) -> bool {
    let key = request.key;
    let options = &worker.with_coordinator(&request.options);
    let Some(quorum) = worker.resolve(&options.quorum, key) else { return true };
    let op = request.begin(worker, &quorum);
    if request.operation == RegisterOperation::Get {
        let required = key.acknowledged.borrow().clone();
        let reply = match session {
            Some(session) => session.get(&key.row, options).await,
            None => worker.client.get(&key.row, options).await,
        };
        request.end_read(worker, op, &reply);
        if let Ok(GetReply { context, .. }) = &reply
            && !required.is_empty()
        {
            let covered = context.as_ref().and_then(|token| token.peek().ok()).unwrap_or_default();
            let is_fresh = required.iter().all(|dot| covered.contains(dot));
            worker.environment.count(if is_fresh { FRESH_READ } else { STALE_READ });
        }
        return reply.is_ok();
    }
    let padding = worker.environment.value_padding(&mut worker.rng);
    let change = request.change(op, padding);
    let context = request.context.as_ref().map(|issued| &issued.token);
    let reply = match session {
        Some(session) => session.change(&key.row, &change, context, options).await,
        None => worker.client.change(&key.row, &change, context, options).await,
    };
    worker.history().end_write(op, &reply, &quorum);
    worker.count("register writes acknowledged", &reply);
    let mut acknowledged = key.acknowledged.borrow_mut();
    if request.operation == RegisterOperation::Delete {
        acknowledged.clear(); // Once the tombstone is collected, no context covers the puts.
    }
    let Ok(stored) = reply else { return false };
    if request.operation == RegisterOperation::Put {
        let superseded = stored.context.peek().unwrap_or_default();
        acknowledged.retain(|dot| !superseded.contains(dot));
        acknowledged.push(stored.dot.clone());
    }
    key.issue(op, worker.number, Some(&stored.context));
    request.on_stored(worker, op, &quorum, &stored.dot, &stored.receipt);
    true
}

impl<'a> RegisterRequest<'a> {
    fn get(key: &'a Key, options: Options) -> Self {
        RegisterRequest { key, operation: RegisterOperation::Get, context: None, options }
    }

    /// Returns the change of a put or a delete.
    pub fn change(&self, op: Op, padding: usize) -> Operation {
        match self.operation {
            RegisterOperation::Put => {
                Operation::Put { value: written_value(op, padding), expires_ms: None }
            }
            RegisterOperation::Delete | RegisterOperation::Get => Operation::Clear,
        }
    }

    /// Records the start of the request.
    pub fn begin(&self, worker: &Worker<'_>, quorum: &Quorum) -> Op {
        let levels = match self.operation {
            RegisterOperation::Get => Levels {
                blocking: self.options.repair == Some(ReadRepairMode::Blocking),
                ..record::read_levels(quorum, self.options.max_staleness)
            },
            RegisterOperation::Put | RegisterOperation::Delete => Levels::for_write(quorum),
        };
        let name = self.key.name.as_bytes();
        let context_from = self.context.as_ref().map(|it| it.op);
        worker.history().begin(worker.number, name, self.operation, context_from, levels)
    }

    /// Records the result of a read.
    pub fn end_read(&self, worker: &Worker<'_>, op: Op, reply: &Result<GetReply, RequestError>) {
        worker.history().end_read(op, reply);
        worker.count("register reads", reply);
        let Ok(GetReply { context, receipt, .. }) = reply else { return };
        match receipt.staleness {
            None => self.key.issue(op, worker.number, context.as_ref()),
            Some(proof) => worker.environment.count(if proof.from_one_replica {
                "register reads with a bound, from one replica"
            } else {
                "register reads with a bound, from a quorum"
            }),
        }
    }

    /// Reports an acknowledged write whose result has been recorded.
    pub fn on_stored(
        &self,
        worker: &Worker<'_>,
        op: Op,
        quorum: &Quorum,
        dot: &Dot,
        receipt: &Receipt,
    ) {
        let environment = worker.environment;
        if receipt.replicas.iter().any(|report| report.fallback_for.is_some()) {
            environment.count("register writes that used a fallback");
        }
        if !self.key.owners(&environment.view()).contains(&NodeId(receipt.coordinator)) {
            environment.count("register writes that a fallback coordinated");
        }
        if quorum.dw() == 0 {
            environment.on_unsynced_write(op, &self.key.name, convert::dot(dot));
        }
    }
}
