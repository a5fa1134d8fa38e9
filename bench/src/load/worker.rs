//! A worker, which performs one operation at a time and records the result.
//!
//! A read takes a snapshot of the writes that must be visible, and is checked against it using the
//! returned context. A write passes its session's context for the key, and is added to the history
//! when acknowledged. Inserts and read-modify-writes are in `compound.rs`.
//!
//! Where a store returns no contexts, the requests go through its driver, and the
//! [versions](super::versions) in the values stand in for them.
//!
//! In a **closed loop**, a worker belongs to one session for the entire run. In an open loop,
//! workers are pooled, and each provides the buffers for one operation.
//!
//! Workers allocate little beyond what the client does: key names use a buffer, values are slices
//! of a shared pool, and snapshots are reused.

use std::{rc::Rc, time::Duration};

use atoll_check::{Levels, Op, RegisterOperation, ValueCodec};
use atoll_client::{
    CausalContext, ChangeCondition, ContextToken, ErrorCode, GetReply, NodeId, Options, Receipt,
    RequestError, Session, WriteEffect, WriteReply,
};
use atoll_workload::record;
use bytes::Bytes;
use tokio::time::{Instant, sleep};

use crate::{
    AckSnapshot, ReadVerdict,
    load::{
        bucket::is_conflict,
        contexts::{
            PutTicket, SourcedContext, context_up_to, reply_context, revision, revision_dot,
            write_dot_and_context,
        },
        keys::KeyNames,
        measure::ReadCheck,
        operation::{LoadAction, OperationGenerator},
        shared::{LoadState, RunTarget},
        window::Timing,
    },
    staleness::history::WriteOrigin,
    target::Command,
};

/// A worker and its reusable buffers.
pub(crate) struct LoadWorker {
    pub load: Rc<LoadState>,
    pub name: KeyNames,
    required_writes: AckSnapshot,
    pub options: Options,
    pub read_options: Options,
    context_read_options: Options,
}

impl LoadWorker {
    /// Creates a worker.
    pub fn new(load: Rc<LoadState>) -> LoadWorker {
        let bypass_throttle = load.run.bypass_throttle;
        let options = Options { bypass_throttle, ..load.options(&load.run.quorum) };
        LoadWorker {
            name: load.names(),
            required_writes: AckSnapshot::default(),
            read_options: Options { bypass_throttle, ..load.read_options() },
            context_read_options: options.clone(),
            options,
            load,
        }
    }

    /// Writes each of a session's keys once, replacing any existing value.
    ///
    /// # Errors
    /// Returns the first key that could not be written, and the cause.
    pub async fn preload(
        mut self,
        mut generator: OperationGenerator,
        written: impl Fn(),
    ) -> Result<(), (String, RequestError)> {
        self.options.timeout = self.options.timeout.max(Some(PRELOAD_TIMEOUT));
        self.context_read_options.timeout = self.options.timeout;
        for key in generator.own_keys(&self.load) {
            let mut attempts = 1;
            while let Err(error) = self
                .perform(
                    generator.session,
                    generator.write(key, &self.load),
                    None,
                    Timing::default(),
                )
                .await
            {
                let is_overloaded = matches!(error, RequestError::Throttled)
                    || error.code() == Some(ErrorCode::Overloaded);
                if attempts >= if is_overloaded { OVERLOADED_ATTEMPTS } else { PRELOAD_ATTEMPTS } {
                    let name = String::from_utf8_lossy(&self.key_name(key)).into_owned();
                    return Err((name, error));
                }
                attempts += 1;
                sleep(PRELOAD_PAUSE).await;
            }
            written();
        }
        Ok(())
    }

    /// Reads a session's share of all keys once. A history has no final state for strong keys, so
    /// only a read can show that the last write of a key was lost.
    ///
    /// # Errors
    /// Returns the error of the first read that failed.
    pub async fn read_back(mut self, session: u32) -> Result<(), RequestError> {
        self.read_options.timeout = self.read_options.timeout.max(Some(PRELOAD_TIMEOUT));
        let keys = self.load.keys.borrow().allocated();
        for key in (session..keys).step_by(self.load.run.sessions() as usize) {
            self.get(session, key, None).await.1?;
        }
        Ok(())
    }

    /// Performs one operation. If it is measured, records it in the statistics.
    ///
    /// # Errors
    /// Returns the request's error, which is already recorded.
    pub async fn perform(
        &mut self,
        session: u32,
        action: LoadAction,
        client_session: Option<&mut Session<'_>>,
        timing: Timing,
    ) -> Result<(), RequestError> {
        if let Timing { scheduled: Some(intended), measured_at: Some(_) } = timing {
            self.load.common.stats.borrow_mut().slip.observe(intended.elapsed());
        }
        match action {
            LoadAction::Read(key, via) => self.read(session, key, via, timing).await.map(drop),
            LoadAction::Update(key, value) => {
                let ticket = self.load.writer_context(key).begin();
                self.write(session, key, value, WriteContext::Own, ticket, timing).await
            }
            // Boxed to keep this future small for gets and puts.
            LoadAction::Typed(request) => {
                Box::pin(self.send(session, request, client_session, timing)).await
            }
            LoadAction::Insert(value) => self.insert(value, timing).await,
            LoadAction::ReadModifyWrite(key, via, value) => {
                self.read_modify_write(session, key, via, value, timing).await
            }
        }
    }

    /// Reads a key and checks the result for staleness. Returns the context.
    pub async fn read(
        &mut self,
        session: u32,
        key: u32,
        via: Option<NodeId>,
        timing: Timing,
    ) -> Result<Option<SourcedContext>, RequestError> {
        self.load.writes.history.borrow().snapshot(key, &mut self.required_writes);
        let started_at = Instant::now();
        let response = if self.load.has_contexts() {
            let (op, response) = self.get(session, key, via).await;
            response.map(|reply| Found::from_reply(op, reply))
        } else {
            self.get_version(session, key).await
        };
        let elapsed = started_at.elapsed();
        let context = response.as_ref().ok().and_then(|found| found.context.as_ref());
        let check = context.map(|context| self.check_read(session, key, started_at, context));
        if let Some(started_at) = timing.measured_at {
            let mut stats = self.load.common.stats.borrow_mut();
            match &response {
                Ok(found) => {
                    let latency = timing.latency(elapsed);
                    stats.reads.succeeded(latency, elapsed);
                    let row = stats.time_line.at(started_at);
                    row.reads.succeeded(latency);
                    row.record_verdict(check.as_ref().map(|check| check.verdict));
                    if let Some(receipt) = &found.receipt {
                        *stats.coordinators.entry(receipt.coordinator).or_default() += 1;
                        stats.conflicts.record_read(receipt);
                        if let Some(bound) = self.load.run.max_staleness {
                            let missed = check.as_ref().and_then(|check| check.bounded);
                            stats.bounded.record(bound, receipt.staleness, missed);
                        }
                        if !self.load.run.from.is_empty() {
                            let site = self.load.cluster().sites.reader(session);
                            let is_local = self.load.is_in_site(site, receipt.coordinator);
                            let pair = self.required_writes.newest_site().map(|from| (from, site));
                            stats.sites.record_read(is_local, pair.zip(check.as_ref()), latency);
                        }
                    }
                    stats.record_read(found.values, check);
                }
                Err(error) => {
                    stats.reads.failed(error);
                    stats.time_line.at(started_at).reads.failed();
                }
            }
        }
        response.map(|found| found.token)
    }

    /// Reads a key through the driver, and derives its context from the version of its value.
    async fn get_version(&mut self, session: u32, key: u32) -> Result<Found, RequestError> {
        let value = self.call(session, key, Command::Get).await?;
        let version = match &value {
            _ if self.required_writes.newest_site().is_none() => Some(0),
            Some(value) => self.load.common.stamps.version(value),
            None => (!self.load.run.may_expire).then_some(0),
        };
        let context = version.map(|version| context_up_to(version.into()));
        let values = u64::from(value.is_some() || !self.load.run.holds_values());
        Ok(Found { context, values, receipt: None, token: None })
    }

    /// Checks the context of a read for staleness.
    fn check_read(
        &self,
        session: u32,
        key: u32,
        started_at: Instant,
        context: &CausalContext,
    ) -> ReadCheck {
        let verdict = self.required_writes.check(context);
        let sent = started_at - self.load.common.started_at;
        ReadCheck {
            key,
            bounded: self.load.run.max_staleness.and_then(|_| {
                let RunTarget { sites, quorums, .. } = self.load.cluster();
                self.required_writes.oldest_missed(context, sent, |site| {
                    quorums[sites.reader(session)].covers(&quorums[site])
                })
            }),
            verdict,
            since_newest_ack: self.required_writes.since_newest_ack(sent),
            missed: match verdict {
                ReadVerdict::Stale(_) => self.required_writes.missed(context, sent),
                ReadVerdict::Fresh | ReadVerdict::Unwritten => Vec::new(),
            },
        }
    }

    /// Writes a key and adds the write to the history if it is acknowledged.
    pub async fn write(
        &mut self,
        session: u32,
        key: u32,
        value: Bytes,
        replaces: WriteContext,
        ticket: PutTicket,
        timing: Timing,
    ) -> Result<(), RequestError> {
        let response = if self.load.has_contexts() {
            self.put(session, key, value, replaces).await
        } else {
            let value = self.load.common.stamps.stamped(&value, ticket.version);
            let started_at = Instant::now();
            let response = self.call(session, key, Command::Put(value)).await;
            let put = AcknowledgedPut {
                op: 0,
                reply: None,
                elapsed: started_at.elapsed(),
                read_first: false,
            };
            response.and(Ok(put)).map_err(PutFailure::from)
        };
        match &response {
            Ok(put) => self.record_ack(session, key, ticket, put),
            Err(failed) => self.load.writer_context(key).failed(&failed.effect()),
        }
        if let Some(started_at) = timing.measured_at {
            let mut stats = self.load.common.stats.borrow_mut();
            match &response {
                Ok(put) => {
                    let latency = timing.latency(put.elapsed);
                    stats.writes.succeeded(latency, put.elapsed);
                    stats.time_line.at(started_at).writes.succeeded(latency);
                    stats.context_reads += u64::from(put.read_first);
                    if let Some(WriteReply { receipt, .. }) = &put.reply {
                        stats.conflicts.record_write(receipt);
                        if !self.load.run.from.is_empty() {
                            let site = self.load.cluster().sites.writer(session);
                            stats
                                .sites
                                .record_write(self.load.is_in_site(site, receipt.coordinator));
                        }
                    }
                }
                Err(failed) if is_conflict(&failed.error) => {
                    stats.conflicts.conditions_not_met += 1;
                }
                Err(failed) => {
                    stats.context_reads += u64::from(failed.in_context_read);
                    stats.write_failed(&failed.error, &failed.effect());
                    stats.time_line.at(started_at).writes.failed();
                }
            }
        }
        response.map(drop).map_err(|failed| failed.error)
    }

    /// Sends a get through `via`, or through an owner if `via` is `None` or unreachable.
    async fn get(
        &mut self,
        session: u32,
        key: u32,
        via: Option<NodeId>,
    ) -> (Op, Result<GetReply, RequestError>) {
        let load = &self.load;
        let name = self.name.get(key);
        let RunTarget { sites, quorums, .. } = load.cluster();
        let site = sites.reader(session);
        let client = sites.client(site, session);
        let quorum = &quorums[site].read;
        let levels = || record::read_levels(quorum, load.run.max_staleness);
        let op = load.begin(session, name, RegisterOperation::Get, None, levels);
        self.read_options.via = via;
        let mut response = client.get(name, &self.read_options).await;
        self.read_options.via = None;
        if via.is_some() && matches!(response, Err(RequestError::Unreachable { .. })) {
            response = client.get(name, &self.read_options).await;
        }
        load.end_get(op, &response);
        (op, response)
    }

    /// Obtains the context for a put and sends it.
    async fn put(
        &mut self,
        session: u32,
        key: u32,
        mut value: Bytes,
        replaces: WriteContext,
    ) -> Result<AcknowledgedPut, PutFailure> {
        let (context, read_first) = match replaces {
            WriteContext::Own => self
                .context(session, key)
                .await
                .map_err(|error| PutFailure { error, in_context_read: true })?,
            WriteContext::Read(context) => (context, false),
        };
        let client = self.load.client(session);
        let name = self.name.get(key);
        let quorum = &self.load.writer_quorums(session).write;
        let levels = || Levels::for_write(quorum);
        let op = self.load.begin(session, name, RegisterOperation::Put, context.as_ref(), levels);
        if self.load.run.history.is_some() {
            value = ValueCodec::encode(op, &value).into();
        }
        let revision = context.as_ref().and_then(|context| context.revision);
        self.options.only_if = revision.map_or(ChangeCondition::None, ChangeCondition::Revision);
        let context = context.map(|context| context.token);
        let started_at = Instant::now();
        let response = client.put(name, value, context.as_ref(), &self.options).await;
        self.load.end_put(op, &response, quorum);
        let reply = response?;
        Ok(AcknowledgedPut { op, reply: Some(reply), elapsed: started_at.elapsed(), read_first })
    }

    /// Records an acknowledged write.
    fn record_ack(&self, session: u32, key: u32, ticket: PutTicket, put: &AcknowledgedPut) {
        let version = ticket.version.into();
        let mut origin = WriteOrigin::default();
        // An undecodable token covers nothing.
        let (dot, covered) = (put.reply.as_ref())
            .map_or_else(|| (revision_dot(version), context_up_to(version)), write_dot_and_context);
        let token = put.reply.as_ref().map(|reply| {
            let site = self.load.cluster().sites.writer(session);
            origin.site = u8::try_from(site).expect("there are few sites");
            origin.by_owners = reply.receipt.replicas.iter().all(|it| it.fallback_for.is_none());
            SourcedContext { token: reply.context.clone(), from: put.op, revision: None }
        });
        if self.load.run.holds_values() {
            let now = self.load.common.started_at.elapsed();
            self.load.writes.history.borrow_mut().ack_from(origin, key, dot, &covered, now);
        }
        self.load.writer_context(key).acknowledged(ticket, token);
    }

    /// Returns the context for the next put of a key, and whether a read was needed. See
    /// `contexts.rs`.
    async fn context(
        &mut self,
        session: u32,
        key: u32,
    ) -> Result<(Option<SourcedContext>, bool), RequestError> {
        if self.load.cluster().bucket.is_strong {
            return Ok((None, false));
        }
        let token = match self.load.writer_context(key) {
            _ if self.load.run.shared_keys => None, // it would not cover other workers' writes
            writer if writer.is_current => return Ok((writer.token.clone(), false)),
            writer => writer.token.clone(),
        };
        let client = self.load.client(session);
        let name = self.name.get(key);
        let quorums = self.load.writer_quorums(session);
        let levels = || Levels::for_read(&quorums.context_read);
        let from = self.load.begin(session, name, RegisterOperation::Get, None, levels);
        self.context_read_options.quorum = quorums.context_request;
        let response = client.get(name, &self.context_read_options).await;
        self.load.end_get(from, &response);
        let read = |reply: GetReply| {
            reply.context.map(|token| SourcedContext { token, from, revision: None })
        };
        let context = match (response, token) {
            (Ok(reply), None) => read(reply),
            (Ok(reply), Some(own)) if covers(reply.context.as_ref(), &own.token) => read(reply),
            (_, Some(own)) => Some(own),
            (Err(error), None) => return Err(error),
        };
        Ok((context, true))
    }
}

/// The source of a write's context.
pub(crate) enum WriteContext {
    /// The writer's own context for the key, or a read if it has none.
    Own,
    /// The context of a preceding read, if any.
    Read(Option<SourcedContext>),
}

/// The result of a get.
struct Found {
    /// The writes that it covers, or `None` if they are unknown.
    context: Option<CausalContext>,
    /// The number of siblings.
    values: u64,
    receipt: Option<Receipt>,
    token: Option<SourcedContext>,
}

impl Found {
    fn from_reply(op: Op, reply: GetReply) -> Found {
        let context = reply_context(&reply);
        let revision = revision(&reply.receipt);
        let token = reply.context.map(|token| SourcedContext { token, from: op, revision });
        Found { context, values: reply.values.len() as u64, receipt: Some(reply.receipt), token }
    }
}

/// A put that was acknowledged.
struct AcknowledgedPut {
    /// Its number in the history; 0 in runs that are not recorded.
    op: Op,
    /// `None` if a driver has sent it.
    reply: Option<WriteReply>,
    elapsed: Duration,
    read_first: bool,
}

/// A put that was not acknowledged.
struct PutFailure {
    error: RequestError,
    /// The read of its context failed, so that the put was never sent.
    in_context_read: bool,
}

impl PutFailure {
    fn effect(&self) -> WriteEffect {
        if self.in_context_read { WriteEffect::NotApplied } else { self.error.effect() }
    }
}

impl From<RequestError> for PutFailure {
    fn from(error: RequestError) -> PutFailure {
        PutFailure { error, in_context_read: false }
    }
}

/// Returns true if the context that was read covers the writer's own context.
pub(crate) fn covers(read: Option<&ContextToken>, own: &ContextToken) -> bool {
    let peek = |token: &ContextToken| token.peek().ok();
    read.and_then(peek).zip(peek(own)).is_some_and(|(read, own)| read.covers(&own))
}

/// Returns the backoff after an error: the delay that the cluster requested, but at least enough
/// that immediate errors do not dominate the load.
pub(crate) fn backoff(error: &RequestError) -> Duration {
    let retry_after = match error {
        RequestError::Failed(failure) => Duration::from_millis(failure.retry_after_ms.into()),
        RequestError::Throttled => PAUSE_THROTTLED,
        _ => Duration::ZERO,
    };
    retry_after.clamp(PAUSE_MIN, PAUSE_MAX)
}

/// The backoff after client-side throttling. It equals the delay that an overloaded node requests.
const PAUSE_THROTTLED: Duration = Duration::from_millis(100);
const PAUSE_MIN: Duration = Duration::from_millis(10);
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// The preload is not measured, so it can use a longer timeout.
pub(crate) const PRELOAD_TIMEOUT: Duration = Duration::from_secs(5);
const PRELOAD_ATTEMPTS: u32 = 3;
/// Replaces [`PRELOAD_ATTEMPTS`] while nodes shed load, which the preload itself may have caused.
const OVERLOADED_ATTEMPTS: u32 = 25;
const PRELOAD_PAUSE: Duration = Duration::from_millis(200);
