//! Clients for strong keys. They issue conditional puts, increments and transactions, and retry on
//! other nodes with the same operation ID until the outcome is known or they give up.

use std::{cell::RefCell, time::Duration};

use atoll_antientropy::ReadValue;
use atoll_check::{
    FailureEffect as CheckEffect, HistoryEvent, Op,
    generator::strong::{self as generator, ObservedState},
    history::strong::{
        StrongCompletion, StrongInvocation, StrongOperation, StrongPrecondition, StrongResult,
    },
};
use atoll_ring::{Epoch, NodeId, QuorumRequest};
use atoll_transport::CallError;
use atoll_transport::rng::SeededRng;
use atoll_wire::{
    Channel, Envelope, ErrorCode, Failure, GetRequest, ManyReply, ReadRepairMode, Reply, Request,
    Role, StrongWrite, TransactRequest, TransactionPart, WriteEffect, WriteRequest,
};
use bytes::Bytes;

use crate::{session::FIRST_CLIENT_ID, world::SimWorld};

mod rows;

/// The number of strong-key clients in a run.
pub const CLIENTS: u32 = 3;

/// The keys used. The last one is only incremented.
const KEYS: [&str; 3] = ["strong/a", "strong/b", "strong/n"];

/// A key that one client writes, deletes and then only reads until its tombstone is collected.
const COLLECTED_KEY: &str = "strong/c";

/// Extra time that a client waits after its request's timeout.
const RESPONSE_GRACE: Duration = Duration::from_millis(500);

/// The maximum number of attempts per request.
const MAX_ATTEMPTS: u32 = 4;

/// Creates the clients, numbered from `first`, and registers their keys with the run.
pub fn clients(world: &mut SimWorld, rng: &mut SeededRng, first: u32) -> Vec<StrongClient> {
    world.strong_keys = KEYS.into_iter().chain([COLLECTED_KEY]).map(str::to_owned).collect();
    let pause_ms = rng.choose(&[60, 300, 1200]);
    (0..CLIENTS).map(|index| StrongClient::new(first + index, rng.split(), pause_ms)).collect()
}

/// A client for strong keys.
pub struct StrongClient {
    number: u32,
    rng: SeededRng,
    pause_ms: u64,
    epoch: Epoch,
    /// The context token from the latest response.
    progress_token: Bytes,
    /// The most recently observed key and its state.
    last: Option<(String, ObservedState)>,
    /// The coordinator to use, or `None` for a random one.
    pinned_node: Option<NodeId>,
    /// The fencing token of the lock that the client holds.
    pub(crate) token: Option<u64>,
}

/// The result of one attempt: a definite or an unknown outcome.
enum AttemptOutcome {
    Known(StrongResult),
    Unknown(StrongResult),
}

impl StrongClient {
    pub(crate) fn new(number: u32, rng: SeededRng, pause_ms: u64) -> Self {
        let (epoch, progress_token) = (Epoch(0), Bytes::new());
        StrongClient {
            number,
            rng,
            pause_ms,
            epoch,
            progress_token,
            last: None,
            pinned_node: None,
            token: None,
        }
    }

    /// Sends requests until the run ends.
    pub async fn run(mut self, world: &RefCell<SimWorld>) {
        let cycles_key =
            self.number.is_multiple_of(CLIENTS) && world.borrow().cluster.gc_period.is_some();
        let mut was_written = false;
        loop {
            let pause = if self.rng.below(3) == 0 { 3 } else { self.pause_ms };
            tokio::time::sleep(Duration::from_millis(self.rng.below(pause))).await;
            if world.borrow().is_finished {
                return;
            }
            if world.borrow().cluster.has_rows && self.rng.happens(300) {
                self.read_page(world).await;
                continue;
            }
            if cycles_key && self.rng.happens(400) {
                self.cycle_collected_key(world, &mut was_written).await;
                continue;
            }
            if self.rng.happens(300) {
                self.transact(world).await;
                continue;
            }
            let key = self.rng.choose(&KEYS).to_owned();
            let observed = self
                .last
                .as_ref()
                .filter(|(last_key, _)| *last_key == key)
                .map(|(_, observed)| *observed);
            let strong_op =
                generator::random_operation(key == KEYS[2], observed, |end| self.rng.below(end));
            self.execute(world, &key, strong_op).await;
        }
    }

    /// Reads [`COLLECTED_KEY`], deletes it if it has a value, and writes it if it has no record.
    async fn cycle_collected_key(&mut self, world: &RefCell<SimWorld>, was_written: &mut bool) {
        let next = match self.execute(world, COLLECTED_KEY, StrongOperation::Get).await {
            Some(StrongResult::Found { revision: 0, .. }) => {
                world.borrow_mut().stats.strong_collected += u64::from(std::mem::take(was_written));
                StrongOperation::Put(StrongPrecondition::Revision(0))
            }
            Some(StrongResult::Found { value: Some(_), .. }) => {
                *was_written = true;
                StrongOperation::Delete(StrongPrecondition::Always)
            }
            _ => return,
        };
        self.execute(world, COLLECTED_KEY, next).await;
    }

    /// Sends a request, retrying until its outcome is known or the attempts are exhausted. Returns
    /// the outcome if it is known.
    pub(crate) async fn execute(
        &mut self,
        world: &RefCell<SimWorld>,
        key: &str,
        strong_op: StrongOperation,
    ) -> Option<StrongResult> {
        let op = {
            let world = &mut world.borrow_mut();
            let (op, at_us) = (world.next_op(), world.recorder.now_us());
            let (session, key, token) = (self.number, key.to_owned(), self.token);
            let invocation = StrongInvocation {
                op,
                at_us,
                session,
                key,
                operation: strong_op,
                transaction: None,
                token,
            };
            world.recorder.event(HistoryEvent::StrongBegin(invocation));
            op
        };
        let progress_token = self.progress_token.clone(); // all attempts send the same token
        let mut reply = StrongResult::NoResponse;
        let mut is_known = false;
        for attempt in 0..MAX_ATTEMPTS {
            match self.send(world, op, key, strong_op, &progress_token, attempt > 0).await {
                AttemptOutcome::Known(history_reply) => {
                    (reply, is_known) = (history_reply, true);
                    break;
                }
                AttemptOutcome::Unknown(history_reply) => reply = history_reply,
            }
            if self.rng.happens(200) {
                break;
            }
        }
        if let Some(observed) = ObservedState::from_reply(op, strong_op, &reply) {
            self.last = Some((key.to_owned(), observed));
        }
        let world = &mut world.borrow_mut();
        let at_us = world.recorder.now_us();
        let outcome = is_known.then(|| reply.clone());
        world.recorder.event(HistoryEvent::StrongEnd(StrongCompletion { op, at_us, reply }));
        outcome
    }

    async fn send(
        &mut self,
        world: &RefCell<SimWorld>,
        op: Op,
        name: &str,
        strong_op: StrongOperation,
        progress_token: &Bytes,
        is_retry: bool,
    ) -> AttemptOutcome {
        let key = world.borrow().cluster.locate(name).1;
        let request = request(op, key, strong_op, self.token, progress_token, is_retry);
        match self.call(world, op, name, request).await {
            Some(Ok((epoch, reply))) => {
                self.epoch = self.epoch.max(epoch);
                self.on_reply(&mut world.borrow_mut(), reply, is_retry)
            }
            Some(Err(error)) if error.not_sent() && !is_retry => {
                AttemptOutcome::Known(StrongResult::Failed {
                    effect: CheckEffect::NotApplied,
                    code: error.to_string(),
                })
            }
            Some(Err(_)) | None => AttemptOutcome::Unknown(StrongResult::NoResponse),
        }
    }

    /// Runs a transaction, retrying until its outcome is known or the attempts are exhausted.
    async fn transact(&mut self, world: &RefCell<SimWorld>) {
        let mut keys = KEYS.to_vec();
        keys.swap(0, self.rng.below(3) as usize);
        keys.truncate(2 + self.rng.below(2) as usize);
        let (mut parts, mut ops) = (Vec::new(), Vec::new());
        for key in keys {
            let observed = self
                .last
                .as_ref()
                .filter(|(last_key, _)| *last_key == key)
                .map(|(_, observed)| *observed);
            let strong_op = generator::random_transaction_part(key == KEYS[2], observed, |end| {
                self.rng.below(end)
            });
            let world = &mut world.borrow_mut();
            let (op, at_us) = (world.next_op(), world.recorder.now_us());
            ops.push(op);
            let (session, transaction) = (self.number, Some(ops[0]));
            let invocation = StrongInvocation {
                op,
                at_us,
                session,
                key: key.to_owned(),
                operation: strong_op,
                transaction,
                token: None,
            };
            world.recorder.event(HistoryEvent::StrongBegin(invocation));
            let operation = generator::to_operation(op.cast_signed(), strong_op);
            parts.push(TransactionPart {
                key: world.cluster.locate(key).1,
                condition: generator::to_condition(strong_op),
                token: 0,
                ttl_ms: None,
                operation: operation.map_or_else(Bytes::new, |change| change.encode().into()),
            });
        }
        let progress_token = self.progress_token.clone();
        let mut results = vec![StrongResult::NoResponse; parts.len()];
        for attempt in 0..MAX_ATTEMPTS {
            let request = Request::Transact(TransactRequest {
                in_order: ops[0].is_multiple_of(2),
                ..TransactRequest::new(progress_token.clone(), attempt > 0, &parts)
            });
            match self.call(world, ops[0], KEYS[0], request).await {
                Some(Ok((epoch, Reply::Many(replies)))) => {
                    self.epoch = self.epoch.max(epoch);
                    world.borrow_mut().stats.transactions += 1;
                    results = self.transaction_results(&replies);
                    break;
                }
                Some(Ok((_, Reply::Failed(failure)))) => {
                    let is_certain = attempt == 0 || failure.code.is_outcome();
                    let is_not_applied = failure.effect == WriteEffect::NotApplied && is_certain;
                    let effect =
                        if is_not_applied { CheckEffect::NotApplied } else { CheckEffect::Unknown };
                    results
                        .fill(StrongResult::Failed { effect, code: failure.code.as_str().into() });
                    if is_not_applied {
                        break;
                    }
                }
                Some(Ok((_, other))) => panic!("unexpected reply to a transaction: {other:?}"),
                Some(Err(_)) | None => results.fill(StrongResult::NoResponse),
            }
            if self.rng.happens(200) {
                break;
            }
        }
        let world = &mut world.borrow_mut();
        let at_us = world.recorder.now_us();
        for (op, reply) in ops.into_iter().zip(results) {
            world.recorder.event(HistoryEvent::StrongEnd(StrongCompletion { op, at_us, reply }));
        }
    }

    /// Returns the result for each key of a committed transaction.
    fn transaction_results(&mut self, replies: &ManyReply) -> Vec<StrongResult> {
        let to_result = |reply| {
            let Reply::Written(stored) = reply else {
                let code = "result no longer available".into();
                return StrongResult::Failed { effect: CheckEffect::Unknown, code };
            };
            self.progress_token = stored.context;
            let commit = stored.receipt.consensus.expect("the key is strong");
            match commit.previous_revision {
                Some(before) => {
                    StrongResult::Done { revision: commit.revision, before, sum: commit.sum }
                }
                None => StrongResult::Met { revision: commit.revision },
            }
        };
        replies.decode_replies().expect("valid replies").into_iter().map(to_result).collect()
    }

    /// Sends a request for a key. Returns `None` on a timeout.
    async fn call(
        &mut self,
        world: &RefCell<SimWorld>,
        op: Op,
        name: &str,
        request: Request,
    ) -> Option<Result<(Epoch, Reply), CallError>> {
        let timeout_ms = self.rng.choose(&[150, 400, 1000, 2000]);
        let call = {
            let world = &mut world.borrow_mut();
            let nodes = world.cluster.nodes();
            let via = self.pinned_node.unwrap_or_else(|| self.rng.choose(&nodes));
            let (bucket, _) = world.cluster.locate(name);
            let envelope = Envelope {
                epoch: self.epoch,
                remaining_ms: timeout_ms,
                operation: op.into(),
                bucket,
                trace: false,
                role: Role::Client,
                may_release: false,
            };
            let port = world.cluster.network.port(NodeId(FIRST_CLIENT_ID + self.number));
            port.call(via, Channel::Request, envelope, request)
        };
        let timeout = Duration::from_millis(timeout_ms.into()) + RESPONSE_GRACE;
        tokio::time::timeout(timeout, call).await.ok()
    }

    fn on_reply(&mut self, world: &mut SimWorld, reply: Reply, is_retry: bool) -> AttemptOutcome {
        match reply {
            Reply::Written(stored) => {
                world.stats.strong_writes += 1;
                self.progress_token = stored.context;
                let commit = stored.receipt.consensus.expect("the key is strong");
                AttemptOutcome::Known(StrongResult::Done {
                    revision: commit.revision,
                    before: commit.previous_revision.expect("a write has a previous revision"),
                    sum: commit.sum,
                })
            }
            Reply::Found(response) => {
                world.stats.strong_reads += 1;
                self.progress_token = response.context;
                let read_value = ReadValue::decode(&response.reading).expect("valid read value");
                let ReadValue::Strong { revision, value, .. } = read_value else {
                    panic!("unexpected value for a strong key: {read_value:?}")
                };
                let value = value.map(|value| generator::decode_number(&value));
                AttemptOutcome::Known(StrongResult::Found { revision, value })
            }
            Reply::Failed(failure) => failure_outcome(*failure, is_retry),
            other => panic!("unexpected reply for a strong key: {other:?}"),
        }
    }
}

/// Classifies a failure. "Not applied" on a retry does not rule out that an earlier attempt was
/// applied.
fn failure_outcome(failure: Failure, is_retry: bool) -> AttemptOutcome {
    if failure.code == ErrorCode::ConditionNotMet {
        let commit = failure.receipt.and_then(|receipt| receipt.consensus);
        return AttemptOutcome::Known(StrongResult::NotMet {
            revision: commit.expect("the receipt contains the current revision").revision,
        });
    }
    if failure.code == ErrorCode::TokenTooOld {
        return AttemptOutcome::Known(StrongResult::Outdated);
    }
    let code = failure.code.as_str().into();
    match failure.effect {
        WriteEffect::NotApplied if !is_retry => {
            AttemptOutcome::Known(StrongResult::Failed { effect: CheckEffect::NotApplied, code })
        }
        WriteEffect::NotApplied | WriteEffect::Applied(_) | WriteEffect::Unknown => {
            AttemptOutcome::Unknown(StrongResult::Failed { effect: CheckEffect::Unknown, code })
        }
    }
}

fn request(
    op: Op,
    key: Bytes,
    strong_op: StrongOperation,
    token: Option<u64>,
    progress_token: &Bytes,
    is_retry: bool,
) -> Request {
    let quorum = QuorumRequest::default();
    let Some(operation) = generator::to_operation(op.cast_signed(), strong_op) else {
        return Request::Get(GetRequest {
            key,
            session: None,
            quorum,
            repair: ReadRepairMode::Async,
            newer_than: None,
            max_staleness_ms: None,
        });
    };
    let (write, condition) =
        (WriteRequest::new(key, quorum, &operation), generator::to_condition(strong_op));
    let write = WriteRequest { condition, is_retry, context: progress_token.clone(), ..write };
    StrongWrite { token: token.unwrap_or(0), ..StrongWrite::from(write) }.into_request()
}

/// Reads a key through each node. A coordinating owner reads its own record, which detects
/// corruption that a majority of other owners would hide.
pub async fn read(world: &RefCell<SimWorld>, key: &str, number: u32) {
    let mut client = StrongClient::new(number, SeededRng::from_seed(number.into()), 1);
    let nodes = world.borrow().cluster.nodes();
    for node in nodes {
        client.pinned_node = Some(node);
        for _ in 0..3 {
            if client.execute(world, key, StrongOperation::Get).await.is_some() {
                break;
            }
        }
    }
}

/// Reads every strong key.
pub async fn read_all(world: &RefCell<SimWorld>, number: u32) {
    let keys = world.borrow().strong_keys.clone();
    for key in keys {
        read(world, &key, number).await;
    }
}
