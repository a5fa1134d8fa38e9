//! Group commit: jobs on the same keys wait in one queue, and its task runs all waiting jobs in one
//! [round](super::round). A hot key therefore costs one Paxos round for many commands.
//!
//! Gateways compete for a key by compare-and-set, which a gateway that writes continuously would
//! always win. Its task therefore pauses at multiples of [`TURN_MS`] on the cluster's clock, and
//! after every round while it meets conflicts itself.

use std::{
    collections::{HashMap, VecDeque},
    panic::AssertUnwindSafe,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use atoll_client::{BucketId, Kind, NodeId, Options};
use atoll_wire::limits::SMALL_TRANSACTION_KEYS_MAX;
use bytes::Bytes;
use futures_util::FutureExt as _;
use parking_lot::Mutex;
use tokio::{
    sync::{mpsc, oneshot},
    time::{Instant, sleep, timeout, timeout_at},
};

use super::{
    KeyVersions, check_key_count,
    latches::KeyLatches,
    revisions::KnownRevisions,
    round::{KnownValue, Round, RoundFailure},
};
use crate::quota::{Quotas, connections::ConnectionHandle};
use crate::redis::{
    RedisGateway,
    commands::CommandCall,
    error::{CommandResult, ErrorKind, RedisError, RedisResult},
    store::{DatabaseHandle, history::ConnectionHistory, now_ms},
};

/// The time for which the task of a written key waits for another job, which can skip its read.
const LINGER: Duration = Duration::from_millis(20);

/// The interval between the pauses of a continuous writer.
const TURN_MS: i64 = 250;

/// The number of consecutive writes from which a task counts as a continuous writer.
const CONTINUOUS_ROUNDS: u32 = 4;

/// The time for which a task behaves as contended after a conflict.
const CONTENTION_MEMORY: Duration = Duration::from_secs(1);

/// The maximum pause between rounds.
const PAUSE_MAX: Duration = Duration::from_millis(200);

/// The time for which a combined step waits for the gateway's other writers of its keys. It is
/// short, because single commands on a busy key can share their rounds.
const COMBINED_WAIT_MAX: Duration = Duration::from_millis(20);

/// The number of consecutive rounds that find their keys changing, after which a read locks them.
const TORN_READS_MAX: u32 = 2;

const CONTENDED: RedisError = ErrorKind::TryAgain
    .constant("timed out waiting for other commands on these keys; nothing was changed");

const MANY_KEYS_ADVICE: &str = "if this many keys need more time, use fewer, or raise the client's \
                                socket timeout and then the limit, as with `ATOLL.USE timeout 30s`";

/// The queues of all key sets that are in use.
#[derive(Default)]
pub(crate) struct StrongQueues {
    senders: Mutex<HashMap<QueueName, mpsc::UnboundedSender<QueuedJob>>>,
    latches: KeyLatches,
    pub(super) revisions: KnownRevisions,
}

/// Everything that jobs must have in common to share a round.
#[derive(Clone, PartialEq, Eq, Hash)]
struct QueueName {
    bucket: BucketId,
    /// In ascending order.
    keys: Vec<Bytes>,
    /// Reads have their own queue, so that they do not wait for writes.
    writes: bool,
    /// True for jobs of the kind [`JobKind::Combined`].
    is_combined: bool,
    via: Option<NodeId>,
    /// A round counts toward one tenant.
    api_token: Option<atoll_wire::TokenHash>,
    timeout: Duration,
    retry_time: Duration,
    /// A random number for a job that has no keys, or has a script but no write. Such jobs need
    /// not wait for each other, and a slow one must not delay other clients.
    nonce: u64,
}

/// Commands of one connection that run in the same round.
pub(super) struct QueuedJob {
    pub(super) calls: Vec<Arc<CommandCall>>,
    pub(super) kind: JobKind,
    pub(super) watched: KeyVersions,
    /// Becomes true if the job should be dropped because its client has gone.
    is_abandoned: Arc<AtomicBool>,
    /// The connection that is charged for a round that begins with this job.
    connection: ConnectionHandle,
    submitted: Instant,
    /// Receives the replies and the receipts of the round.
    outcome: oneshot::Sender<RedisResult<(JobReplies, Arc<ConnectionHistory>)>>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum JobKind {
    /// A round must run all commands.
    Transaction,
    /// Pipelined commands on the same keys. A round may run only the first ones.
    SameKeys,
    /// Pipelined commands on different keys. A round may run only the first ones, and is not
    /// repeated after a conflict or an error.
    Combined,
}

/// The replies to the commands that ran, or `None` if a watched key has changed.
pub(super) type JobReplies = Option<Vec<CommandResult>>;

/// The state of the task that serves one queue.
struct QueueTask {
    gateway: Arc<RedisGateway>,
    name: QueueName,
    options: Options,
    receiver: mpsc::UnboundedReceiver<QueuedJob>,
    jobs: VecDeque<QueuedJob>,
}

impl DatabaseHandle<'_> {
    /// Queues a job and waits for its round.
    pub(super) async fn submit(
        &self,
        calls: &[Arc<CommandCall>],
        kind: JobKind,
        watched: KeyVersions,
    ) -> RedisResult<JobReplies> {
        let mut keys: Vec<Bytes> =
            calls.iter().flat_map(|call| call.keys()).chain(watched.keys()).cloned().collect();
        keys.sort_unstable();
        keys.dedup();
        let writes = calls.iter().any(|call| call.writes());
        if writes {
            check_key_count(keys.len())?;
        }
        let has_script = calls.iter().any(|call| call.is_evaluation());
        let name = QueueName {
            bucket: self.bucket,
            writes,
            is_combined: kind == JobKind::Combined,
            via: self.options.via,
            api_token: self.options.api_token,
            timeout: self.timeout_for(calls, keys.len()),
            retry_time: self.retry_time,
            nonce: if keys.is_empty() || (has_script && !writes) {
                rand::random::<u64>() | 1
            } else {
                0
            },
            keys,
        };
        let has_many_keys = name.keys.len() > SMALL_TRANSACTION_KEYS_MAX;
        let add_advice = |error: RedisError| {
            if has_many_keys && error.is_transient() {
                error.with_advice(MANY_KEYS_ADVICE)
            } else {
                error
            }
        };
        let (outcome, receiver) = oneshot::channel();
        let job = QueuedJob {
            calls: calls.to_vec(),
            kind,
            watched,
            is_abandoned: self.is_abandoned.clone(),
            connection: self.connection.clone(),
            submitted: Instant::now(),
            outcome,
        };
        self.enqueue(name, job);
        let lost = |_| RedisError::uncertain("the command was interrupted in the gateway");
        let (replies, history) = receiver.await.map_err(lost)?.map_err(add_advice)?;
        self.history.lock().record_round(self.sequence, &history);
        Ok(replies)
    }

    fn enqueue(&self, name: QueueName, job: QueuedJob) {
        let mut senders = self.gateway.queues.senders.lock();
        let job = match senders.get(&name) {
            None => job,
            Some(sender) => match sender.send(job) {
                Ok(()) => return,
                Err(unsent) => unsent.0, // the task has panicked
            },
        };
        let (sender, receiver) = mpsc::unbounded_channel();
        senders.insert(name.clone(), sender);
        drop(senders);
        let gateway = self.gateway.shared();
        let options = Options { timeout: Some(name.timeout), ..self.options.clone() };
        let task = QueueTask { gateway, name, options, receiver, jobs: [job].into() };
        tokio::spawn(async move {
            if AssertUnwindSafe(task.run()).catch_unwind().await.is_err() {
                Quotas::of_process().record_panic("a group of Redis commands");
            }
        });
    }
}

impl QueueTask {
    async fn run(mut self) {
        let gateway = self.gateway.clone();
        let mut known = None::<KnownValue>;
        let mut pacer = WritePacer::default();
        let mut last_error = CONTENDED;
        let mut failures = 0;
        let mut is_combining = true;
        let start_timeout = super::start_timeout(self.name.timeout);
        let mut torn_reads = 0;
        while let Some(oldest) = self.oldest_submission().await {
            let QueueName { writes, is_combined, nonce, retry_time, .. } = self.name;
            // Readers run concurrently until they meet a writer.
            let is_latched = nonce == 0 && (writes || torn_reads > 0);
            let latched = if is_latched { &self.name.keys[..] } else { &[] };
            let latches = gateway.queues.latches.acquire(self.name.bucket, latched);
            let wait = if is_combined { COMBINED_WAIT_MAX } else { start_timeout };
            let latches = timeout_at(oldest + wait, latches).await;
            self.jobs.extend(std::iter::from_fn(|| self.receiver.try_recv().ok()));
            self.fail_older(if latches.is_ok() { start_timeout } else { wait }, &last_error);
            let (Ok(latches), Some(first)) = (latches, self.jobs.front()) else { continue };

            let history = Mutex::default();
            let started = Instant::now();
            let store = DatabaseHandle {
                gateway: &gateway,
                connection: &first.connection,
                bucket: self.name.bucket,
                kind: Kind::Strong,
                default_ttl: atoll_client::Ttl::Forever,
                options: self.options.clone(),
                history: &history,
                sequence: 0,
                is_abandoned: &first.is_abandoned,
                started: Some(first.submitted),
                retry_time,
            };
            let assumed = known.take().filter(|_| pacer.may_assume());
            let locks_keys = torn_reads >= TORN_READS_MAX;
            let round =
                Round { store, keys: &self.name.keys, jobs: &self.jobs, is_combining, locks_keys };
            let outcome = round.run(assumed).await;
            drop(latches);
            torn_reads = match outcome {
                Err(RoundFailure::TornRead) => torn_reads + 1,
                _ => 0,
            };

            let pause = match outcome {
                Ok(committed) => {
                    let history = Arc::new(history.into_inner());
                    let jobs = self.jobs.drain(..committed.replies.len());
                    for (job, replies) in jobs.zip(committed.replies) {
                        let _ = job.outcome.send(Ok((replies, history.clone())));
                    }
                    known = committed.known;
                    last_error = CONTENDED;
                    failures = 0;
                    is_combining = true;
                    if !committed.has_written {
                        continue;
                    }
                    pacer.after_write(now_ms(&self.gateway.client), started.elapsed())
                }
                Err(RoundFailure::Abandoned) => continue,
                Err(RoundFailure::Error { error, jobs }) if error.is_uncertain() => {
                    for queued in self.jobs.drain(..jobs) {
                        let _ = queued.outcome.send(Err(error.clone()));
                    }
                    is_combining = true;
                    continue;
                }
                Err(_) if is_combined => {
                    self.fail_older(Duration::ZERO, &CONTENDED);
                    continue;
                }
                Err(RoundFailure::TornRead) => pacer.after_conflict(false, started.elapsed()),
                Err(RoundFailure::Conflict { was_assumed }) => {
                    pacer.after_conflict(was_assumed, started.elapsed())
                }
                // waiting for disk space would block the removals in the queue
                Err(RoundFailure::Error { error, .. })
                    if error.is_transient() && error.kind != ErrorKind::ReadOnly =>
                {
                    self.fail_older(retry_time, &error);
                    if self.jobs.is_empty() {
                        continue;
                    }
                    last_error = error;
                    failures += 1;
                    super::backoff(failures)
                }
                // find the command that is at fault, for example by making a value too large
                Err(RoundFailure::Error { .. }) if is_combining => {
                    is_combining = false;
                    continue;
                }
                Err(RoundFailure::Error { error, jobs }) => {
                    for queued in self.jobs.drain(..jobs) {
                        let outcome = match queued.kind {
                            JobKind::Transaction | JobKind::Combined => Err(error.clone()),
                            JobKind::SameKeys => {
                                Ok((Some(vec![Err(error.clone())]), Arc::default()))
                            }
                        };
                        let _ = queued.outcome.send(outcome);
                    }
                    is_combining = true;
                    continue;
                }
            };
            if !pause.is_zero() {
                sleep(pause).await;
            }
        }
    }

    /// Returns the time at which the first job was submitted. If there is none, removes the queue.
    async fn oldest_submission(&mut self) -> Option<Instant> {
        if self.jobs.is_empty() && self.name.writes && !self.name.keys.is_empty() {
            self.jobs.extend(timeout(LINGER, self.receiver.recv()).await.ok().flatten());
        }
        if self.jobs.is_empty() {
            // jobs are sent under this lock, so none can arrive after the check
            let mut senders = self.gateway.queues.senders.lock();
            match self.receiver.try_recv() {
                Ok(job) => self.jobs.push_back(job),
                Err(_) => drop(senders.remove(&self.name)),
            }
        }
        self.jobs.front().map(|job| job.submitted)
    }

    /// Fails the received jobs that are abandoned or have reached an age.
    fn fail_older(&mut self, age: Duration, error: &RedisError) {
        for job in std::mem::take(&mut self.jobs) {
            if job.is_abandoned() || job.submitted.elapsed() >= age {
                let _ = job.outcome.send(Err(error.clone()));
            } else {
                self.jobs.push_back(job);
            }
        }
    }
}

impl QueuedJob {
    pub(super) fn is_abandoned(&self) -> bool {
        self.is_abandoned.load(Relaxed) || self.outcome.is_closed()
    }
}

/// Chooses the pauses that let other gateways write the keys of a queue.
#[derive(Default)]
struct WritePacer {
    /// The number of writes since the last scheduled pause, and the turn of the first one.
    streak: Option<(u32, i64)>,
    /// The last time at which an assumed revision was outdated.
    last_miss: Option<Instant>,
    /// The last time at which a key changed between a read and its write.
    last_conflict: Option<Instant>,
}

impl WritePacer {
    /// Returns true if the value of the last round is probably still current.
    fn may_assume(&self) -> bool {
        !is_recent(self.last_miss) && !is_recent(self.last_conflict)
    }

    fn after_conflict(&mut self, was_assumed: bool, round: Duration) -> Duration {
        if was_assumed {
            self.last_miss = Some(Instant::now());
            return Duration::ZERO;
        }
        self.last_conflict = Some(Instant::now());
        round.mul_f64(rand::random::<f64>() / 2.0).min(PAUSE_MAX)
    }

    fn after_write(&mut self, unix_ms: i64, round: Duration) -> Duration {
        let turn = unix_ms / TURN_MS;
        let (rounds, first_turn) = self.streak.get_or_insert((0, turn));
        *rounds += 1;
        let pause = if *rounds >= CONTINUOUS_ROUNDS && *first_turn != turn {
            self.streak = None;
            // occasional longer pauses admit gateways that are farther from the nodes
            3 * round + Duration::from_millis(5 << turn.trailing_zeros().min(4))
        } else if is_recent(self.last_conflict) {
            round.mul_f64(2.0 * rand::random::<f64>())
        } else {
            Duration::ZERO
        };
        pause.min(PAUSE_MAX)
    }
}

fn is_recent(event: Option<Instant>) -> bool {
    event.is_some_and(|at| at.elapsed() < CONTENTION_MEMORY)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn continuous_writer_pauses_in_every_turn_and_keeps_most_of_its_time() {
        let (mut pacer, round) = (WritePacer::default(), Duration::from_millis(2));
        let (mut unix_ms, mut pauses) = (0, Vec::new());
        while unix_ms < 16 * TURN_MS + 100 {
            let pause = pacer.after_write(unix_ms, round).as_millis() as i64;
            pauses.extend((pause > 0).then_some(pause));
            unix_ms += 2 + pause;
        }
        assert_eq!(pauses.len(), 16);
        assert!(pauses.iter().max() >= Some(&80) && pauses.iter().sum::<i64>() < unix_ms / 10);
    }
}
