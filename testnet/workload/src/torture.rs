//! Runs the workload against real processes, for `atoll testnet torture`.
//!
//! It is not a benchmark. The rate is modest, so that a history of several minutes can still be
//! checked. Keys are grouped into **generations**, each of which is a [`Workload`] of its own. Most
//! workers contend for the keys of the newest one. The others use an older one, which exposes the
//! effects of repair. This also bounds the number of siblings and elements per key.

use std::{
    cell::{Cell, OnceCell, RefCell},
    collections::BTreeMap,
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use atoll_check::{HistoryEvent, history::FORMAT};
use atoll_client::{
    Client, ConnectError, Kind, Options, Profile, RequestError, View,
    bucket::{BucketSpec, DEFAULT_BUCKET, Definition, Layout},
};
use atoll_transport::rng::SeededRng;
use futures_util::future::{LocalBoxFuture, join, join_all};
use tokio::{
    sync::{mpsc::UnboundedReceiver, oneshot},
    time::Instant,
};

use crate::{
    Environment, RegisterHabits, Role, Workload,
    keys::{self, Key},
    lock::LOCK_ACQUIRED,
    log::LOG_APPEND,
    record::{self, History, HistoryWriter},
    registers::{FRESH_READ, STALE_READ},
};

/// The QUIC connections to each node that the workers of a datacenter share.
const CONNECTIONS: usize = 3;

/// The number of operations after which a new generation of keys starts.
const OPERATIONS_PER_GENERATION: u64 = 3000;

/// The time after which a worker is replaced by a new one, with a new session.
const WORKER_LIFETIME: Duration = Duration::from_secs(5);

/// The length of the repeating pattern of roles.
const ROLES: u32 = 24;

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
        name: String,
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
#[derive(Clone)]
pub struct TortureSettings {
    /// A new file for the history.
    pub history: PathBuf,
    /// The number of concurrent workers.
    pub clients: u32,
    /// The approximate total rate in operations per second.
    pub rate: u32,
    /// The random seed.
    pub seed: u64,
    /// The minimum number of replicas that fsync a write before it is acknowledged: 1, or 2 if a
    /// disk may be lost.
    pub durable_min: u8,
    /// True if clocks may be wrong, so that the cluster may forget operation IDs early.
    pub has_clock_faults: bool,
    /// See [`Environment::has_alterations`].
    pub has_alterations: bool,
}

/// A cluster event to record in the history.
pub struct FaultNote {
    /// The kind of fault, or `None` if a fault was healed or postponed.
    pub kind: Option<String>,
    /// A short description.
    pub description: String,
}

/// The results of a torture workload, apart from its history.
#[derive(Default)]
pub struct TortureReport {
    /// Register reads that covered all acknowledged writes.
    pub fresh: u64,
    /// Stale register reads. They are violations only if the quorums guaranteed freshness.
    pub stale: u64,
    /// The acquisitions of the lock, which the history does not show.
    pub locks: u64,
    /// The appends to the log, which the history does not show.
    pub appends: u64,
    /// Failed operations by error label.
    pub errors: BTreeMap<&'static str, u64>,
    /// The violations of locks, logs and operation IDs, which the history does not show.
    pub violations: Vec<String>,
}

/// A workload that is ready to start: connected, with its buckets and history file created.
pub struct TortureLoad {
    testnet: TestnetEnvironment,
    write_error: oneshot::Receiver<std::io::Error>,
}

/// The state shared by all workers. No borrow is held across an await.
struct TestnetEnvironment {
    run: TortureSettings,
    /// The datacenters take turns in this list, as they do among the numbers of the workers.
    clients: Vec<Client>,
    /// The ID of each key, and its bucket.
    keys: Vec<(&'static str, Definition)>,
    history: HistoryWriter,
    /// A random ID that appears in the key names.
    run_id: u32,
    workers: Cell<u32>,
    is_finished: Cell<bool>,
    report: RefCell<TortureReport>,
}

/// A list of generations that grows while workers borrow the earlier ones.
struct Generation<'a> {
    workload: Workload<'a>,
    next: OnceCell<Box<Generation<'a>>>,
}

impl TortureLoad {
    /// Connects, and creates the buckets and the history file.
    ///
    /// # Errors
    /// See [`WorkloadError`].
    pub async fn prepare(run: &TortureSettings, profile: &Profile) -> Result<Self, WorkloadError> {
        let first = Client::connect(profile).await?;
        let view = first.view();
        let mut clients = Vec::new();
        let mut keys = Vec::new();
        let datacenters = view.datacenters().iter().cycle();
        for entry in datacenters.take(CONNECTIONS * view.datacenters().len()) {
            let profile = Profile { datacenter: Some(entry.name), ..profile.clone() };
            clients.push(Client::connect(&profile).await?);
        }
        let registers =
            [&keys::HOT_KEYS[..], &keys::COLD_KEYS, &keys::NARROW_KEYS, &keys::QUEUE_KEYS];
        let others = [keys::COLLECTED_KEY, keys::GUARDED_KEY, keys::LOCK_KEY, keys::LOG_KEY];
        let others = [&keys::TYPED_KEYS[..], &keys::STRONG_KEYS, &others].concat();
        let shard = (!run.has_clock_faults).then_some(keys::OPERATION_SHARD);
        for id in registers.concat().into_iter().chain(others).chain(shard) {
            keys.push((id, bucket_of(&first, id).await?));
        }
        first.close().await;
        let failed = |error| WorkloadError::History { file: run.history.clone(), error };
        let (history, write_error) = HistoryWriter::create(&run.history).map_err(failed)?;
        history.write(HistoryEvent::Format(FORMAT));
        let (workers, is_finished, report) = Default::default();
        let run = run.clone();
        let run_id = rand::random();
        let testnet = TestnetEnvironment {
            run,
            clients,
            keys,
            history,
            run_id,
            workers,
            is_finished,
            report,
        };
        Ok(TortureLoad { testnet, write_error })
    }

    /// Sends requests until `stop` completes, recording `notes` in the history as they arrive. All
    /// workers share the calling task.
    ///
    /// # Errors
    /// Fails if the history cannot be written.
    pub fn run(
        self,
        mut notes: UnboundedReceiver<FaultNote>,
        mut stop: LocalBoxFuture<'_, ()>,
    ) -> LocalBoxFuture<'_, Result<TortureReport, WorkloadError>> {
        Box::pin(async move {
            let TortureLoad { testnet, write_error } = self;
            let failed =
                |error| WorkloadError::History { file: testnet.run.history.clone(), error };
            let record_notes = async {
                loop {
                    tokio::select! { biased;
                        Some(note) = notes.recv() => testnet.history.fault(note.kind, note.description),
                        () = &mut stop => return testnet.is_finished.set(true),
                    }
                }
            };
            tokio::select! { biased;
                error = record::wait_for_error(write_error) => return Err(failed(error)),
                _ = join(record_notes, testnet.run_workers()) => {}
            }
            testnet.history.finish().map_err(failed)?;
            join_all(testnet.clients.iter().map(Client::close)).await;
            Ok(testnet.report.take())
        })
    }
}

/// Returns the bucket of a key, and creates it if necessary.
async fn bucket_of(client: &Client, id: &str) -> Result<Definition, WorkloadError> {
    let (name, kind, n) = match id.split_once('/') {
        Some((name, _)) => (format!("torture-{name}"), name.parse().unwrap_or(Kind::Strong), None),
        None if keys::NARROW_KEYS.contains(&id) => ("torture-two".into(), Kind::Register, Some(2)),
        None => (DEFAULT_BUCKET.into(), Kind::Register, None),
    };
    let failed = |error| WorkloadError::Bucket { name: name.clone(), error };
    if client.bucket_named(&name).await.is_err() {
        let layout = Layout { sorted: id == keys::LOG_KEY, ..Layout::default() };
        let spec = BucketSpec {
            name: name.clone(),
            kind,
            n,
            datacenters: Vec::new(),
            layout,
            properties: Default::default(),
        };
        client.create_bucket_as_stored(spec, &Options::default()).await.map_err(failed)?;
    }
    Ok(client.bucket_named(&name).await.map_err(failed)?.1)
}

impl TestnetEnvironment {
    /// Runs the workers until the run is finished. Then reads each strong key, because the history
    /// says nothing about a write that no read has followed.
    async fn run_workers(&self) {
        let first = self.generation(0);
        let mut rng = SeededRng::from_seed(self.run.seed);
        join_all((0..self.run.clients).map(|slot| self.run_slot(slot, &first, rng.split()))).await;
        for generation in std::iter::successors(Some(&first), |it| it.next.get().map(Box::as_ref)) {
            let mut reader = generation.workload.worker(&self.clients[0], 0, rng.split());
            for id in keys::STRONG_KEYS.into_iter().chain([keys::COLLECTED_KEY, keys::GUARDED_KEY])
            {
                reader.read_from_all_owners(id).await;
            }
        }
    }

    /// Runs one worker after another. With fewer slots than roles, a slot has several in turn.
    async fn run_slot<'a>(&'a self, slot: u32, first: &Generation<'a>, mut rng: SeededRng) {
        let roles = (slot..ROLES.max(slot + 1)).step_by(self.run.clients as usize);
        let lifetime = WORKER_LIFETIME / roles.len() as u32;
        // The mean pause is about a third of the longest.
        let pause_ms = 1 + 3000 * u64::from(self.run.clients) / u64::from(self.run.rate.max(1));
        for role in roles.cycle().take_while(|_| !self.is_finished.get()) {
            let newest = self.history.operation_count() / OPERATIONS_PER_GENERATION;
            let mut generation = first;
            for index in 1..=if rng.happens(120) { rng.between(0, newest) } else { newest } {
                generation = generation.next.get_or_init(|| Box::new(self.generation(index)));
            }
            let number = 1 + self.workers.replace(self.workers.get() + 1);
            let client = &self.clients[number as usize % self.clients.len()];
            generation
                .workload
                .worker(client, number, rng.split())
                .run(self.role(role), pause_ms, Some(Instant::now() + lifetime))
                .await;
        }
    }

    fn role(&self, index: u32) -> Role {
        let in_session = index / 2 % 2 == 1;
        let uses_operation_ids = !self.run.has_clock_faults;
        let habits = RegisterHabits { in_session, uses_queue: index == 0, ..Default::default() };
        match index % ROLES {
            1 | 3 | 5 | 7 | 9 | 11 => Role::Typed { in_session },
            4 | 13 | 15 => Role::Strong { cycles_key: index == 4 },
            17 | 19 => Role::Lock,
            21 | 23 => Role::Log { uses_operation_ids },
            8 => Role::Registers(RegisterHabits { bounded_timeout_ms: Some(400), ..habits }),
            _ => Role::Registers(habits),
        }
    }

    fn generation(&self, index: u64) -> Generation<'_> {
        let key = |(id, bucket): &(&str, Definition)| {
            // The check of the final state needs keys that are unique across the buckets.
            let key = format!("{:08x}-{index}-{}", self.run_id, id.replace('/', "-"));
            let name = match bucket.name.as_str() {
                DEFAULT_BUCKET => key.clone(),
                bucket => format!("{bucket}/{key}"),
            };
            Key::new(id, &name, bucket, &key, "")
        };
        let workload = Workload::new(self, self.keys.iter().map(key).collect());
        Generation { workload, next: OnceCell::new() }
    }
}

impl Environment for TestnetEnvironment {
    fn history(&self) -> &dyn History {
        &self.history
    }

    fn view(&self) -> Arc<View> {
        self.clients[0].view()
    }

    fn is_finished(&self) -> bool {
        self.is_finished.get()
    }

    fn report_violation(&self, message: String) {
        self.report.borrow_mut().violations.push(message);
    }

    fn count(&self, event: &'static str) {
        let mut report = self.report.borrow_mut();
        report.fresh += u64::from(event == FRESH_READ);
        report.stale += u64::from(event == STALE_READ);
        report.locks += u64::from(event == LOCK_ACQUIRED);
        report.appends += u64::from(event == LOG_APPEND);
    }

    fn count_error(&self, label: &'static str) {
        *self.report.borrow_mut().errors.entry(label).or_default() += 1;
    }

    fn has_alterations(&self) -> bool {
        self.run.has_alterations
    }

    fn durable_min(&self) -> u8 {
        self.run.durable_min
    }

    fn value_padding(&self, rng: &mut SeededRng) -> usize {
        rng.choose(&[0, 24, 200, 200, 1000, 8000])
    }
}
