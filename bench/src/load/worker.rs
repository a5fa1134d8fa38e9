//! One worker: an operation, its answer, what is learned from it.
//!
//! A read takes its snapshot of what must be visible, is sent, and is judged by the context that comes back. A write
//! passes what its session has seen of the key, and becomes part of the history when it is acknowledged. What is made of the
//! two, inserts and read-modify-writes, stands in `compound.rs`.
//!
//! In a **closed loop** a worker belongs to one session and goes on for ever. In an open loop workers are lent out, one
//! operation each: they are the room that an operation needs.
//!
//! Little is allocated per operation beyond what the client does: keys are spelt into a buffer, values are slices of a
//! pool of noise, snapshots use their room again.

use std::{rc::Rc, time::Duration};

use atoll_check::{Op, What, Written};
use atoll_client::{
    Condition, Context, ContextToken, Effect, GetReply, NodeId, Options, RequestError, WriteReply,
};
use bytes::Bytes;
use tokio::time::{Instant, sleep};

use crate::{
    Snapshot, Verdict,
    load::{
        bucket::is_conflict,
        compound::Rewrite,
        contexts::{Token, Turn, known_to, revision, shown_by, written},
        keys::Names,
        measure::Judged,
        operation::{Deed, Operation, SeededRng},
        shared::Load,
        window::{Due, Window},
    },
    staleness::session::{Expected, Kept},
};

/// One of those who keep the cluster busy.
pub(crate) struct Worker {
    pub load: Rc<Load>,
    pub name: Names,
    must_show: Snapshot,
    expected: Expected,
    pub options: Options,
    options_of_first_read: Options,
}

impl Worker {
    /// A worker with room for one operation.
    pub fn new(load: Rc<Load>) -> Worker {
        let insist = load.run.insist;
        Worker {
            name: load.names(),
            must_show: Snapshot::default(),
            expected: Expected::default(),
            options: Options { insist, ..load.options(&load.run.quorum) },
            options_of_first_read: Options { insist, ..load.options(&load.first_read) },
            load,
        }
    }

    /// The closed loop: reads and writes, one after the other, until the window closes.
    pub async fn work(mut self, mut chance: SeededRng, window: Rc<Window>) {
        let load = self.load.clone();
        let mut client_session = load.client(chance.session).session().for_counting();
        let operation = async |counts| {
            let done = match chance.draw(&load) {
                Operation { session, deed: Deed::Typed(request) } => {
                    let client_session = Some(&mut client_session);
                    self.send((session, request), client_session, Due::Whenever, counts).await
                }
                operation => self.perform(operation, Due::Whenever, counts).await,
            };
            done.err().filter(|error| !is_conflict(error)).map(|error| pause(&error))
        };
        window.closed_loop(operation).await;
    }

    /// Writes each of a session's keys once, whatever was there.
    ///
    /// # Errors
    /// The first key that could not be written, and why.
    pub async fn preload(
        mut self,
        mut chance: SeededRng,
        written: impl Fn(),
    ) -> Result<(), (String, RequestError)> {
        self.options.timeout = self.options.timeout.max(Some(PRELOAD_TIMEOUT));
        self.options_of_first_read.timeout = self.options.timeout;
        for key in chance.own_keys(&self.load) {
            let mut tries = 1;
            while let Err(error) =
                self.perform(chance.write(key, &self.load), Due::Whenever, None).await
            {
                if tries == PRELOAD_TRIES {
                    let name = String::from_utf8_lossy(&self.key_name(key)).into_owned();
                    return Err((name, error));
                }
                tries += 1;
                sleep(PRELOAD_PAUSE).await;
            }
            written();
        }
        Ok(())
    }

    /// One operation, and what is learned from it. It enters the figures if it `counts`, as one that began so long after the
    /// beginning of the measured time.
    ///
    /// # Errors
    /// Why it failed; that is measured already.
    pub async fn perform(
        &mut self,
        operation: Operation,
        due: Due,
        counts: Option<Duration>,
    ) -> Result<(), RequestError> {
        if let (Some(_), Due::At(intended)) = (counts, due) {
            self.load.measure.borrow_mut().sent(intended.elapsed());
        }
        let Operation { session, deed } = operation;
        match deed {
            Deed::Read(key, via) => self.read(session, key, via, due, counts).await.map(drop),
            Deed::Update(key, value) => {
                let turn = self.load.known.borrow_mut()[key as usize].begin();
                let write = Write { session, key, value, replaces: Replaces::KnownContexts, turn };
                self.write(write, due, counts).await
            }
            // Boxed to keep this future small for gets and puts.
            Deed::Typed(request) => {
                Box::pin(self.send((session, request), None, due, counts)).await
            }
            Deed::Insert(value) => self.insert(value, due, counts).await,
            Deed::ReadModifyWrite(key, via, value) => {
                self.read_modify_write(Rewrite { session, key, via, value }, due, counts).await
            }
        }
    }

    /// A read, which is judged. Returns the context that came back.
    pub async fn read(
        &mut self,
        session: u32,
        key: u32,
        via: Option<NodeId>,
        due: Due,
        counts: Option<Duration>,
    ) -> Result<Option<Token>, RequestError> {
        self.load.history.borrow().snapshot(key, &mut self.must_show);
        self.load.sessions.borrow()[session as usize].expect(key, &mut self.expected);
        let began = Instant::now();
        let (op, answer) = self.get(session, key, via).await;
        let took = began.elapsed();
        let judged = answer.as_ref().ok().and_then(|reply| self.judge(session, key, began, reply));
        if let Some(began) = counts {
            let mut measure = self.load.measure.borrow_mut();
            match &answer {
                Ok(reply) => {
                    let latency = due.latency(took);
                    measure.reads.succeeded(latency, took);
                    let row = measure.time_line.at(began);
                    row.reads.succeeded(latency);
                    row.judge(judged.as_ref().map(|judged| judged.verdict));
                    measure.read(reply, judged);
                }
                Err(error) => {
                    measure.reads.failed(error);
                    measure.time_line.at(began).reads.failed();
                }
            }
        }
        answer.map(|reply| {
            let revision = revision(&reply.receipt);
            reply.context.map(|token| Token { token, from: op, revision })
        })
    }

    /// What an answer is worth, to everybody and to its session, which remembers it. `None` if it had no context.
    fn judge(&self, session: u32, key: u32, began: Instant, reply: &GetReply) -> Option<Judged> {
        let seen = known_to(reply)?;
        let values = shown_by(reply);
        self.load.sessions.borrow_mut()[session as usize].read(key, &seen, values.into_iter());
        let (verdict, sent) = (self.must_show.judge(&seen), began - self.load.zero);
        Some(Judged {
            key,
            verdict,
            since_newest_ack: self.must_show.since_newest_ack(sent),
            missed: match verdict {
                Verdict::Stale(_) => self.must_show.missed(&seen, sent),
                Verdict::Fresh | Verdict::Unwritten => Vec::new(),
            },
            kept: self.expected.judge(&seen),
        })
    }

    /// A write, which becomes part of the history if it is acknowledged.
    pub async fn write(
        &mut self,
        write: Write,
        due: Due,
        counts: Option<Duration>,
    ) -> Result<(), RequestError> {
        let Write { session, key, value, replaces, turn } = write;
        self.load.sessions.borrow()[session as usize].expect(key, &mut self.expected);
        let answer = self.put(session, key, value, replaces).await;
        let kept = match &answer {
            Ok(put) => Some(self.acknowledged(session, key, turn, put)),
            Err(failed) => {
                self.load.known.borrow_mut()[key as usize].failed(&failed.effect());
                None
            }
        };
        if let Some(began) = counts {
            let mut measure = self.load.measure.borrow_mut();
            match &answer {
                Ok(put) => {
                    if let Some(kept) = kept.filter(|_| turn.began_alone()) {
                        measure.monotonic_writes.add(kept.own_write);
                        measure.writes_follow_reads.add(kept.shown_before);
                    }
                    let latency = due.latency(put.took);
                    measure.writes.succeeded(latency, put.took);
                    measure.time_line.at(began).writes.succeeded(latency);
                    measure.context_reads += u64::from(put.read_first);
                    measure.conflicts.wrote(&put.reply.receipt);
                }
                Err(failed) if is_conflict(failed.error()) => {
                    measure.conflicts.conditions_not_met += 1;
                }
                Err(failed) => {
                    measure.context_reads += u64::from(matches!(failed, NotWritten::Unread(_)));
                    measure.write_failed(failed.error(), &failed.effect());
                    measure.time_line.at(began).writes.failed();
                }
            }
        }
        answer.map(drop).map_err(NotWritten::into_error)
    }

    /// A read as the run wants it: through an owner, or through whichever member the dice show.
    async fn get(
        &mut self,
        session: u32,
        key: u32,
        via: Option<NodeId>,
    ) -> (Op, Result<GetReply, RequestError>) {
        let (client, name) = (self.load.client(session), self.name.of(key));
        let op = self.load.begin(session, name, What::Get, None, |levels| levels.read);
        self.options.via = via;
        let answer = client.get(name, &self.options).await;
        self.options.via = None;
        let answer = match (answer, via) {
            (Err(RequestError::Unreachable { .. }), Some(_)) => {
                client.get(name, &self.options).await
            }
            (answer, _) => answer,
        };
        self.load.recorded(|to, _| to.read(op, &answer));
        (op, answer)
    }

    /// One write: learn what must be replaced, and send.
    async fn put(
        &mut self,
        session: u32,
        key: u32,
        mut value: Bytes,
        replaces: Replaces,
    ) -> Result<Put, NotWritten> {
        let (context, read_first) = match replaces {
            Replaces::KnownContexts => {
                self.context(session, key).await.map_err(NotWritten::Unread)?
            }
            Replaces::Read(context) => (context, false),
        };
        let (client, name) = (self.load.client(session), self.name.of(key));
        let seen = context.as_ref().map(|context| context.from);
        let op = self.load.begin(session, name, What::Put, seen, |levels| levels.write);
        if self.load.record.is_some() {
            value = Written::by(op, &value).into();
        }
        let revision = context.as_ref().and_then(|context| context.revision);
        self.options.only_if = revision.map_or(Condition::None, Condition::Revision);
        let context = context.map(|context| context.token);
        let began = Instant::now();
        let answer = client.put(name, value, context.as_ref(), &self.options).await;
        self.load.recorded(|to, quorum| to.wrote(op, &answer, quorum));
        match answer {
            Ok(reply) => Ok(Put { op, reply, took: began.elapsed(), read_first }),
            Err(error) => Err(NotWritten::Unacknowledged(error)),
        }
    }

    /// A write has become part of the history. Says whether it comes after what its session had written and seen.
    fn acknowledged(&self, session: u32, key: u32, turn: Turn, put: &Put) -> Kept {
        let reply = &put.reply;
        let (dot, covered) = written(reply); // a token that we cannot read replaces nothing
        self.load.sessions.borrow_mut()[session as usize].acked(key, dot.clone());
        let now = self.load.zero.elapsed();
        self.load.history.borrow_mut().ack(key, dot, &covered, now);
        let mut known = self.load.known.borrow_mut();
        let token = Token { token: reply.context.clone(), from: put.op, revision: None };
        known[key as usize].acknowledged(turn, token);
        self.expected.judge(&covered)
    }

    /// What the next put of the key shall replace, and whether it took a read to know it. See the head of this file.
    async fn context(
        &mut self,
        session: u32,
        key: u32,
    ) -> Result<(Option<Token>, bool), RequestError> {
        if self.load.bucket.is_strong {
            return Ok((None, false));
        }
        let token = match (&self.load.known.borrow()[key as usize], self.load.run.shared_keys) {
            (_, true) => None, // what others have written since is not in it
            (known, false) if known.certain => return Ok((known.token.clone(), false)),
            (known, false) => known.token.clone(),
        };
        let (client, name) = (self.load.client(session), self.name.of(key));
        let from = self.load.begin(session, name, What::Get, None, |levels| levels.first_read);
        let answer = client.get(name, &self.options_of_first_read).await;
        self.load.recorded(|to, _| to.read(from, &answer));
        let read =
            |reply: GetReply| reply.context.map(|token| Token { token, from, revision: None });
        let context = match (answer, token) {
            (Ok(reply), None) => read(reply),
            (Ok(reply), Some(own)) if covers(reply.context.as_ref(), &own.token) => read(reply),
            (_, Some(own)) => Some(own),
            (Err(error), None) => return Err(error),
        };
        Ok((context, true))
    }
}

/// A write that is about to be done.
pub(crate) struct Write {
    pub session: u32,
    pub key: u32,
    pub value: Bytes,
    pub replaces: Replaces,
    pub turn: Turn,
}

/// What a write replaces.
pub(crate) enum Replaces {
    /// What its writer knows to be there; it reads first if it does not know.
    KnownContexts,
    /// What was read, or nothing.
    Read(Option<Token>),
}

/// A put that was acknowledged.
struct Put {
    /// Its number in the history; 0 in runs that are not recorded.
    op: Op,
    reply: WriteReply,
    took: Duration,
    read_first: bool,
}

/// A put that was not.
enum NotWritten {
    /// Its context could not be read; nothing was sent.
    Unread(RequestError),
    /// It was sent, and the error says what is known of it.
    Unacknowledged(RequestError),
}

impl NotWritten {
    fn error(&self) -> &RequestError {
        match self {
            NotWritten::Unread(error) | NotWritten::Unacknowledged(error) => error,
        }
    }

    fn into_error(self) -> RequestError {
        match self {
            NotWritten::Unread(error) | NotWritten::Unacknowledged(error) => error,
        }
    }

    /// What it has left behind.
    fn effect(&self) -> Effect {
        match self {
            NotWritten::Unread(_) => Effect::NotApplied,
            NotWritten::Unacknowledged(error) => error.effect(),
        }
    }
}

/// Whether what was read covers what a writer had written.
pub(crate) fn covers(read: Option<&ContextToken>, own: &ContextToken) -> bool {
    let peek = |token: &ContextToken| token.peek().ok();
    let read: Option<Context> = read.and_then(peek);
    read.zip(peek(own)).is_some_and(|(read, own)| read.covers(&own))
}

/// How long a worker rests after an error: as long as the cluster asked for, and long enough that errors which come at
/// once do not become the load.
fn pause(error: &RequestError) -> Duration {
    let asked = match error {
        RequestError::Failed(failure) => Duration::from_millis(failure.retry_after_ms.into()),
        RequestError::HeldBack => PAUSE_HELD_BACK,
        RequestError::Quorum(_)
        | RequestError::Limit(_)
        | RequestError::OtherKind(_)
        | RequestError::Unsteady
        | RequestError::Session(_)
        | RequestError::Bucket(_)
        | RequestError::NoSuchNode { .. }
        | RequestError::Unreachable { .. }
        | RequestError::TimedOut { .. }
        | RequestError::Lost { .. }
        | RequestError::Nonsense { .. } => Duration::ZERO,
    };
    asked.clamp(PAUSE_MIN, PAUSE_MAX)
}

/// As long as a node asks for that refuses.
const PAUSE_HELD_BACK: Duration = Duration::from_millis(100);
const PAUSE_MIN: Duration = Duration::from_millis(10);
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// The preload is not measured and may take its time.
const PRELOAD_TIMEOUT: Duration = Duration::from_secs(5);
const PRELOAD_TRIES: u32 = 3;
const PRELOAD_PAUSE: Duration = Duration::from_millis(200);
