//! The workers of one store.
//!
//! A worker's operations depend only on the seed, the round and the worker's number, so every
//! store receives the same requests. Each key has one writer, so there are no write conflicts.

use std::{cell::RefCell, collections::BTreeMap, rc::Rc, time::Duration};

use atoll_bench::{
    Requests, RunSettings,
    generator::{KeyChooser, KeyName, MeasurementWindow, ValuePool, cpu_time, micros, record},
};
use hdrhistogram::Histogram;
use rand::{RngExt as _, SeedableRng as _, rngs::SmallRng};
use tokio::{
    task::spawn_local,
    time::{Instant, sleep, sleep_until, timeout},
};

use crate::{PAGE_ROWS, PeerError, PeerStore};

const PRELOAD_ATTEMPTS: u32 = 10;
const PRELOAD_BACKOFF: Duration = Duration::from_millis(200);
/// The pause after a failure, so that immediate errors do not become the load.
const BACKOFF: Duration = Duration::from_millis(10);
/// The maximum number of distinct error messages. Messages that include a key or a time all differ,
/// so any further ones are counted together.
const ERROR_MESSAGES_MAX: usize = 16;

/// The results of all rounds for one store.
#[derive(Debug)]
pub struct Results {
    /// Successful operations per second in each round.
    pub ops_per_s: Vec<f64>,
    /// Cores that the load generator used in each round, if the system reports it.
    pub generator_cores: Vec<Option<f64>>,
    /// Latencies of successful puts, in microseconds.
    pub puts: Histogram<u64>,
    /// Latencies of successful gets, in microseconds.
    pub gets: Histogram<u64>,
    /// Gets that found no value, although every key was written.
    pub missing: u64,
    /// Failed operations by error message.
    pub errors: BTreeMap<String, u64>,
}

/// All workers of one store. Its methods must run in a `LocalSet`.
pub struct Workers {
    load: Rc<SharedLoad>,
    peers: Vec<Box<dyn PeerStore>>,
}

/// State that the workers share.
struct SharedLoad {
    run: RunSettings,
    keys: RefCell<KeyChooser>,
    noise: ValuePool,
    results: RefCell<Results>,
}

impl Workers {
    /// Opens a handle for each worker of `run`, starting from the first one.
    pub async fn new(first: Box<dyn PeerStore>, run: &RunSettings) -> Result<Workers, PeerError> {
        let mut peers = vec![first];
        for _ in 1..run.sessions() {
            let next = peers[0].open_another().await?;
            peers.push(next);
        }
        let load = SharedLoad {
            run: run.clone(),
            keys: KeyChooser::new(run.keys, run.sessions(), run.distribution).into(),
            noise: ValuePool::new(run.value_bytes, &mut SmallRng::seed_from_u64(run.seed)),
            results: RefCell::new(Results {
                ops_per_s: Vec::new(),
                generator_cores: Vec::new(),
                puts: micros(),
                gets: micros(),
                missing: 0,
                errors: BTreeMap::new(),
            }),
        };
        Ok(Workers { load: Rc::new(load), peers })
    }

    /// Writes every key once.
    pub async fn preload(&mut self) -> Result<(), PeerError> {
        let preload = async |load: &SharedLoad, peer: &mut dyn PeerStore, worker| {
            load.preload(peer, worker).await
        };
        self.run_all(preload).await.into_iter().collect()
    }

    /// Runs the load without recording it.
    pub async fn warm_up(&mut self, duration: Duration) {
        let unmeasured = RunSettings { length: Duration::ZERO, ..self.load.run.clone() };
        let window = Rc::new(MeasurementWindow::new(Instant::now() + duration, &unmeasured));
        let work = async move |load: &SharedLoad, peer: &mut dyn PeerStore, worker| {
            load.work(peer, worker, u32::MAX, &window).await;
        };
        self.run_all(work).await;
    }

    /// Runs the load for one round.
    pub async fn run_round(&mut self, round: u32) {
        let load = self.load.clone();
        let succeeded = || load.results.borrow().puts.len() + load.results.borrow().gets.len();
        let before = succeeded();
        let begin = Instant::now() + load.run.warmup;
        let window = Rc::new(MeasurementWindow::new(begin, &load.run));
        let work = async move |load: &SharedLoad, peer: &mut dyn PeerStore, worker| {
            load.work(peer, worker, round, &window).await;
        };
        let generator_cores = async {
            sleep_until(begin).await;
            let before = cpu_time()?;
            sleep_until(begin + load.run.length).await;
            Some((cpu_time()? - before).as_secs_f64() / begin.elapsed().as_secs_f64())
        };
        let (_, cores) = tokio::join!(self.run_all(work), generator_cores);
        let ops_per_s = (succeeded() - before) as f64 / load.run.length.as_secs_f64();
        let mut results = load.results.borrow_mut();
        results.ops_per_s.push(ops_per_s);
        results.generator_cores.push(cores);
    }

    /// Closes the connections and returns the results.
    pub async fn finish(self) -> Results {
        for peer in self.peers {
            peer.close().await;
        }
        Rc::into_inner(self.load).expect("all workers have ended").results.into_inner()
    }

    /// Runs `task` for all workers concurrently.
    async fn run_all<T: 'static>(
        &mut self,
        task: impl AsyncFn(&SharedLoad, &mut dyn PeerStore, u32) -> T + Clone + 'static,
    ) -> Vec<T> {
        let mut tasks = Vec::new();
        for (mut peer, worker) in self.peers.drain(..).zip(0..) {
            let (load, task) = (self.load.clone(), task.clone());
            tasks.push(spawn_local(async move {
                let output = task(&load, &mut *peer, worker).await;
                (peer, output)
            }));
        }
        let mut outputs = Vec::new();
        for task in tasks {
            let (peer, output) = task.await.expect("workers do not panic");
            self.peers.push(peer);
            outputs.push(output);
        }
        outputs
    }
}

impl SharedLoad {
    /// Returns a generator that differs between rounds and workers, but not between stores.
    fn rng(&self, round: u32, worker: u32) -> SmallRng {
        let stream = u64::from(round) << 32 | u64::from(worker);
        SmallRng::seed_from_u64(self.run.seed ^ stream.wrapping_mul(0x9e37_79b9_7f4a_7c15))
    }

    fn has_pages(&self) -> bool {
        self.run.requests == Requests::Scans && self.run.insert_ratio == 0.0
    }

    /// Returns the key and the row of a record. YCSB's workload E has one record in each row.
    fn locate(&self, record: u32, row: u8) -> (u32, u8) {
        let rows = u32::from(PAGE_ROWS);
        match self.run.requests == Requests::Scans && !self.has_pages() {
            true => (record / rows, (record % rows) as u8),
            false => (record, row),
        }
    }

    /// Reads a record, a page or `count` consecutive records. Returns true if one is missing.
    async fn read(
        &self,
        peer: &mut dyn PeerStore,
        name: &mut KeyName,
        record: u32,
        count: u8,
    ) -> Result<bool, PeerError> {
        let (key, row) = self.locate(record, 0);
        if self.run.requests != Requests::Scans {
            return Ok(peer.get(name.get(key)).await?.is_none());
        } else if self.has_pages() {
            return Ok(peer.page(name.get(key), 0, PAGE_ROWS).await? < PAGE_ROWS.into());
        }
        let in_first_key = count.min(PAGE_ROWS - row);
        let mut rows = peer.page(name.get(key), row, in_first_key).await?;
        if in_first_key < count {
            rows += peer.page(name.get(key + 1), 0, count - in_first_key).await?;
        }
        Ok(rows < self.run.keys.saturating_sub(record).clamp(1, count.into()) as usize)
    }

    async fn put(
        &self,
        peer: &mut dyn PeerStore,
        key: &[u8],
        row: u8,
        value: bytes::Bytes,
    ) -> Result<(), PeerError> {
        match self.run.requests {
            Requests::Scans => peer.put_row(key, row, value).await,
            Requests::Transfers { accounts } => {
                let name = |index| [key, &b"+".repeat(index)].concat();
                peer.transact(&Vec::from_iter((0..accounts.into()).map(name)), value).await
            }
            _ => peer.put(key, value).await,
        }
    }

    async fn preload(&self, peer: &mut dyn PeerStore, worker: u32) -> Result<(), PeerError> {
        let (mut name, mut rng) = (KeyName::new(), self.rng(u32::MAX, worker));
        let rows = if self.has_pages() { PAGE_ROWS } else { 1 };
        let records = self.keys.borrow().owned_by(worker);
        for (key, row) in
            records.flat_map(|record| (0..rows).map(move |row| self.locate(record, row)))
        {
            let value = self.noise.value(self.run.value_bytes, &mut rng);
            let mut attempts = 1;
            while let Err(error) = self.put(peer, name.get(key), row, value.clone()).await {
                if attempts == PRELOAD_ATTEMPTS {
                    return Err(error);
                }
                attempts += 1;
                sleep(PRELOAD_BACKOFF).await;
            }
        }
        Ok(())
    }

    async fn work(
        &self,
        peer: &mut dyn PeerStore,
        worker: u32,
        round: u32,
        window: &MeasurementWindow,
    ) {
        let (mut name, mut rng) = (KeyName::new(), self.rng(round, worker));
        let operation = async |measured_at: Option<Duration>| {
            let is_get = rng.random_bool(self.run.read_ratio);
            // No workload has more than one kind of write.
            let is_insert = !is_get && self.run.insert_ratio > 0.0;
            let record = match (is_get, is_insert) {
                (true, _) => self.keys.borrow().any(&mut rng),
                (false, true) => self.keys.borrow_mut().insert(),
                (false, false) => self.keys.borrow().own(worker, &mut rng),
            };
            let value = (!is_get).then(|| self.noise.value(self.run.value_bytes, &mut rng));
            let row = rng.random_range(0..PAGE_ROWS);
            let request = async {
                let Some(value) = value else {
                    return self.read(peer, &mut name, record, row + 1).await;
                };
                let (key, row) = self.locate(record, row);
                let is_missing =
                    self.run.rmw_ratio > 0.0 && peer.get(name.get(key)).await?.is_none();
                self.put(peer, name.get(key), row, value).await.map(|()| is_missing)
            };
            let sent = Instant::now();
            let outcome = timeout(self.run.timeout, request).await;
            let outcome = outcome.unwrap_or_else(|_| Err(PeerError("timed out".into())));
            if is_insert {
                self.keys.borrow_mut().inserted(record);
            }
            let backoff = outcome.is_err().then_some(BACKOFF);
            if measured_at.is_some() {
                self.results.borrow_mut().add(is_get, sent.elapsed(), outcome);
            }
            backoff
        };
        window.closed_loop(operation).await;
    }
}

impl Results {
    /// Records one operation. `Ok(true)` is a get that found no value.
    fn add(&mut self, is_get: bool, latency: Duration, outcome: Result<bool, PeerError>) {
        match outcome {
            Ok(is_missing) => {
                self.missing += u64::from(is_missing);
                record(if is_get { &mut self.gets } else { &mut self.puts }, latency);
            }
            Err(PeerError(message)) => {
                let fits =
                    self.errors.len() < ERROR_MESSAGES_MAX || self.errors.contains_key(&message);
                *self.errors.entry(if fits { message } else { "others".into() }).or_default() += 1;
            }
        }
    }
}
