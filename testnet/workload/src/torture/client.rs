//! A torture client, which sends one request at a time and records each request and response.
//!
//! It writes with its latest context, another client's, or none. It deletes keys and rewrites
//! deleted keys. It increments counters with a counter session, and retries an increment with an
//! unknown outcome under the same sequence number.

use std::{collections::BTreeMap, rc::Rc, time::Duration};

use atoll_check::{
    Op, RegisterOperation, ValueCodec, convert,
    generator::{self, ChangeGenerator, SessionCounters, strong::ObservedState},
    history::kinds::CrdtRequest,
};
use atoll_client::{
    Client, ContextToken, Increment, Kind, Operation, Options, QuorumRequest, ReadRepairMode,
    ReadReply, RequestError, Session, WriteEffect, WriteReply,
};
use atoll_ring::{ConsistencyLevel, Quorum, Replication};
use bytes::Bytes;
use rand::{Rng as _, rngs::SmallRng};
use tokio::time::sleep;

use super::{
    TortureState, VALUE_BYTES_MAX,
    draw::{self, choose},
    keys::{BUCKETS, TortureKey},
    strong,
};
use crate::record;

/// Runs one client after another until the load ends. Every second client uses a session.
pub(super) async fn run_clients(shared: Rc<TortureState>, index: u32, mut rng: SmallRng) {
    let client = shared.clients[index as usize % shared.clients.len()].clone();
    while !shared.is_finished.get() {
        let mut torture_client = TortureClient::new(&shared, &client, index % 2 == 1);
        for _ in 0..OPERATIONS_PER_CLIENT {
            let pause = match rng.random_bool(0.2) {
                true => Duration::ZERO,
                false => shared.pause_max().mul_f64(rng.random()),
            };
            sleep(pause).await;
            if shared.is_finished.get() {
                break;
            }
            torture_client.send_next(&mut rng).await;
        }
    }
}

/// The state of one client.
struct TortureClient<'a> {
    shared: &'a TortureState,
    client: &'a Client,
    number: u32,
    session: Option<Session<'a>>,
    /// The newest token of each key, with the operation that returned it.
    contexts: BTreeMap<String, (Op, ContextToken)>,
    session_counters: SessionCounters,
    /// The last observed state of each strong key.
    strong_state: BTreeMap<String, ObservedState>,
}

impl<'a> TortureClient<'a> {
    fn new(shared: &'a TortureState, client: &'a Client, in_session: bool) -> Self {
        let number = shared.next_session();
        if in_session {
            shared.history_writer.in_session(number);
        }
        let session = in_session.then(|| client.session());
        let (contexts, session_counters, strong_state) =
            (BTreeMap::new(), SessionCounters::new(), BTreeMap::new());
        TortureClient { shared, client, number, session, contexts, session_counters, strong_state }
    }

    async fn send_next(&mut self, rng: &mut SmallRng) {
        let key = TortureKey::draw(self.shared, rng);
        let result = match (key.kind, rng.random_bool(0.45)) {
            (Kind::Strong, _) => self.send_strong(&key, rng).await,
            (Kind::Register, true) => self.get(&key, rng).await,
            (Kind::Register, false) => self.put(&key, rng).await,
            (_, true) => self.read(&key, rng).await,
            (_, false) => self.change(&key, rng).await,
        };
        if let Err(error) = result {
            let label = error.label();
            *self.shared.report.borrow_mut().errors.entry(label).or_default() += 1;
        }
    }

    async fn send_strong(
        &mut self,
        key: &TortureKey,
        rng: &mut SmallRng,
    ) -> Result<(), RequestError> {
        if rng.random_bool(0.3) {
            let keys = TortureKey::strong(self.shared, key.generation);
            return strong::send_transaction(self.shared, self.client, self.number, &keys, rng)
                .await;
        }
        let strong_state = self.strong_state.get(&key.name).copied();
        let strong_state =
            strong::send_random(self.shared, self.client, self.number, key, strong_state, rng)
                .await?;
        if let Some(strong_state) = strong_state {
            self.strong_state.insert(key.name.clone(), strong_state);
        }
        Ok(())
    }

    async fn get(&mut self, key: &TortureKey, rng: &mut SmallRng) -> Result<(), RequestError> {
        let repair = choose(
            rng,
            &[
                ReadRepairMode::Async,
                ReadRepairMode::Async,
                ReadRepairMode::Blocking,
                ReadRepairMode::None,
            ],
        );
        let mut quorum = self.read_quorum(key, rng);
        let is_blocking = repair == ReadRepairMode::Blocking;
        let max_staleness =
            if is_blocking { None } else { draw::staleness_bound(rng, &mut quorum) };
        let options =
            Options { repair: Some(repair), max_staleness, ..self.options(key, quorum, rng) };
        let mut levels = record::read_levels(&self.quorum(key, &options), max_staleness);
        levels.blocking = is_blocking;
        let required = self.shared.acked.borrow().get(&key.name).cloned().unwrap_or_default();
        let (record, name) = (&self.shared.history_writer, key.name.as_bytes());
        let op = record.begin(self.number, name, RegisterOperation::Get, None, levels);
        let response = self.send_read(key, &options).await.and_then(ReadReply::into_values);
        record.end_read(op, &response);
        let reply = response?;
        let covered =
            reply.context.as_ref().and_then(|token| token.peek().ok()).unwrap_or_default();
        if !required.is_empty() {
            let mut report = self.shared.report.borrow_mut();
            match required.iter().all(|dot| covered.contains(dot)) {
                true => report.fresh += 1,
                false => report.stale += 1,
            }
        }
        if let Some(token) = reply.context {
            self.remember(key, op, token);
        }
        Ok(())
    }

    async fn put(&mut self, key: &TortureKey, rng: &mut SmallRng) -> Result<(), RequestError> {
        let source = self.context(key, rng);
        // A delete needs a context. Without one the client library would read first, and that read
        // would not be recorded.
        let op_kind = match source.is_some() && rng.random_bool(0.2) {
            true => RegisterOperation::Delete,
            false => RegisterOperation::Put,
        };
        let quorum = self.write_quorum(key, rng);
        let options = self.options(key, quorum, rng);
        let quorum = self.quorum(key, &options);
        let (_, levels) = record::levels(&quorum);
        let record = &self.shared.history_writer;
        let op = record.begin(
            self.number,
            key.name.as_bytes(),
            op_kind,
            source.as_ref().map(|(op, _)| *op),
            levels,
        );
        let operation = match op_kind {
            RegisterOperation::Put => {
                Operation::Put { value: self.value(rng, op), expires_ms: None }
            }
            RegisterOperation::Delete | RegisterOperation::Get => Operation::Clear,
        };
        let context = source.as_ref().map(|(_, token)| token);
        let response = self.send_change(key, &operation, context, &options).await;
        record.end_write(op, &response, &quorum);
        if op_kind == RegisterOperation::Delete {
            self.shared.acked.borrow_mut().remove(&key.name);
            self.remember(key, op, response?.context);
            return Ok(());
        }
        let WriteReply { context, dot, .. } = response?;
        let covered = context.peek().unwrap_or_default();
        let mut acked = self.shared.acked.borrow_mut();
        let current = acked.entry(key.name.clone()).or_default();
        current.retain(|older| !covered.contains(older));
        current.push(dot);
        self.remember(key, op, context);
        Ok(())
    }

    async fn read(&mut self, key: &TortureKey, rng: &mut SmallRng) -> Result<(), RequestError> {
        let quorum = self.read_quorum(key, rng);
        let options = self.options(key, quorum, rng);
        let op = self.shared.history_writer.next_op();
        self.record_begin(op, key, None, None, &options);
        let response = self.send_read(key, &options).await;
        self.shared.history_writer.end_typed_read(op, &response);
        if let Some(token) = response?.context {
            self.remember(key, op, token);
        }
        Ok(())
    }

    async fn change(&mut self, key: &TortureKey, rng: &mut SmallRng) -> Result<(), RequestError> {
        let before = self.session_counters.get(&key.name).copied().unwrap_or_default();
        let op = self.shared.history_writer.next_op();
        let operation = self.draw(key, op, rng);
        let is_session_increment =
            matches!(operation, Operation::Increment(Increment::Session { .. }));
        let quorum = self.write_quorum(key, rng);
        let options = self.options(key, quorum, rng);
        let context = self.context(key, rng).map(|(_, token)| token);
        let mut outcome = self.send_as(op, key, &operation, context.as_ref(), &options).await;
        if is_session_increment && rng.random_bool(0.6) && is_unknown(&outcome) {
            let op = self.shared.history_writer.next_op();
            let retry = self.send_as(op, key, &operation, context.as_ref(), &options).await;
            // Even if the retry fails, the first attempt may have been applied.
            outcome = if retry.is_ok() { retry } else { outcome };
        }
        let not_applied =
            outcome.as_ref().is_err_and(|error| error.effect() == WriteEffect::NotApplied);
        if is_session_increment && not_applied {
            // the sequence number is not reused
            self.session_counters.entry(key.name.clone()).or_default().1 = before.1;
        }
        outcome
    }

    /// Returns a random operation that is valid for the key's kind.
    fn draw(&mut self, key: &TortureKey, op: Op, rng: &mut SmallRng) -> Operation {
        let has_maximum = !key.can_be_cleared();
        if key.kind == Kind::Map && !has_maximum && rng.random_bool(0.03) {
            return Operation::Clear;
        }
        let client = &mut ChangeSource { torture_client: self, rng };
        let mut changes = ChangeGenerator { client, op, key: &key.name, has_maximum };
        match key.is_increment_only() {
            true => changes.increment(1),
            false => changes.for_kind(key.kind),
        }
    }

    async fn send_as(
        &mut self,
        op: Op,
        key: &TortureKey,
        operation: &Operation,
        context: Option<&ContextToken>,
        options: &Options,
    ) -> Result<(), RequestError> {
        self.record_begin(op, key, Some(operation), context, options);
        let response = self.send_change(key, operation, context, options).await;
        self.shared.history_writer.end_typed_write(op, &response);
        self.remember(key, op, response?.context);
        Ok(())
    }

    /// Records the start of an operation in the history.
    fn record_begin(
        &self,
        op: Op,
        key: &TortureKey,
        operation: Option<&Operation>,
        context: Option<&ContextToken>,
        options: &Options,
    ) {
        let (reads, writes) = record::levels(&self.quorum(key, options));
        let context = context.and_then(|token| token.peek().ok());
        self.shared.history_writer.begin_typed(CrdtRequest {
            op,
            at_us: 0,
            session: self.number,
            key: key.name.clone(),
            updates: operation
                .map(|change| convert::to_updates(change, key.kind))
                .unwrap_or_default(),
            context: context.as_ref().map(convert::to_ranges),
            levels: if operation.is_some() { writes } else { reads },
        });
    }

    async fn send_read(
        &mut self,
        key: &TortureKey,
        options: &Options,
    ) -> Result<ReadReply, RequestError> {
        match &mut self.session {
            Some(session) => session.read(key.bytes.as_bytes(), options).await,
            None => self.client.read(key.bytes.as_bytes(), options).await,
        }
    }

    async fn send_change(
        &mut self,
        key: &TortureKey,
        operation: &Operation,
        context: Option<&ContextToken>,
        options: &Options,
    ) -> Result<WriteReply, RequestError> {
        let bytes = key.bytes.as_bytes();
        match &mut self.session {
            Some(session) => session.change(bytes, operation, context, options).await,
            None => self.client.change(bytes, operation, context, options).await,
        }
    }

    /// Picks the context for a write: usually the client's latest, sometimes another client's, or
    /// none.
    fn context(&self, key: &TortureKey, rng: &mut SmallRng) -> Option<(Op, ContextToken)> {
        match rng.random_range(0..10) {
            0..=5 => self.contexts.get(&key.name).cloned(),
            6 => {
                let issued_tokens = self.shared.issued_tokens.borrow();
                let tokens = issued_tokens.get(&key.name).filter(|tokens| !tokens.is_empty())?;
                Some(tokens[rng.random_range(0..tokens.len())].clone())
            }
            _ => None,
        }
    }

    fn remember(&mut self, key: &TortureKey, op: Op, token: ContextToken) {
        if token.as_bytes().is_empty() {
            return;
        }
        self.shared.publish_token(&key.name, op, &token);
        self.contexts.insert(key.name.clone(), (op, token));
    }

    fn options(&self, key: &TortureKey, quorum: QuorumRequest, rng: &mut SmallRng) -> Options {
        Options {
            bucket: key.bucket.map(str::to_owned),
            quorum,
            timeout: Some(Duration::from_millis(choose(rng, &[150, 400, 1000, 2000]))),
            // Some requests use a random node as their coordinator.
            via: rng.random_bool(0.3).then(|| choose(rng, &self.shared.members)),
            ..Options::default()
        }
    }

    fn write_quorum(&self, key: &TortureKey, rng: &mut SmallRng) -> QuorumRequest {
        let durable_min = self.shared.run.durable_min;
        if !self.client.view().has_several_datacenters() {
            return draw::write_quorum(rng, self.copies(key), self.session.is_some(), durable_min);
        }
        let request = draw::datacenter_quorum(rng, self.session.is_some());
        let is_durable = |request: &QuorumRequest| self.resolve(key, request).dw() >= durable_min;
        let raised = |level| QuorumRequest { w: Some(level), ..request };
        let candidates = [request, raised(ConsistencyLevel::LocalQuorum)];
        candidates.into_iter().find(is_durable).unwrap_or(raised(ConsistencyLevel::Quorum))
    }

    fn read_quorum(&self, key: &TortureKey, rng: &mut SmallRng) -> QuorumRequest {
        match self.client.view().has_several_datacenters() {
            true => draw::datacenter_quorum(rng, self.session.is_some()),
            false => draw::read_quorum(rng, self.copies(key), self.session.is_some()),
        }
    }

    fn quorum(&self, key: &TortureKey, options: &Options) -> Quorum {
        self.resolve(key, &options.quorum)
    }

    fn resolve(&self, key: &TortureKey, request: &QuorumRequest) -> Quorum {
        let request = QuorumRequest { datacenter: Some(self.client.datacenter()), ..*request };
        let replication = Replication::everywhere(self.copies(key));
        // A datacenter can be removed during the run. Its requests are then refused.
        Quorum::resolve(&request, &self.client.view(), replication)
            .or_else(|_| Quorum::new(&request, replication.n))
            .expect("generated quorum is valid")
    }

    fn copies(&self, key: &TortureKey) -> u8 {
        let default_n = self.client.view().bucket_n();
        let definition = BUCKETS.iter().find(|(name, ..)| Some(*name) == key.bucket);
        definition.and_then(|(_, _, n)| *n).unwrap_or(default_n).min(default_n)
    }

    /// Returns a value that identifies the operation that wrote it.
    fn value(&self, rng: &mut SmallRng, op: Op) -> Bytes {
        let bytes = choose(rng, &[8, 32, 200, 200, 1000, VALUE_BYTES_MAX]);
        let mut padding = vec![0; bytes];
        rng.fill(&mut padding[..]);
        ValueCodec::encode(op, &padding).into()
    }
}

/// Adapts a client to the operation generator.
struct ChangeSource<'a, 'b> {
    torture_client: &'b mut TortureClient<'a>,
    rng: &'b mut SmallRng,
}

impl generator::WorkloadClient for ChangeSource<'_, '_> {
    const ELEMENT_LIFETIME: u64 = 100;

    fn below(&mut self, end: u64) -> u64 {
        self.rng.random_range(0..end)
    }

    fn value(&mut self, op: Op) -> Bytes {
        self.torture_client.value(self.rng, op)
    }

    fn session_counters(&mut self) -> (u32, &mut SessionCounters) {
        (self.torture_client.number, &mut self.torture_client.session_counters)
    }
}

fn is_unknown(outcome: &Result<(), RequestError>) -> bool {
    outcome.as_ref().is_err_and(|error| error.effect() != WriteEffect::NotApplied)
}

/// The number of operations after which a client is replaced.
const OPERATIONS_PER_CLIENT: u32 = 400;
