//! Register clients. Each sends one request at a time, to a random node and with random settings.
//!
//! A client writes with its newest context, an old one, another client's, or none. It retries after
//! an unknown outcome, deletes keys and rewrites deleted keys. At times all clients contend for the
//! same key. All requests and responses are recorded in the history.

use std::{cell::RefCell, collections::BTreeMap, sync::Arc, time::Duration};

use atoll_antientropy::{Dot, Operation, ReadValue};
use atoll_check::{
    FailureEffect as CheckEffect, HistoryEvent, Levels, Op, RegisterOperation,
    RegisterReply as HistoryReply,
};
use atoll_ring::{ConsistencyLevel, Epoch, NodeId, Quorum, QuorumRequest};
use atoll_transport::{CallError, Transport, rng::SeededRng};
use atoll_wire::{
    Channel, Envelope, ErrorCode, Failure, GetRequest, ReadRepairMode, ReadResponse, Reply,
    Request, Role, WriteEffect, WriteRequest, WriteResponse,
};
use bytes::Bytes;

use crate::{
    cluster::{NARROW_KEYS, REPLICATION_FACTOR, WIDE_KEYS},
    profile,
    run::{COLD_KEYS, QUEUE_KEYS},
    world::{IssuedContext, SimWorld, decode_value, encode_value},
};

mod bounded;
mod rows;

use bounded::BoundedReader;

/// The first client ID on the network. All node IDs are lower.
pub const FIRST_CLIENT_ID: u32 = 1000;

/// Extra time that a client waits after its request's timeout before recording no response.
const RESPONSE_GRACE: Duration = Duration::from_millis(500);

/// A client that reads and writes registers.
pub struct RegisterClient {
    number: u32,
    rng: SeededRng,
    /// The longest pause between two requests, in milliseconds.
    pause_ms: u64,
    /// The number of requests out of four that go to the hot key. It changes occasionally.
    hot_key_share: u64,
    /// The newest epoch that the client has seen.
    epoch: Epoch,
    /// The session token of each key, if the client uses session guarantees (with R=1 and W=1).
    session_tokens: Option<BTreeMap<String, Bytes>>,
    /// True if about half of its requests use [`QUEUE_KEYS`].
    uses_queue: bool,
    /// The queue key that it has just read and will delete next.
    dequeued: Option<String>,
    /// Set if the client sends only reads with a staleness bound.
    bounded_reader: Option<BoundedReader>,
    /// True if most of its writes must be seen by such reads.
    prefers_majorities: bool,
}

/// A request that is about to be sent.
#[derive(Clone)]
struct RegisterRequest {
    key: String,
    op_kind: RegisterOperation,
    /// The coordinator to use, or `None` for a random one.
    via: Option<NodeId>,
    context_source: Option<(Op, Bytes)>,
    quorum: QuorumRequest,
    repair: ReadRepairMode,
    timeout_ms: u32,
    max_staleness_ms: Option<u32>,
}

/// The action to take after a response.
enum RetryDecision {
    Done,
    /// The request failed or its outcome is unknown, so it may be retried.
    Retry,
}

impl RegisterClient {
    /// Creates a client with the given number.
    pub fn new(number: u32, rng: SeededRng, pause_ms: u64) -> Self {
        RegisterClient {
            number,
            rng,
            pause_ms,
            hot_key_share: 0,
            epoch: Epoch(0),
            session_tokens: None,
            uses_queue: false,
            dequeued: None,
            bounded_reader: None,
            prefers_majorities: false,
        }
    }

    /// Enables session guarantees: the client sends its session token with each request.
    pub fn enable_session(&mut self, world: &RefCell<SimWorld>) {
        self.session_tokens = Some(BTreeMap::new());
        let session = self.number;
        world.borrow_mut().recorder.event(HistoryEvent::InSession { session });
    }

    /// Makes the client also write to [`QUEUE_KEYS`] and delete everything that it reads there.
    pub fn use_queue(&mut self) {
        self.uses_queue = true;
    }

    /// Makes the client send only reads with a staleness bound, about a hundred per second.
    pub fn read_with_bounds(&mut self) {
        (self.bounded_reader, self.pause_ms) = (Some(BoundedReader::default()), 30);
    }

    /// Makes most writes of the client strict majority writes, which a bounded read must reflect.
    pub fn prefer_majorities(&mut self) {
        self.prefers_majorities = true;
    }

    /// Sends requests until the run ends.
    pub async fn run(mut self, world: &RefCell<SimWorld>) {
        loop {
            let has_moving_keys = !world.borrow().moving_keys().is_empty();
            let pause = match self.rng.below(4) {
                0 => 0,
                1 => self.rng.below(4),
                _ if has_moving_keys => self.rng.below(40),
                _ => self.rng.below(self.pause_ms),
            };
            tokio::time::sleep(Duration::from_millis(pause)).await;
            if world.borrow().is_finished {
                return;
            }
            let planned = self.next_request(&world.borrow());
            if let Some(planned) = planned
                && !self.send_for_rows(world, &planned).await
            {
                let mut next = self.send(world, &planned).await;
                for _ in 0..2 {
                    if matches!(next, RetryDecision::Retry) && self.rng.happens(400) {
                        next = self.send(world, &planned).await; // retry with the same context
                    }
                }
            }
        }
    }

    /// Reads a key from all its owners, with up to three attempts.
    pub async fn read_from_all_owners(&mut self, world: &RefCell<SimWorld>, key: &str) {
        let level = |count| Some(ConsistencyLevel::Count(count));
        let owners =
            u8::try_from(world.borrow().cluster.owners(key).len()).expect("owner count fits in u8");
        let copies = world.borrow().cluster.replicas(key).min(owners);
        let has_datacenters = world.borrow().cluster.layout.has_datacenters();
        let r = if has_datacenters { Some(ConsistencyLevel::All) } else { level(copies) };
        let quorum = QuorumRequest { r, sloppy: Some(false), ..Default::default() };
        let planned = RegisterRequest {
            key: key.to_owned(),
            op_kind: RegisterOperation::Get,
            via: None,
            context_source: None,
            quorum,
            repair: ReadRepairMode::Async,
            timeout_ms: 2000,
            max_staleness_ms: None,
        };
        for _ in 0..3 {
            if matches!(self.send(world, &planned).await, RetryDecision::Done) {
                return;
            }
        }
    }

    fn next_request(&mut self, world: &SimWorld) -> Option<RegisterRequest> {
        if let Some(reader) = &mut self.bounded_reader {
            return Some(reader.next_request(&mut self.rng, world, self.number));
        }
        let mut request = self.next_counted_request(world)?;
        let (rng, cluster) = (&mut self.rng, &world.cluster);
        if cluster.layout.has_datacenters() {
            request.quorum =
                profile::draw_datacenter_quorum(rng, cluster, self.number, &request.key);
        } else if self.prefers_majorities && rng.happens(800) {
            request.quorum = QuorumRequest { sloppy: Some(false), ..QuorumRequest::default() };
        }
        Some(request)
    }

    /// Selects a request whose levels are counts, as in a cluster with one datacenter.
    fn next_counted_request(&mut self, world: &SimWorld) -> Option<RegisterRequest> {
        let rng = &mut self.rng;
        if let Some(restarted) = world.restarted_node
            && rng.happens(400)
        {
            let level = |count| Some(ConsistencyLevel::Count(count));
            let (r, sloppy) = (level(rng.choose(&[1, 1, 2])), Some(false));
            return Some(RegisterRequest {
                key: rng.choose(&world.keys),
                op_kind: RegisterOperation::Get,
                via: Some(restarted),
                context_source: None,
                quorum: QuorumRequest { r, sloppy, ..Default::default() },
                repair: ReadRepairMode::Async,
                timeout_ms: 400,
                max_staleness_ms: None,
            });
        }
        self.hot_key_share = if rng.happens(100) { rng.below(4) } else { self.hot_key_share };
        let moving = world.moving_keys();
        let uses_moving_key = !moving.is_empty() && rng.happens(700);
        let key = match rng.below(4) < self.hot_key_share {
            _ if uses_moving_key => rng.choose(&moving),
            true => world.keys[0].clone(),
            false if rng.happens(850) => {
                let hot_key_count = world.keys.iter().position(|key| key == COLD_KEYS[0]);
                rng.choose(&world.keys[..hot_key_count.expect("the run includes the cold keys")])
            }
            false => rng.choose(&COLD_KEYS).to_owned(),
        };
        // About a fifth of the requests use the bucket with fewer replicas, and as many use the one
        // with more.
        let key = match !uses_moving_key && rng.happens(200) {
            true => rng.choose(&NARROW_KEYS).to_owned(),
            false if world.cluster.is_wide && rng.happens(250) => rng.choose(&WIDE_KEYS).to_owned(),
            false => key,
        };
        let (key, queue_op) = match self.dequeued.take() {
            Some(dequeued) => (dequeued, Some(RegisterOperation::Delete)),
            None if self.uses_queue && rng.happens(400) => {
                let (key, op_kind) = (
                    rng.choose(&QUEUE_KEYS).to_owned(),
                    rng.choose(&[RegisterOperation::Put, RegisterOperation::Get]),
                );
                self.dequeued = (op_kind == RegisterOperation::Get).then(|| key.clone());
                (key, Some(op_kind))
            }
            None => (key, None),
        };
        let copies = world.cluster.replicas(&key);
        let issued = &world.issued_contexts[&key];
        let own = || issued.iter().filter(|issued| issued.session == self.number);
        let context_source = match rng.below(20) {
            _ if queue_op == Some(RegisterOperation::Delete) => Some(own().next_back()?),
            0..=10 => own().next_back(),
            11..=13 if own().next().is_some() => {
                let count = own().count() as u64;
                own().nth(rng.below(count) as usize)
            }
            14 | 15 if !issued.is_empty() => Some(&issued[rng.below(issued.len() as u64) as usize]),
            _ => None,
        };
        let context_source = context_source.map(|issued| (issued.op, issued.context.clone()));
        let op_kind = match rng.below(20) {
            0..=9 => RegisterOperation::Put,
            10..=12 if context_source.is_some() => RegisterOperation::Delete,
            _ => RegisterOperation::Get,
        };
        let op_kind = queue_op.unwrap_or(op_kind);
        // Use overlapping quorums for moving keys, to expose a coordinator that counts the wrong
        // replicas.
        let strict = uses_moving_key && rng.happens(700);
        let sloppy = rng.below(2) > 0 && !strict;
        // With fewer replicas, each one matters more.
        let n = match strict {
            _ if copies > REPLICATION_FACTOR => rng.choose(&[copies, copies, copies, 4, 3]),
            true => 3,
            false => rng.choose(&[3, 3, 3, 3, 2, 1]),
        };
        let n = n.min(copies);
        let required = match (strict, op_kind) {
            (_, RegisterOperation::Get) if copies > REPLICATION_FACTOR => {
                rng.choose(&[1, 1, 2, 2, 3])
            }
            (_, _) if copies > REPLICATION_FACTOR => rng.choose(&[5, 5, 4, 4, 3]),
            (true, RegisterOperation::Get) => rng.choose(&[2, 2, 2, 3, 3, 1]),
            (true, _) => rng.choose(&[2, 2, 2, 1, 1, 3]),
            (false, _) => rng.choose(&[1, 1, 2, 2, 3, 3]),
        };
        let required = if self.session_tokens.is_some() { 1 } else { required.min(n) };
        // Write through nodes with a stale view, and read the result through any node.
        let lagging = if strict { world.lagging_nodes() } else { Vec::new() };
        let via = match op_kind {
            RegisterOperation::Put | RegisterOperation::Delete
                if !lagging.is_empty() && rng.happens(600) =>
            {
                Some(rng.choose(&lagging))
            }
            RegisterOperation::Put | RegisterOperation::Delete if strict && rng.happens(250) => {
                world.disrupted_node.filter(|node| !world.cluster.is_removed(*node))
            }
            _ => None,
        };
        let owners = rng.choose(&[0, 0, 1, 2]).min(required);
        let durable = rng.choose(&[required, required, required, required, 1.min(required), 0]);
        let level = |count: u8| Some(ConsistencyLevel::Count(count));
        let quorum = match op_kind {
            RegisterOperation::Get => QuorumRequest {
                n: Some(n),
                r: level(required),
                pr: level(owners).filter(|_| sloppy),
                sloppy: Some(sloppy),
                ..Default::default()
            },
            RegisterOperation::Put | RegisterOperation::Delete => QuorumRequest {
                n: Some(n),
                w: level(required),
                pw: level(owners).filter(|_| sloppy),
                dw: level(durable),
                sloppy: Some(sloppy),
                ..Default::default()
            },
        };
        Some(RegisterRequest {
            key,
            op_kind,
            via,
            context_source: context_source.filter(|_| op_kind != RegisterOperation::Get),
            quorum,
            repair: rng.choose(&[
                ReadRepairMode::Async,
                ReadRepairMode::Async,
                ReadRepairMode::Blocking,
                ReadRepairMode::None,
            ]),
            timeout_ms: rng.choose(&[150, 400, 400, 1000, 1000, 3000]),
            max_staleness_ms: None,
        })
    }

    /// Sends a request and records the request and the response.
    async fn send(
        &mut self,
        world: &RefCell<SimWorld>,
        planned: &RegisterRequest,
    ) -> RetryDecision {
        let Some(quorum) = world.borrow().cluster.resolve(&planned.quorum, &planned.key) else {
            return RetryDecision::Done; // The level is unavailable while its datacenter changes.
        };
        let (op, call) = {
            let mut world = world.borrow_mut();
            let via = planned.via.unwrap_or_else(|| {
                profile::draw_coordinator(&mut self.rng, &world.cluster, &planned.quorum)
            });
            let op = world.next_op();
            let at_us = world.recorder.now_us();
            let levels = levels(&quorum, planned);
            let context_source = planned.context_source.as_ref().map(|(op, _)| *op);
            world.recorder.event(HistoryEvent::Begin {
                op,
                at_us,
                session: self.number,
                key: planned.key.clone(),
                operation: planned.op_kind,
                context_from: context_source,
                levels,
            });
            let epoch = if self.rng.happens(100) { Epoch(0) } else { self.epoch };
            let padding = if self.rng.happens(30) { 2000 } else { 0 };
            let session = self.session_tokens.as_ref();
            let session = session.map(|all| all.get(&planned.key).cloned().unwrap_or_default());
            let (bucket, key) = world.cluster.locate(&planned.key);
            // An indexed value has at most 1,024 bytes.
            let padding = if bucket.is_indexed() { padding / 2 } else { padding };
            let request = planned.request(key, op, padding, session);
            let envelope = Envelope {
                epoch,
                remaining_ms: planned.timeout_ms,
                operation: op.into(),
                bucket,
                trace: false,
                role: Role::Client,
                may_release: op.is_multiple_of(2),
            };
            let port = world.cluster.network.port(NodeId(FIRST_CLIENT_ID + self.number));
            let nodes = world.cluster.nodes();
            let next = nodes.into_iter().min_by_key(|node| (*node <= via, *node)).unwrap_or(via);
            (op, call_and_resume(port, [via, next], envelope, request))
        };
        let timeout = Duration::from_millis(planned.timeout_ms.into()) + RESPONSE_GRACE;
        let response = tokio::time::timeout(timeout, call).await;
        if let Ok(Ok((epoch, _))) = &response {
            self.epoch = self.epoch.max(*epoch);
        }
        let world = &mut world.borrow_mut();
        let staleness = match &response {
            Ok(Ok((_, Reply::Found(read)))) => read.receipt.staleness,
            _ => None,
        };
        let (reply, next) = match response {
            Ok(Ok((_, Reply::Written(stored)))) => {
                (self.on_written(world, op, planned, &quorum, stored), RetryDecision::Done)
            }
            Ok(Ok((_, Reply::Found(read)))) => {
                (self.on_read(world, op, planned, read), RetryDecision::Done)
            }
            Ok(Ok((_, Reply::Failed(failure)))) => on_failure(world, planned, &failure),
            Ok(Ok((_, other))) => panic!("unexpected reply to {:?}: {other:?}", planned.op_kind),
            Ok(Err(error)) if error.not_sent() => on_not_sent(world, planned, &error),
            Ok(Err(_)) | Err(_) => {
                world.stats.unanswered += 1;
                (HistoryReply::NoResponse, RetryDecision::Retry)
            }
        };
        let at_us = world.recorder.now_us();
        let in_memory = match &reply {
            HistoryReply::Stored { dot, .. } if quorum.dw() == 0 => Some(*dot),
            _ => None,
        };
        world.recorder.event(HistoryEvent::End { op, at_us, reply });
        if let Some(staleness) = staleness {
            world.recorder.event(HistoryEvent::ProvenAge { op, age_us: staleness.age_micros });
            world.stats.bounded_reads += 1;
            world.stats.from_one_replica += u64::from(staleness.from_one_replica);
        }
        if let Some(dot) = in_memory {
            world.track_unsynced_write(op, &planned.key, dot);
        }
        next
    }

    fn on_written(
        &mut self,
        world: &mut SimWorld,
        op: Op,
        planned: &RegisterRequest,
        quorum: &Quorum,
        stored: WriteResponse,
    ) -> HistoryReply {
        let receipt = &stored.receipt;
        world.stats.acknowledged += 1;
        let by_fallback = receipt.replicas.iter().any(|line| line.fallback_for.is_some());
        world.stats.by_fallbacks += u64::from(by_fallback);
        let owners = world.cluster.owners(&planned.key);
        let is_fallback_coordinator = !owners.contains(&NodeId(receipt.coordinator));
        world.stats.coordinated_by_fallbacks += u64::from(is_fallback_coordinator);
        let receipt_error = receipt.write_violation(quorum).map(str::to_owned);
        if receipt_error.is_some() {
            world.recorder.log(format_args!("incorrect receipt: {receipt:?}"));
        }
        let context = !stored.context.is_empty();
        if let Some(tokens) = self.session_tokens.as_mut().filter(|_| !stored.session.is_empty()) {
            tokens.insert(planned.key.clone(), stored.session);
        }
        self.record_context(world, op, &planned.key, stored.context);
        HistoryReply::Stored { dot: stored.dot, context, receipt_error }
    }

    fn on_read(
        &mut self,
        world: &mut SimWorld,
        op: Op,
        planned: &RegisterRequest,
        response: ReadResponse,
    ) -> HistoryReply {
        world.stats.reads += 1;
        let Ok(ReadValue::Register(siblings)) = ReadValue::decode(&response.reading) else {
            panic!("a get did not return a register");
        };
        let dot = |dot: &Dot| (dot.actor.node, dot.actor.incarnation, dot.counter);
        let values = siblings
            .iter()
            .map(|sibling| (decode_value(&sibling.value), dot(&sibling.dot)))
            .collect();
        let context = !response.context.is_empty();
        if let Some(tokens) = self.session_tokens.as_mut().filter(|_| !response.context.is_empty())
        {
            tokens.insert(planned.key.clone(), response.context.clone());
        }
        self.record_context(world, op, &planned.key, response.context);
        HistoryReply::Found { values, context }
    }

    fn record_context(&self, world: &mut SimWorld, op: Op, key: &str, context: Bytes) {
        if !context.is_empty() && self.bounded_reader.is_none() {
            let issued = world.issued_contexts.get_mut(key).expect("a key of this run");
            issued.push(IssuedContext { op, session: self.number, context });
        }
    }
}

impl RegisterRequest {
    fn request(&self, key: Bytes, op: Op, padding: usize, session: Option<Bytes>) -> Request {
        let context =
            self.context_source.as_ref().map(|(_, context)| context.clone()).unwrap_or_default();
        let quorum = self.quorum;
        let operation = match self.op_kind {
            RegisterOperation::Put => {
                Operation::Put { value: encode_value(op, padding), expires_ms: None }
            }
            RegisterOperation::Delete => Operation::Clear,
            RegisterOperation::Get => {
                return Request::Get(GetRequest {
                    key,
                    session,
                    quorum,
                    repair: self.repair,
                    newer_than: None,
                    max_staleness_ms: self.max_staleness_ms,
                });
            }
        };
        Request::Write(WriteRequest {
            context,
            session,
            ..WriteRequest::new(key, quorum, &operation)
        })
    }
}

/// Sends a request to the first node, and a write that this node releases to the second.
async fn call_and_resume(
    port: Arc<dyn Transport>,
    [via, next]: [NodeId; 2],
    envelope: Envelope,
    request: Request,
) -> Result<(Epoch, Reply), CallError> {
    let first = port.call(via, Channel::Request, envelope.clone(), request.clone()).await;
    if let (Request::Write(write), Ok((_, Reply::Failed(failure)))) = (request, &first)
        && let Some(resumed) = write.resumed_after(failure)
        && let stored @ Ok((_, Reply::Written(_))) =
            port.call(next, Channel::Request, envelope, Request::Write(resumed)).await
    {
        return stored;
    }
    first
}

fn levels(quorum: &Quorum, planned: &RegisterRequest) -> Levels {
    match planned.op_kind {
        RegisterOperation::Get => Levels {
            blocking: planned.repair == ReadRepairMode::Blocking,
            max_staleness_ms: planned.max_staleness_ms,
            ..Levels::for_read(quorum)
        },
        RegisterOperation::Put | RegisterOperation::Delete => Levels::for_write(quorum),
    }
}

fn on_failure(
    world: &mut SimWorld,
    planned: &RegisterRequest,
    failure: &Failure,
) -> (HistoryReply, RetryDecision) {
    let effect = match failure.effect {
        WriteEffect::NotApplied => CheckEffect::NotApplied,
        WriteEffect::Applied(count) => CheckEffect::Applied(count),
        WriteEffect::Unknown => CheckEffect::Unknown,
    };
    if planned.op_kind != RegisterOperation::Get {
        world.stats.failed += 1;
    }
    world.stats.not_satisfied += u64::from(failure.code == ErrorCode::SessionNotSatisfied);
    (HistoryReply::Failed { effect, code: failure.code.as_str().into() }, RetryDecision::Retry)
}

fn on_not_sent(
    world: &mut SimWorld,
    planned: &RegisterRequest,
    error: &CallError,
) -> (HistoryReply, RetryDecision) {
    if planned.op_kind != RegisterOperation::Get {
        world.stats.failed += 1;
    }
    (
        HistoryReply::Failed { effect: CheckEffect::NotApplied, code: error.to_string() },
        RetryDecision::Retry,
    )
}
