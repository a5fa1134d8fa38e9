//! The requests of the `large-data` workload: batched writes, and reads that check their values.

use std::{
    cell::Cell,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use atoll_client::{
    BulkClient, Client, ErrorCode, KeyChange, Operation, Options, Profile, ReadReply, ReadValue,
    RequestError,
};
use bytes::Bytes;
use futures_util::future::{join_all, try_join_all};
use serde::Serialize;
use tokio::{sync::oneshot, task::JoinHandle};

use super::DataSetValues;
use crate::KeyName;

/// The number of batches of writes in flight.
const WRITE_BATCHES: usize = 8;

const TIMEOUT: Duration = Duration::from_secs(30);

/// A client for the keys `bench:0000000000` and so on. Errors are messages for the user.
pub struct DataSetClient {
    bulk: BulkClient,
    options: Options,
    values: Arc<DataSetValues>,
}

/// The amount of data written.
#[derive(Clone, Copy, Debug, Default)]
pub struct WriteTotals {
    /// The number of puts.
    pub keys: u64,
    /// The size of their keys and values.
    pub bytes: u64,
}

/// The requests of [`BackgroundReads`].
#[derive(Clone, Copy, Debug)]
pub enum ReadPattern {
    /// Uniformly random gets in a closed loop.
    Gets {
        /// The number of keys, counted from the first.
        keys: u32,
        /// The number of gets in flight.
        concurrency: usize,
    },
    /// The pages of a listing of all keys, repeated.
    Listing,
}

/// The rate and latency of reads.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub struct ReadResults {
    /// The number of reads.
    pub count: usize,
    /// Reads per second.
    pub per_s: f64,
    /// The median latency in milliseconds.
    pub p50_ms: f64,
    /// The 99th percentile of the latency in milliseconds.
    pub p99_ms: f64,
}

/// Reads on a thread and connection of their own, so that they do not delay other measurements in
/// the client. They end when this is dropped.
pub struct BackgroundReads {
    is_stopped: Arc<AtomicBool>,
    thread: JoinHandle<Result<ReadResults, String>>,
}

impl DataSetClient {
    /// Connects to the cluster.
    ///
    /// # Errors
    /// The cluster is unreachable, or the bucket does not exist.
    pub async fn connect(
        profile: &Profile,
        bucket: &str,
        values: &Arc<DataSetValues>,
    ) -> Result<DataSetClient, String> {
        let client = Client::connect(profile).await.map_err(|error| error.to_string())?;
        let options =
            Options { bucket: Some(bucket.into()), timeout: Some(TIMEOUT), ..Options::default() };
        let bulk = BulkClient::new(client, options.clone()).await.map_err(describe)?;
        Ok(DataSetClient { bulk, options, values: values.clone() })
    }

    /// Returns the underlying client.
    pub fn client(&self) -> &Client {
        self.bulk.client()
    }

    /// Writes the keys `index_of(0)` to `index_of(count - 1)`, reading them first if `overwrites`
    /// is set. Before each batch, `proceeds` gets the number of keys written and may end the load.
    /// The written keys are then a prefix of that sequence.
    ///
    /// # Errors
    /// A write failed after its retries.
    pub async fn write(
        &self,
        count: u64,
        index_of: impl Fn(u64) -> u32,
        overwrites: bool,
        proceeds: impl Fn(u64) -> bool,
    ) -> Result<WriteTotals, String> {
        let (next, totals) = (Cell::new(0), Cell::new(WriteTotals::default()));
        let worker = async || {
            while next.get() < count && proceeds(totals.get().keys) {
                let end = count.min(next.get() + self.bulk.batch_keys() as u64);
                let indexes: Vec<u32> = (next.replace(end)..end).map(&index_of).collect();
                let bytes = self.write_batch(&indexes, overwrites).await.map_err(describe)?;
                let before = totals.get();
                let keys = before.keys + indexes.len() as u64;
                totals.set(WriteTotals { keys, bytes: before.bytes + bytes });
            }
            Ok::<(), String>(())
        };
        try_join_all((0..WRITE_BATCHES).map(|_| worker())).await?;
        Ok(totals.get())
    }

    async fn write_batch(&self, indexes: &[u32], overwrites: bool) -> Result<u64, RequestError> {
        let keys = key_names(indexes);
        let mut reads =
            if overwrites { self.bulk.read(&keys).await } else { Vec::new() }.into_iter();
        let (mut changes, mut bytes) = (Vec::with_capacity(keys.len()), 0);
        for (key, index) in keys.into_iter().zip(indexes) {
            let value = self.values.get(*index).clone();
            bytes += (key.len() + value.len()) as u64;
            let context = reads.next().transpose()?.and_then(|read| read.context);
            let operation = Operation::Put { value, expires_ms: None };
            changes.push(KeyChange { key, operation, context });
        }
        self.bulk.change(changes).await.into_iter().try_for_each(|written| written.map(drop))?;
        Ok(bytes)
    }

    /// Reads these keys in batches. Returns the names of those that lack exactly their value.
    ///
    /// # Errors
    /// A read failed after its retries.
    pub async fn find_wrong_values(&self, indexes: &[u32]) -> Result<Vec<String>, String> {
        let mut wrong = Vec::new();
        for indexes in indexes.chunks(64) {
            let keys = key_names(indexes);
            for ((index, key), read) in indexes.iter().zip(&keys).zip(self.bulk.read(&keys).await) {
                if !self.has_value(*index, &read.map_err(describe)?) {
                    wrong.push(String::from_utf8_lossy(key).into_owned());
                }
            }
        }
        Ok(wrong)
    }

    /// Reads one key. Retries while the node sheds load, so that the wait counts as latency.
    async fn get(&self, key: &[u8]) -> Result<ReadReply, RequestError> {
        let started_at = Instant::now();
        let is_shed = |error: &RequestError| {
            matches!(error, RequestError::Throttled) || error.code() == Some(ErrorCode::Overloaded)
        };
        loop {
            match self.client().read(key, &self.options).await {
                Err(error) if is_shed(&error) && started_at.elapsed() < TIMEOUT => {
                    tokio::time::sleep(Duration::from_millis(10)).await;
                }
                outcome => return outcome,
            }
        }
    }

    fn has_value(&self, index: u32, read: &ReadReply) -> bool {
        matches!(&read.value, ReadValue::Register(siblings)
            if matches!(&siblings[..], [only] if only.value == self.values.get(index)))
    }

    /// Reads until `proceeds`, which gets the number of completed reads, returns false.
    ///
    /// # Errors
    /// A read failed or returned a wrong value.
    pub async fn read(
        &self,
        pattern: ReadPattern,
        proceeds: impl Fn(usize) -> bool,
    ) -> Result<ReadResults, String> {
        let (started_at, count) = (Instant::now(), Cell::new(0));
        let worker = async || {
            let (mut names, mut page, mut latencies) = (KeyName::new(), None, Vec::new());
            while proceeds(count.get()) {
                let sent_at = Instant::now();
                if let ReadPattern::Gets { keys, .. } = pattern {
                    let index = rand::random_range(0..keys);
                    let read = self.get(names.get(index)).await;
                    if !self.has_value(index, &read.map_err(describe)?) {
                        return Err(format!("the key with the number {index} has a wrong value"));
                    }
                } else {
                    page = self.bulk.keys(page.as_ref()).await.map_err(describe)?.next;
                }
                latencies.push(sent_at.elapsed().as_micros());
                count.set(count.get() + 1);
            }
            Ok(latencies)
        };
        let workers = match pattern {
            ReadPattern::Gets { concurrency, .. } => concurrency,
            ReadPattern::Listing => 1,
        };
        let latencies = join_all((0..workers).map(|_| worker())).await;
        let mut latencies = latencies.into_iter().collect::<Result<Vec<_>, String>>()?.concat();
        latencies.sort_unstable();
        let count = latencies.len();
        let percentile =
            |percent| latencies.get(count * percent / 100).map_or(0.0, |at| *at as f64);
        Ok(ReadResults {
            count,
            per_s: count as f64 / started_at.elapsed().as_secs_f64(),
            p50_ms: percentile(50) / 1000.0,
            p99_ms: percentile(99) / 1000.0,
        })
    }
}

impl BackgroundReads {
    /// Connects and starts to read from the default bucket.
    pub async fn start(
        profile: &Profile,
        values: &Arc<DataSetValues>,
        pattern: ReadPattern,
    ) -> BackgroundReads {
        let (profile, values) = (profile.clone(), values.clone());
        let (is_stopped, (connected, is_connected)) = (Arc::default(), oneshot::channel());
        let stop_flag: Arc<AtomicBool> = Arc::clone(&is_stopped);
        let thread = tokio::task::spawn_blocking(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            runtime.map_err(|error| format!("cannot start a runtime: {error}"))?.block_on(async {
                let client = DataSetClient::connect(&profile, "default", &values).await?;
                let _ = connected.send(()); // the caller may have been interrupted
                let results = client.read(pattern, |_| !stop_flag.load(Relaxed)).await;
                client.client().close().await;
                results
            })
        });
        let reads = BackgroundReads { is_stopped, thread };
        let _ = is_connected.await; // `stop` returns the error
        reads
    }

    /// Ends the reads and returns their results.
    ///
    /// # Errors
    /// The connection or a read failed, or a value was wrong.
    pub async fn stop(mut self) -> Result<ReadResults, String> {
        self.is_stopped.store(true, Relaxed);
        (&mut self.thread).await.expect("the reads do not panic")
    }
}

impl Drop for BackgroundReads {
    fn drop(&mut self) {
        self.is_stopped.store(true, Relaxed);
    }
}

/// Returns the names of the keys as slices of one allocation.
fn key_names(indexes: &[u32]) -> Vec<Bytes> {
    let (mut names, mut all) = (KeyName::new(), Vec::new());
    indexes.iter().for_each(|index| all.extend_from_slice(names.get(*index)));
    let (mut all, length) = (Bytes::from(all), names.get(0).len());
    indexes.iter().map(|_| all.split_to(length)).collect()
}

fn describe(error: RequestError) -> String {
    format!("a request failed: {error}")
}
