//! The workload of the simulator and of `atoll testnet torture`. It sends random requests through
//! `atoll-client` and records a history for the checkers of `atoll-check`.
//!
//! A [`Workload`] is a set of [`Key`]s. Each [`Worker`] sends one request at a time to the keys of
//! its [`Role`]. The program that runs the workers provides an [`Environment`].
//!
//! **One call of the client is one operation of the history**, whatever the client sends for it. A
//! retry that applies a write twice, or an error that misstates its effect, is therefore a
//! violation. Most requests name a random coordinator, so that every node coordinates in every
//! state. The client routes the others and fails over.
//!
//! All randomness comes from the generators of the workers, and all time from Tokio's clock.

pub mod keys;
mod lock;
mod log;
pub mod record;
mod registers;
mod rows;
mod strong;
mod torture;
mod typed;

use std::{cell::RefCell, sync::Arc, time::Duration};

use atoll_check::{HistoryDot, HistoryEvent, Op, ValueCodec};
use atoll_client::{
    Client, ConsistencyLevel, Datacenter, Kind, NodeId, Options, QuorumRequest, RequestError, View,
};
use atoll_ring::Quorum;
use atoll_transport::rng::SeededRng;
use bytes::Bytes;
use futures_util::{FutureExt as _, future::LocalBoxFuture};
use keys::Key;
use record::History;
pub use registers::RegisterHabits;
pub use strong::operations::{decode_number, decode_strong};
use tokio::time::{Instant, sleep};
pub use torture::{FaultNote, TortureLoad, TortureReport, TortureSettings, WorkloadError};

/// The cluster and the run of a workload.
pub trait Environment {
    /// Returns the history in which the operations are recorded.
    fn history(&self) -> &dyn History;

    /// Returns the latest view, which may be newer than that of a client or a node.
    fn view(&self) -> Arc<View>;

    /// Returns true when the workers must stop.
    fn is_finished(&self) -> bool;

    /// Reports a violation that the history does not show.
    fn report_violation(&self, message: String);

    /// Counts an event, to show how much a run has exercised.
    fn count(&self, event: &'static str);

    /// Counts a failed call by [`RequestError::label`].
    fn count_error(&self, label: &'static str);

    /// Returns the minimum number of replicas that must fsync a write.
    fn durable_min(&self) -> u8;

    /// Returns true if the N and the datacenters of buckets may change. Requests then use named
    /// levels, because numbers that overlap for one N may not for the next.
    fn has_alterations(&self) -> bool;

    /// Draws the number of bytes by which a convergent value exceeds the minimum length.
    fn value_padding(&self, rng: &mut SeededRng) -> usize {
        if rng.happens(30) { 2000 } else { 0 }
    }

    /// Reports a register write that was acknowledged without an fsync.
    fn on_unsynced_write(&self, _op: Op, _key: &str, _dot: HistoryDot) {}

    /// Returns the nodes that may be chosen as coordinators.
    fn nodes(&self) -> Vec<NodeId> {
        self.view().member_ids().collect()
    }

    /// Returns the nodes that are most likely to mishandle a request at the moment.
    fn weak_nodes(&self) -> WeakNodes {
        WeakNodes::default()
    }
}

/// Nodes that workers prefer as coordinators.
#[derive(Default)]
pub struct WeakNodes {
    /// A node that serves again after data loss.
    pub restarted: Option<NodeId>,
    /// A faulty node that is involved in a move.
    pub disrupted: Option<NodeId>,
    /// The nodes whose view is older than the latest.
    pub lagging: Vec<NodeId>,
}

/// A set of keys, and what the workers know about them.
pub struct Workload<'a> {
    environment: &'a dyn Environment,
    keys: Vec<Key>,
    lock: RefCell<lock::LockModel>,
    log: RefCell<log::LogModel>,
}

/// The requests that a worker sends.
#[derive(Clone, Copy)]
pub enum Role {
    /// Reads and writes the registers.
    Registers(RegisterHabits),
    /// Reads and changes [`keys::TYPED_KEYS`].
    Typed {
        /// If true, the worker uses session guarantees.
        in_session: bool,
    },
    /// Reads and writes [`keys::STRONG_KEYS`], alone and in transactions. If the workload has
    /// [`keys::OPERATION_SHARD`], some writes have an operation ID and are repeated.
    Strong {
        /// If true, the worker also uses [`keys::COLLECTED_KEY`].
        cycles_key: bool,
    },
    /// Writes [`keys::GUARDED_KEY`] under [`keys::LOCK_KEY`].
    Lock,
    /// Appends to [`keys::LOG_KEY`], and reads and trims it.
    Log {
        /// If true, some appends have an operation ID. This requires a correct cluster time.
        uses_operation_ids: bool,
    },
}

/// A sequential client of a workload.
pub struct Worker<'a> {
    workload: &'a Workload<'a>,
    environment: &'a dyn Environment,
    client: &'a Client,
    /// The session number in the history.
    number: u32,
    rng: SeededRng,
    /// The longest pause between two requests, in milliseconds.
    pause_ms: u64,
    stop_at: Option<Instant>,
}

impl<'a> Workload<'a> {
    /// Creates a workload on keys that have never been written. Their buckets must exist.
    pub fn new(environment: &'a dyn Environment, keys: Vec<Key>) -> Self {
        Workload { environment, keys, lock: RefCell::default(), log: RefCell::default() }
    }

    /// Creates a worker. No two workers may have the same number.
    pub fn worker(&'a self, client: &'a Client, number: u32, rng: SeededRng) -> Worker<'a> {
        let environment = self.environment;
        Worker { workload: self, environment, client, number, rng, pause_ms: 1, stop_at: None }
    }

    fn find(&self, id: &str) -> Option<&Key> {
        self.keys.iter().find(|key| key.id == id)
    }

    fn key(&self, id: &str) -> &Key {
        self.find(id).expect("the workload has the keys of each role")
    }

    fn keys_where(&self, is_wanted: impl Fn(&Key) -> bool) -> Vec<&Key> {
        self.keys.iter().filter(|key| is_wanted(key)).collect()
    }
}

impl<'a> Worker<'a> {
    /// Sends requests, at most `pause_ms` apart, until the run is finished or `stop_at` has passed.
    pub fn run(
        self,
        role: Role,
        pause_ms: u64,
        stop_at: Option<Instant>,
    ) -> LocalBoxFuture<'a, ()> {
        let worker = Worker { pause_ms, stop_at, ..self };
        match role {
            Role::Registers(habits) => registers::run(worker, habits).boxed_local(),
            Role::Typed { in_session } => typed::run(worker, in_session).boxed_local(),
            Role::Strong { cycles_key } => strong::run(worker, cycles_key).boxed_local(),
            Role::Lock => lock::run(worker).boxed_local(),
            Role::Log { uses_operation_ids } => log::run(worker, uses_operation_ids).boxed_local(),
        }
    }

    /// Reads a key so that each of its owners takes part, with up to three attempts.
    pub fn read_from_all_owners(&mut self, id: &str) -> LocalBoxFuture<'_, ()> {
        let key = self.workload.key(id);
        match key.bucket.kind {
            Kind::Register => registers::read_from_all_owners(self, key).boxed_local(),
            Kind::Strong => strong::read_through_each_node(self, key).boxed_local(),
            _ => typed::read_from_all_owners(self, key).boxed_local(),
        }
    }

    /// Checks that the value index of each owner lists exactly its rows. The cluster must have
    /// converged.
    pub fn check_value_indexes(&self) -> LocalBoxFuture<'_, ()> {
        rows::check_value_indexes(self).boxed_local()
    }

    fn history(&self) -> &'a dyn History {
        self.environment.history()
    }

    fn declare_session(&self) {
        self.history().write(HistoryEvent::InSession { session: self.number });
    }

    /// Pauses for less than `below_ms`. Returns false if the worker must stop.
    async fn pause_below(&mut self, below_ms: u64) -> bool {
        sleep(Duration::from_millis(self.rng.below(below_ms))).await;
        !self.environment.is_finished() && self.stop_at.is_none_or(|at| Instant::now() < at)
    }

    /// Pauses before the next request, which in a third of the cases follows almost at once.
    async fn pause(&mut self) -> bool {
        let below_ms = if self.rng.below(3) == 0 { 3 } else { self.pause_ms };
        self.pause_below(below_ms).await
    }

    /// Counts the outcome of a call.
    fn count<T>(&self, event: &'static str, outcome: &Result<T, RequestError>) {
        match outcome {
            Ok(_) => self.environment.count(event),
            Err(error) => self.environment.count_error(error.label()),
        }
    }

    /// Returns the worker's datacenter if it uses named levels: with several datacenters, or with
    /// alterations.
    fn datacenter(&self) -> Option<Datacenter> {
        let view = self.environment.view();
        let all = view.datacenters();
        (all.len() > 1 || self.environment.has_alterations())
            .then(|| all[self.number as usize % all.len()].name)
    }

    /// Completes the options of a request. Unless they name a coordinator, it is left to the client
    /// or chosen at random, usually in the request's datacenter.
    fn with_coordinator(&mut self, options: &Options) -> Options {
        let mut options = options.clone();
        if options.via.is_none() && !self.rng.happens(ROUTED_PER_MILLE) {
            let view = self.environment.view();
            let nodes = self.environment.nodes();
            let mut local = nodes.clone();
            local.retain(|node| {
                view.member(*node)
                    .is_some_and(|it| Some(it.datacenter) == options.quorum.datacenter)
            });
            let stays_local = !local.is_empty() && self.rng.happens(800);
            options.via = Some(self.rng.choose(if stays_local { &local } else { &nodes }));
        }
        options
    }

    /// Like `with_coordinator`, for a request that the client may resend. It is more often left to
    /// the client, which can then resend it through a different node.
    fn with_failover(&mut self, options: &Options) -> Options {
        if self.rng.happens(450) { options.clone() } else { self.with_coordinator(options) }
    }

    /// Resolves the levels of a request in the latest view. They may be unavailable while a
    /// datacenter is added or removed.
    fn resolve(&self, request: &QuorumRequest, key: &Key) -> Option<Quorum> {
        let view = self.environment.view();
        let transition = view.replication(key.on_ring);
        if self.environment.has_alterations() {
            Quorum::by_name(request, &view, transition, transition.narrower()).ok()
        } else {
            Quorum::resolve(request, &view, transition.to).ok()
        }
    }

    /// Returns the levels to use in place of `counted`: named ones if the cluster has several
    /// datacenters, and for a write at least as many fsyncs as the environment requires.
    fn levels(&mut self, counted: QuorumRequest, key: &Key, is_write: bool) -> QuorumRequest {
        use ConsistencyLevel::{All, Count, EachQuorum, LocalOne, LocalQuorum, Quorum};
        let mut request = counted;
        if let datacenter @ Some(_) = self.datacenter() {
            let levels = [LocalQuorum, EachQuorum, Quorum, LocalOne, Count(1), All];
            let level = levels[self.rng.choose(&[0, 0, 0, 0, 0, 1, 1, 1, 2, 2, 3, 4, 5])];
            let level = Some(level);
            let sloppy = Some(self.rng.happens(300));
            request =
                QuorumRequest { r: level, w: level, sloppy, datacenter, ..Default::default() };
            if level == Some(Count(1)) && self.environment.has_alterations() {
                // One named level makes the history record both by name.
                *(if is_write { &mut request.r } else { &mut request.w }) = Some(Quorum);
            }
            if self.resolve(&request, key).is_none() {
                // The worker's datacenter has no replicas of the key.
                request.r = Some(EachQuorum);
                request.w = request.r;
            }
        }
        let is_too_low = |quorum: atoll_ring::Quorum| quorum.dw() < self.environment.durable_min();
        if is_write && self.resolve(&request, key).is_some_and(is_too_low) {
            request = QuorumRequest { n: None, w: Some(Quorum), dw: None, ..request };
        }
        request
    }

    /// Returns the options of a strict read from all owners.
    fn all_owners(&self, key: &Key) -> Options {
        let datacenter = self.datacenter();
        let all = Some(ConsistencyLevel::All);
        let owners = u8::try_from(key.owners(&self.environment.view()).len()).unwrap_or(u8::MAX);
        let (r, w) = match datacenter {
            Some(_) => (all, all),
            None => (count(key.bucket.initial_n.min(owners)), None),
        };
        let quorum = QuorumRequest { r, w, sloppy: Some(false), datacenter, ..Default::default() };
        Options { quorum, ..key.options(2000) }
    }
}

/// The share of the requests whose coordinator the client chooses.
const ROUTED_PER_MILLE: u64 = 250;

fn count(replicas: u8) -> Option<ConsistencyLevel> {
    Some(ConsistencyLevel::Count(replicas))
}

/// Returns the value that a put writes: its ID, and `padding` more bytes.
fn written_value(op: Op, padding: usize) -> Bytes {
    ValueCodec::encode(op, padding_text(op, ValueCodec::BYTES + padding).as_bytes()).into()
}

/// Returns letters that lengthen a value. Those of every third ID can be compressed, and the others
/// keep the record long enough to stay in the WAL.
pub fn padding_text(op: Op, bytes: usize) -> String {
    let mut rng = SeededRng::from_seed(op);
    let letters = if op.is_multiple_of(3) { 1 } else { 26 };
    (0..bytes).map(|_| char::from(b'a' + rng.below(letters) as u8)).collect()
}
