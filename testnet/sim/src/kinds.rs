//! Clients for counters, sets, flags, maxima, LWW values and maps.
//!
//! A client writes with the context it read last, with another client's context, or with none.
//! Counters are incremented with counter sessions, and an increment with an unknown outcome is
//! retried on another node under the same sequence number. Every second client uses session
//! guarantees: mostly R=1 and W=1, changing coordinators and sending its session token. Requests
//! and responses are recorded in the history per field, with the exact contexts from the tokens.

use std::{cell::RefCell, collections::BTreeMap, time::Duration};

use atoll_antientropy::{GcWatermark, Increment, Kind, Operation, ReadValue};
use atoll_check::{
    FailureEffect as CheckEffect, HistoryEvent, Levels, Op,
    convert::{to_fields, to_ranges, to_updates},
    generator::{self, ChangeGenerator, SessionCounters},
    history::kinds::{CrdtReplicaState, CrdtReply, CrdtRequest, CrdtResponse},
};
use atoll_ring::{ConsistencyLevel, Epoch, NodeId, Quorum, QuorumRequest};
use atoll_transport::rng::SeededRng;
use atoll_wire::{
    Channel, Envelope, ErrorCode, Failure, GetRequest, ReadRepairMode, Reply, Request, Role,
    WriteEffect, WriteRequest,
};
use bytes::Bytes;

use crate::{
    cluster::RowContent,
    profile,
    session::FIRST_CLIENT_ID,
    world::{SimWorld, decode_value, encode_value},
};

/// The number of these clients in a run.
pub const CLIENTS: u32 = 4;

/// The keys used. The first counter receives only positive increments, which allows stricter checks
/// on its reads. The second map has only fields that can be cleared.
const KEYS: [&str; 9] =
    ["counter/up", "counter/a", "set/a", "set/b", "flag/a", "max/a", "lww/a", "map/a", "map/b"];

/// Extra time that a client waits after its request's timeout.
const RESPONSE_GRACE: Duration = Duration::from_millis(500);

/// The number of context tokens per key that are retained for use by other clients.
const TOKENS_MAX: usize = 20;

/// Creates the clients, numbered after `first`, and registers their keys with the run.
pub fn clients(world: &mut SimWorld, rng: &mut SeededRng, first: u32) -> Vec<TypedClient> {
    world.typed_keys = KEYS.map(str::to_owned).to_vec();
    let pause_ms = rng.choose(&[150, 500, 1500]);
    let clients = (0..CLIENTS).map(|index| {
        let in_session = index % 2 == 1;
        let number = first + 1 + index;
        if in_session {
            world.recorder.event(HistoryEvent::InSession { session: number });
        }
        TypedClient::new(number, in_session, rng.split(), pause_ms)
    });
    clients.collect()
}

/// A client for kinds other than registers.
pub struct TypedClient {
    number: u32,
    in_session: bool,
    rng: SeededRng,
    pause_ms: u64,
    epoch: Epoch,
    /// The newest token by key.
    latest_tokens: BTreeMap<String, Bytes>,
    session_counters: SessionCounters,
}

/// The outcome of a request.
#[derive(Clone, Copy, PartialEq, Eq)]
enum TypedOutcome {
    Done,
    NotApplied,
    Unknown,
}

/// The parameters of a request for one key.
struct TypedRequest {
    key: String,
    /// The operation, or `None` for a read.
    change: Option<Operation>,
    context: Bytes,
    quorum: QuorumRequest,
    repair: ReadRepairMode,
    timeout_ms: u32,
}

impl TypedClient {
    fn new(number: u32, in_session: bool, rng: SeededRng, pause_ms: u64) -> Self {
        let (latest_tokens, session_counters) = (BTreeMap::new(), SessionCounters::new());
        TypedClient {
            number,
            in_session,
            rng,
            pause_ms,
            epoch: Epoch(0),
            latest_tokens,
            session_counters,
        }
    }

    /// Sends requests until the run ends.
    pub async fn run(mut self, world: &RefCell<SimWorld>) {
        loop {
            let pause = if self.rng.below(3) == 0 { 3 } else { self.pause_ms };
            tokio::time::sleep(Duration::from_millis(self.rng.below(pause))).await;
            if world.borrow().is_finished {
                return;
            }
            let key = self.rng.choose(&KEYS).to_owned();
            if self.rng.happens(400) {
                let planned = self.build_request(&world.borrow(), key, None);
                self.send(world, &planned).await;
            } else {
                self.change(world, key).await;
            }
        }
    }

    /// Updates a key. An increment with an unknown outcome may be retried on another node.
    async fn change(&mut self, world: &RefCell<SimWorld>, key: String) {
        let before = self.session_counters.get(&key).copied().unwrap_or_default();
        let op = world.borrow_mut().next_op();
        let change = self.random_operation(&key, op);
        let is_session_increment =
            matches!(&change, Operation::Increment(Increment::Session { .. }));
        let planned = self.build_request(&world.borrow(), key.clone(), Some(change));
        let mut outcome = self.send_with_id(world, &planned, op).await;
        for _ in 0..2 {
            if is_session_increment && outcome == TypedOutcome::Unknown && self.rng.happens(600) {
                outcome = match self.send(world, &planned).await {
                    TypedOutcome::Done => TypedOutcome::Done,
                    // the first attempt may have been applied
                    TypedOutcome::NotApplied | TypedOutcome::Unknown => TypedOutcome::Unknown,
                };
            }
        }
        if is_session_increment && outcome == TypedOutcome::NotApplied {
            self.session_counters.entry(key).or_default().1 = before.1; // sequence numbers are not reused
        }
    }

    fn build_request(
        &mut self,
        world: &SimWorld,
        key: String,
        change: Option<Operation>,
    ) -> TypedRequest {
        let rng = &mut self.rng;
        let tokens = world.tokens.get(&key).filter(|tokens| !tokens.is_empty());
        let context = match (rng.below(10), tokens) {
            (0..=5, _) => self.latest_tokens.get(&key).cloned(),
            (6, Some(tokens)) => Some(rng.choose(tokens)),
            _ => None,
        };
        let required = match self.in_session {
            true => rng.choose(&[1, 1, 1, 1, 1, 2]),
            false => rng.choose(&[1, 2, 2, 2, 3]),
        };
        let sloppy = rng.below(2) > 0;
        let level = |count: u8| Some(ConsistencyLevel::Count(count));
        let quorum = match &change {
            None => {
                QuorumRequest { r: level(required), sloppy: Some(sloppy), ..Default::default() }
            }
            Some(_) => QuorumRequest {
                w: level(required),
                dw: level(rng.choose(&[required, required, 1])),
                sloppy: Some(sloppy),
                ..Default::default()
            },
        };
        let quorum = match world.cluster.layout.has_datacenters() {
            true => profile::draw_datacenter_quorum(rng, &world.cluster, self.number, &key),
            false => quorum,
        };
        TypedRequest {
            key,
            context: change.as_ref().and(context).unwrap_or_default(),
            change,
            quorum,
            repair: rng.choose(&[
                ReadRepairMode::Async,
                ReadRepairMode::Async,
                ReadRepairMode::None,
            ]),
            timeout_ms: rng.choose(&[150, 400, 1000, 2000]),
        }
    }

    /// Returns a random operation that is valid for the key's kind.
    fn random_operation(&mut self, key: &str, op: Op) -> Operation {
        let kind = key_kind(key);
        let has_maximum = key == "map/a";
        if kind == Kind::Map && self.rng.happens(30) && !has_maximum {
            return Operation::Clear;
        }
        let mut changes = ChangeGenerator { client: self, op, key, has_maximum };
        match key {
            "counter/up" => changes.increment(1),
            _ => changes.for_kind(kind),
        }
    }

    async fn send(&mut self, world: &RefCell<SimWorld>, planned: &TypedRequest) -> TypedOutcome {
        let op = world.borrow_mut().next_op();
        self.send_with_id(world, planned, op).await
    }

    /// Sends a request to a random node and records the request and the response.
    async fn send_with_id(
        &mut self,
        world: &RefCell<SimWorld>,
        planned: &TypedRequest,
        op: Op,
    ) -> TypedOutcome {
        let Some(quorum) = world.borrow().cluster.resolve(&planned.quorum, &planned.key) else {
            return TypedOutcome::NotApplied; // The level is unavailable while its datacenter changes.
        };
        let session = self
            .in_session
            .then(|| self.latest_tokens.get(&planned.key).cloned().unwrap_or_default());
        let call = {
            let world = &mut world.borrow_mut();
            let via = profile::draw_coordinator(&mut self.rng, &world.cluster, &planned.quorum);
            let (bucket, key) = world.cluster.locate(&planned.key);
            let kind = key_kind(&planned.key);
            let updates = planned.change.as_ref().map(|change| to_updates(change, kind));
            let context = world.cluster.decode_context(&planned.key, &planned.context);
            let invocation = CrdtRequest {
                op,
                at_us: world.recorder.now_us(),
                session: self.number,
                key: planned.key.clone(),
                updates: updates.unwrap_or_default(),
                context: context.as_ref().map(to_ranges),
                levels: levels(&quorum, planned),
            };
            world.recorder.event(HistoryEvent::CrdtBegin(invocation));
            let (epoch, remaining_ms, operation) = (self.epoch, planned.timeout_ms, op.into());
            let envelope = Envelope {
                epoch,
                remaining_ms,
                operation,
                bucket,
                trace: false,
                role: Role::Client,
                may_release: false,
            };
            let request = match &planned.change {
                None => Request::Get(GetRequest {
                    key,
                    session,
                    quorum: planned.quorum,
                    repair: planned.repair,
                    newer_than: None,
                    max_staleness_ms: None,
                }),
                Some(change) => {
                    let context = planned.context.clone();
                    Request::Write(WriteRequest {
                        context,
                        session,
                        ..WriteRequest::new(key, planned.quorum, change)
                    })
                }
            };
            let port = world.cluster.network.port(NodeId(FIRST_CLIENT_ID + self.number));
            port.call(via, Channel::Request, envelope, request)
        };
        let timeout = Duration::from_millis(planned.timeout_ms.into()) + RESPONSE_GRACE;
        let response = tokio::time::timeout(timeout, call).await;
        let world = &mut world.borrow_mut();
        let (reply, outcome) = match response {
            Ok(Ok((epoch, reply))) => {
                self.epoch = self.epoch.max(epoch);
                self.on_reply(world, planned, reply)
            }
            Ok(Err(error)) if error.not_sent() => {
                let code = error.to_string();
                (
                    CrdtReply::Failed { effect: CheckEffect::NotApplied, code },
                    TypedOutcome::NotApplied,
                )
            }
            Ok(Err(_)) | Err(_) => (CrdtReply::NoResponse, TypedOutcome::Unknown),
        };
        let at_us = world.recorder.now_us();
        world.recorder.event(HistoryEvent::CrdtEnd(CrdtResponse { op, at_us, reply }));
        outcome
    }

    fn on_reply(
        &mut self,
        world: &mut SimWorld,
        planned: &TypedRequest,
        reply: Reply,
    ) -> (CrdtReply, TypedOutcome) {
        match reply {
            Reply::Written(stored) => {
                world.stats.typed_writes += 1;
                let token = match self.in_session {
                    true => stored.session,
                    false => stored.context,
                };
                self.record_token(world, &planned.key, token);
                (CrdtReply::Stored { dot: stored.dot }, TypedOutcome::Done)
            }
            Reply::Found(response) => {
                world.stats.typed_reads += 1;
                let read_value = ReadValue::decode(&response.reading).expect("valid read value");
                let context = world.cluster.decode_context(&planned.key, &response.context);
                let context = context.unwrap_or_default();
                self.record_token(world, &planned.key, response.context);
                let values = to_fields(&read_value, decode_value);
                (
                    CrdtReply::Found { fields: values, context: to_ranges(&context) },
                    TypedOutcome::Done,
                )
            }
            Reply::Failed(failure) => self.on_failure(world, &failure),
            other => panic!("unexpected reply for {}: {other:?}", planned.key),
        }
    }

    fn on_failure(&self, world: &mut SimWorld, failure: &Failure) -> (CrdtReply, TypedOutcome) {
        let (effect, outcome) = match failure.effect {
            WriteEffect::NotApplied => (CheckEffect::NotApplied, TypedOutcome::NotApplied),
            WriteEffect::Applied(count) => (CheckEffect::Applied(count), TypedOutcome::Unknown),
            WriteEffect::Unknown => (CheckEffect::Unknown, TypedOutcome::Unknown),
        };
        world.stats.not_satisfied += u64::from(failure.code == ErrorCode::SessionNotSatisfied);
        (CrdtReply::Failed { effect, code: failure.code.as_str().into() }, outcome)
    }

    fn record_token(&mut self, world: &mut SimWorld, key: &str, token: Bytes) {
        if token.is_empty() {
            return;
        }
        let tokens = world.tokens.entry(key.to_owned()).or_default();
        if tokens.len() == TOKENS_MAX {
            tokens.remove(0);
        }
        tokens.push(token.clone());
        self.latest_tokens.insert(key.to_owned(), token);
    }
}

impl generator::WorkloadClient for TypedClient {
    const ELEMENT_LIFETIME: u64 = 60;

    fn below(&mut self, end: u64) -> u64 {
        self.rng.below(end)
    }

    fn value(&mut self, op: Op) -> Bytes {
        encode_value(op, 0)
    }

    fn session_counters(&mut self) -> (u32, &mut SessionCounters) {
        (self.number, &mut self.session_counters)
    }
}

/// Reads a key from all its owners, with up to three attempts. `seed` selects the coordinators.
pub async fn read(world: &RefCell<SimWorld>, key: &str, number: u32, seed: u64) {
    let mut client = TypedClient::new(number, false, SeededRng::from_seed(seed), 1);
    let quorum =
        QuorumRequest { r: Some(ConsistencyLevel::All), sloppy: Some(false), ..Default::default() };
    let (key, repair) = (key.to_owned(), ReadRepairMode::Async);
    let planned =
        TypedRequest { key, change: None, context: Bytes::new(), quorum, repair, timeout_ms: 2000 };
    for _ in 0..3 {
        if client.send(world, &planned).await == TypedOutcome::Done {
            return;
        }
    }
}

/// Reads every key of the kinds other than registers.
pub async fn read_all(world: &RefCell<SimWorld>, number: u32) {
    let keys = world.borrow().typed_keys.clone();
    for key in keys {
        read(world, &key, number, number.into()).await;
    }
}

/// Describes a node's stored copy of a key for the history.
pub fn replica_dump(
    node: NodeId,
    key: String,
    owner: bool,
    content: &RowContent,
    watermark: &GcWatermark,
) -> CrdtReplicaState {
    let (readable, digest, values, context) = match content {
        RowContent::Damaged => (false, 0, Vec::new(), Vec::new()),
        RowContent::State(state) => {
            let hash = blake3::hash(&state.encode());
            let digest = *hash.as_bytes().first_chunk().expect("32 bytes");
            let context = atoll_check::convert::context_with_watermark(state.context(), watermark);
            (true, u64::from_le_bytes(digest), to_fields(&state.read(0), decode_value), context)
        }
    };
    CrdtReplicaState { node: node.0, key, owner, readable, digest, fields: values, context }
}

/// Returns the kind named by the key's prefix. A key without a prefix is a register.
pub fn key_kind(key: &str) -> Kind {
    let Some((kind_name, _)) = key.split_once('/') else { return Kind::Register };
    kind_name.parse().expect("a kind")
}

fn levels(quorum: &Quorum, planned: &TypedRequest) -> Levels {
    planned.change.as_ref().map_or_else(|| Levels::for_read(quorum), |_| Levels::for_write(quorum))
}
