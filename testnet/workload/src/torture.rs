//! A mixed workload for fault injection tests. It uses all kinds of values, all quorum levels,
//! staleness bounds, stale and foreign contexts and sessions, from every datacenter, and records a
//! history for the checkers.
//!
//! It is not a benchmark. Requests are generated from a seed at a modest rate, so that a history of
//! several minutes can still be checked. Half of the clients use sessions. Each client is replaced
//! after a few hundred operations, like real users, and because a session tracks only a limited
//! number of keys.
//!
//! Keys are grouped into **generations**. Most operations contend for the keys of the newest one.
//! Older keys are accessed only occasionally, which exposes the effects of repair. This also bounds
//! the number of siblings and elements per key.
//!
//! Start at [`TortureLoad`]. `keys` defines the keys, `draw` the quorum levels, `client` the
//! requests, and `strong` the requests for strong keys.

mod client;
mod draw;
mod keys;
mod strong;

use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, VecDeque},
    path::PathBuf,
    rc::Rc,
    sync::Arc,
    time::Duration,
};

use atoll_antientropy::Dot;
use atoll_check::Op;
use atoll_client::{
    Client, ConnectError, ContextToken, NodeId, Options, Profile, RequestError, bucket::BucketSpec,
};
use futures_util::future::LocalBoxFuture;
use rand::{SeedableRng as _, rngs::SmallRng};
use tokio::{
    sync::{mpsc::UnboundedReceiver, oneshot},
    task::{JoinSet, LocalSet},
    time::timeout,
};

use self::keys::BUCKETS;
use crate::record::{self, HistoryWriter};

/// An error that ends a workload or prevents it from starting.
#[derive(Debug, thiserror::Error)]
pub enum WorkloadError {
    /// The cluster cannot be reached.
    #[error(transparent)]
    Connect(#[from] ConnectError),
    /// A bucket cannot be created.
    #[error("cannot create the bucket {name}: {error}")]
    Bucket {
        /// The name of the bucket.
        name: &'static str,
        /// The cause.
        error: RequestError,
    },
    /// The history file cannot be created or completed.
    #[error("cannot write the history {}: {error}", file.display())]
    History {
        /// The path of the file.
        file: PathBuf,
        /// The cause.
        error: std::io::Error,
    },
}

/// The settings of a torture workload.
#[derive(Clone, Debug)]
pub struct TortureSettings {
    /// A new file for the history.
    pub history: PathBuf,
    /// The number of concurrent clients.
    pub clients: u32,
    /// The approximate total rate in operations per second.
    pub rate: u32,
    /// The random seed.
    pub seed: u64,
    /// The minimum number of replicas that fsync a write before it is acknowledged: 1, or 2 if a
    /// disk may be lost.
    pub durable_min: u8,
}

/// A cluster event to record in the history.
#[derive(Clone, Debug)]
pub struct FaultNote {
    /// The kind of fault, or `None` if a fault was healed or postponed.
    pub kind: Option<String>,
    /// A short description.
    pub description: String,
}

/// The statistics of a torture workload.
#[derive(Clone, Debug, Default)]
pub struct TortureReport {
    /// Register reads that covered all acknowledged writes.
    pub fresh: u64,
    /// Stale register reads. They are violations only if the quorums guaranteed freshness.
    pub stale: u64,
    /// Failed operations by error label.
    pub errors: BTreeMap<&'static str, u64>,
}

/// A workload that is ready to start: connected, with its buckets and history file created.
pub struct TortureLoad {
    shared: Rc<TortureState>,
    write_error: oneshot::Receiver<std::io::Error>,
}

/// The state shared by all clients. No borrow is held across an await.
struct TortureState {
    run: TortureSettings,
    clients: Vec<Arc<Client>>,
    members: Vec<NodeId>,
    history_writer: HistoryWriter,
    /// A random ID that appears in the key names.
    run_id: u32,
    sessions: Cell<u32>,
    is_finished: Cell<bool>,
    /// Recent context tokens by key, for use by other clients.
    issued_tokens: RefCell<BTreeMap<String, VecDeque<(Op, ContextToken)>>>,
    /// The acknowledged register writes, by key, that no later one has superseded.
    acked: RefCell<BTreeMap<String, Vec<Dot>>>,
    report: RefCell<TortureReport>,
}

impl TortureLoad {
    /// Connects, and creates the buckets and the history file.
    ///
    /// # Errors
    /// See [`WorkloadError`].
    pub async fn prepare(
        run: &TortureSettings,
        profile: &Profile,
    ) -> Result<TortureLoad, WorkloadError> {
        let mut clients = connect(profile).await?;
        let view = clients[0].view();
        for name in view.serving_datacenters().iter().filter_map(|id| view.datacenter_name(id)) {
            if name != clients[0].datacenter() {
                let profile = Profile { datacenter: Some(name), ..profile.clone() };
                clients.extend(connect(&profile).await?);
            }
        }
        for (name, kind, n) in BUCKETS {
            let spec = BucketSpec {
                name: name.into(),
                kind,
                n,
                datacenters: Vec::new(),
                layout: Default::default(),
                properties: Default::default(),
            };
            let created = clients[0].create_bucket_as_stored(spec, &Options::default()).await;
            created.map_err(|error| WorkloadError::Bucket { name, error })?;
        }
        let failed = |error| WorkloadError::History { file: run.history.clone(), error };
        let (history_writer, write_error) = HistoryWriter::create(&run.history).map_err(failed)?;
        history_writer.format(atoll_check::history::FORMAT);
        let shared = TortureState {
            run: run.clone(),
            members: view.members().iter().map(|member| member.id).collect(),
            clients,
            history_writer,
            run_id: rand::random(),
            sessions: Cell::new(0),
            is_finished: Cell::new(false),
            issued_tokens: RefCell::default(),
            acked: RefCell::default(),
            report: RefCell::default(),
        };
        Ok(TortureLoad { shared: Rc::new(shared), write_error })
    }

    /// Sends requests until `stop` completes, recording `notes` in the history as they arrive. All
    /// clients share the calling thread.
    ///
    /// # Errors
    /// Fails if the history cannot be written.
    pub fn run(
        self,
        notes: UnboundedReceiver<FaultNote>,
        stop: LocalBoxFuture<'_, ()>,
    ) -> LocalBoxFuture<'_, Result<TortureReport, WorkloadError>> {
        Box::pin(self.run_until(notes, stop)) // compiled here, with this crate's optimization
    }

    async fn run_until(
        self,
        mut notes: UnboundedReceiver<FaultNote>,
        stop: impl Future<Output = ()>,
    ) -> Result<TortureReport, WorkloadError> {
        let TortureLoad { shared, write_error } = self;
        let failed = |error| WorkloadError::History { file: shared.run.history.clone(), error };
        let note = |FaultNote { kind, description }| shared.history_writer.fault(kind, description);
        let load = async {
            let mut rng = SmallRng::seed_from_u64(shared.run.seed.wrapping_add(1));
            let mut clients_running = JoinSet::new();
            for index in 0..shared.run.clients {
                let rng = SmallRng::from_rng(&mut rng);
                clients_running.spawn_local(client::run_clients(shared.clone(), index, rng));
            }
            tokio::pin!(stop);
            loop {
                tokio::select! { biased;
                    () = &mut stop => break,
                    Some(received) = notes.recv() => note(received),
                }
            }
            shared.is_finished.set(true);
            // Each request has a timeout. One that is still pending is recorded as unanswered.
            let _ = timeout(SHUTDOWN_TIMEOUT, clients_running.join_all()).await;
            strong::read_all(&shared, shared.next_session()).await;
        };
        let local = LocalSet::new();
        tokio::select! { biased;
            error = record::wait_for_error(write_error) => return Err(failed(error)),
            () = local.run_until(load) => {}
        }
        while let Ok(received) = notes.try_recv() {
            note(received);
        }
        shared.history_writer.finish().map_err(failed)?;
        for client in &shared.clients {
            client.close().await;
        }
        Ok(shared.report.take())
    }
}

impl TortureState {
    /// Returns a new unique session ID.
    fn next_session(&self) -> u32 {
        self.sessions.set(self.sessions.get() + 1);
        self.sessions.get()
    }

    fn generation(&self) -> u64 {
        self.history_writer.operation_count() / OPERATIONS_PER_GENERATION
    }

    fn pause_max(&self) -> Duration {
        let mean = f64::from(self.run.clients) / f64::from(self.run.rate.max(1));
        Duration::from_secs_f64(2.0 * mean)
    }

    /// Makes a context token available to other clients.
    fn publish_token(&self, key: &str, op: Op, token: &ContextToken) {
        let mut issued_tokens = self.issued_tokens.borrow_mut();
        if issued_tokens.len() > TOKEN_KEYS_MAX {
            issued_tokens.clear(); // bounds memory; new tokens arrive soon
        }
        let tokens = issued_tokens.entry(key.to_owned()).or_default();
        tokens.push_back((op, token.clone()));
        if tokens.len() > TOKENS_PER_KEY_MAX {
            tokens.pop_front();
        }
    }
}

async fn connect(profile: &Profile) -> Result<Vec<Arc<Client>>, ConnectError> {
    let mut clients = Vec::new();
    for _ in 0..CONNECTIONS {
        clients.push(Arc::new(Client::connect(profile).await?));
    }
    Ok(clients)
}

/// QUIC connections to each node that the clients of a datacenter share.
const CONNECTIONS: u32 = 3;

/// The maximum value size.
const VALUE_BYTES_MAX: usize = 8000;

/// The time allowed for clients to stop, slightly more than the longest request.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(4);

/// The number of operations after which a new generation of keys starts.
const OPERATIONS_PER_GENERATION: u64 = 3000;

/// The maximum number of shared tokens per key, and of keys with shared tokens.
const TOKENS_PER_KEY_MAX: usize = 20;
const TOKEN_KEYS_MAX: usize = 2000;
